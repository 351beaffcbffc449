"""Tiny copies of popular models go through `init`, two peers with an audit, and `export`, with and without adapters.

Each has random weights, and the class and the layout of the published model. MURMUR_BINARY names the program.
`python test_families.py -k gemma` runs some of them."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
import unittest.mock
from pathlib import Path

import tokenizers
import torch
import transformers
from peft import PeftModel
from safetensors.torch import load_file, save_file

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "python"))

import murmur  # noqa: E402

MURMUR = os.environ["MURMUR_BINARY"]
os.environ["MURMUR_PYTHON"] = sys.executable
transformers.logging.disable_progress_bar()

TEXT = {"vocab_size": 272, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT |= {"num_key_value_heads": 1, "max_position_embeddings": 4096, "bos_token_id": 256, "eos_token_id": 257, "pad_token_id": None}
HEADS = TEXT | {"head_dim": 16}
WINDOW = HEADS | {"sliding_window": 16, "layer_types": ["sliding_attention", "full_attention"]}
LLAMA_3 = {"rope_type": "llama3", "rope_theta": 5e5, "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
LLAMA_3 |= {"original_max_position_embeddings": 1024}
LONG_ROPE = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.0] * 8, "long_factor": [2.0] * 8}
LFM = TEXT | {"layer_types": ["conv", "full_attention"]}
VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "patch_size": 4}
QWEN_VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 32, "num_position_embeddings": 4}
QWEN_IDS = {"image_token_id": 260, "video_token_id": 261, "vision_start_token_id": 262, "vision_end_token_id": 263}
QWEN_ROPE = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 2, 2], "mrope_interleaved": True}
LINEAR = {"linear_key_head_dim": 8, "linear_value_head_dim": 8, "linear_num_key_heads": 2, "linear_num_value_heads": 2}
LINEAR |= {"head_dim": 32, "layer_types": ["linear_attention", "full_attention"]}
GEMMA_4 = WINDOW | {"global_head_dim": 16, "vocab_size_per_layer_input": 272, "hidden_size_per_layer_input": 8, "pad_token_id": 0}
MAMBA = {"layer_types": ["mamba", "attention"], "num_local_experts": 0, "num_experts_per_tok": 0, "shared_intermediate_size": 48}
MAMBA |= {"mamba_n_heads": 2, "mamba_d_state": 8, "mamba_chunk_size": 32}

BUILT_IN, CAPTURED = "built in", "captured"
# The name in the book, the way in which Murmur runs the model, its type, and its configuration.
MODELS = [
    ("Llama 3.1", BUILT_IN, "llama", TEXT | {"rope_parameters": LLAMA_3}),
    ("Llama 3.2", BUILT_IN, "llama", TEXT | {"rope_parameters": LLAMA_3, "tie_word_embeddings": True}),
    ("Mistral 7B", BUILT_IN, "mistral", TEXT),
    ("Qwen2.5", BUILT_IN, "qwen2", TEXT | {"tie_word_embeddings": True}),
    ("Qwen3", BUILT_IN, "qwen3", HEADS),
    ("R1-Distill-Qwen", BUILT_IN, "qwen2", TEXT),
    ("SmolLM2", BUILT_IN, "llama", TEXT | {"tie_word_embeddings": True}),
    ("Gemma 3 1B", CAPTURED, "gemma3_text", WINDOW),
    ("Gemma 3 4B", CAPTURED, "gemma3", {"text_config": WINDOW, "vision_config": VISION | {"image_size": 8}, "mm_tokens_per_image": 4}),
    ("Gemma 4", CAPTURED, "gemma4", {"text_config": GEMMA_4, "vision_config": VISION | {"num_key_value_heads": 2, "head_dim": 8}}),
    ("Granite 4.0-H", CAPTURED, "granitemoehybrid", TEXT | MAMBA),
    ("LFM2.5", CAPTURED, "lfm2", LFM),
    ("LFM2-8B-A1B", CAPTURED, "lfm2_moe", LFM | {"num_dense_layers": 1, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}),
    ("Ministral 3", CAPTURED, "mistral3", {"text_config": HEADS | {"model_type": "ministral3"}, "vision_config": VISION | {"head_dim": 8}}),
    ("Olmo 3", CAPTURED, "olmo3", WINDOW),
    ("Phi-4-mini", CAPTURED, "phi3", TEXT | {"original_max_position_embeddings": 1024, "rope_parameters": LONG_ROPE}),
    ("Pythia", CAPTURED, "gpt_neox", TEXT),
    ("Qwen3-VL", CAPTURED, "qwen3_vl", {"text_config": HEADS | {"rope_parameters": QWEN_ROPE}, "vision_config": QWEN_VISION | {"deepstack_visual_indexes": [0]}} | QWEN_IDS),
    ("Qwen3.5", CAPTURED, "qwen3_5", {"text_config": TEXT | LINEAR, "vision_config": QWEN_VISION} | QWEN_IDS),
    ("SmolLM3", CAPTURED, "smollm3", TEXT | {"no_rope_layer_interval": 2}),
]
# The pattern of Qwen3.5, which keeps combining marks with their letters.
PATTERN = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
TEMPLATE = "{% for m in messages %}<s>{{ m.role }}\n{{ m.content }}</s>{% endfor %}{% if add_generation_prompt %}<s>assistant\n{% endif %}"
LOCAL = {"relay": "none", "bind": "127.0.0.1:0", "threads": 1, "device": "cpu"}
IDS = torch.arange(40, 100)[None]


def call(*words):
    done = subprocess.run([MURMUR, *map(str, words)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words}: {done.stderr}"
    return done.stdout


def publish(folder, kind, keys):
    """Saves a model in bf16, with a tokenizer of bytes. Returns its class."""
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({letter: at for at, letter in enumerate(letters)}, []))
    steps = [tokenizers.pre_tokenizers.Split(tokenizers.Regex(PATTERN), "isolated"), tokenizers.pre_tokenizers.ByteLevel(False, use_regex=False)]
    inner.pre_tokenizer, inner.decoder = tokenizers.pre_tokenizers.Sequence(steps), tokenizers.decoders.ByteLevel()
    inner.add_special_tokens(["<s>", "</s>"])
    transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token="</s>", chat_template=TEMPLATE).save_pretrained(folder)
    torch.manual_seed(0)
    auto = transformers.AutoModelForImageTextToText if "vision_config" in keys else transformers.AutoModelForCausalLM
    model = auto.from_config(transformers.AutoConfig.for_model(kind, **json.loads(json.dumps(keys))))
    for name, one in model.named_parameters():
        # A norm that has moved makes the model count as trained.
        one.data += 0.05 * torch.randn_like(one) * ("norm" in name)
    model.bfloat16().save_pretrained(folder)
    if "vision_config" in keys:
        (folder / "preprocessor_config.json").write_text('{"do_resize": true}')
    if kind == "qwen3_5":
        # transformers does not load the layer that predicts further tokens.
        tensors = load_file(folder / "model.safetensors") | {"mtp.fc.weight": torch.ones(4, 4, dtype=torch.bfloat16)}
        save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    return auto


def logits_of(model):
    with torch.no_grad():
        return model.eval()(IDS, use_cache=False).logits[0]


def own_logits(*source):
    ids = ",".join(map(str, IDS[0].tolist()))
    return torch.tensor(json.loads(call("eval", *source, "--ids", ids, "--logits", "--json", "--threads", 1))["logits"])


class Families(unittest.TestCase):
    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        os.environ["XDG_CACHE_HOME"] = str(self.home / "cache")

    def test_longrope_stays_within_its_original_context(self):
        source = self.home / "model"
        auto = publish(source, "phi3", TEXT | {"original_max_position_embeddings": 64, "rope_parameters": LONG_ROPE})
        model = auto.from_pretrained(source, dtype="float32")
        torch.testing.assert_close(own_logits("--model", source), logits_of(model), atol=1e-4, rtol=0)
        with self.assertRaisesRegex(murmur.Failed, "original_max_position_embeddings"):
            murmur.capture(model, self.home / "graph", seq_len=128, micro_batch=1)
        (self.home / "a.txt").write_text("".join(f"Line {at} of a short text.\n" for at in range(400)))
        (self.home / "run.toml").write_text('text = "a.txt"\nmodel.from = "model"\ntraining.seq_len = 128\n')
        with self.assertRaisesRegex(AssertionError, "original_max_position_embeddings"):
            call("train", self.home / "run.toml", "--rounds", 1, "--dir", self.home / "run")

    def test_a_test_set_is_read_beyond_the_smallest_graph(self):
        publish(self.home / "model", "gpt_neox", TEXT)
        rows = [{"question": "Why? " * words, "answer": "Because."} for words in (1, 150, 1000)]
        (self.home / "chats.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        result = json.loads(call("eval", "--model", self.home / "model", "--file", self.home / "chats.jsonl", "--json"))
        self.assertEqual((result["documents"], result["left_out"]), (2, 1))

    def train(self, lora):
        """Runs two peers to the end of a run. The member has no Python."""
        rows = ({"question": f"What follows {at}?", "answer": f"{at + 1} does."} for at in range(150))
        (self.home / "chats.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        murmur.init(self.home / "model", self.home / "chats.jsonl", self.home / "run.toml", lora=lora, members=2, tokens=2500, card="cpu")
        sets = {"verification.audit_permille": 1000, "timing.train_secs": 120, "training.optimizer.lr": 0.001}
        with murmur.new(self.home / "run.toml", self.home / "founder", set=sets, wait_for=2, unsafe_economics=True, **LOCAL) as founder:
            ticket = founder.ticket()
            with unittest.mock.patch.dict(os.environ, MURMUR_PYTHON="/absent"), murmur.join(ticket, self.home / "member", **LOCAL) as member:
                member.finish()
                founder.finish()
        self.assertEqual({one["verdict"] for one in founder.events(follow=False) if one["ev"] == "audit"}, {"match"})

    def check(self, way, kind, keys, lora):
        source, export, member = (self.home / name for name in ("model", "export", "member"))
        auto = publish(source, kind, keys)
        self.train(lora)
        self.assertEqual((member / "start.graph").exists(), way == CAPTURED)
        call("export", "--dir", member, export)
        ours, before = own_logits("--dir", member), auto.from_pretrained(source, dtype="float32")
        after, found = auto.from_pretrained(export, output_loading_info=True)
        self.assertFalse(found["missing_keys"] or found["unexpected_keys"], found)
        self.assertGreater((ours - logits_of(before)).abs().max(), 1e-3, "the run has changed nothing")
        for logits in (logits_of(after), own_logits("--model", export)):
            torch.testing.assert_close(logits, ours, rtol=0, atol=1e-4)
        self.assertLessEqual({file.name for file in source.iterdir()}, {file.name for file in export.iterdir()})
        if "num_experts" not in keys:
            self.assertEqual(*(load_file(folder / "model.safetensors").keys() for folder in (source, export)))
        if lora:
            call("export", "--dir", member, "--adapters", self.home / "adapters")
            adapted = PeftModel.from_pretrained(before, self.home / "adapters")
            both = shutil.copytree(self.home / "adapters", self.home / "both")
            shutil.copytree(source, both, dirs_exist_ok=True)
            apart = own_logits("--model", self.home / "adapters", "--dir", member)
            for logits in (logits_of(adapted), apart, own_logits("--model", both / "adapter_config.json")):
                torch.testing.assert_close(logits, ours, rtol=0, atol=1e-4)

    def test_the_book_lists_these_models(self):
        book = (ROOT / "docs/src/model.md").read_text()
        for way in (BUILT_IN, CAPTURED):
            self.assertIn(f"| {way} | {', '.join(name for name, own, *_ in MODELS if own == way)} |", book)


for name, *model in MODELS:
    for lora in (False, True):
        title = re.sub(r"\W", "_", name.lower()) + ("_with_adapters" if lora else "_in_full")
        setattr(Families, f"test_{title}", lambda self, model=model, lora=lora: self.check(*model, lora))

if __name__ == "__main__":
    unittest.main()
