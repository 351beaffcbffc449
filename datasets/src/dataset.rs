//! Reads a data set from its folder, block by block. The folder need not hold all blocks: a peer fetches those that it
//! trains on, and keeps them in the folder's [`cache`](mod@crate::cache).
//!
//! Opening a folder reads only the manifest (the description of the data set) and the list of block hashes, so it is
//! fast for a large text, too. Each block is checked against its hash whenever it is read from the disk.

use std::collections::{HashMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::cache::Cache;
use crate::manifest::{Manifest, ManifestError, NO_LOSS, Packing, Part, hex};
use crate::order::Order;
use crate::packing::{STARTS, joined, without_separators};

/// Number of blocks that stay in memory: those read last. There are several, because training and audits read different
/// blocks. A streamed data set also keeps those that take turns.
const RECENT: usize = 4;

/// Why a data folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot read {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The file belongs to another data set, or was changed.
    #[error("{} has hash {}, expected {}", path.display(), hex(found), hex(expected))]
    WrongHash {
        path: PathBuf,
        expected: [u8; 32],
        found: [u8; 32],
    },
    /// The manifest has the right hash but is not valid.
    #[error("{}: {source}", path.display())]
    Manifest { path: PathBuf, source: ManifestError },
    #[error("{} lists {found} blocks, its manifest says {expected}", path.display())]
    WrongCount { path: PathBuf, expected: u64, found: u64 },
}

/// Why a block cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    #[error("block {block} of the text is not on this machine")]
    Missing { block: u32 },
    /// The file was truncated or changed.
    #[error("block {block} of the text is damaged, in {}", path.display())]
    Damaged { block: u32, path: PathBuf },
    #[error("cannot read {}: {source}", path.display())]
    Io {
        block: u32,
        path: PathBuf,
        source: io::Error,
    },
}

impl BlockError {
    /// Returns the number of the block that could not be read.
    pub fn block(&self) -> u32 {
        match self {
            Self::Missing { block } | Self::Damaged { block, .. } | Self::Io { block, .. } => *block,
        }
    }
}

/// Why a fetched manifest, list of hashes or block was not stored.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("received bytes hash to {}, expected {}", hex(found), hex(expected))]
    WrongHash { expected: [u8; 32], found: [u8; 32] },
    /// The bytes have the right hash but are not a manifest.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("cannot write {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Returns the path of the manifest in a data folder.
pub fn manifest_path(dir: &Path) -> PathBuf {
    dir.join("manifest.json")
}

/// Returns the path of the list of block hashes in a data folder.
pub fn list_path(dir: &Path) -> PathBuf {
    dir.join("blocks")
}

pub(crate) fn cache_path(dir: &Path) -> PathBuf {
    dir.join("cache")
}

/// An open data folder.
#[derive(Debug)]
pub struct Dataset {
    dir: PathBuf,
    manifest: Manifest,
    /// The hash of each block, 32 bytes each.
    hashes: Vec<u8>,
    recent: Mutex<VecDeque<(u32, Arc<Vec<u8>>)>>,
    cache: Cache,
    /// The results of [`joined::fits`], by block.
    can_separate: Mutex<HashMap<u32, bool>>,
}

/// The result of [`Dataset::verify`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// Number of blocks that are on this machine and intact.
    pub intact: u64,
    /// Number of blocks that are not on this machine.
    pub missing: u64,
}

impl Dataset {
    /// Opens the data folder `dir`. `root` is the hash that its manifest must have.
    pub fn open(dir: &Path, root: &[u8; 32]) -> Result<Self, OpenError> {
        let path = manifest_path(dir);
        let manifest =
            Manifest::from_bytes(&read(&path, root)?).map_err(|source| OpenError::Manifest { path, source })?;
        let path = list_path(dir);
        let hashes = read(&path, &manifest.blocks)?;
        let (found, expected) = (hashes.len() as u64, manifest.block_count() * 32);
        if found != expected {
            return Err(OpenError::WrongCount {
                path,
                expected: expected / 32,
                found: found / 32,
            });
        }
        Ok(Self {
            dir: dir.to_owned(),
            manifest,
            hashes,
            recent: Mutex::default(),
            cache: Cache::open(cache_path(dir)),
            can_separate: Mutex::default(),
        })
    }

    /// Keeps at most `bytes` of fetched blocks on the disk. `peer` is this peer's id; it decides which blocks are
    /// deleted first. See [`cache`](mod@crate::cache).
    pub fn limit_cache(&self, bytes: u64, peer: [u8; 32]) {
        self.cache.set_limit(bytes, peer);
    }

    /// Removes fetched blocks until the rest fits into the limit.
    pub fn trim_cache(&self) {
        self.cache
            .trim(self.cache.limit(), |block| self.hash(block).unwrap_or_default());
    }

    /// Returns the number of fetched blocks that fit into the limit set by [`limit_cache`](Self::limit_cache).
    pub fn cache_blocks(&self) -> u64 {
        self.cache.limit() / (self.manifest.block_sequences * self.manifest.sequence_bytes())
    }

    /// Returns the description of the data set.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the hash of a block, or `None` if there is no such block.
    pub fn hash(&self, block: u32) -> Option<[u8; 32]> {
        let start = block as usize * 32;
        self.hashes.get(start..start + 32)?.try_into().ok()
    }

    /// Returns training sequence `i`: `seq_len + 1` tokens. The target of each token is the token after it. Tokens
    /// may have the bits [`NO_LOSS`] and [`STARTS`].
    ///
    /// # Panics
    /// If `i` is not below the number of training sequences.
    pub fn train(&self, i: u64) -> Result<Vec<u32>, BlockError> {
        self.marked(Part::Train, i)
    }

    /// Returns held-out sequence `i`: `seq_len + 1` tokens.
    ///
    /// # Panics
    /// If `i` is not below the number of held-out sequences.
    pub fn held_out(&self, i: u64) -> Result<Vec<u32>, BlockError> {
        self.marked(Part::HeldOut, i)
    }

    /// Returns the first `count` held-out sequences, or all if there are fewer. Preparation has shuffled them, so they
    /// are a fair sample, and every peer evaluates on the same text.
    pub fn held_out_sample(&self, count: u64) -> Result<Vec<Vec<u32>>, BlockError> {
        let count = count.min(self.manifest.held_out_sequences);
        (0..count).map(|i| self.held_out(i)).collect()
    }

    /// Returns `n` training sequences in the given order, beginning at `position`. A batch may run into the next epoch.
    /// Shape: `[n, seq_len + 1]`.
    pub fn batch(&self, order: &Order, position: u64, n: usize) -> Result<Vec<Vec<u32>>, BlockError> {
        (0..n as u64)
            .map(|i| self.train(order.at(position.wrapping_add(i))))
            .collect()
    }

    /// Returns the number of the block that holds a training sequence.
    pub fn block_of(&self, sequence: u64) -> u32 {
        // Fits into 32 bits: a valid manifest has at most 2^22 blocks.
        (sequence / self.manifest.block_sequences) as u32
    }

    /// Returns a sequence as it is stored, with any separators.
    ///
    /// # Panics
    /// If the part has no sequence `i`.
    pub fn sequence(&self, part: Part, i: u64) -> Result<Vec<u32>, BlockError> {
        let bytes = self.block(self.block_in(part, i))?;
        let len = self.manifest.sequence_bytes() as usize;
        let start = (i % self.manifest.block_sequences) as usize * len;
        Ok(tokens_of(&bytes[start..start + len], self.manifest.token_bytes).collect())
    }

    fn block_in(&self, part: Part, i: u64) -> u32 {
        let all = self.manifest.sequences(part);
        assert!(i < all, "sequence {i} of {all}");
        let first = match part {
            Part::Train => 0,
            Part::HeldOut => self.manifest.blocks_of(Part::Train) as u32,
        };
        first + self.block_of(i)
    }

    /// Returns a sequence in which each further conversation has the bit [`STARTS`].
    fn marked(&self, part: Part, i: u64) -> Result<Vec<u32>, BlockError> {
        let mut sequence = self.sequence(part, i)?;
        let begins_with_question = sequence[0] & NO_LOSS != 0;
        if !begins_with_question {
            return Ok(sequence);
        }
        if self.manifest.packing != Packing::Joined {
            return Ok(without_separators(&sequence));
        }
        if self.can_separate(self.block_in(part, i))? {
            for start in joined::starts(&sequence[..self.manifest.seq_len]) {
                sequence[start] |= STARTS;
            }
        }
        Ok(sequence)
    }

    fn can_separate(&self, block: u32) -> Result<bool, BlockError> {
        let bytes = self.block(block)?;
        let stored = bytes.chunks_exact(self.manifest.sequence_bytes() as usize);
        let sequences = stored.map(|bytes| tokens_of(bytes, self.manifest.token_bytes).collect());
        let mut known = self.can_separate.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(*known
            .entry(block)
            .or_insert_with(|| joined::fits(sequences, &self.manifest)))
    }

    /// Returns the bytes of a block, if they are on this machine and match the block's hash.
    ///
    /// # Panics
    /// If there is no such block.
    pub fn block(&self, block: u32) -> Result<Arc<Vec<u8>>, BlockError> {
        let recent = self.recent().iter().find(|(held, _)| *held == block).cloned();
        let found = match recent {
            Some((_, bytes)) => bytes,
            None => Arc::new(self.read_block(block)?),
        };
        self.remember(block, found.clone());
        Ok(found)
    }

    /// Returns for each block whether it is on this machine's disk. Checks no hashes.
    pub fn holdings(&self) -> Vec<bool> {
        let mut lengths = std::collections::HashMap::new();
        let is_held = |block: u32| {
            let place = self.manifest.place(block);
            let length = |file: &String| self.dir.join(file).metadata().map_or(0, |found| found.len());
            *lengths.entry(place.file).or_insert_with_key(length) >= place.bytes.end || self.cache.contains(block)
        };
        (0..self.manifest.block_count() as u32).map(is_held).collect()
    }

    /// Whether the cache can take another block for other peers. If the text does not fit, a quarter stays free for training.
    pub fn has_room(&self) -> bool {
        let (limit, block) = (self.cache.limit(), self.manifest.place(0).bytes.end);
        limit >= self.manifest.total_bytes() || self.cache.used() + block <= limit / 4 * 3
    }

    fn read_block(&self, block: u32) -> Result<Vec<u8>, BlockError> {
        let is_right = |bytes: &[u8]| Some(*blake3::hash(bytes).as_bytes()) == self.hash(block);
        if let Some(bytes) = self.cache.get(block) {
            if is_right(&bytes) {
                return Ok(bytes);
            }
            tracing::warn!(block, "a cached block of the text is damaged; it is fetched again");
            self.cache.remove(block);
        }
        let place = self.manifest.place(block);
        let path = self.dir.join(place.file);
        let mut bytes = vec![0; (place.bytes.end - place.bytes.start) as usize];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, place.bytes.start));
        match read {
            Ok(()) if is_right(&bytes) => Ok(bytes),
            Ok(()) => Err(BlockError::Damaged { block, path }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(BlockError::Missing { block }),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(BlockError::Damaged { block, path }),
            Err(source) => Err(BlockError::Io { block, path, source }),
        }
    }

    /// Stores a fetched block, if it has the right hash. If the disk fails, the block still stays in memory for a
    /// while.
    ///
    /// # Panics
    /// If there is no such block.
    pub fn insert(&self, block: u32, bytes: Vec<u8>) -> Result<(), InstallError> {
        let expected = self.hash(block).unwrap_or_else(|| panic!("no block {block}"));
        check_hash(&expected, &bytes)?;
        let bytes = Arc::new(bytes);
        self.remember(block, bytes.clone());
        if self.manifest.is_streamed() && u64::from(block) == self.manifest.blocks_of(Part::Train) {
            // Nobody can rebuild the held-out block, so the cache must not drop it.
            return place(&self.dir.join(self.manifest.place(block).file), &bytes);
        }
        let hash_of = |block| self.hash(block).unwrap_or_default();
        let stored = self.cache.insert(block, &bytes, hash_of);
        stored.map_err(|(path, source)| InstallError::Io { path, source })
    }

    /// Reads all blocks that are on this machine, and checks their hashes.
    ///
    /// # Errors
    /// A block is damaged, or the disk fails.
    pub fn verify(&self) -> Result<Verified, BlockError> {
        let mut found = Verified::default();
        for block in 0..self.manifest.block_count() as u32 {
            match self.read_block(block) {
                Ok(_) => found.intact += 1,
                Err(BlockError::Missing { .. }) => found.missing += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    fn remember(&self, block: u32, bytes: Arc<Vec<u8>>) {
        let mut recent = self.recent();
        recent.retain(|(held, _)| *held != block);
        if recent.len() == RECENT - 1 + Order::mixed_blocks(&self.manifest) as usize {
            recent.pop_front();
        }
        recent.push_back((block, bytes));
    }

    fn recent(&self) -> std::sync::MutexGuard<'_, VecDeque<(u32, Arc<Vec<u8>>)>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Decodes little-endian tokens.
fn tokens_of(bytes: &[u8], token_bytes: usize) -> impl Iterator<Item = u32> + '_ {
    bytes
        .chunks_exact(token_bytes)
        .map(|token| token.iter().rev().fold(0, |value, &byte| value << 8 | u32::from(byte)))
}

/// Reads a file, and checks that its hash is `expected`.
fn read(path: &Path, expected: &[u8; 32]) -> Result<Vec<u8>, OpenError> {
    let bytes = fs::read(path).map_err(|source| OpenError::Io {
        path: path.to_owned(),
        source,
    })?;
    match check_hash(expected, &bytes) {
        Ok(()) => Ok(bytes),
        Err(_) => Err(OpenError::WrongHash {
            path: path.to_owned(),
            expected: *expected,
            found: *blake3::hash(&bytes).as_bytes(),
        }),
    }
}

/// Writes a manifest from another peer to the data folder, if its hash is `root`.
pub fn install_manifest(dir: &Path, root: &[u8; 32], bytes: &[u8]) -> Result<Manifest, InstallError> {
    check_hash(root, bytes)?;
    let manifest = Manifest::from_bytes(bytes)?;
    place(&manifest_path(dir), bytes)?;
    Ok(manifest)
}

/// Writes the list of block hashes from another peer to the data folder, if it has the hash that the manifest names.
pub fn install_list(dir: &Path, manifest: &Manifest, bytes: &[u8]) -> Result<(), InstallError> {
    check_hash(&manifest.blocks, bytes)?;
    place(&list_path(dir), bytes)
}

fn check_hash(expected: &[u8; 32], bytes: &[u8]) -> Result<(), InstallError> {
    let found = *blake3::hash(bytes).as_bytes();
    if found == *expected {
        Ok(())
    } else {
        Err(InstallError::WrongHash {
            expected: *expected,
            found,
        })
    }
}

fn place(path: &Path, bytes: &[u8]) -> Result<(), InstallError> {
    write_whole(path, bytes).map_err(|source| InstallError::Io {
        path: path.to_owned(),
        source,
    })
}

/// Returns a unique name for a temporary folder.
pub(crate) fn part_name() -> String {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    format!(
        ".{}-{}.part",
        std::process::id(),
        WRITES.fetch_add(1, Ordering::Relaxed)
    )
}

/// Writes a file atomically, and creates missing folders.
pub(crate) fn write_whole(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
    murmur_files::write(path, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_hash_right_but_are_no_manifest_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let root = *blake3::hash(b"{}").as_bytes();
        assert!(matches!(
            install_manifest(dir.path(), &root, b"{}"),
            Err(InstallError::Manifest(_))
        ));
        assert!(matches!(
            install_manifest(dir.path(), &[1; 32], b"{}"),
            Err(InstallError::WrongHash { expected, .. }) if expected == [1; 32]
        ));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
