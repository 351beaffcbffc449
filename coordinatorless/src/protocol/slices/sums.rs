//! The sums of the round in progress (R35, R36): which are announced and available, which a record should count, and how long
//! the round waits for each summer.
//!
//! Only a slice's first summer publishes at once. The *turn* of the next one comes when the one before it is dead, or has had
//! its time: that ends a *grace* after most first sums have become available, and after it had to announce its own. The grace
//! follows the time that these sums took to spread, so slow lines start no second sums. The turn after the last summer's gives
//! the slice up. A sum that its fellows refuse to countersign (R41) ends its turn at once.
//!
//! Every peer computes the turns from what it hears. A voter waits for the turn of each sum that a record counts, so a lying
//! proposer cannot prefer the early sums of its accomplices.

use crate::chain::slices;
use crate::chain::sums::countersignatures;
use std::collections::BTreeMap;

use super::opinions::Opinions;
use crate::chain::slices::{SignedSum, Tokens, are_enough};
use crate::chain::sums::countersignatures::Countersignature;
use crate::chain::sums::seats::SUMMERS;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::protocol::round::contributions::{Contributions, is_repeat_due};
use crate::protocol::round::peers::Peers;
use crate::types::*;

/// The least grace. Peers look at the turns once a second.
const LEAST_GRACE: Micros = 2 * SECOND;
/// For each summer, this many voters send its announcement again to those that lack the sum.
const REPEATERS: usize = 4;

/// A slice, and the rank of one of its summers.
pub(in crate::protocol) type Seat = (usize, usize);

struct Announced {
    signed: SignedSum,
    /// The form in which the sum is fetched.
    blob: Contribution,
    arrived: Micros,
    needs_countersignature: bool,
    /// The time since which the sum, the commits that it lists, and any countersignature that it needs are available.
    usable_since: Option<Micros>,
}

#[derive(Default)]
pub(in crate::protocol) struct Sums {
    /// The first valid sum of each seat. A summer that restarts may sign another.
    announced: BTreeMap<Seat, Announced>,
    pub opinions: Opinions,
    /// For each slice, the rank of the sum that this peer would propose.
    chosen: BTreeMap<usize, usize>,
    /// For each slice, the turn of each rank, and then the time to give up.
    turns: Vec<[Micros; SUMMERS + 1]>,
    /// The time at which half of the slices had an announcement, and the last time at which most slices were awaited.
    spreading_since: Option<Micros>,
    spreading_until: Micros,
}

impl Sums {
    /// Takes an announcement whose signature is valid. Returns whether it is new.
    pub fn on_sum(&mut self, ctx: &Context, signed: SignedSum, out: &mut Outbox) -> bool {
        let rank = ctx.seats.rank(signed.slice(), &signed.summer);
        let is_known = rank.is_some_and(|rank| self.announced.contains_key(&(signed.slice(), rank)));
        if is_known || signed.sum.slot != ctx.slot() {
            return false;
        }
        let rank = match slices::check_sum(ctx.view(), &ctx.seats, &signed) {
            Ok(rank) => rank,
            Err(why) => {
                out.reject(signed.summer, "sum", why);
                return false;
            }
        };
        ctx.tell_clients(&signed.to_message(), out);
        let announced = Announced {
            blob: signed.to_contribution(),
            needs_countersignature: countersignatures::is_needed(ctx.view(), &ctx.seats, &signed),
            signed,
            arrived: ctx.now,
            usable_since: None,
        };
        self.announced.insert((announced.signed.slice(), rank), announced);
        true
    }

    /// All announced sums, in the form in which they are fetched, each with its bit in heartbeats.
    pub fn blobs<'a>(&'a self, ctx: &'a Context) -> impl Iterator<Item = (usize, &'a Contribution)> {
        self.announced.iter().map(|(seat, one)| (bit(ctx, *seat), &one.blob))
    }

    /// Takes note of what has become available, and computes the turns. `announce_by` is the time by which a summer has stopped
    /// waiting for pieces.
    pub fn update(&mut self, ctx: &Context, peers: &Peers, contributions: &Contributions, announce_by: Micros) {
        if self.find_usable(ctx, contributions) {
            self.choose(ctx, contributions);
        }
        let is_hopeless = |(slice, rank): Seat| match self.announced.get(&(slice, rank)) {
            Some(one) if one.usable_since.is_some() => false,
            Some(one) if contributions.is_bad(&one.blob.commit.blob) => true,
            Some(one) if self.is_refused(ctx, peers, one, rank) => true,
            _ => {
                let summer = ctx.seats.of(slice).get(rank);
                summer.is_none_or(|id| *id != ctx.me() && !peers.is_here(ctx, id))
            }
        };
        let hopeless: Vec<[bool; SUMMERS]> = (0..ctx.seats.slices())
            .map(|slice| std::array::from_fn(|rank| is_hopeless((slice, rank))))
            .collect();
        let latest = ctx.deadline.latest();
        if contributions.available_count() > 0 {
            let last = latest.saturating_sub(SUMMERS as u64 * micros(ctx.settings.timing.collect_secs));
            self.follow_spreading(ctx, contributions, &hopeless, last);
        }
        let (since, until) = (self.spreading_since.unwrap_or(ctx.now), self.spreading_until);
        let grace = micros(ctx.settings.timing.fetch_secs).max(LEAST_GRACE) + until.saturating_sub(since) * 3 / 2;
        let grace = grace.min(latest.saturating_sub(until) / SUMMERS as u64);
        let turns = hopeless.iter().enumerate().map(|(slice, hopeless)| {
            let mut turns = [0; SUMMERS + 1];
            for rank in 0..SUMMERS {
                let announced = self.announced.get(&(slice, rank));
                let due = announced.map_or(announce_by, |one| one.arrived.min(announce_by));
                turns[rank + 1] = match hopeless[rank] {
                    true => turns[rank],
                    false => turns[rank].max(until).max(due) + grace,
                };
            }
            turns
        });
        self.turns = turns.collect();
    }

    /// Whether the next summer should replace a sum that lacks its countersignature. The last summer keeps its turn, because a
    /// fellow that doubts may still confirm.
    fn is_refused(&self, ctx: &Context, peers: &Peers, one: &Announced, rank: usize) -> bool {
        let is_last = rank + 1 == ctx.seats.of(one.signed.slice()).len();
        one.needs_countersignature && !is_last && self.opinions.is_refused(ctx, peers, &one.signed)
    }

    /// Orders this peer's checks of the sums that wait for a countersignature, and are not checked yet.
    pub fn check_as_fellow(&mut self, ctx: &Context, contributions: &Contributions, out: &mut Outbox) {
        for one in self
            .announced
            .values()
            .filter(|one| one.needs_countersignature && !ctx.observing)
        {
            self.opinions.check(ctx, contributions, &one.signed, one.arrived, out);
        }
    }

    /// Returns the countersignatures that the sums of this peer's proposal need.
    pub fn countersignatures(&self, ctx: &Context, sums: &[SignedSum]) -> Vec<Countersignature> {
        let needing = sums
            .iter()
            .filter(|one| countersignatures::is_needed(ctx.view(), &ctx.seats, one));
        needing
            .filter_map(|one| self.opinions.countersignature(ctx, one))
            .collect()
    }

    /// Returns whether a further sum can be counted.
    fn find_usable(&mut self, ctx: &Context, contributions: &Contributions) -> bool {
        let mut has_found = false;
        for (seat, one) in self.announced.iter_mut().filter(|(_, one)| one.usable_since.is_none()) {
            let mut needed = std::iter::once(bit(ctx, *seat)).chain(one.signed.sum.members.iter());
            if ctx.model == Some(one.signed.sum.model_root)
                && needed.all(|at| contributions.available_since(at).is_some())
                && (!one.needs_countersignature || self.opinions.countersignature(ctx, &one.signed).is_some())
            {
                (one.usable_since, has_found) = (Some(ctx.now), true);
            }
        }
        has_found
    }

    /// Chooses for each slice the first sum that lists enough of the work.
    fn choose(&mut self, ctx: &Context, contributions: &Contributions) {
        let usable = self.announced.iter().filter(|(_, one)| one.usable_since.is_some());
        let tokens = Tokens::of(&ctx.chain.members, |id| contributions.commit_of(id));
        let is_wide = tokens.is_wide_among(usable.clone().map(|(_, one)| &one.signed.sum));
        self.chosen.clear();
        for ((slice, rank), _) in usable.filter(|(_, one)| is_wide(&one.signed.sum)) {
            self.chosen.entry(*slice).or_insert(*rank);
        }
    }

    /// Measures the time in which the sums of most slices are on their way, up to `last`. Liars seldom lead half of the slices.
    fn follow_spreading(
        &mut self,
        ctx: &Context,
        contributions: &Contributions,
        hopeless: &[[bool; SUMMERS]],
        last: Micros,
    ) {
        let leading = |(slice, ranks): (usize, &[bool; SUMMERS])| Some((slice, ranks.iter().position(|is| !is)?));
        let leading = hopeless.iter().enumerate().filter_map(leading);
        let awaited = leading.filter(|seat| contributions.available_since(bit(ctx, *seat)).is_none());
        let unannounced = awaited.clone().filter(|seat| !self.announced.contains_key(seat));
        let is_most = |slices: usize| 2 * slices > hopeless.len();
        if !is_most(unannounced.count()) {
            self.spreading_since.get_or_insert(ctx.now);
        }
        if is_most(awaited.count()) {
            self.spreading_until = ctx.now.min(last);
        }
    }

    fn turn(&self, (slice, rank): Seat) -> Micros {
        self.turns.get(slice).map_or(Micros::MAX, |turns| turns[rank])
    }

    /// Whether the summer of this seat should publish its sum.
    pub fn is_wanted(&self, ctx: &Context, (slice, rank): Seat) -> bool {
        ctx.now >= self.turn((slice, rank)) && self.chosen.get(&slice).is_none_or(|chosen| *chosen > rank)
    }

    /// The time from which no slice is worth waiting for.
    pub fn ends_at(&self) -> Micros {
        let turn = |slice: usize| self.turn((slice, self.chosen.get(&slice).copied().unwrap_or(SUMMERS)));
        (0..self.turns.len()).map(turn).max().unwrap_or(0)
    }

    /// The time from which the proposer need not wait for more sums. `None`: it has too few.
    pub fn complete_at(&self, ctx: &Context) -> Option<Micros> {
        are_enough(self.chosen.len(), ctx.seats.slices()).then(|| self.ends_at())
    }

    /// Returns the sums that this peer may propose, and the commits that they list.
    pub fn proposal(&self, ctx: &Context, contributions: &Contributions) -> (Vec<SignedSum>, Vec<Contribution>) {
        if self.complete_at(ctx).is_none() {
            return Default::default();
        }
        let chosen = self.chosen.iter().map(|(slice, rank)| (*slice, *rank));
        let sums = chosen.filter_map(|seat| Some(self.announced.get(&seat)?.signed.clone()));
        let sums: Vec<SignedSum> = sums.collect();
        let listed = (0..ctx.topology.len()).filter(|at| sums.iter().any(|one| one.sum.members.contains(*at)));
        let commits = listed.filter_map(|at| contributions.commit_of(&ctx.topology.member_at(at)?).cloned());
        let commits = commits.collect();
        (sums, commits)
    }

    /// Whether a record with these sums comes before their turns, or passes over a sum that had been usable for `omission_secs`
    /// (no censorship, R12). A record without sums need not wait, because a hand-over may end the round.
    pub fn are_passed_over(&self, ctx: &Context, counted: &[Contribution], arrived: Micros) -> bool {
        let mut ranks = vec![SUMMERS; ctx.seats.slices()];
        for one in counted {
            let slice = one.commit.summed_slice();
            if let Some((slice, rank)) = slice.and_then(|slice| Some((slice, ctx.seats.rank(slice, &one.member)?))) {
                ranks[slice] = rank;
            }
        }
        let turns = ranks.iter().copied().enumerate().map(|seat| self.turn(seat));
        let judged_at = turns.filter(|_| !counted.is_empty()).fold(arrived, Micros::max);
        let is_old = |seat: Seat| {
            let since = self.announced.get(&seat).and_then(|one| one.usable_since);
            since.is_some_and(|since| since + micros(ctx.settings.timing.omission_secs) <= judged_at)
        };
        let omitted = self.chosen.iter().map(|(slice, rank)| (*slice, *rank));
        let omitted = omitted.filter(|(slice, rank)| *rank < ranks[*slice] && is_old((*slice, *rank)));
        match counted.is_empty() {
            true => are_enough(omitted.count(), ranks.len()),
            false => ctx.now < judged_at || omitted.count() > 0,
        }
    }

    /// Whether a sum of this peer lists the member with this index.
    pub fn lists_own(&self, ctx: &Context) -> impl Fn(usize) -> bool {
        let own = self.announced.values().filter(|one| one.signed.summer == ctx.me());
        let own: Vec<&MemberSet> = own.map(|one| &one.signed.sum.members).collect();
        move |index| own.iter().any(|members| members.contains(index))
    }

    /// Sends this peer's opinions again, and announcements to the members that lack their sums.
    pub fn repeat(&self, ctx: &Context, peers: &Peers, contributions: &Contributions, out: &mut Outbox) {
        self.opinions.repeat(ctx, out);
        let me = ctx.me();
        for (seat, one) in &self.announced {
            let repeats = one.signed.summer == me || ctx.relays_for(&one.signed.summer, REPEATERS);
            if repeats && contributions.holds(&one.blob.commit.blob) && is_repeat_due(ctx, one.arrived) {
                let lacking = peers.current(ctx);
                let lacking = lacking.filter(|(id, heard)| *id != me && !heard.held.contains(bit(ctx, *seat)));
                let (to, message) = (lacking.map(|(id, _)| id).collect(), one.signed.to_message());
                out.push(Effect::Multicast { to, message });
            }
        }
    }

    /// The size of the collections that grow with messages from other peers.
    pub fn load(&self) -> usize {
        self.announced.len() + self.opinions.load()
    }
}

/// The bit with which a heartbeat reports the sum of a seat.
fn bit(ctx: &Context, (slice, rank): Seat) -> usize {
    ctx.topology.len() + slice * SUMMERS + rank
}
