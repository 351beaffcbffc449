//! Keeps data that other peers may need (snapshots, R17): files for new peers, this peer's accumulators (what it has
//! learned but not sent yet) for auditors, the last two snapshots, and all contributions since the older one.

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use bytes::Bytes;

use super::context::{Context, NodeConfig, NodeError};
use super::openings::{self, AccumulatorFile, News};
use super::snapshots::{SnapshotEntry, set_snapshots, snapshots};
use crate::chain::ChainState;
use crate::net::Net;
use crate::notice::Notice;
use crate::protocol::history_window;
use crate::store::Store;
use crate::types::*;

/// A new snapshot stays at least this long, since another peer may be fetching it.
const MIN_SNAPSHOT_AGE: Duration = Duration::from_secs(30);
/// [`MIN_SNAPSHOT_AGE`] protects at most this many snapshots, the newest ones.
const MAX_YOUNG_SNAPSHOTS: usize = 8;
/// Number of branches (continuations of the run after a split) whose accumulators stay for auditors: the current one,
/// and the one that the peer left and may go back to.
pub const ACCUMULATOR_BRANCHES: usize = 2;
/// Verdicts on a round may come up to twice `verdict_rounds` later: `verdict_rounds` for an accusation, and as many for
/// the dispute. This peer keeps its accumulators for this many rounds more.
const SPARE_ACCUMULATORS: u64 = 4;

/// The blobs that this peer must keep, apart from snapshots and contributions, which the store lists.
pub(super) struct Storage {
    /// Files that new peers fetch.
    shared: HashSet<Hash>,
    /// Root hashes of this peer's accumulators in the last rounds of each branch, oldest first.
    accumulators: VecDeque<(Branch, Round, Hash)>,
    /// The thread that keeps samples of large accumulators. `None` if they are small, and kept whole.
    openings: Option<Sender<News>>,
    /// The last record that this thread knows of.
    followed: Hash,
}

impl Storage {
    /// Offers the shared files to new peers. `last` is the round of the last decided record.
    pub async fn open(config: &NodeConfig, net: &Net, store: &Arc<Store>, last: Round) -> Result<Self, NodeError> {
        let mut shared = HashSet::new();
        for file in &config.shared_files {
            shared.insert(net.put_file(file).await?);
        }
        let start = || {
            openings::start(
                net.clone(),
                store.clone(),
                config.accumulator_shape(),
                kept_rounds(config),
            )
        };
        let (openings, mut accumulators) = (config.samples_accumulators().then(start), VecDeque::new());
        // The names of the accumulator files do not contain their rounds, so this peer keeps each as if it were of the
        // newest round.
        let round = last.next();
        for (branch, path) in config.accumulators.iter().cloned() {
            let Some(root) = hash_in_name(&path) else { continue };
            accumulators.push_back((branch, round, root));
            if let Some(openings) = &openings {
                let _gone = openings.send(News::Written(AccumulatorFile {
                    root,
                    branch,
                    round,
                    path,
                }));
            }
        }
        Ok(Self {
            shared,
            accumulators,
            openings,
            followed: Hash::default(),
        })
    }

    /// Takes the state after the last stored record, which may select leaves of this peer's accumulators.
    pub fn follow(&mut self, chain: &Arc<ChainState>) {
        let is_new = std::mem::replace(&mut self.followed, chain.agreed.record) != chain.agreed.record;
        if let Some(openings) = self.openings.as_ref().filter(|_| is_new) {
            let _gone = openings.send(News::Decided(chain.clone()));
        }
    }

    /// Stores this peer's contribution to a round, and its accumulator after the round. When this returns, both are on
    /// disk, and others can fetch the contribution.
    pub async fn keep_contribution(
        &mut self,
        context: &Context,
        shards: Vec<Bytes>,
        accumulator: AccumulatorFile,
    ) -> Result<(), NodeError> {
        for shard in shards {
            context.net.put(shard).await?;
        }
        let AccumulatorFile {
            root, branch, round, ..
        } = accumulator;
        match &self.openings {
            Some(openings) => drop(openings.send(News::Written(accumulator))),
            None => drop(context.net.put_file(&accumulator.path).await?),
        }
        context.net.flush_blobs().await?;
        let keep = kept_rounds(&context.config);
        let oldest = Round(round.0.saturating_sub(keep));
        // Accumulators of another branch are kept whatever their age, since the peer may go back to that branch.
        self.accumulators.retain(|(of, at, _)| *of != branch || *at >= oldest);
        self.accumulators.push_back((branch, round, root));
        let most = usize::try_from(keep.saturating_mul(ACCUMULATOR_BRANCHES as u64)).unwrap_or(usize::MAX);
        let over = self.accumulators.len().saturating_sub(most);
        self.accumulators.drain(..over);
        Ok(())
    }

    /// Offers a new snapshot to other peers, and deletes the snapshots and contributions that are no longer needed.
    /// `current` are the shards (parts of contributions) of the round in progress. Returns a notice if the file is
    /// damaged.
    pub async fn keep_snapshot(
        &mut self,
        context: &Context,
        (branch, round, model_root): (Branch, Round, Hash),
        file: &Path,
        current: Vec<Hash>,
    ) -> Result<Option<Notice>, NodeError> {
        let Context { config, store, net, .. } = context;
        let held = net.put_file(file).await?;
        net.flush_blobs().await?;
        if held != model_root {
            let reason = format!("the snapshot file of round {round} is damaged: expected {model_root}, found {held}");
            return Ok(Some(Notice::Warning(reason)));
        }
        let model_len = tokio::fs::metadata(file).await.map(|meta| meta.len()).unwrap_or(0);
        let mut all = snapshots(store);
        // The list may have snapshots of this round or later. They belong to a branch that this peer left.
        let mut dropped: Vec<SnapshotEntry> = all.extract_if(.., |entry| entry.round >= round).collect();
        all.push(SnapshotEntry {
            branch,
            round,
            model_root,
            model_len,
        });
        let finality = config.run.membership.finality_rounds;
        let folder = file.parent().unwrap_or(Path::new("."));
        dropped.extend(superseded(&mut all, MIN_SNAPSHOTS, finality, |entry| {
            is_young(folder, entry)
        }));
        for old in dropped.iter().filter(|old| old.model_root != model_root) {
            let _gone = tokio::fs::remove_file(snapshot_file(folder, old)).await;
        }
        set_snapshots(store, &all)?;
        store.keep_state(round)?;
        let back = Round(round.0.saturating_sub(history_window(&config.run)));
        if let Some((oldest, _)) = store.state_at_or_below(back)? {
            store.release_states_below(oldest)?;
        }
        self.collect_garbage(context, current)?;
        Ok(None)
    }

    /// Keeps the blobs that new peers, auditors and peers that catch up may need (snapshots, R17), and the shards of
    /// the round in progress (`current`). All others are deleted.
    fn collect_garbage(&self, context: &Context, current: Vec<Hash>) -> Result<(), NodeError> {
        let mut keep = self.shared.clone();
        let held = snapshots(&context.store);
        keep.extend(held.iter().map(|entry| entry.model_root));
        keep.extend(self.accumulators.iter().map(|(_, _, root)| root));
        keep.extend(openings::samples(&context.net).map(|sample| sample.root));
        let least = MIN_SNAPSHOTS;
        let bases = bases(&held, least, context.config.run.storage.snapshot_rounds);
        for (i, (branch, base)) in bases.iter().enumerate() {
            // Keeps the contributions up to the next snapshot, or up to the round in which this peer left the branch.
            let next = bases.get(i + 1).map(|next| next.1);
            let mut at = base.next();
            while next.is_none_or(|next| at <= next)
                && let Some(decided) = context.store.record(at)?
            {
                if i + least < bases.len() && decided.record.slot.branch != *branch {
                    break;
                }
                for one in &decided.record.contributions {
                    keep.extend(&one.commit.shards);
                    keep.extend([one.commit.accumulator_before, one.commit.accumulator_after]);
                }
                at = at.next();
            }
        }
        keep.extend(current);
        context.net.retain(keep);
        Ok(())
    }
}

/// The number of rounds for which this peer answers auditors' requests for an accumulator.
fn kept_rounds(config: &NodeConfig) -> u64 {
    config.run.verification.verdict_rounds * 2 + SPARE_ACCUMULATORS
}

/// The files that this peer wrote itself and others may fetch whole, each with its hash. Accumulators come first, since
/// nobody else has them; the newest comes before older ones.
pub(super) fn own_files(config: &NodeConfig, store: &Store) -> Vec<(Hash, PathBuf)> {
    let accumulators = config
        .accumulators
        .iter()
        .rev()
        .filter(|_| !config.samples_accumulators());
    let accumulators = accumulators.filter_map(|(_, file)| Some((hash_in_name(file)?, file.clone())));
    let held = snapshots(store).into_iter().rev();
    let held = held.map(|entry| (entry.model_root, snapshot_file(&config.snapshots, &entry)));
    accumulators.chain(held.filter(|(_, file)| file.exists())).collect()
}

/// Reads the hash that is the name of this file.
fn hash_in_name(file: &Path) -> Option<Hash> {
    Hash::from_hex(file.file_name()?.to_str()?)
}

/// Number of snapshots that are always kept, the newest ones (R17).
const MIN_SNAPSHOTS: usize = 2;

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

fn snapshot_file(folder: &Path, entry: &SnapshotEntry) -> PathBuf {
    folder.join(format!("{}.safetensors", entry.model_root))
}

/// Returns whether another peer may still be fetching this snapshot, or the contributions since.
fn is_young(folder: &Path, entry: &SnapshotEntry) -> bool {
    let written = std::fs::metadata(snapshot_file(folder, entry)).and_then(|meta| meta.modified());
    written.is_ok_and(|written| written.elapsed().unwrap_or_default() < MIN_SNAPSHOT_AGE)
}

/// Removes snapshots that need not be kept, and returns them. Three kinds stay: the last `least` (R17); a few more
/// while they are young, since rounds may be shorter than a transfer; and the last snapshot of a branch that the peer
/// may still go back to (choice of branch, R21), since the few members there may have no snapshot themselves.
fn superseded(
    all: &mut Vec<SnapshotEntry>,
    least: usize,
    finality: u64,
    young: impl Fn(&SnapshotEntry) -> bool,
) -> Vec<SnapshotEntry> {
    let Some(newest) = all.last().copied() else {
        return Vec::new();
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
    all.extract_if(.., |_| !at.next().copied().unwrap_or(true)).collect()
}

#[cfg(test)]
mod tests {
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
