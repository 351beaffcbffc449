//! The invariant of a run with lying summers. Those on holders and on honest peers cover sums too.

use super::{Checker, SUMMER_PUNISHED};
use crate::chain::ChainState;
use crate::chain::members::MemberStatus;
use crate::types::*;

impl Checker {
    /// Notes a counted sum of `round` that is wrong, and whose summer must be punished by round `due`.
    pub fn on_wrong_sum(&mut self, summer: PeerId, round: Round, due: Round) {
        self.wrong_sums.entry(summer).or_insert((round, due));
    }

    /// Checks that the summers of wrong sums are banned in time, or lose their weight if they have hidden their inputs.
    pub fn check_convicted(&mut self, peer: usize, state: &ChainState) {
        for (summer, (round, due)) in std::mem::take(&mut self.wrong_sums) {
            let member = state.member(&summer);
            // A validator is never banned.
            let is_convicted = state.ledger.get(&summer).is_some_and(|one| one.convicted > Round(0));
            if is_convicted
                || member.is_none_or(|one| one.status == MemberStatus::Banned || one.weightless_until > round)
            {
                self.count(SUMMER_PUNISHED);
            } else if state.agreed.round >= due {
                let trace = format!("the wrong sum of {summer} in round {round} has had no consequence");
                self.add_violation(SUMMER_PUNISHED, due.0, vec![peer], trace);
            } else {
                self.wrong_sums.insert(summer, (round, due));
            }
        }
    }
}
