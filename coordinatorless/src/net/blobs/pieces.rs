//! Fetches long blobs in pieces of up to 4 MiB, from up to eight providers at once.
//!
//! A provider gets its next piece when it has served one, so fast providers serve more pieces. It is asked for the piece that
//! the fewest others have, as in BitTorrent. So peers that join together take different pieces from the first holder, and
//! the rest from each other. If a provider gives up, another one continues its piece. After an interruption, even by a
//! restart, the next fetch asks only for the missing parts.
//!
//! One piece at a time cannot fill a far line: each request waits for a round trip, and a stream carries at most 1.25 MB
//! in one. So a provider whose pieces take few round trips gets more *lanes*, each of which carries one piece at a time.

use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt, GetRequest, ObserveRequest};
use rand::seq::SliceRandom;
use tokio::time::{Instant, timeout};

use super::fetch::{ANSWER, Attempt, FetchError, failed};
use super::{Blobs, iroh};
use crate::types::{Hash, PeerId};

/// The most chunks in a piece. Blobs of up to this length are fetched from one provider.
const PIECE: u64 = 4096;
/// A blob from several providers has at least half as many pieces.
const PIECES: u64 = 32;
/// Each provider without a missing piece adds this much to the pause before they are asked again.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// Bytes in a chunk.
const CHUNK: u64 = 1024;
/// Maximum number of pieces on their way, from all providers and from one.
const MAX_RUNNING: usize = 8;
const MAX_LANES: usize = 4;
/// A provider gains a lane with a piece that takes fewer round trips than the first number, and loses one with a piece
/// that takes more than the second.
const ROUND_TRIPS: (f64, f64) = (32.0, 96.0);
/// The time after which the rest of a piece is free for other providers.
const PIECE_TIME: Duration = Duration::from_secs(30);

impl Blobs {
    /// Fetches the pieces of a long blob from one provider or from several at once. If all providers fail before the blob is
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
        if max_len <= PIECE * CHUNK {
            return Ok(());
        }
        let Some(size) = self.length(hash, providers, attempts).await else {
            return Ok(());
        };
        self.within(hash, max_len, size)?;
        // Short pieces and a time limit serve only to share the work.
        let (least_pieces, piece_time) = match providers.len() {
            1 => (1, Duration::MAX),
            _ => (PIECES, PIECE_TIME),
        };
        let mut pieces = self.missing(hash, size, least_pieces).await?;
        let ask = |provider: PeerId, pause: Duration| async move {
            tokio::time::sleep(pause).await;
            (provider, self.offer(hash, provider).await)
        };
        let mut asking: FuturesUnordered<_> = providers
            .iter()
            .map(|provider| ask(*provider, Duration::ZERO))
            .collect();
        // Each lane is in one of `idle`, `running` and `asking`. Only a provider's last lane asks.
        let (mut offers, mut idle, mut running) = (HashMap::new(), Vec::new(), FuturesUnordered::new());
        let mut lanes = Lanes::default();
        loop {
            while running.len() < MAX_RUNNING
                && let Some(provider) = idle.pop()
            {
                let Some(at) = rarest(&pieces, &offers, &provider) else {
                    if !lanes.close_spare(provider) {
                        asking.push(ask(provider, ASK_AGAIN * (1 + asking.len() as u32)));
                    }
                    continue;
                };
                let piece = pieces.swap_remove(at);
                running.push(async move {
                    let fetched = timeout(piece_time, self.fetch_piece(hash, size, piece.clone(), provider)).await;
                    (provider, fetched, piece)
                });
            }
            let may_help = |one: &PeerId| !offers.contains_key(one) || rarest(&pieces, &offers, one).is_some();
            if running.is_empty() && (pieces.is_empty() || !providers.iter().any(may_help)) {
                return Ok(());
            }
            // The outcome is the number of lanes that take the place of this one.
            let (provider, outcome) = tokio::select! {
                Some((provider, offer)) = asking.next() => {
                    (provider, offer.map(|offer| offers.insert(provider, offer)).map(|_| 1))
                }
                Some((provider, fetched, piece)) = running.next() => {
                    pieces.extend((!matches!(fetched, Ok(Ok(_)))).then_some(piece));
                    let Ok(outcome) = fetched else {
                        // A holder is slow when many peers fetch from it, and is needed all the same. The other providers
                        // get the first chance.
                        if !lanes.close_spare(provider) {
                            asking.push(ask(provider, ASK_AGAIN * (2 + providers.len() as u32)));
                        }
                        continue;
                    };
                    (provider, outcome.map(|round_trips| lanes.after_piece(provider, round_trips)))
                }
                else => return Ok(()),
            };
            attempts.retain(|(peer, _)| *peer != provider);
            match outcome {
                Ok(count) => idle.splice(..0, vec![provider; count]).for_each(drop),
                Err(attempt) => {
                    self.gave_up();
                    lanes.close_spare(provider);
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
    async fn missing(&self, hash: Hash, size: u64, least_pieces: u64) -> Result<Vec<ChunkRanges>, FetchError> {
        let held = self.store.observe(iroh(hash)).await;
        let held = held.map_err(|error| FetchError::Store(error.to_string()))?.ranges;
        let end = size.div_ceil(CHUNK);
        let missing = ChunkRanges::chunks(0..end) - &held;
        let piece = end
            .div_ceil(least_pieces)
            .next_power_of_two()
            .clamp(PIECE / PIECES, PIECE);
        let mut starts: Vec<u64> = (0..end).step_by(piece as usize).collect();
        starts.shuffle(&mut rand::rng());
        let pieces = starts
            .into_iter()
            .map(|start| ChunkRanges::chunks(start..(start + piece).min(end)) & &missing);
        Ok(pieces.filter(|piece| !piece.is_empty()).collect())
    }

    /// Returns how many round trips the piece took.
    async fn fetch_piece(&self, hash: Hash, size: u64, piece: ChunkRanges, provider: PeerId) -> Result<f64, Attempt> {
        let (connection, began) = (self.connect(provider).await?, Instant::now());
        // If another provider failed during this piece, this peer may already have a part of it.
        let held = self.store.observe(iroh(hash)).await.map_err(failed)?.ranges;
        let missing = piece - &held;
        if !missing.is_empty() {
            let request = GetRequest::blob_ranges(iroh(hash), missing);
            self.get_ranges(hash, size, connection.clone(), request).await?;
        }
        let paths = connection.paths();
        let round_trip = paths.iter().find(|path| path.is_selected()).map(|path| path.rtt());
        Ok(began.elapsed().div_duration_f64(round_trip.unwrap_or_default()))
    }
}

/// The number of each provider's lanes beyond its first.
#[derive(Default)]
struct Lanes(HashMap<PeerId, usize>);

impl Lanes {
    /// Closes one of a provider's lanes, unless it is the last. Returns whether it did.
    fn close_spare(&mut self, provider: PeerId) -> bool {
        let spare = self.0.entry(provider).or_default();
        std::mem::replace(spare, spare.saturating_sub(1)) > 0
    }

    /// Returns how many lanes take the place of one whose piece took this many round trips.
    fn after_piece(&mut self, provider: PeerId, round_trips: f64) -> usize {
        let spare = self.0.entry(provider).or_default();
        if round_trips < ROUND_TRIPS.0 && *spare + 1 < MAX_LANES {
            *spare += 1;
            return 2;
        }
        usize::from(!(round_trips > ROUND_TRIPS.1 && self.close_spare(provider)))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_far_provider_gains_lanes_and_a_slow_one_keeps_its_last() {
        let (mut lanes, provider) = (Lanes::default(), PeerId::default());
        let mut after = |round_trips| lanes.after_piece(provider, round_trips);
        assert_eq!([5.0; 5].map(&mut after), [2, 2, 2, 1, 1]);
        assert_eq!(after(50.0), 1);
        assert_eq!([500.0; 5].map(&mut after), [0, 0, 0, 1, 1]);
    }
}
