//! Work that stays unclear is not paid (R48).
//!
//! A member that saves a part of its work can come out too far from a replay for a match, and too near for a conviction. So can an
//! honest one, but seldom twice in a row. A validator therefore reports [`Finding::Unclear`] only if
//! its last audit of the same member was unclear too (`protocol::checks::audits`). The report starts a dispute, in which the other
//! validators vote by the same rule.
//!
//! If more than a third agree, the member loses the pay of the rounds that one audit stands for: 50 rounds, if one in 50 is audited.
//! So a member that is always unclear loses most of its pay. It gets no strike, and neither does a refuted accuser, because honest
//! machines differ here. The dispute stays open while further votes could convict, so a liar cannot turn a ban into this penalty.
//!
//! **Limit.** A lying validator can make the others replay all the rounds for which it is drawn, which doubles their audits.

use super::Validators;
use super::budget::{Exposure, WHOLE};
use super::escrow::escrow;
use crate::chain::checks::open_audits::Dispute;
use crate::chain::view::RunView;
use crate::types::Finding;

/// Whether the next record may report unclear work.
pub(crate) fn is_penalized(run: RunView<'_>) -> bool {
    run.has_validators && run.settings().steering.penalize_unclear
}

impl Validators {
    /// Whether this dispute ends as unclear with the next record.
    pub(super) fn is_unclear(&self, run: RunView<'_>, open: &Dispute) -> bool {
        let votes = |finding| {
            let all = open.votes.iter();
            all.filter(|(id, found)| *found == finding && run.is_validator(id))
                .count()
        };
        let awaited = self.ids().filter(|id| open.awaits_vote_of(id)).count();
        let needed = (self.count() / 3 + 1).max(2).min(self.count());
        let expires = open.since.0 + run.config.verification.verdict_rounds <= run.next_round().0;
        votes(Finding::Unclear) >= needed && (expires || votes(Finding::Mismatch) + awaited < needed)
    }

    /// The tokens that the audit behind this dispute stands for: those of the claim, divided by its expected audits.
    pub(in crate::chain) fn tokens_per_audit(&self, run: RunView<'_>, open: &Dispute) -> u64 {
        let claim = Exposure {
            tokens: open.claim.tokens,
            escrow: escrow(run, &open.member, open.round),
            is_audited: true,
        };
        let least = self.budget(run, run.batch_tokens()).chances(0, &[claim]);
        // The round's claims may be gone, but no member's chance is below the lowest of its plan.
        let plan = self.plans.iter().find(|plan| plan.round == open.round);
        let lowest = plan.and_then(|plan| plan.chances.iter().min());
        let chance = lowest.map_or(WHOLE, |lowest| least.iter().fold(*lowest, |a, b| a.max(*b)).into());
        let auditors = self.count() - usize::from(run.is_validator(&open.member));
        let tokens = u128::from(claim.tokens) * WHOLE / (chance * auditors as u128).max(1);
        u64::try_from(tokens).unwrap_or(u64::MAX)
    }
}
