//! Messages between node and trainer. The node handles models and contributions as bytes; only the trainer knows
//! tensors.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::chain::TrainingTask;
use crate::chain::audits::{AuditTask, SKETCH_BYTES, sketched_steps};
use crate::chain::leaves::{sample, sample_size};
use crate::chain::speed_tests::{self, SpeedTest};
use crate::config::RunConfig;
use crate::protocol::event::{EncodedUpdate, SpeedAnswer, SpeedTask};
use crate::types::*;

/// The node's ends of the channels to the trainer, and the trainer's functions that the node calls itself.
pub struct TrainerHandle {
    /// Takes the node's commands. The trainer starts them in the order in which they were sent. Training tasks, speed
    /// tests and audits may take long, so they run in parallel with later commands.
    pub commands: std::sync::mpsc::Sender<TrainerCommand>,
    /// The trainer's answers.
    pub events: mpsc::Receiver<TrainerEvent>,
    /// Interrupts training.
    pub stop: Stop,
    /// Checks that a contribution decodes.
    pub check: Check,
    /// Checks the opening of a speed test: the data that proves a member's result.
    pub check_speed: CheckSpeed,
}

/// Checks that a contribution's shards (its parts) decode. It runs outside the event loop.
pub type Check = Arc<dyn Fn(&Commit, &[Bytes]) -> Result<(), String> + Send + Sync>;

/// Checks the opening of a speed test. It runs outside the event loop.
pub type CheckSpeed = Arc<dyn Fn(&SpeedTest, &[u8]) -> Result<(), String> + Send + Sync>;

/// Work for the trainer. `epoch` counts how often the node had the whole model loaded. The node drops answers with an
/// older epoch, since they are about a model that it no longer wants.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)] // only a few commands per round
pub enum TrainerCommand {
    /// Train until all batches are done or the deadline has passed, then encode the result. If [`Stop`] cancels the
    /// task, there is no answer.
    Train {
        /// Identifies this task for [`Stop`].
        id: u64,
        task: TrainingTask,
        deadline: Instant,
    },
    /// Replace the model.
    Load {
        epoch: u64,
        branch: Branch,
        source: ModelSource,
    },
    /// Apply one more record to the model, and write a snapshot afterwards if `snapshot` is set.
    Apply {
        epoch: u64,
        record: RecordWithShards,
        snapshot: bool,
    },
    /// Audit: replay (repeat) a member's round, and compare the results.
    Audit {
        task: AuditTask,
        /// The model that the member trained from.
        source: ModelSource,
        /// The member's contribution. In a round that sums by slice, its index and then its pieces.
        shards: Vec<Bytes>,
        accumulators: AccumulatorOpening,
    },
    /// Compute a speed test now, between two training steps.
    Speed {
        task: SpeedTask,
        /// The time at which the other members must have this peer's signed result.
        deadline: Instant,
    },
    /// Return the parts of this peer's own speed test that others need to check its result. The seed of a later record
    /// has selected these parts.
    OpenSpeed(Box<SpeedTest>),
}

/// The trainer's answers.
#[derive(Debug)]
pub enum TrainerEvent {
    /// A training task has ended.
    Trained {
        /// Branch and round of the task.
        branch: Branch,
        round: Round,
        /// The result, or the reason why there is none.
        result: Result<TrainedRound, String>,
    },
    /// The model after [`TrainerCommand::Load`] or [`TrainerCommand::Apply`] is computed.
    Applied {
        epoch: u64,
        branch: Branch,
        round: Round,
        model_root: Hash,
        /// The snapshot file, if the command asked for one.
        snapshot: Option<PathBuf>,
    },
    /// The model could not be computed.
    Failed { epoch: u64, reason: String },
    /// An audit is done.
    Audited {
        verdict: Verdict,
        /// The trace (loss and gradient norm of each training step) of the auditor's own replay, if there was one.
        trace: Option<Trace>,
    },
    /// A speed test is computed.
    SpeedAnswered(SpeedAnswer),
    /// The selected parts of this peer's own speed test.
    SpeedOpened { key: speed_tests::Key, opening: Bytes },
}

/// The result of a training task, with the data that auditors ask for.
#[derive(Debug)]
pub struct TrainedRound {
    pub update: EncodedUpdate,
    /// In a round that sums by slice, the index and then the pieces. The update lists only the index.
    pub shards: Vec<Bytes>,
    /// The file with the accumulator after this round: what this peer has learned but not sent yet.
    pub accumulator: PathBuf,
    /// Loss and gradient norm of each step.
    pub trace: Trace,
}

/// Cancels training tasks, or ends them early. They are numbered; all up to some number are stopped at once.
#[derive(Clone, Default, Debug)]
pub struct Stop {
    cancelled: Arc<AtomicU64>,
    finished: Arc<AtomicU64>,
}

impl Stop {
    /// Cancels every task up to `id`.
    pub fn up_to(&self, id: u64) {
        self.cancelled.fetch_max(id, Ordering::Relaxed);
    }
    /// Returns whether task `id` is still wanted.
    pub fn wants(&self, id: u64) -> bool {
        self.cancelled.load(Ordering::Relaxed) < id
    }
    /// Lets every task up to `id` end after its present step. Its result is still wanted.
    pub fn finish_up_to(&self, id: u64) {
        self.finished.fetch_max(id, Ordering::Relaxed);
    }
    /// Returns whether task `id` should take a further step.
    pub fn wants_step(&self, id: u64) -> bool {
        self.wants(id) && self.finished.load(Ordering::Relaxed) < id
    }
}

/// A decided record with the shards of each contribution or sum by which it moves the model, in the order of [`Record::update`].
#[derive(Clone, Debug)]
pub struct RecordWithShards {
    pub decided: Arc<CertifiedRecord>,
    pub shards: Vec<Vec<Bytes>>,
}

/// Everything from which the model after some round is computed: a snapshot and the records since.
#[derive(Clone, Debug)]
pub struct ModelSource {
    /// The snapshot; `None` stands for the genesis model. Its BLAKE3 hash is the model root.
    pub snapshot: Option<Bytes>,
    /// The snapshot's round (0: genesis).
    pub round: Round,
    /// The records since, oldest first. They have no shards if the node [streams](super::Node).
    pub records: Vec<RecordWithShards>,
}

/// An audited member's accumulators (what it has learned but not sent yet) before and after the round. An accumulator
/// of zeros is given as empty bytes, since members do not send it.
#[derive(Clone, Debug)]
pub enum AccumulatorOpening {
    /// Both accumulators in full.
    Whole(Bytes, Bytes),
    /// Only the leaves (parts of [`LEAF_BYTES`]) that [`AccumulatorShape::opened_leaves`] names, with their proofs.
    Leaves(Bytes, Bytes),
}

/// Bytes of an accumulator's leaf: 16 of BLAKE3's chunks of 1024 bytes, the unit in which the blob store verifies data.
pub const LEAF_BYTES: u64 = 16 << 10;

/// The number of leaves of an accumulator.
pub fn leaf_count(accumulator_bytes: u64) -> u64 {
    accumulator_bytes.div_ceil(LEAF_BYTES)
}

/// The file of an accumulator: its values, and behind them the sketches of the round's steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccumulatorShape {
    value_bytes: u64,
    sketch_bytes: u64,
    sample_size: Option<usize>,
}

impl AccumulatorShape {
    /// `config` has the settings of `run.toml`, without amendments.
    pub fn new(config: &RunConfig, value_bytes: u64) -> Self {
        Self {
            value_bytes,
            sketch_bytes: sketched_steps(config) * SKETCH_BYTES,
            sample_size: sample_size(config.verification.verdict_rounds, leaf_count(value_bytes)),
        }
    }

    pub(super) fn is_sampled(self) -> bool {
        self.sample_size.is_some()
    }

    /// Returns the length of the file.
    pub fn bytes(self) -> u64 {
        self.value_bytes.saturating_add(self.sketch_bytes)
    }

    /// Returns the leaves that audits check, in ascending order: a sample of the values, and all sketches.
    /// `None` stands for the whole file.
    pub fn opened_leaves(self, seed: &[u8; 32]) -> Option<Vec<u64>> {
        // The sample has the last leaf of the values, in which the sketches may begin.
        let mut leaves = sample(seed, self.sample_size?, leaf_count(self.value_bytes));
        leaves.extend(leaf_count(self.value_bytes)..leaf_count(self.bytes()));
        Some(leaves)
    }
}

/// The positions of these leaves, counted in BLAKE3's chunks of 1024 bytes. The last leaf may be short.
pub fn leaf_ranges(leaves: &[u64], accumulator_bytes: u64) -> Vec<std::ops::Range<u64>> {
    let (chunks, end) = (LEAF_BYTES / 1024, accumulator_bytes.div_ceil(1024));
    let each = leaves.iter().map(|leaf| leaf.saturating_mul(chunks));
    each.map(|from| from.min(end)..from.saturating_add(chunks).min(end))
        .collect()
}
