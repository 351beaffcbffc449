#!/usr/bin/env python3
"""Races Murmur against hivemind, torchft's DiLoCo and one PyTorch worker, to one held-out loss. See ../results/race.md.

    pip install torch==2.13.0 numpy==2.2.6 safetensors matplotlib hivemind==1.1.12 torchft==0.2.0
    pip install opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1
    sudo python3 launch/lab/python/race.py target/release/murmur /usr/share/doc/python3.11/html/_sources DIR

Needs root, two cores, cgroup v1, a C++ compiler, iproute2 and util-linux. Prints a table, and writes DIR/race.svg.
The race goes on after a stop, since DIR keeps each heat's result and logs. Delete DIR/Murmur to race another build.
"""

import argparse
import json
import multiprocessing
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

import torch
from far_hosts import build_wire
from race_heat import ALONE, DILOCO, HIVEMIND, MURMUR, SHARE, WORKERS, Heat, Point, Settings, at_loss, run_heat
from race_model import CONTEXT
from race_murmur import Peers, output_of, tokens_per_sec
from race_rivals import Rivals
from shares import CONTROLLER

COURSES = (20, 2)
TURNS = (1, 2, 3)
# Each arm on each course, with the tokens that it is expected to need. The last loss of the first entry is the goal.
ENTRIES = [
    Heat(ALONE, 20, Settings(8, 0.012), 950_000),
    Heat(DILOCO, 2, Settings(8, 0.01, 24, 0.5), 2_130_000),
    Heat(HIVEMIND, 2, Settings(8, 0.01, 24, 0.5), 2_130_000),
    Heat(MURMUR, 2, Settings(), 1_230_000),
    Heat(DILOCO, 20, Settings(8, 0.01, 8, 0.5), 1_810_000),
    Heat(HIVEMIND, 20, Settings(8, 0.01, 8, 0.5), 1_810_000),
    Heat(MURMUR, 20, Settings(), 1_160_000),
]
NAMES = {MURMUR: "Murmur with audits", HIVEMIND: "hivemind", DILOCO: "torchft's DiLoCo", ALONE: "one PyTorch worker"}
# The loss falls about as the tokens to this power. That only sizes a heat: its result is measured.
SLOPE = -0.1
# A heat gets this many times the tokens that it is expected to need.
MARGIN = 1.07
ATTEMPTS = 3
# So many workers run at once: three teams and a lone one. Their shares leave a part of two cores for the lines.
MOST_WORKERS = 13


def side_by_side(run: Callable[[Heat], object], heats: Iterable[Heat]) -> None:
    processes = {multiprocessing.Process(target=run, args=(heat,)): heat.workers for heat in heats}
    try:
        for process, workers in processes.items():
            while workers + sum(count for other, count in processes.items() if other.is_alive()) > MOST_WORKERS:
                time.sleep(0.2)
            process.start()
        for process in processes:
            process.join()
    finally:
        for running in multiprocessing.active_children():
            running.terminate()
    if any(process.exitcode for process in processes):
        sys.exit("some heats have failed, as told above; the same command runs only those again")


class Race:
    def __init__(self, murmur: Path, text: Path, home: Path) -> None:
        self.murmur, self.home, self.data, self.speed = murmur, home, home / "data", home / MURMUR / "speed"
        self.speed.parent.mkdir(parents=True, exist_ok=True)
        self.wire = home / "wire" if (home / "wire").exists() else build_wire(home)
        if not (self.data / "manifest.json").exists():
            output_of(murmur, "data", "prepare", text, "--out", self.data)
        if (self.data / "train-00000.bin").stat().st_size < 4e6:
            sys.exit(f"{text} is too short for the race; give 5 MB of text or more, and a new folder")
        if not self.speed.exists():
            self.speed.write_text(tokens_per_sec(murmur, self.data, ENTRIES[-1], self.speed.parent))

    def folder(self, heat: Heat) -> Path:
        return self.home / heat.arm / "-".join(map(str, [f"{heat.mbit}mbit", *heat.settings])) / f"turn-{heat.turn}"

    def curves(self, heat: Heat) -> list[list[Point]]:
        """Returns the finished attempts at a heat."""
        files = sorted(self.folder(heat).glob("*/curve.json"))
        return [[Point(*point) for point in json.loads(file.read_text())] for file in files]

    def run(self, heat: Heat) -> None:
        # Ctrl-C then reaches only the race, which stops each heat once.
        os.setpgrp()
        folder = self.folder(heat) / str(len(self.curves(heat)))
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        peers, rivals = partial(Peers, heat, self.data, self.murmur, self.speed.read_text()), partial(Rivals, heat, self.data)
        try:
            curve = run_heat(heat, peers if heat.arm == MURMUR else rivals, folder, self.data, self.wire)
        except KeyboardInterrupt:
            sys.exit(1)
        (folder / "curve.json").write_text(json.dumps(curve))
        print(folder.relative_to(self.home), *(f"{k}={v:.5g}" for k, v in curve[-1]._asdict().items()), file=sys.stderr)

    def goal(self) -> float:
        return self.curves(ENTRIES[0])[0][-1].loss

    def finish(self, heat: Heat) -> Point | None:
        curves = self.curves(heat)
        return at_loss(curves[-1], self.goal()) if curves else None

    def to_goal(self, heat: Heat) -> None:
        """Runs a heat, sized by the entry's earlier runs, and again with more tokens if it ends above the goal."""
        while not self.finish(heat):
            if len(missed := self.curves(heat)) == ATTEMPTS:
                sys.exit(f"{heat.arm} has missed the goal {ATTEMPTS} times; delete {self.folder(heat)} to try again")
            earlier = [curve for turn in (0, *TURNS) for curve in self.curves(replace(heat, turn=turn))]
            needed = [last.tokens * (self.goal() / last.loss) ** (1 / SLOPE) for *_, last in missed[-1:] or earlier]
            # The other tools get whole rounds, so that none of their steps has a rate of zero.
            unit = max(1, WORKERS * heat.settings.steps * heat.settings.batch * CONTEXT)
            self.run(replace(heat, tokens=round(MARGIN * median(needed or [heat.tokens]) / unit) * unit))

    def finishes(self, arm: str, mbit: int) -> dict[Heat, Point]:
        entry = next(one for one in ENTRIES if one.arm == arm and (one.mbit == mbit or arm == ALONE))
        return {heat: point for turn in TURNS if (point := self.finish(heat := replace(entry, turn=turn)))}

    def print_table(self) -> None:
        print(f"The goal is a loss of {self.goal():.3f}.\n")
        print("| Mbit/s | arm | seconds | thousand tokens | MB sent | share used | speed against one worker ", end="")
        print("| against the best other tool | tokens against one worker |\n" + "|---" * 9 + "|")
        for mbit, arm in [(COURSES[0], ALONE), *((mbit, arm) for mbit in COURSES for arm in NAMES if arm != ALONE)]:
            columns = {name: list(zip(*self.finishes(name, mbit).values(), strict=True)) for name in NAMES}
            middle = {name: Point(*map(median, values)) for name, values in columns.items()}
            own, alone, (secs, tokens, *_) = middle[arm], middle[ALONE], columns[arm]
            best = min(point.secs for name, point in middle.items() if name not in (arm, ALONE))
            spans = (f"{median(x):.0f} ({min(x):.0f} to {max(x):.0f})" for x in (secs, [one / 1e3 for one in tokens]))
            ratios = (f"{x:.2f}" for x in (alone.secs / own.secs, best / own.secs, own.tokens / alone.tokens))
            cells = [NAMES[arm], *spans, f"{own.sent_mb:.0f}", f"{own.cpu_secs / own.secs / SHARE:.0%}", *ratios]
            print("|", "none" if arm == ALONE else mbit, "|", " | ".join(cells), "|")

    def draw(self) -> None:
        from matplotlib import pyplot

        pyplot.rcParams["svg.fonttype"] = "none"
        figure, panels = pyplot.subplots(1, len(COURSES), figsize=(8, 3.4), sharex=True, sharey=True, layout="constrained")
        for axes, mbit in zip(panels, COURSES, strict=True):
            for (arm, name), style in zip(NAMES.items(), ["C0.-", "C1.-", "C2.-", "k--"], strict=True):
                heats = sorted(self.finishes(arm, mbit).items(), key=lambda one: one[1])
                heat, finish = heats[len(heats) // 2]
                curve = [*(one for one in self.curves(heat)[-1] if one.secs < finish.secs), finish]
                axes.plot([one.secs for one in curve], [one.loss for one in curve], style, label=name)
                axes.plot([heats[0][1].secs, heats[-1][1].secs], [self.goal()] * 2, "|-", color=style.rstrip(".-"))
            axes.axhline(self.goal(), color="grey", linestyle=":", label="the goal, with each arm's range", zorder=0)
            axes.set(title=f"Four workers at {mbit} Mbit/s", xlabel="seconds")
        panels[0].set(ylabel="held-out loss", xlim=0)
        panels[0].legend(frameon=False, fontsize="small")
        figure.savefig(self.home / "race.svg", metadata={"Date": None, "Creator": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("murmur", type=Path, help="the program")
    parser.add_argument("text", type=Path, help="a file or folder with 5 MB of text or more")
    parser.add_argument("dir", type=Path, help="a folder for the results")
    parser.add_argument("--turns", type=int, choices=TURNS, default=len(TURNS), help="the heats of each arm [default: 3]")
    args = parser.parse_args()
    if not args.murmur.is_file():
        parser.error(f"{args.murmur} does not exist; `launch/murmur --version` builds target/release/murmur")
    if os.geteuid() != 0 or len(os.sched_getaffinity(0)) < 2 or not (CONTROLLER / "cpu.shares").exists():
        sys.exit(f"needs root, two cores, and the cpu controller of cgroup v1 in {CONTROLLER}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    # Heats and workers inherit the imported libraries, which saves seconds for each.
    multiprocessing.set_start_method("fork", force=True)
    torch.set_num_threads(1)
    race = Race(args.murmur.resolve(), args.text, args.dir.resolve())
    side_by_side(race.run, [] if race.curves(ENTRIES[0]) else ENTRIES[:1])
    side_by_side(race.to_goal, [replace(entry, turn=turn) for turn in TURNS[: args.turns] for entry in ENTRIES])
    race.print_table()
    race.draw()


if __name__ == "__main__":
    main()
