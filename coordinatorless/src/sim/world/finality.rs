//! Holds final decisions against the hardware of all members, whether they run or not.

use super::World;
use crate::chain::ChainState;
use crate::sim::conditions::Conditions;

impl World {
    pub(super) fn watch_finality(&mut self, conditions: &Conditions) {
        if !conditions.validators.is_empty() {
            self.checker.has_validators = true;
            return self.checker.watch_finality(0.0);
        }
        let all: f64 = (0..self.peers.len()).map(|at| self.speed(at)).sum();
        let lying: f64 = self.liars.peers().map(|at| self.speed(at)).sum();
        self.checker.watch_finality(lying / all);
    }

    /// Checks a state that a peer is about to store, if its record has accepted a statement.
    pub(super) fn check_accepted(&mut self, at: usize, after: &ChainState) {
        let round = after.agreed.round;
        let states = &self.peers[at].disk.states;
        let closes = |state: &ChainState| state.statements.accepted() == state.agreed.round;
        let before = states.get(&round.previous());
        let Some(open) = before.and_then(|state| state.statements.open()) else {
            return;
        };
        if !closes(after) || self.is_faulty(at) {
            return;
        }
        let number = states.range(..round).filter(|(_, state)| closes(state)).count();
        // Another open statement means that the run has given this one up.
        if after.statements.open().is_none() || after.statements.is_handing_over() {
            self.checker
                .check_sequence(at, round, number, open.statement.digest(&after.agreed.run));
        }
    }
}
