#!/usr/bin/env python3
"""Times `murmur data prepare` with one task and with two, in turns. Then runs four tasks and kills one. Compares all roots.

usage: prepare_tasks.py MURMUR TEXT [--piece 32M] [--pairs 3]

TEXT is a folder with several pieces of text. Each task may use only one core, which stands for its machine.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time


def prepare(args: argparse.Namespace, count: int, kill_after: float | None = None) -> tuple[float, set[str]]:
    """Returns the seconds until all tasks have ended, and the roots that they print."""
    cores, env = sorted(os.sched_getaffinity(0)), os.environ | {"MURMUR_PIECE_BYTES": args.piece}
    with tempfile.TemporaryDirectory() as folder:
        words = [args.murmur, "data", "prepare", args.text, "--out", f"{folder}/data", "--tokenizer", "gpt2", "--json"]
        began = time.perf_counter()
        pinned = (["taskset", "-c", str(cores[task % len(cores)]), *words] for task in range(count))
        tasks = [subprocess.Popen(command, env=env, stdout=subprocess.PIPE) for command in pinned]
        if kill_after is not None:
            time.sleep(kill_after)
            killed = tasks.pop(0)
            killed.kill()
            if killed.wait() >= 0:
                sys.exit("The task had ended before it was killed. Give more text.")
        outputs = [task.communicate()[0] for task in tasks]
        if any(task.returncode for task in tasks):
            sys.exit("A task has failed. Its message is above.")
        return time.perf_counter() - began, {json.loads(output)["root"] for output in outputs}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("murmur")
    parser.add_argument("text")
    parser.add_argument("--piece", default="32M")
    parser.add_argument("--pairs", type=int, default=3)
    args = parser.parse_args()
    ratios, roots = [], set()
    for _ in range(args.pairs):
        (one, of_one), (two, of_two) = prepare(args, 1), prepare(args, 2)
        print(f"one task {one:.1f} s, two tasks {two:.1f} s", flush=True)
        ratios.append(one / two)
        roots |= of_one | of_two
    print(f"two tasks are {statistics.median(ratios):.2f} times as fast ({min(ratios):.2f} to {max(ratios):.2f})")
    roots |= prepare(args, 4, kill_after=two / 3)[1]
    print("roots of 1, 2 and 4 tasks, one of them killed:", *roots)
    sys.exit(len(roots) != 1)


if __name__ == "__main__":
    main()
