"""Tests the parts of the rehearsal that need no peers. MURMUR_BINARY names the program whose options are read."""

import os
import tempfile
import unittest
from contextlib import redirect_stdout
from datetime import datetime, timezone
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import patch

from far_hosts import Hosts
from rehearsal import tables, written
from rehearsal.computer import Computer
from rehearsal.judge import Account, Bound, judge, judge_pay, judge_shares
from rehearsal.play import claims_to_train
from rehearsal.story import STEP_TOKENS, WAIT, Act, draw
from rehearse import FAILED, PASSED, Outcome, summarize

PROGRAM = Path(os.environ["MURMUR_BINARY"])
NEW, JOIN = tables.options(PROGRAM, "new"), tables.options(PROGRAM, "join")
SETTINGS, AMENDABLE = tables.settings(tables.SETTINGS_PAGE.read_text())
ADVICE = "give these values or a reason in launch/lab/python/rehearsal/tables.py"


class Tables(unittest.TestCase):
    def test_every_option_and_setting_is_drawn_or_has_a_reason(self) -> None:
        self.assertEqual(tables.forgotten(NEW | JOIN, tables.FIXED_OPTIONS), [], ADVICE)
        self.assertEqual(tables.forgotten(SETTINGS, tables.FIXED_SETTINGS), [], ADVICE)

    def test_every_reason_belongs_to_an_option_or_setting(self) -> None:
        for table, reasons in [(NEW | JOIN, tables.FIXED_OPTIONS), (SETTINGS, tables.FIXED_SETTINGS)]:
            for name in " ".join(reasons.values()).split():
                self.assertTrue(any(tables.listed(key, {"": name}) for key in table), name)

    def test_a_new_option_takes_part_if_its_help_tells_its_values(self) -> None:
        table = tables.options_in(
            "      --quiet  Say less\n"
            "      --nap[=<true|false>]\n          Nap [possible values: true, false]\n"
            "      --room <BYTES>  Keep this much, such\n          as 5M\n"
            "      --friend <ID>  Trust this member\n"
        )
        drawn = {"--quiet": ["--quiet"], "--nap": ["--nap=true", "--nap=false"], "--room": ["--room=5M"]}
        self.assertEqual(tables.drawable(table, {}), drawn)
        self.assertEqual(tables.forgotten(table, {}), ["--friend"])

    def test_settings_get_other_values_within_their_bounds(self) -> None:
        self.assertEqual(SETTINGS["training.optimizer.beta1"], ["training.optimizer.beta1=0.45"])
        self.assertEqual(SETTINGS["membership.on_quorum_loss"], ["membership.on_quorum_loss=halt"])
        self.assertIn("training.optimizer.lr", AMENDABLE)
        self.assertNotIn("training.seq_len", AMENDABLE)


class Stories(unittest.TestCase):
    def test_a_new_option_changes_nothing_else_in_a_story(self) -> None:
        old, new = draw(3, NEW, JOIN), draw(3, {"--quiet": ["--quiet"]} | NEW, JOIN)
        self.assertEqual((old.events, old.drawn, old.members[1:]), (new.events, new.drawn, new.members[1:]))

    def test_thirty_seeds_have_every_event_and_kind_of_run(self) -> None:
        stories = [draw(seed, NEW, JOIN) for seed in range(30)]
        self.assertEqual({event.act for story in stories for event in story.events}, set(Act))
        kinds = {(story.validators > 0, story.is_private) for story in stories}
        self.assertEqual(kinds, {(False, False), (False, True), (True, False), (True, True)})
        self.assertEqual({story.validators for story in stories}, {0, 1, 4})
        self.assertEqual({story.model for story in stories}, {"tiny", "lora", "slices", "sampled"})

    def test_a_run_goes_on_after_a_cheat_begins_even_if_all_members_train(self) -> None:
        stories = [draw(seed, NEW, JOIN) for seed in [498946041, *range(100)]]
        cheats = [(story, event) for story in stories for event in story.events if event.act == Act.CHEAT]
        self.assertGreater(len(cheats), 20)
        for story, cheat in cheats:
            arrivals = {0: 0} | {event.member: event.beat for event in story.events if event.act == Act.JOIN}
            present = [(story.members[one], beat) for one, beat in arrivals.items() if beat <= cheat.beat]
            training = [(member.steps, beat) for member, beat in present if not member.is_server]
            steps_left = story.tokens // STEP_TOKENS - sum(steps * (cheat.beat - beat) for steps, beat in training)
            self.assertGreater(steps_left / sum(steps for steps, _ in training), WAIT, story.name)

    def test_a_peer_that_names_a_wait_does_not_claim_to_train(self) -> None:
        self.assertTrue(claims_to_train("Healthy: 2 of 2 other members answer, and your work counts."))
        self.assertFalse(claims_to_train("The members have paused the run."))


class Pay(unittest.TestCase):
    def test_an_accident_may_cost_one_round_and_nothing_else_may(self) -> None:
        for accidents, least in [(0, 59), (1, 56), (2, 53)]:
            self.assertEqual(judge_pay([Account("ada", 60, least)], Bound(accidents, 3)), [])
            problems = judge_pay([Account("ada", 60, least - 1)], Bound(accidents, 3))
            self.assertEqual(problems, [f"ada is paid for {least - 1} of 60 steps"])

    def test_no_number_of_accidents_explains_100_steps_without_points(self) -> None:
        accounts = [Account("ada", 100, 0), Account("ben", 100, 100)]
        for accidents in (0, 1, 1000):
            self.assertEqual(judge_pay(accounts, Bound(accidents, 3)), ["ada is paid for 0 of 100 steps"])

    def test_an_accident_explains_no_pay_without_work(self) -> None:
        self.assertEqual(judge_pay([Account("ada", 60, 63)], Bound(5, 3)), ["ada is paid for 63 of 60 steps"])

    def test_wrong_shares_fail_although_each_pay_passes(self) -> None:
        accounts = [Account("ada", 100, 102), Account("ben", 400, 392)]
        self.assertEqual(judge_pay(accounts, Bound(0, 3)), [])
        self.assertEqual(judge_shares(accounts, Bound(0, 3)), ["ada has 20.6% of the final points for 20.0% of the work"])

    def test_a_loss_that_all_share_fails_although_the_shares_pass(self) -> None:
        accounts = [Account("ada", 60, 30), Account("ben", 60, 30)]
        self.assertEqual(judge_shares(accounts, Bound(0, 3)), [])
        self.assertEqual(len(judge_pay(accounts, Bound(0, 3))), 2)


def sweep(*pays: int) -> tuple[int, str]:
    """Sums up seeds that have each passed, and in which a member has done 100 steps."""
    outcomes = [Outcome(written.FRIENDS, PASSED, "", [Account("ada", 100, paid)]) for paid in pays]
    with redirect_stdout(StringIO()) as printed:
        return summarize(outcomes, is_sweep=True), printed.getvalue()


class Sweep(unittest.TestCase):
    def test_two_percent_of_all_pay_may_be_lost_and_are_printed(self) -> None:
        code, printed = sweep(100, 96)
        self.assertEqual(code, PASSED)
        self.assertIn("in all: 2 passed, 0 failed; honest members lost 4 of 200 steps (2.0%)", printed)

    def test_more_fails_although_every_seed_has_passed(self) -> None:
        self.assertEqual(sweep(98, 97)[0], FAILED)

    def test_a_gain_offsets_no_loss(self) -> None:
        self.assertEqual(sweep(102, 95)[0], FAILED)


class WrittenComputer(Computer):
    """A computer without a peer. The test writes its terminal, and a step takes a second."""

    def __init__(self, folder: Path, name: str) -> None:
        hosts = cast(Hosts, SimpleNamespace(folder=folder))
        super().__init__(hosts, 0, written.member(name, 3, False), PROGRAM, folder)
        self.now = 0.0
        self.events = [{"ev": "started", "peer": name}]
        self.dir.mkdir()
        (self.dir / "run.toml").write_text("audit_bounty_permille = 1000\n")
        self.log.touch()

    def say(self, text: str) -> None:
        self.now += 1
        stamp = datetime.fromtimestamp(self.now, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        self.log.write_text(f"{self.terminal()}{stamp} {text}\n")

    def begin(self, number: int, steps: int) -> None:
        for step in range(steps):
            self.say(f"DEBUG thread{{name=training}}:train{{round={number}}}: trained round={number} step={step} loss=5")

    def train(self, *numbers: int) -> None:
        for number in numbers:
            self.begin(number, 3)
            self.events.append({"ev": "round_trained", "round": number, "t": self.now + 0.5})

    def replay(self, member: str, number: int) -> None:
        self.say(f" INFO thread{{name=auditor}}: peer {member} claimed 3 steps in round {number}; replaying them")

    def leave(self, act: Act) -> None:
        self.departures.append((self.now + 0.75, act))

    def has_finished(self) -> bool:
        return True


class WholeRuns(unittest.TestCase):
    """Ada and Ben have each trained ten rounds of three steps."""

    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.ada, self.ben = (WrittenComputer(Path(folder.name), name) for name in ("ada", "ben"))
        self.ada.train(*range(1, 11))
        self.ben.train(*range(1, 11))

    def problems(self, **points: int) -> list[str]:
        """The program answers only `payout`, so the judge can ask it for no excuse."""
        rows = [{"id": name, "points": paid} for name, paid in points.items()]
        with (
            patch.object(Computer, "report", side_effect={"payout": {"members": rows}}.__getitem__),
            patch("rehearsal.judge.model_of", return_value="same"),
        ):
            return judge([self.ada, self.ben])[0]

    def test_every_replay_and_every_repeated_round_is_work(self) -> None:
        self.ada.replay("ben", 7)
        self.ada.replay("ben", 7)
        self.ada.train(10)
        self.assertEqual(self.problems(ada=39, ben=30), [])
        self.assertIn("ada is paid for 36 of 39 steps", self.problems(ada=36, ben=30))

    def test_an_unfinished_round_is_work_unless_its_member_went_away(self) -> None:
        self.ada.begin(11, 2)
        self.assertIn("ada is paid for 30 of 32 steps", self.problems(ada=30, ben=30))
        self.ada.leave(Act.CTRL_C)
        self.assertEqual(self.problems(ada=30, ben=30), [])

    def test_a_crash_is_an_accident_and_a_break_is_none(self) -> None:
        self.ada.leave(Act.REST)
        self.ada.leave(Act.CTRL_C)
        self.assertIn("ada is paid for 27 of 30 steps", self.problems(ada=27, ben=30))
        self.ada.leave(Act.POWER_CUT)
        self.assertEqual(self.problems(ada=27, ben=30), [])

    def test_a_member_that_the_payout_lacks_fails(self) -> None:
        self.assertIn("ben is paid for 0 of 30 steps", self.problems(ada=30))

    def test_a_cheat_is_paid_for_no_false_step_even_if_nobody_has_replayed_one(self) -> None:
        self.ben.cheats_since = self.ben.now + 0.75
        self.assertEqual(self.problems(ada=30, ben=30), ["ben should cheat, but has faked no round"])
        self.ben.train(11)
        self.assertEqual(self.problems(ada=30), [])
        self.assertEqual(self.problems(ada=30, ben=30), [])
        self.assertEqual(self.problems(ada=30, ben=31), ["ben is paid for 31 steps, of which only 30 are true"])


if __name__ == "__main__":
    unittest.main()
