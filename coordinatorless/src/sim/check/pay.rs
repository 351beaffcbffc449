//! The invariant that honest work is paid (R29).

use super::{ALL_PAID, Checker, WORK_KEPT};
use crate::chain::ChainState;
use crate::chain::ledger::Account;
use crate::config::RunConfig;
use crate::sim::fault::{Fault, FaultKind};
use crate::types::Round;

fn is_break(fault: &Fault) -> bool {
    matches!(fault.kind, FaultKind::Join | FaultKind::Leave | FaultKind::Restart)
}

impl Checker {
    /// Checks a peer's change to another branch, which discards the `tokens` of its records after `fork`.
    pub fn check_kept(&mut self, peer: usize, fork: Round, tokens: u64, faults: &[Fault]) {
        if self.liars.is_empty() && faults.iter().all(is_break) {
            let broken = (tokens > 0).then(|| format!("{tokens} counted tokens are discarded"));
            self.require(WORK_KEPT, peer, fork, broken);
        }
    }

    /// Checks a peer's last state: nobody has lost points, and all are final if the run has ended. If the run had `faults`
    /// other than breaks, a member may have missed an audit without an excuse.
    pub fn check_paid(&mut self, peer: usize, config: &RunConfig, chain: &ChainState, faults: &[Fault]) {
        if !self.liars.is_empty() {
            return;
        }
        let (is_calm, has_ended) = (faults.iter().all(is_break), chain.has_ended_for_good(config));
        let missing = |account: &Account| {
            let is_due = has_ended && (is_calm || account.proven_until == Round(0));
            let waiting = u128::from(is_due) * (account.provisional_points() + account.contested);
            let points = waiting + account.slashed + u128::from(is_calm) * account.unpaid;
            (points > 0).then(|| format!("{} lacks {points} of its points", account.id))
        };
        self.require(
            ALL_PAID,
            peer,
            chain.agreed.round,
            chain.ledger.accounts().find_map(missing),
        );
    }
}
