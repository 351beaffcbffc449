//! Passes large proposals from voter to voter (R10), so that no line carries more than a few copies.
//!
//! - **Tree.** The view's proposer is the root. The other voters follow in the order of proposers, which is drawn by weight,
//!   and members without a vote come last. Each sends the view's first proposal to its children, once, and also to the
//!   children of those that it does not hear.
//! - **Requests.** A vote for a record shows that its voter has the proposal, and votes are repeated. A member that lacks
//!   the proposal [`PATIENCE`] after the first such vote asks one voter after another. The proposer votes too, so this works
//!   even if nobody has passed the proposal on.
//! - **Answers** take at most half of a home line. The member that has got the fewest comes first, so a liar that asks again
//!   and again delays an honest member by one answer at most.
//!
//! A proposal keeps its proposer's signature, so a liar in the tree can only withhold it. Small proposals go to all members
//! directly, and are repeated like votes.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::peers::Peers;
use crate::agreement::Agreement;
use crate::protocol::context::{Context, FULL_MESH_LIMIT, Outbox};
use crate::protocol::event::Effect;
use crate::types::*;
use crate::wire::{Body, Signed};

/// The bytes that a peer may send at once for one proposal: a tenth of a second at 20 Mbit/s. A proposal is large if its
/// copies for all members take more.
const BURST_BYTES: usize = 250_000;
/// The least number of children in the tree. 128 members then have four levels below the proposer.
const CHILDREN: usize = 4;
/// How long a member waits for the tree. At 20 Mbit/s, it delivers 100 kB to 128 members in this time.
const PATIENCE: Micros = SECOND;
/// The time between two requests of a member.
const REQUEST_PAUSE: Micros = SECOND / 3;
/// The most bytes a second for answers: half of a line of 20 Mbit/s.
const ANSWER_RATE: u64 = 1_250_000;

/// The number of voters to which a voter sends the precommits of others, if the run has more than twice as many.
const DRAWN_RECEIVERS: usize = 8;

/// A proposal of the round in progress: its view, and its record's hash.
type Wanted = (View, Hash);

/// A voter that has voted for a record, and so should have its proposal.
struct Holder {
    proposal: Wanted,
    /// The arrival of the first vote for this proposal, from any voter.
    since: Micros,
    /// The number of this peer's requests to the voter in this round.
    asked: u32,
}

/// This peer's part in passing on the proposals of one round.
#[derive(Default)]
pub(in crate::protocol) struct Forwarding {
    /// The members that need proposals, in the tree's order for view 0.
    order: OnceCell<Vec<PeerId>>,
    /// The views whose proposal this peer has passed on.
    passed: BTreeSet<View>,
    /// Each voter's latest vote for a record.
    holders: BTreeMap<PeerId, Holder>,
    next_request: Micros,
    /// The requests that wait for an answer, one for each member.
    waiting: BTreeMap<PeerId, Wanted>,
    /// The number of answers that each member has got.
    answered: BTreeMap<PeerId, u32>,
    next_answer: Micros,
}

/// Returns the receivers of another voter's precommit; `None` if the message goes to all.
///
/// A voter that enters a view sends the precommits that ended the last one, and does so again while it waits. For all of 128
/// voters that would take 2 MB. The receivers are drawn anew each time, so every voter is reached in the end.
pub(in crate::protocol) fn drawn_receivers(ctx: &Context, message: &Signed) -> Option<Arc<[PeerId]>> {
    let (me, voters) = (ctx.me(), ctx.voters.len());
    let is_precommit = matches!(&message.body, Body::Vote(vote) if vote.kind == VoteKind::Precommit);
    (is_precommit && message.signer != me && voters > 2 * DRAWN_RECEIVERS).then(|| {
        let first = number(&[&me.0[..], &ctx.now.to_le_bytes()].concat()) % voters as u64;
        let ring = ctx.voters.iter().chain(ctx.voters.iter()).skip(first as usize);
        let others = ring.map(|(id, _)| id).filter(|id| *id != me);
        others.take(DRAWN_RECEIVERS).collect()
    })
}

impl Forwarding {
    /// Whether a message is a proposal that travels along the tree.
    pub fn carries(&self, ctx: &Context, message: &Signed) -> bool {
        let all_copies = || message.body.payload().len() * self.order(ctx).len().saturating_sub(1);
        matches!(message.body, Body::Proposal(_)) && all_copies() > BURST_BYTES
    }

    fn order(&self, ctx: &Context) -> &[PeerId] {
        self.order.get_or_init(|| {
            let voters = ctx.voters.proposers(ctx.height().1).map(|voter| voter.id);
            // In a large run, members without a vote fetch the decided record.
            let listens = |id: &PeerId| ctx.topology.len() <= FULL_MESH_LIMIT && ctx.voters.weight_of(id) == 0;
            voters.chain(ctx.chain.active().filter(listens)).collect()
        })
    }

    /// Sends a large proposal to this peer's children.
    pub fn pass_on(&mut self, ctx: &Context, peers: &Peers, message: &Signed, out: &mut Outbox) {
        let (view, bytes) = (message.body.slot().view, message.body.payload().len());
        self.passed.insert(view);
        let (mut order, voters) = (self.order(ctx).to_vec(), ctx.voters.len());
        order[..voters].rotate_left(view as usize % voters.max(1));
        let count = CHILDREN.max(BURST_BYTES / bytes);
        let children = |parent: usize| parent * count + 1..(parent * count + count + 1).min(order.len());
        let own = order.iter().position(|id| *id == ctx.me());
        let mut receivers: Vec<usize> = own.into_iter().flat_map(children).collect();
        let is_alive = |at: &usize| peers.is_alive(ctx, ctx.now, &order[*at]);
        let mut absent: Vec<usize> = receivers.iter().copied().filter(|at| !is_alive(at)).collect();
        while let Some(parent) = absent.pop() {
            receivers.extend(children(parent).filter(is_alive));
            absent.extend(children(parent).filter(|at| !is_alive(at)));
        }
        for id in receivers.into_iter().map(|at| order[at]) {
            // A child that has voted has asked another voter for the proposal.
            if self.holders.get(&id).is_none_or(|holder| holder.proposal.0 != view) {
                self.send(ctx, id, message.clone(), bytes, out);
            }
        }
    }

    fn send(&mut self, ctx: &Context, to: PeerId, message: Signed, bytes: usize, out: &mut Outbox) {
        self.next_answer = self.next_answer.max(ctx.now) + bytes as u64 * SECOND / ANSWER_RATE;
        out.push(Effect::Send(to, message));
    }

    /// Notes that a voter has the proposal for which it votes.
    pub fn on_vote(&mut self, ctx: &Context, voter: PeerId, vote: &Vote) {
        let is_current = Slot { view: 0, ..vote.slot } == ctx.slot();
        let counts = is_current && ctx.voters.weight_of(&voter) > 0;
        let Some(record) = vote.record.filter(|_| counts && voter != ctx.me()) else {
            return;
        };
        let (proposal, before) = ((vote.slot.view, record), self.holders.get(&voter));
        if before.is_some_and(|before| before.proposal.0 >= proposal.0) {
            return;
        }
        let first = self.holders.values().find(|holder| holder.proposal == proposal);
        let holder = Holder {
            proposal,
            since: first.map_or(ctx.now, |first| first.since),
            asked: before.map_or(0, |before| before.asked),
        };
        self.holders.insert(voter, holder);
        if self.waiting.get(&voter) == Some(&proposal) {
            self.waiting.remove(&voter);
        }
    }

    /// Keeps a member's request for a proposal that this peer has.
    pub fn on_request(&mut self, ctx: &Context, agreement: &Agreement, member: PeerId, (slot, record): (Slot, Hash)) {
        let is_current = Slot { view: 0, ..slot } == ctx.slot();
        if is_current && agreement.has_proposal(slot.view, record) && self.order(ctx).contains(&member) {
            self.waiting.insert(member, (slot.view, record));
        }
    }

    /// Passes on new proposals, and sends the request and the answer that are due. Heartbeats and votes arrive so often
    /// that this needs no timer.
    pub fn proceed(&mut self, ctx: &Context, peers: &Peers, agreement: &Agreement, out: &mut Outbox) {
        for (view, record) in agreement.received_proposals() {
            if self.passed.insert(view)
                && let Some(message) = agreement.proposal(view, record)
                && self.carries(ctx, &message)
            {
                self.pass_on(ctx, peers, &message, out);
            }
        }
        if ctx.now >= self.next_request && !self.holders.is_empty() {
            self.ask(ctx, agreement, out);
        }
        if ctx.now >= self.next_answer {
            self.answer(ctx, agreement, out);
        }
    }

    fn ask(&mut self, ctx: &Context, agreement: &Agreement, out: &mut Outbox) {
        self.next_request = ctx.now + REQUEST_PAUSE;
        let is_due = |holder: &Holder| {
            let (view, record) = holder.proposal;
            holder.since + PATIENCE <= ctx.now && agreement.wants_proposal(view, record)
        };
        let due = self.holders.iter_mut().filter(|(_, holder)| is_due(holder));
        let next = due.min_by_key(|(id, holder)| (holder.asked, distance(ctx, id)));
        if let Some((id, holder)) = next.filter(|_| ctx.is_member(&ctx.me())) {
            holder.asked += 1;
            let (view, record) = holder.proposal;
            let slot = Slot { view, ..ctx.slot() };
            let message = ctx.keys.sign(&Body::Request(ProposalRequest { slot, record }));
            out.push(Effect::Send(*id, message));
        }
    }

    fn answer(&mut self, ctx: &Context, agreement: &Agreement, out: &mut Outbox) {
        let turn = |id: &PeerId| (self.answered.get(id).copied(), distance(ctx, id));
        let next = self.waiting.keys().copied().min_by_key(turn);
        let Some((id, (view, record))) = next.and_then(|id| self.waiting.remove_entry(&id)) else {
            return;
        };
        *self.answered.entry(id).or_default() += 1;
        if let Some(message) = agreement.proposal(view, record) {
            let bytes = message.body.payload().len();
            self.send(ctx, id, message, bytes, out);
        }
    }

    /// The size of the collections that grow with messages from other peers.
    pub fn load(&self) -> usize {
        self.holders.len() + self.waiting.len() + self.answered.len()
    }
}

/// A number that the round's seed draws for this peer and another one, divided by the other's weight. Both draw the same
/// number, so the voter that a member asks first is one that serves it early. Liars gain little by using many keys.
fn distance(ctx: &Context, other: &PeerId) -> u64 {
    let (me, seed) = (ctx.me(), ctx.chain.agreed.seed);
    let drawn = number([seed, me.min(*other).0, me.max(*other).0].as_flattened());
    drawn.checked_div(ctx.voters.weight_of(other)).unwrap_or(u64::MAX)
}

/// Hashes bytes to a number.
fn number(bytes: &[u8]) -> u64 {
    Hash::of(bytes)
        .0
        .first_chunk()
        .map_or(0, |head| u64::from_le_bytes(*head))
}
