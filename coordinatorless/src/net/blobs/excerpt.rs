//! Stores some chunks of a long file as a part of its blob. Other peers fetch them as if this peer had the whole blob,
//! and the file itself can be deleted.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use bao_tree::io::outboard::PreOrderOutboard;
use bao_tree::io::sync::{CreateOutboard, encode_ranges_validated};
use iroh_blobs::store::IROH_BLOCK_SIZE;

use super::{Blobs, NetError, chunks, iroh};
use crate::types::Hash;

/// An open file with the tree of its BLAKE3 hashes, which takes 0.4% of the file's length in memory.
pub struct HashedFile {
    file: File,
    hashes: PreOrderOutboard<Vec<u8>>,
}

impl HashedFile {
    /// Reads and hashes a whole file. Blocks the thread meanwhile.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let hashes = PreOrderOutboard::create(&file, IROH_BLOCK_SIZE)?;
        Ok(Self { file, hashes })
    }

    /// Reads ranges of chunks (1024 bytes each), with the hashes that prove their place in the file.
    ///
    /// # Errors
    /// The file cannot be read, or has changed since it was hashed.
    pub fn excerpt(&self, ranges: &[Range<u64>]) -> io::Result<Vec<u8>> {
        let mut proof = self.hashes.tree.size().to_le_bytes().to_vec();
        encode_ranges_validated(&self.file, &self.hashes, &chunks(ranges), &mut proof).map_err(io::Error::other)?;
        Ok(proof)
    }
}

impl Blobs {
    pub async fn put_excerpt(&self, hash: Hash, ranges: &[Range<u64>], excerpt: Vec<u8>) -> Result<(), NetError> {
        self.protect(hash);
        let stored = self.store.import_bao_bytes(iroh(hash), chunks(ranges), excerpt).await;
        stored.map_err(|error| self.failed(error))
    }
}
