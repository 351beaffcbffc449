//! Fetches long blobs in pieces of up to 4 MiB, from up to eight providers at once.
//!
//! Each provider serves one piece at a time, so fast providers serve more pieces. A provider is asked for the piece that
//! the fewest others have, as in BitTorrent. So peers that join together take different pieces from the first holder, and
//! the rest from each other. If a provider gives up, another one continues its piece. After an interruption, even by a
//! restart, the next fetch asks only for the missing parts.

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt, GetRequest, ObserveRequest};
use rand::seq::SliceRandom;
use tokio::time::timeout;

use super::fetch::{ANSWER, Attempt, FetchError, failed};
use super::{Blobs, iroh};
use crate::types::{Hash, PeerId};

/// The most chunks in a piece. Blobs of up to this length are fetched from one provider.
const PIECE: u64 = 4096;
/// A blob has at least half as many pieces.
const PIECES: u64 = 32;
/// Each provider without a missing piece adds this much to the pause before they are asked again.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// Bytes in a chunk.
const CHUNK: u64 = 1024;
/// Maximum number of providers that serve pieces at once.
const MAX_SOURCES: usize = 8;
/// The time after which the rest of a piece is free for other providers.
const PIECE_TIME: Duration = Duration::from_secs(30);

impl Blobs {
    /// Fetches the pieces of a long blob from several providers at once. If all providers fail before the blob is
    /// complete, [`Blobs::fetch`] asks one after the other for the rest.
    ///
    /// # Errors
    /// The blob is longer than `max_len`, or this peer's own store fails.
    pub(super) async fn fetch_pieces(
        &self,
        hash: Hash,
        max_len: u64,
        providers: &[PeerId],
        attempts: &mut Vec<(PeerId, String)>,
    ) -> Result<(), FetchError> {
        if max_len <= PIECE * CHUNK || providers.len() < 2 {
            return Ok(());
        }
        let Some(size) = self.length(hash, providers, attempts).await else {
            return Ok(());
        };
        self.within(hash, max_len, size)?;
        let mut pieces = self.missing(hash, size).await?;
        let ask = |provider: PeerId, pause: Duration| async move {
            tokio::time::sleep(pause).await;
            (provider, self.offer(hash, provider).await)
        };
        let mut asking: FuturesUnordered<_> = providers
            .iter()
            .map(|provider| ask(*provider, Duration::ZERO))
            .collect();
        let (mut offers, mut idle, mut running) = (HashMap::new(), Vec::new(), FuturesUnordered::new());
        loop {
            while running.len() < MAX_SOURCES
                && let Some(provider) = idle.pop()
            {
                let Some(at) = rarest(&pieces, &offers, &provider) else {
                    asking.push(ask(provider, ASK_AGAIN * (1 + asking.len() as u32)));
                    continue;
                };
                let piece = pieces.swap_remove(at);
                running.push(async move {
                    (
                        provider,
                        self.fetch_piece(hash, size, piece.clone(), provider).await,
                        piece,
                    )
                });
            }
            let may_help = |one: &PeerId| !offers.contains_key(one) || rarest(&pieces, &offers, one).is_some();
            if running.is_empty() && (pieces.is_empty() || !providers.iter().any(may_help)) {
                return Ok(());
            }
            let (provider, outcome) = tokio::select! {
                Some((provider, offer)) = asking.next() => (provider, offer.map(|offer| drop(offers.insert(provider, offer)))),
                Some((provider, outcome, piece)) = running.next() => {
                    if matches!(outcome, Ok(false)) {
                        // The other providers get the first chance.
                        asking.push(ask(provider, ASK_AGAIN * (2 + providers.len() as u32)));
                        pieces.push(piece);
                        continue;
                    }
                    pieces.extend(outcome.is_err().then_some(piece));
                    (provider, outcome.map(drop))
                }
                else => return Ok(()),
            };
            attempts.retain(|(peer, _)| *peer != provider);
            match outcome {
                Ok(()) => idle.insert(0, provider),
                Err(attempt) => {
                    self.gave_up();
                    offers.insert(provider, ChunkRanges::empty());
                    attempts.push((provider, attempt.to_string()));
                }
            }
        }
    }

    /// Asks a provider which chunks of a blob it has.
    async fn offer(&self, hash: Hash, provider: PeerId) -> Result<ChunkRanges, Attempt> {
        let answers = self
            .store
            .remote()
            .observe(self.connect(provider).await?, ObserveRequest::new(iroh(hash)));
        match timeout(ANSWER, std::pin::pin!(answers).next()).await {
            Ok(Some(held)) => Ok(held.map_err(failed)?.ranges),
            _ => Err(Attempt::Failed(format!("silent for {ANSWER:?}"))),
        }
    }

    /// Asks one provider after the other to prove the blob's length.
    async fn length(&self, hash: Hash, providers: &[PeerId], attempts: &mut Vec<(PeerId, String)>) -> Option<u64> {
        for provider in providers {
            match self.prove_length(hash, *provider, ANSWER).await {
                Ok((_, size)) => return Some(size),
                Err(attempt) => {
                    self.gave_up();
                    attempts.push((*provider, attempt.to_string()));
                }
            }
        }
        None
    }

    /// The missing parts of the blob, in pieces of random order.
    async fn missing(&self, hash: Hash, size: u64) -> Result<Vec<ChunkRanges>, FetchError> {
        let held = self.store.observe(iroh(hash)).await;
        let held = held.map_err(|error| FetchError::Store(error.to_string()))?.ranges;
        let end = size.div_ceil(CHUNK);
        let missing = ChunkRanges::chunks(0..end) - &held;
        let piece = end.div_ceil(PIECES).next_power_of_two().clamp(PIECE / PIECES, PIECE);
        let mut starts: Vec<u64> = (0..end).step_by(piece as usize).collect();
        starts.shuffle(&mut rand::rng());
        let pieces = starts
            .into_iter()
            .map(|start| ChunkRanges::chunks(start..(start + piece).min(end)) & &missing);
        Ok(pieces.filter(|piece| !piece.is_empty()).collect())
    }

    /// Returns `false` if the time was too short. A holder is slow when many peers fetch from it, and is needed all the same.
    async fn fetch_piece(&self, hash: Hash, size: u64, piece: ChunkRanges, provider: PeerId) -> Result<bool, Attempt> {
        let piece = async {
            let connection = self.connect(provider).await?;
            // If another provider failed during this piece, this peer may already have a part of it.
            let held = self.store.observe(iroh(hash)).await.map_err(failed)?.ranges;
            let missing = piece - &held;
            if missing.is_empty() {
                return Ok(());
            }
            self.get_ranges(hash, size, connection, GetRequest::blob_ranges(iroh(hash), missing))
                .await
        };
        timeout(PIECE_TIME, piece)
            .await
            .map_or(Ok(false), |outcome| outcome.map(|()| true))
    }
}

/// Returns the index of the piece that `provider` has, and the fewest others.
fn rarest(pieces: &[ChunkRanges], offers: &HashMap<PeerId, ChunkRanges>, provider: &PeerId) -> Option<usize> {
    let own = offers.get(provider)?;
    // The pieces are in random order, so a sample does as well as thousands.
    let offered = (0..pieces.len())
        .filter(|at| pieces[*at].is_subset(own))
        .take(PIECES as usize);
    offered.min_by_key(|at| offers.values().filter(|offer| pieces[*at].is_subset(offer)).count())
}
