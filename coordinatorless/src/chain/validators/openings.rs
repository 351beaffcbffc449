//! Every validator fetches the opening of every round, whether it replays that round or not (R47).
//!
//! A cheat thus learns nothing from a request, and cannot hide only the rounds that would convict it. Validators pass openings
//! on to each other. One that has none by the round's [`trace_request_deadline`](crate::chain::audits::trace_request_deadline) reports [`Finding::NotOpened`], which starts no dispute.
//! If more than a third report that, the round is unpaid. Nobody has an excuse, and nobody loses earlier points.

use super::Validators;
use super::budget::ESCROW_AGE;
use crate::chain::checks::open_audits::AuditableRound;
use crate::chain::membership::members::Member;
use crate::chain::outcome::{Loss, Outcome};
use crate::chain::view::RunView;
use crate::types::*;

/// Whether a verdict is a validator's report of a missing opening. It needs no proof of selection.
pub(in crate::chain) fn is_report(run: RunView<'_>, verdict: &Verdict) -> bool {
    run.has_validators && verdict.draw == 0 && verdict.finding == Finding::NotOpened
}

impl Validators {
    /// Counts such a report on a member's work in the round `auditable`.
    pub(in crate::chain) fn count_unopened(
        &mut self,
        run: RunView<'_>,
        auditable: &AuditableRound,
        member: PeerId,
    ) -> Vec<Outcome> {
        let (round, now) = (auditable.round, run.next_round());
        let Some(plan) = self.plans.iter_mut().find(|plan| plan.round == round) else {
            return Vec::new();
        };
        plan.unopened.push(member);
        let reports = plan.unopened.iter().filter(|id| **id == member).count();
        if reports != auditable.weights.len() / 3 + 1 {
            return Vec::new();
        }

        let unpaid = Outcome::Unpaid {
            member,
            round,
            finding: Finding::NotOpened,
            // The hidden points have lowered the rate of audits since they count as escrow, so those rounds go too.
            loss: Loss::RoundAnd(round.0 + ESCROW_AGE..now.0),
        };
        let mut outcomes = vec![unpaid, Outcome::Doubted(member)];
        let has_worked_since = |one: &Member| (round.0..now.0).all(|at| one.worked_in(Round(at)));
        if run.members.get(&member).is_some_and(has_worked_since) {
            let why = "it went on training, but did not open three of its rounds to the validators";
            outcomes.push(Outcome::Strike { member, round, why });
        }
        outcomes
    }
}
