//! Keeps the trainer's model at the newest decided record: applies records one by one, or loads the model again from a
//! snapshot and the records since.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};

use super::context::{Context, Next, on_disk};
use super::disk::snapshots::{SnapshotEntry, is_certified, list_fetched, snapshots};
use super::exchange::fetch::{fetch_record, transfer_timeout};
use super::exchange::providers::connected_first;
use super::trainer::{ModelSource, RecordWithShards, TrainerCommand};
use crate::chain::charter::Restore;
use crate::net::{Net, Request, Response, SnapshotInfo};
use crate::store::Store;
use crate::types::*;

/// Pause before another attempt to load a model.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long a peer may take to name its snapshot.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of peers that are asked for their snapshot.
const MAX_PROVIDERS: usize = 8;
/// Maximum length in bytes of a model that this peer fetches.
const MAX_MODEL: u64 = 1 << 40;
/// Longest time limit for one attempt to fetch a model, however long the model is. Another attempt follows if bytes
/// arrived at [`MIN_BYTES_PER_SEC`] or faster.
const MAX_ATTEMPT: Duration = Duration::from_secs(600);
/// If a failed attempt to fetch a model was slower than this, in bytes a second, this peer tries an older snapshot.
const MIN_BYTES_PER_SEC: u64 = 16 << 10;
/// When the speed of an attempt to fetch a model is computed, an attempt that took less time than this counts as having
/// taken this many seconds.
const MIN_ATTEMPT_SECS: u64 = 10;
/// At most `2 * snapshot_rounds` records are applied after a snapshot, plus this many. The reserve is needed because a
/// snapshot becomes usable only when the next record is decided, which contains the model's root hash.
const SPARE_RECORDS: u64 = 4;
/// Records with fewer contributions than this are fetched side by side, since a fetch over a slow link mostly waits.
const CONTRIBUTIONS_AT_ONCE: usize = 8;

/// The trainer's model and the records that wait to be applied to it.
pub(super) struct ModelSync {
    /// Decided records that are not yet applied, oldest first.
    waiting: VecDeque<Arc<CertifiedRecord>>,
    /// Whether a record is being applied, or the model loaded.
    busy: bool,
    /// Counts how often the whole model was loaded. Results for an earlier load are dropped.
    epoch: u64,
    /// Round and root hash of the trainer's model.
    model: Option<(Round, Hash)>,
    /// Round of the trainer's model, also while a newer one is fetched. `None` if the model is wrong, or the trainer is changing it.
    reached: Option<Round>,
    /// Whether the last attempt to fetch a snapshot and the records since has failed.
    lacks_source: bool,
}

/// The result of a task of [`ModelSync`], with its epoch.
pub(super) enum SyncOutcome {
    /// A record's contributions.
    Record(u64, Result<RecordWithShards, String>),
    /// A snapshot and the records since.
    Source(u64, Branch, Result<ModelSource, String>),
}

impl ModelSync {
    /// Begins as busy, until the trainer has the model of the first [`ModelSync::load`]. Votes in the write-ahead log
    /// may decide records during the start. These records wait for the model.
    pub fn new() -> Self {
        Self {
            waiting: VecDeque::new(),
            busy: true,
            epoch: 0,
            model: None,
            reached: None,
            lacks_source: false,
        }
    }

    /// Round and root hash of the trainer's model, unless it is being loaded.
    pub fn model(&self) -> Option<(Round, Hash)> {
        self.model
    }

    /// Returns whether the model waits for data that no peer has delivered.
    pub fn lacks_source(&self) -> bool {
        self.lacks_source
    }

    /// Returns whether the trainer's model is the one after `round`, and no record waits to be applied.
    pub fn is_at(&self, round: Round) -> bool {
        self.model.is_some_and(|(at, _)| at == round) && self.waiting.is_empty() && !self.busy
    }

    /// Returns whether the trainer has the model after `round` or a later one, and is not changing it.
    pub fn has_reached(&self, round: Round) -> bool {
        self.reached >= Some(round)
    }

    /// Notes that the trainer's model is wrong, or of a branch that this peer has left.
    pub fn invalidate(&mut self) {
        self.reached = None;
    }

    /// Adds a decided record. [`ModelSync::proceed`] applies it.
    pub fn apply(&mut self, context: &Context, decided: Arc<CertifiedRecord>) {
        // With so many records, `proceed` loads a snapshot, or reads them from the store.
        if self.is_far_behind(context) {
            self.waiting.pop_front();
        }
        self.waiting.push_back(decided);
    }

    fn is_far_behind(&self, context: &Context) -> bool {
        self.waiting.len() as u64 > max_records_after_snapshot(context.config.run.storage.snapshot_rounds)
    }

    /// Starts to apply the next record, if the trainer is free. If so many records wait that other peers may have
    /// deleted the oldest contributions (snapshots, R17), loads the model after the last record (`tip`) instead.
    pub fn proceed(&mut self, context: &Context, tip: (Branch, Round)) -> Option<Next<SyncOutcome>> {
        if self.busy {
            return None;
        }
        let (round, root) = self.model?;
        let reach = max_records_after_snapshot(context.config.run.storage.snapshot_rounds);
        if self.is_far_behind(context) || tip.1.0 > round.0 + reach {
            return Some(self.restart(context, tip));
        }
        let is_new = self
            .waiting
            .front()
            .is_some_and(|one| one.record.slot.round <= round.next());
        let decided = if is_new {
            self.waiting.pop_front()?
        } else if round < tip.1 {
            let Ok(Some(stored)) = context.store.record(round.next()) else {
                return Some(self.restart(context, tip));
            };
            Arc::new(stored)
        } else {
            return None;
        };
        if !is_new && decided.record.model_root != root {
            return Some(self.reload(context, (tip.0, round)));
        }
        if decided.record.restore().is_some() {
            return Some(self.load(context, (decided.record.slot.branch, decided.record.slot.round)));
        }
        self.busy = true;
        let (net, epoch, others) = (context.net.clone(), self.epoch, context.others());
        let spreading = context.spreading.clone();
        Some(Next::spawn(async move {
            if is_new {
                spreading.gather_record(&decided).await;
            }
            SyncOutcome::Record(epoch, fetch_record(&net, decided, &others).await)
        }))
    }

    /// Forgets the records that wait, and loads the model after `round`.
    pub fn restart(&mut self, context: &Context, (branch, round): (Branch, Round)) -> Next<SyncOutcome> {
        self.waiting.clear();
        self.load(context, (branch, round))
    }

    /// Loads the model after `round` again, because the next record names another one.
    pub fn reload(&mut self, context: &Context, (branch, round): (Branch, Round)) -> Next<SyncOutcome> {
        self.invalidate();
        self.load(context, (branch, round))
    }

    /// Loads the model after `round` from the newest snapshot and the contributions since.
    pub fn load(&mut self, context: &Context, (branch, round): (Branch, Round)) -> Next<SyncOutcome> {
        self.epoch += 1;
        self.busy = true;
        self.model = None;
        let (epoch, source) = (self.epoch, source_for_trainer(context, round));
        Next::spawn(async move {
            let source = source.await;
            if source.is_err() {
                tokio::time::sleep(RETRY_AFTER).await;
            }
            SyncOutcome::Source(epoch, branch, source)
        })
    }

    /// Handles the result of a background task. If the data was fetched, hands it to the trainer. After a failure,
    /// loads the model after the last record (`tip`) from a snapshot.
    pub fn finish(&mut self, context: &Context, tip: (Branch, Round), outcome: SyncOutcome) -> Vec<Next<SyncOutcome>> {
        let (SyncOutcome::Record(epoch, _) | SyncOutcome::Source(epoch, ..)) = outcome;
        if epoch != self.epoch {
            return Vec::new();
        }
        self.lacks_source = matches!(outcome, SyncOutcome::Source(_, _, Err(_)));
        match outcome {
            SyncOutcome::Record(_, Ok(record)) => {
                let round = record.decided.record.slot.round;
                let snapshot = round.0 % context.config.run.storage.snapshot_rounds == 0;
                self.reached = None;
                vec![Next::Trainer(TrainerCommand::Apply {
                    epoch,
                    record,
                    snapshot,
                })]
            }
            SyncOutcome::Record(_, Err(reason)) => {
                tracing::warn!(reason, "a record cannot be applied; loading a snapshot instead");
                vec![self.restart(context, tip)]
            }
            SyncOutcome::Source(_, branch, Ok(source)) => {
                self.reached = None;
                vec![Next::Trainer(TrainerCommand::Load { epoch, branch, source })]
            }
            SyncOutcome::Source(_, _, Err(reason)) => vec![
                Next::warn(format!("the model cannot be loaded yet, trying again: {reason}")),
                self.restart(context, tip),
            ],
        }
    }

    /// Notes that the trainer has the model after `round`. Returns `false`, and notes nothing, if a later load has
    /// begun meanwhile.
    pub fn applied(&mut self, epoch: u64, round: Round, model_root: Hash) -> bool {
        if epoch != self.epoch {
            return false;
        }
        self.busy = false;
        self.model = Some((round, model_root));
        self.reached = Some(round);
        true
    }

    /// Returns whether `epoch` is that of the last load.
    pub fn is_current(&self, epoch: u64) -> bool {
        epoch == self.epoch
    }
}

/// Returns the maximum number of records that can be applied after a snapshot. Peers keep the last two snapshots and
/// all contributions since the older one (R17). `spacing` is the number of rounds between two snapshots.
pub fn max_records_after_snapshot(spacing: u64) -> u64 {
    spacing.saturating_mul(2).saturating_add(SPARE_RECORDS)
}

/// The place of the contributions of a returned [`ModelSource`].
#[derive(Clone, Copy)]
enum Shards {
    InStore,
    Anywhere,
}

/// Finds the source of the model after `round`, in the form that the node's trainer takes.
pub(super) fn source_for_trainer(
    context: &Context,
    round: Round,
) -> impl Future<Output = Result<ModelSource, String>> + Send + use<> {
    let (net, store, others) = (context.net.clone(), context.store.clone(), context.others());
    let (spacing, loans) = (context.config.run.storage.snapshot_rounds, context.loans.clone());
    async move {
        let source = find_source(&net, &store, round, &others, spacing, Shards::InStore).await?;
        loans.add(&source);
        if let Some(fetched) = unlisted_base(&store, &source, spacing) {
            // The list must name no blob that a crash can lose.
            net.flush_blobs().await.map_err(|error| error.to_string())?;
            let listed = on_disk(move || list_fetched(&store, fetched)).await;
            listed.map_err(|error| error.to_string())?;
        }
        Ok(source)
    }
}

/// Returns the snapshot with which a source begins, if another peer has offered it.
fn unlisted_base(store: &Store, source: &ModelSource, spacing: u64) -> Option<SnapshotEntry> {
    let [own, next] = [source.round, source.round.next()].map(|round| store.record(round).ok().flatten());
    let entry = SnapshotEntry {
        branch: own?.record.slot.branch,
        round: source.round,
        model_root: next?.record.model_root,
        model_len: source.snapshot.as_ref()?.len() as u64,
    };
    (entry.round.0.is_multiple_of(spacing) && !snapshots(store).contains(&entry)).then_some(entry)
}

/// Finds the source of the model after `round`, but fetches no contributions: the records have no shards. [`read_record`]
/// gives those of one record at a time. `spacing` is the run's `snapshot_rounds`.
pub async fn model_outline(
    net: &Net,
    store: &Store,
    round: Round,
    others: &[PeerId],
    spacing: u64,
) -> Result<ModelSource, String> {
    find_source(net, store, round, others, spacing, Shards::Anywhere).await
}

/// Reads a record's contributions from the blob store. Fetches the missing ones, from their holders or from `others`.
pub async fn read_record(
    net: &Net,
    decided: Arc<CertifiedRecord>,
    others: &[PeerId],
) -> Result<RecordWithShards, String> {
    fetch_record(net, decided, others).await
}

/// Finds the newest usable snapshot at or before `round`, and the records since. Tries the snapshots that this peer knows
/// first, unless a newer one must exist. Then tries those that other peers offer, if the root hash in the next record
/// confirms them.
async fn find_source(
    net: &Net,
    store: &Store,
    round: Round,
    others: &[PeerId],
    spacing: u64,
    shards: Shards,
) -> Result<ModelSource, String> {
    // A peer that has loaded its model at the limit writes its next snapshot up to `spacing` rounds later, and may stop before.
    let reach = max_records_after_snapshot(spacing).saturating_add(spacing);
    let mut usable = usable(store, round, snapshots(store));
    let newest = usable.last().map_or(Round(0), |newest| newest.round);
    if round.0.saturating_sub(newest.0) <= spacing || last_restore(store, round.previous(), round).is_some() {
        match source_from(net, store, round, others, usable.clone(), reach, shards).await {
            Ok(source) => return Ok(source),
            Err(reason) => tracing::debug!(reason, "no model from the snapshots known here"),
        }
    }
    // A snapshot is usable only if this peer has the record after it, which contains the model's root hash.
    let certified = store.record(round.next()).ok().flatten().is_some();
    let at_most = if certified { round } else { round.previous() };
    usable.extend(offered_snapshots(net, store, at_most, others, spacing).await);
    let usable = self::usable(store, round, usable);
    source_from(net, store, round, others, usable, reach, shards).await
}

/// The snapshots at or before `round` whose root hash the next record confirms, oldest first.
fn usable(store: &Store, round: Round, mut entries: Vec<SnapshotEntry>) -> Vec<SnapshotEntry> {
    entries.retain(|entry| entry.round <= round && is_certified(store, entry));
    entries.sort_by_key(|entry| (entry.round, entry.model_len));
    entries.dedup();
    entries
}

async fn source_from(
    net: &Net,
    store: &Store,
    round: Round,
    others: &[PeerId],
    mut usable: Vec<SnapshotEntry>,
    reach: u64,
    shards: Shards,
) -> Result<ModelSource, String> {
    let oldest = Round(round.0.saturating_sub(reach + 1));
    let base = loop {
        let entry = usable.pop();
        // No model is computed across a rollback (R33).
        let after = entry.map_or(oldest, |entry| entry.round.max(oldest));
        if let Some((at, restore)) = last_restore(store, after, round) {
            let next = store.record(restore.round.next()).map_err(|error| error.to_string())?;
            if next.is_some_and(|next| next.record.model_root != restore.model_root) {
                return Err(format!("round {at} restores a model that the run never had"));
            }
            break match restore.round {
                Round(0) => (at, None),
                _ => (
                    at,
                    Some(snapshot_bytes(net, restore.model_root, restore.model_len, others).await?),
                ),
            };
        }
        let Some(entry) = entry else { break (Round(0), None) };
        match snapshot_bytes(net, entry.model_root, entry.model_len, others).await {
            Ok(bytes) => break (entry.round, Some(bytes)),
            Err(reason) => {
                tracing::warn!(round = %entry.round, reason, "a snapshot cannot be had; trying an older one")
            }
        }
    };
    if round.0.saturating_sub(base.0.0) > reach {
        return Err(format!(
            "the newest snapshot to be had is of round {}, and round {round} is too far from it",
            base.0
        ));
    }
    let since = (base.0.next().0..=round.0).map(Round).map(|at| {
        let decided = store.record(at).map_err(|error| error.to_string())?;
        Ok(Arc::new(decided.ok_or(format!("record {at} is missing"))?))
    });
    let since: Vec<_> = since.collect::<Result<_, String>>()?;
    let without_shards = |decided| RecordWithShards {
        decided,
        shards: Vec::new(),
    };
    if let Shards::InStore = shards {
        store_contributions(net, &since, others).await?;
    }
    let records = since.into_iter().map(without_shards).collect();
    Ok(ModelSource {
        snapshot: base.1,
        round: base.0,
        records,
    })
}

/// Returns the last record that restores a model, among those after round `after` up to round `last`.
fn last_restore(store: &Store, after: Round, last: Round) -> Option<(Round, Restore)> {
    let mut rounds = (after.next().0..=last.0).rev().map(Round);
    rounds.find_map(|round| Some((round, store.record(round).ok()??.record.restore()?)))
}

/// Fetches the snapshot that a rollback restores from `others`, unless this peer has it. The model with which the run
/// began needs none.
///
/// # Errors
/// No peer delivers the snapshot.
pub async fn fetch_restored(net: &Net, restore: &Restore, others: &[PeerId]) -> Result<(), String> {
    match restore.round {
        Round(0) => Ok(()),
        _ => fetch_snapshot(net, restore.model_root, restore.model_len, others).await,
    }
}

/// Fetches the contributions of these records that the blob store lacks.
async fn store_contributions(net: &Net, records: &[Arc<CertifiedRecord>], others: &[PeerId]) -> Result<(), String> {
    let most = records.iter().map(|decided| decided.record.update().len()).max();
    let at_once = CONTRIBUTIONS_AT_ONCE.div_ceil(most.unwrap_or(0).max(1));
    let store = |decided: Arc<CertifiedRecord>| async move {
        let counted = decided.record.update().into_owned();
        let shards: Vec<Hash> = counted.into_iter().flat_map(|one| one.commit.shards).collect();
        for shard in shards {
            if !net.has(shard).await {
                return fetch_record(net, decided, others).await.map(drop);
            }
        }
        Ok(())
    };
    let each: Vec<_> = records.iter().cloned().map(store).collect();
    stream::iter(each).buffered(at_once).try_collect().await
}

/// Asks peers for their newest snapshot up to `at_most`. Returns only snapshots whose root hash the next record
/// confirms, of rounds in which every peer writes one (the multiples of `spacing`).
pub(super) async fn offered_snapshots(
    net: &Net,
    store: &Store,
    at_most: Round,
    peers: &[PeerId],
    spacing: u64,
) -> Vec<SnapshotEntry> {
    let asked = connected_first(net, peers.iter().copied())
        .into_iter()
        .take(MAX_PROVIDERS);
    let asked = asked.map(|peer| net.request(peer, Request::Snapshot { at_most }, RESPONSE_TIMEOUT));
    let mut offered = Vec::new();
    for answer in futures::future::join_all(asked).await {
        let Ok(Response::Snapshot(info)) = answer else {
            continue;
        };
        let after = Round(info.round.0.saturating_add(1));
        let certifying = store.record(after).ok().flatten();
        let certified = certifying.is_some_and(|next| next.record.model_root == info.model_root);
        if certified && info.round.0.is_multiple_of(spacing) && info.model_len <= MAX_MODEL {
            let SnapshotInfo {
                branch,
                round,
                model_root,
                model_len,
            } = info;
            offered.push(SnapshotEntry {
                branch,
                round,
                model_root,
                model_len,
            });
        }
    }
    offered.sort_by_key(|entry| (entry.round, entry.model_len));
    offered.dedup();
    offered
}

async fn fetch_snapshot(net: &Net, root: Hash, len: u64, others: &[PeerId]) -> Result<(), String> {
    let deadline = transfer_timeout(len).min(MAX_ATTEMPT);
    let (mut providers, mut pause) = (others.to_vec(), RETRY_AFTER);
    while !net.has(root).await {
        let (began, before) = (Instant::now(), net.held(root).await);
        let fetched = tokio::select! {
            fetched = net.fetch(root, len, providers.clone(), deadline) => fetched,
            // Peers that join together pass pieces on. Each new attempt wastes the bytes on their way, so the pause grows.
            new = new_members(net, providers.clone(), pause) => {
                providers.extend(new);
                pause *= 2;
                continue;
            }
        };
        let Err(error) = fetched else { break };
        let grown = net.held(root).await.saturating_sub(before);
        // Compares with the time that the attempt really took, since all providers may have failed long before the
        // deadline.
        if grown < began.elapsed().as_secs().max(MIN_ATTEMPT_SECS) * MIN_BYTES_PER_SEC {
            return Err(error.to_string());
        }
    }
    Ok(())
}

/// Looks after each `pause` for connected members that are not `known`, until there are some.
async fn new_members(net: &Net, known: Vec<PeerId>, pause: Duration) -> Vec<PeerId> {
    loop {
        tokio::time::sleep(pause).await;
        let (mut new, connected) = (net.members(), net.connected());
        new.retain(|id| connected.contains(id) && !known.contains(id));
        if !new.is_empty() {
            return new;
        }
    }
}

async fn snapshot_bytes(net: &Net, root: Hash, len: u64, others: &[PeerId]) -> Result<Bytes, String> {
    fetch_snapshot(net, root, len, others).await?;
    net.get(root)
        .await
        .map_err(|error| error.to_string())?
        .ok_or("it vanished from the store".into())
}
