//! The validators' audits follow what a member has to lose (R55).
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

use rkyv::{Archive, Deserialize, Serialize};

use super::Validators;
use super::budget::{AuditBudget, Bid, Exposure, WHOLE, WHOLE_BITS, escrow_rounds};
use crate::chain::checks::open_audits::{AuditableRound, Claim};
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::types::*;

/// The audits of one round that can still be audited.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct AuditPlan {
    pub(super) round: Round,
    /// For each claim of [`AuditableRound::work`], the chance with which each validator replays it.
    chances: Vec<u32>,
    /// One entry for each report that a member has not opened this round.
    pub(super) unopened: Vec<PeerId>,
}

impl AuditPlan {
    /// Whether the auditor's VRF value `value` selects it to replay `member`.
    pub(in crate::chain) fn selects(
        &self,
        round: &AuditableRound,
        auditor: &PeerId,
        member: &PeerId,
        value: u64,
    ) -> bool {
        let claim = round.work.binary_search_by_key(member, |claim| claim.member);
        let chance = claim.ok().and_then(|at| self.chances.get(at));
        auditor != member
            && round.can_select(auditor)
            && chance.is_some_and(|chance| value >> (64 - WHOLE_BITS) < u64::from(*chance))
    }
}

impl Validators<'_> {
    /// The steps that each validator expects to replay in the next round, at most.
    pub fn audit_steps(self, config: &RunConfig) -> u64 {
        let settings = self.0.typed_settings(config);
        match settings.steering.audit_steps {
            0 => settings.membership.max_quota.div_ceil(2),
            steps => steps,
        }
    }

    /// The escrow of a member for its work in `round`: the points that cannot vest before the last dispute over that work ends.
    pub(in crate::chain) fn escrow(self, config: &RunConfig, id: &PeerId, round: Round) -> u128 {
        let (rewards, Some(account)) = (&config.rewards, self.0.ledger.get(id)) else {
            return 0;
        };
        let rounds = escrow_rounds(config, round);
        let at_stake = account
            .provisional
            .iter()
            .filter(|grant| rounds.contains(&grant.round.0));
        let points = at_stake.fold(0_u128, |sum, grant| sum.saturating_add(grant.points));
        // A point is a billion operations.
        let tokens = points.saturating_mul(10_u128.pow(9)) / u128::from(rewards.flops_per_token);
        tokens.min(u64::MAX.into())
    }

    /// Whether any other validator can audit this member.
    fn can_audit(self, id: &PeerId) -> bool {
        !self.ids().eq([*id])
    }

    fn budget(self, config: &RunConfig, batch_tokens: u64) -> AuditBudget {
        AuditBudget {
            validators: self.count(),
            steps: self.audit_steps(config),
            batch_tokens,
        }
    }

    /// Lowers the next round's quotas until their audits fit the budget. Drops the members that must wait, and convicted validators.
    pub(in crate::chain) fn limit_quotas(self, config: &RunConfig, quotas: &mut Vec<(PeerId, u64)>) {
        let (chain, round) = (self.0, self.0.agreed.round.next());
        quotas.retain(|(id, _)| !chain.is_convicted(id));
        let audited = quotas.iter().filter(|(id, _)| self.can_audit(id));
        let mut line: Vec<(PeerId, u64, u128)> = audited
            .map(|(id, quota)| (*id, *quota, self.escrow(config, id, round)))
            .collect();
        line.sort_by_cached_key(|(id, _, escrow)| {
            let missed = chain.member(id).map(|member| member.missed_rounds);
            // A key keeps its turn until its first points count as escrow.
            let has_begun = chain
                .member(id)
                .is_some_and(|member| member.worked_in(chain.agreed.round));
            let lot = Hash::derive("murmur/v1/first-batch", [chain.agreed.seed, id.0].as_flattened());
            (
                !Validators::include(chain, id),
                Reverse(*escrow),
                missed,
                !has_begun,
                lot,
            )
        });
        let bids = Vec::from_iter(line.iter().map(|(id, quota, escrow)| Bid {
            quota: *quota,
            escrow: *escrow,
            is_validator: Validators::include(chain, id),
        }));
        let allowed = self.budget(config, chain.batch_tokens(config)).quotas(&bids);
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

    /// Sets the chances for the round that has just become auditable, and forgets those of closed rounds.
    pub(in crate::chain) fn plan_audits(chain: &mut ChainState, config: &RunConfig) {
        let Some((all, last)) = Validators::of(chain).zip(chain.agreed.auditable_rounds.last()) else {
            return;
        };
        let claims = Vec::from_iter(last.work.iter().map(|claim| Exposure {
            tokens: claim.tokens,
            escrow: all.escrow(config, &claim.member, last.round),
            is_audited: all.can_audit(&claim.member),
        }));
        let budget = all.budget(config, chain.charter().batch_tokens(config, last.round));

        let mut plans = chain.ledger.audit_plans().unwrap_or_default();
        plans.retain(|plan| chain.auditable(plan.round).is_some());
        plans.push(AuditPlan {
            round: last.round,
            chances: budget.chances(config.verification.audit_permille, &claims),
            unopened: Vec::new(),
        });
        chain.ledger.set_audit_plans(&plans);
    }

    /// Returns the plan for a round that can still be audited; `None` in a run without validators.
    pub(in crate::chain) fn audit_plan(chain: &ChainState, round: Round) -> Option<AuditPlan> {
        chain.ledger.audit_plans()?.into_iter().find(|plan| plan.round == round)
    }

    /// The number of replays that the draw promises for a round that can still be audited.
    pub fn expected_audits(self, round: &AuditableRound) -> f64 {
        let chances = Self::audit_plan(self.0, round.round).map_or_else(Vec::new, |plan| plan.chances);
        let auditors = |claim: &Claim| round.weights.len() - usize::from(round.can_select(&claim.member));
        let each = round
            .work
            .iter()
            .zip(chances)
            .map(|(claim, chance)| auditors(claim) as f64 * f64::from(chance));
        each.sum::<f64>() / WHOLE as f64
    }
}
