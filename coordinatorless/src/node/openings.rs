//! Keeps the parts of this peer's large accumulators that auditors may ask for, and deletes the rest.
//!
//! An accumulator (what a member has learned but not sent yet) is as large as the model, and a round can be audited for
//! many rounds. But auditors check only a hundred leaves (parts of 16 KiB), which the next record selects
//! ([`leaf_seed`]). So when this record is decided, the peer copies these leaves into the blob store: 3.4 MB for each
//! round, whatever the model. It needs only three whole files: those from before and after its last counted round, and
//! the one that it writes next.
//!
//! A thread does this work, because it reads each file whole.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use tokio::runtime::Handle;

use super::trainer::{leaf_count, leaf_ranges};
use crate::chain::ChainState;
use crate::chain::audits::{leaf_seed, opened_leaves};
use crate::net::{HashedFile, Net};
use crate::store::Store;
use crate::types::*;

/// A file with one of this peer's accumulators.
pub(super) struct AccumulatorFile {
    pub root: Hash,
    pub branch: Branch,
    /// The round in which this peer wrote the file, or a later one.
    pub round: Round,
    pub path: PathBuf,
}

/// A message to the thread. There are two in each round.
pub(super) enum News {
    Written(AccumulatorFile),
    /// The store has all records up to this state.
    Decided(Arc<ChainState>),
}

/// Returns a member's commit in a record, if the record counts its work.
pub(super) fn commit_of(decided: CertifiedRecord, member: &PeerId) -> Option<Commit> {
    let mut counted = decided.record.contributions.into_iter();
    counted.find(|one| one.member == *member).map(|one| one.commit)
}

/// Starts the thread. It ends when the sender is dropped.
pub(super) fn start(net: Net, store: Arc<Store>, accumulator_bytes: u64) -> mpsc::Sender<News> {
    let (sender, news) = mpsc::channel();
    let mut openings = Openings {
        runtime: Handle::current(),
        net,
        store,
        accumulator_bytes,
        files: BTreeMap::new(),
    };
    std::thread::spawn(move || {
        for news in news {
            let done = match news {
                News::Written(file) => openings.add(file),
                News::Decided(chain) => openings.follow(&chain),
            };
            if let Err(error) = done {
                tracing::warn!("this peer may be unable to show its last work to auditors; check its disk: {error}");
            }
        }
    });
    sender
}

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

struct Openings {
    runtime: Handle,
    net: Net,
    store: Arc<Store>,
    accumulator_bytes: u64,
    files: BTreeMap<PathBuf, Whole>,
}

/// An accumulator that this peer still has whole.
struct Whole {
    file: AccumulatorFile,
    hashed: HashedFile,
    /// The seeds whose leaves are in the blob store already.
    stored: Vec<[u8; 32]>,
}

impl Openings {
    /// Hashes a file now, so that its leaves are ready as soon as auditors know them.
    fn add(&mut self, file: AccumulatorFile) -> Result<()> {
        let (hashed, stored) = (HashedFile::open(&file.path)?, Vec::new());
        self.files.insert(file.path.clone(), Whole { file, hashed, stored });
        Ok(())
    }

    /// Stores the leaves of all rounds that can be audited, then deletes files. After an error it deletes nothing, and
    /// the next record brings another attempt.
    fn follow(&mut self, chain: &ChainState) -> Result<()> {
        // The trainer deletes the files of old branches.
        self.files.retain(|path, _| path.exists());
        let (agreed, me) = (&chain.agreed, self.net.id());
        let mut needed: Vec<Hash> = chain.member(&me).map(|me| me.accumulator).into_iter().collect();
        let auditable = agreed.auditable_rounds.iter().map(|open| open.round);
        for round in auditable.chain(agreed.disputes.iter().map(|open| open.round)) {
            let Some(commit) = self.store.record(round)?.and_then(|decided| commit_of(decided, &me)) else {
                continue;
            };
            let roots = [commit.accumulator_before, commit.accumulator_after];
            match self.store.record(round.next())? {
                Some(next) => self.store_leaves(roots, leaf_seed(&next.record, &me))?,
                None => needed.extend(roots),
            }
        }
        self.runtime.block_on(self.net.flush_blobs())?;
        for Whole { file, .. } in self.files.values() {
            // The files of another branch stay, since the peer may go back to it.
            if file.branch == agreed.branch && file.round <= agreed.round && !needed.contains(&file.root) {
                std::fs::remove_file(&file.path)?;
            }
        }
        // A deleted file takes space until it is closed.
        self.files.retain(|path, _| path.exists());
        Ok(())
    }

    fn store_leaves(&mut self, roots: [Hash; 2], seed: [u8; 32]) -> Result<()> {
        let leaves = opened_leaves(&seed, leaf_count(self.accumulator_bytes)).unwrap_or_default();
        let ranges = leaf_ranges(&leaves, self.accumulator_bytes);
        for whole in self.files.values_mut() {
            if roots.contains(&whole.file.root) && !whole.stored.contains(&seed) {
                self.runtime
                    .block_on(self.net.put_excerpt(whole.hashed.excerpt(&ranges)?))?;
                whole.stored.push(seed);
            }
        }
        Ok(())
    }
}
