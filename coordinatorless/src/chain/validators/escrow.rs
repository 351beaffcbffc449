//! The validators' audits follow what a member has to lose (R46).
//!
//! A few validators can replay only a small part of a crowd's work. At a flat rate that low, a new key would gain many rounds by
//! lying until it is caught. A key's *escrow* is its points that a conviction would take, measured in tokens.
//! It takes the place of the multiplier for long membership, so a token earns the same points under every key.
//!
//! **The rate follows the escrow.** Each validator replays a claim of `c` tokens with the chance `c / (h E + c)`. Here `E` is the escrow,
//! and `h` the fewest validators that are more than a third. Every quorum has so many honest ones. All of these miss a false claim with
//! a chance of at most `E / (E + c)`, so a lie never raises the points that a key can expect to keep. All validators replay a key
//! without escrow. Spare time raises the lowest rates, up to `audit_permille`.
//!
//! **The budget limits batches, never the rate.** A member gets at most one batch, plus a share of its escrow. That share is the
//! largest with which each validator expects to replay `audit_steps`. The members' first batches take at most half of this budget,
//! and a lot decides which new keys wait. So a flood of keys delays newcomers, but leaves the other half to those that have worked.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::budget::{AuditBudget, Bid, Exposure, WHOLE, WHOLE_BITS, escrow_rounds};
use super::{AuditPlan, Validators};
use crate::chain::checks::open_audits::{AuditableRound, Claim};
use crate::chain::view::RunView;
use crate::types::*;

/// The steps that each validator expects to replay in the next round, at most.
pub fn audit_steps(run: RunView<'_>) -> u64 {
    let settings = run.settings();
    match settings.steering.audit_steps {
        0 => settings.membership.max_quota.div_ceil(2),
        steps => steps,
    }
}

/// The escrow of a member for its work in `round`: the points that cannot vest before the last dispute over that work ends.
pub(in crate::chain) fn escrow(run: RunView<'_>, id: &PeerId, round: Round) -> u128 {
    let (rewards, Some(account)) = (&run.config.rewards, run.ledger.get(id)) else {
        return 0;
    };
    let rounds = escrow_rounds(run.config, round);
    let at_stake = account
        .provisional
        .iter()
        .filter(|grant| rounds.contains(&grant.round.0));
    let points = at_stake.fold(0_u128, |sum, grant| sum.saturating_add(grant.points));
    // A point is a billion operations.
    let tokens = points.saturating_mul(10_u128.pow(9)) / u128::from(rewards.flops_per_token);
    tokens.min(u64::MAX.into())
}

impl Validators {
    /// Whether any other validator can audit this member.
    fn can_audit(&self, id: &PeerId) -> bool {
        !self.ids().eq([*id])
    }

    pub(super) fn budget(&self, run: RunView<'_>, batch_tokens: u64) -> AuditBudget {
        AuditBudget {
            validators: self.count(),
            steps: audit_steps(run),
            batch_tokens,
        }
    }

    /// Lowers the next round's quotas until their audits fit the budget. Drops the members that must wait, and convicted validators.
    pub(in crate::chain) fn limit_quotas(&self, run: RunView<'_>, quotas: &mut Vec<(PeerId, u64)>) {
        quotas.retain(|(id, _)| !run.ledger.is_convicted(id));
        let audited = quotas.iter().filter(|(id, _)| self.can_audit(id));
        let mut line: Vec<(PeerId, u64, u128)> = audited
            .map(|(id, quota)| (*id, *quota, escrow(run, id, run.next_round())))
            .collect();
        line.sort_by_cached_key(|(id, _, escrow)| {
            let member = run.members.get(id);
            let missed = member.map(|member| member.missed_rounds);
            // A key keeps its turn until its first points count as escrow.
            let has_begun = member.is_some_and(|member| member.worked_in(run.agreed.round));
            let lot = Hash::derive("murmur/v1/first-batch", [run.agreed.seed, id.0].as_flattened());
            (!run.is_validator(id), Reverse(*escrow), missed, !has_begun, lot)
        });
        let bids = Vec::from_iter(line.iter().map(|(id, quota, escrow)| Bid {
            quota: *quota,
            escrow: *escrow,
            is_validator: run.is_validator(id),
        }));
        let allowed = self.budget(run, run.batch_tokens()).quotas(&bids);
        let allowed = BTreeMap::from_iter(line.iter().map(|(id, ..)| *id).zip(allowed));
        quotas.retain_mut(|(id, quota)| match allowed.get(id) {
            Some(Some(batches)) => {
                *quota = *batches;
                true
            }
            Some(None) => false,
            None => true,
        });
    }

    /// Sets the chances for the last of the `auditable` rounds, which has just opened, and forgets those of closed rounds.
    pub(in crate::chain) fn plan_audits(&mut self, run: RunView<'_>, auditable: &[AuditableRound]) {
        let Some(last) = auditable.last() else { return };
        let claims = Vec::from_iter(last.work.iter().map(|claim| Exposure {
            tokens: claim.tokens,
            escrow: escrow(run, &claim.member, last.round),
            is_audited: self.can_audit(&claim.member),
        }));
        let budget = self.budget(run, run.charter.batch_tokens(run.config, last.round));

        // The penalty for unclear work follows from the round's chances, and its dispute can outlast the round (R48).
        let is_open_to_penalty = |round: Round| {
            run.settings().steering.penalize_unclear
                && round.0 + 2 * run.config.verification.verdict_rounds > run.agreed.round.0
        };
        let is_auditable = |round| auditable.iter().any(|open| open.round == round);
        self.plans
            .retain(|plan| is_auditable(plan.round) || is_open_to_penalty(plan.round));
        self.plans.push(AuditPlan {
            round: last.round,
            chances: budget.chances(run.config.verification.audit_permille, &claims),
            unopened: Vec::new(),
        });
    }

    fn chances(&self, round: &AuditableRound) -> &[u32] {
        let plan = self.plans.iter().find(|plan| plan.round == round.round);
        plan.map_or(&[], |plan| &plan.chances)
    }

    /// Whether the auditor's VRF value `value` selects it to replay `member`.
    pub(in crate::chain) fn selects(
        &self,
        round: &AuditableRound,
        auditor: &PeerId,
        member: &PeerId,
        value: u64,
    ) -> bool {
        let claim = round.work.binary_search_by_key(member, |claim| claim.member);
        let chance = claim.ok().and_then(|at| self.chances(round).get(at));
        auditor != member
            && round.can_select(auditor)
            && chance.is_some_and(|chance| value >> (64 - WHOLE_BITS) < u64::from(*chance))
    }

    /// The number of replays that the draw promises for a round that can still be audited.
    pub fn expected_audits(&self, round: &AuditableRound) -> f64 {
        let auditors = |claim: &Claim| round.weights.len() - usize::from(round.can_select(&claim.member));
        let chances = round.work.iter().zip(self.chances(round));
        let each = chances.map(|(claim, chance)| auditors(claim) as f64 * f64::from(*chance));
        each.sum::<f64>() / WHOLE as f64
    }
}
