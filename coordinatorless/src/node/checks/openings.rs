//! Keeps the parts of this peer's large accumulators that auditors may ask for, and deletes the rest.
//!
//! An accumulator (what a member has learned but not sent yet) is as large as the model, and a round can be audited for
//! many rounds. But auditors check at most a hundred leaves (parts of 16 KiB), which a record selects
//! (`chain/checks/leaves.rs`). So when this record is decided, the peer copies these leaves into a *sample*: up to 3.4 MB for each round
//! and 1 kB for each step, whatever the model. It needs only three whole files: those from before and after its last counted round, and the one
//! that it writes next. Auditors fetch samples from the blob store. Each is a file too, since the store may be lost.
//!
//! A thread does this work, because it reads each file whole.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use tokio::runtime::Handle;

use crate::chain::ChainState;
use crate::net::{HashedFile, Net};
use crate::node::trainer::{AccumulatorShape, leaf_ranges};
use crate::store::{Store, StoreError};
use crate::types::*;

/// A file with one of this peer's accumulators.
pub(in crate::node) struct AccumulatorFile {
    pub root: Hash,
    pub branch: Branch,
    /// The round in which this peer wrote the file, or a later one.
    pub round: Round,
    pub path: PathBuf,
}

/// A message to the thread. There are two in each round.
pub(in crate::node) enum News {
    Written(AccumulatorFile),
    /// The store has all records up to this state.
    Decided(Arc<ChainState>),
}

/// The leaves of one accumulator that auditors of one round may ask for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) struct Sample {
    branch: Branch,
    round: Round,
    pub root: Hash,
    seed: Hash,
}

impl Sample {
    fn name(&self) -> String {
        format!("{}-{}-{}-{}", self.branch, self.round.0, self.root, self.seed)
    }

    fn from_name(name: &str) -> Option<Self> {
        let mut parts = name.split('-');
        Some(Self {
            branch: parts.next()?.parse().ok()?,
            round: Round(parts.next()?.parse().ok()?),
            root: Hash::from_hex(parts.next()?)?,
            seed: Hash::from_hex(parts.next()?)?,
        })
    }
}

/// The folder with the samples, in a peer's directory.
const FOLDER: &str = "samples";

fn folder(net: &Net) -> PathBuf {
    net.blobs_folder().with_file_name(FOLDER)
}

/// Lists the samples on this peer's disk.
pub(in crate::node) fn samples(net: &Net) -> impl Iterator<Item = Sample> + use<> {
    samples_in(&folder(net))
}

fn samples_in(folder: &Path) -> impl Iterator<Item = Sample> + use<> {
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    files.filter_map(|file| Sample::from_name(file.file_name().to_str()?))
}

/// Reads from a peer's directory the leaves that `seed` selects of its accumulator `root`, with the hashes that prove
/// them. The caller must check these hashes.
///
/// The peer need not run, and its blob store may be lost.
pub fn read_sample(peer_dir: &Path, root: Hash, seed: [u8; 32]) -> Option<Vec<u8>> {
    let folder = peer_dir.join(FOLDER);
    let sample = samples_in(&folder).find(|sample| (sample.root, sample.seed) == (root, Hash(seed)))?;
    fs::read(folder.join(sample.name())).ok()
}

/// Starts the thread, which keeps each sample for `kept_rounds`. It ends when the sender is dropped.
pub(in crate::node) fn start(
    net: Net,
    store: Arc<Store>,
    shape: AccumulatorShape,
    kept_rounds: u64,
) -> mpsc::Sender<News> {
    let (sender, news) = mpsc::channel();
    let mut openings = Openings {
        runtime: Handle::current(),
        net,
        store,
        shape,
        kept_rounds,
        files: BTreeMap::new(),
        served: BTreeSet::new(),
    };
    std::thread::spawn(move || {
        for news in news {
            match news {
                News::Written(file) => {
                    // Hashes the file now, so that its leaves are ready as soon as auditors know them.
                    let hashed = HashedFile::open(&file.path).ok();
                    openings.files.insert(file.path.clone(), (file, hashed));
                }
                News::Decided(chain) => match openings.serve_all(&chain) {
                    Ok(needed) => openings.delete_others(&chain, &needed),
                    Err(error) => tracing::warn!("this peer cannot prepare for audits; check its disk: {error}"),
                },
            }
        }
    });
    sender
}

struct Openings {
    runtime: Handle,
    net: Net,
    store: Arc<Store>,
    shape: AccumulatorShape,
    kept_rounds: u64,
    /// The accumulators that this peer still has whole, with their hashes unless reading has failed.
    files: BTreeMap<PathBuf, (AccumulatorFile, Option<HashedFile>)>,
    /// The samples that this process has put into the blob store.
    served: BTreeSet<Sample>,
}

impl Openings {
    /// Serves the samples of all rounds that can be audited. Returns the roots of the accumulators that must stay whole.
    fn serve_all(&mut self, chain: &ChainState) -> Result<Vec<Hash>, StoreError> {
        let (agreed, me) = (&chain.agreed, self.net.id());
        let mut needed: Vec<Hash> = chain.member(&me).map(|me| me.accumulator).into_iter().collect();
        let auditable = chain.audits.rounds().iter().map(|open| open.round);
        for round in auditable.chain(chain.audits.disputes().iter().map(|open| open.round)) {
            let Some(decided) = self.store.record(round)? else {
                continue;
            };
            let mut counted = decided.record.contributions.iter();
            let Some(Contribution { commit, .. }) = counted.find(|one| one.member == me) else {
                continue;
            };
            let roots = [commit.accumulator_before, commit.accumulator_after];
            // A regroup may still replace the last record, and the peer then trains on from the earlier accumulator.
            if round == agreed.round {
                needed.extend(roots);
            }
            let (branch, seed) = (agreed.branch, Hash(decided.record.leaf_seed(&me)));
            for root in roots {
                if let Err(error) = self.serve(Sample {
                    branch,
                    round,
                    root,
                    seed,
                }) {
                    tracing::warn!("this peer cannot show round {round} to auditors yet; check its disk: {error}");
                    needed.push(root);
                }
            }
        }
        Ok(needed)
    }

    /// Puts a sample into the blob store. Writes its file first, if there is none.
    fn serve(&mut self, sample: Sample) -> Result<(), Box<dyn std::error::Error>> {
        if self.served.contains(&sample) {
            return Ok(());
        }
        let leaves = self.shape.opened_leaves(&sample.seed.0).unwrap_or_default();
        let ranges = leaf_ranges(&leaves, self.shape.bytes());
        let (folder, name) = (folder(&self.net), sample.name());
        if !folder.join(&name).exists() {
            // An accumulator of zeros has no file, and auditors do not ask for it.
            let Some((file, hashed)) = self.files.values_mut().find(|(file, _)| file.root == sample.root) else {
                return Ok(());
            };
            let hashed = match hashed {
                Some(hashed) => hashed,
                None => hashed.insert(HashedFile::open(&file.path)?),
            };
            fs::create_dir_all(&folder)?;
            murmur_files::remove_unfinished(&folder);
            murmur_files::write(&folder.join(&name), &hashed.excerpt(&ranges)?)?;
        }
        let stored = self.net.put_excerpt(sample.root, &ranges, fs::read(folder.join(name))?);
        self.runtime.block_on(stored)?;
        self.served.insert(sample);
        Ok(())
    }

    /// Deletes old samples, and the accumulators that are not `needed`. After a failure, the next call tries again.
    fn delete_others(&mut self, chain: &ChainState, needed: &[Hash]) {
        let agreed = &chain.agreed;
        // The peer may go back to another branch. So its accumulators stay until the trainer deletes them, and its
        // samples stay longer.
        self.files.retain(|path, (file, _)| {
            if file.branch == agreed.branch && file.round <= agreed.round && !needed.contains(&file.root) {
                let _ = fs::remove_file(path);
            }
            path.exists()
        });
        for sample in samples(&self.net) {
            let kept = self.kept_rounds * if sample.branch == agreed.branch { 1 } else { 4 };
            if agreed.round.0.abs_diff(sample.round.0) > kept {
                let _ = fs::remove_file(folder(&self.net).join(sample.name()));
                self.served.remove(&sample);
            }
        }
    }
}
