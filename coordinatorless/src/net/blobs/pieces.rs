//! Fetches long blobs in pieces of 4 MiB, from up to eight providers at once.
//!
//! Each provider serves one piece at a time, so fast providers serve more pieces, and no provider has to serve a new
//! peer alone. If a provider gives up, another one continues its piece. After an interruption, even by a restart, the
//! next fetch asks only for the missing parts.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt, GetRequest};
use tokio::time::timeout;

use super::fetch::{ANSWER, Attempt, FetchError, failed};
use super::{Blobs, iroh};
use crate::types::{Hash, PeerId};

/// Number of chunks in a piece. Blobs of one piece or less are fetched from one provider.
const PIECE: u64 = 4096;
/// Bytes in a chunk.
const CHUNK: u64 = 1024;
/// Maximum number of providers that serve pieces at once.
const MAX_SOURCES: usize = 8;
/// Timeout for one piece. A slower provider gets no more pieces.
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
        let Some((size, mut idle)) = self.sources(hash, providers, attempts).await else {
            return Ok(());
        };
        self.within(hash, max_len, size)?;
        let mut pieces = self.missing(hash, size).await?;
        let mut running = FuturesUnordered::new();
        loop {
            while !pieces.is_empty() && running.len() < MAX_SOURCES {
                let Some(provider) = idle.pop_front() else { break };
                let piece = pieces.pop_front().unwrap_or_default();
                running.push(async move {
                    (
                        provider,
                        self.fetch_piece(hash, size, piece.clone(), provider).await,
                        piece,
                    )
                });
            }
            match running.next().await {
                None => return Ok(()),
                Some((provider, Ok(()), _)) => idle.push_back(provider),
                Some((provider, Err(attempt), piece)) => {
                    self.gave_up();
                    attempts.push((provider, attempt.to_string()));
                    pieces.push_front(piece);
                }
            }
        }
    }

    /// Asks one provider after the other to prove the blob's length. Returns the length and the providers that have not
    /// failed, beginning with the one that proved it.
    async fn sources(
        &self,
        hash: Hash,
        providers: &[PeerId],
        attempts: &mut Vec<(PeerId, String)>,
    ) -> Option<(u64, VecDeque<PeerId>)> {
        for (at, provider) in providers.iter().enumerate() {
            match self.prove_length(hash, *provider, ANSWER).await {
                Ok((_, size)) => return Some((size, providers[at..].iter().copied().collect())),
                Err(attempt) => {
                    self.gave_up();
                    attempts.push((*provider, attempt.to_string()));
                }
            }
        }
        None
    }

    /// The missing parts of the blob, in pieces.
    async fn missing(&self, hash: Hash, size: u64) -> Result<VecDeque<ChunkRanges>, FetchError> {
        let held = self.store.observe(iroh(hash)).await;
        let held = held.map_err(|error| FetchError::Store(error.to_string()))?.ranges;
        let end = size.div_ceil(CHUNK);
        let missing = ChunkRanges::chunks(0..end) - &held;
        let starts = (0..end).step_by(PIECE as usize);
        let pieces = starts.map(|start| ChunkRanges::chunks(start..(start + PIECE).min(end)) & &missing);
        Ok(pieces.filter(|piece| !piece.is_empty()).collect())
    }

    async fn fetch_piece(&self, hash: Hash, size: u64, piece: ChunkRanges, provider: PeerId) -> Result<(), Attempt> {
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
        let late = || Attempt::Failed(format!("a piece took longer than {PIECE_TIME:?}"));
        timeout(PIECE_TIME, piece).await.unwrap_or_else(|_| Err(late()))
    }
}
