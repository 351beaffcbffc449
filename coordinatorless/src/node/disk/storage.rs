//! Keeps data that other peers may need (snapshots, R17): files for new peers, this peer's accumulators (what it has
//! learned but not sent yet) for auditors, the last two snapshots, and all contributions since the older one.
//!
//! Background tasks do the work on the disk: hashing a large snapshot takes longer than members wait for a heartbeat.

use std::collections::{HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Sender;

use bytes::Bytes;

use super::old_snapshots::{self, old_snapshots};
use super::retention::{add_snapshot, blobs_of};
use super::snapshots::{SnapshotEntry, snapshot_file, snapshots};
use crate::chain::ChainState;
use crate::config::RunConfig;
use crate::net::Net;
use crate::node::checks::openings::{self, AccumulatorFile, News};
use crate::node::context::{Context, Next, NodeConfig, NodeError, on_disk};
use crate::node::steering::Steering;
use crate::store::Store;
use crate::types::*;

/// Number of branches (continuations of the run after a split) whose accumulators stay for auditors: the current one,
/// and the one that the peer left and may go back to.
pub const ACCUMULATOR_BRANCHES: usize = 2;
/// Verdicts on a round may come up to twice `verdict_rounds` later: `verdict_rounds` for an accusation, and as many for
/// the dispute. This peer keeps its accumulators for this many rounds more.
const SPARE_ACCUMULATORS: u64 = 4;

/// The blobs that this peer must keep, apart from snapshots and contributions, which the store lists.
pub(in crate::node) struct Storage {
    /// Files that new peers fetch.
    shared: HashSet<Hash>,
    /// Root hashes of this peer's accumulators in the last rounds of each branch, oldest first.
    accumulators: VecDeque<(Branch, Round, Hash)>,
    /// The thread that keeps samples of large accumulators. `None` if they are small, and kept whole.
    openings: Option<Sender<News>>,
    /// The last record that this thread knows of.
    followed: Hash,
    /// The shards of this peer's last contribution, which the protocol knows only when they are stored.
    own_shards: Vec<Hash>,
    /// New snapshots, oldest first. A task works on the first.
    unlisted: VecDeque<NewSnapshot>,
    /// The records that were decided since this task began. It may not have seen them.
    decided_meanwhile: Vec<Arc<CertifiedRecord>>,
}

/// A snapshot that the trainer has written.
#[derive(Clone)]
pub(in crate::node) struct NewSnapshot {
    pub branch: Branch,
    pub round: Round,
    pub model_root: Hash,
    pub file: PathBuf,
}

/// The result of the task for a new snapshot.
pub(in crate::node) enum SnapshotOutcome {
    /// The snapshot is listed. These blobs on the disk must stay.
    Listed(HashSet<Hash>),
    /// The file cannot be used, for this reason.
    Unusable(String),
    Failed(NodeError),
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
            own_shards: Vec::new(),
            unlisted: VecDeque::new(),
            decided_meanwhile: Vec::new(),
        })
    }

    /// Takes the state after the last stored record, which may select leaves of this peer's accumulators.
    pub fn follow(&mut self, chain: &Arc<ChainState>) {
        let is_new = std::mem::replace(&mut self.followed, chain.agreed.record) != chain.agreed.record;
        if let Some(openings) = self.openings.as_ref().filter(|_| is_new) {
            let _gone = openings.send(News::Decided(chain.clone()));
        }
    }

    /// Returns a task that stores this peer's contribution to a round, and its accumulator after the round. When the
    /// task ends, both are on disk, and others can fetch the contribution. `hashes` are those of the shards.
    pub fn keep_contribution(
        &mut self,
        context: &Context,
        shards: Vec<Bytes>,
        hashes: &[Hash],
        accumulator: AccumulatorFile,
    ) -> impl Future<Output = Result<(), NodeError>> + use<> {
        let AccumulatorFile {
            root, branch, round, ..
        } = accumulator;
        let whole = self.openings.is_none().then(|| accumulator.path.clone());
        if let Some(openings) = &self.openings {
            let _gone = openings.send(News::Written(accumulator));
        }
        self.own_shards = hashes.to_vec();
        let keep = kept_rounds(&context.config);
        let oldest = Round(round.0.saturating_sub(keep));
        // Accumulators of another branch are kept whatever their age, since the peer may go back to that branch.
        self.accumulators.retain(|(of, at, _)| *of != branch || *at >= oldest);
        self.accumulators.push_back((branch, round, root));
        let most = usize::try_from(keep.saturating_mul(ACCUMULATOR_BRANCHES as u64)).unwrap_or(usize::MAX);
        let over = self.accumulators.len().saturating_sub(most);
        self.accumulators.drain(..over);
        let net = context.net.clone();
        async move {
            let mut stored = Vec::new();
            for shard in shards {
                stored.push(net.put(shard).await?);
            }
            if let Some(path) = whole {
                stored.push(net.put_file(&path).await?);
            }
            Ok(net.sync_blobs(&stored).await?)
        }
    }

    /// Takes note of a record that the store has just got.
    pub fn stored(&mut self, decided: &Arc<CertifiedRecord>) {
        if !self.is_idle() {
            self.decided_meanwhile.push(decided.clone());
        }
    }

    /// Whether all snapshots are listed.
    pub fn is_idle(&self) -> bool {
        self.unlisted.is_empty()
    }

    /// Whether the snapshots up to `round` are listed.
    pub fn has_listed(&self, round: Round) -> bool {
        self.unlisted.iter().all(|snapshot| snapshot.round > round)
    }

    /// Offers a new snapshot to other peers, after those that came before it.
    pub fn keep_snapshot(&mut self, context: &Context, snapshot: NewSnapshot) -> Option<Next<SnapshotOutcome>> {
        self.unlisted.push_back(snapshot);
        self.list_next(context).filter(|_| self.unlisted.len() == 1)
    }

    fn list_next(&self, context: &Context) -> Option<Next<SnapshotOutcome>> {
        let (net, store, config) = (context.net.clone(), context.store.clone(), context.config.run.clone());
        let listed = list(
            net,
            store,
            config,
            context.steering.clone(),
            self.unlisted.front()?.clone(),
        );
        Some(Next::spawn(async {
            listed.await.unwrap_or_else(SnapshotOutcome::Failed)
        }))
    }

    /// Handles the result of a snapshot's task: deletes all blobs that new peers, auditors and peers that catch up do
    /// not need (snapshots, R17). `current` are the shards (parts of contributions) of the round in progress.
    pub fn finish(
        &mut self,
        context: &Context,
        outcome: SnapshotOutcome,
        current: impl Iterator<Item = Hash>,
    ) -> Result<Vec<Next<SnapshotOutcome>>, NodeError> {
        self.unlisted.pop_front();
        let mut records = std::mem::take(&mut self.decided_meanwhile);
        let mut next: Vec<_> = self.list_next(context).into_iter().collect();
        match outcome {
            SnapshotOutcome::Listed(mut keep) => {
                records.extend(context.loans.records());
                keep.extend(records.iter().flat_map(|decided| blobs_of(decided)));
                keep.extend(self.accumulators.iter().map(|(_, _, root)| root));
                keep.extend(self.shared.iter().chain(&self.own_shards));
                keep.extend(current.chain(context.steering.kept_models()));
                keep.extend(context.pieces.kept());
                context.net.retain(keep);
            }
            SnapshotOutcome::Unusable(reason) => next.push(Next::warn(reason)),
            SnapshotOutcome::Failed(error) => return Err(error),
        }
        Ok(next)
    }
}

/// Puts a snapshot into the blob store and into the list of snapshots.
async fn list(
    net: Net,
    store: Arc<Store>,
    config: Arc<RunConfig>,
    steering: Steering,
    snapshot: NewSnapshot,
) -> Result<SnapshotOutcome, NodeError> {
    let NewSnapshot {
        branch,
        round,
        model_root,
        file,
    } = snapshot;
    let unusable = |how: String| SnapshotOutcome::Unusable(format!("the snapshot file of round {round} {how}"));
    let model_len = match tokio::fs::metadata(&file).await {
        Ok(meta) => meta.len(),
        Err(error) => return Ok(unusable(format!("cannot be read: {error}"))),
    };
    let held = net.put_file(&file).await?;
    net.flush_blobs().await?;
    if held != model_root {
        return Ok(unusable(format!("is damaged: expected {model_root}, found {held}")));
    }
    let entry = SnapshotEntry {
        branch,
        round,
        model_root,
        model_len,
    };
    on_disk(move || {
        let mut models = steering.kept_models();

        let old = old_snapshots::add(&store, &net.id(), config.storage.snapshot_rounds, entry)?;
        models.extend(old.iter().map(|entry| entry.model_root));
        let folder = file.parent().unwrap_or(Path::new("."));
        let mut keep = add_snapshot(&store, &config, folder, entry, models, |root| net.is_fetched(root))?;
        keep.extend(openings::samples(&net).map(|sample| sample.root));

        Ok(SnapshotOutcome::Listed(keep))
    })
    .await
}

/// The number of rounds for which this peer answers auditors' requests for an accumulator.
fn kept_rounds(config: &NodeConfig) -> u64 {
    config.run.verification.verdict_rounds * 2 + SPARE_ACCUMULATORS
}

/// The files that this peer wrote itself and others may fetch whole, each with its hash. Accumulators come first, since
/// nobody else has them; the newest comes before older ones.
pub(in crate::node) fn own_files(config: &NodeConfig, store: &Store) -> Vec<(Hash, PathBuf)> {
    let accumulators = config
        .accumulators
        .iter()
        .rev()
        .filter(|_| !config.samples_accumulators());
    let accumulators = accumulators.filter_map(|(_, file)| Some((hash_in_name(file)?, file.clone())));
    let held = old_snapshots(store).into_iter().chain(snapshots(store)).rev();
    let held = held.map(|entry| (entry.model_root, snapshot_file(&config.snapshots, &entry)));
    accumulators.chain(held.filter(|(_, file)| file.exists())).collect()
}

/// Reads the hash that is the name of this file.
pub(in crate::node) fn hash_in_name(file: &Path) -> Option<Hash> {
    Hash::from_hex(file.file_name()?.to_str()?)
}
