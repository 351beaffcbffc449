//! Decides which snapshots and contributions stay (snapshots, R17), and deletes the other snapshots. These functions
//! wait for the disk, so the event loop never calls them.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::snapshots::{SnapshotEntry, change_snapshots, snapshot_file};
use crate::config::RunConfig;
use crate::node::model_sync::max_records_after_snapshot;
use crate::store::{Store, StoreError};
use crate::types::*;

/// A new snapshot stays at least this long, since another peer may be fetching it.
const MIN_SNAPSHOT_AGE: Duration = Duration::from_secs(30);
/// [`MIN_SNAPSHOT_AGE`] protects at most this many snapshots, the newest ones.
const MAX_YOUNG_SNAPSHOTS: usize = 8;
/// Number of snapshots that are always kept, the newest ones (R17).
const MIN_SNAPSHOTS: usize = 2;

/// Lists a new snapshot, whose file is in `folder`, and deletes the snapshots that are no longer needed. Returns the
/// blobs that must stay: the remaining snapshots, the contributions since, and the models in `keep`.
pub(in crate::node) fn add_snapshot(
    store: &Store,
    config: &RunConfig,
    folder: &Path,
    new: SnapshotEntry,
    mut keep: HashSet<Hash>,
    is_fetched: impl Fn(Hash) -> bool,
) -> Result<HashSet<Hash>, StoreError> {
    let (finality, spacing) = (config.membership.finality_rounds, config.storage.snapshot_rounds);
    let all = change_snapshots(store, |all| {
        // The list may have snapshots of this round or later. They belong to a branch that this peer left.
        all.retain(|entry| entry.round < new.round);
        all.push(new);
        // Anybody can ask for a snapshot, so fetches keep only one more on the disk.
        let third = all.iter().rev().nth(MIN_SNAPSHOTS);
        let least = MIN_SNAPSHOTS + usize::from(third.is_some_and(|entry| is_fetched(entry.model_root)));
        superseded(all, least, finality, |entry| is_young(folder, entry));
    })?;
    keep.extend(all.iter().map(|entry| entry.model_root));
    let (bases, tip) = (
        bases(&all, MIN_SNAPSHOTS, spacing),
        store.tip()?.map_or(Round(0), |(_, round, _)| round),
    );
    for (i, (branch, base)) in bases.iter().enumerate() {
        // Keeps the contributions up to the next snapshot, or up to the round in which this peer left the branch.
        let end = bases.get(i + 1).map_or(tip, |next| next.1);
        for round in useful_rounds(*base, end, spacing) {
            let is_kept =
                |decided: &CertifiedRecord| i + MIN_SNAPSHOTS >= bases.len() || decided.record.slot.branch == *branch;
            let Some(decided) = store.record(round)?.filter(is_kept) else {
                break;
            };
            keep.extend(blobs_of(&decided));
        }
    }
    delete_unlisted(folder, &new, &keep);
    Ok(keep)
}

/// Returns the shards and accumulators that a record names, also those of its sums, and the model that it restores.
pub(in crate::node) fn blobs_of(decided: &CertifiedRecord) -> impl Iterator<Item = Hash> {
    let restored = decided.record.restore().map(|restore| restore.model_root);
    decided
        .record
        .contributions
        .iter()
        .flat_map(|Contribution { commit, .. }| {
            let accumulators = [commit.accumulator_before, commit.accumulator_after];
            commit.shards.iter().copied().chain(accumulators)
        })
        .chain(decided.record.sums().into_iter().flat_map(|one| one.sum.shards))
        .chain(restored)
}

/// Returns the rounds after `base`, up to `end`, whose contributions somebody may apply to a snapshot. If this peer was
/// away for weeks, it has none of those in the middle.
fn useful_rounds(base: Round, end: Round, spacing: u64) -> impl Iterator<Item = Round> {
    let most = max_records_after_snapshot(spacing);
    let head = base.0.saturating_add(most).min(end.0);
    let tail = end.0.saturating_sub(most).max(head);
    (base.0..head).chain(tail..end.0).map(|before| Round(before).next())
}

/// Deletes the files of snapshots that are not in `keep`, also those that a killed process never listed. Files that are
/// newer than the `last` listed one wait for their turn, and stay.
fn delete_unlisted(folder: &Path, last: &SnapshotEntry, keep: &HashSet<Hash>) {
    let Some(newest) = written(&snapshot_file(folder, last)) else {
        return;
    };
    // A time in the future is from before the clock was set back.
    let is_old = |at: SystemTime| at < newest || at > SystemTime::now();
    for path in fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.path())
    {
        let name = path.file_name().and_then(|name| name.to_str());
        let root = name.and_then(|name| Hash::from_hex(name.strip_suffix(".safetensors")?));
        let is_unlisted = root.is_some_and(|root| !keep.contains(&root));
        if is_unlisted && written(&path).is_some_and(is_old) {
            // After a failure, the next call tries again.
            let _ = fs::remove_file(path);
        }
    }
}

fn written(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|meta| meta.modified()).ok()
}

/// Returns branch and round of each snapshot. This peer keeps the contributions after the first of these rounds. If
/// there are fewer than `least` snapshots, the list begins with the round that the oldest of `least` snapshots would
/// have. `spacing` is the number of rounds between two snapshots.
fn bases(snapshots: &[SnapshotEntry], least: usize, spacing: u64) -> Vec<(Branch, Round)> {
    let missing = least.saturating_sub(snapshots.len()) as u64;
    let mut held: Vec<_> = snapshots.iter().map(|entry| (entry.branch, entry.round)).collect();
    if missing > 0 {
        let (branch, first) = held.first().copied().unwrap_or((0, Round(0)));
        held.insert(
            0,
            (branch, Round(first.0.saturating_sub(missing.saturating_mul(spacing)))),
        );
    }
    held
}

/// Returns whether another peer may still be fetching this snapshot, or the contributions since.
fn is_young(folder: &Path, entry: &SnapshotEntry) -> bool {
    written(&snapshot_file(folder, entry))
        .is_some_and(|written| written.elapsed().unwrap_or_default() < MIN_SNAPSHOT_AGE)
}

/// Removes snapshots that need not be kept. Three kinds stay: the last `least` (R17); a few more
/// while they are young, since rounds may be shorter than a transfer; and the last snapshot of a branch that the peer
/// may still go back to (choice of branch, R21), since the few members there may have no snapshot themselves.
fn superseded(all: &mut Vec<SnapshotEntry>, least: usize, finality: u64, young: impl Fn(&SnapshotEntry) -> bool) {
    let Some(newest) = all.last().copied() else {
        return;
    };
    let older = all.len().saturating_sub(least);
    let kept: Vec<bool> = all
        .iter()
        .enumerate()
        .map(|(i, entry)| {
            let last_of_its_branch = all.get(i + 1).is_some_and(|next| next.branch != entry.branch);
            let open = newest.round.0 - entry.round.0 <= finality.saturating_mul(2);
            i >= older || (last_of_its_branch && open) || (i + MAX_YOUNG_SNAPSHOTS >= all.len() && young(entry))
        })
        .collect();
    let mut at = kept.iter();
    all.retain(|_| at.next().copied().unwrap_or(true));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn at(branch: u32, round: u64) -> SnapshotEntry {
        SnapshotEntry {
            branch,
            round: Round(round),
            model_root: Hash::of(&round.to_be_bytes()),
            model_len: 1,
        }
    }

    /// The snapshots that remain when these are written one after the other.
    fn left(rounds: impl IntoIterator<Item = (u32, u64)>) -> Vec<(u32, u64)> {
        let mut all = Vec::new();
        for (branch, round) in rounds {
            all.push(at(branch, round));
            superseded(&mut all, 2, 64, |entry| entry.model_len > 1);
        }
        all.iter().map(|entry| (entry.branch, entry.round.0)).collect()
    }

    #[test]
    fn a_long_absence_adds_no_records_to_read() {
        let rounds = |base, end| {
            useful_rounds(Round(base), Round(end), 1)
                .map(|round| round.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(rounds(8, 11), [9, 10, 11]);
        assert_eq!(rounds(0, 9), (1..=9).collect::<Vec<_>>());
        assert_eq!(rounds(8, 100_000), (9..=14).chain(99_995..=100_000).collect::<Vec<_>>());
        assert!(rounds(8, 4).is_empty());
    }

    #[test]
    fn files_that_were_never_listed_go_unless_they_are_new() {
        let folder = tempfile::tempdir().unwrap();
        let write = |path: std::path::PathBuf, age: u64| {
            let time = SystemTime::now() - Duration::from_secs(age);
            fs::File::create(&path).unwrap().set_modified(time).unwrap();
            path
        };
        let [orphan, older, newest, waiting] = [(4, 40), (8, 30), (12, 20), (16, 10)]
            .map(|(round, age)| write(snapshot_file(folder.path(), &at(0, round)), age));
        let current = write(folder.path().join("current.safetensors"), 50);
        let keep = [at(0, 8).model_root, at(0, 12).model_root].into();
        delete_unlisted(folder.path(), &at(0, 12), &keep);
        assert!(!orphan.exists());
        assert!([older, newest, waiting, current].iter().all(|path| path.exists()));
    }

    #[test]
    fn the_last_two_snapshots_stay() {
        assert_eq!(left((1..9).map(|i| (0, i * 4))), [(0, 28), (0, 32)]);
    }

    #[test]
    fn young_snapshots_stay_up_to_eight() {
        let mut all: Vec<SnapshotEntry> = (1..=12).map(|i| at(0, i * 4)).collect();
        superseded(&mut all, 2, 64, |entry| entry.round >= Round(36));
        assert_eq!(all.first().map(|entry| entry.round), Some(Round(36)));
        let mut all: Vec<SnapshotEntry> = (1..=12).map(|i| at(0, i * 4)).collect();
        superseded(&mut all, 2, 64, |_| true);
        assert_eq!(all.len(), MAX_YOUNG_SNAPSHOTS);
    }

    #[test]
    fn contributions_before_the_first_snapshot_stay_until_the_second() {
        let rounds = |entries: &[SnapshotEntry], least| {
            let bases = bases(entries, least, 8);
            bases.iter().map(|(_, round)| round.0).collect::<Vec<_>>()
        };
        assert_eq!(rounds(&[], 2), [0]);
        assert_eq!(rounds(&[at(0, 8)], 2), [0, 8]);
        assert_eq!(rounds(&[at(0, 8), at(0, 16)], 2), [8, 16]);
        assert_eq!(rounds(&[at(0, 8), at(0, 16)], 3), [0, 8, 16]);
        assert_eq!(rounds(&[at(0, 16)], 2), [8, 16], "of a peer that joined in round 9");
        assert_eq!(rounds(&[at(0, 16)], 3), [0, 16]);
    }

    #[test]
    fn the_last_snapshot_of_a_branch_stays_while_the_peer_may_go_back_to_it() {
        let alone = (1..10).map(|i| (if i <= 3 { 0 } else { 7 }, i * 4));
        assert_eq!(left(alone), [(0, 12), (7, 32), (7, 36)]);
        let final_by_now = (1..60).map(|i| (if i <= 3 { 0 } else { 7 }, i * 4));
        assert_eq!(left(final_by_now), [(7, 232), (7, 236)], "too late to go back");
    }
}
