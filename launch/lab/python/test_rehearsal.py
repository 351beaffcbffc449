"""Tests the parts of the rehearsal that need no peers. MURMUR_BINARY names the program whose options are read."""

import os
import unittest
from pathlib import Path
from types import SimpleNamespace

from rehearsal import tables
from rehearsal.judge import Account, claims_to_train, judge_pay, payable_replays, times_on_forestalled_branches
from rehearsal.story import Act, draw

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
        self.assertEqual({story.kind for story in stories}, {"friends", "electors", "private", "open"})
        self.assertEqual({story.model for story in stories}, {"tiny", "lora", "slices", "sampled"})


def problems(paid: int, others: int = 60, excused: int = 0, promised: int = 60) -> str:
    """Judges two members that have trained 20 rounds of three steps."""
    accounts = [Account("ada", 60, promised, excused, 3, paid), Account("ben", 60, promised, 0, 3, others)]
    return " ".join(judge_pay(accounts)[0])


def computer(crash_at: float | None = None, **events: list) -> SimpleNamespace:
    departures = [(crash_at, Act.SLEEP)] if crash_at else []
    return SimpleNamespace(departures=departures, logged=lambda kind: events.get(kind, []))


class Judge(unittest.TestCase):
    def test_one_round_may_be_missing_and_one_more_after_a_crash(self) -> None:
        self.assertEqual(problems(57), "")
        self.assertEqual(problems(54, excused=3), "")
        self.assertIn('ada said "your work counts"', problems(54))

    def test_a_slow_member_may_gain_the_share_of_one_missing_round_but_not_of_two(self) -> None:
        slow = Account("ada", 50, 50, 0, 1, 50)
        self.assertEqual(judge_pay([slow, Account("ben", 45, 0, 0, 3, 42)])[0], [])
        self.assertIn("ada has 56.2%", judge_pay([slow, Account("ben", 45, 0, 0, 3, 39)])[0][0])

    def test_shares_must_match_even_without_a_promise(self) -> None:
        self.assertIn("ada has 40.0% of the final points for 50.0% of the work", problems(40, promised=0))
        self.assertIn("ada has 60.0%", problems(90))

    def test_a_loss_that_all_share_still_breaks_the_promise(self) -> None:
        self.assertIn("at least 30 steps", problems(30, others=30))
        self.assertIn("pays 0 points", problems(0, others=0))

    def test_only_the_ordinary_audit_of_work_without_a_witness_is_worth_nothing(self) -> None:
        replays = [("noon", "1f", "3", "7"), ("noon", "2e", "3", "7"), ("noon", "1f", "3", "8"), ("dusk", "1f", "3", "7")]
        self.assertEqual(payable_replays(replays, [{"member": "1f00", "round": 7}]), replays[1:])

    def test_a_branch_may_be_discarded_only_for_a_record_from_before_the_crash(self) -> None:
        own, rival = {"round": 11, "branch": 9, "record": "own"}, {"round": 11, "branch": 0, "record": "rival"}
        ben = computer(regrouped=[own | {"t": 65}], round_decided=[own | {"t": 65}, rival | {"t": 104}])
        for decided_at, times in [(44, [(65, 104)]), (102, [])]:
            ada = computer(45, round_decided=[rival | {"t": decided_at}])
            self.assertEqual(times_on_forestalled_branches(ben, [ada, ben]), times)

    def test_a_peer_that_names_a_wait_does_not_claim_to_train(self) -> None:
        self.assertTrue(claims_to_train("Healthy: 2 of 2 other members answer, and your work counts."))
        self.assertFalse(claims_to_train("The members have paused the run."))


if __name__ == "__main__":
    unittest.main()
