//! This peer's work as a summer in the round in progress (R35): it fetches its slices of every contribution, and waits for them
//! as the proposer of a small run waits for whole ones (R10).
//!
//! A sum lists only members whose commits are available, because the proposer must put these into the record.

use std::collections::BTreeMap;

use super::jobs::Job;
use super::sums::{Seat, Sums};
use crate::chain::slices::Sum;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::round::contributions::{Contributions, complete_at};
use crate::protocol::round::deadline::Deadline;
use crate::protocol::round::departure::has_withdrawn;
use crate::protocol::round::peers::Peers;
use crate::protocol::round::workers;
use crate::types::*;
use crate::wire::Canonical;

/// A seat of this peer whose sum it has not ordered yet.
struct OpenSeat {
    seat: Seat,
    /// For each member, when its piece arrived, and whether it decodes.
    pieces: BTreeMap<PeerId, (Micros, bool)>,
}

#[derive(Default)]
pub(in crate::protocol) struct Summing {
    /// Sorted by rank, so that the pieces of first sums are fetched first.
    seats: Vec<OpenSeat>,
    /// The end of the wait for pieces.
    deadline: Deadline,
}

impl Summing {
    pub fn new(ctx: &Context) -> Self {
        let own = |slice: usize| {
            let (seat, pieces) = ((slice, ctx.seats.rank(slice, &ctx.me())?), BTreeMap::new());
            (!ctx.observing && !ctx.is_finished()).then_some(OpenSeat { seat, pieces })
        };
        let mut seats: Vec<OpenSeat> = (0..ctx.seats.slices()).filter_map(own).collect();
        seats.sort_by_key(|one| one.seat.1);
        let deadline = Deadline::new(&ctx.settings.timing, ctx.now).delayed(workers::exchange_time(ctx));
        Self { seats, deadline }
    }

    /// Requests this peer's missing pieces of a contribution. Commits count only once the model is known.
    pub fn fetch(&self, ctx: &Context, one: &Contribution, out: &mut Outbox) {
        let missing = self.seats.iter().filter(|seat| !seat.pieces.contains_key(&one.member));
        let missing = missing.map(|one| (one.seat.0, ctx.seats.of(one.seat.0).to_vec()));
        let missing: Vec<_> = missing.collect();
        if !missing.is_empty() && ctx.model == Some(one.commit.model_root) {
            out.order(Job::Fetch(Box::new(one.clone()), missing));
        }
    }

    pub fn on_fetched(&mut self, ctx: &Context, member: PeerId, pieces: &[(usize, bool)], out: &mut Outbox) {
        for (slice, decodes) in pieces {
            if let Some(own) = self.seats.iter_mut().find(|one| one.seat.0 == *slice) {
                own.pieces.entry(member).or_insert((ctx.now, *decodes));
            }
        }
        if pieces.iter().any(|(_, decodes)| !decodes) {
            out.reject(member, "contribution", "a piece does not decode");
        }
    }

    /// Lets the wait for pieces follow the exchange, and returns its end.
    pub fn move_deadline(&mut self, ctx: &Context, peers: &Peers, contributions: &Contributions) -> Micros {
        if !self.seats.is_empty() && self.deadline.needs_look(ctx.now) {
            let has_delivered = |id: &PeerId| self.seats.iter().all(|seat| seat.pieces.contains_key(id));
            let bytes = self.on_the_way(ctx, peers, contributions);
            let bytes = bytes.or_else(|| workers::are_late(ctx, peers, has_delivered).then_some(0));
            self.deadline.on_exchange(ctx.now, bytes);
        }
        if ctx.model.is_none() {
            self.deadline.on_applying(ctx.now);
        }
        self.deadline.at()
    }

    /// Returns the bytes of the pieces that living members still have to send, if these have more than a third of the weight.
    /// Before probation a third of the members is enough, since a founder may have all the weight.
    fn on_the_way(&self, ctx: &Context, peers: &Peers, contributions: &Contributions) -> Option<u64> {
        // Commits and pieces are both sorted by member, so one pass through each is enough.
        let mut pieces: Vec<_> = self.seats.iter().map(|seat| seat.pieces.keys().peekable()).collect();
        let mut lacks = |id: &PeerId| {
            pieces.iter_mut().any(|members| {
                while members.next_if(|member| *member < id).is_some() {}
                members.next_if_eq(&id).is_none()
            })
        };
        let awaited = contributions.commits();
        let awaited = awaited.filter(|one| lacks(&one.member) && peers.is_alive(ctx, ctx.now, &one.member));
        let (mut members, mut weight, mut bytes) = (0, 0, 0_u64);
        for one in awaited {
            (members, weight) = (members + 1, weight + ctx.voters.weight_of(&one.member));
            bytes = bytes.saturating_add(one.commit.len);
        }
        let are_many = !ctx.chain.members.has_probation() && 3 * members > ctx.assignment.members.len();
        (are_many || ctx.voters.honest(weight)).then(|| bytes / ctx.seats.slices() as u64 * self.seats.len() as u64)
    }

    /// Orders the sums that are wanted, and whose pieces are complete or overdue.
    pub fn order(
        &mut self,
        ctx: &Context,
        peers: &Peers,
        contributions: &Contributions,
        sums: &Sums,
        out: &mut Outbox,
    ) {
        let Some(model_root) = ctx.model else { return };
        self.seats.retain(|own| {
            let arrived = |id: &PeerId| {
                let (at, decodes) = own.pieces.get(id)?;
                let since = contributions.available_since(ctx.topology.index_of(id)?)?;
                Some((since.max(*at), *decodes))
            };
            let is_complete = || {
                let arrived = |id: &PeerId| arrived(id).map(|(at, _)| Some(at));
                complete_at(ctx, peers, self.deadline.exchange(), arrived).is_some_and(|at| at <= ctx.now)
            };
            if !sums.is_wanted(ctx, own.seat) || (ctx.now < self.deadline.at() && !is_complete()) {
                return true;
            }
            let fits = |id: &PeerId| {
                contributions
                    .commit_of(id)
                    .is_some_and(|one| one.commit.model_root == model_root)
            };
            let is_input = |id: &PeerId| {
                fits(id) && arrived(id).is_some_and(|(_, decodes)| decodes) && !has_withdrawn(ctx, peers, id)
            };
            let inputs = contributions.commits().filter(|one| is_input(&one.member));
            let inputs: Vec<Contribution> = inputs.cloned().collect();
            if inputs.is_empty() {
                return true;
            }
            let is_listed = |at: usize| ctx.topology.member_at(at).is_some_and(|id| is_input(&id));
            let sum = Sum {
                slot: ctx.slot(),
                slice: own.seat.0 as u32,
                model_root,
                members: MemberSet::new(ctx.topology.len(), is_listed),
                inputs: Hash::of(&inputs.to_canonical()),
                shards: Vec::new(),
                len: 0,
            };
            out.order(Job::Sum(sum, inputs));
            false
        });
    }

    /// The most entries that one seat has. A peer has at most one seat for each slice.
    pub fn load(&self) -> usize {
        self.seats.iter().map(|one| one.pieces.len()).max().unwrap_or(0)
    }
}
