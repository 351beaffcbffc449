//! Keeps a peer from training on a branch that it must expect to yield (R20, R21).
//!
//! Members with at most half of the weight go on by themselves only if they have seen the others crash. They wait in three
//! other cases, unless their user asks them to go on:
//!
//! - **This peer was away**: it has just started, its computer has slept, or it is no member. Its last record may be old
//!   then, and the others may have trained on, or even ended the run, before they went to rest.
//! - **The missing voters have signed off**, and no record could take their votes. They will return with these votes.
//! - **Only newcomers are left**, or a few strangers of an open run. A voter that returns would not take over their work.
//!   If these go on all the same, a member that waits [does not follow them](Absence::expects_loss).
//!
//! A peer that was away also listens for some seconds before it proposes. If the others have gone on because they
//! lacked its votes, it then continues their branch, instead of replacing it with a record of its own.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::chain::ChainState;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::round::peers::Peers;
use crate::types::*;

/// The longest time for which a peer that was away listens for other members.
const LISTENING: Micros = 10 * SECOND;
/// If it hears of another branch, it looks for the other voters for this time. A peer listens that much longer
/// if it has a quorum of its own, or finds no [witness](is_witness).
const SEARCHING: Micros = 20 * SECOND;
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
    /// Whether the user has heard that this peer cannot do that.
    has_warned: bool,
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

    /// Tells the user if this peer is to go on alone, but has no place in the records from which it could.
    pub fn warn_if_forgotten(&mut self, ctx: &Context, peers: &Peers, out: &mut Outbox) {
        let has_searched = self.returned.as_ref().is_some_and(|one| ctx.now >= one.at + SEARCHING);
        let is_stuck = self.goes_on_alone
            && has_searched
            && !ctx.is_finished()
            && ctx.chain.member(&ctx.me()).is_none()
            && !ctx.chain.active().any(|id| peers.is_here(ctx, &id));
        if is_stuck && !std::mem::replace(&mut self.has_warned, true) {
            out.warn("this peer cannot go on alone, because the run's last records do not list it as a member. Ask a member that was online later to start its peer, or export the model and begin a new run from it".to_owned());
        }
    }

    fn is_cautious(&self) -> bool {
        !self.goes_on_alone
    }

    /// Whether this peer still waits for news of the time in which it was away.
    pub fn listens(&self, ctx: &Context, peers: &Peers) -> bool {
        let is_level = |id: PeerId| {
            let is_current = peers.heartbeat(&id).is_some_and(|one| one.slot == ctx.slot());
            id == ctx.me() || (is_current && ctx.now >= self.stale_until() && peers.is_alive(ctx, ctx.now, &id))
        };
        let is_elsewhere = |id: PeerId| {
            peers
                .heartbeat(&id)
                .is_some_and(|one| one.slot.branch != ctx.slot().branch)
        };
        let decides_alone = ctx.voters.quorum(ctx.voters.weight_of(&ctx.me()));
        let has_witness = || {
            ctx.voters
                .iter()
                .any(|(id, _)| is_witness(ctx, peers, &id) == Some(true))
        };
        let searches = || ctx.chain.active().any(is_elsewhere) && (decides_alone || !has_witness());
        let time = || LISTENING + SEARCHING * u64::from(searches());
        let is_fresh = |one: &Return| one.round == ctx.chain.agreed.round && ctx.now < one.at + time();
        self.returned.as_ref().is_some_and(is_fresh) && self.is_cautious() && !ctx.chain.active().all(is_level)
    }

    /// Whether this peer was away, and is not yet a member among a quorum again. Its last record may be old.
    pub fn is_returning(&self) -> bool {
        self.returned.is_some()
    }

    /// Whether this peer has missed a part of the round in progress, and would follow the others' branch.
    pub fn was_away(&self, ctx: &Context) -> bool {
        self.returned
            .as_ref()
            .is_some_and(|one| one.round == ctx.chain.agreed.round)
            && self.is_cautious()
    }

    fn stale_until(&self) -> Micros {
        self.returned.as_ref().map_or(0, |one| one.stale_until)
    }

    /// Whether this peer follows the branch that begins with `start`, even if it could decide the round itself. A liar can
    /// prepare a branch in secret, and show it when a heavy voter restarts. So the branch's first members must be
    /// [known](are_known), and no [witness](is_witness) may be found. A branch with more than a third of the weight has an honest
    /// member, and needs no search if this peer's absence alone has cost the quorum.
    pub fn has_caused(&self, ctx: &Context, peers: &Peers, start: &ChainState) -> bool {
        let voters = &ctx.voters;
        let own = voters.weight_of(&ctx.me());
        let has_searched = self.returned.as_ref().is_some_and(|one| ctx.now >= one.at + SEARCHING);
        // Members without weight could take a run from any group that restarts together, at no cost.
        let has_weight = start.active().any(|id| voters.weight_of(&id) > 0);
        let objects = |id: &PeerId| {
            let told = is_witness(ctx, peers, id).filter(|_| has_weight);
            told.unwrap_or_else(|| !has_searched || peers.is_alive(ctx, ctx.now, id))
        };
        let (mut theirs, mut undecided) = (0, 0);
        for (id, weight) in voters.iter().filter(|(id, _)| *id != ctx.me()) {
            let has_followed = peers
                .heartbeat(&id)
                .is_some_and(|one| one.slot.branch == start.agreed.branch);
            if start.is_active(&id) || has_followed {
                theirs += weight;
            } else if objects(&id) {
                undecided += weight;
            }
        }
        let was_needed = !voters.quorum(voters.total() - own);
        self.was_away(ctx)
            && (was_needed || has_weight)
            && (undecided == 0 || (was_needed && voters.honest(theirs)))
            && are_known(ctx, &Vec::from_iter(start.active()))
    }

    /// Returns the voters for which this peer waits. While there are any, it neither trains nor begins a branch.
    pub fn awaited(&self, ctx: &Context, peers: &Peers, now: Micros) -> Vec<PeerId> {
        if let Some(validators) = ctx.chain.validators().filter(|_| !ctx.is_finished()) {
            return validators.awaited(|id| peers.is_alive(ctx, now, id));
        }
        let was_away = self.returned.is_some() || !ctx.is_member(&ctx.me());
        if !self.is_cautious() || ctx.is_finished() {
            return Vec::new();
        }
        let voters = ctx.voters.iter().map(|(id, _)| id);
        let is_missing = |id: &PeerId| !peers.is_alive(ctx, now, id) && !peers.is_observer(ctx, now, id);
        let mut missing: Vec<PeerId> = voters.filter(is_missing).collect();
        let weight = |id: &PeerId| ctx.voters.weight_of(id);
        let absent: u64 = missing.iter().map(weight).sum();
        let left = missing.iter().filter(|id| self.signed_off.contains_key(id));
        let have_crashed = !was_away && 2 * left.map(weight).sum::<u64>() < absent;
        if 2 * absent < ctx.voters.total() || (have_crashed && are_known(ctx, &survivors(ctx, peers, now))) {
            missing.clear();
        }
        missing
    }

    /// Whether this peer keeps waiting while these `members` go on, because the awaited voters would discard that branch even if
    /// they returned one by one.
    pub fn expects_loss(&self, ctx: &Context, peers: &Peers, members: &[PeerId]) -> bool {
        let voters = &ctx.voters;
        let have_votes = members.iter().any(|id| voters.weight_of(id) > 0);
        let would_discard = |id: &PeerId| !have_votes || voters.quorum(voters.weight_of(id));
        !are_known(ctx, members) && self.awaited(ctx, peers, ctx.now).iter().any(would_discard)
    }

    /// Whether this peer waits for voters that have signed off, or that may have done so during its own break.
    pub fn awaits_rest(&self, ctx: &Context, peers: &Peers, now: Micros) -> bool {
        let may_rest = |id: &PeerId| self.signed_off.contains_key(id) || ctx.chain.members.has_left(&ctx.me());
        self.awaited(ctx, peers, now).iter().any(may_rest)
    }

    /// Whether this peer may sign a statement for a regroup. `is_invited`: another member has signed one, and so says that
    /// it has seen the crash, or was asked to go on.
    pub fn may_regroup(&self, ctx: &Context, peers: &Peers, is_invited: bool) -> bool {
        if !ctx.is_member(&ctx.me()) {
            return !self.is_cautious();
        }
        let accepts = is_invited && !self.expects_loss(ctx, peers, &survivors(ctx, peers, ctx.now));
        !self.listens(ctx, peers) && (accepts || self.awaited(ctx, peers, ctx.now).is_empty())
    }

    /// The size of the collection that grows with messages from other peers. The simulator checks that it stays bounded.
    pub fn load(&self) -> usize {
        self.signed_off.len()
    }
}

/// Whether another member has stayed on this branch without a break, so that an honest regroup would have included it.
/// Returns `None` if its heartbeats do not tell.
fn is_witness(ctx: &Context, peers: &Peers, id: &PeerId) -> Option<bool> {
    let heartbeat = peers
        .heartbeat(id)
        .filter(|_| *id != ctx.me() && peers.is_here(ctx, id))?;
    match heartbeat.slot.round.cmp(&ctx.slot().round) {
        Ordering::Less => None,
        Ordering::Equal => Some(heartbeat.presence? != Presence::Returning),
        Ordering::Greater => Some(true),
    }
}

/// Returns the living members, without those that may have just returned. These wait themselves, and would leave a branch to
/// the newcomers. A member on this branch counts only once its heartbeats show that it has stayed, so not while it catches up.
fn survivors(ctx: &Context, peers: &Peers, now: Micros) -> Vec<PeerId> {
    let is_unproven = |id: &PeerId| peers.is_here(ctx, id) && is_witness(ctx, peers, id) != Some(true);
    let may_have_returned = |id: &PeerId| *id != ctx.me() && (is_unproven(id) || peers.has_stale_heartbeat(ctx, id));
    let mut alive = peers.alive(ctx, now);
    alive.retain(|id| !may_have_returned(id));
    alive
}

/// Whether a voter may take over the work of these members, which nobody has audited for it. They need more than a third of the
/// weight, or one of them must have worked before, and be no stranger of an open run.
fn are_known(ctx: &Context, members: &[PeerId]) -> bool {
    let chain = &ctx.chain;
    let is_known = |id: &PeerId| {
        (chain.is_established(id) || chain.members.trusted_tokens(id) > 0) && !chain.members.is_stranger(id)
    };
    ctx.voters
        .honest(members.iter().map(|id| ctx.voters.weight_of(id)).sum())
        || members.iter().any(is_known)
}
