//! The invariants of amendments (R32) and rollbacks (R33).

use super::{AMENDED_AS_PLANNED, AUDIT_SETTINGS, CONSENT, Checker, ENOUGH_WEIGHT, POINTS_STAY, RESTORED};
use crate::chain::ChainState;
use crate::chain::amendments::Amendment;
use crate::chain::ledger::Account;
use crate::config::RunConfig;
use crate::types::*;

impl Checker {
    pub(super) fn require(&mut self, invariant: &'static str, peer: usize, round: Round, broken: Option<String>) {
        self.count(invariant);
        if let Some(trace) = broken {
            self.add_violation(invariant, round.0, vec![peer], trace);
        }
    }

    /// Checks an amendment that the record after `before` passes. `says_yes` knows all ballots that were ever signed.
    pub fn check_weight(
        &mut self,
        peer: usize,
        config: &RunConfig,
        before: &ChainState,
        says_yes: impl Fn(&PeerId) -> bool,
    ) {
        let voters = match before.is_idle(config) {
            true => before.deciders(config).weights(),
            false => before.votes.weights().to_vec(),
        };
        let total: u64 = voters.iter().map(|(_, weight)| weight).sum();
        let yes: u64 = voters
            .iter()
            .filter(|(id, _)| says_yes(id))
            .map(|(_, weight)| weight)
            .sum();
        // No scenario pauses for a week, after which less would do.

        let broken = (3 * yes <= 2 * total).then(|| format!("passed with a weight of {yes} of {total}"));
        self.require(ENOUGH_WEIGHT, peer, before.agreed.round.next(), broken);
    }

    /// Checks a peer that follows `stewards`, of which `agreeing` have voted yes for long enough.
    pub fn check_consent(&mut self, peer: usize, amendment: &Amendment, agreeing: usize, stewards: usize) {
        let takes_points = ["training.steering.barred", "verification.max_distance"];
        let is_wrong = 2 * agreeing <= stewards || takes_points.iter().any(|key| amendment.sets(key));
        let broken = is_wrong.then(|| format!("follows {agreeing} of {stewards} stewards in {:?}", amendment.set));
        self.require(CONSENT, peer, amendment.earliest, broken);
    }

    /// Compares the last amendment with which a member has trained, and that with which its auditor replays the round.
    pub fn check_audit_settings(&mut self, peer: usize, round: Round, trained: Option<Hash>, audited: Option<Hash>) {
        let broken =
            (trained != audited).then(|| format!("trained after amendment {trained:?}, audited after {audited:?}"));
        self.require(AUDIT_SETTINGS, peer, round, broken);
    }

    /// Checks that a record with an amendment takes no points, except by audits and from members that have gone.
    pub fn check_points_stay(&mut self, peer: usize, before: &ChainState, record: &Record, after: &ChainState) {
        let has_audits = !record.verdicts.is_empty() || !before.audits.disputes().is_empty();
        let all = |account: &Account| account.vested + account.provisional_points();
        let has_lost = |old: &&Account| {
            let (vested, kept) = after.ledger.get(&old.id).map_or((0, 0), |new| (new.vested, all(new)));
            vested < old.vested || (kept < all(old) && !has_audits && before.is_active(&old.id))
        };
        let broken = before
            .ledger
            .accounts()
            .find(has_lost)
            .map(|old| format!("{} has lost points", old.id));
        self.require(POINTS_STAY, peer, record.slot.round, broken);
    }

    /// Checks the first record after a rollback to the model with this root. `zero` is the root of an empty accumulator.
    pub fn check_restored(&mut self, peer: usize, record: &Record, root: Hash, zero: Hash) {
        let kept = record
            .work()
            .filter(|one| one.commit.accumulator_before != zero)
            .count();
        let is_wrong = kept > 0 || record.model_root != root;
        let broken = is_wrong.then(|| {
            format!(
                "{kept} old accumulators; expected model {root}, found {}",
                record.model_root
            )
        });
        self.require(RESTORED, peer, record.slot.round, broken);
    }

    /// Takes the number of a scenario's amendment whose fate is not the planned one at the end.
    pub fn check_planned(&mut self, peer: usize, round: Round, unexpected: Option<usize>) {
        let broken =
            unexpected.map(|number| format!("amendment {number} has passed against the plan, or has not passed"));
        self.require(AMENDED_AS_PLANNED, peer, round, broken);
    }
}
