//! The methods of [`Net`] for blobs and for blocks of text.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::blobs::auditors::Auditors;
use super::{FetchError, Net, NetError, ReadBlock, ReadSetBlock, data};
use crate::types::{Hash, PeerId};

impl Net {
    /// Serves blocks of the run's data set to other peers from now on.
    pub fn serve_blocks(&self, read: ReadBlock) {
        self.inner.data.serve(read);
    }

    /// Fetches a block of the run's data set, of at most `max_len` bytes, from one peer. Returns `None` if the peer
    /// does not have it. The caller checks its hash.
    ///
    /// # Errors
    /// [`NetError::Timeout`], [`NetError::Dial`], [`NetError::Unreachable`], [`NetError::BadAnswer`].
    pub fn fetch_block(
        &self,
        from: PeerId,
        block: u32,
        max_len: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, NetError>> {
        async move {
            let download = self.inner.download.as_deref();
            data::fetch(&self.inner.data_pool, from, (None, block), max_len, download).await
        }
        .boxed()
    }

    /// Serves blocks of the run's further data sets to other peers from now on.
    pub fn serve_set_blocks(&self, read: ReadSetBlock) {
        self.inner.data.serve_sets(read);
    }

    /// Does the same as [`Self::fetch_block`] for the further data set whose manifest has the hash `set`.
    ///
    /// # Errors
    /// See [`Self::fetch_block`].
    pub fn fetch_set_block(
        &self,
        from: PeerId,
        set: Hash,
        block: u32,
        max_len: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, NetError>> {
        let download = self.inner.download.as_deref();
        data::fetch(&self.inner.data_pool, from, (Some(set), block), max_len, download).boxed()
    }

    /// Stores bytes as a blob, which other peers can then fetch. Returns their BLAKE3 hash.
    pub fn put(&self, bytes: Bytes) -> BoxFuture<'_, Result<Hash, NetError>> {
        self.inner.blobs.put(bytes).boxed()
    }

    /// Stores a file as a blob, which other peers can then fetch. A large file is referenced, not copied, so it must
    /// not change while [`Net::retain`] names it.
    pub fn put_file<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Hash, NetError>> {
        self.inner.blobs.put_file(path).boxed()
    }

    /// Checks and stores a [`super::HashedFile::excerpt`]. Other peers can then fetch it with [`Net::fetch_ranges`].
    pub fn put_excerpt<'a>(
        &'a self,
        hash: Hash,
        ranges: &'a [std::ops::Range<u64>],
        excerpt: Vec<u8>,
    ) -> BoxFuture<'a, Result<(), NetError>> {
        self.inner.blobs.put_excerpt(hash, ranges, excerpt).boxed()
    }

    /// Waits until all blobs stored so far would survive a crash of this process. Call it before telling other peers
    /// that this peer has a blob.
    pub fn flush_blobs(&self) -> BoxFuture<'_, Result<(), NetError>> {
        self.inner.blobs.flush().boxed()
    }

    /// Waits until these stored blobs would survive a power cut, too. It is for blobs that no other peer may have.
    pub(crate) fn sync_blobs<'a>(&'a self, hashes: &'a [Hash]) -> BoxFuture<'a, Result<(), NetError>> {
        self.inner.blobs.sync(hashes).boxed()
    }

    /// The bytes of a blob, if this peer holds all of it.
    pub fn get(&self, hash: Hash) -> BoxFuture<'_, Result<Option<Bytes>, NetError>> {
        self.inner.blobs.get(hash).boxed()
    }

    /// Returns whether this peer holds all of a blob.
    pub fn has(&self, hash: Hash) -> BoxFuture<'_, bool> {
        self.inner.blobs.has(hash).boxed()
    }

    /// Returns how many verified bytes of a blob this peer has. After an interrupted transfer, that may be a part of
    /// the blob.
    pub fn held(&self, hash: Hash) -> BoxFuture<'_, u64> {
        self.inner.blobs.held(hash).boxed()
    }

    /// Fetches a blob of at most `max_len` bytes. A blob longer than 4 MiB comes from up to eight providers at once, a
    /// shorter one from the first that delivers it. Parts that earlier attempts delivered are not fetched again.
    ///
    /// # Errors
    /// See [`FetchError`]. A blob that is too long is refused before its contents are fetched.
    pub fn fetch(
        &self,
        hash: Hash,
        max_len: u64,
        providers: Vec<PeerId>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), FetchError>> {
        async move {
            let others: Vec<PeerId> = providers.into_iter().filter(|&peer| peer != self.id()).collect();
            self.inner.blobs.fetch(hash, max_len, &others, Some(deadline)).await
        }
        .boxed()
    }

    /// Fetches a blob as [`Net::fetch`] does, but for as long as one provider keeps up the [`super::Pace`].
    ///
    /// # Errors
    /// See [`FetchError`].
    pub fn fetch_steadily<'a>(
        &'a self,
        hash: Hash,
        max_len: u64,
        providers: &'a [PeerId],
    ) -> BoxFuture<'a, Result<(), FetchError>> {
        async move {
            let others: Vec<PeerId> = providers.iter().copied().filter(|&peer| peer != self.id()).collect();
            self.inner.blobs.fetch(hash, max_len, &others, None).await
        }
        .boxed()
    }

    /// The maximum length and the hash of the longest blob above 4 MiB that is being fetched.
    pub fn longest_download(&self) -> Option<(u64, Hash)> {
        self.inner.blobs.longest_download()
    }

    /// Fetches ranges of chunks (1024 bytes each) of a blob of `len` bytes, from the first provider that delivers them.
    /// Returns the chunks with the hashes that prove them, as a BLAKE3 verified stream. This peer keeps the chunks and
    /// serves them to others.
    ///
    /// # Errors
    /// See [`FetchError`]. A blob of another length is refused.
    pub fn fetch_ranges<'a>(
        &'a self,
        hash: Hash,
        len: u64,
        ranges: &'a [std::ops::Range<u64>],
        providers: &'a [PeerId],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Bytes, FetchError>> {
        async move {
            let others: Vec<PeerId> = providers.iter().copied().filter(|&peer| peer != self.id()).collect();
            self.inner
                .blobs
                .fetch_ranges(hash, len, ranges, &others, deadline)
                .await
        }
        .boxed()
    }

    /// Keeps these blobs. All others are deleted within a minute, except those that arrived in the last 30 seconds.
    pub fn retain(&self, keep: HashSet<Hash>) {
        self.inner.blobs.retain(&keep);
    }

    /// Whether another peer has lately asked for a blob of [`Net::put_file`].
    pub(crate) fn is_fetched(&self, hash: Hash) -> bool {
        self.inner.blobs.is_fetched(hash)
    }

    pub(crate) fn auditors(&self) -> &Auditors {
        &self.inner.blobs.auditors
    }

    pub fn blobs_folder(&self) -> &Path {
        self.inner.blobs.folder()
    }

    /// Bytes that blobs take on disk.
    pub fn disk_bytes(&self) -> BoxFuture<'_, u64> {
        self.inner.blobs.disk_bytes().boxed()
    }

    /// Bytes that blobs took on disk some seconds ago, or minutes in a large store; 0 until the first measurement.
    /// This call does not wait for the disk.
    pub fn recent_disk_bytes(&self) -> u64 {
        self.inner.blobs.recent_disk_bytes()
    }
}
