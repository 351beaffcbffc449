//! Blobs: contributions and snapshots, addressed by their BLAKE3 hash and verified while they arrive. Other modules
//! store and fetch blobs only through this one.
//!
//! - This file: the store, the serving side, and garbage collection. [`Blobs::retain`] names the blobs to keep; the
//!   others are deleted.
//! - `auditors`: notes who has fetched this peer's accumulators.
//! - `downloads`: lists the long fetches in progress.
//! - `excerpt`: stores only some chunks of a long file.
//! - `fetch`: fetches a blob from one provider after the other.
//! - `pieces`: fetches a long blob in pieces, from several providers at once.
//! - `upkeep`: deletes the files that the store leaves behind, and measures its folder.

pub(super) mod auditors;
mod downloads;
mod excerpt;
mod fetch;
mod pieces;
mod upkeep;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use iroh::Endpoint;
use iroh_blobs::api::blobs::{AddPathOptions, ImportMode};
use iroh_blobs::protocol::{ChunkRanges, ChunkRangesExt};
use iroh_blobs::provider::events::{
    AbortReason, ConnectMode, EventMask, EventSender, ProviderMessage, RequestMode, ThrottleMode,
};
use iroh_blobs::store::fs::FsStore;
use iroh_blobs::store::fs::options::Options;
use iroh_blobs::store::{GcConfig, ProtectCb, ProtectOutcome};
use iroh_blobs::{BlobFormat, BlobsProtocol};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::NetError;
use super::bandwidth::{Rate, Upload};
use super::endpoint::{Gate, peer_id};
use super::pool::Pool;
use crate::types::{Hash, PeerId};

use downloads::Downloads;
pub use excerpt::HashedFile;
use fetch::Counters;
pub use fetch::{FetchCounters, FetchError};
use upkeep::Upkeep;

/// Maximum number of whole blobs that are fetched at once, not counting slow fetches.
const MAX_TRANSFERS: usize = 32;
/// Maximum number of uploads that wait for bandwidth, to established members, other members and strangers. Each holds
/// data in memory, so further ones are refused.
const MAX_WAITING: [usize; 3] = [1024, 256, 128];
/// Interval of garbage collection, which runs for [`FRESH`] after each [`Blobs::retain`].
const COLLECT: Duration = Duration::from_secs(2);
/// A blob that arrived within this time is not garbage, since the last caller of [`Blobs::retain`] may not have known
/// of it.
const FRESH: Duration = Duration::from_secs(30);
/// A blob counts as being fetched for this long after a request. A joiner asks again at least as often.
const FETCHED: Duration = Duration::from_secs(600);
/// Interval at which the store commits its transactions.
const COMMIT: Duration = Duration::from_millis(20);
/// Blobs of at least this many bytes are mapped into memory instead of copied: snapshots, and the shards of large
/// models, of which one round may have gigabytes.
const MAPPED: u64 = 1 << 20;

/// Blobs that the garbage collector must keep.
#[derive(Debug, Default)]
struct Keep {
    /// The blobs that the last call of [`Blobs::retain`] named. Before the first call nothing is deleted.
    wanted: HashSet<iroh_blobs::Hash>,
    fresh: HashMap<iroh_blobs::Hash, Instant>,
    /// The collector deletes garbage only until this time.
    due_until: Option<Instant>,
}

/// A blob's file outside the store.
#[derive(Debug)]
struct Outside {
    path: PathBuf,
    /// The time of the last request of another peer.
    asked_at: Option<Instant>,
}

/// A connection over which another peer fetches blobs.
struct Client {
    peer: PeerId,
    /// One upload of each connection may wait beyond [`MAX_WAITING`], so that a flood locks nobody out.
    place: Arc<Semaphore>,
    closed: CancellationToken,
}

/// The blobs of this peer.
#[derive(Debug)]
pub(super) struct Blobs {
    store: FsStore,
    folder: PathBuf,
    keep: Arc<Mutex<Keep>>,
    /// The files of [`Blobs::put_file`], which lie outside the store.
    files: Arc<Mutex<HashMap<Hash, Outside>>>,
    pool: Pool,
    download: Option<Arc<Rate>>,
    transfers: Semaphore,
    downloads: Downloads,
    counters: Counters,
    upkeep: Upkeep,
    /// Bytes of blobs that other peers have fetched from this one.
    pub sent: Arc<AtomicU64>,
    pub auditors: auditors::Auditors,
}

impl Blobs {
    /// Opens the store in `<dir>/blobs`.
    pub async fn open(dir: &Path, endpoint: Endpoint, download: Option<Arc<Rate>>) -> Result<Self, NetError> {
        let folder = dir.join("blobs");
        let failed = |error: String| NetError::Blobs {
            folder: folder.clone(),
            reason: error,
        };
        tokio::fs::create_dir_all(&folder)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let keep = Arc::new(Mutex::new(Keep::default()));
        let mut options = Options::new(&folder);
        options.batch.max_write_duration = COMMIT;
        options.gc = Some(collector(keep.clone(), COLLECT, FRESH));
        let store = FsStore::load_with_opts(folder.join("blobs.db"), options)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let pool = Pool::new(endpoint, iroh_blobs::ALPN.to_vec());
        let transfers = Semaphore::new(MAX_TRANSFERS);
        Ok(Self {
            upkeep: Upkeep::start(store.clone(), folder.clone()),
            store,
            folder,
            keep,
            files: Arc::default(),
            pool,
            download,
            transfers,
            downloads: Downloads::default(),
            counters: Counters::default(),
            sent: Arc::default(),
            auditors: auditors::Auditors::default(),
        })
    }

    /// Returns the handler that sends blobs to other peers, to members before strangers.
    pub fn protocol(&self, upload: Arc<Upload>, gate: Gate) -> BlobsProtocol {
        let mask = EventMask {
            connected: ConnectMode::Notify,
            get: RequestMode::Notify,
            throttle: ThrottleMode::Intercept,
            ..EventMask::DEFAULT
        };
        let (events, mut messages) = EventSender::channel(256, mask);
        let (sent, files) = (self.sent.clone(), self.files.clone());
        let auditors = self.auditors.clone();
        tokio::spawn(async move {
            let mut clients: HashMap<u64, Client> = HashMap::new();
            let places = MAX_WAITING.map(|places| Arc::new(Semaphore::new(places)));
            while let Some(message) = messages.recv().await {
                match message {
                    ProviderMessage::ClientConnectedNotify(message) => {
                        let peer = message.endpoint_id.map(peer_id).unwrap_or_default();
                        let (place, closed) = (Arc::new(Semaphore::new(1)), CancellationToken::new());
                        clients.insert(message.connection_id, Client { peer, place, closed });
                    }
                    ProviderMessage::ConnectionClosed(message) => {
                        if let Some(client) = clients.remove(&message.connection_id) {
                            client.closed.cancel();
                        }
                    }
                    ProviderMessage::GetRequestReceivedNotify(message) => {
                        let hash = Hash(*message.request.hash.as_bytes());
                        if let Some(client) = clients.get(&message.connection_id)
                            && gate.is_member(&client.peer)
                        {
                            auditors.on_fetch(client.peer, hash);
                        }
                        let mut files = files.lock().unwrap_or_else(PoisonError::into_inner);
                        if let Some(file) = files.get_mut(&hash) {
                            file.asked_at = Some(Instant::now());
                        }
                    }
                    ProviderMessage::Throttle(message) => {
                        // Without an entry the connection is closed. Dropping the message ends its upload.
                        let Some(client) = clients.get(&message.connection_id) else {
                            continue;
                        };
                        upload.served.fetch_add(message.size, Ordering::Relaxed);
                        if gate.is_member(&client.peer) {
                            sent.fetch_add(message.size, Ordering::Relaxed);
                        }
                        let (rank, upload, closed) = (gate.rank(&client.peer), upload.clone(), client.closed.clone());
                        let mut places = [&client.place, &places[rank as usize]].into_iter();
                        let place = places.find_map(|places| places.clone().try_acquire_owned().ok());
                        tokio::spawn(async move {
                            let allowed = match place {
                                Some(_place) => closed.run_until_cancelled(upload.take(message.size, rank)).await,
                                None => None,
                            };
                            let answer = allowed.ok_or(AbortReason::RateLimited);
                            // Fails only if the transfer has ended.
                            let _ = message.tx.send(answer).await;
                        });
                    }
                    _ => {}
                }
            }
        });
        BlobsProtocol::new(&self.store, Some(events))
    }

    /// Stores bytes and returns their BLAKE3 hash.
    pub async fn put(&self, bytes: Bytes) -> Result<Hash, NetError> {
        let hash = Hash::of(&bytes);
        self.protect(hash);
        let tag = self
            .store
            .add_bytes(bytes)
            .temp_tag()
            .await
            .map_err(|error| self.failed(error))?;
        self.protect(hash);
        hold(tag);
        Ok(hash)
    }

    /// Stores a file. A large file is referenced, not copied, so it must not change while [`Blobs::retain`] names it.
    pub async fn put_file(&self, path: &Path) -> Result<Hash, NetError> {
        let path = std::path::absolute(path).map_err(|error| self.failed(error))?;
        let options = AddPathOptions {
            path: path.clone(),
            format: BlobFormat::Raw,
            // The store can only remember paths that are valid UTF-8.
            mode: path.to_str().map_or(ImportMode::Copy, |_| ImportMode::TryReference),
        };
        let tag = self
            .store
            .add_path_with_opts(options)
            .temp_tag()
            .await
            .map_err(|error| self.failed(error))?;
        let hash = Hash(*tag.hash().as_bytes());
        self.files().retain(|_, file| file.path.exists());
        self.files().insert(hash, Outside { path, asked_at: None });
        self.protect(hash);
        hold(tag);
        Ok(hash)
    }

    /// Waits until everything stored so far is committed. The store commits in batches, and loses an open batch if the
    /// process is killed.
    pub async fn flush(&self) -> Result<(), NetError> {
        self.store.sync_db().await.map_err(|error| self.failed(error))
    }

    /// Waits until these blobs would survive a power cut. iroh-blobs 0.104 does not sync the files of an imported blob.
    pub async fn sync(&self, hashes: &[Hash]) -> Result<(), NetError> {
        let paths = Options::new(&self.folder).path;
        let files_of = |hash: &Hash| [paths.data_path(&iroh(*hash)), paths.outboard_path(&iroh(*hash))];
        // Small blobs lie in the database.
        let mut files = Vec::from_iter(hashes.iter().flat_map(files_of).filter(|path| path.exists()));
        if !files.is_empty() {
            files.push(paths.data_path);
        }
        for path in files {
            let file = tokio::fs::File::open(path).await.map_err(|error| self.failed(error))?;
            file.sync_all().await.map_err(|error| self.failed(error))?;
        }
        self.flush().await
    }

    /// The bytes of a blob, if this peer has all of it.
    pub async fn get(&self, hash: Hash) -> Result<Option<Bytes>, NetError> {
        if !self.has(hash).await {
            return Ok(None);
        }
        let outside = self.files().get(&hash).map(|file| file.path.clone());
        let path = outside.unwrap_or_else(|| Options::new(&self.folder).path.data_path(&iroh(hash)));
        if path.metadata().is_ok_and(|file| file.len() >= MAPPED)
            && let Ok(Some(bytes)) = tokio::task::spawn_blocking(move || map(&path, hash)).await
        {
            return Ok(Some(bytes));
        }
        self.store
            .get_bytes(iroh(hash))
            .await
            .map(Some)
            .map_err(|error| self.failed(error))
    }

    /// Returns whether this peer has all of a blob.
    pub async fn has(&self, hash: Hash) -> bool {
        self.store.has(iroh(hash)).await.unwrap_or(false)
    }

    /// The number of bytes of a blob that this peer has.
    pub async fn held(&self, hash: Hash) -> u64 {
        let observed = self.store.observe(iroh(hash)).await;
        observed.map_or(0, |bitfield| bitfield.total_bytes())
    }

    pub fn is_fetched(&self, hash: Hash) -> bool {
        let asked_at = self.files().get(&hash).and_then(|file| file.asked_at);
        asked_at.is_some_and(|at| at.elapsed() < FETCHED)
    }

    pub fn longest_download(&self) -> Option<(u64, Hash)> {
        self.downloads.longest()
    }

    /// Returns whether a peer accepts a connection for blobs, which then stays open.
    pub async fn reaches(&self, peer: PeerId) -> bool {
        self.connect(peer).await.is_ok()
    }

    /// Peers with an open connection for blobs.
    pub fn connected(&self) -> Vec<PeerId> {
        self.pool.connected()
    }

    /// Keeps these blobs and those that arrived lately ([`FRESH`]). All others are garbage.
    pub fn retain(&self, keep: &HashSet<Hash>) {
        let mut state = self.keep();
        state.wanted = keep.iter().map(|&hash| iroh(hash)).collect();
        // The collector stops at this time. A blob that arrives after this call is fresh for longer, so it is never
        // deleted before the next call, which can name it.
        state.due_until = Some(Instant::now() + FRESH);
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Bytes that the store takes on disk.
    pub async fn disk_bytes(&self) -> u64 {
        upkeep::disk_bytes(&self.folder).await
    }

    /// Bytes that the store took on disk when it was measured last.
    pub fn recent_disk_bytes(&self) -> u64 {
        self.upkeep.bytes()
    }

    fn protect(&self, hash: Hash) {
        self.keep().fresh.insert(iroh(hash), Instant::now());
    }

    fn files(&self) -> MutexGuard<'_, HashMap<Hash, Outside>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keep(&self) -> MutexGuard<'_, Keep> {
        self.keep.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failed(&self, error: impl std::fmt::Display) -> NetError {
        NetError::Blobs {
            folder: self.folder.clone(),
            reason: error.to_string(),
        }
    }
}

/// Maps a file into memory if it has this hash. The bytes take no memory until the caller reads them.
fn map(path: &Path, hash: Hash) -> Option<Bytes> {
    let file = std::fs::File::open(path).ok()?;
    if blake3::Hasher::new().update_reader(&file).ok()?.finalize() != hash.0 {
        return None;
    }
    // SAFETY: the file must not change while it is mapped. The store never writes to a complete blob, callers of
    // `put_file` promise the same, and the peer has locked its directory. Deleting the file leaves the map intact.
    unsafe { memmap2::Mmap::map(&file) }.ok().map(Bytes::from_owner)
}

/// Converts ranges of chunks into the form that the store uses.
fn chunks(ranges: &[Range<u64>]) -> ChunkRanges {
    let each = ranges.iter().cloned().map(ChunkRanges::chunks);
    each.fold(ChunkRanges::empty(), |all, range| all | range)
}

/// Keeps the tag of a new blob for [`FRESH`]. A collection that has just begun has read [`Keep`] without this blob, and no other peer
/// may have a copy.
fn hold(tag: iroh_blobs::api::TempTag) {
    tokio::spawn(async move {
        tokio::time::sleep(FRESH).await;
        drop(tag);
    });
}

fn iroh(hash: Hash) -> iroh_blobs::Hash {
    iroh_blobs::Hash::from_bytes(hash.0)
}

/// Returns settings with which the store deletes garbage every `interval`, until [`Keep::due_until`]. Blobs that
/// arrived within `fresh` are kept.
fn collector(keep: Arc<Mutex<Keep>>, interval: Duration, fresh: Duration) -> GcConfig {
    let add_protected: ProtectCb = Arc::new(move |live| {
        let outcome = mark(&mut keep.lock().unwrap_or_else(PoisonError::into_inner), live, fresh);
        Box::pin(std::future::ready(outcome))
    });
    GcConfig {
        interval,
        add_protected: Some(add_protected),
    }
}

fn mark(keep: &mut Keep, live: &mut HashSet<iroh_blobs::Hash>, fresh: Duration) -> ProtectOutcome {
    let now = Instant::now();
    keep.fresh.retain(|_, since| now.duration_since(*since) < fresh);
    live.extend(keep.wanted.iter().chain(keep.fresh.keys()).copied());
    if keep.due_until.is_some_and(|until| now < until) {
        ProtectOutcome::Continue
    } else {
        ProtectOutcome::Abort
    }
}

/// The blobs in a folder that no process uses, for reading only.
#[derive(Debug)]
pub struct BlobsAtRest {
    store: FsStore,
    folder: PathBuf,
}

impl BlobsAtRest {
    /// Opens the store in `folder`. The store writes to its folder when it opens, so pass a copy of a peer's folder.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn open(folder: &Path) -> Result<Self, NetError> {
        let store = FsStore::load_with_opts(folder.join("blobs.db"), Options::new(folder)).await;
        let store = store.map_err(|error| NetError::Blobs {
            folder: folder.to_owned(),
            reason: error.to_string(),
        })?;
        Ok(Self {
            store,
            folder: folder.to_owned(),
        })
    }

    /// Ranges of chunks (1024 bytes each) of a blob with the hashes that prove them, if the folder has all of them.
    pub async fn ranges(&self, hash: Hash, ranges: &[Range<u64>]) -> Option<Bytes> {
        let hash = iroh_blobs::Hash::from_bytes(hash.0);
        let wanted = chunks(ranges);
        let held = self.store.observe(hash).await.ok()?.ranges;
        if !(wanted.clone() - &held).is_empty() {
            return None;
        }
        let proof = self.store.export_bao(hash, wanted).bao_to_vec().await;
        proof.ok().map(Bytes::from)
    }

    /// The bytes of a blob, if the folder has all of it and the hash matches.
    pub async fn get(&self, hash: Hash) -> Option<Bytes> {
        let path = Options::new(&self.folder).path.data_path(&iroh(hash));
        if path.metadata().is_ok_and(|file| file.len() >= MAPPED) {
            return map(&path, hash);
        }
        let bytes = self.store.get_bytes(iroh_blobs::Hash::from_bytes(hash.0)).await.ok()?;
        (Hash::of(&bytes) == hash).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn only_unwanted_old_blobs_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let keep = Arc::new(Mutex::new(Keep::default()));
        let mut options = Options::new(dir.path());
        options.gc = Some(collector(keep.clone(), Duration::from_millis(50), FRESH));
        let store = FsStore::load_with_opts(dir.path().join("blobs.db"), options)
            .await
            .unwrap();
        let mut hashes = Vec::new();
        for content in [3, 4, 5] {
            let tag = store.add_bytes(vec![content; 100_000]).temp_tag().await.unwrap();
            hashes.push(tag.hash());
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert!(
            store.has(hashes[2]).await.unwrap(),
            "nothing is deleted before the first list of wanted blobs"
        );
        {
            let mut keep = keep.lock().unwrap();
            keep.wanted.insert(hashes[0]);
            keep.fresh.insert(hashes[1], Instant::now());
            keep.due_until = Some(Instant::now() + FRESH);
        }
        let deadline = Instant::now() + Duration::from_secs(10);
        while store.has(hashes[2]).await.unwrap() {
            assert!(Instant::now() < deadline, "garbage was not collected");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(store.has(hashes[0]).await.unwrap() && store.has(hashes[1]).await.unwrap());
        store.shutdown().await.unwrap();
    }
}
