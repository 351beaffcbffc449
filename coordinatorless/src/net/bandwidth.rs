//! Bandwidth: a shared limit for transfers, and the count of all bytes sent and received.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::endpoint::{AfterHandshakeOutcome, Connection, EndpointHooks, WeakConnectionHandle};
use tokio::time::Instant;

/// After a pause, the bytes that the limit allows in this time may be transferred at once, without waiting.
const BURST: Duration = Duration::from_millis(250);

/// A limit in bytes (or frames) per second, shared by several transfers. Each caller waits until its bytes are due (the
/// generic cell rate algorithm of ITU-T I.371).
#[derive(Debug)]
pub(super) struct Rate {
    bytes_per_sec: u64,
    due: Mutex<Instant>,
}

impl Rate {
    /// A limit of `bytes_per_sec`, at least 1.
    pub fn new(bytes_per_sec: u64) -> Self {
        Self {
            bytes_per_sec: bytes_per_sec.max(1),
            due: Mutex::new(Instant::now()),
        }
    }

    /// Waits until `bytes` may be transferred.
    pub async fn take(&self, bytes: u64) {
        let until = {
            let mut due = self.due.lock().unwrap_or_else(PoisonError::into_inner);
            let now = Instant::now();
            let start = (*due).max(now.checked_sub(BURST).unwrap_or(now));
            *due = start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_sec as f64);
            *due
        };
        tokio::time::sleep_until(until).await;
    }
}

/// Bytes a second that all strangers (peers that are not members) together can always fetch, even while members fetch,
/// if this peer's upload has no limit. They are enough for a new peer to make progress.
const STRANGERS_LEAST: u64 = 1_000_000;
/// For this long after the last fetch by a member, members count as still fetching.
const MEMBER_PAUSE: Duration = Duration::from_millis(500);
/// Maximum of [`Shares::credit`], in bytes.
const MAX_CREDIT: u64 = 1 << 20;

/// How far this peer prefers another one that fetches from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rank {
    /// A member that has earned its vote. Most auditors are such members.
    Established,
    /// Any other member. Anybody can become one, with any number of keys.
    Member,
    Stranger,
}

/// Divides this peer's upload between members and strangers. Anybody may fetch, but this peer loses points if it cannot
/// send its data to an auditor in time. So while members fetch, strangers together get about half of the upload at
/// most.
#[derive(Debug)]
pub(super) struct Upload {
    limit: Option<Rate>,
    /// Strangers take turns, so a member waits for one of them at most.
    turn: tokio::sync::Mutex<()>,
    /// Members that are not established take turns in the same way.
    members_turn: tokio::sync::Mutex<()>,
    least: Rate,
    shares: Mutex<Shares>,
    /// Bytes of blobs and text sent to anybody.
    pub served: std::sync::atomic::AtomicU64,
}

#[derive(Debug, Default)]
struct Shares {
    /// When a member last fetched something.
    fetched: Option<Instant>,
    /// Number of bytes that strangers may still fetch without waiting. Each byte that a member fetches adds one.
    credit: u64,
}

impl Upload {
    /// At most `limit` bytes a second.
    pub fn new(limit: Option<u64>) -> Self {
        Self {
            limit: limit.map(Rate::new),
            turn: tokio::sync::Mutex::default(),
            members_turn: tokio::sync::Mutex::default(),
            least: Rate::new(STRANGERS_LEAST),
            shares: Mutex::default(),
            served: Default::default(),
        }
    }

    /// Waits until `bytes` may be sent to a peer of this rank.
    pub async fn take(&self, bytes: u64, rank: Rank) {
        let _turn = match rank {
            Rank::Established => None,
            Rank::Member => Some(self.members_turn.lock().await),
            Rank::Stranger => Some(self.turn.lock().await),
        };
        let is_member = rank != Rank::Stranger;
        match &self.limit {
            Some(limit) => limit.take(bytes).await,
            None if is_member || self.is_matched(bytes) => {}
            None => self.least.take(bytes).await,
        }
        if is_member {
            let mut shares = self.shares();
            shares.fetched = Some(Instant::now());
            shares.credit = shares.credit.saturating_add(bytes).min(MAX_CREDIT);
        }
    }

    /// Returns whether strangers may fetch `bytes` without waiting: no member is fetching, or [`Shares::credit`] covers
    /// them. In the second case, takes them from the credit.
    fn is_matched(&self, bytes: u64) -> bool {
        let mut shares = self.shares();
        if shares.fetched.is_none_or(|at| at.elapsed() >= MEMBER_PAUSE) {
            return true;
        }
        let rest = shares.credit.checked_sub(bytes);
        shares.credit = rest.unwrap_or(shares.credit);
        rest.is_some()
    }

    fn shares(&self) -> MutexGuard<'_, Shares> {
        self.shares.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts the bytes of all connections, whatever their protocol. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(super) struct Meter {
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug, Default)]
struct Counts {
    /// Bytes that were received outside the endpoint.
    elsewhere: u64,
    /// The sum of all results of [`Meter::take`].
    taken: u64,
    /// Bytes sent and received over connections that are closed now.
    sent: u64,
    received: u64,
    next: u64,
    open: HashMap<u64, WeakConnectionHandle>,
}

impl Meter {
    /// UDP payload sent and received, over all connections that completed their handshake.
    pub fn totals(&self) -> (u64, u64) {
        let counts = self.counts();
        let open = counts
            .open
            .values()
            .filter_map(WeakConnectionHandle::upgrade)
            .map(|connection| connection.stats());
        open.fold((counts.sent, counts.received), |(sent, received), stats| {
            (sent + stats.udp_tx.bytes, received + stats.udp_rx.bytes)
        })
    }

    pub fn add_elsewhere(&self, bytes: u64) {
        self.counts().elsewhere += bytes;
    }

    /// Returns the bytes of both directions since the last call.
    pub fn take(&self) -> u64 {
        let (sent, received) = self.totals();
        let mut counts = self.counts();
        let new = (sent + received + counts.elsewhere).saturating_sub(counts.taken);
        counts.taken += new;
        new
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EndpointHooks for Meter {
    async fn after_handshake<'a>(&'a self, connection: &'a Connection) -> AfterHandshakeOutcome {
        let handle = connection.weak_handle();
        let closed = handle.closed();
        let key = {
            let mut counts = self.counts();
            counts.next += 1;
            let key = counts.next;
            counts.open.insert(key, handle);
            key
        };
        let meter = self.clone();
        tokio::spawn(async move {
            let closed = closed.await;
            let mut counts = meter.counts();
            counts.open.remove(&key);
            if let Some(closed) = closed {
                counts.sent += closed.stats.udp_tx.bytes;
                counts.received += closed.stats.udp_rx.bytes;
            }
        });
        AfterHandshakeOutcome::accept()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn ten_transfers_together_stay_within_the_limit() {
        let rate = Rate::new(100_000);
        let start = Instant::now();
        futures::future::join_all((0..10).map(|_| rate.take(10_000))).await;
        let elapsed = start.elapsed();
        assert!(elapsed >= Duration::from_secs(1) - BURST, "{elapsed:?}");
    }
}
