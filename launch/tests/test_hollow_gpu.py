"""Runs Murmur with PyTorch's real CUDA library on the hollow GPU (trainer/tests/hollow_gpu/README.md).

MURMUR_BINARY names the program, and MURMUR_CUDA_PACKAGES the folder with PyTorch's packages."""

import math
import os
import re
import signal
import struct
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable
from pathlib import Path

RUN = Path(__file__).resolve().parents[2] / "trainer/tests/hollow_gpu/run.sh"
TRAIN = ["train", "run.toml", "--dir=peer"]
LORA = ['optimizer.kind = "adamw"', "lora.rank = 16"]
# GGUF's number of each quantized type, with the values and the bytes of a block.
BLOCKS = {2: (32, 18), 3: (32, 20), 6: (32, 22), 7: (32, 24), 8: (32, 34)}
BLOCKS |= {10: (256, 84), 11: (256, 110), 12: (256, 144), 13: (256, 176), 14: (256, 210)}
Q4_K = 12


def write_llama(path: Path, types: list[int], *, dim: int, ffn: int, layers: int, vocab: int) -> None:
    """Writes a sparse GGUF file with weights of zero. Its matrices take the `types` in turn."""

    def text(words: str) -> bytes:
        return struct.pack("<Q", len(words)) + words.encode()

    sizes = {"block_count": layers, "context_length": 8192, "embedding_length": dim, "feed_forward_length": ffn}
    sizes |= {"attention.head_count": dim // 128, "attention.head_count_kv": dim // 512}
    keys = [text(f"llama.{name}") + struct.pack("<II", 4, size) for name, size in sizes.items()]
    keys.append(text("general.architecture") + struct.pack("<I", 8) + text("llama"))
    keys.append(text("llama.attention.layer_norm_rms_epsilon") + struct.pack("<If", 6, 1e-5))

    # A shape begins with the columns.
    block = {"attn_norm": [dim], "attn_q": [dim, dim], "attn_k": [dim, dim // 4], "attn_v": [dim, dim // 4]}
    block |= {"attn_output": [dim, dim], "ffn_norm": [dim], "ffn_gate": [dim, ffn], "ffn_up": [dim, ffn], "ffn_down": [ffn, dim]}
    shapes = {"token_embd": [dim, vocab], "output": [dim, vocab], "output_norm": [dim]}
    shapes |= {f"blk.{layer}.{name}": shape for layer in range(layers) for name, shape in block.items()}
    header = b"GGUF" + struct.pack("<IQQ", 3, len(shapes), len(keys)) + b"".join(keys)
    end = 0
    for at, (name, shape) in enumerate(shapes.items()):
        kind = types[at % len(types)] if len(shape) == 2 else 0
        values, size = BLOCKS.get(kind, (1, 4))
        header += text(f"{name}.weight") + struct.pack(f"<I{len(shape)}QIQ", len(shape), *shape, kind, end)
        end += math.prod(shape) // values * size
    with path.open("wb") as file:
        file.truncate(file.write(header + bytes(-len(header) % 32)) + end)


class OnHollowGpu(unittest.TestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.home = Path(folder.name)
        self.main_bytes = 0

    def write_run(self, model: str, *training: str) -> None:
        (self.home / "text.txt").write_text("".join(f"{i} starlings wheel over the field\n" for i in range(40000)))
        lines = ['text = "text.txt"', 'tokenizer = "bytes"', f"model = {{ {model} }}", "timing.train_secs = 600"]
        lines += ["verification.speed_test_secs = 0", "[training]", 'precision = "bf16"', "max_inner_steps = 2", *training]
        (self.home / "run.toml").write_text("\n".join(lines))

    def start(self, *words: str, **settings: object) -> None:
        (self.home / "used").write_bytes(bytes(8))
        settings |= {"log": self.home / "log", "used": self.home / "used"}
        env = os.environ | {f"CUDA_HOLLOW_{name.upper()}": str(value) for name, value in settings.items()}
        places = [os.path.abspath(os.environ[name]) for name in ("MURMUR_CUDA_PACKAGES", "MURMUR_BINARY")]
        command = [RUN, *places, *words, "--device=cuda", "--threads=1"]
        with (self.home / "said").open("w") as said:
            self.process = subprocess.Popen(command, env=env, cwd=self.home, stdin=subprocess.DEVNULL, stdout=said, stderr=said)
        self.addCleanup(self.process.wait)
        self.addCleanup(self.process.kill)

    def wait(self, is_done: Callable[[], bool] = lambda: False) -> None:
        """Waits for a condition or for the end of the command, and notes its peak of main memory."""
        deadline = time.monotonic() + 1500
        while self.process.poll() is None and not is_done():
            self.assertLess(time.monotonic(), deadline, self.said())
            if peak := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text()):
                self.main_bytes = 1024 * int(peak[1])
            time.sleep(0.2)

    def said(self) -> str:
        return (self.home / "said").read_text()

    def events(self, kind: str) -> list[str]:
        return re.findall(rf"^\d+ {kind} (.*)\n", (self.home / "log").read_text(), re.MULTILINE)

    def rounds(self) -> int:
        log = self.home / "peer/events.jsonl"
        return log.read_text().count('"round_trained"') if log.exists() else 0

    def train(self, placement: str, *options: str, **settings: object) -> None:
        self.start(*TRAIN, "--rounds=1", *options, **settings)
        self.wait()
        self.assertEqual((self.process.returncode, self.rounds()), (0, 1), self.said())
        self.assertIn(placement, self.said())
        self.assertNotRegex(self.said(), "short of memory|no evaluation|failed their check")


class Kernels(OnHollowGpu):
    def test_grouped_heads_get_flash_attention(self) -> None:
        self.write_run('family = "qwen3", heads = 2, kv_heads = 1')
        self.train("the whole model")
        self.assertTrue(any("flash_bwd" in name for name in self.events("kernel")))

    def test_own_kernels_compile_and_pass_libtorchs_checks_in_each_precision(self) -> None:
        for capability in (75, 89):
            self.start("doctor", "--relay=none", "--dir=peer", capability=capability)
            self.wait()
            self.assertRegex(self.said(), "ok +kernels .* agree")
        self.assertIn("cuLaunchKernel", self.events("kernel"))

    def test_a_card_before_ampere_gets_the_efficient_attention(self) -> None:
        self.write_run("heads = 2, kv_heads = 1")
        self.train("the whole model", capability=75)
        self.assertTrue(any("fmha_cutlassB" in name for name in self.events("kernel")))

    def test_every_quantized_type_is_expanded_on_the_card(self) -> None:
        write_llama(self.home / "model.gguf", list(BLOCKS), dim=512, ffn=512, layers=3, vocab=256)
        self.write_run('from = "model.gguf"', *LORA)
        self.train("streamed from its files", "--stream-blocks")


class GamingComputer(OnHollowGpu):
    def test_adapters_for_8b_need_a_card_of_8_gb_and_6_gb_of_main_memory(self) -> None:
        write_llama(self.home / "model.gguf", [Q4_K], dim=4096, ffn=14336, layers=32, vocab=128256)
        self.write_run('from = "model.gguf"', *LORA, "seq_len = 1024", "batch_sequences = 2")
        self.train("the packed model", memory=8 << 30)
        print(f"{max(map(int, self.events('held'))) / 1e9:.2f} GB on the card, {self.main_bytes / 1e9:.2f} GB of main memory")
        self.assertLess(self.main_bytes, 6e9)

    def test_a_peer_makes_room_for_a_game_although_no_allocation_fails(self) -> None:
        self.write_run("dim = 64, heads = 1, ffn = 8192", "seq_len = 1024", "batch_sequences = 16", "micro_batch = 16")
        self.start(*TRAIN, "--rounds=1000", memory=8.5e9, spill=1)
        self.pass_rounds(2)
        self.assertGreater(max(map(int, self.events("held"))), 3e9)
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)
        with (self.home / "used").open("r+b", buffering=0) as used:
            os.pwrite(used.fileno(), struct.pack("Q", struct.unpack("Q", used.read())[0] + 5 * 10**9), 0)
        self.process.send_signal(signal.SIGCONT)
        self.pass_rounds(3)
        seen = len(self.events("held"))
        self.pass_rounds(2)
        self.assertLess(max(map(int, self.events("held")[seen:])), 2.5e9)

    def pass_rounds(self, count: int) -> None:
        goal = self.rounds() + count
        self.wait(lambda: self.rounds() >= goal)
        self.assertGreaterEqual(self.rounds(), goal, self.said())

    def test_the_report_of_a_slow_card_takes_under_five_minutes(self) -> None:
        began = time.monotonic()
        self.start("doctor", "--report=gpu.txt", "--dir=peer", name="GTX 1650", capability=75, memory=4e9, flops=0.5e12)
        self.wait()
        self.assertLess(time.monotonic() - began, 300)
        report = (self.home / "gpu.txt").read_text()
        self.assertRegex(report, r"(?s)GTX 1650.* bf16 .*ok +speed .* replay .* entry ")
        self.assertNotIn(str(self.home), report)


if __name__ == "__main__":
    unittest.main()
