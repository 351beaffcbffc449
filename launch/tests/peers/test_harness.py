"""`murmur eval --tasks` gives the likelihoods and accuracies of lm-evaluation-harness, on generated questions in each layout.

MURMUR_BINARY names the program, and MURMUR_TEST_MODEL another model on the Hub."""

import json
import os
import random
import subprocess
import tempfile
import unittest
from unittest.mock import patch

import lm_eval
from lm_eval.models.huggingface import HFLM
from lm_eval.tasks import TaskManager
from transformers import PreTrainedTokenizerFast

import datasets

MODEL = os.environ.get("MURMUR_TEST_MODEL", "HuggingFaceTB/SmolLM2-135M")
WORDS = ["water", "the", "Moon", "boils", "café", "12", "isn't", "[step]", "[title]", "a dog,", "runs ", "cold"]
draw = random.Random(1)


def words():
    return " ".join(draw.choices(WORDS[:7], k=1) + draw.choices(WORDS, k=draw.randrange(3)))


def fields(names, **others):
    return {name: words() for name in names.split()} | others


def four():
    return [words() + str(at) for at in range(4)]


def labelled(name):
    labels = draw.choice(["ABCD", "1234"])
    return fields(name, choices={"text": four(), "label": list(labels)}, answerKey=draw.choice(labels))


LAYOUTS = {
    "hellaswag": lambda: fields("activity_label ctx_a ctx_b", endings=four(), label=draw.choice("0123")),
    "arc_easy": lambda: labelled("question"),
    "openbookqa": lambda: labelled("question_stem"),
    "piqa": lambda: fields("goal sol1 sol2", label=draw.randrange(2)),
    "winogrande": lambda: fields("option1 option2", sentence=f"{words()} _ {words()}.", answer=draw.choice("12")),
    "boolq": lambda: fields("passage question", label=draw.randrange(2)),
    "sciq": lambda: fields("question distractor1 distractor2 distractor3 correct_answer", support=draw.choice(["", " Ice."])),
    "mmlu_us_foreign_policy": lambda: fields("question", subject="us_foreign_policy", choices=four(), answer=draw.randrange(4)),
}


class Harness(unittest.TestCase):
    def test_each_layout(self):
        # AutoTokenizer would ignore the rule for digits in SmolLM2's tokenizer.json, and split two spaces before a digit.
        tokenizer = PreTrainedTokenizerFast.from_pretrained(MODEL)
        model, manager = HFLM(MODEL, tokenizer=tokenizer, dtype="float32", device="cpu", batch_size=16), TaskManager()
        file = self.enterContext(tempfile.TemporaryDirectory()) + "/questions.parquet"
        for name, question in LAYOUTS.items():
            rows = datasets.Dataset.from_list([question() for _ in range(20)])
            rows.to_parquet(file)
            splits = datasets.DatasetDict(dict.fromkeys(["train", "dev", "validation", "test"], rows))
            with patch("datasets.load_dataset", return_value=splits):
                theirs = lm_eval.simple_evaluate(model, tasks=[name], task_manager=manager, bootstrap_iters=0)
            command = [os.environ["MURMUR_BINARY"], "eval", "--model", f"hf://{MODEL}", "--tasks", file, "--logits", "--json"]
            ours = json.loads(subprocess.check_output(command))
            worst = max(
                abs(own - other)
                for sample in theirs["samples"][name]
                for own, (other, _) in zip(ours["log_likelihoods"][sample["doc_id"]], sample["filtered_resps"], strict=True)
            )
            print(f"{name}: whole answers differ by at most {worst:.1e}")
            with self.subTest(name):
                self.assertLess(worst, 1e-3)
                scores = theirs["results"][name]
                self.assertEqual(ours["accuracy"], scores["acc,none"])
                if "acc_norm,none" in scores:
                    self.assertEqual(ours["accuracy_norm"], scores["acc_norm,none"])


if __name__ == "__main__":
    unittest.main()
