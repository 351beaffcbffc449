//! Finished updates at a sign-off: a leaver stays until others hold its own, and a hand-over waits for those on their way (R30).

use super::contributions::Contributions;
use super::peers::Peers;
use crate::protocol::context::Context;
use crate::types::*;

/// The longest wait for updates. Service managers allow 90 seconds, and a hand-over and the last save must follow.
pub(super) const MAX_DELIVERY: Micros = 55 * SECOND;
/// An exchange is checked once a second, so it counts as going on for this long after the last check.
const CHECKED_WITHIN: Micros = 3 * SECOND / 2;

#[derive(Default)]
pub(super) struct Delivery {
    /// The round in progress, if this peer is leaving and has finished its update.
    finished: Option<Round>,
    /// The round whose record has left that update out.
    omitted: Option<Round>,
    /// The time until which updates of the round in progress are known to be on their way.
    exchanging_until: Micros,
}

impl Delivery {
    pub fn start_round(&mut self, ctx: &Context) {
        let me = ctx.chain.member(&ctx.me());
        let is_omitted = |round: &Round| !me.is_some_and(|me| me.worked_in(*round));
        self.omitted = self.finished.take().filter(is_omitted).or(self.omitted);
        self.exchanging_until = 0;
    }

    /// `expects_updates`: the round is hurried, and updates are about to be finished or to arrive.
    pub fn update(&mut self, ctx: &Context, contributions: &Contributions, expects_updates: bool) {
        if ctx.leaving {
            let own = contributions.commit_of(&ctx.me());
            self.finished = own.filter(|one| one.commit.tokens > 0).map(|one| one.commit.slot.round);
        }
        if expects_updates {
            self.exchanging_until = ctx.now + CHECKED_WITHIN;
        }
    }

    pub fn exchanging_until(&self) -> Micros {
        self.exchanging_until
    }

    /// Whether this peer is leaving, and should stay until more of the others hold its update. Summers do not report their
    /// pieces, so in a round that sums by slice it waits for the record.
    pub fn is_pending(&self, ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> bool {
        if self.finished.is_none() {
            return false;
        }
        let (holding, staying) = holders(ctx, peers, leavers);
        staying > 0 && (ctx.is_sliced() || 3 * holding <= staying)
    }

    /// Returns the round of a finished update that will not count if this peer stops now.
    pub fn lost(&self, ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> Option<Round> {
        let is_only_here = |_: &Round| holders(ctx, peers, leavers).0 == 0;
        self.omitted.or(self.finished.filter(is_only_here))
    }
}

/// Returns the weight of the staying members that hold this peer's update, and that of all that it hears. A member without a vote
/// weighs 1, because it may inherit the votes.
fn holders(ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> (u64, u64) {
    let own = ctx.topology.index_of(&ctx.me());
    let (mut holding, mut staying) = (0, 0);
    for (id, heartbeat) in peers.heartbeats() {
        if id == ctx.me() || leavers.contains(&id) || !ctx.is_member(&id) || !peers.is_here(ctx, &id) {
            continue;
        }
        let weight = ctx.voters.weight_of(&id).max(1);
        staying += weight;
        if heartbeat.slot == ctx.slot() && own.is_some_and(|own| heartbeat.held.contains(own)) {
            holding += weight;
        }
    }
    (holding, staying)
}
