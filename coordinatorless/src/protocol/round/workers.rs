//! How a round with validators waits for the members that train (R44). These have no votes, so their batches stand in for weight.
//!
//! The proposer waits for every living member with batches, up to the deadline. A voter waits as long before it accepts a record
//! that leaves one of them out, so a lying proposer gains nothing by haste.
//!
//! Validators have fast lines, and decide a record before the members have its update, so members begin late. The deadline
//! therefore adds the [`exchange_time`] on the planned line, which holds however fast all other members are. If members with a
//! third of the batches are slower still, the deadline stays ahead of them by half of their delay. It follows them only for up to
//! [`MOST`] times `collect_secs` beyond that time, since cheats may have any share of the batches.

use super::contributions::CHANCES;
use super::peers::Peers;
use crate::chain::sums::seats::SUMMERS;
use crate::protocol::context::Context;
use crate::types::*;

const MOST: u64 = 2;
/// The upload rate of a home line in Mbit/s, for runs that set no `line_mbit`.
const HOME_LINE_MBIT: f64 = 20.0;

/// The time that a member with the planned line needs besides its training; 0 in a run without validators.
///
/// Members pass the last record's update on to each other, so each uploads it about once. Then a member sends its own contribution to
/// the summers, or to as many validators. Every blob counts with the largest size that the run allows, because a cheat can declare less.
pub(in crate::protocol) fn exchange_time(ctx: &Context) -> Micros {
    if !ctx.chain.has_validators() {
        return 0;
    }
    let (charter, round) = (&ctx.chain.charter, ctx.chain.agreed.round);
    let blobs = ctx
        .history
        .get(&round)
        .map_or(0, |(_, last)| last.record.update().len());
    let update = blobs as f64 * charter.max_blob_bytes(&ctx.config, round) as f64;
    let own = charter.max_contribution_bytes(&ctx.config, round.next()) as f64;
    let mbit = match ctx.settings.scale.line_mbit {
        0.0 => HOME_LINE_MBIT,
        mbit => mbit.max(1.0),
    };
    micros((update + SUMMERS as f64 * own) / (mbit * 125_000.0))
}

/// Whether a round waits for this member until its deadline, if the member is alive and has batches.
pub(in crate::protocol) fn is_awaited(ctx: &Context, id: &PeerId) -> bool {
    if !ctx.chain.has_validators() {
        return ctx.chain.members.is_steady(id, ctx.chain.agreed.round);
    }
    ctx.chain.is_validator(id) || ctx.chain.member(id).is_some_and(|one| one.missed_rounds < CHANCES)
}

/// The awaited members that are alive, and not `is_done`.
fn missing<'a>(
    ctx: &'a Context,
    peers: &'a Peers,
    is_done: impl Fn(&PeerId) -> bool + 'a,
) -> impl Iterator<Item = &'a PeerId> {
    let working = ctx.assignment.members.iter().map(|(id, _)| id);
    working.filter(move |id| {
        !is_done(id) && is_awaited(ctx, id) && !peers.is_server(id) && peers.is_alive(ctx, ctx.now, id)
    })
}

/// Whether a record leaves out a member for which an honest proposer would wait.
pub(in crate::protocol) fn are_left_out(ctx: &Context, peers: &Peers, record: &Record) -> bool {
    let is_named = |id: &PeerId| record.contributions.binary_search_by_key(id, |one| one.member).is_ok();
    ctx.chain.has_validators() && missing(ctx, peers, is_named).next().is_some()
}

/// Whether the deadline should move, because members with more than a third of the batches have not delivered in `train_secs`.
pub(in crate::protocol) fn are_late(ctx: &Context, peers: &Peers, has_delivered: impl Fn(&PeerId) -> bool) -> bool {
    let timing = &ctx.settings.timing;
    let overtime = micros(timing.train_secs)..exchange_time(ctx) + MOST * micros(timing.collect_secs);
    if !ctx.chain.has_validators() || ctx.is_idle() || !overtime.contains(&ctx.now.saturating_sub(ctx.round_began)) {
        return false;
    }
    let quota = |id: &PeerId| ctx.assignment.quota(id);
    let all: u64 = ctx.assignment.members.iter().map(|(id, _)| quota(id)).sum();
    3 * missing(ctx, peers, has_delivered).map(quota).sum::<u64>() > all
}
