//! Spreads the shards of contributions among the members (availability, R9). [`Spread`] is a state machine without
//! sockets or clocks, which the node and the simulator both drive.
//!
//! If everybody fetched from the authors, the slowest author's line would set the length of a round. So:
//!
//! 1. Each round draws eight *providers* and eight *clients* for every member, voter or not (`neighbours`).
//! 2. A member tells its providers which shards it wants (`demand`, `note`).
//! 3. A provider offers a shard whenever its line has room, rare shards first (`supply`). The client pulls the shard,
//!    and offers it to its own clients.
//! 4. If no offers come, a member pulls from drawn holders of a whole blob, and at last from the author.
//!
//! So each line carries what it can, and the exchange takes about all bytes divided by all upload rates. Nothing here is
//! agreed: the hashes in a commit prove the shards, whoever sends them.
//!
//! **Limits.** A neighbour that stalls delays a member by up to 19 seconds a round, and neighbours that ask for shards
//! and never take them can idle most of its upload. Many silent keys delay every update by up to a minute and a half.
//! Fast lines carry what slow ones cannot, and earn nothing for it.

mod actions;
mod demand;
mod limits;
mod neighbours;
mod note;
mod supply;

use std::collections::{BTreeMap, BTreeSet};

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use self::actions::Outbox;
pub(crate) use self::actions::{Action, Outcome};
use self::demand::Demand;
use self::limits::{MAX_WANTS, patience};
pub(crate) use self::neighbours::Neighbours;
pub(crate) use self::note::Note;
use self::note::{Kind, Tag, tag};
use self::supply::Supply;
use crate::chain::ChainState;
use crate::chain::weights::MAX_VOTERS;
use crate::config::RunConfig;
use crate::types::*;

/// Maximum length in bytes of a shard, which is a part of a contribution (commit, R4).
pub const MAX_SHARD: u64 = 4 << 20;
/// An author sends all copies itself if they have at most these bytes together. That takes a second at 20 Mbit/s, and
/// so do the round trips of spreading.
const DIRECT_BYTES: u64 = 2_500_000;
/// A blob spreads only if its shards, but for one, have this mean length. So false commits cannot name so many shards
/// that they crowd out the others.
const LEAST_SHARD: u64 = 512 << 10;
/// After this time without offered shards, this peer pulls without offers.
const STALLED: Micros = 3 * SECOND;
/// A pull without an offer begins only while fewer pulls than this are running.
const MAX_UNOFFERED: usize = 4;
/// If a blob reaches nobody, one more voter turns to its author in each such time, on average. Keys without weight cost
/// nothing, so they do not lengthen the wait.
const AUTHOR_PAUSE: Micros = SECOND / 2;

/// A blob that this peer waits for.
struct Blob {
    round: Round,
    missing: BTreeSet<Tag>,
    /// The mean length of the shards, according to the commit.
    shard_len: u64,
    /// The bytes that may still arrive before the blob is longer than the run allows.
    allowance: u64,
    author: PeerId,
    /// Other members that may hold the whole blob.
    holders: Vec<PeerId>,
    /// The time at which this peer began to want the blob, or learned that a record counts it.
    since: Micros,
    /// The time without offered shards after which this peer turns to the author.
    author_wait: Micros,
}

/// One peer's part in spreading. The driver calls [`Spread::actions`] after every other call.
pub(crate) struct Spread {
    me: PeerId,
    rng: ChaCha12Rng,
    supply: Supply,
    demand: Demand,
    /// The slot of the round in progress, and its numbers of members and of voters.
    slot: Slot,
    members: usize,
    voters: usize,
    /// The greatest length of a blob of the round in progress.
    limit: u64,
    /// The blobs of the last decided record.
    counted: BTreeSet<Hash>,
    blobs: BTreeMap<Hash, Blob>,
    /// Blobs that this peer has stopped waiting for, although shards are missing.
    abandoned: BTreeSet<Hash>,
    /// The last time at which an offered shard was on its way, and at which any shard arrived.
    supplied_at: Micros,
    arrived_at: Micros,
    out: Outbox,
}

impl Spread {
    /// All random choices follow from `seed`.
    pub fn new(me: PeerId, seed: [u8; 32]) -> Self {
        let mut rng = ChaCha12Rng::from_seed(seed);
        Self {
            me,
            supply: Supply::new(rng.random()),
            rng,
            demand: Demand::default(),
            slot: Slot::default(),
            members: 0,
            voters: 0,
            limit: 0,
            counted: BTreeSet::new(),
            blobs: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            supplied_at: 0,
            arrived_at: 0,
            out: Outbox::default(),
        }
    }

    /// Draws the neighbours for the round after `chain`, unless that round has begun.
    pub fn follow(&mut self, config: &RunConfig, chain: &ChainState) {
        if std::mem::replace(&mut self.slot, chain.next_slot()) == self.slot {
            return;
        }
        let neighbours = Neighbours::draw(&chain.agreed.seed, chain.active(), &self.me);
        (self.members, self.voters) = (chain.active().count(), chain.votes.weights().len());
        self.limit = chain.charter.max_blob_bytes(config, self.slot.round);
        self.supply.start_round(&neighbours.clients, chain.agreed.round);
        self.demand.start_round(neighbours.providers);
        self.abandoned.clear();
    }

    /// Takes a decided record, after [`Spread::follow`] has got the state after it. Ends the wait for all blobs but those
    /// of this record and of the next round.
    pub fn on_decided(&mut self, now: Micros, record: &Record) {
        self.counted = record.update().iter().map(|one| one.commit.blob).collect();
        let mut obsolete = Vec::new();
        for (hash, blob) in &mut self.blobs {
            if self.counted.contains(hash) {
                (blob.since, blob.allowance) = (now, u64::MAX);
            } else if blob.round != self.slot.round {
                obsolete.push(*hash);
            }
        }
        obsolete.into_iter().for_each(|blob| self.end(blob, Outcome::Direct));
    }

    /// Notes that this peer's store has a shard of a contribution to `round`.
    pub fn hold(&mut self, round: Round, shard: &Hash, len: u64) {
        if self.demand.has_providers() {
            self.on_shard(Some(round), tag(shard), len);
        }
    }

    /// Whether the blob of a commit spreads.
    pub fn spreads(&self, commit: &Commit) -> bool {
        let copies = commit.len.saturating_mul(self.members.saturating_sub(1) as u64);
        let is_worthwhile = self.members > MAX_VOTERS || (self.members > 2 && copies > DIRECT_BYTES);
        is_worthwhile
            && self.demand.has_providers()
            && (commit.slot.round == self.slot.round || self.counted.contains(&commit.blob))
            && commit.shards.len() as u64 <= 1 + commit.len / LEAST_SHARD
            && !self.abandoned.contains(&commit.blob)
    }

    pub fn awaits(&self, blob: &Hash) -> bool {
        self.blobs.contains_key(blob)
    }

    /// Begins to wait for a blob, or extends the list of its `holders`. `None`: [`Action::Ended`] will tell the outcome.
    pub fn want(&mut self, now: Micros, author: PeerId, commit: &Commit, holders: &[PeerId]) -> Option<Outcome> {
        let holders = holders.iter().copied().filter(|id| *id != self.me && *id != author);
        if let Some(blob) = self.blobs.get_mut(&commit.blob) {
            // A liar may have named the blob first, so the author of any other commit counts as a holder.
            let all = holders.chain([author]).chain(blob.holders.iter().copied());
            let all: BTreeSet<PeerId> = all.filter(|id| ![self.me, blob.author].contains(id)).collect();
            blob.holders = all.into_iter().collect();
            return None;
        }
        if !self.spreads(commit) || self.demand.len() + commit.shards.len() > MAX_WANTS {
            return Some(Outcome::Direct);
        }
        let shard_len = (commit.len / commit.shards.len().max(1) as u64).min(MAX_SHARD);
        let mut missing = BTreeSet::new();
        for shard in &commit.shards {
            let tag = tag(shard);
            if self.supply.len_of(tag).is_none() {
                missing.insert(tag);
                self.demand.add(now, tag, *shard, shard_len, &mut self.out);
            }
        }
        if missing.is_empty() {
            return Some(Outcome::Arrived);
        }
        let blob = Blob {
            round: commit.slot.round,
            missing,
            shard_len,
            allowance: if self.counted.contains(&commit.blob) {
                u64::MAX
            } else {
                self.limit
            },
            author,
            holders: holders.collect(),
            since: now,
            author_wait: patience(shard_len) + self.rng.random_range(0..=AUTHOR_PAUSE * self.voters as u64),
        };
        self.blobs.insert(commit.blob, blob);
        None
    }

    pub fn on_note(&mut self, now: Micros, from: PeerId, note: &Note) {
        self.supply.on_note(now, &from, &note.0);
        for (_, tag) in note.0.iter().filter(|(kind, _)| *kind == Kind::Offer) {
            self.demand.on_offer(now, from, *tag, &mut self.out);
        }
    }

    /// Takes the end of an [`Action::Pull`]: the length of the shard, or `None` if the pull has failed.
    pub fn on_pulled(&mut self, now: Micros, shard: &Hash, from: PeerId, len: Option<u64>) {
        let tag = tag(shard);
        if self.demand.on_pulled(now, tag, from, len.is_some(), &mut self.out) {
            self.supplied_at = now;
        }
        if let Some(len) = len {
            self.arrived_at = now;
            self.on_shard(None, tag, len);
            self.pull_unoffered(now);
        }
    }

    /// Does what depends on time. The driver calls this every second.
    pub fn tick(&mut self, now: Micros) {
        let is_hopeless = |blob: &Blob| now > blob.since.max(self.arrived_at) + 2 * patience(blob.shard_len);
        let counted = self.blobs.iter().filter(|(hash, _)| self.counted.contains(hash));
        let hopeless: Vec<Hash> = counted
            .filter(|(_, blob)| is_hopeless(blob))
            .map(|(hash, _)| *hash)
            .collect();
        hopeless.into_iter().for_each(|blob| self.abandon(blob));
        self.pull_unoffered(now);
        self.demand.tick(now, &mut self.out);
    }

    /// Makes the offers for which the line has room, and returns all that is to be done.
    pub fn actions(&mut self, now: Micros) -> Vec<Action> {
        while let Some((client, tag)) = self.supply.next_offer(now) {
            self.out.tell(client, Kind::Offer, tag, true);
        }
        self.out.take()
    }

    /// Takes a shard that is in the store. Without a `round`, it is offered only if a wanted blob contains it.
    fn on_shard(&mut self, mut round: Option<Round>, tag: Tag, len: u64) {
        self.demand.remove(tag, &mut self.out);
        let (mut arrived, mut too_long) = (Vec::new(), Vec::new());
        for (hash, blob) in &mut self.blobs {
            if blob.missing.remove(&tag) {
                round = round.max(Some(blob.round));
                match blob.allowance.checked_sub(len) {
                    Some(rest) => blob.allowance = rest,
                    None => too_long.push(*hash),
                }
                arrived.extend(blob.missing.is_empty().then_some(*hash));
            }
        }
        if let Some(round) = round {
            self.supply.add(tag, round, len);
        }
        too_long.into_iter().for_each(|blob| self.abandon(blob));
        arrived.into_iter().for_each(|blob| self.end(blob, Outcome::Arrived));
    }

    fn abandon(&mut self, blob: Hash) {
        self.abandoned.insert(blob);
        self.end(blob, Outcome::Direct);
    }

    fn end(&mut self, hash: Hash, outcome: Outcome) {
        let Some(blob) = self.blobs.remove(&hash) else { return };
        for tag in blob.missing {
            if !self.blobs.values().any(|other| other.missing.contains(&tag)) {
                self.demand.remove(tag, &mut self.out);
            }
        }
        self.out.push(Action::Ended(hash, outcome));
    }

    /// Pulls drawn shards from drawn holders, if the providers have sent nothing for a while or a record waits.
    fn pull_unoffered(&mut self, now: Micros) {
        if self.demand.is_supplied(now) {
            self.supplied_at = now;
        }
        let waited = |hash: &Hash, blob: &Blob| match self.counted.contains(hash) {
            true => now.saturating_sub(blob.since),
            false => now.saturating_sub(blob.since.max(self.supplied_at)),
        };
        let all = self.blobs.iter().map(|(hash, blob)| (blob, waited(hash, blob)));
        let mut stalled: Vec<(&Blob, Micros)> = all.filter(|(_, waited)| *waited >= STALLED).collect();
        stalled.shuffle(&mut self.rng);
        for (blob, waited) in stalled {
            let author = Some(blob.author).filter(|author| waited >= blob.author_wait && *author != self.me);
            let mut idle: Vec<PeerId> = blob.holders.iter().copied().chain(author).collect();
            idle.retain(|id| !self.demand.pulls_from(id));
            idle.shuffle(&mut self.rng);
            for from in idle {
                if self.demand.running(now) >= MAX_UNOFFERED {
                    return;
                }
                let missing = blob.missing.iter().copied();
                let open: Vec<Tag> = missing.filter(|tag| self.demand.may_pull(now, *tag, &from)).collect();
                let Some(tag) = open.choose(&mut self.rng) else { break };
                self.demand.pull(now, *tag, from, false, &mut self.out);
            }
        }
    }
}

#[cfg(test)]
mod tests;
