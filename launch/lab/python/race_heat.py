"""One heat of the race: an arm trains once, while its time, tokens, traffic and processor time are recorded."""

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np
from far_hosts import Hosts, Line, far_hosts
from race_model import held_out_loss
from shares import Share, share

MURMUR, HIVEMIND, DILOCO, ALONE = "Murmur", "hivemind", "DiLoCo", "alone"
WORKERS = 4
# The round trip between two workers, and the packets that are lost on the way from one to another.
PING_MS, LOSS_PERCENT = 40, 0.1
# Each worker's share of a core.
SHARE = 0.125
# A heat's model is measured after these parts of its tokens.
MARKS = (0.1, 0.25, 0.5, 0.7, 0.8, 0.87, 0.92, 0.96, 1.0)


class Settings(NamedTuple):
    """How PyTorch trains: the sequences of a step, the peak rate, the steps between two exchanges, the outer momentum."""

    batch: int = 0
    rate: float = 0
    steps: int = 1
    momentum: float = 0


@dataclass(frozen=True)
class Heat:
    arm: str
    mbit: int
    settings: Settings
    tokens: int
    # The seed. Turn 0 sets the goal: only its last loss counts, so nothing limits its processor.
    turn: int = 0

    @property
    def workers(self) -> int:
        return 1 if self.arm == ALONE else WORKERS


@dataclass(frozen=True)
class Saved:
    """A model on disk, with the time and the tokens at which the first worker had it."""

    at: float
    tokens: int
    file: Path


class Team(Protocol):
    """The processes of an arm, which have finished their start-up."""

    def start(self) -> float:
        """Lets the workers train, and returns the time of their first step."""

    def saved(self) -> list[Saved]: ...
    def has_failed(self) -> bool: ...


class Point(NamedTuple):
    """The megabytes, which include all headers, and the processor time are means over the workers."""

    secs: float
    tokens: float
    sent_mb: float
    cpu_secs: float
    loss: float


def at_loss(curve: list[Point], loss: float) -> Point | None:
    """Returns the point at which a curve first reaches a loss, between two measured models."""
    for before, after in zip(curve[:1] + curve, curve, strict=False):
        if after.loss <= loss:
            part = (before.loss - loss) / (before.loss - after.loss) if before.loss > loss else 0
            return Point(*(first + part * (last - first) for first, last in zip(before, after, strict=True)))
    return None


def wait_for(holds: Callable[[], object], team: Team, logs: Path, secs: float = 300, pause: float = 0.05) -> None:
    deadline = time.monotonic() + secs
    while not holds():
        if team.has_failed() or time.monotonic() > deadline:
            sys.exit(f"a heat has failed, or took more than {secs:.0f} s; its logs are in {logs}")
        time.sleep(pause)


def run_heat(heat: Heat, gather: Callable[[Hosts, list[Share]], Team], folder: Path, data: Path, wire: Path) -> list[Point]:
    """Runs a heat, and measures its models afterwards, so that this takes none of its time."""
    workers = heat.workers
    line = Line(heat.mbit, heat.mbit, 100, PING_MS / 4, LOSS_PERCENT / 2)
    samples = []
    saved: list[Saved] = []
    with ExitStack() as stack:
        hosts = stack.enter_context(far_hosts([line] * workers, folder, wire))
        shares = [stack.enter_context(share(number)) for number in range(workers)]
        team = gather(hosts, shares)

        def sample() -> bool:
            saved[:] = team.saved()
            samples.append((time.time(), sum(hosts.sent()) / 1e6, sum(one.cpu_secs() for one in shares)))
            return any(one.tokens >= heat.tokens for one in saved)

        for one in shares if heat.turn else []:
            one.limit(SHARE)
        sample()
        began = team.start()
        wait_for(sample, team, folder, secs=3600, pause=1)
    times, *counters = np.maximum.accumulate(samples).T
    chosen = (next(one for one in saved if one.tokens >= mark * heat.tokens) for mark in (MARKS if heat.turn else [1]))
    curve = []
    for model in dict.fromkeys(chosen):
        sent_mb, cpu_secs = (float(np.ptp(np.interp([began, model.at], times, one))) / workers for one in counters)
        curve.append(Point(model.at - began, model.tokens, sent_mb, cpu_secs, held_out_loss(model.file, data)))
    return curve
