//! Keeps fetched blocks on the disk, one file each, up to a limit.
//!
//! If there is no room for another block, the cache removes one. Among the less recently used half of its blocks, it
//! chooses the one with the largest [`distance`] to this peer: a pseudo-random number that follows from the peer's id
//! and the block's hash (rendezvous hashing, Thaler and Ravishankar 1998). So peers with small caches keep different
//! blocks, and any peer can compute which peers to ask first for a block.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Returns a pseudo-random distance between a peer's id and a block's hash. The peers nearest to a block keep it
/// longest.
pub fn distance(peer: &[u8; 32], block: &[u8; 32]) -> u64 {
    let mut hasher = blake3::Hasher::new_derive_key("murmur/v2/block-distance");
    let hash = hasher.update(peer).update(block).finalize();
    hash.as_bytes()[..8]
        .iter()
        .fold(0, |value, &byte| value << 8 | u64::from(byte))
}

/// The folder of fetched blocks.
#[derive(Debug)]
pub(crate) struct Cache {
    folder: PathBuf,
    held: Mutex<Held>,
}

#[derive(Debug)]
struct Held {
    /// The largest total size of all files, in bytes.
    limit: u64,
    /// The id of this peer.
    peer: [u8; 32],
    files: HashMap<u32, Entry>,
    bytes: u64,
    /// Increases with every use of a block.
    clock: u64,
}

#[derive(Debug)]
struct Entry {
    bytes: u64,
    /// The value of `clock` when the block was last used.
    used: u64,
}

impl Cache {
    /// Opens a cache with the blocks that are in `folder`, which need not exist.
    pub fn open(folder: PathBuf) -> Self {
        let mut held = Held {
            limit: u64::MAX,
            peer: [0; 32],
            files: HashMap::new(),
            bytes: 0,
            clock: 0,
        };
        for file in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let block = file.file_name().to_str().and_then(|name| name.parse().ok());
            if let (Some(block), Ok(found)) = (block, file.metadata()) {
                held.bytes += found.len();
                held.files.insert(
                    block,
                    Entry {
                        bytes: found.len(),
                        used: 0,
                    },
                );
            }
        }
        Self {
            folder,
            held: Mutex::new(held),
        }
    }

    /// Sets the largest total size of all files in bytes, and the id of this peer. No file is removed before the next
    /// block is stored.
    pub fn set_limit(&self, limit: u64, peer: [u8; 32]) {
        let mut held = self.held();
        (held.limit, held.peer) = (limit, peer);
    }

    pub fn limit(&self) -> u64 {
        self.held().limit
    }

    pub fn contains(&self, block: u32) -> bool {
        self.held().files.contains_key(&block)
    }

    /// The total size of all files in bytes.
    pub fn used(&self) -> u64 {
        self.held().bytes
    }

    fn path(&self, block: u32) -> PathBuf {
        self.folder.join(block.to_string())
    }

    /// Returns the bytes of a block, if the cache has them. The caller must check their hash.
    pub fn get(&self, block: u32) -> Option<Vec<u8>> {
        {
            let mut held = self.held();
            held.clock += 1;
            let now = held.clock;
            if let Some(entry) = held.files.get_mut(&block) {
                entry.used = now;
            }
        }
        fs::read(self.path(block)).ok()
    }

    pub fn remove(&self, block: u32) {
        let mut held = self.held();
        if let Some(entry) = held.files.remove(&block) {
            held.bytes -= entry.bytes;
        }
        // An error is ignored: another process may have removed the file.
        let _ = fs::remove_file(self.path(block));
    }

    /// Stores a block, and removes others if the limit requires it. A block larger than the limit is not stored. If a
    /// crash leaves an incomplete file, the next reader notices the wrong hash.
    pub fn insert(
        &self,
        block: u32,
        bytes: &[u8],
        hash_of: impl Fn(u32) -> [u8; 32],
    ) -> Result<(), (PathBuf, io::Error)> {
        let (len, limit) = (bytes.len() as u64, self.limit());
        if len > limit {
            return Ok(());
        }
        self.remove(block);
        self.trim(limit - len, hash_of);
        let path = self.path(block);
        let written = fs::create_dir_all(&self.folder).and_then(|()| fs::write(&path, bytes));
        if let Err(error) = written {
            let _ = fs::remove_file(&path);
            return Err((path, error));
        }
        let mut held = self.held();
        held.clock += 1;
        held.bytes += len;
        let used = held.clock;
        held.files.insert(block, Entry { bytes: len, used });
        Ok(())
    }

    /// Removes blocks until at most `bytes` are left.
    pub fn trim(&self, bytes: u64, hash_of: impl Fn(u32) -> [u8; 32]) {
        while self.held().bytes > bytes {
            let Some(farthest) = self.farthest(&hash_of) else { break };
            self.remove(farthest);
        }
    }

    /// Returns the block to remove next: among the less recently used half, the one with the largest [`distance`] to
    /// this peer.
    fn farthest(&self, hash_of: &impl Fn(u32) -> [u8; 32]) -> Option<u32> {
        let held = self.held();
        let mut blocks: Vec<(u64, u32)> = held.files.iter().map(|(block, entry)| (entry.used, *block)).collect();
        blocks.sort_unstable();
        blocks.truncate(blocks.len().div_ceil(2));
        let each = blocks.into_iter().map(|(_, block)| block);
        each.max_by_key(|block| distance(&held.peer, &hash_of(*block)))
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash_of(block: u32) -> [u8; 32] {
        *blake3::hash(&block.to_le_bytes()).as_bytes()
    }

    #[test]
    fn the_limit_holds_and_what_was_used_last_stays() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("cache");
        let cache = Cache::open(folder.clone());
        cache.set_limit(1000, [1; 32]);
        for block in 0..50 {
            cache.insert(block, &[7; 100], hash_of).unwrap();
            assert!(cache.get(block).is_some());
            assert!(cache.get(0).is_some(), "used again after each block");
        }
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 10);
        assert!(cache.get(49).is_some());

        let again = Cache::open(folder);
        again.set_limit(300, [1; 32]);
        again.insert(99, &[7; 100], hash_of).unwrap();
        assert_eq!(
            again.held().files.len(),
            3,
            "a smaller limit holds from the next block on"
        );
        again.insert(100, &[7; 301], hash_of).unwrap();
        assert!(again.get(100).is_none(), "a block above the limit is not stored");
    }

    #[test]
    fn peers_keep_different_blocks() {
        let kept = |peer: u8| {
            let dir = tempfile::tempdir().unwrap();
            let cache = Cache::open(dir.path().join("cache"));
            cache.set_limit(1000, [peer; 32]);
            (0..100).for_each(|block| cache.insert(block, &[7; 100], hash_of).unwrap());
            let mut kept: Vec<u32> = cache.held().files.keys().copied().collect();
            kept.sort_unstable();
            kept
        };
        assert_eq!(kept(1), kept(1));
        assert_ne!(kept(1), kept(2));
    }
}
