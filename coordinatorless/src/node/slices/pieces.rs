//! Fetches the pieces of contributions (R35), and keeps those that this peer may have to show: as an author to its auditors, and
//! as a summer to the voters in a dispute.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use rand::seq::SliceRandom;

use crate::chain::slices::in_index;
use crate::config::RunConfig;
use crate::config::scale::Slicing;
use crate::net::Net;
use crate::node::exchange::providers::connected_first;
use crate::spread::MAX_SHARD;
use crate::store::{Store, StoreError};
use crate::types::*;
use crate::wire::Canonical;

/// The name under which the store has the list of kept blobs.
const KEPT: &str = "pieces";
/// A sum or a contribution can be accused for `verdict_rounds`, and a dispute lasts as long. Blobs stay this many rounds more.
const SPARE_ROUNDS: u64 = 4;
/// The most pieces that one audit fetches at once.
pub(in crate::node) const MAX_PARALLEL: usize = 16;

/// Clones share their content.
#[derive(Clone)]
pub(in crate::node) struct Pieces {
    net: Net,
    store: Arc<Store>,
    rounds: u64,
    kept: Arc<Mutex<BTreeMap<Round, BTreeSet<Hash>>>>,
    /// Held while the list is written, so that an older one never replaces a newer one.
    writing: Arc<Mutex<()>>,
}

/// Why this peer has no piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) enum Lack {
    /// No provider has delivered it, or it is longer than the run allows.
    Missing,
    /// The contribution's index does not have one hash for each slice.
    BadIndex,
}

impl Pieces {
    pub fn open(net: Net, store: Arc<Store>, config: &RunConfig) -> Result<Self, StoreError> {
        let stored = store.meta_get(KEPT)?;
        let stored = stored.and_then(|bytes| Vec::<(Round, Vec<Hash>)>::from_canonical(&bytes).ok());
        let kept = stored.into_iter().flatten();
        let kept = kept.map(|(round, blobs)| (round, blobs.into_iter().collect()));
        Ok(Self {
            net,
            store,
            rounds: 2 * config.verification.verdict_rounds + SPARE_ROUNDS,
            kept: Arc::new(Mutex::new(kept.collect())),
            writing: Arc::default(),
        })
    }

    /// Keeps blobs for as long as `round` can be disputed.
    pub fn keep(&self, round: Round, blobs: impl IntoIterator<Item = Hash>) {
        lock(&self.kept).entry(round).or_default().extend(blobs);
    }

    /// Keeps blobs at least until `round` is decided. From then on, they stay if its record counts them.
    pub fn keep_until_decided(&self, round: Round, blobs: impl IntoIterator<Item = Hash>) {
        self.keep(Round(round.0.saturating_sub(self.rounds)), blobs);
    }

    /// Forgets the blobs that nobody needs after the record of `decided`.
    pub fn forget(&self, decided: Round) {
        lock(&self.kept).retain(|round, _| round.0.saturating_add(self.rounds) >= decided.0);
    }

    pub fn kept(&self) -> Vec<Hash> {
        lock(&self.kept).values().flatten().copied().collect()
    }

    /// Writes the list of kept blobs, so that they outlast a restart. Waits for the disk.
    pub fn save(&self) -> Result<(), StoreError> {
        let _turn = lock(&self.writing);
        let list = |(round, blobs): (&Round, &BTreeSet<Hash>)| (*round, blobs.iter().copied().collect());
        let all: Vec<(Round, Vec<Hash>)> = lock(&self.kept).iter().map(list).collect();
        self.store.meta_put(KEPT, &all.to_canonical())
    }

    /// Returns a blob of at most `limit` bytes that belongs to `round`. Fetches it if need be, from `first` before `others`.
    pub async fn blob(
        &self,
        round: Round,
        hash: Hash,
        limit: u64,
        first: PeerId,
        others: &[PeerId],
    ) -> Result<Bytes, Lack> {
        self.keep(round, [hash]);
        let mut others = others.to_vec();
        others.shuffle(&mut rand::rng());
        let providers = connected_first(&self.net, std::iter::once(first).chain(others));
        // The limit also holds for a blob that this peer has, so that all voters judge alike.
        let fetched = self.net.fetch_steadily(hash, limit, &providers).await;
        fetched.map_err(|_| Lack::Missing)?;
        self.net.get(hash).await.ok().flatten().ok_or(Lack::Missing)
    }

    /// Returns a contribution's index, and the hashes in it.
    async fn index(&self, one: &Contribution, slicing: Slicing, others: &[PeerId]) -> Result<(Bytes, Vec<Hash>), Lack> {
        let (commit, limit) = (&one.commit, (slicing.count * size_of::<Hash>()) as u64);
        let hash = *commit.shards.first().ok_or(Lack::BadIndex)?;
        let index = self.blob(commit.slot.round, hash, limit, one.member, others).await?;
        let hashes = in_index(&index, slicing.count).ok_or(Lack::BadIndex)?;
        Ok((index, hashes))
    }

    /// Returns the hashes of a contribution's pieces, if this peer has its index.
    pub async fn listed(&self, commit: &Commit, slicing: Slicing) -> Option<Vec<Hash>> {
        in_index(&self.net.get(*commit.shards.first()?).await.ok()??, slicing.count)
    }

    /// Returns a contribution's piece of one slice. Asks its author first.
    pub async fn piece(
        &self,
        one: &Contribution,
        slicing: Slicing,
        slice: usize,
        others: &[PeerId],
    ) -> Result<Bytes, Lack> {
        let (_, hashes) = self.index(one, slicing, others).await?;
        let hash = *hashes.get(slice).ok_or(Lack::BadIndex)?;
        self.blob(one.commit.slot.round, hash, longest(slicing), one.member, others)
            .await
    }

    /// Returns a counted contribution's index, and then its pieces; no shards at all if the index is bad. Each piece is asked of
    /// its summer first: in a dispute all voters fetch the contribution, and one line could not serve them.
    pub async fn whole(
        &self,
        one: &Contribution,
        slicing: Slicing,
        record: &Record,
        others: &[PeerId],
    ) -> Option<Vec<Bytes>> {
        let (sums, round) = (record.sums(), one.commit.slot.round);
        let summers = sums.iter().map(|sum| sum.summer).take(MAX_PARALLEL);
        let holders: Vec<PeerId> = others.iter().copied().chain(summers).collect();
        let (index, hashes) = match self.index(one, slicing, &holders).await {
            Ok(found) => found,
            Err(lack) => return (lack == Lack::BadIndex).then(Vec::new),
        };
        let summer = |slice| {
            sums.iter()
                .find(|sum| sum.slice() == slice)
                .map_or(one.member, |sum| sum.summer)
        };
        let each = hashes.into_iter().enumerate();
        let each = each.map(|(slice, hash)| self.blob(round, hash, longest(slicing), summer(slice), others));
        // All pieces get their attempt, so that a missing one does not hold up the others.
        let pieces: Vec<_> = stream::iter(each.collect::<Vec<_>>())
            .buffered(MAX_PARALLEL)
            .collect()
            .await;
        std::iter::once(Some(index))
            .chain(pieces.into_iter().map(Result::ok))
            .collect()
    }
}

/// The most bytes of a piece. It has no more values than a sum.
fn longest(slicing: Slicing) -> u64 {
    slicing.sum_bytes.min(MAX_SHARD)
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
