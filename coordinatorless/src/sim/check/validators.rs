//! The promise of a run with validators (R43). No share of liars excuses any invariant of such a run, so a scenario with too many
//! lying validators fails.

use super::Checker;
use crate::chain::ChainState;
use crate::config::RunConfig;
use crate::types::Round;

pub(super) const ONE_HISTORY: &str = "with validators, only the listed members vote, and the run never forks";
pub(super) const HONEST_WORK_PAID: &str = "with validators, honest work is paid";
pub(super) const INVENTIONS_UNPAID: &str = "with validators, invented work earns nothing";

impl Checker {
    /// Checks a state that a peer is about to store. `replaces` says whether it has stored another one for this round.
    pub fn check_history(&mut self, peer: usize, config: &RunConfig, state: &ChainState, replaces: bool) {
        if let Some(validators) = state.validators() {
            let mut listed = state.typed_settings(config).steering.validators.clone();
            listed.sort();
            let are_listed = validators.ids().eq(listed) && validators.ids().all(|id| state.is_active(&id));
            let is_broken = replaces || state.agreed.branch != 0 || !are_listed;
            let trace = || {
                format!(
                    "branch {}, with the voters {:?}",
                    state.agreed.branch,
                    state.votes.weights()
                )
            };
            self.require(ONE_HISTORY, peer, state.agreed.round, is_broken.then(trace));
        }
    }

    /// Takes the findings about a peer's last ledger: an `honest` member that lacks points, and a liar that is paid for `invented` work.
    pub fn check_validated_pay(&mut self, peer: usize, round: Round, honest: Option<String>, invented: Option<String>) {
        self.require(HONEST_WORK_PAID, peer, round, honest);
        self.require(INVENTIONS_UNPAID, peer, round, invented);
    }
}
