//! The thread that trains. It carries out one [`TrainingTask`] after the other: it trains the local round, encodes the
//! result, and stores this peer's accumulators (what the peer has learned but not sent yet). [`super::model`] updates
//! the agreed model (the same on all peers) meanwhile, since a step may take minutes on a slow machine.
//!
//! With the same codec, [`checker`] checks the contributions of other members.
//!
//! The devices compute with a copy of the agreed parameters, which comes with each task.
//!
//! A speed test ([`crate::peer::speed_test`]) does not wait for the end of the round, but only for the end of a training
//! step, since its deadline counts from the request.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use coordinatorless::chain::TrainingTask;
use coordinatorless::chain::audits::sketched_steps;
use coordinatorless::chain::slices::to_index;
use coordinatorless::node::{Check, Stop, TrainedRound, TrainerEvent};
use coordinatorless::protocol::event::EncodedUpdate;
use coordinatorless::types::{BatchIndex, DataRange, Hash, PeerId, Round, Trace};
use observer::events::{Doing, RoundTrained, Stage, now};
use observer::output::{Progress, describe, ruined};
use observer::unpaid::LossCause;
use tch::{Device, TchError};
use trainer::codec::Codec;
use trainer::collective::CollectiveError;
use trainer::data_parallel::Replicas;
use trainer::local_round::{LocalError, LocalRound, RoundInputs, set_threads};
use trainer::optimizer::learning_rate;
use trainer::sketch::Sketch;

use super::speed_test::{self, Prover};
use super::turns::Turns;
use crate::device::fault::{Fault, catch, peer_stops};
use crate::model::captured::failure_in;
use crate::peer::accumulators::Accumulators;
use crate::peer::context::{RunContext, batch_indices};
use crate::peer::data::source::CACHE_WITHHELD;
use crate::peer::data::text::NOT_HELD;
use crate::peer::divergence::Losses;
use crate::peer::resources::capacity::kept_accumulators;
use crate::peer::resources::in_memory::reconcile;
use crate::peer::resources::placed::Placed;
use crate::peer::unpaid::Unpaid;

/// While an audit uses the model, the thread looks this often for its turn and for speed tests.
const POLL: Duration = Duration::from_millis(20);
/// A long round prints a step whenever it has printed nothing for this long.
const SILENCE: Duration = Duration::from_secs(20);
/// A peer stops after so many rounds in a row in which its GPU or the run's graph failed in an unknown way.
const MOST_FAILURES: u32 = 5;
/// A peer that has not trained yet stops after so many rounds in which only its own cache had the text.
const MOST_WITHHELD_ROUNDS: u32 = 2;

/// Everything that the thread needs from the start.
pub struct Setup {
    /// The run's settings and data.
    pub context: Arc<RunContext>,
    /// The folder of this peer's accumulators.
    pub accumulators: PathBuf,
    /// With `--spare-disk`, the folder on the disk for copies of the accumulators.
    pub backups: Option<PathBuf>,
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
    /// Hears whether training diverges.
    pub losses: Losses,
    /// Tells which training tasks the node, which runs the protocol, has cancelled.
    pub stop: Stop,
    /// Sends answers to the node.
    pub done: tokio::sync::mpsc::Sender<TrainerEvent>,
    /// Tells the reporter, which writes the status file, what this thread does.
    pub stage: tokio::sync::watch::Sender<Option<Stage>>,
    /// Tells the reporter the learning rate and the gradient norm of each round.
    pub trained: tokio::sync::mpsc::Sender<RoundTrained>,
    /// Hears of the rounds that this thread begins and finishes.
    pub unpaid: Unpaid,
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
    /// The state with which the optimizer begins, unless this peer carries its own.
    pub optimizer: Arc<Vec<f32>>,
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
    /// The rounds that lacked text which only the user can release. `None` once the peer has trained.
    withheld_rounds: Option<u32>,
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
            setup.accumulators.clone(),
            context.local_state_len(),
            kept_accumulators(&context.config),
            setup.threads,
        )?,
        prover: Prover::new(setup.me, setup.device),
        waiting: None,
        diverged: DivergedRounds::default(),
        fault: None,
        failures: 0,
        withheld_rounds: Some(0),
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
        // With a damaged start model, every further round would fail.
        trainer.setup.context.frozen()?;
        if let Some(reason) = trainer.fault.as_deref().or(trainer.prover.fault()) {
            return Err(peer_stops(reason));
        }
        if let Some(error) = trainer.graph_failures.get(MOST_FAILURES as usize - 1) {
            return Err(anyhow!(
                "this peer stops, because {MOST_FAILURES} rounds in a row failed in the run's own model ({error}). Tell the run's founder"
            ));
        }
        if trainer.withheld_rounds >= Some(MOST_WITHHELD_ROUNDS) {
            return Err(anyhow!(
                "this peer stops, because no member sends it the run's text. {CACHE_WITHHELD}"
            ));
        }
        match trainer.diverged.reason_to_stop() {
            Some(reason) if !trainer.setup.can_roll_back => {
                return Err(ruined(reason));
            }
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
        let _span = tracing::debug_span!("train", round = job.task.round.0).entered();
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
            self.withheld_rounds = None;
            self.graph_failures.clear();
            return;
        };
        if let Some(rounds) = &mut self.withheld_rounds {
            // A member that has not answered may still have the text.
            let reason = format!("{error:#}");
            *rounds += u32::from(reason.contains(CACHE_WITHHELD) && reason.contains(NOT_HELD));
        }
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
            0 => job.optimizer.clone(),
            _ => {
                let carried = |values: &[f32]| Arc::new(values[context.layout.total..].to_vec());
                self.accumulators.read(task.accumulator, carried).0
            }
        };
        let batches: Vec<BatchIndex> = batch_indices(&task.batches)
            .take(settings.training.max_inner_steps as usize)
            .collect();
        let expected = expected_next(&task.batches, &mut self.last_start);
        let text = context.batches(&settings.typed.mix);
        text.fetch_ahead(batches.iter().copied().chain(expected));
        let mut lacking = None;
        let timing = &settings.config.timing;
        let spare = Duration::try_from_secs_f64(timing.collect_secs - timing.train_secs).unwrap_or_default() / 2;
        let (latest, encoding, mut last_step) = (deadline + spare, self.encoding, Instant::now());
        let (mut printed, unpaid) = (Instant::now(), self.setup.unpaid.clone());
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
                self.setup.stop.wants_step(job.id) && now < deadline && now + step + encoding < latest
            },
            observe: &mut |step, loss| {
                tracing::debug!(round = %task.round, step, loss, "trained");
                if step == 0 {
                    unpaid.note((task.branch, task.round), None, LossCause::Unfinished);
                }
                if printed.elapsed() >= SILENCE {
                    let (round, step, steps) = (task.round, step + 1, batches.len());
                    Progress::new(false).note(&format!("step {step} of {steps} in round {round}, loss {loss:.4}"));
                    printed = Instant::now();
                }
            },
        };
        let (training, batch) = (&settings.training, settings.training.batch_sequences);
        let local = if batch == context.training.batch_sequences || replicas.can_share(training) {
            replicas.sketched_round(training, inputs)
        } else {
            tracing::warn!(
                "this peer's devices cannot share the amended batch of {batch} evenly, so only the first trains"
            );
            trainer::local_round::sketched_round(replicas.lend(), training, inputs, None)
        };
        if let Some(error) = lacking {
            // The finished steps count. A later round assigns the remaining batches again.
            tracing::warn!(round = %task.round, "the round ends early: {error:#}");
            if matches!(local, Err(LocalError::NoBatch)) {
                return Err(error);
            }
        }
        match &local {
            Ok(_) => {
                self.diverged.count(false);
                self.setup.losses.trained(task.round.0, true);
            }
            Err(error @ LocalError::NonFinite { step, .. }) => {
                self.diverged.count(true);
                self.setup.losses.trained(task.round.0, false);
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
        if let Some(disk) = &self.setup.backups
            && let Err(error) = reconcile(&self.setup.accumulators, disk, task.accumulator)
        {
            tracing::warn!("the copies of this peer's unsent work cannot be updated; check its disk: {error}");
        }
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
        self.setup.unpaid.note((task.branch, task.round), None, LossCause::Late);
        let norms: f64 = local.numbers.iter().map(|(_, norm)| norm).sum();
        // Training never waits for the reporter, so a full channel loses the event.
        let _ = self.setup.trained.try_send(RoundTrained {
            round: task.round.0,
            learning_rate: learning_rate(&settings.training, task.tokens_seen),
            gradient_norm: norms / local.numbers.len().max(1) as f64,
            max_gradient_norm: local.numbers.iter().map(|(_, norm)| *norm).reduce(f64::max),
        });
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
}
