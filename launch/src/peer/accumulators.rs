//! This peer's accumulators on disk, as `accumulator/<branch>/<root>`: one little-endian `f32` per parameter. The root
//! is the file's BLAKE3 hash, which the peer's commits (signed descriptions of its updates) name, so auditors can fetch
//! the file by it. If the run carries the inner optimizer's state from round to round, this state follows in the same
//! file. In a run with audits, the sketches of the round's steps follow.
//!
//! Each branch (a separate continuation of the run after a split) has its own files, and rounds on one branch do not
//! delete those of another. So a peer that changes to another branch can still be audited on the branch that it left.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use coordinatorless::node::ACCUMULATOR_BRANCHES;
use coordinatorless::types::{Branch, Hash};
use memmap2::Mmap;
use observer::peer_dir::write_in_parts;
use trainer::codec::{accumulator_as_bytes, accumulator_from_bytes, accumulator_zero_root};
use trainer::hashing::hash_parts;

pub(in crate::peer) struct Accumulators {
    folder: PathBuf,
    /// Number of values in a file.
    len: usize,
    /// Number of files to keep of each branch.
    keep: usize,
    /// Root of an accumulator of zeros, which has no file.
    zero: Hash,
    /// Number of threads for hashing.
    threads: usize,
}

impl Accumulators {
    pub(in crate::peer) fn open(folder: PathBuf, len: usize, keep: usize, threads: usize) -> Result<Self> {
        fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(Self {
            folder,
            len,
            keep,
            zero: Hash(accumulator_zero_root(len)),
            threads,
        })
    }

    /// Runs `read` on the accumulator with this root, and returns the result and the root. If the file is lost or
    /// damaged, takes zeros and their root. The peer's next commit then tells the other members that this peer starts
    /// from zeros.
    pub(in crate::peer) fn read<R>(&self, root: Hash, read: impl FnOnce(&[f32]) -> R) -> (R, Hash) {
        if root != self.zero {
            if let Some(values) = self.map(root).as_deref().and_then(accumulator_from_bytes) {
                return (read(values), root);
            }
            tracing::warn!(root = %root.short(), "the accumulator is lost or damaged; this peer starts from zeros and tells the others");
        }
        (read(&vec![0.0; self.len]), self.zero)
    }

    fn map(&self, root: Hash) -> Option<Mmap> {
        let file = fs::File::open(find_accumulator(&self.folder, root)?).ok()?;
        // SAFETY: the file must not change while it is mapped. `save` gives a file its name only when it is complete
        // and never writes to it again, and the peer has locked its directory.
        let bytes = unsafe { Mmap::map(&file) }.ok()?;
        (bytes.len() == 4 * self.len && hash_parts(&[&bytes], self.threads) == root.0).then_some(bytes)
    }

    /// Writes the parts of an accumulator one after the other, and returns its root and its path.
    pub(in crate::peer) fn save(&self, branch: Branch, parts: &[&[f32]]) -> Result<(Hash, PathBuf)> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| accumulator_as_bytes(part)).collect();
        let folder = self.folder.join(branch.to_string());
        // The system may empty a folder in memory at any time, and other users can look into that place.
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
        created.with_context(|| format!("cannot create {}", folder.display()))?;
        murmur_files::remove_unfinished(&folder);
        // The threads hash while the disk writes, so the file gets its name last.
        let unnamed = folder.join("unnamed");
        let mut root = Hash::default();
        std::thread::scope(|scope| {
            scope.spawn(|| root = Hash(hash_parts(&parts, self.threads)));
            write_in_parts(&unnamed, &parts)
        })?;
        let path = folder.join(root.to_string());
        fs::rename(&unnamed, &path).with_context(|| format!("cannot write {}", path.display()))?;
        self.prune(&folder, &path);
        Ok((root, path))
    }

    /// Deletes old accumulators of this branch, and old branches. Errors are ignored, because the next call tries
    /// again.
    fn prune(&self, branch: &Path, newest: &Path) {
        for path in oldest(branch, newest, self.keep) {
            let _ = fs::remove_file(path);
        }
        for path in oldest(&self.folder, branch, ACCUMULATOR_BRANCHES) {
            let _ = fs::remove_dir_all(path);
        }
    }
}

/// Returns the path of the accumulator with this root, on any branch.
pub fn find_accumulator(folder: &Path, root: Hash) -> Option<PathBuf> {
    let branches = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut files = branches.map(|branch| branch.path().join(root.to_string()));
    files.find(|file| file.is_file())
}

/// Returns all accumulators with their branches, oldest first: the branches in the order of their last change, and the
/// accumulators within each branch.
pub fn all_accumulators(folder: &Path) -> Vec<(Branch, PathBuf)> {
    let mut all = Vec::new();
    for branch in by_age(folder) {
        let number = branch.file_name().and_then(|name| name.to_str()?.parse().ok());
        let Some(number) = number else { continue };
        all.extend(by_age(&branch).into_iter().map(|path| (number, path)));
    }
    all
}

/// Returns the entries of a folder that can be deleted: all but the `keep` newest. `newest` is always kept.
fn oldest(folder: &Path, newest: &Path, keep: usize) -> Vec<PathBuf> {
    let mut all = by_age(folder);
    all.retain(|path| path != newest);
    all.truncate(all.len().saturating_sub(keep.saturating_sub(1)));
    all
}

/// Returns the entries of a folder, the oldest first.
fn by_age(folder: &Path) -> Vec<PathBuf> {
    let age = |path: &Path| {
        fs::metadata(path)
            .and_then(|meta| meta.modified())
            .unwrap_or(SystemTime::UNIX_EPOCH)
    };
    // A time in the future is from before the clock was set back, so the entry is older than all others.
    let now = SystemTime::now();
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut all: Vec<((bool, SystemTime), PathBuf)> = entries
        .map(|entry| entry.path())
        .map(|path| ((age(&path) <= now, age(&path)), path))
        .collect();
    all.sort();
    all.into_iter().map(|(_, path)| path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_accumulator_reads_back_by_its_root_and_a_torn_one_is_zeros() {
        let temp = tempfile::tempdir().unwrap();
        let all = Accumulators::open(temp.path().to_owned(), 3, 2, 2).unwrap();
        let (root, path) = all.save(0, &[&[1.0, -2.0], &[3.5]]).unwrap();
        assert_eq!(
            Hash::of(&fs::read(&path).unwrap()),
            root,
            "the root is the file's own hash"
        );
        assert_eq!(all.read(root, <[f32]>::to_vec), (vec![1.0, -2.0, 3.5], root));
        fs::write(&path, [0; 11]).unwrap();
        let zero = Hash(accumulator_zero_root(3));
        assert_eq!(all.read(root, <[f32]>::to_vec), (vec![0.0; 3], zero));
        assert_eq!(all.read(zero, <[f32]>::to_vec), (vec![0.0; 3], zero));
    }

    #[test]
    fn the_last_ones_of_each_branch_are_kept_and_of_two_branches() {
        let temp = tempfile::tempdir().unwrap();
        let all = Accumulators::open(temp.path().to_owned(), 1, 2, 1).unwrap();
        let save = |branch, value: f32| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            all.save(branch, &[&[value]]).unwrap().0
        };
        let kept = |roots: &[Hash]| {
            roots
                .iter()
                .map(|root| all.read(*root, <[f32]>::to_vec).1 == *root)
                .collect::<Vec<_>>()
        };
        let left: Vec<Hash> = [1.0, 2.0, 3.0].map(|value| save(7, value)).to_vec();
        assert_eq!(kept(&left), [false, true, true]);
        let own: Vec<Hash> = (0..5).map(|i| save(8, 10.0 + i as f32)).collect();
        assert_eq!(kept(&own), [false, false, false, true, true]);
        assert_eq!(kept(&left), [false, true, true], "rounds on one branch age no other");
        let file = |branch, root: &Hash| (branch, temp.path().join(format!("{branch}/{root}")));
        let there = [(7, &left[1]), (7, &left[2]), (8, &own[3]), (8, &own[4])];
        let there = there.map(|(branch, root)| file(branch, root));
        assert_eq!(all_accumulators(temp.path()), there);
        let back = save(7, 4.0);
        assert_eq!(kept(&left), [false, false, true]);
        let third = save(9, 20.0);
        assert_eq!(kept(&[back, third]), [true, true]);
        assert_eq!(kept(&own), [false; 5], "of the two branches written last");
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), ACCUMULATOR_BRANCHES);
    }
}
