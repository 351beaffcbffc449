"""Judges a finished run by what its users see.

Work is counted in steps, and a step is usually worth one point. A computer's work is what its own terminal shows: the steps of
the rounds that it finished, and those that it replayed as an auditor. Entry tests are no work. The multiplier for long
membership adds less than 0.3% in a run this short. By rule R47, an ordinary audit of work without a witness earns nothing.
"""

import hashlib
import re
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from .computer import Computer, Failure, Json
from .story import CRASHES

TOLERANCE = 0.02
# A peer may finish an audit within so many seconds after its user has told it to leave.
SIGN_OFF_SECS = 3
# A peer that signs off answers its auditors for at least so many seconds.
ANSWER_SECS = 5.5
# A peer that was away listens for the others' branch for at most so many seconds before it proposes a record.
LISTENING_SECS = 30
PROMISE = re.compile(r"(our|peer's) work counts")
STEP = re.compile(r"^(\S+)Z +DEBUG (?:.*?\}: )?trained round=(\d+) step=(\d+)", re.MULTILINE)
REPLAY = re.compile(r"^(\S+)Z +INFO (?:.*?\}: )?peer (\w+) claimed (\d+) steps? in round (\d+)", re.MULTILINE)
# The groups of REPLAY: the time, the audited member, its steps, and the round.
Replay = tuple[str, str, str, str]
# Each member's ordinary audits of work without a witness, by its id.
Unwitnessed = dict[str, list[Json]]


@dataclass(frozen=True)
class Account:
    """One member's work and pay, in points."""

    name: str
    work: float
    # The part of the work during which the peer said that its work counts.
    promised: float
    # The part of the work that a rule may leave unpaid, such as a round in progress at a crash.
    excused: float
    # The worth of the member's largest round.
    round: float
    paid: int

    def due(self) -> float:
        """Returns the pay that is nearest to the real one, and still fair."""
        return min(max(self.paid, self.work - self.excused), self.work)

    def tolerance(self) -> float:
        return max(TOLERANCE * self.due(), self.round) + 1e-9


def claims_to_train(health: str) -> bool:
    """Whether a peer's health names nothing that the peer waits for."""
    return bool(PROMISE.search(health) or "trains alone" in health) and "wait" not in health


def unix_time(stamp: str) -> float:
    return datetime.fromisoformat(stamp + "+00:00").timestamp()


class Trained(NamedTuple):
    """A round that a computer has trained to its end."""

    at: float
    round: int
    steps: int


def finished_rounds(computer: Computer) -> list[Trained]:
    lines = STEP.findall(computer.terminal())
    steps = [Trained(unix_time(stamp), int(number), int(step) + 1) for stamp, number, step in lines]
    rounds = []
    for event in computer.logged("round_trained"):
        own = [step for step in steps if step.round == event["round"] and step.at < event["t"]]
        if not own:
            raise SystemExit(f"{computer.log} lacks the steps of round {event['round']}, which the rehearsal needs")
        rounds.append(own[-1])
    return rounds


def last_round(computer: Computer, before: float) -> int:
    return next((one["round"] for one in reversed(computer.logged("round_decided")) if one["t"] < before), 0)


def crashes_of(computers: list[Computer]) -> list[float]:
    return [at for computer in computers for at, act in computer.departures if act in CRASHES]


def missed_rounds(computer: Computer, rounds: list[Trained]) -> list[Trained]:
    counted = {event["round"]: computer.id() in event["contributors"] for event in computer.logged("round_decided")}
    latest = {one.round: one for one in rounds}
    return [one for one in rounds if one != latest[one.round] or not counted.get(one.round)]


def lost_in_crashes(computer: Computer, rounds: list[Trained], crashes: list[float]) -> int:
    """Returns the steps of the rounds that were in progress when any member crashed, and then did not count."""
    missed, latest, steps = missed_rounds(computer, rounds), {one.round: one for one in rounds}, 0
    voided = {one["round"] for one in computer.logged("unpaid") if one["member"] == computer.id()} & latest.keys()
    for crash in crashes:
        # The crashed member may have voted already, so that the round after is the one that suffers.
        if lost := next((one for one in missed if 1 <= one.round - last_round(computer, crash) <= 2), None):
            missed.remove(lost)
            steps += lost.steps
        elif crash in crashes_of([computer]):
            # A round is in progress until its member has answered the auditors.
            for number in voided & {last_round(computer, crash) + later for later in (0, 1)}:
                voided.remove(number)
                steps += latest[number].steps
                break
    return steps


def lost_while_listening(computer: Computer, rounds: list[Trained]) -> int:
    """Returns the steps of the rounds that a peer has trained after a start, if its user sent it away while it still listened (R20)."""
    starts = [event["t"] for event in computer.logged("started")]
    decisions = [event["t"] for event in computer.logged("round_decided")]
    steps = 0
    for left, act in computer.departures:
        began = max((at for at in starts if at < left), default=0.0)
        if act not in CRASHES and left - began < LISTENING_SECS and not any(began < at < left for at in decisions):
            steps += sum(one.steps for one in missed_rounds(computer, rounds) if began < one.at < left)
    return steps


def has_crashed_with(computer: Computer, record: str, before: float) -> bool:
    """Whether a computer has decided this record, and has then crashed before that time."""
    decided = [one["t"] for one in computer.logged("round_decided") if one["record"] == record]
    return any(since < at < before for since in decided for at in crashes_of([computer]))


def times_on_forestalled_branches(computer: Computer, members: list[Computer]) -> list[tuple[float, float]]:
    """Returns the times that a peer has spent on a branch whose first round a crashed member had already decided.

    That record has a quorum, so the branch must yield when the member returns (R21).
    """
    final = {one["round"]: one for one in computer.logged("round_decided")}
    times = []
    for regroup in computer.logged("regrouped"):
        kept = final.get(regroup["round"])
        if kept is None or kept["branch"] == regroup["branch"]:
            continue
        if any(has_crashed_with(other, kept["record"], regroup["t"]) for other in members):
            times.append((regroup["t"], kept["t"]))
    return times


def is_within(at: float, times: list[tuple[float, float]]) -> bool:
    return any(start < at < end for start, end in times)


def setting(computer: Computer, name: str) -> int:
    return int(re.findall(rf"^{name} = (\d+)$", (computer.dir / "run.toml").read_text(), re.MULTILINE)[0])


def is_about(verdict: Json, member: str, number: str) -> bool:
    return bool(verdict["round"] == int(number) and verdict["member"].startswith(member))


def unwitnessed_audits(reader: Computer) -> Unwitnessed:
    """Reads the audits that R47 does not pay from the records of `reader`. Older programs list none."""
    members = [row["id"] for row in reader.report("ledger", "show")["members"]]
    return {one: reader.report("ledger", "show", "--member", one).get("unwitnessed_audits", []) for one in members}


def payable_replays(replays: list[Replay], unwitnessed: list[Json]) -> list[Replay]:
    """Leaves out one replay for each of these audits. A second replay of that round, as in a late audit, stays."""
    payable = list(replays)
    for audit in unwitnessed:
        if replay := next((one for one in payable if is_about(audit, one[1], one[3])), None):
            payable.remove(replay)
    return payable


def audits(computer: Computer, others: list[Computer], unwitnessed: Unwitnessed) -> tuple[float, float]:
    """Returns the worth of all audits of a computer, and of those that a break or a regroup has interrupted.

    An auditor must hold its verdict back for half of `verdict_rounds`, so an audit is in progress for that long.
    A crash of the audited member interrupts it too, because that member signs the proof of the replay.
    So does its sign-off, but only if the replay outlasts the time for which the member waits for it.
    A late audit gets no receipt either once an ordinary audit has published that round's trace.
    A replay in a dispute that another auditor has begun is counted, but not paid (R27).
    """
    bounty = setting(computer, "audit_bounty_permille") / 1000
    held_rounds = setting(computer, "verdict_rounds") // 2 + 1
    everybodys = computer.logged("audit")
    verdicts = [event for event in everybodys if event["auditor"] == computer.id()]
    breaks = sorted([at for at, _ in computer.departures] + [event["t"] for event in computer.logged("regrouped")])
    forestalled = times_on_forestalled_branches(computer, others)
    worth = in_progress = 0.0
    published = [audit for own in unwitnessed.values() for audit in own]
    replays = payable_replays(REPLAY.findall(computer.terminal()), unwitnessed.get(computer.id(), []))
    for stamp, member, steps, number in replays:
        worth += bounty * int(steps)
        broken_at = next((at for at in breaks if at > unix_time(stamp) - SIGN_OFF_SECS), None)
        own = [one for one in verdicts if is_about(one, member, number)]
        audited = [other for other in others if other.id().startswith(member)]
        crashes = crashes_of(audited)
        gone = [at for other in audited for at, _ in other.departures if at + ANSWER_SECS < unix_time(stamp)]
        accusers = {one["auditor"] for one in everybodys if is_about(one, member, number) and one["verdict"] != "match"}
        is_published = any(is_about(one, member, number) for one in published)
        if is_published or accusers - {computer.id()} or is_within(unix_time(stamp), forestalled):
            in_progress += bounty * int(steps)
        elif any(at < unix_time(stamp) + 1 and last_round(computer, at) + 1 >= int(number) for at in crashes):
            in_progress += bounty * int(steps) * (bool(accusers) or not own)
        elif not own and any(last_round(computer, at) + 1 >= int(number) for at in gone):
            in_progress += bounty * int(steps)
        elif broken_at and last_round(computer, broken_at) <= int(number) + held_rounds:
            in_progress += bounty * int(steps) * all(one["t"] > broken_at for one in own)
    return worth, in_progress


def unpaid(computer: Computer) -> list[str]:
    """Names the rounds and the audits of a computer that no record has counted."""
    missed = [f"round {one.round}" for one in missed_rounds(computer, finished_rounds(computer))]
    verdicts = [event for event in computer.logged("audit") if event["auditor"] == computer.id()]
    for _, member, _, number in REPLAY.findall(computer.terminal()):
        if own := next((one for one in verdicts if is_about(one, member, number)), None):
            verdicts.remove(own)
        else:
            missed.append(f"audit of {member} in round {number}")
    return missed


def account(computer: Computer, paid: int, members: list[Computer], unwitnessed: Unwitnessed) -> Account:
    rounds, (audited, in_progress) = finished_rounds(computer), audits(computer, members, unwitnessed)
    forestalled = times_on_forestalled_branches(computer, members)

    def is_promised(at: float) -> bool:
        return bool(PROMISE.search(next((text for since, text in reversed(computer.said) if since <= at), "")))

    return Account(
        name=computer.name,
        work=sum(one.steps for one in rounds) + audited,
        promised=sum(one.steps for one in rounds if is_promised(one.at)),
        excused=lost_in_crashes(computer, rounds, crashes_of(members))
        + lost_while_listening(computer, rounds)
        + sum(one.steps for one in rounds if is_within(one.at, forestalled) and not is_promised(one.at))
        + in_progress,
        round=max((one.steps for one in rounds), default=0),
        paid=paid,
    )


def judge_pay(accounts: list[Account]) -> tuple[list[str], float]:
    """Returns the problems, and the largest difference between a member's shares of the points and of the work."""
    all_paid, all_due = sum(one.paid for one in accounts), sum(one.due() for one in accounts)
    if not all_paid or not all_due:
        return [f"the run pays {all_paid} points for {all_due:g} steps"], 1.0
    problems, largest = [], 0.0
    # The one round that each member may miss raises the others' shares, and can be worth several rounds of a slow one.
    is_any_pay_wrong = any(abs(one.paid - one.due()) > one.tolerance() for one in accounts)
    for one in accounts:
        share, fair = one.paid / all_paid, one.due() / all_due
        largest = max(largest, abs(share - fair))
        if is_any_pay_wrong and abs(share - fair) * all_due > one.tolerance():
            problems.append(f"{one.name} has {share:.1%} of the final points for {fair:.1%} of the work")
        # Lost work is first taken from the part that the peer has not promised.
        broken = one.due() - one.paid - (one.work - one.promised)
        if broken > max(TOLERANCE * one.promised, one.round):
            problems.append(f'{one.name} said "your work counts" during at least {broken:g} steps that are not paid')
    return problems, largest


def judge_cheat(cheat: Computer, paid: int, honest: list[Computer], unwitnessed: Unwitnessed) -> list[str]:
    """False work may be paid only by the luck of a late audit: honest members have drawn a sample, and it has missed that work."""
    rounds = finished_rounds(cheat)
    false_rounds = {one.round for one in rounds if cheat.has_cheated_at(one.at)}
    audited, _ = audits(cheat, honest, unwitnessed)
    true_work = sum(one.steps for one in rounds if one.round not in false_rounds) + audited
    if paid <= true_work + 1:
        return []
    replays = [replay for computer in honest for replay in REPLAY.findall(computer.terminal())]
    later = [replay for replay in replays if unix_time(replay[0]) > cheat.cheated_from[0]]
    replayed = {int(number) for _, member, _, number in later if cheat.id().startswith(member)}
    if replayed and not replayed & false_rounds:
        return []
    return [f"{cheat.name} has {paid} final points for {true_work:g} true steps"]


def model_of(computer: Computer) -> str:
    folder = computer.dir.with_suffix(".model")
    computer.ask("export", "--dir", computer.name, folder)
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(folder.glob("*.safetensors")))).hexdigest()[:8]


def differences(what: str, values: dict[str, object]) -> list[str]:
    return [f"the peers end with different {what}: {values}"] if len(set(map(str, values.values()))) > 1 else []


def judge(computers: list[Computer], steps_per_point: int = 1) -> tuple[list[str], list[Account], float]:
    """Returns the problems, the honest members' accounts, and the largest deviation of a share."""
    joined = [computer for computer in computers if computer.events]
    honest = [computer for computer in joined if not computer.cheated_from]
    if not (finished := [computer for computer in honest if computer.has_finished()]):
        raise Failure("no peer has seen the end of the run")
    payouts = {one.name: {row["id"]: row["points"] for row in one.report("payout")["members"]} for one in finished}
    points, unwitnessed = payouts[finished[0].name], unwitnessed_audits(finished[0])
    accounts = [account(one, steps_per_point * points.get(one.id(), 0), joined, unwitnessed) for one in honest]
    problems, deviation = judge_pay(accounts)
    for cheat in (computer for computer in joined if computer.cheated_from):
        problems += judge_cheat(cheat, steps_per_point * points.get(cheat.id(), 0), honest, unwitnessed)
    problems += differences("payouts", {name: sorted(payout.values()) for name, payout in payouts.items()})
    problems += differences("models", {computer.name: model_of(computer) for computer in honest})
    return problems, accounts, deviation
