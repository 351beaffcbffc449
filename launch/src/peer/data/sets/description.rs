//! Sends and fetches the files that describe a data set: its manifest, its list of blocks and its list of sources.
//!
//! They travel in pieces, like blocks. The numbers of the pieces lie above those of all blocks.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coordinatorless::net::Net;
use coordinatorless::types::{Hash, PeerId};
use datasets::Manifest;
use datasets::manifest::MAX_MANIFEST_BYTES;
use datasets::provenance::MAX_PROVENANCE_BYTES;
use futures::{StreamExt, stream};
use observer::peer_dir::write_whole;

/// Size of a piece in bytes.
const PIECE: u64 = 1 << 20;
/// The number of each file's first piece. The upper 16 bits of a number name the file.
const MANIFEST: u32 = 0x8000_0000;
const LIST: u32 = 0x8001_0000;
const SOURCES: u32 = 0x8002_0000;
/// Number of peers that are asked for a manifest at the same time. At first, only one member has a new set.
const AT_ONCE: usize = 16;
/// How many times all peers are asked, and the pause in between.
const ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_secs(1);

fn path(folder: &Path, file: u32) -> Option<PathBuf> {
    match file {
        MANIFEST => Some(datasets::manifest_path(folder)),
        LIST => Some(datasets::list_path(folder)),
        SOURCES => Some(datasets::provenance_path(folder)),
        _ => None,
    }
}

/// Returns a piece of a file in a set's folder. Returns `None` if the number is that of a block, or the file is missing.
pub(super) fn piece(folder: &Path, number: u32) -> Option<Vec<u8>> {
    let mut file = File::open(path(folder, number & !0xffff)?).ok()?;
    file.seek(SeekFrom::Start(u64::from(number & 0xffff) * PIECE)).ok()?;
    let mut bytes = Vec::new();
    file.take(PIECE).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// The checked files that describe a set.
pub(super) struct Description {
    pub manifest: Manifest,
    list: Vec<u8>,
    sources: Vec<u8>,
    /// The peer that sent them.
    pub giver: PeerId,
}

impl Description {
    /// Fetches the description of the set `root` from one of the `peers`. `check` may refuse its manifest.
    pub async fn fetch(
        net: &Net,
        root: Hash,
        peers: impl Fn() -> Vec<PeerId>,
        check: impl Fn(&Manifest) -> Result<()>,
    ) -> Result<Self> {
        let mut asked = 0;
        for attempt in 0..ATTEMPTS {
            tokio::time::sleep(PAUSE * attempt).await;
            let mut peers = peers();
            asked = peers.len();
            while let Some((giver, bytes)) = first_manifest(net, root, &peers).await {
                peers.retain(|peer| *peer != giver);
                let manifest = Manifest::from_bytes(&bytes)?;
                check(&manifest)?;
                let source = Source { net, giver, root };
                match source.rest(manifest).await {
                    Ok(whole) => return Ok(whole),
                    Err(error) => tracing::info!(peer = %giver.short(), "no description of a set: {error:#}"),
                }
            }
        }
        anyhow::bail!("nobody has this text: none of {asked} other peers sent its description")
    }

    /// Writes the files. The manifest comes last, so a folder with a manifest is complete.
    pub fn write(&self, folder: &Path) -> Result<()> {
        std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
        write_whole(&datasets::list_path(folder), &self.list)?;
        write_whole(&datasets::provenance_path(folder), &self.sources)?;
        write_whole(&datasets::manifest_path(folder), &self.manifest.to_bytes())
    }
}

/// Returns the first of the `peers` that sends the manifest `root`, and the manifest's bytes.
async fn first_manifest(net: &Net, root: Hash, peers: &[PeerId]) -> Option<(PeerId, Vec<u8>)> {
    let ask = |giver| async move {
        let source = Source { net, giver, root };
        Some((
            giver,
            source.file(MANIFEST, root, MAX_MANIFEST_BYTES as u64).await.ok()?,
        ))
    };
    let mut answers = stream::iter(peers.to_vec()).map(ask).buffer_unordered(AT_ONCE);
    loop {
        if let Some(found) = answers.next().await? {
            return Some(found);
        }
    }
}

/// A peer that is asked for the files of a set.
struct Source<'a> {
    net: &'a Net,
    giver: PeerId,
    root: Hash,
}

impl Source<'_> {
    async fn rest(&self, manifest: Manifest) -> Result<Description> {
        let (list, sources) = (Hash(manifest.blocks), Hash(manifest.sources));
        Ok(Description {
            list: self.file(LIST, list, 32 * manifest.block_count()).await?,
            sources: self.file(SOURCES, sources, MAX_PROVENANCE_BYTES as u64).await?,
            manifest,
            giver: self.giver,
        })
    }

    /// Fetches a file of at most `max_len` bytes, and checks its hash.
    async fn file(&self, file: u32, hash: Hash, max_len: u64) -> Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for number in 0..max_len.div_ceil(PIECE) {
            let most = PIECE.min(max_len);
            let piece = self
                .net
                .fetch_set_block(self.giver, self.root, file + number as u32, most);
            let piece = piece.await?.unwrap_or_default();
            bytes.extend_from_slice(&piece);
            if (piece.len() as u64) < PIECE {
                break;
            }
        }
        ensure!(Hash::of(&bytes) == hash, "the file {} did not arrive", hash.short());
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_file_is_sent_in_pieces_and_no_block_is_taken_for_one() {
        let folder = tempfile::tempdir().unwrap();
        let list: Vec<u8> = (0..PIECE + 5).map(|i| (i % 251) as u8).collect();
        std::fs::write(datasets::list_path(folder.path()), &list).unwrap();
        let pieces = [0, 1, 2].map(|number| piece(folder.path(), LIST + number).unwrap());
        assert_eq!(pieces.each_ref().map(Vec::len), [PIECE as usize, 5, 0]);
        assert_eq!(pieces.concat(), list);
        for other in [0, 1 << 16, MANIFEST, u32::MAX] {
            assert_eq!(piece(folder.path(), other), None);
        }
    }
}
