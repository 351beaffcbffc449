"""Performs a story with real peers, as their users would."""

import re
import time
from collections.abc import Callable

from .computer import Computer, Failure, Json
from .sponsor import Sponsor, Tools
from .story import CRASHES, LONG_MORNING, STEP_TOKENS, TINY, Act, Event, Story

LOOK_SECS = 0.25
# The length of a beat in which the run cannot go on.
BEAT_SECS = 4
# A user gives up on a start, a stop or a round after so many seconds.
PATIENCE = 100
# A peer may claim to train for so many seconds without doing it.
IDLE_SECS = 60
# After the last event, the run must end within so many seconds.
ENDING_SECS = 600
PROMISE = re.compile(r"(our|peer's) work counts")


class Play:
    def __init__(self, story: Story, computers: list[Computer], tools: Tools | None = None) -> None:
        self.story, self.computers, self.founder = story, computers, computers[0]
        self.tools = tools
        self.sponsor: Sponsor | None = None
        self.began = time.monotonic()
        self.diary: list[str] = []
        self.problems: list[str] = []
        # The records that any peer has logged.
        self.records: set[str] = set()
        self.round = 0
        # When each peer last trained, or gave a reason not to.
        self.busy_at: dict[str, float] = {}
        self.invitation = ""
        self.wants_pause = False
        # When a user last proposed to go on, or voted on each amendment.
        self.resumed_at = 0.0
        self.voted_at: dict[tuple[str, str], float] = {}

    def note(self, text: str) -> None:
        self.diary.append(f"{time.monotonic() - self.began:4.0f} s, round {self.round:2}: {text}")

    def present(self) -> list[Computer]:
        return [computer for computer in self.computers if computer.is_on()]

    def honest(self) -> list[Computer]:
        return [computer for computer in self.computers if not computer.is_cheat()]

    def perform(self) -> None:
        self.found()
        beat = 0
        for event in self.story.events:
            for _ in range(beat, event.beat):
                self.beat()
                self.offer()
            beat = event.beat
            self.act(event)
        self.finish()
        if self.sponsor and (finished := [one for one in self.honest() if one.has_finished()]):
            self.problems += self.sponsor.settle(finished[0])

    def offer(self) -> None:
        if self.story.has_sponsor and self.tools and not self.sponsor and self.founder.status.get("round"):
            self.sponsor = Sponsor(self.founder, self.tools)
            self.note(f"{self.founder.name} offers money")

    def found(self) -> None:
        story, founder, folder = self.story, self.founder, self.founder.hosts.folder
        (folder / "text.txt").write_text("".join(f"{line} starlings wheel over the field\n" for line in range(3000)))
        init = ["init", "--text", "text.txt", "--tokens", story.tokens, "--members", len(story.members)]
        model = ["--model", "demo"]
        if story.model == "lora":
            (folder / "base.toml").write_text(founder.ask(*init, *model))
            sets = [f"--set={setting}" for setting in [*TINY.split(), "held_out_permille=1"]]
            founder.ask("train", "base.toml", "--rounds", 1, "--dir", "first", "--threads", 1, "--device", "cpu", *sets)
            founder.ask("export", "--dir", "first", "base")
            model = ["--model", "base", "--lora"]
        is_open = story.validators > 0 and not story.is_private
        (folder / "run.toml").write_text(founder.ask(*init, *model, *[f"--validators={story.validators}"] * is_open))
        words = ["new", "run.toml", f"--wait-for={story.gathered}", *["--private"] * story.is_private]
        words += ["--set=validators=self"] if story.validators else ["--steward=self", "--set=steward_wait_secs=0"]
        self.note(f"{founder.name} founds a run of {story.tokens // STEP_TOKENS} steps")
        drawn = [f"--set={setting}" for setting in story.drawn]
        self.start_first(founder, words + [f"--set={setting}" for setting in story.settings], drawn)
        self.until(f"{founder.name} has a status, and so a ticket", lambda: founder.status.get("health"))
        if any(member.has_pass for member in story.members):
            self.invitation = self.fresh_ticket(True)

    def start_first(self, computer: Computer, words: list[str], settings: list[str]) -> bool:
        """Starts a new peer. If the program refuses, leaves out the drawn option that it names, or a drawn setting.

        Returns false if the peer asks for a fresh ticket, because a minority has gone on alone since this one was made.
        """
        drawn = settings + computer.member.options
        while True:
            computer.start(*words, *computer.first_options(), *drawn)
            self.until(f"{computer.name} starts", lambda: computer.events or computer.exit_code() is not None, computer)
            if computer.exit_code() == 1 and "ask for a fresh ticket" in computer.last_words():
                return False
            refusal = computer.terminal().rpartition("murmur: ")[2] if computer.exit_code() == 2 else ""
            named = [word for word in drawn if word.removeprefix("--set=").split("=")[0].split(".")[-1] in refusal]
            named += [word for word in reversed(settings) if word in drawn and refusal]
            if not named:
                break
            self.note(f"{computer.name} leaves out {named[0]}: {refusal.strip()[:100]}")
            drawn.remove(named[0])
        self.look()
        self.note(f"{computer.name} runs with {computer.member.steps} steps a round {' '.join(drawn)}")
        return True

    def act(self, event: Event) -> None:
        computer = self.computers[event.member]
        if event.act == Act.JOIN:
            self.join(computer)
        elif event.act == Act.RETURN:
            # A member that has missed the end comes back in `finish`.
            if not any(one.has_finished() or "The run has ended" in one.health() for one in self.computers):
                self.bring_back(computer)
        elif event.act == Act.RETIRE:
            advice = computer.status.get("outlook", {}).get("standing", {}).get("founder") or ""
            self.note(f"{computer.name} {event.act.value}: {advice}")
            if "should stay" not in advice:
                self.send_away(computer, Act.CTRL_C)
        elif event.act == Act.AMEND:
            self.propose(self.story.amendment)
        elif event.act == Act.NAME_VALIDATORS:
            self.name_validators()
        elif event.act == Act.CHEAT:
            self.cheat(computer)
        elif event.act == Act.GIVE_UP:
            self.give_up(computer)
        elif event.act == Act.PAUSE:
            self.wants_pause = True
            self.propose("paused=true")
        elif event.act == Act.RESUME:
            self.wants_pause = False
        else:
            self.send_away(computer, event.act)

    def join(self, computer: Computer) -> None:
        member = computer.member
        if self.progress() >= 1:
            return self.note(f"{computer.name} does not join, because training is complete")
        ticket = self.invitation if member.has_pass else self.fresh_ticket(False)
        self.note(f"{computer.name} joins" + " with a pass" * member.has_pass + " to serve" * member.is_server)
        if not self.start_first(computer, ["join", ticket], []):
            self.note(f"{computer.name} asks for a fresh ticket, as its peer has told it to")
            began = self.round
            self.wait(PATIENCE, lambda: self.round > began + 1, computer)
            if self.progress() >= 1:
                computer.process = None
                return self.note(f"{computer.name} does not try again, because training is complete")
            if not self.start_first(computer, ["join", self.fresh_ticket(member.has_pass)], []):
                raise Failure(f"{computer.name} cannot join with a fresh ticket: {computer.last_words()}")

    def fresh_ticket(self, has_pass: bool) -> str:
        words = ["invite", "--seats", str(len(self.story.members))] if has_pass else ["ticket"]
        return ticket_in(self.founder.ask(*words, "--dir", self.founder.name))

    def send_away(self, computer: Computer, act: Act) -> None:
        if not computer.is_on():
            return
        self.note(f"{computer.name} {act.value}, with {max(self.votes([computer])):.0%} of the votes")
        computer.go_away(act)
        if act == Act.REST:
            self.until(f"{computer.name} goes to rest", lambda: computer.is_resting() or computer.has_finished())
        elif act == Act.CTRL_C:
            self.until(f"{computer.name} stops at Ctrl-C", lambda: computer.exit_code() is not None)
            # A peer that knows of the end but lacks the final model must fail, so that no script exports an earlier one.
            expected = 1 if "could not get the final model" in computer.last_words() else 0
            if computer.exit_code() != expected:
                raise Failure(f"{computer.name} exits with {computer.exit_code()} at Ctrl-C: {computer.last_words()}")

    def bring_back(self, computer: Computer) -> None:
        if computer.absence is None or computer.has_finished():
            return
        if self.sponsor and computer is self.founder:
            self.note(f"{computer.name} asks for a refund: {self.sponsor.try_refund(computer)}")
        self.note(f"{computer.name} comes back")
        self.restart(computer)

    def restart(self, computer: Computer) -> None:
        # A laptop that wakes goes on with the same start.
        starts = len(computer.logged("started")) + (computer.absence != Act.SLEEP)
        computer.come_back()
        self.busy_at[computer.name] = time.monotonic()
        self.until(
            f"{computer.name} starts again", lambda: len(computer.logged("started")) >= starts or not computer.is_on()
        )

    def propose(self, setting: str) -> None:
        """Lets the first member that may do so propose a change."""
        refusal = "nobody is there"
        for computer in self.present():
            done = computer.run("propose", "--set", setting, "--reason", "rehearsal", "--yes", "--dir", computer.name)
            if done.returncode == 0:
                return self.note(f"{computer.name} proposes {setting}")
            refusal = done.stderr.strip().rpartition("\n")[2][:150]
        self.note(f"nobody can propose {setting}: {refusal}")

    def steer(self) -> None:
        """Votes for the amendments that a peer does not follow by itself, and ends a pause that is over."""
        now = time.monotonic()
        views = [(computer, computer.status.get("amendments", {})) for computer in self.present()]
        for computer, amendments in views:
            voted = {event["id"] for event in computer.logged("amendment_voted")}
            for one in open_proposals(amendments) - voted:
                if now - self.voted_at.setdefault((computer.name, one), now) > 2 * BEAT_SECS:
                    self.voted_at[computer.name, one] = now
                    computer.run("vote", one, "yes", "--dir", computer.name)
        is_stuck = views and all(view.get("paused") and not open_proposals(view) for _, view in views)
        if is_stuck and not self.wants_pause and now - self.resumed_at > 3 * BEAT_SECS:
            self.resumed_at = now
            self.propose("paused=false")

    def name_validators(self) -> None:
        ids = {computer.id() for computer in self.computers[: self.story.validators]}

        def shares(computer: Computer) -> dict[str, float]:
            return {one["id"]: one["weight"] for one in computer.status.get("members", [])}

        self.until("the new validators are members", lambda: ids <= shares(self.founder).keys())
        self.propose(f"validators={','.join(sorted(ids))}")
        self.until("the new validators vote", lambda: all(shares(self.founder).get(one) for one in ids))

    def cheat(self, computer: Computer) -> None:
        self.send_away(computer, Act.CTRL_C)
        self.note(f"{computer.name} {Act.CHEAT.value}")
        computer.start_cheating("data")
        self.until(f"{computer.name} starts again", lambda: len(computer.logged("started")) > 1)

    def give_up(self, cheat: Computer) -> None:
        self.until(f"{cheat.name} is banned", cheat.is_banned)
        self.note(f"{cheat.name} {Act.GIVE_UP.value}")
        cheat.go_away(Act.CTRL_C)
        self.until(f"{cheat.name} stops at Ctrl-C", lambda: cheat.exit_code() is not None)

    def look(self, starting: Computer | None = None) -> None:
        """Reads all peers' news. Fails if a peer other than `starting` has exited before the run's end."""
        time.sleep(LOOK_SECS)
        now = time.monotonic()
        for computer in self.computers:
            code, news = computer.exit_code(), computer.look()
            for event in news:
                if event["ev"] == "round_decided" and event["record"] not in self.records:
                    self.records.add(event["record"])
                    self.round = event["round"]
                elif event["ev"] == "regrouped":
                    self.note(
                        f"{computer.name} follows branch {event['branch']}, which {len(event['survivors'])} began"
                    )
            is_off = computer.absence in (Act.CTRL_C, Act.POWER_CUT) or computer is starting
            if code is not None and not is_off and not computer.has_finished() and not computer.is_banned():
                raise Failure(f"{computer.name} exits with {code}: {computer.last_words()}")
            has_trained = any(event["ev"] == "round_trained" for event in news)
            if has_trained or not computer.is_on() or not claims_to_train(computer.health()):
                self.busy_at[computer.name] = now
            elif now - self.busy_at.setdefault(computer.name, now) > IDLE_SECS:
                self.busy_at[computer.name] = now
                self.problems.append(
                    f'{computer.name} has not trained for {IDLE_SECS} s, and says "{computer.health()}"'
                )
        self.steer()

    def until(self, what: str, holds: Callable[[], object], starting: Computer | None = None) -> None:
        if not self.wait(PATIENCE, holds, starting):
            raise Failure(f"not within {PATIENCE} s: {what}")

    def wait(self, secs: float, holds: Callable[[], object], starting: Computer | None = None) -> bool:
        deadline = time.monotonic() + secs
        while not holds():
            if time.monotonic() > deadline:
                return False
            self.look(starting)
        return True

    def votes(self, computers: list[Computer]) -> list[float]:
        """Returns the share of the votes that each present peer shows for these members."""
        ids = {computer.id() for computer in computers if computer.events}
        views = [computer.status.get("members", []) for computer in self.present()]
        return [sum(one["weight"] for one in view if one["id"] in ids) for view in views] or [0]

    def has_quorum(self) -> bool:
        return min(self.votes(self.present())) > 0.67

    def progress(self) -> float:
        tokens = [computer.status.get("outlook", {}).get("model_tokens", 0) for computer in self.computers]
        return float(max(tokens) / self.story.tokens)

    def is_paused(self) -> bool:
        return any(computer.status.get("amendments", {}).get("paused") for computer in self.present())

    def needs_absent_members(self) -> bool:
        """Whether the present peers lack a worker, the votes of others, or the last updates of one that has crashed."""
        has_crash = any(computer.absence in CRASHES for computer in self.computers)
        lacks_updates = all("waits for the run's last updates" in computer.health() for computer in self.present())
        lacks_workers = all(computer.member.is_server for computer in self.present())
        return not self.has_quorum() or lacks_workers or (has_crash and lacks_updates)

    def must_train(self) -> bool:
        """Whether a user can expect the next round, because the members with the votes are there."""
        return not self.needs_absent_members() and not self.is_paused() and self.progress() < 1

    def beat(self) -> None:
        records, end = len(self.records), time.monotonic() + BEAT_SECS
        self.until(
            "the next round, although the voters are there",
            lambda: len(self.records) > records or time.monotonic() > end and not self.must_train(),
        )

    def finish(self) -> None:
        """Lets the run end, and then brings back the members that have missed the end."""
        if self.story.last_exit:
            self.leave_before_the_end(self.computers[self.story.last_exit[0]], self.story.last_exit[1])
        self.await_the_end()
        for computer in self.honest():
            if computer.absence and not computer.has_finished():
                self.return_after_the_end(computer)
        for server in self.present():
            self.stop_serving(server)

    def stop_serving(self, server: Computer) -> None:
        roots = {one.status["model_root"] for one in self.computers if one.has_finished()}
        self.wait(PATIENCE, lambda: server.status.get("model_root") in roots)
        self.send_away(server, Act.CTRL_C)

    def leave_before_the_end(self, computer: Computer, act: Act) -> None:
        last_rounds = 3 * STEP_TOKENS * sum(member.steps for member in self.story.members) / self.story.tokens
        self.until_moving(lambda: self.progress() >= 1 - last_rounds)
        hands_over = act not in CRASHES and not self.story.validators
        is_needed = not hands_over and max(self.votes([computer])) > 0.33
        self.send_away(computer, act)
        # Without so many votes, the others cannot make points final.
        if is_needed:
            for _ in range(4):
                self.beat()
            self.bring_back(computer)

    def await_the_end(self) -> None:
        self.until_moving(lambda: all(computer.member.is_server for computer in self.present()))
        self.note("the peers have ended")

    def until_moving(self, holds: Callable[[], object]) -> None:
        """Waits for as long as the run goes on. If it lacks the votes of absent members, they come back."""
        deadline = time.monotonic() + ENDING_SECS
        before: list[object] = []

        def rounds() -> list[object]:
            return [computer.status.get("round") for computer in self.present()]

        def has_moved() -> object:
            # Rounds go on in a pause, but its end needs votes.
            return holds() or rounds() != before and not self.is_paused()

        while not holds():
            before = rounds()
            absent = [one for one in self.honest() if one.absence and not one.has_finished()]
            if time.monotonic() > deadline:
                raise Failure(f"the run has not ended {ENDING_SECS} s after the last event")
            # After the end, the last peers stop by themselves, and a member that came back would find nobody.
            has_ended = any(computer.has_finished() for computer in self.computers)
            if self.wait(PATIENCE if has_ended else LONG_MORNING * BEAT_SECS, has_moved):
                continue
            if absent and (self.is_paused() or self.needs_absent_members()):
                self.bring_back(absent[0])
            else:
                self.until("the run goes on, or its peers end", has_moved)

    def return_after_the_end(self, computer: Computer) -> None:
        """A member that has signed off first finds nobody. Then another one starts its peer again, as the book advises.

        After a crash, a voter cannot know that the others have ended, so one of them is there from the beginning.
        """
        if computer.absence not in CRASHES:
            self.bring_back(computer)
            self.wait(LONG_MORNING * BEAT_SECS, lambda: not computer.is_on())
        helper = next((one for one in self.computers if one.has_finished()), None)
        if helper and not computer.has_finished():
            self.note(f"{helper.name} starts its peer again, for {computer.name}")
            self.restart(helper)
        self.bring_back(computer)
        self.until(f"{computer.name} learns of the end, and stops", computer.has_finished)
        if helper:
            self.send_away(helper, Act.CTRL_C)


def claims_to_train(health: str) -> bool:
    """Whether a peer's health names nothing that the peer waits for."""
    return bool(PROMISE.search(health) or "trains alone" in health) and "wait" not in health


def open_proposals(amendments: Json) -> set[str]:
    return {one["id"] for one in amendments.get("open", [])}


def ticket_in(text: str) -> str:
    if not (found := re.search(r"murmur\d\w{40,}", text)):
        raise Failure(f"no ticket in {text!r}")
    return found[0]
