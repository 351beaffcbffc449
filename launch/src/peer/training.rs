//! The thread that trains. It carries out one [`TrainingTask`] after the other: it trains the local round, encodes the
//! result, and stores this peer's accumulators (what the peer has learned but not sent yet). [`super::model`] updates
//! the agreed model (the same on all peers) meanwhile, since a step may take minutes on a slow machine.
//!
//! With the same codec, [`checker`] checks the contributions of other members.
//!
//! The devices compute with a copy of the agreed parameters, which comes with each task.
//!
//! A speed test ([`super::speed_test`]) does not wait for the end of the round, but only for the end of a training
//! step, since its deadline counts from the request.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use coordinatorless::chain::TrainingTask;
use coordinatorless::chain::audits::sketched_steps;
use coordinatorless::chain::slices::to_index;
use coordinatorless::node::{ACCUMULATOR_BRANCHES, Check, Stop, TrainedRound, TrainerEvent};
use coordinatorless::protocol::event::EncodedUpdate;
use coordinatorless::types::{BatchIndex, Branch, DataRange, Hash, PeerId, Round, Trace};
use memmap2::Mmap;
use observer::events::{Doing, Stage, now};
use observer::output::describe;
use observer::peer_dir::{PeerDir, write_in_parts};
use tch::{Device, TchError};
use trainer::codec::{Codec, accumulator_as_bytes, accumulator_from_bytes, accumulator_zero_root};
use trainer::collective::CollectiveError;
use trainer::data_parallel::Replicas;
use trainer::local_round::{LocalError, LocalRound, RoundInputs, set_threads};
use trainer::sketch::Sketch;

use super::capacity::kept_accumulators;
use super::context::{RunContext, batch_indices};
use super::placed::Placed;
use super::speed_test::{self, Prover};
use super::turns::Turns;
use crate::captured::failure_in;
use crate::device::fault::{Fault, catch, peer_stops};

/// While an audit uses the model, the thread looks this often for its turn and for speed tests.
const POLL: Duration = Duration::from_millis(20);
/// A peer stops after so many rounds in a row in which its GPU or the run's graph failed in an unknown way.
const MOST_FAILURES: u32 = 5;

/// Everything that the thread needs from the start.
pub struct Setup {
    /// The run's settings and data.
    pub context: Arc<RunContext>,
    /// This peer's directory.
    pub dir: PeerDir,
    /// This peer's id.
    pub me: PeerId,
    /// The model on each device. The devices share every batch.
    pub model: Arc<Turns<Placed>>,
    /// The device for speed tests.
    pub device: Device,
    /// The number of CPU threads for computing.
    pub threads: usize,
    /// Whether the members can go back to an earlier model if this one diverges.
    pub can_roll_back: bool,
    /// Tells which training tasks the node, which runs the protocol, has cancelled.
    pub stop: Stop,
    /// Sends answers to the node.
    pub done: tokio::sync::mpsc::Sender<TrainerEvent>,
    /// Tells the reporter, which writes the status file, what this thread does.
    pub stage: tokio::sync::watch::Sender<Option<Stage>>,
}

/// A task for this thread.
#[allow(clippy::large_enum_variant)] // few values per round, each moved once
pub enum Task {
    /// Train a local round.
    Train(Job),
    /// Compute or prove something for a speed test. During a round, this happens between two training steps.
    Speed(speed_test::Task),
}

/// A local round to train.
pub struct Job {
    /// The id by which [`Stop`] knows the task.
    pub id: u64,
    /// The assigned work.
    pub task: TrainingTask,
    /// The latest time to stop.
    pub deadline: Instant,
    /// The agreed state to start from. If the round ends without this peer, the model's thread changes the state in
    /// place, and this reference expires.
    pub agreed: Weak<Vec<f32>>,
}

impl Job {
    fn agreed(&self) -> Result<Arc<Vec<f32>>> {
        self.agreed
            .upgrade()
            .context("the run's model changed before this peer had finished its training")
    }
}

struct Trainer {
    setup: Setup,
    /// The first of the last round's new batches, which no member had been assigned before. From it, [`expected_next`]
    /// predicts the next round's batches.
    last_start: Option<BatchIndex>,
    accumulators: Accumulators,
    prover: Prover,
    /// The newest round that arrived while this thread was busy. Each round cancels those before it.
    waiting: Option<Job>,
    diverged: DivergedRounds,
    /// Why the GPU cannot be used any more. Only a new process can use it again.
    fault: Option<String>,
    /// Number of rounds in a row in which the GPU failed in an unknown way.
    failures: u32,
    /// The errors of the last rounds, if the run's graph failed in each of them.
    graph_failures: Vec<String>,
    /// How long this thread took to encode the last result. With a large model, that may be longer than the other
    /// members wait.
    encoding: Duration,
}

/// Counts the rounds in a row that ended in an infinite value or NaN. A single such round may have had a bad batch.
/// After [`DivergedRounds::MOST`] of them, the peer stops, unless the members can roll the model back.
#[derive(Debug, Default)]
struct DivergedRounds(u32);

impl DivergedRounds {
    const MOST: u32 = 5;

    fn count(&mut self, diverged: bool) {
        self.0 = if diverged { self.0 + 1 } else { 0 };
    }

    /// Returns the reason why the peer must stop, if there is one.
    fn reason_to_stop(&self) -> Option<String> {
        (self.0 >= Self::MOST).then(|| {
            format!(
                "{} rounds in a row ended in a loss or gradient that is not a number: the model diverges or the data are broken. Try a lower \
                 training.optimizer.lr, or training.precision = \"fp32\" if it is bf16, and look at the batches named in the log above",
                self.0
            )
        })
    }
}

/// Carries out tasks until all senders are gone.
///
/// # Errors
/// The disk or the GPU failed, or the model diverges again and again.
pub fn work(setup: Setup, tasks: &Receiver<Task>) -> Result<()> {
    set_threads(setup.threads);
    let context = &setup.context;
    let mut trainer = Trainer {
        accumulators: Accumulators::open(
            setup.dir.accumulators(),
            context.local_state_len(),
            kept_accumulators(&context.config),
        )?,
        prover: Prover::new(setup.me, context.training.precision, setup.device),
        waiting: None,
        diverged: DivergedRounds::default(),
        fault: None,
        failures: 0,
        graph_failures: Vec::new(),
        encoding: Duration::ZERO,
        last_start: None,
        setup,
    };
    while let Some(task) = trainer.next(tasks) {
        let answer = match task {
            Task::Train(job) => trainer.train(job, tasks),
            Task::Speed(task) => trainer.prover.take(task),
        };
        if let Some(answer) = answer
            && trainer.setup.done.blocking_send(answer).is_err()
        {
            break;
        }
        if let Some(reason) = trainer.fault.as_deref().or(trainer.prover.fault()) {
            return Err(peer_stops(reason));
        }
        if let Some(error) = trainer.graph_failures.get(MOST_FAILURES as usize - 1) {
            return Err(anyhow!(
                "this peer stops, because {MOST_FAILURES} rounds in a row failed in the run's own model ({error}). Tell the run's founder"
            ));
        }
        match trainer.diverged.reason_to_stop() {
            Some(reason) if !trainer.setup.can_roll_back => return Err(anyhow!(reason)),
            Some(reason) if trainer.diverged.0 == DivergedRounds::MOST => {
                tracing::warn!(
                    "{reason}. This peer stays, so that the members can go back to an earlier model: murmur propose --restore ROUND"
                );
            }
            _ => {}
        }
    }
    Ok(())
}

impl Trainer {
    /// Returns the next task, or `None` if all senders are gone.
    fn next(&mut self, tasks: &Receiver<Task>) -> Option<Task> {
        match self.waiting.take() {
            Some(job) => Some(Task::Train(job)),
            None => tasks.recv().ok(),
        }
    }

    /// Trains a round and encodes the result. Returns `None` if the task was cancelled meanwhile.
    fn train(&mut self, job: Job, tasks: &Receiver<Task>) -> Option<TrainerEvent> {
        let model = self.setup.model.clone();
        let mut model = model.take_while(|| {
            std::thread::sleep(POLL);
            self.receive(tasks);
        });
        // This thread keeps its turn for the newest round if others have ended during an audit.
        let job = self.waiting.take().unwrap_or(job);
        let result = model.run(|replicas| self.attempt(replicas, &job, tasks)).transpose()?;
        self.judge(result.as_ref().err());
        self.setup.stop.wants(job.id).then(|| TrainerEvent::Trained {
            branch: job.task.branch,
            round: job.task.round,
            result: result
                .map_err(|error| describe(&error))
                .map_err(|error| failure_in(&error).unwrap_or(error)),
        })
    }

    /// Trains and encodes with one placement of the model. Returns `None` if the task is cancelled.
    fn attempt(&mut self, replicas: &mut Replicas, job: &Job, tasks: &Receiver<Task>) -> Result<Option<TrainedRound>> {
        if !self.setup.stop.wants(job.id) {
            return Ok(None);
        }
        let left = job.deadline.saturating_duration_since(Instant::now());
        self.show(job.task.round, Doing::Training, Some(now() + left.as_secs_f64()));
        // Batches that stay unfinished are assigned again in a later round.
        let local = catch(|| self.steps(replicas, job, tasks));
        self.show(job.task.round, Doing::Exchanging, None);
        let local = local?;
        if !self.setup.stop.wants(job.id) {
            return Ok(None);
        }
        let began = Instant::now();
        let trained = self.encode(replicas, job, local);
        self.encoding = began.elapsed();
        trained.map(Some)
    }

    /// Decides after a round whether the GPU and the run's graph can still be used.
    fn judge(&mut self, error: Option<&anyhow::Error>) {
        let Some(error) = error else {
            self.failures = 0;
            self.graph_failures.clear();
            return;
        };
        let of_graph = failure_in(&describe(error));
        match Fault::of(error) {
            Some(Fault::Broken(reason)) => self.fault = Some(reason),
            None if of_graph.is_some() => self.graph_failures.extend(of_graph),
            None if self.setup.device.is_cuda() && error.chain().any(is_of_devices) => self.failures += 1,
            Some(Fault::Full) | None => {}
        }
        if self.failures >= MOST_FAILURES {
            let error = describe(error);
            self.fault = Some(format!("{MOST_FAILURES} rounds in a row failed on the GPU ({error})"));
        }
    }

    /// Takes the tasks that have arrived: answers speed tests at once, and keeps a round for later.
    fn receive(&mut self, tasks: &Receiver<Task>) {
        for task in tasks.try_iter() {
            match task {
                Task::Train(job) => self.waiting = Some(job),
                Task::Speed(task) => {
                    // Sending fails only while the process ends.
                    self.prover
                        .take(task)
                        .map(|answer| self.setup.done.blocking_send(answer).ok());
                }
            }
        }
    }

    fn show(&self, round: Round, doing: Doing, until: Option<f64>) {
        self.setup.stage.send_replace(Some(Stage {
            round: round.0,
            doing,
            since: now(),
            until,
        }));
    }

    /// Takes the steps of a local round, until the deadline. On a slow machine it stops earlier, so that the
    /// contribution is encoded at the latest halfway between the deadline and the time at which the members begin to
    /// agree on the round.
    fn steps(
        &mut self,
        replicas: &mut Replicas,
        job: &Job,
        tasks: &Receiver<Task>,
    ) -> Result<(LocalRound, Vec<Sketch>)> {
        let (context, task, deadline) = (self.setup.context.clone(), &job.task, job.deadline);
        let settings = context.settings(task.branch, task.round)?;
        replicas.load_flat(context.parameters(&job.agreed()?))?;
        let state = match context.architecture().carried(&context.training) {
            0 => Vec::new(),
            _ => {
                self.accumulators
                    .read(task.accumulator, |values| values[context.layout.total..].to_vec())
                    .0
            }
        };
        let batches: Vec<BatchIndex> = batch_indices(&task.batches)
            .take(settings.training.max_inner_steps as usize)
            .collect();
        let expected = expected_next(&task.batches, &mut self.last_start);
        let mix = settings.config.mix();
        let text = context.batches(&mix);
        text.fetch_ahead(batches.iter().copied().chain(expected));
        let mut lacking = None;
        let timing = &settings.config.timing;
        let spare = Duration::try_from_secs_f64(timing.collect_secs - timing.train_secs).unwrap_or_default() / 2;
        let (latest, encoding, mut last_step) = (deadline + spare, self.encoding, Instant::now());
        let inputs = RoundInputs {
            params: None,
            state: &state,
            tokens_seen: task.tokens_seen,
            batches: &mut |step| {
                let batch = text.tokens(*batches.get(step as usize)?, deadline);
                batch.map_err(|error| lacking = Some(error)).ok()
            },
            keep_going: &mut |_| {
                self.receive(tasks);
                let now = Instant::now();
                let step = now - std::mem::replace(&mut last_step, now);
                self.setup.stop.wants(job.id) && now < deadline && now + step + encoding < latest
            },
            observe: &mut |step, loss| tracing::debug!(round = %task.round, step, loss, "trained"),
        };
        let local = replicas.sketched_round(&settings.training, inputs);
        if let Some(error) = lacking {
            // The finished steps count. A later round assigns the remaining batches again.
            tracing::warn!(round = %task.round, "the round ends early: {error:#}");
            if matches!(local, Err(LocalError::NoBatch)) {
                return Err(error);
            }
        }
        match &local {
            Ok(_) => self.diverged.count(false),
            Err(error @ LocalError::NonFinite { step, .. }) => {
                self.diverged.count(true);
                let batch = batches.get(*step as usize);
                tracing::warn!(round = %task.round, step, ?batch, "round abandoned: {error}");
            }
            Err(_) => {}
        }
        Ok(local?)
    }

    /// Encodes the result of a local round and saves the new accumulator. The memory of the trained parameters holds
    /// first the pseudo-gradient, and then the new accumulator.
    fn encode(
        &self,
        replicas: &mut Replicas,
        job: &Job,
        (local, sketches): (LocalRound, Vec<Sketch>),
    ) -> Result<TrainedRound> {
        let (context, task) = (&self.setup.context, &job.task);
        let sketches = Sketch::to_values(&sketches, sketched_steps(&context.config) as usize);
        let settings = context.settings(task.branch, task.round)?;
        let codec = &settings.codec;
        let encode_and_save = |values: &mut [f32]| {
            let encode = |before: &[f32]| codec.encode_in_place(context.parameters(before), values, self.setup.threads);
            let (shards, before) = self.accumulators.read(task.accumulator, encode);
            let shards: Vec<Bytes> = shards?.into_iter().map(Bytes::from).collect();
            let after = self.accumulators.save(task.branch, &[values, &local.state, &sketches]);
            anyhow::Ok((shards, before, after?))
        };
        let (shards, accumulator_before, (accumulator_after, accumulator)) = replicas
            .first()
            .with_pseudo_gradient(context.parameters(&job.agreed()?), encode_and_save)?;
        let trace = Trace::of(local.numbers);
        let mut update = EncodedUpdate {
            shards: shards.iter().map(|shard| Hash::of(shard)).collect(),
            len: shards.iter().map(|shard| shard.len() as u64).sum(),
            tokens: local.tokens,
            loss_micros: (local.mean_loss * 1e6).clamp(0.0, 1e15) as u64,
            trace_root: trace.root(),
            accumulator_before,
            accumulator_after,
        };
        let shards = match &settings.slices {
            Some(slices) => {
                let pieces = slices.cut(&shards)?;
                let index = to_index(&pieces);
                update.shards = vec![Hash::of(&index)];
                std::iter::once(index).chain(pieces).map(Bytes::from).collect()
            }
            None => shards,
        };
        Ok(TrainedRound {
            update,
            shards,
            accumulator,
            trace,
        })
    }
}

/// Returns whether an error comes from the devices, and not from the text, the disk or the model's numbers.
fn is_of_devices(error: &(dyn std::error::Error + 'static)) -> bool {
    use LocalError::{Collective, Rank, Shares};
    let of_ranks = matches!(error.downcast_ref(), Some(Collective(_) | Rank { .. } | Shares { .. }));
    of_ranks || error.is::<TchError>() || error.is::<CollectiveError>()
}

/// Returns a function with which the protocol checks that a member's contribution decodes.
pub fn checker(context: &Arc<RunContext>) -> Check {
    let context = context.clone();
    Arc::new(move |commit, shards| {
        let settings = context.settings(commit.slot.branch, commit.slot.round);
        let codec = settings.map_err(|error| describe(&error))?.codec;
        codec.check(shards).map_err(|error| error.to_string())
    })
}

/// Returns the batches that this peer will probably get in the next round, so that their text can be fetched ahead. The
/// order of members and their shares seldom change, so the next round's first batch will probably be as far ahead of
/// this round's as this one is ahead of the last round's (`last_start`).
fn expected_next(batches: &[DataRange], last_start: &mut Option<BatchIndex>) -> Range<BatchIndex> {
    // Batches that are assigned again come first, so the last range usually has new ones.
    let Some(range) = batches.last() else {
        return 0..0;
    };
    let before = last_start.replace(range.start);
    let Some(step) = before.and_then(|before| range.start.checked_sub(before)) else {
        return 0..0;
    };
    let start = range.start.saturating_add(step);
    start..start.saturating_add(range.len)
}

/// This peer's accumulators on disk, as `accumulator/<branch>/<root>`: one little-endian `f32` per parameter. The root
/// is the file's BLAKE3 hash, which the peer's commits (signed descriptions of its updates) name, so auditors can fetch
/// the file by it. If the run carries the inner optimizer's state from round to round, this state follows in the same
/// file. In a run with audits, the sketches of the round's steps follow.
///
/// Each branch (a separate continuation of the run after a split) has its own files, and rounds on one branch do not
/// delete those of another. So a peer that changes to another branch can still be audited on the branch that it left.
struct Accumulators {
    folder: PathBuf,
    /// Number of values in a file.
    len: usize,
    /// Number of files to keep of each branch.
    keep: usize,
    /// Root of an accumulator of zeros, which has no file.
    zero: Hash,
}

impl Accumulators {
    fn open(folder: PathBuf, len: usize, keep: usize) -> Result<Self> {
        fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(Self {
            folder,
            len,
            keep,
            zero: Hash(accumulator_zero_root(len)),
        })
    }

    /// Runs `read` on the accumulator with this root, and returns the result and the root. If the file is lost or
    /// damaged, takes zeros and their root. The peer's next commit then tells the other members that this peer starts
    /// from zeros.
    fn read<R>(&self, root: Hash, read: impl FnOnce(&[f32]) -> R) -> (R, Hash) {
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
        (bytes.len() == 4 * self.len && Hash::of(&bytes) == root).then_some(bytes)
    }

    /// Writes the parts of an accumulator one after the other, and returns its root and its path.
    fn save(&self, branch: Branch, parts: &[&[f32]]) -> Result<(Hash, PathBuf)> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| accumulator_as_bytes(part)).collect();
        let mut hasher = blake3::Hasher::new();
        parts.iter().for_each(|part| _ = hasher.update(part));
        let root = Hash(*hasher.finalize().as_bytes());
        let folder = self.folder.join(branch.to_string());
        fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let path = folder.join(root.to_string());
        write_in_parts(&path, &parts)?;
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
    fn the_next_batches_are_expected_as_far_ahead_as_these_are() {
        let range = |start, len| DataRange {
            start,
            len,
            failed_attempts: 0,
        };
        let mut last = None;
        assert!(expected_next(&[range(100, 8)], &mut last).is_empty());
        assert_eq!(expected_next(&[range(7, 2), range(140, 6)], &mut last), 180..186);
        assert_eq!(expected_next(&[range(180, 8)], &mut last), 220..228);
        assert!(
            expected_next(&[range(3, 8)], &mut last).is_empty(),
            "only requeued batches"
        );
        assert!(expected_next(&[], &mut last).is_empty());
    }

    #[test]
    fn five_diverged_rounds_in_a_row_end_the_peer_with_what_to_try() {
        let mut diverged = DivergedRounds::default();
        (0..4).for_each(|_| diverged.count(true));
        assert!(diverged.reason_to_stop().is_none());
        diverged.count(false);
        (0..4).for_each(|_| diverged.count(true));
        assert!(
            diverged.reason_to_stop().is_none(),
            "a good round in between starts the count anew"
        );
        diverged.count(true);
        let reason = diverged.reason_to_stop().unwrap();
        assert!(
            reason.contains("training.optimizer.lr") && reason.contains("fp32"),
            "{reason}"
        );
    }

    #[test]
    fn an_accumulator_reads_back_by_its_root_and_a_torn_one_is_zeros() {
        let temp = tempfile::tempdir().unwrap();
        let all = Accumulators::open(temp.path().to_owned(), 3, 2).unwrap();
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
        let all = Accumulators::open(temp.path().to_owned(), 1, 2).unwrap();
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
