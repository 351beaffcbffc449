//! Blocks (parts of 1 MiB) of the data sets that the run trains on. A peer need not hold all of them: it asks others for
//! those that it trains on next.
//!
//! Each request has its own stream. The receiver checks the block against its hash.
//!
//! ```text
//! request    index of the block, u32 LE; for a further set, u32::MAX and the hash of its manifest come first
//! response   length, u32 LE (0: the peer does not have it), then the bytes
//! ```

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use iroh::endpoint::{Connection, RecvStream, SendStream};
use iroh::protocol::{AcceptError, ProtocolHandler};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::bandwidth::{Rank, Rate, Upload};
use super::endpoint::{Gate, peer_id};
use super::pace::{PAUSE, Pace};
use super::pool::Pool;
use super::{NetError, text_of};
use crate::types::{Hash, PeerId};

/// Maximum number of blocks that this peer sends at once to established members, and as many to other members. They
/// are in memory meanwhile. Further requests wait.
const MEMBERS: usize = 32;
/// Maximum number of blocks that this peer sends to strangers (peers that are not members) at once.
const STRANGERS: usize = 4;
/// Timeout for receiving a request.
const ASKING: Duration = Duration::from_secs(5);
/// Timeout for opening a connection.
const OPENING: Duration = Duration::from_secs(4);
/// Longest time for which a block counts towards [`MEMBERS`] or [`STRANGERS`] after this peer has sent it, while the
/// receiver has not acknowledged all of it.
const DRAIN: Duration = Duration::from_secs(20);
/// Bytes sent or received at a time. Blobs have the same unit, so both get equal shares of a limited upload.
const CHUNK: usize = 16 << 10;
/// The start of a request that names a set. No block has this index.
const NAMES_SET: u32 = u32::MAX;

/// Returns the bytes of a block, if this peer has it. It may read from the disk.
pub type ReadBlock = Box<dyn Fn(u32) -> Option<Bytes> + Send + Sync>;
/// Does the same as [`ReadBlock`] for the further set whose manifest has this hash.
pub type ReadSetBlock = Box<dyn Fn(Hash, u32) -> Option<Bytes> + Send + Sync>;

/// A further set or `None` for the first one, and the index of a block in it.
type Wanted = (Option<Hash>, u32);

/// Sends blocks to other peers.
#[derive(Clone)]
pub(super) struct DataServer(Arc<Inner>);

struct Inner {
    /// Set by the first [`DataServer::serve`].
    read: OnceLock<ReadBlock>,
    read_set: OnceLock<ReadSetBlock>,
    gate: Gate,
    upload: Arc<Upload>,
    established: Semaphore,
    members: Semaphore,
    strangers: Semaphore,
}

impl std::fmt::Debug for DataServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DataServer")
    }
}

impl DataServer {
    pub fn new(gate: Gate, upload: Arc<Upload>) -> Self {
        Self(Arc::new(Inner {
            read: OnceLock::new(),
            read_set: OnceLock::new(),
            gate,
            upload,
            established: Semaphore::new(MEMBERS),
            members: Semaphore::new(MEMBERS),
            strangers: Semaphore::new(STRANGERS),
        }))
    }

    /// Serves blocks from now on. Later calls change nothing.
    pub fn serve(&self, read: ReadBlock) {
        let _ = self.0.read.set(read);
    }

    /// Serves blocks of further sets from now on. Later calls change nothing.
    pub fn serve_sets(&self, read: ReadSetBlock) {
        let _ = self.0.read_set.set(read);
    }

    async fn answer(&self, peer: PeerId, send: &mut SendStream, receive: &mut RecvStream) -> Result<(), String> {
        let (set, index) = timeout(ASKING, read_request(receive)).await.map_err(text_of)??;
        let rank = self.0.gate.rank(&peer);
        let places = match rank {
            Rank::Established => &self.0.established,
            Rank::Member => &self.0.members,
            Rank::Stranger => &self.0.strangers,
        };
        // This fails only if the semaphore is closed, which never happens.
        let _place = places.acquire().await.map_err(text_of)?;
        let inner = self.0.clone();
        let read = move || match set {
            None => inner.read.get()?(index),
            Some(set) => inner.read_set.get()?(set, index),
        };
        let block = tokio::task::spawn_blocking(read).await.map_err(text_of)?;
        let block = block.unwrap_or_default();
        let header = (block.len() as u32).to_le_bytes();
        // Higher numbers name lists about the text, for which peers ask all the time.
        let is_text = index < 1 << 31 && !block.is_empty();
        for chunk in std::iter::once(&header[..]).chain(block.chunks(CHUNK)) {
            let served = if is_text { chunk.len() as u64 } else { 0 };
            self.0
                .upload
                .served
                .fetch_add(served, std::sync::atomic::Ordering::Relaxed);
            self.0.upload.take(chunk.len() as u64, rank).await;
            let sent = timeout(PAUSE, send.write_all(chunk)).await;
            sent.map_err(text_of)?.map_err(text_of)?;
        }
        send.finish().map_err(text_of)?;
        // The block stays in memory until the peer has received all of it. The block counts towards the limit until
        // then, but not longer than `DRAIN`.
        let _ = timeout(DRAIN, send.stopped()).await;
        Ok(())
    }
}

async fn read_request(receive: &mut RecvStream) -> Result<Wanted, String> {
    let (mut index, mut set) = ([0; 4], [0; 32]);
    receive.read_exact(&mut index).await.map_err(text_of)?;
    if u32::from_le_bytes(index) != NAMES_SET {
        return Ok((None, u32::from_le_bytes(index)));
    }
    receive.read_exact(&mut set).await.map_err(text_of)?;
    receive.read_exact(&mut index).await.map_err(text_of)?;
    Ok((Some(Hash(set)), u32::from_le_bytes(index)))
}

impl ProtocolHandler for DataServer {
    /// Answers the requests of a connection, one after the other.
    async fn accept(&self, connection: Connection) -> Result<(), AcceptError> {
        let peer = peer_id(connection.remote_id());
        while let Ok((mut send, mut receive)) = connection.accept_bi().await {
            let sent = tokio::select! {
                sent = self.answer(peer, &mut send, &mut receive) => sent,
                _ = connection.closed() => break,
            };
            if let Err(reason) = sent {
                tracing::debug!(peer = %peer.short(), reason, "a block was not sent");
                let _ = send.reset(1u32.into());
            }
        }
        Ok(())
    }
}

/// Fetches a block of at most `max_len` bytes from one peer. Returns `None` if the peer does not have it.
pub(super) async fn fetch(
    pool: &Pool,
    peer: PeerId,
    (set, block): Wanted,
    max_len: u64,
    download: Option<&Rate>,
) -> Result<Option<Vec<u8>>, NetError> {
    let connection = pool.get(peer, OPENING).await?;
    let lost = |reason: String| NetError::Unreachable { peer, reason };
    let (mut send, mut receive) = connection.open_bi().await.map_err(|error| lost(text_of(error)))?;
    let mut request = set.map_or(Vec::new(), |set| [&NAMES_SET.to_le_bytes()[..], &set.0].concat());
    request.extend(block.to_le_bytes());
    let asked = send.write_all(&request).await;
    asked.map_err(|error| lost(text_of(error)))?;
    // This fails only if the stream was closed, which the next read reports.
    let _ = send.finish();
    let (mut pace, silent) = (Pace::default(), || NetError::Timeout { peer, limit: PAUSE });
    let mut header = [0; 4];
    // The request may wait until the provider has served others. That time does not count against the block.
    let read = Pace::default().wait(receive.read_exact(&mut header)).await;
    read.ok_or_else(silent)?.map_err(|error| lost(text_of(error)))?;
    let len = u32::from_le_bytes(header) as usize;
    if len as u64 > max_len {
        let reason = format!("expected a block of at most {max_len} bytes, found {len}");
        return Err(NetError::BadAnswer { peer, reason });
    }
    // The vector grows with the data received, not with the announced length.
    let mut bytes = Vec::new();
    while bytes.len() < len {
        let chunk = pace.wait(receive.read_chunk((len - bytes.len()).min(CHUNK))).await;
        let chunk = chunk.ok_or_else(silent)?.map_err(|error| lost(text_of(error)))?;
        let chunk = chunk.ok_or_else(|| lost("the stream ended".to_owned()))?;
        pace.arrived(chunk.len() as u64);
        bytes.extend_from_slice(&chunk);
        if let Some(rate) = download {
            rate.take(chunk.len() as u64).await;
        }
    }
    Ok((len > 0).then_some(bytes))
}
