"""What one friend gets alone on one core: LoRA with peft on questions and answers, two conversations in a step."""

import json
import time
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

RATE = 1e-3
# The tokens of a conversation, and the number of those at its end that are the answer.
Conversation = tuple[torch.Tensor, int]


def conversations(model: Path, text: Path) -> Iterator[Conversation]:
    tokenizer = AutoTokenizer.from_pretrained(model)
    for row in map(json.loads, text.read_text().splitlines()):
        asked = [{"role": "user", "content": row["question"]}]
        prompt = tokenizer.apply_chat_template(asked, add_generation_prompt=True, tokenize=False)
        question, answer = tokenizer([prompt, row["answer"] + tokenizer.eos_token], add_special_tokens=False).input_ids
        yield torch.tensor(question + answer), len(answer)


def summed_loss(model: Any, conversation: Conversation) -> torch.Tensor:
    ids, answer = conversation
    logits = model(ids[None, :-1], logits_to_keep=answer, use_cache=False).logits[0]
    return torch.nn.functional.cross_entropy(logits, ids[-answer:], reduction="sum")


def load(folder: Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval()


def mean_loss(model: Any, rows: list[Conversation]) -> float:
    with torch.no_grad():
        return round(sum(float(summed_loss(model, row)) for row in rows) / sum(answer for _, answer in rows), 4)


def judge(folder: Path, held_out: Path) -> float:
    """Returns a model's loss on the answers of a text."""
    return mean_loss(load(folder), list(conversations(folder, held_out)))


def train(folder: Path, text: Path, tokens: int, held_out: Path) -> tuple[float, float]:
    """Trains on this many tokens. Returns the seconds of the steps alone, and the held-out loss."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    rows, every = [], cycle(conversations(folder, text))
    while tokens > 0:
        rows.append(next(every))
        tokens -= len(rows[-1][0])
    model = get_peft_model(load(folder), LoraConfig(r=16, lora_alpha=16, target_modules="all-linear"))
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, weight_decay=0, fused=True)
    began = time.monotonic()
    for first in range(0, len(rows), 2):
        batch = rows[first : first + 2]
        optimizer.param_groups[0]["lr"] = RATE * (1 - first / len(rows))
        for row in batch:
            (summed_loss(model, row) / sum(answer for _, answer in batch)).backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return round(time.monotonic() - began, 1), mean_loss(model, list(conversations(folder, held_out)))
