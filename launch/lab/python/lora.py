"""Two peers fine-tune a published model by LoRA on conversations. Then peft and transformers load the result.

    python3 launch/lab/python/lora.py target/release/murmur HuggingFaceTB/SmolLM2-135M-Instruct

Needs torch, transformers and peft. Fails unless both peers contribute, all audits match, the loss of an answer falls,
and peft gives the same logits with the adapters as transformers does with the model that Murmur has merged.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

RUN = """
text = "chat.jsonl"
membership.round_batches = 4
verification = { audit_permille = 500, speed_test_secs = 0.0 }
[training]
seq_len = 64
batch_sequences = 1
max_inner_steps = 2
schedule.warmup_tokens = 0
"""


def conversation(a, b):
    return [
        {"role": "user", "content": f"What is {a} plus {b}?"},
        {"role": "assistant", "content": f"The starlings count {a + b}."},
    ]


def train(program, home, model, settings):
    """Trains until an audit is recorded and both peers have contributed to a round. Exports, and returns the events."""

    def murmur(line):
        return subprocess.check_output([program, *line.split()], cwd=home, text=True)

    def start(line):
        local = " --threads 1 --device cpu --relay none --bind 127.0.0.1:0"
        return subprocess.Popen([program, *(line + local).split()], cwd=home)

    lines = [json.dumps({"messages": conversation(a, b)}) for a in range(15) for b in range(15)]
    (home / "chat.jsonl").write_text("\n".join(lines))
    (home / "run.toml").write_text(f'model.from = "{model}"{RUN}{settings}')
    peers = [start("new run.toml --dir a")]
    try:
        murmur("wait --dir a --timeout 300 --until round>=1")
        peers.append(start(f"join {murmur('ticket --dir a')} --dir b"))
        for number in range(6, 100):
            murmur(f"wait --dir a --timeout 300 --until round>={number}")
            events = [json.loads(line) for line in (home / "a/events.jsonl").read_text().split("\n")[:-1]]
            if any(e["ev"] == "audit" for e in events) and any(len(e.get("contributors", [])) == 2 for e in events):
                break
        else:
            sys.exit("the peers did not train together, or did not audit each other")
    finally:
        for peer in peers:
            peer.terminate()
        for peer in peers:
            peer.wait()
    print(murmur("export --dir b merged"), end="")
    return events


@torch.no_grad()
def main(program, name, home):
    tokenizer = AutoTokenizer.from_pretrained(name)
    base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    tokenizer.save_pretrained(home / "base")
    base.save_pretrained(home / "base")
    events = train(program, home, "base", "lora.rank = 16")
    subprocess.run([program, "export", "--dir", "b", "--adapters", "adapters"], cwd=home, check=True)
    verdicts = [event["verdict"] for event in events if event["ev"] == "audit"]

    def tokens(messages, **options):
        text = tokenizer.apply_chat_template(messages, tokenize=False, **options)
        return tokenizer(text.rstrip() if not options else text, return_tensors="pt").input_ids

    unseen = conversation(20, 3)
    ids = tokens(unseen)
    labels = ids.clone()
    labels[:, : tokens(unseen[:1], add_generation_prompt=True).shape[1]] = -100
    before = base(ids, labels=labels)
    after = PeftModel.from_pretrained(base, home / "adapters")(ids, labels=labels)
    apart = (after.logits - AutoModelForCausalLM.from_pretrained(home / "merged")(ids).logits).abs().max()
    print(f"audits: {verdicts}; loss of an unseen answer: {before.loss:.2f} before, {after.loss:.2f} after")
    print(f"logits of peft and of the merged model differ by at most {apart:.1e}")
    assert set(verdicts) == {"match"} and after.loss < before.loss and apart < 1e-3


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(sys.argv[1]).resolve(), sys.argv[2], Path(folder))
