#!/usr/bin/env python3
"""Computes the time of a public run's step on an RTX 4090, from the operations and bytes that the simulated GPU counts.

The time is the operations at the card's peak plus the bytes outside products and attention at its bandwidth.
No card is measured."""

import argparse
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

SIMULATED_GPU = Path(__file__).resolve().parents[3] / "trainer/tests/simulated_gpu/run.sh"
OPERATIONS_PER_SEC = 165e12
BYTES_PER_SEC = 1.01e12
RUN = """tokenizer = "bytes"
held_out_permille = 1
model = { preset = "360m", family = "qwen3", vocab_size = 50304 }
training = { precision = "bf16", seq_len = 2048, batch_sequences = 96, micro_batch = 4, max_inner_steps = 8 }
timing.train_secs = 3000
"""
# The counters leave out attention: seven products over half of all pairs of positions, in 32 layers of width 960.
ATTENTION = 7 * 96 * 2048**2 * 32 * 960


def count_step(binary: Path, folder: Path) -> dict[str, int]:
    """Returns the growth of the counters in a step. The simulated GPU writes them whenever the host waits."""
    report = folder / "counters.json"
    report.touch()
    (folder / "run.toml").write_text(RUN)
    env = os.environ | {"SIMULATED_GPU_DRY": "1", "SIMULATED_GPU_MEMORY": "40e9", "SIMULATED_GPU_REPORT": str(report)}
    command = [str(SIMULATED_GPU), str(binary), "train", "run.toml", "--dir=peer", "--device=cuda", "--threads=1", "--rounds=1"]
    # The last counters that were seen after each step's gradient.
    steps: dict[int, dict[str, int]] = {}
    with subprocess.Popen(command, cwd=folder, env=env, stdout=subprocess.DEVNULL) as peer:
        while peer.poll() is None:
            time.sleep(0.1)
            if not (text := report.read_text()):
                continue
            now = json.loads(text)
            # The checks and the evaluation at the start multiply far less than a step.
            if now["multiplications"] > ATTENTION:
                steps[now["multiplications"]] = now
            # The first step lacks the optimizer, and the last one may still wait again.
            if len(steps) == 3:
                peer.kill()
                first, second, _ = steps.values()
                return {name: second[name] - first[name] for name in first}
    raise SystemExit(f"{binary} has ended before its third step")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, nargs="+", metavar="MURMUR")
    for binary in parser.parse_args().binaries:
        with tempfile.TemporaryDirectory() as folder:
            step = count_step(binary.resolve(), Path(folder))
        operations = 2 * step["multiplications"] + ATTENTION
        secs = operations / OPERATIONS_PER_SEC + step["passes"] / BYTES_PER_SEC
        counts = f"{step['kernels']:,} kernels, {step['waits']} waits"
        print(f"{binary}: {counts}, {operations / 1e12:.0f} TFLOP, {step['passes'] / 1e12:.2f} TB, {secs:.2f} s")


if __name__ == "__main__":
    main()
