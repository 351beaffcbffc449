//! Keeps a peer from training on a branch that it must expect to yield (R20, R21).
//!
//! Members with at most half of the weight go on by themselves only if they have seen the others crash. They wait in two
//! other cases, unless their user asks them to go on:
//!
//! - **This peer was away**: it has just started, its computer has slept, or it is no member. Its last record may be old
//!   then, and the others may have trained on, or even ended the run, before they went to rest.
//! - **The missing voters have signed off**, and no record could take their votes. They will return with these votes.
//!
//! A peer that was away also listens for some seconds before it proposes. If the others have gone on because they
//! lacked its votes, it then continues their branch, instead of replacing it with a record of its own.

use std::collections::BTreeMap;

use crate::chain::ChainState;
use crate::protocol::context::Context;
use crate::protocol::round::peers::Peers;
use crate::types::*;

/// The longest time for which a peer that was away listens for other members.
const LISTENING: Micros = 10 * SECOND;
/// Within this time, a member that has stopped no longer counts as alive.
const FADING: Micros = 5 * SECOND;

/// This peer's return to the run.
struct Return {
    at: Micros,
    /// The last decided round at that time, or the last one that this peer has missed.
    round: Round,
    /// Until this time, members may seem alive because of messages from before this peer's sleep.
    stale_until: Micros,
}

#[derive(Default)]
pub(in crate::protocol) struct Absence {
    /// Whether the user has asked this peer to go on without the others.
    pub goes_on_alone: bool,
    /// `None` once this peer is a member among a quorum again.
    returned: Option<Return>,
    /// The members that have asked to leave, each with the time of its last request.
    signed_off: BTreeMap<PeerId, Micros>,
}

impl Absence {
    /// Notes that this peer has started, or has woken if it `has_slept`.
    pub fn on_return(&mut self, ctx: &Context, has_slept: bool) {
        self.returned = Some(Return {
            at: ctx.now,
            round: ctx.chain.agreed.round,
            stale_until: ctx.now + FADING * u64::from(has_slept),
        });
    }

    /// Notes that this peer has got a record from another one. It is still returning if it has decided none itself.
    pub fn on_caught_up(&mut self, ctx: &Context) {
        let round = ctx.chain.agreed.round;
        if let Some(one) = self.returned.as_mut().filter(|one| one.round.next() == round) {
            one.round = round;
        }
    }

    pub fn on_leavers(&mut self, ctx: &Context, leavers: impl IntoIterator<Item = PeerId>) {
        self.signed_off.extend(leavers.into_iter().map(|id| (id, ctx.now)));
    }

    /// Forgets the absences that are over. Called once a second.
    pub fn tick(&mut self, ctx: &Context, peers: &Peers) {
        let is_back = |id: &PeerId, left: Micros| ctx.now > left + FADING && peers.is_alive(ctx, ctx.now, id);
        self.signed_off.retain(|id, at| ctx.is_member(id) && !is_back(id, *at));
        let has_settled = |one: &Return| ctx.now >= one.stale_until && !self.listens(ctx, peers);
        if self.returned.as_ref().is_some_and(has_settled) && ctx.is_member(&ctx.me()) && peers.has_quorum(ctx) {
            self.returned = None;
        }
    }

    fn is_cautious(&self, ctx: &Context) -> bool {
        ctx.rules().waits_for_absent() && !self.goes_on_alone
    }

    /// Whether this peer still waits for news of the time in which it was away.
    pub fn listens(&self, ctx: &Context, peers: &Peers) -> bool {
        let is_level = |id: PeerId| {
            let is_current = peers.heartbeat(&id).is_some_and(|one| one.slot == ctx.slot());
            id == ctx.me() || (is_current && ctx.now >= self.stale_until() && peers.is_alive(ctx, ctx.now, &id))
        };
        let is_fresh = |one: &Return| ctx.now < one.at + LISTENING && one.round == ctx.chain.agreed.round;
        self.returned.as_ref().is_some_and(is_fresh) && self.is_cautious(ctx) && !ctx.chain.active().all(is_level)
    }

    fn stale_until(&self) -> Micros {
        self.returned.as_ref().map_or(0, |one| one.stale_until)
    }

    /// Whether this peer follows the branch that begins with `start`, even if it could decide the round itself. Its own
    /// absence must have cost the quorum, and the branch must not be a liar's alone ([`is_credible`]). Nobody has audited
    /// such a branch for this peer, so one of its members must have worked before, and be no stranger of an open run.
    pub fn has_caused(&self, ctx: &Context, start: &ChainState) -> bool {
        let (fork, voters) = (&ctx.chain, &ctx.voters);
        let was_away = self.returned.as_ref().is_some_and(|one| one.round == fork.agreed.round);
        let own = voters.weight_of(&ctx.me());
        let theirs: u64 = start.active().map(|id| voters.weight_of(&id)).sum();
        let is_known = |id: PeerId| fork.is_established(&id) || fork.trusted_tokens(&id) > 0;
        was_away
            && self.is_cautious(ctx)
            && !voters.quorum(voters.total() - own)
            && is_credible(own, theirs, voters.total())
            && start.active().any(|id| is_known(id) && !fork.is_stranger(&id))
    }

    /// Returns the voters for which this peer waits. While there are any, it neither trains nor begins a branch.
    pub fn awaited(&self, ctx: &Context, peers: &Peers, now: Micros) -> Vec<PeerId> {
        let was_away = self.returned.is_some() || !ctx.is_member(&ctx.me());
        if !self.is_cautious(ctx) || ctx.is_finished() || (!was_away && self.signed_off.is_empty()) {
            return Vec::new();
        }
        let voters = ctx.voters.iter().map(|(id, _)| id);
        let mut missing: Vec<PeerId> = voters.filter(|id| !peers.is_alive(ctx, now, id)).collect();
        let weight = |id: &PeerId| ctx.voters.weight_of(id);
        let absent: u64 = missing.iter().map(weight).sum();
        let left = missing.iter().filter(|id| self.signed_off.contains_key(id));
        let have_crashed = !was_away && 2 * left.map(weight).sum::<u64>() < absent;
        if 2 * absent < ctx.voters.total() || have_crashed {
            missing.clear();
        }
        missing
    }

    /// Whether this peer may sign a statement for a regroup. `is_invited`: another member has signed one, and so says that
    /// it has seen the crash, or was asked to go on.
    pub fn may_regroup(&self, ctx: &Context, peers: &Peers, is_invited: bool) -> bool {
        if !ctx.is_member(&ctx.me()) {
            return !self.is_cautious(ctx);
        }
        !self.listens(ctx, peers) && (is_invited || self.awaited(ctx, peers, ctx.now).is_empty())
    }

    /// The size of the collection that grows with messages from other peers. The simulator checks that it stays bounded.
    pub fn load(&self) -> usize {
        self.signed_off.len()
    }
}

/// Whether a branch with the weight `theirs` has an honest member, if any other voter is honest. A liar can prepare a branch in
/// secret, and show it when a heavy voter restarts.
fn is_credible(own: u64, theirs: u64, total: u64) -> bool {
    3 * theirs > total || own + theirs >= total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_branch_needs_more_than_a_third_of_the_votes_or_all_the_others() {
        let cases = [(60, 20), (40, 30), (40, 34), (70, 30), (100, 0)];
        let found = cases.map(|(own, theirs)| is_credible(own, theirs, 100));
        assert_eq!(found, [false, false, true, true, true]);
    }
}
