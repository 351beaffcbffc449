//! Looks after the blob store's folder in the background: deletes leftover files, and measures the folder.
//!
//! When iroh-blobs 0.104 deletes a fetched blob above 16 KiB, it leaves the blob's files `.sizes4` and `.obao4` behind.
//! That is two files for each shard of each member and round.

use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use iroh_blobs::Hash;
use iroh_blobs::api::blobs::BlobStatus;
use iroh_blobs::store::fs::FsStore;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The shortest pause between two passes over the folder.
const MIN_PAUSE: Duration = Duration::from_secs(5);
/// A pause is this many times as long as measuring the folder took, so that a large folder takes little of a core. The
/// time for deleting does not count: a longer pause would bring more leftovers, and so a longer pause again.
const PAUSE_FACTOR: u32 = 50;
/// The longest pause. The first pass may take long if the folder has the leftovers of an earlier release.
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// A file that changed within this time is no leftover: the store may not have noted its blob yet.
const MIN_AGE: Duration = Duration::from_secs(30);

/// The most files that one pass considers for deletion. An earlier release may have left millions.
const MAX_SUSPECTS: usize = 200_000;
/// Number of files that the store is asked about at once.
const AT_ONCE: usize = 64;

/// The background task. It ends when this value is dropped.
#[derive(Debug)]
pub(super) struct Upkeep {
    bytes: Arc<AtomicU64>,
    _task: AbortOnDropHandle<()>,
}

impl Upkeep {
    pub fn start(store: FsStore, folder: PathBuf) -> Self {
        let bytes = Arc::new(AtomicU64::new(0));
        let measured = bytes.clone();
        let task = tokio::spawn(async move {
            loop {
                let began = Instant::now();
                measured.store(disk_bytes(&folder).await, Ordering::Relaxed);
                let pause = (began.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
                delete_leftovers(&store, &folder, MIN_AGE).await;
                tokio::time::sleep(pause).await;
            }
        });
        Self {
            bytes,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Bytes that the folder took on disk at the last pass.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// Measures the bytes that a folder takes on disk.
pub(super) async fn disk_bytes(folder: &Path) -> u64 {
    let folder = folder.to_owned();
    spawn_blocking(move || folder_bytes(&folder)).await.unwrap_or(0)
}

fn folder_bytes(folder: &Path) -> u64 {
    let size = |entry: DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => folder_bytes(&entry.path()),
        // The file of an incomplete blob has holes, which take no space.
        Ok(metadata) => metadata.len().min(metadata.blocks() * 512),
        Err(_) => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(size).sum()
}

/// Deletes the files of blobs that the store does not know. A file that cannot be deleted is tried again in the next pass.
async fn delete_leftovers(store: &FsStore, folder: &Path, min_age: Duration) {
    let data = folder.join("data");
    let list = move || -> Vec<(Hash, PathBuf)> {
        let paths = fs::read_dir(data)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        paths
            .filter_map(|path| Some((suspect(&path, min_age)?, path)))
            .take(MAX_SUSPECTS)
            .collect()
    };
    // Each question may wait for a commit of the store, so many are asked at once.
    for some in spawn_blocking(list).await.unwrap_or_default().chunks(AT_ONCE) {
        let known = join_all(some.iter().map(|(hash, _)| store.status(*hash))).await;
        // A large file that the store only refers to, such as a snapshot, has an `.obao4` without a `.data`, too.
        let unknown = some
            .iter()
            .zip(known)
            .filter(|(_, known)| matches!(known, Ok(BlobStatus::NotFound)));
        let paths: Vec<PathBuf> = unknown.map(|((_, path), _)| path.clone()).collect();
        let delete = move || {
            // Each file is checked again, because a new fetch of its blob may have begun meanwhile.
            for path in paths.iter().filter(|path| suspect(path, min_age).is_some()) {
                let _ = fs::remove_file(path);
            }
        };
        let _ = spawn_blocking(delete).await;
    }
}

/// Returns the hash of a file's blob if the file may be a leftover: it is old, and the blob has no file with data.
fn suspect(path: &Path, min_age: Duration) -> Option<Hash> {
    let hash = blake3::Hash::from_hex(path.file_stem()?.as_encoded_bytes()).ok()?;
    let is_beside_data = ["obao4", "sizes4", "bitfield"]
        .map(AsRef::as_ref)
        .contains(&path.extension()?);
    let is_old = || Some(path.metadata().ok()?.modified().ok()?.elapsed().ok()? >= min_age);
    (is_beside_data && !path.with_extension("data").exists() && is_old()?).then(|| Hash::from_bytes(*hash.as_bytes()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use iroh_blobs::BlobFormat;
    use iroh_blobs::api::blobs::{AddPathOptions, ImportMode};
    use iroh_blobs::protocol::ChunkRanges;
    use iroh_blobs::store::GcConfig;
    use iroh_blobs::store::fs::options::Options;
    use iroh_blobs::store::mem::MemStore;

    use super::*;

    /// Returns the hashes in the names of the store's files.
    fn owners(folder: &Path) -> BTreeSet<String> {
        let files = fs::read_dir(folder.join("data")).unwrap();
        let stem = |path: PathBuf| path.file_stem().unwrap().to_str().unwrap().to_owned();
        files.map(|entry| stem(entry.unwrap().path())).collect()
    }

    #[tokio::test]
    async fn a_deleted_blob_leaves_no_file_and_the_others_keep_theirs() {
        let (dir, outside) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let mut options = Options::new(dir.path());
        options.gc = Some(GcConfig {
            interval: Duration::from_millis(50),
            add_protected: None,
        });
        let store = FsStore::load_with_opts(dir.path().join("blobs.db"), options)
            .await
            .unwrap();

        // Two blobs arrive as from another peer. Their tags keep the collector away.
        let (other, mut fetched) = (MemStore::new(), Vec::new());
        for (name, content) in [("kept", 1), ("deleted", 2)] {
            let hash = other.add_bytes(vec![content; 100_000]).await.unwrap().hash;
            let bytes = other.export_bao(hash, ChunkRanges::all()).bao_to_vec().await.unwrap();
            store.tags().set(name, hash).await.unwrap();
            store.import_bao_bytes(hash, ChunkRanges::all(), bytes).await.unwrap();
            fetched.push(hash);
        }
        fs::write(outside.path(), vec![3; 8 << 20]).unwrap();
        let snapshot = store.add_path_with_opts(AddPathOptions {
            path: outside.path().to_owned(),
            format: BlobFormat::Raw,
            mode: ImportMode::TryReference,
        });
        let snapshot = snapshot.await.unwrap().hash;

        store.tags().delete("deleted").await.unwrap();
        let data = dir.path().join(format!("data/{}.data", fetched[1].to_hex()));
        let deadline = Instant::now() + Duration::from_secs(30);
        while data.exists() {
            assert!(Instant::now() < deadline, "garbage was not collected");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let all = BTreeSet::from([fetched[0], fetched[1], snapshot].map(|hash| hash.to_hex()));
        delete_leftovers(&store, dir.path(), Duration::from_secs(3600)).await;
        assert_eq!(owners(dir.path()), all, "young files stay");

        for file in fs::read_dir(dir.path().join("data")).unwrap() {
            let file = fs::File::open(file.unwrap().path()).unwrap();
            file.set_modified(std::time::SystemTime::now() - 2 * MIN_AGE).unwrap();
        }
        let upkeep = Upkeep::start(store.clone(), dir.path().to_owned());
        while owners(dir.path()).contains(&fetched[1].to_hex()) {
            assert!(Instant::now() < deadline, "the leftovers stay");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(upkeep.bytes() > 100_000);
        // A whole pass ends here, whatever the background task has reached.
        delete_leftovers(&store, dir.path(), MIN_AGE).await;
        assert_eq!(
            owners(dir.path()),
            [fetched[0], snapshot].map(|hash| hash.to_hex()).into()
        );
        for hash in [fetched[0], snapshot] {
            store.export_bao(hash, ChunkRanges::all()).bao_to_vec().await.unwrap();
        }
        store.shutdown().await.unwrap();
    }
}
