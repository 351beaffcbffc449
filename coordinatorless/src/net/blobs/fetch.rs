//! Fetches blobs from other peers.
//!
//! The downloader of `iroh-blobs` tries providers in turn without a deadline or a limit on length. [`Blobs::fetch`]
//! gives up on a provider that stalls, continues with the next one where the last stopped, and refuses a blob that is
//! too long before fetching its contents.

use std::collections::{HashSet, VecDeque};
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use iroh::endpoint::{Connection, ConnectionError};
use iroh_blobs::api::blobs::BlobStatus;
use iroh_blobs::get::fsm::{self, BlobContentNext, ConnectedNext};
use iroh_blobs::get::request::get_verified_size;
use iroh_blobs::protocol::{ChunkRanges, GetRequest};
use tokio::time::timeout;

use super::{Blobs, chunks, iroh};
use crate::net::pace::{PAUSE, Pace};
use crate::net::text_of;
use crate::types::{Hash, PeerId};

/// Timeout for a connection to a provider (a peer that is asked for a blob), and for its first answer while other
/// providers are left.
pub(super) const ANSWER: Duration = Duration::from_secs(3);
/// The first and the longest turn of a provider in a fetch without a deadline. Each change of provider wastes the bytes
/// that are on their way, and the slow line may be this peer's own. So each turn is twice as long as the last.
const TURN: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(32));
/// A fetch counts against the limit on simultaneous transfers for this long, so that slow providers cannot block the
/// fetches from all others.
const COUNTED: Duration = Duration::from_secs(10);
/// While other providers are left, one provider gets at most 1/`TURNS` of a fetch's time. So at least `TURNS`
/// providers get a turn, however slow the first ones are.
const TURNS: u32 = 3;

/// Why a blob could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("blob {hash} is too long: expected at most {expected} bytes, found {found}")]
    TooLong {
        hash: Hash,
        expected: u64,
        /// The blob's actual length.
        found: u64,
    },
    /// No provider delivered the whole blob.
    #[error("none of {} providers delivered blob {hash}: {}", attempts.len(), list(attempts))]
    NotFound {
        hash: Hash,
        /// For each provider, why it failed.
        attempts: Vec<(PeerId, String)>,
    },
    #[error("blob {hash} did not arrive within {limit:?}: {}", list(attempts))]
    Timeout {
        hash: Hash,
        limit: Duration,
        /// For each provider that had failed by then, why it failed.
        attempts: Vec<(PeerId, String)>,
    },
    /// This peer's own store failed, for example because the disk is full.
    #[error("blob store: {0}")]
    Store(String),
}

fn list(attempts: &[(PeerId, String)]) -> String {
    attempts
        .iter()
        .map(|(peer, reason)| format!("{}: {reason}", peer.short()))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Counts of fetches since the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FetchCounters {
    /// Blobs fetched completely.
    pub fetched: u64,
    /// Payload bytes received.
    pub bytes: u64,
    /// How often a fetch gave up on a provider.
    pub failed_providers: u64,
    /// Blobs refused because they were too long.
    pub too_long: u64,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    fetched: AtomicU64,
    bytes: AtomicU64,
    failed_providers: AtomicU64,
    too_long: AtomicU64,
}

impl Blobs {
    /// Fetches a blob: a long one from several providers at once, a shorter one from the first that delivers it. Without
    /// a deadline, continues as long as one provider keeps up the [`Pace`].
    pub async fn fetch(
        &self,
        hash: Hash,
        max_len: u64,
        providers: &[PeerId],
        deadline: Option<Duration>,
    ) -> Result<(), FetchError> {
        let mut attempts = Vec::new();
        let fetched = self.fetch_from_any(hash, max_len, providers, deadline, &mut attempts);
        let Some(deadline) = deadline else { return fetched.await };
        let outcome = timeout(deadline, fetched).await;
        outcome.unwrap_or(Err(FetchError::Timeout {
            hash,
            limit: deadline,
            attempts,
        }))
    }

    async fn fetch_from_any(
        &self,
        hash: Hash,
        max_len: u64,
        providers: &[PeerId],
        deadline: Option<Duration>,
        attempts: &mut Vec<(PeerId, String)>,
    ) -> Result<(), FetchError> {
        self.protect(hash);
        let status = self
            .store
            .status(iroh(hash))
            .await
            .map_err(|error| FetchError::Store(error.to_string()))?;
        if let BlobStatus::Complete { size } = status {
            return self.within(hash, max_len, size);
        }
        let permit = self.transfers.acquire().await;
        let counted = async move {
            tokio::time::sleep(COUNTED).await;
            drop(permit);
            std::future::pending().await
        };
        let _listed = self.downloads.list(hash, max_len);
        tokio::select! {
            fetched = self.fetch_missing(hash, max_len, providers, deadline, attempts) => fetched,
            never = counted => never,
        }
    }

    async fn fetch_missing(
        &self,
        hash: Hash,
        max_len: u64,
        providers: &[PeerId],
        deadline: Option<Duration>,
        attempts: &mut Vec<(PeerId, String)>,
    ) -> Result<(), FetchError> {
        self.fetch_pieces(hash, max_len, providers, attempts).await?;
        // Providers that have failed are asked again after all others.
        let failed: HashSet<PeerId> = attempts.iter().map(|(peer, _)| *peer).collect();
        let (again, first): (Vec<PeerId>, Vec<PeerId>) = providers.iter().partition(|peer| failed.contains(peer));
        let all = first.into_iter().chain(again).collect();
        match self
            .by_turns(hash, Asked::Whole { max_len }, all, deadline, attempts)
            .await
        {
            Ok(true) => {
                self.protect(hash);
                self.counters.fetched.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
            Ok(false) => Err(FetchError::NotFound {
                hash,
                attempts: std::mem::take(attempts),
            }),
            Err(found) => self.within(hash, max_len, found),
        }
    }

    /// Asks providers in turn until one delivers. A provider that was only slow is asked again after the others, and
    /// the last one left has all the remaining time.
    ///
    /// Returns whether the data arrived. The error is the length of a blob that is too long.
    async fn by_turns(
        &self,
        hash: Hash,
        asked: Asked<'_>,
        mut providers: VecDeque<PeerId>,
        deadline: Option<Duration>,
        attempts: &mut Vec<(PeerId, String)>,
    ) -> Result<bool, u64> {
        let mut growing = TURN.0;
        while let Some(provider) = providers.pop_front() {
            let have_others_failed = attempts.iter().any(|(peer, _)| *peer != provider);
            let (turn, answer) = match providers.is_empty() {
                true if deadline.is_none() && have_others_failed => (TURN.1, PAUSE),
                true => (Duration::MAX, PAUSE),
                false => (deadline.map_or(growing, |deadline| deadline / TURNS), ANSWER),
            };
            let give = async {
                match asked {
                    Asked::Whole { max_len } => self.fetch_from(hash, max_len, provider, answer).await,
                    Asked::Part { len, wanted } => self.fetch_part(hash, len, wanted, provider, answer).await,
                }
            };
            let failed = match timeout(turn, give).await {
                Ok(Ok(())) => return Ok(true),
                Ok(Err(Attempt::TooLong(found))) => {
                    self.gave_up();
                    return Err(found);
                }
                Ok(Err(attempt)) => attempt.to_string(),
                Err(_) => {
                    if deadline.is_none() && turn >= TURN.1 {
                        // Providers that failed get another chance, or a slow one would have the fetch to itself.
                        let failed = attempts.iter().map(|(peer, _)| *peer);
                        let again: Vec<PeerId> = failed
                            .filter(|peer| *peer != provider && !providers.contains(peer))
                            .collect();
                        providers.extend(again);
                    }
                    providers.push_back(provider);
                    growing = (2 * growing).min(TURN.1);
                    format!("it took longer than {turn:?}")
                }
            };
            self.gave_up();
            attempts.retain(|(peer, _)| *peer != provider);
            attempts.push((provider, failed));
        }
        Ok(false)
    }

    pub(super) fn within(&self, hash: Hash, max_len: u64, found: u64) -> Result<(), FetchError> {
        if found <= max_len {
            return Ok(());
        }
        self.counters.too_long.fetch_add(1, Ordering::Relaxed);
        Err(FetchError::TooLong {
            hash,
            expected: max_len,
            found,
        })
    }

    /// Fetches the missing parts of a blob from one provider. Parts that arrived and were verified stay even if the
    /// provider fails.
    async fn fetch_from(&self, hash: Hash, max_len: u64, provider: PeerId, answer: Duration) -> Result<(), Attempt> {
        let local = self.store.remote().local(iroh(hash)).await.map_err(failed)?;
        if local.is_complete() {
            return Ok(());
        }
        let (connection, size) = self.prove_length(hash, provider, answer).await?;
        if size > max_len {
            return Err(Attempt::TooLong(size));
        }
        self.get_ranges(hash, size, connection, local.missing()).await?;
        if self.has(hash).await {
            Ok(())
        } else {
            Err(Attempt::Failed("it delivered only a part".into()))
        }
    }

    /// Fetches ranges of chunks (1024 bytes each) of a blob with a known length, from the first provider that delivers
    /// them. Returns the chunks with the hashes that prove them, as a BLAKE3 verified stream.
    pub async fn fetch_ranges(
        &self,
        hash: Hash,
        len: u64,
        ranges: &[Range<u64>],
        providers: &[PeerId],
        deadline: Duration,
    ) -> Result<Bytes, FetchError> {
        self.protect(hash);
        let wanted = chunks(ranges);
        let mut attempts = Vec::new();
        let fetched = self.part_from_any(hash, len, &wanted, providers, deadline, &mut attempts);
        match timeout(deadline, fetched).await {
            Ok(true) => self.proof(hash, wanted).await,
            Ok(false) => Err(FetchError::NotFound { hash, attempts }),
            Err(_) => Err(FetchError::Timeout {
                hash,
                limit: deadline,
                attempts,
            }),
        }
    }

    /// Fetches the missing parts of the ranges from one provider after the other. Returns whether this peer has all
    /// parts in the end.
    async fn part_from_any(
        &self,
        hash: Hash,
        len: u64,
        wanted: &ChunkRanges,
        providers: &[PeerId],
        deadline: Duration,
        attempts: &mut Vec<(PeerId, String)>,
    ) -> bool {
        let held = self.missing_of(hash, wanted).await;
        if held.is_ok_and(|missing| missing.is_empty()) {
            return true;
        }
        let providers = providers.iter().copied().collect();
        let part = Asked::Part { len, wanted };
        self.by_turns(hash, part, providers, Some(deadline), attempts).await == Ok(true)
    }

    async fn missing_of(&self, hash: Hash, wanted: &ChunkRanges) -> Result<ChunkRanges, Attempt> {
        let held = self.store.observe(iroh(hash)).await.map_err(failed)?.ranges;
        Ok(wanted.clone() - &held)
    }

    async fn fetch_part(
        &self,
        hash: Hash,
        len: u64,
        wanted: &ChunkRanges,
        provider: PeerId,
        answer: Duration,
    ) -> Result<(), Attempt> {
        let missing = self.missing_of(hash, wanted).await?;
        if missing.is_empty() {
            return Ok(());
        }
        let (connection, size) = self.prove_length(hash, provider, answer).await?;
        if size != len {
            return Err(Attempt::Failed(format!(
                "it proved a length of {size} bytes, expected {len}"
            )));
        }
        let request = GetRequest::blob_ranges(iroh(hash), missing);
        self.get_ranges(hash, size, connection, request).await
    }

    /// Returns the bytes of these ranges with the hashes that prove them.
    async fn proof(&self, hash: Hash, wanted: ChunkRanges) -> Result<Bytes, FetchError> {
        let export = self.store.export_bao(iroh(hash), wanted).bao_to_vec().await;
        export
            .map(Bytes::from)
            .map_err(|error| FetchError::Store(error.to_string()))
    }

    pub(super) async fn connect(&self, provider: PeerId) -> Result<Connection, Attempt> {
        self.pool
            .get(provider, ANSWER)
            .await
            .map_err(|error| Attempt::Failed(error.to_string()))
    }

    /// Returns a connection to the provider, and the blob's length, which the blob's last chunk proves. The length is
    /// checked before the contents are requested, since the provider would at once send as much as the receive window
    /// allows. The provider must respond within `answer`.
    pub(super) async fn prove_length(
        &self,
        hash: Hash,
        provider: PeerId,
        answer: Duration,
    ) -> Result<(Connection, u64), Attempt> {
        let connection = self.connect(provider).await?;
        let proven = timeout(answer, get_verified_size(&connection, &iroh(hash))).await;
        let proven = proven.map_err(|_| Attempt::Failed(format!("silent for {answer:?}")))?;
        let (size, _) = proven.map_err(|_| connection.close_reason().map_or_else(none, lost))?;
        Ok((connection, size))
    }

    /// Fetches the requested ranges of a blob of `size` bytes. Verifies and stores each chunk as it arrives.
    pub(super) async fn get_ranges(
        &self,
        hash: Hash,
        size: u64,
        connection: Connection,
        request: GetRequest,
    ) -> Result<(), Attempt> {
        let request = fsm::start(connection, request, Default::default());
        let mut pace = Pace::default();
        let header = pace.wait(async {
            match request.next().await.map_err(failed)?.next().await.map_err(failed)? {
                ConnectedNext::StartRoot(root) => root.next().next().await.map_err(|_| none()),
                _ => Err(Attempt::Failed("it responded to another request".into())),
            }
        });
        let (mut content, announced) = header.await.ok_or_else(stalled)??;
        let size = NonZeroU64::new(announced).filter(|_| announced == size);
        // The empty blob is never fetched, since every store has it.
        let size = size
            .ok_or_else(|| Attempt::Failed(format!("it announced {announced} bytes after proving another length")))?;
        let import = self.store.import_bao(iroh(hash), size, 64).await.map_err(failed)?;
        let mut received = 0;
        let end = loop {
            match pace.wait(content.next()).await.ok_or_else(stalled)? {
                BlobContentNext::More((next, item)) => {
                    import.tx.send(item.map_err(failed)?).await.map_err(failed)?;
                    content = next;
                    let total = content.stats().payload_bytes_read;
                    pace.arrived(total - received);
                    self.received(total - received).await;
                    received = total;
                    // Protects the blob from garbage collection during a long transfer.
                    self.protect(hash);
                }
                BlobContentNext::Done(end) => break end,
            }
        };
        drop(import.tx);
        import.rx.await.map_err(failed)?.map_err(failed)?;
        if let fsm::EndBlobNext::Closing(closing) = end.next() {
            // All requested data has arrived, so errors at the end of the stream do not matter.
            let _ = timeout(ANSWER, closing.next()).await;
        }
        Ok(())
    }

    pub(super) fn gave_up(&self) {
        self.counters.failed_providers.fetch_add(1, Ordering::Relaxed);
    }

    async fn received(&self, bytes: u64) {
        self.counters.bytes.fetch_add(bytes, Ordering::Relaxed);
        if let Some(rate) = self.download.as_ref().filter(|_| bytes > 0) {
            rate.take(bytes).await;
        }
    }

    pub fn counters(&self) -> FetchCounters {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        FetchCounters {
            fetched: read(&self.counters.fetched),
            bytes: read(&self.counters.bytes),
            failed_providers: read(&self.counters.failed_providers),
            too_long: read(&self.counters.too_long),
        }
    }
}

/// Why a provider failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Attempt {
    #[error("it proved a length of {0} bytes")]
    TooLong(u64),
    #[error("{0}")]
    Failed(String),
}

/// The part of a blob that a fetch requests.
#[derive(Clone, Copy)]
enum Asked<'a> {
    /// All of a blob, which may have at most `max_len` bytes.
    Whole { max_len: u64 },
    /// Some chunks of a blob of known length.
    Part { len: u64, wanted: &'a ChunkRanges },
}

fn none() -> Attempt {
    Attempt::Failed("it does not have the blob".to_owned())
}

fn lost(reason: ConnectionError) -> Attempt {
    failed(format_args!("the connection ended: {reason}"))
}

pub(super) fn failed(error: impl std::fmt::Display) -> Attempt {
    Attempt::Failed(text_of(error))
}

fn stalled() -> Attempt {
    Attempt::Failed("its bytes stopped arriving".to_owned())
}
