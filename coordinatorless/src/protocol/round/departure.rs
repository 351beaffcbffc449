//! The last round of a member that leaves a run with validators.
//!
//! A round is paid only if its member opens it to the validators, which ask after the record (R47). So a leaver stays for that
//! record, and then for their requests. If it stops before the record, its update is *withdrawn*: the record leaves the update out,
//! so no opening is missing. A member that returns within the round sends the same update again. One that goes to rest stands by
//! with its update, if it may use the network.

use super::contributions::Contributions;
use super::peers::Peers;
use crate::chain::audits::trace_request_deadline;
use crate::protocol::context::Context;
use crate::types::*;

/// The time that validators get to ask for an opening after its record, and after their last request.
pub(crate) const ASKING_TIME: Micros = 5 * SECOND;
/// A leaver stops waiting for the record if it has heard no quorum for this long.
const QUORUM_GRACE: Micros = 10 * SECOND;

/// A finished round that earns nothing if its member stops now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnopenedRound {
    pub round: Round,
    /// The time until the round's deadline. `None` once a record has counted the work.
    pub deadline_in: Option<Micros>,
}

/// Returns the round in progress, if this peer leaves a run with validators and has sent an update for that round.
pub(in crate::protocol) fn uncounted_round(ctx: &Context, contributions: &Contributions) -> Option<Round> {
    let own = contributions.commit_of(&ctx.me()).filter(|one| one.commit.tokens > 0)?;
    (ctx.leaving && ctx.chain.has_validators()).then_some(own.commit.slot.round)
}

/// Returns the round for which this leaving peer should stay. `is_fetched`: validators are fetching an opening from it.
pub(in crate::protocol) fn unopened_round(
    ctx: &Context,
    (peers, contributions): (&Peers, &Contributions),
    now: Micros,
    is_fetched: bool,
) -> Option<UnopenedRound> {
    let (validators, me) = (ctx.chain.validators().filter(|_| ctx.leaving)?, ctx.me());
    let is_heard = |id: &PeerId| peers.heard_within(ctx, now, id, QUORUM_GRACE) || peers.is_alive(ctx, now, id);
    if let Some(round) = uncounted_round(ctx, contributions).filter(|_| validators.awaited(is_heard).is_empty()) {
        return Some(UnopenedRound {
            round,
            deadline_in: Some(ctx.deadline.at().saturating_sub(now)),
        });
    }
    let (round, _) = *ctx.chain.member(&me)?.work.last()?;
    let tip = ctx.chain.agreed.round;
    let has_auditors =
        validators.ids().any(|id| id != me) && tip <= trace_request_deadline(&ctx.config.verification, round);
    let is_fresh = round == tip && now < ctx.round_began + ASKING_TIME;
    (has_auditors && (is_fresh || is_fetched)).then_some(UnopenedRound {
        round,
        deadline_in: None,
    })
}

/// Whether a member has signed off in this round and has gone, so that the record should leave its update out.
pub(in crate::protocol) fn has_withdrawn(ctx: &Context, peers: &Peers, id: &PeerId) -> bool {
    peers.has_signed_off(id) && ctx.chain.has_validators() && !ctx.is_idle() && !peers.is_alive(ctx, ctx.now, id)
}
