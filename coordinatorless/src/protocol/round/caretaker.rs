//! Chooses the serving peer that keeps the votes when the last worker signs off (R30).
//!
//! The caretaker confirms with a record of its own, which it can propose only once it has the model. The leaver stays until
//! then, because it may have the only copy of the last updates.

use super::peers::Peers;
use crate::chain::friends::caretaker;
use crate::protocol::context::Context;
use crate::types::*;

/// Returns the serving member that has been there longest, among those that are in this round and stay.
pub(super) fn candidate(ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> Option<PeerId> {
    if !!ctx.chain.has_validators() || ctx.is_idle() {
        return None;
    }
    let current = peers.current(ctx).map(|(id, _)| id).filter(|id| *id != ctx.me());
    let others = current.filter(|id| peers.is_server(id) && peers.is_here(ctx, id));
    let servers = others.chain(ctx.is_server.then(|| ctx.me()));
    let staying = servers.filter(|id| ctx.is_member(id) && !leavers.contains(id));
    staying.min_by_key(|id| (ctx.chain.member(id).map(|member| member.joined), *id))
}

/// Whether this peer has the last votes, and a living member may turn out to serve. Only a heartbeat of this round tells, and
/// short rounds can outrun them all.
pub(super) fn may_appear(ctx: &Context, peers: &Peers) -> bool {
    let (chain, me) = (&ctx.chain, ctx.me());
    let is_current = |id: &PeerId| peers.heartbeat(id).is_some_and(|one| one.slot == ctx.slot());
    let is_unknown = |id: PeerId| id != me && peers.is_here(ctx, &id) && !is_current(&id);
    !chain.has_validators() && chain.deciders(&ctx.config).holds_last_votes(&me) && chain.active().any(is_unknown)
}

/// Returns the entry that names a caretaker, if a record with these changes of `membership` needs one.
pub(in crate::protocol) fn entry(ctx: &Context, peers: &Peers, membership: &[Change]) -> Option<Change> {
    let changing: Vec<PeerId> = membership.iter().filter_map(Change::member).collect();
    let is_needed = caretaker::is_needed(ctx.view(), &Vec::from_iter(membership));
    let id = is_needed.then(|| candidate(ctx, peers, &changing))??;
    Some(Change::Caretaker(id))
}

/// Returns the caretaker that the last record has named.
pub(in crate::protocol) fn unconfirmed(ctx: &Context) -> Option<PeerId> {
    let (_, last) = ctx.history.get(&ctx.chain.agreed.round)?;
    last.record.caretaker()
}
