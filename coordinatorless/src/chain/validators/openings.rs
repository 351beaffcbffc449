//! Every validator fetches the opening of every round, whether it replays that round or not (R56).
//!
//! A cheat thus learns nothing from a request, and cannot hide only the rounds that would convict it. Validators pass openings
//! on to each other. One that has none by the round's [`Validators::opening_deadline`] reports [`Finding::NotOpened`], which starts no dispute.
//! If more than a third report that, the round is unpaid. Nobody has an excuse, and nobody loses earlier points.

use super::Validators;
use super::budget::ESCROW_AGE;
use crate::chain::checks::audits::{strike, trace_request_deadline};
use crate::chain::membership::members::Member;
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::notice::Notice;
use crate::types::*;

impl Validators<'_> {
    /// The round after whose record a validator gives up on the openings of `round`. Later replays might miss their verdicts.
    pub(crate) fn opening_deadline(config: &RunConfig, round: Round) -> Round {
        trace_request_deadline(&config.verification, round)
    }

    /// Whether a verdict is a validator's report of a missing opening. It needs no proof of selection.
    pub(in crate::chain) fn reports_opening(chain: &ChainState, verdict: &Verdict) -> bool {
        Self::exist(chain) && verdict.draw == 0 && verdict.finding == Finding::NotOpened
    }

    /// Counts such a report in the record of round `now`.
    pub(in crate::chain) fn count_unopened(
        chain: &mut ChainState,
        config: &RunConfig,
        verdict: &Verdict,
        now: Round,
        notices: &mut Vec<Notice>,
    ) {
        let (round, member) = (verdict.slot.round, verdict.member);
        let mut plans = chain.ledger.audit_plans().unwrap_or_default();
        let plan = plans.iter_mut().find(|plan| plan.round == round);
        let Some((plan, auditable)) = plan.zip(chain.auditable(round)) else {
            return;
        };
        plan.unopened.push(member);
        let reports = plan.unopened.iter().filter(|id| **id == member).count();
        let is_decisive = reports == auditable.weights.len() / 3 + 1;
        chain.ledger.set_audit_plans(&plans);
        if !is_decisive {
            return;
        }

        // The hidden points have lowered the rate of audits since they count as escrow, so those rounds go too.
        let unpaid = std::iter::once(round.0).chain(round.0 + ESCROW_AGE..now.0);
        notices.push(Notice::Unpaid {
            member,
            points: unpaid.map(|at| chain.ledger.void(member, Round(at))).sum(),
            round,
            finding: Finding::NotOpened,
        });
        chain.doubt(&member, now);
        let has_worked_since = |one: &Member| (round.0..now.0).all(|at| one.worked_in(Round(at)));
        if chain.member(&member).is_some_and(has_worked_since) {
            let why = "it went on training, but did not open three of its rounds to the validators";
            strike(chain, config, now, member, round, why, notices);
        }
    }
}
