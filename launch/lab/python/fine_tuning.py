"""Fine-tunes a published model with three real peers and what `murmur init` chooses, and with PyTorch at three rates.

Both get the same text, tokens and total batch. Each arm prints its loss on a held-out file, and on Python's
documentation, which shows what the model forgets. Needs transformers, peft and the package `murmur`.
"""

from __future__ import annotations

import argparse
import json
import re
import subprocess
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import murmur
import torch
from murmur._binary import binary
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

PEERS = 3


def sequences(args: argparse.Namespace, text: str, length: int) -> Any:
    ids = torch.tensor(AutoTokenizer.from_pretrained(args.model)(text, verbose=False).input_ids)
    return ids[: len(ids) // (length + 1) * (length + 1)].view(-1, length + 1)


def load(name: str | Path) -> Any:
    """Returns a model without dropout, which Murmur does not have either."""
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()


def report(args: argparse.Namespace, model: Any, **facts: Any) -> None:
    for name, text in [("held_out", args.held_out.read_text()), ("other", "".join(topics.values())[:200_000])]:
        rows = sequences(args, text, 128)
        rows = rows[:: max(1, len(rows) // 16)][:16]
        with torch.no_grad():
            facts[name] = round(model(rows, labels=rows).loss.item(), 4)
    print(json.dumps({"model": args.model, "lora": args.lora, **facts}), flush=True)


def with_torch(args: argparse.Namespace, rate: float, length: int, batch: int) -> None:
    """Trains as the Trainer of transformers does: AdamW, clipping, and a rate that falls linearly."""
    torch.manual_seed(0)
    model, steps = load(args.model), args.tokens // (length * batch)
    if args.lora:
        model = get_peft_model(model, LoraConfig(r=16, lora_alpha=16, target_modules="all-linear")).eval()
    trained = [one for one in model.parameters() if one.requires_grad]
    optimizer = torch.optim.AdamW(trained, rate, weight_decay=0, fused=True)
    rows = sequences(args, args.text.read_text(), length)
    for step, tokens in enumerate(rows[torch.randperm(len(rows))].split(batch)[:steps]):
        optimizer.param_groups[0]["lr"] = rate * (1 - step / steps)
        model(tokens, labels=tokens).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
    report(args, model, arm="torch", rate=rate)


def with_murmur(args: argparse.Namespace, folder: Path, rounds: int) -> None:
    local: dict[str, Any] = {"relay": "none", "bind": "127.0.0.1:0", "device": "cpu", "rounds": rounds}
    # The peers share this machine, so they get the time for all their steps.
    sets = ["timing.train_secs=600", *args.set]
    with ExitStack() as stack:
        peers = [stack.enter_context(murmur.new(folder / "run.toml", folder / "0", set=sets, threads=1, **local))]
        ticket = peers[0].ticket(timeout=600)
        for number in range(1, PEERS):
            peers.append(stack.enter_context(murmur.join(ticket, folder / str(number), threads=1, **local)))
        for peer in peers:
            peer.finish()
    events = [json.loads(line) for line in (folder / "0/events.jsonl").read_text().splitlines()]
    audits = Counter(event["verdict"] for event in events if event["ev"] == "audit")
    subprocess.run([binary(), "export", "--dir", folder / "0", folder / "model"], check=True, capture_output=True)
    tokens = [event["tokens"] for event in events if event["ev"] == "round_decided"]
    report(args, load(folder / "model"), arm="murmur", set=args.set, tokens=tokens, audits=audits)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="ORG/NAME on the Hub")
    parser.add_argument("text", type=Path)
    parser.add_argument("held_out", type=Path)
    parser.add_argument("--lora", action="store_true")
    parser.add_argument("--tokens", type=int, default=19_200)
    parser.add_argument("--arms", nargs="+", choices=["start", "murmur", "torch"], default=["start", "murmur", "torch"])
    parser.add_argument("--set", action="append", default=[], help="as for `murmur new`")
    parser.add_argument("--dir", type=Path, help="keeps the peers' files in this new folder")
    args = parser.parse_args()
    torch.set_num_threads(1)
    file = murmur.init(f"hf://{args.model}", args.text, lora=args.lora, tokens=args.tokens, members=PEERS, card="cpu")
    values = dict(re.findall(r"^(\w+) = (\S+)", file, re.MULTILINE))
    length, batch = int(values["seq_len"]), PEERS * int(values["batch_sequences"])
    if "start" in args.arms:
        report(args, load(args.model), arm="start")
    if "murmur" in args.arms:
        with tempfile.TemporaryDirectory() as temporary:
            folder = args.dir or Path(temporary, "run")
            folder.mkdir(parents=True)
            (folder / "run.toml").write_text(file)
            # The founder trains the first round alone, so the run needs one more.
            with_murmur(args, folder, args.tokens // (length * batch * int(values["max_inner_steps"])) + 1)
    if "torch" in args.arms:
        for rate in [3e-4, 1e-3, 3e-3] if args.lora else [3e-5, 1e-4, 3e-4]:
            with_torch(args, rate, length, batch)


if __name__ == "__main__":
    main()
