"""Judges a finished run by what its members did, and by what `murmur payout` gives them.

The judge knows no rule that leaves work unpaid, so it can object to every such rule. A step is worth a point. Each accident of
a story, which is a crash or a cheat, may cost a member the round that is in flight. A rest or Ctrl-C is no accident. In a
sweep, a story may also lose the work that its peers name as unpaid. All lost pay counts towards the limit of the sweep.
"""

import hashlib
from dataclasses import dataclass

from .computer import Computer, Failure
from .story import CRASHES
from .work import replayed_steps, told_steps, trained_rounds

# The share by which a member's pay may be wrong, and the share of all pay that honest members may lose in a sweep.
TOLERANCE = 0.02


@dataclass(frozen=True)
class Account:
    """An honest member's work and pay, in steps."""

    name: str
    work: float
    paid: int
    # The lost work that the member's peer has named, if that excuses it.
    told: float = 0

    def lost(self) -> float:
        return max(self.work - self.paid, 0)


@dataclass(frozen=True)
class Bound:
    """How far a member's pay may be from its work in one story."""

    accidents: int
    # The steps of the run's largest round. An auditor can have another member's round in flight.
    round_steps: int
    steps_per_point: int = 1

    def due(self, account: Account) -> float:
        """Returns the work, less the loss that accidents explain. Several accidents explain at most half of the work."""
        in_flight = min(self.accidents * self.round_steps, max(account.work / 2, self.round_steps))
        return account.work - min(account.lost(), max(in_flight, account.told))

    def tolerance(self, account: Account) -> float:
        """Returns the steps by which the pay may be wrong. Points are whole numbers, so that is at least one point."""
        return max(TOLERANCE * self.due(account), self.steps_per_point) + 1e-9


def judge_pay(accounts: list[Account], bound: Bound) -> list[str]:
    wrong = [one for one in accounts if abs(one.paid - bound.due(one)) > bound.tolerance(one)]
    return [f"{one.name} is paid for {one.paid} of {one.work:g} steps" for one in wrong]


def judge_shares(accounts: list[Account], bound: Bound) -> list[str]:
    """A contract pays by shares, which can be wrong although each member's points are nearly right."""
    all_paid, all_due = sum(one.paid for one in accounts), sum(bound.due(one) for one in accounts)
    if not all_paid or not all_due:
        return [f"the run pays {all_paid} points for {sum(one.work for one in accounts):g} steps"]
    problems = []
    for one in accounts:
        share, fair = one.paid / all_paid, bound.due(one) / all_due
        if abs(share - fair) * all_due > bound.tolerance(one):
            problems.append(f"{one.name} has {share:.1%} of the final points for {fair:.1%} of the work")
    return problems


def judge_cheat(cheat: Computer, paid: int) -> list[str]:
    """No false step may be paid. A cheat that has faked nothing has tested nothing, so that fails too."""
    rounds = trained_rounds(cheat)
    true_rounds = [one for one in rounds if not cheat.has_cheated_at(one.began)]
    if true_rounds == rounds:
        return [f"{cheat.name} should cheat, but has faked no round"]
    true_work = sum(one.steps for one in true_rounds) + replayed_steps(cheat)
    return [f"{cheat.name} is paid for {paid} steps, of which only {true_work:g} are true"] if paid > true_work else []


def describe_loss(accounts: list[Account]) -> str:
    lost, work = sum(one.lost() for one in accounts), sum(one.work for one in accounts)
    return f"honest members lost {lost:g} of {work:g} steps ({lost / (work or 1):.1%})"


def judge_sweep(accounts: list[Account]) -> list[str]:
    """Takes the accounts of all seeds. Neither an accident nor another member's gain offsets a loss."""
    if sum(one.lost() for one in accounts) > TOLERANCE * sum(one.work for one in accounts):
        return [f"honest members lost more than {TOLERANCE:.0%} of their pay"]
    return []


def model_of(computer: Computer) -> str:
    folder = computer.dir.with_suffix(".model")
    computer.ask("export", "--dir", computer.name, folder)
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(folder.glob("*.safetensors")))).hexdigest()[:8]


def differences(what: str, values: dict[str, object]) -> list[str]:
    return [f"the peers end with different {what}: {values}"] if len(set(map(str, values.values()))) > 1 else []


def bound_of(members: list[Computer], steps_per_point: int) -> Bound:
    crashes = sum(act in CRASHES for computer in members for _, act in computer.departures)
    cheats = sum(computer.is_cheat() for computer in members)
    return Bound(crashes + cheats, max(computer.member.steps for computer in members), steps_per_point)


def judge(computers: list[Computer], steps_per_point: int = 1, is_in_sweep: bool = False) -> tuple[list[str], list[Account]]:
    """Returns the problems, and the honest members' accounts."""
    members = [computer for computer in computers if computer.events]
    honest = [computer for computer in members if not computer.is_cheat()]
    if not (finished := [computer for computer in honest if computer.has_finished()]):
        raise Failure("no peer has seen the end of the run")
    payouts = {one.name: {row["id"]: row["points"] for row in one.report("payout")["members"]} for one in finished}

    def paid(computer: Computer) -> int:
        return steps_per_point * int(payouts[finished[0].name].get(computer.id(), 0))

    def work(computer: Computer) -> float:
        return sum(one.steps for one in trained_rounds(computer)) + replayed_steps(computer)

    accounts = [Account(one.name, work(one), paid(one), told_steps(one) if is_in_sweep else 0) for one in honest]
    bound = bound_of(members, steps_per_point)
    problems = judge_pay(accounts, bound) + judge_shares(accounts, bound)
    for cheat in (computer for computer in members if computer.is_cheat()):
        problems += judge_cheat(cheat, paid(cheat))
    problems += differences("payouts", {name: sorted(payout.items()) for name, payout in payouts.items()})
    problems += differences("models", {computer.name: model_of(computer) for computer in honest})
    return problems, accounts
