#!/usr/bin/env python3
"""Races Murmur against other tools: four real processes on slow lines train the demo's model to one held-out loss.

    pip install torch==2.13.0 numpy==2.2.6 safetensors matplotlib hivemind==1.1.12 torchft==0.2.0 opentelemetry-sdk==1.39.1
    sudo python3 launch/lab/python/race.py target/release/murmur DIR

One PyTorch process with all cores tries three learning rates. Its best loss is the goal, and the other tools scale its
rate by the root of their batch. Each of them tries three settings, and enters each course with the most promising one.
Murmur takes what `murmur init` writes, and has one try, which only sizes its heats. A heat stops at three times the
winner's time, and does not begin if its bytes and half of its computing would need longer.

Needs root, iproute2 and nftables, and the machine to itself. Prints a table, and writes DIR/race.svg. The race goes on
after a stop, since DIR keeps each heat's result and logs.
"""

import argparse
import json
import os
import shutil
import signal
import sys
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from race_heat import MARKS, PEERS, Heat, Point, Result, run_heat
from race_murmur import MURMUR, output_of, peers
from race_rivals import ALONE, rivals

ALONE_BATCH = 4
RATES = [0.003, 0.006, 0.012]
ROUNDS: list[dict[str, float]] = [
    {"batch": 2, "steps": 8, "outer_rate": 1.0, "momentum": 0.5},
    {"batch": 4, "steps": 8, "outer_rate": 1.0, "momentum": 0.5},
    {"batch": 2, "steps": 24, "outer_rate": 1.0, "momentum": 0.3},
]
TRIES: dict[str, list[dict[str, float]]] = {
    "DiLoCo": ROUNDS,
    "hivemind": ROUNDS,
    "PowerSGD": [{"batch": 4, "rank": 16}, {"batch": 2, "rank": 8}, {"batch": 4, "rank": 2}],
    "DDP": [{"batch": batch} for batch in (4, 8, 16)],
}
# The speed of the lines, and whether a peer is killed.
COURSES = [(100, False), (20, False), (2, False), (20, True)]
DRAWN = COURSES[1]
# The loss falls about as the tokens to this power. That only sizes a heat: its result is measured.
SLOPE = -0.14
# A heat gets this many times the tokens that it is expected to need.
MARGIN = 1.08
ATTEMPTS = 3


class Race:
    def __init__(self, murmur: Path, home: Path, tokens: int) -> None:
        self.murmur, self.home, self.data = murmur, home, home / "text/data"
        # The tokens of each arm's first heats.
        self.tokens = tokens * 3 // 2
        # For each arm with its settings, the heat that tells best what it needs.
        self.nearest: dict[str, Result] = {}
        if not (self.data / "manifest.json").exists():
            # A run of one step fetches and prepares the demo's text.
            output_of(murmur, "train", "demo", "--dir", self.data.parent, "--rounds=1", "--set=membership.round_batches=1")
        alone = [self.run(Heat(ALONE, {"batch": ALONE_BATCH, "rate": rate}, tokens, seed=1)) for rate in RATES]
        self.alone = min(alone, key=lambda result: result.curve[-1].loss)
        self.goal = self.alone.curve[-1].loss

    def run(self, heat: Heat, marks: tuple[float, ...] = MARKS) -> Result:
        words = [heat.entry(), heat.tokens, f"{heat.mbit}mbit", *["killed"] * heat.kills]
        folder = self.home / "-".join(map(str, words))
        file = folder / "result.json"
        if not file.exists():
            shutil.rmtree(folder, ignore_errors=True)
            team = partial(peers, murmur=self.murmur) if heat.arm == MURMUR else rivals
            result = run_heat(heat, lambda: team(heat, folder, self.data), self.data, marks)
            file.write_text(json.dumps(asdict(result)))
        stored = json.loads(file.read_text())
        print(folder.name, stored["end"], *stored["curve"][-1:], file=sys.stderr, flush=True)
        return Result(heat, stored["end"], [Point(**point) for point in stored["curve"]])

    def expected(self, result: Result) -> Point:
        """Scales a heat that has used all its tokens to the goal."""
        last, nearest = result.curve[-1], self.nearest.get(result.heat.entry(), result).curve[-1]
        factor = (self.goal / nearest.loss) ** (1 / SLOPE) * nearest.tokens / last.tokens
        return Point(factor * last.secs, factor * last.tokens, factor * last.sent_mb, self.goal)

    def to_goal(self, heat: Heat) -> Result:
        """Runs a heat, and again with more tokens if it ends above the goal."""
        for _ in range(ATTEMPTS):
            result = self.run(heat)
            if result.end == "done":
                self.nearest[heat.entry()] = result
            if result.end != "done" or result.at_loss(self.goal):
                break
            heat = replace(heat, tokens=int(MARGIN * self.expected(result).tokens))
        return result

    def enter(self, arm: str, course: Heat) -> Result:
        """Runs another tool with the best of its tries for this course."""
        rate = self.alone.heat.settings["rate"] * (len(PEERS) / ALONE_BATCH) ** 0.5
        heats = [Heat(arm, one | {"rate": round(rate * one["batch"] ** 0.5, 4)}, self.tokens, seed=1) for one in TRIES[arm]]
        tries = [result for heat in heats if (result := self.run(heat, marks=(1.0,))).end == "done"]
        if not tries:
            sys.exit(f"all tries of {arm} failed; their logs are in {self.home}")

        def line_secs(result: Result) -> float:
            return 8 * self.expected(result).sent_mb / course.mbit

        best = min(tries, key=lambda result: self.expected(result).secs + line_secs(result))
        heat = replace(course, arm=arm, settings=best.heat.settings, tokens=int(MARGIN * self.expected(best).tokens))
        if line_secs(best) + self.expected(best).secs / 2 > heat.most_secs:
            return Result(heat, f"not run: its bytes need about {line_secs(best):.0f} s", [])
        return self.to_goal(heat)

    def course(self, mbit: float, kills: bool, tools: list[str]) -> list[Result]:
        """Runs Murmur's heat, and then the other tools on the same lines."""
        tried = self.run(Heat(MURMUR, {}, self.tokens, seed=1), marks=(1.0,))
        if tried.end != "done":
            sys.exit(f"the try of {MURMUR} failed; its logs are in {self.home}")
        heat = Heat(MURMUR, {"line": mbit}, int(MARGIN * self.expected(tried).tokens), seed=2, mbit=mbit, kills=kills)
        results = [self.to_goal(heat)]
        for arm in tools:
            times = [3 * point.secs for result in results if (point := result.at_loss(self.goal))]
            results.append(self.enter(arm, replace(heat, most_secs=min(times, default=heat.most_secs))))
        return results

    def cell(self, result: Result) -> str:
        if point := result.at_loss(self.goal):
            return f"{point.secs:.0f} s, {point.tokens / 1e3:.0f}k tokens, {point.sent_mb:.0f} MB"
        words = {"done": "missed the goal", "too slow": f"stopped after {result.heat.most_secs:.0f} s"}
        return words.get(result.end, result.end)

    def draw(self, results: list[Result]) -> None:
        from matplotlib import pyplot

        pyplot.rcParams["svg.fonttype"] = "none"
        figure, axes = pyplot.subplots(figsize=(7, 3.6), layout="constrained")
        names = {ALONE: "one PyTorch process, no network", "DiLoCo": "torchft's DiLoCo", "PowerSGD": "DDP with PowerSGD"}
        for result in filter(lambda result: result.curve, [*results, self.alone]):
            arm, (secs, losses) = result.heat.arm, zip(*((one.secs, one.loss) for one in result.curve), strict=True)
            axes.plot(secs, losses, "k--" if arm == ALONE else ".-", label=names.get(arm, arm))
        axes.axhline(self.goal, color="grey", linestyle=":", label="the goal")
        title = f"Four workers on lines of {results[0].heat.mbit} Mbit/s"
        axes.set(title=title, xlabel="seconds", ylabel="held-out loss", xlim=0)
        axes.legend(frameon=False)
        figure.savefig(self.home / "race.svg", metadata={"Date": None, "Creator": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("murmur", type=Path, help="the program")
    parser.add_argument("dir", type=Path, help="a folder for the results")
    parser.add_argument("--tokens", type=int, default=147_456, help="the tokens of the one process, which set the goal")
    parser.add_argument("--tools", nargs="*", choices=TRIES, default=list(TRIES), help="the other tools [default: all]")
    args = parser.parse_args()
    if not 20_000 <= args.tokens <= 2_000_000:
        parser.error("--tokens must be from 20000 to 2000000, so that the text suffices for all arms")
    if not args.murmur.is_file():
        parser.error(f"{args.murmur} does not exist; `launch/murmur --version` builds target/release/murmur")
    if os.geteuid() != 0 or not all(map(shutil.which, ["ip", "tc", "nft"])):
        sys.exit("needs root, iproute2 and nftables")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    args.dir.mkdir(parents=True, exist_ok=True)
    race = Race(args.murmur.resolve(), args.dir.resolve(), args.tokens)
    print(f"The goal is a loss of {race.goal:.3f}. One process needs {race.cell(race.alone)}.\n")
    print("| lines |", " | ".join([MURMUR, *args.tools]), "|\n" + "|---" * (2 + len(args.tools)) + "|")
    for mbit, kills in COURSES:
        results = race.course(mbit, kills, args.tools)
        print(f"| {mbit} Mbit/s{', one killed' * kills} |", " | ".join(map(race.cell, results)), "|", flush=True)
        if (mbit, kills) == DRAWN:
            race.draw(results)


if __name__ == "__main__":
    main()
