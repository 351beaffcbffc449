//! Finds the data that a replay (training a member's round again) needs besides the records: in a peer's directory or,
//! with `--fetch`, at running peers. Most of the data are blobs, which are stored and fetched by their hash.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use coordinatorless::chain::audits::AuditTask;
use coordinatorless::chain::slices::in_index;
use coordinatorless::config::AgreedConfig;
use coordinatorless::config::scale::Slicing;
use coordinatorless::net::{BlobsAtRest, Net, Request};
use coordinatorless::node::{
    AccumulatorOpening, MAX_SHARD, ModelSource, RecordWithShards, leaf_ranges, model_outline, read_record, read_sample,
    snapshots, transfer_timeout,
};
use coordinatorless::store::Store;
use coordinatorless::types::{CertifiedRecord, Commit, Hash, PeerId, Round};
use futures::stream::{self, StreamExt};
use observer::folders::private_tempdir;
use observer::output::count;
use observer::peer_dir::PeerDir;
use tempfile::TempDir;

use crate::peer::accumulators::find_accumulator;
use crate::peer::context::RunContext;
use crate::peer::joining::network;
use crate::peer::resources::in_memory;
use crate::peer::text::Sources;

/// Maximum number of peers to download from.
const MAX_ASKED: usize = 16;
/// Number of peers to contact at the same time, how often to try each (`TRIES`), and how long to wait for an answer
/// (`ANSWER`).
const AT_ONCE: usize = 32;
const TRIES: usize = 2;
const ANSWER: Duration = Duration::from_secs(10);
/// Minimum time that one peer gets to send parts of an accumulator (what a member had learned but not sent yet).
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct RoundData<'a> {
    dir: &'a PeerDir,
    spacing: u64,
    runtime: tokio::runtime::Runtime,
    blobs: BlobsAtRest,
    visit: Option<Visit>,
    // The folder with the copied blobs. Declared last, so that it is deleted after the stores that read it are closed.
    _copy: TempDir,
}

/// A temporary endpoint in the run's network, for downloads.
///
/// The endpoint stores blobs in a folder of its own. The store of the peer's directory may list blobs that were deleted since, and would not download
/// them again.
struct Visit {
    net: Net,
    /// The peers to download from: those that answered, at most [`MAX_ASKED`].
    others: Vec<PeerId>,
    /// Number of peers that were contacted, and number of those that answered (`answered`).
    asked: usize,
    answered: usize,
}

impl<'a> RoundData<'a> {
    /// Opens the directory's blobs through a copy of their index, because a running peer may be using the original.
    /// Missing data are fetched from `others`, if given.
    pub(super) fn open(dir: &'a PeerDir, config: &AgreedConfig, others: Option<Vec<PeerId>>) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let copy = private_tempdir().context("no temporary folder for a copy of the blobs' index")?;
        let [blobs, fetched] = ["blobs", "fetched"].map(|name| copy.path().join(name));
        for folder in [&blobs, &fetched] {
            std::fs::create_dir_all(folder)?;
        }
        // A peer that has lost its blobs has no such folder until it starts again.
        let own = dir.path().join("blobs");
        if own.exists() {
            copy_folder(&own, &blobs).context("the blobs cannot be read")?;
        }
        let visit = others.map(|others| runtime.block_on(Visit::begin(dir, &fetched, config, others)));
        Ok(Self {
            dir,
            spacing: config.settings.storage.snapshot_rounds,
            blobs: runtime.block_on(BlobsAtRest::open(&blobs))?,
            visit: visit.transpose()?,
            runtime,
            _copy: copy,
        })
    }

    /// Lets the replay download text that the directory lacks.
    pub(super) fn provide_text(&self, context: &RunContext) -> Result<()> {
        let Some(visit) = &self.visit else {
            return Ok(());
        };
        let sources = Sources {
            mirrors: context
                .charters()
                .present()
                .settings(&context.config, Round(u64::MAX))
                .data
                .mirrors,
            peers: Some(visit.others.clone()),
            // Writes no fetched text to the disk: the peer itself may be running, and keeps count of the bytes in its folder of fetched text.
            cache: 0,
        };
        let _runtime = self.runtime.enter();
        context.connect(&visit.net, sources)
    }

    /// Returns a blob from the peer's directory, if it is there.
    fn here(&self, hash: Hash) -> Option<Bytes> {
        self.runtime.block_on(self.blobs.get(hash))
    }

    fn own(&self, hash: Hash) -> Result<Bytes> {
        self.here(hash).with_context(|| {
            format!(
                "blob {} is not in this directory: peers delete updates after two more snapshots",
                hash.short()
            )
        })
    }

    /// Returns a blob of at most `limit` bytes, from the directory or from other peers.
    fn blob(&self, hash: Hash, limit: u64) -> Result<Bytes> {
        let own = self.own(hash);
        let visit = self
            .visit
            .as_ref()
            .filter(|visit| own.is_err() && !visit.others.is_empty());
        let Some(Visit { net, others, .. }) = visit else {
            return own;
        };
        self.runtime.block_on(async {
            net.fetch_steadily(hash, limit, others).await?;
            let bytes = net.get(hash).await?;
            bytes.with_context(|| format!("blob {} vanished", hash.short()))
        })
    }

    /// Returns the contribution that `commit` describes; in a round with `slicing`, its index and then its pieces.
    pub(super) fn shards(&self, commit: &Commit, slicing: Option<Slicing>) -> Result<Vec<Bytes>> {
        let limit = slicing.map_or(MAX_SHARD.min(commit.len), |_| MAX_SHARD);
        let listed = commit.shards.iter().map(|hash| self.blob(*hash, limit));
        let listed: Vec<Bytes> = listed.collect::<Result<_>>()?;
        let pieces = slicing.and_then(|slicing| in_index(listed.first()?, slicing.count));
        let pieces = pieces.into_iter().flatten().map(|hash| self.blob(hash, limit));
        listed.into_iter().map(Ok).chain(pieces).collect()
    }

    /// Returns what the model after the round `base` is computed from: the newest snapshot up to then, and the
    /// records since. The members started `round` with this model. [`Self::with_shards`] has the contributions.
    pub(super) fn model_after(&self, store: &Store, base: Round, round: Round) -> Result<ModelSource> {
        let source = match (self.outline_from_here(store, base), &self.visit) {
            (Err(_), Some(visit)) if !visit.others.is_empty() => self.outline_from_others(visit, store, base),
            (from_here, _) => from_here,
        };
        source.with_context(|| {
            format!(
                "the model from which round {round} was trained cannot be built{}",
                self.who_answered()
            )
        })
    }

    /// Returns a record with its contributions, from the directory or from other peers.
    pub(super) fn with_shards(&self, step: &RecordWithShards) -> Result<RecordWithShards> {
        let decided = step.decided.clone();
        match (self.own_shards(&decided), &self.visit) {
            (Ok(shards), _) => Ok(RecordWithShards { decided, shards }),
            (Err(_), Some(Visit { net, others, .. })) if !others.is_empty() => {
                let read = self.runtime.block_on(read_record(net, decided, others));
                read.map_err(|why| anyhow!(why))
            }
            (Err(error), _) => Err(error),
        }
    }

    fn own_shards(&self, decided: &CertifiedRecord) -> Result<Vec<Vec<Bytes>>> {
        let update = decided.record.update();
        let counted = update.iter();
        let own = |commit: &Commit| commit.shards.iter().map(|hash| self.own(*hash)).collect();
        let shards = counted.map(|one| own(&one.commit)).collect::<Result<_>>();
        shards.with_context(|| format!("the contributions of round {}", decided.record.slot.round))
    }

    /// Returns the directory's newest snapshot up to `base`, and the records since, if it has their contributions.
    fn outline_from_here(&self, store: &Store, base: Round) -> Result<ModelSource> {
        let (mut at, mut records) = (base, Vec::new());
        let mut root = record(store, at.next())?.record.model_root;
        let snapshot = loop {
            let snapshot = self.mapped_snapshot(root).filter(|_| at > Round(0));
            // A round without work can leave a snapshot of the model before it, but that lacks the first momentum.
            let needs_record = at == base && !at.0.is_multiple_of(self.spacing) && {
                let last = record(store, at)?.record;
                last.restore().is_none() && last.work().next().is_some()
            };
            let snapshot = snapshot.filter(|_| !needs_record);
            if snapshot.is_some() || at == Round(0) {
                break snapshot;
            }
            let decided = Arc::new(record(store, at)?);
            match decided.record.restore() {
                Some(restore) if restore.round == Round(0) => break None,
                Some(_) => return Err(anyhow!("this directory lacks the model that round {at} has restored")),
                None => self.own_shards(&decided)?,
            };
            (at, root) = (at.previous(), decided.record.model_root);
            let shards = Vec::new();
            records.push(RecordWithShards { decided, shards });
        };
        records.reverse();
        Ok(ModelSource {
            snapshot,
            round: at,
            records,
        })
    }

    /// Does the same as [`Self::outline_from_here`], and downloads what is missing before the peers delete it.
    fn outline_from_others(
        &self,
        Visit { net, others, .. }: &Visit,
        store: &Store,
        base: Round,
    ) -> Result<ModelSource> {
        self.runtime.block_on(self.lend_snapshot(net, store, base));
        let outline = self
            .runtime
            .block_on(model_outline(net, store, base, others, self.spacing));
        let outline = outline.map_err(|why| anyhow!(why))?;
        outline
            .records
            .iter()
            .try_for_each(|step| self.with_shards(step).map(drop))?;
        Ok(outline)
    }

    fn mapped_snapshot(&self, root: Hash) -> Option<Bytes> {
        let file = std::fs::File::open(self.snapshot(root)).ok()?;
        // SAFETY: the file must not change while it is mapped. A peer names a snapshot only when it is complete, and
        // never writes to it again. Deleting the file leaves the map intact.
        let bytes = unsafe { memmap2::Mmap::map(&file) }.ok()?;
        (Hash::of(&bytes) == root).then(|| Bytes::from_owner(bytes))
    }

    fn snapshot(&self, root: Hash) -> PathBuf {
        self.dir.snapshots().join(format!("{root}.safetensors"))
    }

    /// Gives the directory's newest snapshot up to `base` to `net`, so that it is not downloaded.
    async fn lend_snapshot(&self, net: &Net, store: &Store, base: Round) {
        for entry in snapshots(store).into_iter().rev().filter(|entry| entry.round <= base) {
            let file = self.snapshot(entry.model_root);
            // A running peer may delete the file at any moment.
            if file.exists() && net.put_file(&file).await.is_ok_and(|hash| hash == entry.model_root) {
                return;
            }
        }
    }

    /// Returns the member's accumulators before and after the round: both in full, or the parts that auditors
    /// check. For parts, also sets the seed in `order` that determines them.
    pub(super) fn accumulators(
        &self,
        context: &RunContext,
        order: &mut AuditTask,
        leaf_seed: Option<[u8; 32]>,
    ) -> Result<AccumulatorOpening> {
        let commit = order.contribution.commit.clone();
        let zero = context.config.verification.accumulator_zero;
        let mut folders = vec![self.dir.accumulators()];
        let keys = self.dir.path().join("key").is_file().then(|| self.dir.key());
        folders.extend(keys.and_then(|keys| in_memory::folder_of(self.dir, &keys.ok()?).ok()));
        let file = |root: Hash| std::fs::read(folders.iter().find_map(|folder| find_accumulator(folder, root))?).ok();
        let whole = |root: Hash| self.here(root).or_else(|| file(root).map(Bytes::from));
        let roots = [commit.accumulator_before, commit.accumulator_after];
        let both = |one: &dyn Fn(Hash) -> Option<Bytes>| {
            let of = |root| if root == zero { Some(Bytes::new()) } else { one(root) };
            let before = of(commit.accumulator_before)?;
            Some((before, of(commit.accumulator_after)?))
        };
        if let Some((before, after)) = both(&whole) {
            return Ok(AccumulatorOpening::Whole(before, after));
        }
        let (shape, bytes) = (context.accumulator_shape(), context.accumulator_shape().bytes());
        order.leaf_seed = leaf_seed.unwrap_or_default();
        if let Some(leaves) = shape.opened_leaves(&order.leaf_seed).filter(|_| context.opens_leaves()) {
            if leaf_seed.is_none() {
                bail!(
                    "the next record selects which parts of this work are checked; try again once this directory has it"
                );
            }
            let ranges = leaf_ranges(&leaves, bytes);
            // The member's own directory has samples as files. After a crash, its blob store may lack them.
            let sample = |root| read_sample(self.dir.path(), root, order.leaf_seed).map(Bytes::from);
            if let Some((before, after)) = both(&|root| sample(root).or_else(|| self.ranges(root, bytes, &ranges))) {
                return Ok(AccumulatorOpening::Leaves(before, after));
            }
        }
        let lacking = |root: &Hash| *root != zero && whole(*root).is_none();
        let root = roots.into_iter().find(lacking).unwrap_or(zero);
        if self.visit.is_none() {
            bail!(
                "accumulator {} is not in this directory: only the member itself and its auditors keep it. --fetch downloads it from them while \
                 they are running",
                root.short()
            );
        }
        let lacks = |root: Hash| {
            format!(
                "accumulator {} cannot be downloaded{}: only the member itself and its auditors keep it, and they must be running",
                root.short(),
                self.who_answered()
            )
        };
        if self.visit.as_ref().is_some_and(|visit| visit.others.is_empty()) {
            bail!(lacks(root));
        }
        let any = |root: Hash| match whole(root) {
            None if root != zero => self.blob(root, bytes).with_context(|| lacks(root)),
            held => Ok(held.unwrap_or_default()),
        };
        let before = any(commit.accumulator_before)?;
        Ok(AccumulatorOpening::Whole(before, any(commit.accumulator_after)?))
    }

    fn who_answered(&self) -> String {
        let answered = |visit: &Visit| {
            format!(
                " ({} asked, {} answered)",
                count(visit.asked as u64, "peer"),
                visit.answered
            )
        };
        self.visit.as_ref().map(answered).unwrap_or_default()
    }

    /// Returns the `ranges` of a blob, counted in chunks of 1024 bytes, with the hashes that prove them. `bytes` is the length of the whole blob.
    fn ranges(&self, root: Hash, bytes: u64, ranges: &[std::ops::Range<u64>]) -> Option<Bytes> {
        self.runtime.block_on(async {
            let here = self.blobs.ranges(root, ranges).await;
            let Some(visit) = self.visit.as_ref().filter(|_| here.is_none()) else {
                return here;
            };
            let chunks: u64 = ranges.iter().map(|range| range.end - range.start).sum();
            let patience = PATIENCE.max(transfer_timeout(chunks << 10));
            // Asks one peer after the other, because the audited member is among them and may stall.
            for peer in &visit.others {
                let part = visit.net.fetch_ranges(root, bytes, ranges, &[*peer], patience).await;
                if part.is_ok() {
                    return part.ok();
                }
            }
            None
        })
    }
}

impl Visit {
    async fn begin(dir: &PeerDir, folder: &Path, config: &AgreedConfig, likely: Vec<PeerId>) -> Result<Self> {
        let net = network::visit(dir, folder, config.id()).await?;
        let answers = |peer: PeerId| {
            let net = &net;
            async move {
                for _ in 0..TRIES {
                    if net.request(peer, Request::Status, ANSWER).await.is_ok() {
                        return Some(peer);
                    }
                }
                None
            }
        };
        let asked = likely.len();
        let each = stream::iter(likely).map(answers).buffered(AT_ONCE);
        let there: Vec<Option<PeerId>> = each.collect().await;
        let mut others: Vec<PeerId> = there.into_iter().flatten().collect();
        let answered = others.len();
        others.truncate(MAX_ASKED);
        Ok(Self {
            net,
            others,
            asked,
            answered,
        })
    }
}

fn record(store: &Store, at: Round) -> Result<CertifiedRecord> {
    store.record(at)?.with_context(|| format!("record {at} is missing"))
}

impl Drop for RoundData<'_> {
    fn drop(&mut self) {
        if let Some(visit) = &self.visit {
            self.runtime.block_on(visit.net.shutdown());
        }
    }
}

/// Copies a folder of blobs: the index in full, because the store may write to it, and other files by hard link. A running peer may delete files
/// meanwhile.
fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    for entry in std::fs::read_dir(from).with_context(|| format!("cannot read {}", from.display()))? {
        let (path, target) = {
            let entry = entry?;
            (entry.path(), to.join(entry.file_name()))
        };
        if path.is_dir() {
            std::fs::create_dir_all(&target)?;
            copy_folder(&path, &target)?;
            continue;
        }
        let is_read_only = path.extension().is_some_and(|ending| ending == "data");
        // A copy would fill the holes of incomplete blobs, each of which may be as long as the model.
        let link = || match std::fs::hard_link(&path, &target) {
            Err(error) if error.kind() == std::io::ErrorKind::CrossesDevices => {
                std::os::unix::fs::symlink(std::path::absolute(&path)?, &target)
            }
            linked => linked,
        };
        if is_read_only && link().is_ok() {
            continue;
        }
        match std::fs::copy(&path, &target) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound || path.exists() => {
                return Err(error).with_context(|| format!("cannot copy {}", path.display()));
            }
            _ => {}
        }
    }
    Ok(())
}
