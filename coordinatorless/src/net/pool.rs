//! Keeps the connections for requests, blobs and blocks open for reuse.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use iroh::Endpoint;
use iroh::endpoint::Connection;

use super::dial::{DialError, dial};
use super::endpoint::public_key;
use super::{NetError, text_of};
use crate::types::PeerId;

/// Maximum number of connections in the pool. When it is full, closed connections are removed. If all are open, further
/// connections are not kept for reuse.
const MAX_KEPT: usize = 256;
/// A connection is silent after this many seconds without a packet. A living peer sends one every two seconds.
const SILENT_SECS: u32 = 5;

/// Open connections of one protocol, for reuse.
#[derive(Debug)]
pub(super) struct Pool {
    endpoint: Endpoint,
    alpn: Vec<u8>,
    entries: Mutex<HashMap<PeerId, Arc<PoolEntry>>>,
}

/// The connection to one peer. While one caller dials, the others wait for its connection, since the other peer admits
/// only few connections of one stranger.
#[derive(Debug, Default)]
struct PoolEntry {
    open: Mutex<Option<Connection>>,
    dialling: Arc<tokio::sync::Mutex<()>>,
}

impl PoolEntry {
    fn open(&self) -> Option<Connection> {
        let open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.as_ref().filter(|open| open.close_reason().is_none()).cloned()
    }
}

impl Pool {
    pub fn new(endpoint: Endpoint, alpn: Vec<u8>) -> Self {
        Self {
            endpoint,
            alpn,
            entries: Mutex::default(),
        }
    }

    /// Returns an open connection to `peer`, dialled within `limit` if there is none.
    pub async fn get(&self, peer: PeerId, limit: Duration) -> Result<Connection, NetError> {
        let entry = self.entry(peer);
        if let Some(open) = entry.open() {
            return Ok(open);
        }
        let opened = tokio::time::timeout(limit, async {
            let turn = entry.dialling.clone().lock_owned().await;
            if let Some(open) = entry.open() {
                return Ok(open);
            }
            let (endpoint, alpn, key, entry) = (
                self.endpoint.clone(),
                self.alpn.clone(),
                public_key(peer)?,
                entry.clone(),
            );
            // Dials in a separate task: if this caller stops waiting, the other callers still get the connection.
            let dialled = tokio::spawn(async move {
                let _turn = turn;
                let connection = dial(&endpoint, key, &alpn, limit).await?;
                *entry.open.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection.clone());
                tokio::spawn(forget_if_silent(Arc::downgrade(&entry), connection.stable_id()));
                Ok(connection)
            });
            match dialled.await {
                Ok(dialled) => dialled.map_err(|error| NetError::Dial { peer, error }),
                Err(error) => Err(NetError::Unreachable {
                    peer,
                    reason: text_of(error),
                }),
            }
        });
        let error = DialError::NoAnswer;
        opened.await.unwrap_or(Err(NetError::Dial { peer, error }))
    }

    pub fn connected(&self) -> Vec<PeerId> {
        let open = |(peer, entry): (&PeerId, &Arc<PoolEntry>)| entry.open().map(|_| *peer);
        self.entries().iter().filter_map(open).collect()
    }

    fn entry(&self, peer: PeerId) -> Arc<PoolEntry> {
        let mut entries = self.entries();
        if let Some(entry) = entries.get(&peer) {
            return entry.clone();
        }
        if entries.len() >= MAX_KEPT {
            // Callers that dial, or wait for another caller's dial, have a second reference to the entry, which then
            // stays.
            entries.retain(|_, entry| Arc::strong_count(entry) > 1 || entry.open().is_some());
        }
        let entry = Arc::<PoolEntry>::default();
        if entries.len() < MAX_KEPT {
            entries.insert(peer, entry.clone());
        }
        entry
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<PeerId, Arc<PoolEntry>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the entry's connection from the pool once the peer is silent. The peer may have restarted, and then only a
/// new connection reaches it. Transfers on the old connection continue, since the network may only have paused.
async fn forget_if_silent(entry: Weak<PoolEntry>, id: usize) {
    let (mut heard, mut silent) = (0, 0);
    while silent < SILENT_SECS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let open = entry.upgrade().and_then(|entry| entry.open());
        let Some(open) = open.filter(|open| open.stable_id() == id) else {
            return;
        };
        let packets = open.stats().udp_rx.datagrams;
        (heard, silent) = (packets, if packets == heard { silent + 1 } else { 0 });
    }
    if let Some(entry) = entry.upgrade() {
        let mut open = entry.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.take_if(|open| open.stable_id() == id);
    }
}
