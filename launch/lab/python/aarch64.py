#!/usr/bin/env python3
"""Lets an aarch64 peer under qemu-user join an x86-64 one, in fp32 and in bf16. Both must have the same model after
every round, and each must confirm the other's work in audits.

    launch/tests/aarch64/build.sh target/aarch64
    launch/lab/python/aarch64.py target/release/murmur target/aarch64

Needs Debian's qemu-user-static, and the libraries for aarch64 that g++-aarch64-linux-gnu brings. Prints JSON, and fails
if the peers disagree. It shows nothing about speed, nor about the sandbox, since qemu-user has no seccomp.
"""

import argparse
import json
import os
import sys
from pathlib import Path
from typing import Any

from swarm import Event, Swarm, workplace

FOUNDER, JOINER = "x86-64", "aarch64"
# The number of audits that each peer must deliver.
AUDITS = 3
PATIENCE_SECS = 1200

RUN = """
name = "two-processors"
text = ["text.txt"]
held_out_permille = 4
[model]
dim = 32
layers = 2
heads = 2
kv_heads = 2
ffn = 64
[training]
precision = "{precision}"
seq_len = 32
batch_sequences = 2
max_inner_steps = 4
schedule.warmup_tokens = 0
[membership]
round_batches = 8
weight_delay = 1
regroup_secs = 300.0
[timing]
train_secs = 20.0
collect_secs = 60.0
view_timeout_secs = 15.0
[verification]
audit_permille = 1000
speed_test_secs = 0
"""


def emulator(files: Path, cpu: str) -> list[str]:
    """Returns the command of qemu-user, and creates the folder whose files the emulated program sees before the machine's."""
    (files / "proc").mkdir(parents=True)
    (files / "lib").symlink_to("/usr/aarch64-linux-gnu/lib")
    # qemu 7 passes on the description of the real processors, and libtorch crashes on that. This one names a Neoverse N1.
    core = "CPU implementer : 0x41\nCPU architecture: 8\nCPU variant : 0x4\nCPU part : 0xd0c\nCPU revision : 1\n"
    (files / "proc/cpuinfo").write_text("".join(f"processor : {n}\n{core}\n" for n in range(os.cpu_count() or 1)))
    return ["qemu-aarch64-static", "-cpu", cpu, "-L", str(files)]


def train_together(swarm: Swarm, native: list[str], emulated: list[str]) -> list[list[Event]]:
    """Trains until each peer has delivered its audits. Returns the audits of the founder, and those of the joiner."""

    def peer(name: str, *command: str) -> None:
        swarm.start(name, [*command, *f"--dir {name} --relay none --bind 127.0.0.1:0 --threads 1 --device cpu".split()])

    def audits() -> list[list[Event]]:
        founder, found = swarm.events(FOUNDER, "started")[0]["peer"], swarm.events(FOUNDER, "audit")
        return [[audit for audit in found if audit[role] == founder] for role in ("auditor", "member")]

    def is_done() -> bool:
        found = audits()
        return all(len(own) >= AUDITS for own in found) or any(one["verdict"] != "match" for one in sum(found, []))

    # The emulated peer could never catch up. If both begin together, it has votes, and so each round waits for it.
    peer(FOUNDER, *native, "new", "run.toml", "--unsafe-economics", "--wait-for", "2")
    peer(JOINER, *emulated, "join", swarm.ticket(FOUNDER, PATIENCE_SECS))
    swarm.until("the first round", PATIENCE_SECS, lambda: swarm.rounds(FOUNDER))
    swarm.until(f"{AUDITS} audits by each peer", PATIENCE_SECS, is_done, pause=0.5)
    return audits()


def trial(home: Path, precision: str, native: list[str], emulated: list[str]) -> dict[str, Any]:
    with Swarm(home, RUN.format(precision=precision)) as swarm:
        audits = train_together(swarm, native, emulated)
    ours, theirs = swarm.rounds(FOUNDER), swarm.rounds(JOINER)
    common = sorted(ours.keys() & theirs.keys())
    shared = [number for number in common if len(ours[number]["contributors"]) == 2]
    problems = [f"different models after round {n}" for n in common if ours[n]["model_root"] != theirs[n]["model_root"]]
    problems += [f"{one['verdict']} in round {one['round']}" for one in sum(audits, []) if one["verdict"] != "match"]
    if len(shared) < AUDITS:
        problems.append(f"only {len(shared)} rounds have the work of both")
    report: dict[str, Any] = {"rounds_compared": len(common), "rounds_with_work_of_both": len(shared)}
    for name, own in zip((FOUNDER, JOINER), audits, strict=True):
        report[f"audits_by_{name}"] = {
            "count": len(own),
            "largest_distance": max((one["rel_l2"] for one in own), default=None),
            "bound": min((one["max_distance"] for one in own), default=None),
        }
    return report | {"problems": problems}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("murmur", type=Path, help="the program for x86-64")
    parser.add_argument("built", type=Path, help="the folder with the programs for aarch64")
    parser.add_argument("--cpu", default="neoverse-n1", help="the processor to emulate; `max` has SVE and bf16")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a folder to create for the peers")
    args = parser.parse_args()
    native = [str(args.murmur.resolve())]
    # `murmur` would start `murmur-compute`, which works only where the kernel knows the emulator.
    program = args.built.resolve() / "murmur-compute"
    with workplace(args.keep) as home:
        emulated = [*emulator(home / "files", args.cpu), str(program)]
        report = {precision: trial(home / precision, precision, native, emulated) for precision in ("fp32", "bf16")}
    print(json.dumps(report, indent=1))
    sys.exit(any(one["problems"] for one in report.values()))


if __name__ == "__main__":
    main()
