"""Counts the work that a member's own terminal shows, in steps. No rule of pay decides what counts.

Work is every round that the member trained, and every round that it replayed as an auditor. The only steps left out are those
of an unfinished round during which the member itself went away. Entry tests are no work.
"""

import json
import re
from dataclasses import dataclass
from datetime import datetime
from math import inf

from .computer import Computer

STEP = re.compile(r"^(\S+)Z +DEBUG (?:.*?\}: )?trained round=(\d+) step=(\d+)", re.MULTILINE)
REPLAY = re.compile(r"^\S+Z +INFO (?:.*?\}: )?peer (\w+) claimed (\d+) steps? in round (\d+)", re.MULTILINE)


@dataclass(frozen=True)
class Trained:
    """One attempt at a round. A member can train a round again, such as on another branch."""

    round: int
    steps: int
    # The times of the first and the last step.
    began: float
    ended: float


@dataclass(frozen=True)
class Replay:
    # The first digits of the audited member's id.
    member: str
    round: int
    steps: int


def attempts(computer: Computer) -> list[Trained]:
    found: list[Trained] = []
    for stamp, number, step in STEP.findall(computer.terminal()):
        at = datetime.fromisoformat(stamp + "+00:00").timestamp()
        began = found.pop().began if int(step) > 0 else at
        found.append(Trained(int(number), int(step) + 1, began, at))
    if computer.logged("round_trained") and not found:
        raise SystemExit(f"{computer.log} lacks the lines of the training steps, which the rehearsal needs")
    return found


def trained_rounds(computer: Computer) -> list[Trained]:
    """Returns all attempts, except those that the member itself has broken off."""
    every, rounds = attempts(computer), []
    for place, one in enumerate(every):
        before = every[place - 1].ended if place > 0 else -inf
        after = every[place + 1].began if place + 1 < len(every) else inf
        ends = [event["t"] for event in computer.logged("round_trained") if event["round"] == one.round]
        repeated = next((later.began for later in every[place + 1 :] if later.round == one.round), inf)
        is_finished = any(one.began < at < repeated for at in ends)
        if is_finished or not any(before < at < after for at, _ in computer.departures):
            rounds.append(one)
    return rounds


def replays(computer: Computer) -> list[Replay]:
    return [Replay(member, int(number), int(steps)) for member, steps, number in REPLAY.findall(computer.terminal())]


def replay_price(computer: Computer) -> float:
    """Returns the worth of a replayed step, in trained steps, as the run file states it."""
    run_file = (computer.dir / "run.toml").read_text()
    return int(re.findall(r"^audit_bounty_permille = (\d+)$", run_file, re.MULTILINE)[0]) / 1000


def replayed_steps(computer: Computer) -> float:
    return replay_price(computer) * sum(one.steps for one in replays(computer))


def uncounted(computer: Computer) -> list[str]:
    """Names the work that the computer has found in no record. This helps to find a loss, and decides nothing."""
    counted = {event["round"] for event in computer.logged("round_decided") if computer.id() in event["contributors"]}
    rounds = trained_rounds(computer)
    latest = {one.round: one for one in rounds}
    names = [f"round {one.round}" for one in rounds if one != latest[one.round] or one.round not in counted]
    names += [f"round {one['round']}, voided" for one in computer.logged("unpaid") if one["member"] == computer.id()]
    verdicts = [event for event in computer.logged("audit") if event["auditor"] == computer.id()]
    for replay in replays(computer):
        own = (one for one in verdicts if one["round"] == replay.round and one["member"].startswith(replay.member))
        if verdict := next(own, None):
            verdicts.remove(verdict)
        else:
            names.append(f"audit of {replay.member} in round {replay.round}")
    return names


def told_steps(computer: Computer) -> float:
    """Returns the work that the member's peer has named as unpaid, for a cause that the book lists."""
    file = computer.dir / "unpaid.json"
    lost = json.loads(file.read_text())["lost"] if file.exists() else []
    rounds = trained_rounds(computer)
    discarded = min((one["round"] for one in lost if one["cause"] == "discarded"), default=inf)
    named = {one["round"] for one in lost if not one["audited"]}
    named |= {one["round"] for one in computer.logged("unpaid") if one["member"] == computer.id()}
    latest = {one.round: one for one in rounds}
    steps = sum(one.steps for one in rounds if one.round in named or one.round >= discarded and one != latest[one.round])
    audits = [one for one in lost if one["audited"]]
    told = [
        replay
        for replay in replays(computer)
        if any(one["round"] == replay.round and one["audited"].startswith(replay.member) for one in audits)
    ]
    return steps + replay_price(computer) * sum(one.steps for one in told)
