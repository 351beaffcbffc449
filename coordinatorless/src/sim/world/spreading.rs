//! Drives each peer's [`Spread`] over the shared lines, as [`crate::node`] does over real ones.

use super::lines::{Cargo, Flow};
use super::{Item, World};
use crate::net::FRAME_HEADER;
use crate::spread::{Action, Note, Outcome, Spread};
use crate::types::*;

impl World {
    /// Cuts a simulated contribution into shards, whose hashes follow from the first one. Returns them and the blob's hash.
    pub(super) fn cut(&mut self, first: Hash, len: u64, is_sliced: bool) -> (Vec<Hash>, Hash) {
        let traffic = self.traffic.as_ref().filter(|_| !is_sliced);
        let count = traffic.map_or(1, |traffic| traffic.lines.shard_count());
        let each = std::iter::successors(Some(first), |last| Some(Hash::of(&[&last.0[..], b"next"].concat())));
        let shards: Vec<Hash> = each.take(count as usize).collect();
        let blob = Hash::of(&shards.iter().flat_map(|shard| shard.0).collect::<Vec<u8>>());
        self.shards
            .extend(shards.iter().map(|shard| (*shard, (blob, len / count))));
        (shards, blob)
    }

    /// Gives a starting peer its [`Spread`]. Without shared lines, transfers do not compete, and nothing spreads.
    pub(super) fn start_spreading(&mut self, at: usize) {
        let peer = &mut self.peers[at];
        let seed = Hash::of(&[&peer.keys.id().0[..], &peer.life.to_le_bytes()].concat());
        peer.spread = self.traffic.is_some().then(|| Spread::new(peer.keys.id(), seed.0));
    }

    /// Calls a running peer's [`Spread`], and carries out its actions.
    pub(super) fn spread<T>(&mut self, at: usize, call: impl FnOnce(&mut Spread, Micros) -> T) -> Option<T> {
        let spread = self.peers[at].spread.as_mut()?;
        let result = call(spread, self.now);
        for action in spread.actions(self.now) {
            match action {
                Action::Send(to, note) => self.send_note(at, &to, &note),
                Action::Pull { shard, from } => self.pull(at, shard, from),
                Action::Cancel(shard) => drop(self.traffic.as_mut()?.cancel(at, shard)),
                Action::Ended(blob, outcome) => self.end_wait(at, blob, outcome),
            }
        }
        Some(result)
    }

    /// Tells a peer's [`Spread`] which of these shards are on its disk.
    pub(super) fn hold(&mut self, at: usize, round: Round, shards: &[Hash]) {
        for shard in shards {
            if let Some((_, len)) = self.stored(at, shard) {
                self.spread(at, |spread, _| spread.hold(round, shard, len));
            }
        }
    }

    /// Asks the neighbours for a blob. Returns false if the blob must be fetched directly.
    pub(super) fn gather(&mut self, at: usize, author: PeerId, commit: &Commit, holders: &[PeerId]) -> bool {
        let peer = &self.peers[at];
        let Some(spread) = peer.spread.as_ref().filter(|_| !peer.fetching.contains(&commit.blob)) else {
            return false;
        };
        if !spread.awaits(&commit.blob) && spread.spreads(commit) {
            self.hold(at, commit.slot.round, &commit.shards);
        }
        match self
            .spread(at, |spread, now| spread.want(now, author, commit, holders))
            .flatten()
        {
            Some(Outcome::Direct) => return false,
            Some(Outcome::Arrived) => self.end_wait(at, commit.blob, Outcome::Arrived),
            None => {}
        }
        true
    }

    fn end_wait(&mut self, peer: usize, blob: Hash, outcome: Outcome) {
        let (life, from) = (
            self.peers[peer].life,
            if outcome == Outcome::Arrived { peer } else { usize::MAX },
        );
        self.push(self.now + 1, Item::Fetched { peer, life, blob, from });
    }

    /// The blob and the length of a shard that is on a peer's disk.
    fn stored(&self, at: usize, shard: &Hash) -> Option<(Hash, u64)> {
        let disk = &self.peers[at].disk;
        let known = self.shards.get(shard).copied();
        known.filter(|(blob, _)| disk.shards.contains(shard) || disk.blobs.contains(blob))
    }

    fn send_note(&mut self, at: usize, to: &PeerId, note: &Note) {
        let Some(to) = self.index.get(to).copied().map(|to| self.receiving_process(to)) else {
            return;
        };
        let (frame, now) = (note.to_frame(), self.now);
        let bytes = (FRAME_HEADER + frame.len()) as u64;
        self.hash_message(at, to, &Hash::of(&frame));
        self.count_message("note", bytes);
        let queued = self.traffic.as_mut().map_or(0, |traffic| traffic.send(now, at, bytes));
        if let Some((delay, note)) = self.delay(at, to).zip(Note::from_frame(&frame)) {
            let (life, from) = (self.peers[to].life, self.peers[at].keys.id());
            self.push(now + queued + delay, Item::Note { to, life, from, note });
        }
    }

    /// Begins the transfer of a shard. Like the real store, it keeps the bytes of a transfer that it replaces.
    fn pull(&mut self, at: usize, shard: Hash, provider: PeerId) {
        let (life, me) = (self.peers[at].life, self.peers[at].keys.id());
        let source = self.processes(&provider).find_map(|from| {
            let (blob, len) = self.stored(from, &shard)?;
            self.liars.serves(from, &blob, &me).then_some((from, len))
        });
        let Some(traffic) = &mut self.traffic else { return };
        let left = traffic.cancel(at, shard);
        match source {
            Some((from, len)) => traffic.start(Flow {
                from,
                to: at,
                life,
                cargo: Cargo::Shard(shard),
                bytes_left: left.unwrap_or(len as f64),
            }),
            None => self.end_pull(at, life, shard, provider, false),
        }
    }

    /// A pull takes two round trips besides its bytes: one proves the length, and one asks for the contents.
    pub(super) fn end_pull(&mut self, peer: usize, life: u32, shard: Hash, from: PeerId, has_arrived: bool) {
        let pulled = Item::Pulled {
            peer,
            life,
            shard,
            from,
            has_arrived,
        };
        self.push(self.now + 1 + micros(self.scenario.link.latency_ms / 250.0), pulled);
    }

    pub(super) fn pulled(&mut self, at: usize, shard: Hash, from: PeerId, has_arrived: bool) {
        self.peers[at].disk.shards.extend(has_arrived.then_some(shard));
        let len = self.stored(at, &shard).map(|(_, len)| len);
        self.spread(at, |spread, now| spread.on_pulled(now, &shard, from, len));
    }
}
