"""Draws a run from a seed: its kind, its members, and what happens to them.

A story's time is counted in beats. A beat is a round, or a few seconds while the run cannot go on.
"""

from dataclasses import dataclass
from enum import Enum
from random import Random

from far_hosts import Line

from . import tables

NAMES = ["ada", "ben", "cleo", "dev", "eva", "finn", "gus"]
STEP_TOKENS = 32
# `murmur init` takes no shorter run.
LEAST_TOKENS = 1000
MOST_STEPS = 3
# The seconds of a step, by the steps that a computer finishes in a round. Each round then takes about three seconds;
# shorter ones would drop the audits of absent members.
STEP_SECS = {3: 0.85, 2: 1.35, 1: 2.7}
# Early risers need so many beats to give up on the others, and to train some rounds.
LONG_MORNING = 11
# The beats for which a story waits until new validators are named, or until a cheat is banned.
WAIT = 5
# An absence of so many beats misses more than two snapshots that are so many rounds apart.
LONG_ABSENCE, SNAPSHOT_ROUNDS = 14, 4
# The options with which a peer rests. A validator must stay online.
RESTING_OPTIONS = ("--hours", "--max-traffic")

COMMON = f"""training.seq_len={STEP_TOKENS} training.batch_sequences=1 training.micro_batch=1 held_out_permille=1
    training.max_inner_steps={MOST_STEPS} training.scale.member_batches={MOST_STEPS}
    membership.round_batches={MOST_STEPS} membership.regroup_secs=3 timing.train_secs=2 timing.collect_secs=8
    rewards.flops_per_token={10**9 // STEP_TOKENS}"""
TINY = "model.dim=32 model.layers=1 model.heads=2 model.kv_heads=2 model.ffn=64"
MODELS = {
    "tiny": TINY,
    "lora": "training.lora.rank=4",
    "slices": f"{TINY} training.scale.slices_from=1 training.scale.slices=4",
    # Just above 0.5M parameters, where audits take samples of the accumulators.
    "sampled": "model.dim=128 model.layers=1 model.ffn=1120 training.optimizer.kind=adamw training.compression.k=16",
}
# The beginnings of the settings that would turn off the samples or the slices.
UNSUITED = {
    "sampled": ("training.algorithm", "training.compression."),
    "slices": ("training.algorithm", "training.compression.algorithm"),
}


class Act(Enum):
    JOIN = "joins"
    REST = "rests"
    CTRL_C = "presses Ctrl-C"
    POWER_CUT = "loses power"
    SLEEP = "closes the laptop"
    RETURN = "comes back"
    RETIRE = "leaves, if the status allows it"
    PAUSE = "proposes a pause"
    RESUME = "proposes to go on"
    AMEND = "proposes an amendment"
    NAME_VALIDATORS = "names the other validators"
    CHEAT = "begins to fake its work"
    GIVE_UP = "is banned, and gives up"


# The ways to go away without signing off.
CRASHES = (Act.POWER_CUT, Act.SLEEP)


@dataclass(frozen=True)
class Event:
    beat: int
    act: Act
    member: int


@dataclass(frozen=True)
class Member:
    name: str
    steps: int
    line: Line
    options: list[str]
    has_pass: bool
    is_server: bool
    # Replaces the time of STEP_SECS.
    step_secs: float | None = None


@dataclass(frozen=True)
class Story:
    name: str
    # So many of the first members become validators. A run without any is among friends.
    validators: int
    # Whether the run admits only invited members.
    is_private: bool
    model: str
    members: list[Member]
    # The number of members for which the founder waits.
    gathered: int
    # The settings that the story needs, and those from the product's table.
    settings: list[str]
    drawn: list[str]
    amendment: str
    events: list[Event]
    # This member goes away in this manner shortly before the end, and misses it.
    last_exit: tuple[int, Act] | None
    tokens: int
    # Whether the founder offers money, and asks for it back whenever its peer is away.
    has_sponsor: bool = False

    def kind(self) -> str:
        kind = f"{self.validators} validator" + "s" * (self.validators > 1) if self.validators else "friends"
        return kind + " by invitation" * self.is_private

    def title(self) -> str:
        has_cheat = any(event.act == Act.CHEAT for event in self.events)
        return f"{self.kind()}, {self.model}, {len(self.members)} members" + ", a cheat" * has_cheat + ", a sponsor" * self.has_sponsor


def pick(seed: str, table: tables.Table, chance: float) -> list[str]:
    """Gives each entry dice of its own, so that a new entry does not change what a seed draws of the others."""
    dice = {name: Random(f"{seed} {name}") for name in table}
    return [dice[name].choice(values) for name, values in table.items() if dice[name].random() < chance]


def draw(seed: int, new: tables.Table, join: tables.Table) -> Story:
    """Odd seeds have validators, and even ones are among friends. `new` and `join` are the options of these commands."""
    dice = Random(seed)
    validators = dice.choice([1, 1, 4]) if seed % 2 else 0
    is_private = dice.random() < 0.3
    model = dice.choice(list(MODELS))
    # Among friends, a conviction needs two honest members.
    honest = validators + dice.choice([1, 1, 2] if validators == 1 else [1] if validators else [2, 3, 3, 4])
    cheat = honest if dice.random() < 0.3 else None
    workers = honest + (cheat is not None)

    def member(dice: Random, number: int, is_server: bool) -> Member:
        mbit = dice.choice([20, 100]), dice.choice([5, 20])
        line = Line(*mbit, queue_ms=100, delay_ms=dice.choice([5, 15, 40]), loss_percent=dice.choice([0, 0.1, 0.5]))
        own = pick(f"{seed} {NAMES[number]}", tables.drawable(join if number else new, tables.FIXED_OPTIONS), 0.25)
        if not is_server and dice.random() < 0.3:
            own = [word for word in own if not word.startswith("--spare-disk")] + ["--spare-disk=true"]
        if number < validators:
            own = [word for word in own if not word.startswith(RESTING_OPTIONS)]
        has_pass = is_private or number < validators or validators > 0 and dice.random() < 0.3
        steps = 1 if number == cheat else dice.choice([3, 3, 2, 1])
        return Member(NAMES[number], steps, line, own, has_pass, is_server)

    members = [member(dice, number, number == workers) for number in range(workers + (dice.random() < 0.15))]
    plot = Plot(dice, members, validators, cheat)
    further = Random(f"{seed} further")
    has_sponsor, has_long_absence = further.random() < 0.5, further.random() < 0.3
    if has_sponsor:
        plot.further_absence(0, further.choice([Act.REST, Act.CTRL_C, Act.SLEEP]), 4)
    if has_long_absence:
        plot.further_absence(further.randrange(honest), further.choice([Act.CTRL_C, Act.POWER_CUT]), LONG_ABSENCE)
    late = Random(f"{seed} latecomer")
    if len(members) < 4 and late.random() < (0.6 if validators else 0.15):
        beats_early = late.randint(0, 6)
        members = [*members, member(late, len(members), False)]
        plot.latecomer(members[-1], beats_early)
    trusted = [number for number in plot.punctual if number not in plot.strangers]
    table, amendable = tables.settings(tables.SETTINGS_PAGE.read_text())
    table = tables.drawable(table, tables.FIXED_SETTINGS)
    table = {key: values for key, values in table.items() if not key.startswith(UNSUITED.get(model, ()))}
    # At a low rate of audits, a cheat could be lucky for the whole of a short run.
    settings = [f"verification.audit_permille={dice.choice([100, 100, 300]) if cheat is None else 500}"]
    if has_long_absence:
        table.pop("storage.snapshot_rounds", None)
        settings.append(f"storage.snapshot_rounds={SNAPSHOT_ROUNDS}")
    if not validators:
        settings.append(f"membership.regroup_minority_factor={dice.choice([2, 3])}")
        settings.append(f"membership.finality_rounds={dice.choice([8, 16])}")
    amended = min(amendable & table.keys(), key=lambda key: Random(f"{seed} amend {key}").random())
    leaver = dice.randrange(honest)
    manner = plot.manner(leaver, dice.choice([Act.REST, Act.REST, Act.CTRL_C, Act.POWER_CUT, Act.SLEEP]))
    return Story(
        name=f"seed {seed}",
        validators=validators,
        is_private=is_private,
        model=model,
        members=members,
        gathered=len(trusted) if dice.random() < 0.6 else 1,
        settings=COMMON.split() + MODELS[model].split() + settings,
        drawn=pick(str(seed), table, 0.06),
        amendment=Random(seed).choice(table[amended]),
        events=sorted(plot.events, key=lambda event: event.beat),
        last_exit=(leaver, manner) if dice.random() < 0.3 and not plot.has_retired else None,
        tokens=max(plot.tokens(), LEAST_TOKENS),
        has_sponsor=has_sponsor,
    )


class Plot:
    """The events of a story. Those of different members may overlap."""

    def __init__(self, dice: Random, members: list[Member], validators: int, cheat: int | None) -> None:
        self.dice, self.members, self.validators, self.cheat = dice, members, validators, cheat
        # The honest members that train.
        self.workers = [number for number, member in enumerate(members) if not member.is_server and number != cheat]
        self.strangers = [number for number in self.workers if validators and not members[number].has_pass]
        self.events: list[Event] = []
        # The beats in which each member is away, and those in which the run makes no tokens.
        self.away: list[set[int]] = [set() for _ in members]
        self.idle: set[int] = set()
        self.has_retired = False

        arrivals = [0] + [dice.randint(2, 8) if dice.random() < 0.3 else 0 for _ in members[1:]]
        self.punctual = [number for number in self.workers if arrivals[number] == 0]
        for number, beat in list(enumerate(arrivals))[1:]:
            self.events.append(Event(beat, Act.JOIN, number))
            # A stranger also waits for its entry test.
            self.away[number] |= set(range(max(beat + 1, 8 * (number in self.strangers))))
        self.first = max(5 + 6 * bool(self.strangers), max(arrivals) + 1)
        # The beats that the story spends in waiting for the result of an event. Such events come before all accidents.
        self.waited = 0
        if validators > 1:
            self.events.append(Event(self.first, Act.NAME_VALIDATORS, 0))
            self.waited += WAIT
        if cheat is not None:
            # Among friends, the honest members first need votes with which they can convict.
            self.first += 3
            self.events += [Event(self.first, Act.CHEAT, cheat), Event(self.first, Act.GIVE_UP, cheat)]
            self.waited += WAIT
        self.last = self.first + dice.randint(3, 10)
        if dice.random() < 0.35:
            self.evening()
        for _ in range(dice.randint(1, 4)):
            dice.choice([self.absence] * 5 + [self.pause, self.amendment])()
        if dice.random() < 0.2 and not validators:
            self.retirement()

    def end(self) -> int:
        return max(self.last, *(event.beat for event in self.events))

    def manner(self, member: int, act: Act) -> Act:
        """A validator cannot rest, so it presses Ctrl-C instead."""
        return Act.CTRL_C if act == Act.REST and member < self.validators else act

    def leave(self, member: int, act: Act, beat: int, back: int) -> None:
        beats = set(range(beat, back + 1))
        if not beats & self.away[member]:
            self.away[member] |= beats
            self.events += [Event(beat, self.manner(member, act), member), Event(back, Act.RETURN, member)]

    def absence(self) -> None:
        act = self.dice.choice([Act.REST, Act.CTRL_C, Act.POWER_CUT, Act.POWER_CUT, Act.SLEEP])
        beat, length = self.dice.randint(self.first, self.last), self.dice.choice([1, 3, 6, 11])
        self.leave(self.dice.choice(self.workers + self.strangers), act, beat, beat + length)

    def further_absence(self, member: int, act: Act, beats: int) -> None:
        """Adds an absence at the first beat from which the member is free for so long."""
        begins = range(self.first + 1, self.end() + 2)
        free = [beat for beat in begins if not self.away[member] & set(range(beat, beat + beats + 1))]
        if free and not self.has_retired:
            self.leave(member, act, free[0], free[0] + beats)

    def evening(self) -> None:
        """All members go to rest, one after the other. Usually the last of them also sleeps longest."""
        order = self.dice.sample(self.workers, len(self.workers))
        beat = self.dice.randint(self.first, self.last)
        night = beat + len(order)
        late = order[-1] if self.dice.random() < 0.7 else order[0]
        for place, member in enumerate(order):
            act = self.dice.choice([Act.REST, Act.REST, Act.CTRL_C])
            self.leave(member, act, beat + place, night + LONG_MORNING * (member == late))
        self.idle |= set(range(night, night + LONG_MORNING))
        self.last = max(self.last, night + LONG_MORNING)

    def pause(self) -> None:
        beat = self.dice.randint(self.first, self.last)
        beats = range(beat, beat + self.dice.randint(3, 6))
        self.idle |= set(beats[2:])
        self.events += [Event(beat, Act.PAUSE, 0), Event(beats.stop, Act.RESUME, 0)]

    def amendment(self) -> None:
        self.events.append(Event(self.dice.randint(self.first, self.last), Act.AMEND, 0))

    def retirement(self) -> None:
        beat = self.end() + 1
        self.has_retired = True
        self.away[0] |= set(range(beat, beat + 100))
        self.events.append(Event(beat, Act.RETIRE, 0))

    def latecomer(self, member: Member, beats_early: int) -> None:
        """A further member joins shortly before the last event, while the founder is there to give it a ticket."""
        beat = next(beat for beat in range(self.end() - beats_early, -99, -1) if beat not in self.away[0])
        self.events.append(Event(max(beat, 0), Act.JOIN, len(self.members)))
        self.workers.append(len(self.members))
        self.members = [*self.members, member]
        self.away.append(set(range(beat + 1)))

    def tokens(self) -> int:
        """Returns a length with which the run ends some rounds after the last event."""
        beats = set(range(self.end() + 5 + self.waited)) - self.idle
        if self.validators:
            # The run waits while a third of the validators are away.
            absent = {beat: sum(beat in away for away in self.away[: self.validators]) for beat in beats}
            beats = {beat for beat in beats if 3 * absent[beat] < self.validators}
        # A cheat counts like a worker. Otherwise its steps could complete the run before an audit has caught it.
        training = self.workers if self.cheat is None else [*self.workers, self.cheat]
        return STEP_TOKENS * sum(self.members[one].steps * len(beats - self.away[one]) for one in training)
