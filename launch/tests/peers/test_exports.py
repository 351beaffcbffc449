"""Murmur, transformers and llama.cpp write the same text with an exported model, and stop at the same token.

MURMUR_BINARY names the program. llama.cpp's `llama-simple` must be on the PATH."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer, GenerationConfig

MURMUR = os.environ["MURMUR_BINARY"]
PROMPT = "7: The ferry"
RUN = """
text = "text.jsonl"
{model}
membership.round_batches = 40
timing.train_secs = 300
[training]
seq_len = 32
batch_sequences = 2
max_inner_steps = 40
algorithm = "diloco"
outer_lr = 1.0
outer_momentum = 0.0
optimizer = {{ kind = "adamw", lr = 0.005 }}
schedule.warmup_tokens = 0
{more}
"""
NEW = 'tokenizer = "gpt2"\nmodel = { family = "qwen3", dim = 64, layers = 1, heads = 2, ffn = 128, vocab_size = 50304 }'


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


class Exports(unittest.TestCase):
    def agree(self, name, model, rest, more=""):
        """Teaches a model to end the prompt with `rest`. Returns the prompt's tokens and the answer's."""
        Path("text.jsonl").write_text("".join(json.dumps({"text": f"{at}: The ferry{rest}"}) + "\n" for at in range(500)))
        Path("run.toml").write_text(RUN.format(model=model, more=more))
        run(MURMUR, "train", "run.toml", "--rounds", "3", "--dir", f"{name}.run")
        run(MURMUR, "export", "--dir", f"{name}.run", name)
        ours = json.loads(run(MURMUR, "generate", "--dir", f"{name}.run", PROMPT, "--temperature", "0", "--json"))
        self.assertEqual(ours["text"], rest)

        prompt = AutoTokenizer.from_pretrained(name)(PROMPT, return_tensors="pt").input_ids
        theirs = AutoModelForCausalLM.from_pretrained(name).generate(prompt, do_sample=False, max_new_tokens=20)
        self.assertEqual(theirs[0, prompt.shape[1] :].tolist(), ours["ids"])

        run(MURMUR, "export", "--dir", f"{name}.run", f"{name}-gguf", "--gguf")
        self.assertEqual(run("llama-simple", "-m", f"{name}-gguf/model.gguf", "-n", "20", PROMPT).strip(), PROMPT + rest)
        print(name, ours["ids"], repr(rest))
        return prompt, theirs

    def test_a_new_model_a_fine_tuned_one_and_adapters(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.agree("new", NEW, " leaves at noon, and returns by night.")
        self.agree("tuned", 'model.from = "new"', " waits for wind.")
        prompt, expected = self.agree("lora", 'model.from = "new"', " returns at night.", "lora.rank = 8")
        run(MURMUR, "export", "--dir", "lora.run", "--adapters", "adapters")
        adapted = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("new"), "adapters")
        config = GenerationConfig.from_pretrained("adapters", do_sample=False, max_new_tokens=20)
        self.assertEqual(adapted.generate(prompt, generation_config=config).tolist(), expected.tolist())


if __name__ == "__main__":
    unittest.main()
