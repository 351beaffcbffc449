//! The rounds of an open run's entry tests (R38).
//!
//! A test takes a round from every newcomer, and that round waits for its whole deadline. So a test happens only on request: a
//! proposer that has heard a key ask *calls* the test in its record. Asking costs nothing, so the run earns one test in
//! [`TEST_EVERY`] rounds, and saves up to [`SAVED_TESTS`].

use super::Strangers;
use crate::chain::view::RunView;
use crate::types::*;

/// The mean number of rounds from one test to the next, if keys ask all the time.
const TEST_EVERY: u64 = 8;
/// So many tests may follow each other without that pause.
const SAVED_TESTS: u64 = 3;

impl Strangers {
    /// The round of the next entry test; `None` unless the run trains and has a test ahead. A test is repeated until a record has
    /// its results, because a hand-over or a regroup may cut its round short. A gathered run begins with a test (R40).
    pub fn next_test(&self, run: RunView<'_>) -> Option<Round> {
        if !run.has_validators || run.is_idle() {
            return None;
        }
        let due = if run.agreed.is_gathered() {
            Round(1)
        } else {
            self.called?
        };
        Some(due.max(run.next_round()))
    }

    /// Whether the next round is an entry test.
    pub(crate) fn is_test(&self, run: RunView<'_>) -> bool {
        self.next_test(run) == Some(run.next_round())
    }

    /// Whether the next record may call a test. It does so with an empty list of applications.
    pub(crate) fn can_call_test(&self, run: RunView<'_>) -> bool {
        run.has_validators && !run.is_idle() && self.next_test(run).is_none()
    }

    /// Ends the test in `round`. If that round was no test, calls the earliest one that the run has earned.
    pub(super) fn end_or_call_test(&mut self, round: Round, is_test: bool) {
        if is_test {
            (self.called, self.earned_by) = (None, Round(self.earned_by.max(round).0 + TEST_EVERY));
        } else {
            let earliest = self.earned_by.0.saturating_sub((SAVED_TESTS - 1) * TEST_EVERY);
            self.called = Some(Round(earliest).max(round.next()));
        }
    }
}
