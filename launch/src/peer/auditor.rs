//! The thread that audits: it repeats the training of other members, to check their work. It also evaluates the model
//! on held-out text, and saves models for the user. It has its own copy of a small model, so that rounds never wait for
//! this thread. With a large model it takes turns with training ([`super::turns`]).

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use coordinatorless::chain::audits::AuditTask;
use coordinatorless::node::{AccumulatorOpening, ModelSource, TrainerEvent};
use datasets::NO_LOSS;
use gradient_verify::noise::NoiseMemory;
use observer::output::describe;
use trainer::eval::{HeldOut, held_out_loss};
use trainer::generate::{GenerateOptions, generate};
use trainer::local_round::set_threads;
use trainer::model::Model;

mod audit;
mod sets;
mod waiting;

pub use self::audit::{Evidence, blames_member, examined};
use self::audit::{PATIENCE, audit};
use self::waiting::{Urgency, Waiting};
use super::capacity::takes_turns;
use super::checkpoints::CheckpointStore;
use super::context::RunContext;
use super::contributions::Contributions;
use super::placed::Placed;
use super::turns::Turns;
use crate::device::fault::{Fault, catch, peer_stops};

/// Number of held-out sequences in an evaluation.
pub const EVALUATED: u64 = 200;
/// Most tokens in the evaluation of a large model, because training waits for it.
const EVALUATED_IN_TURN: u64 = 32_768;
/// The first and the longest pause before the next attempt of an audit that had too little memory. Each pause is twice
/// as long as the last.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// A task for the auditor's thread. Tasks may wait, because no round needs their results to go on.
pub enum Task {
    /// Check a member's work in one round by repeating its training.
    Audit {
        /// The assigned work, and the member's commit: the signed description of its update.
        order: Box<AuditTask>,
        /// The model before the round.
        source: ModelSource,
        /// The update that the member sent, in parts (shards).
        shards: Vec<Bytes>,
        /// The member's accumulators (what it had learned but not sent yet) before and after the round, or parts of
        /// them.
        accumulators: AccumulatorOpening,
    },
    /// Evaluate a model.
    Evaluate {
        /// The round after which the model had the parameters in `agreed`.
        round: u64,
        /// The agreed state.
        agreed: Arc<Vec<f32>>,
    },
    /// Save a model for the user.
    Keep {
        /// The round after which the model had the parameters in `agreed`.
        round: u64,
        /// The agreed state.
        agreed: Arc<Vec<f32>>,
    },
}

impl Task {
    fn urgency(&self) -> Urgency {
        match self {
            Self::Evaluate { round, .. } | Self::Keep { round, .. } => Urgency::Model(Reverse(*round)),
            Self::Audit { order, .. } if order.draw > 0 => Urgency::Dispute(Reverse(order.work.round.0)),
            Self::Audit { order, .. } => Urgency::Selected(order.work.round.0),
        }
    }
}

/// Counts the copies of the model that this thread uses or that wait for it. They take much memory, so there are at
/// most [`Backlog::MOST`].
#[derive(Clone, Debug, Default)]
pub struct Backlog(Arc<AtomicUsize>);

impl Backlog {
    /// Maximum number of copies of the model: one that is being evaluated or saved, and one that waits.
    const MOST: usize = 2;

    /// Reserves a place for another model. Returns `false` if no place is free.
    pub fn enter(&self) -> bool {
        let entered = |waiting| (waiting < Self::MOST).then_some(waiting + 1);
        self.0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, entered)
            .is_ok()
    }

    /// Returns whether no model is being evaluated or saved, and none waits.
    pub fn is_empty(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    fn leave(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Everything that the thread needs from the start.
pub struct Setup {
    /// The run's settings and data.
    pub context: Arc<RunContext>,
    /// Reads the contributions since the last snapshot.
    pub contributions: Contributions,
    /// The model for replays and evaluations.
    pub model: Arc<Turns<Placed>>,
    /// The number of CPU threads, as for training. If the audited member uses as many, an honest replay gives the same
    /// bits.
    pub threads: usize,
    /// Counts the models that wait for this thread.
    pub backlog: Backlog,
    /// Saves models for the user.
    pub checkpoints: CheckpointStore,
    /// Sends the results of audits (verdicts) to the node, which runs the protocol.
    pub done: tokio::sync::mpsc::Sender<TrainerEvent>,
    /// Sends evaluations to the reporter, which writes the event log.
    pub evals: tokio::sync::mpsc::Sender<Evaluation>,
}

/// The result of an evaluation.
pub struct Evaluation {
    /// The round that ended with the evaluated model.
    pub round: u64,
    /// The model's loss on held-out text.
    pub found: HeldOut,
    /// The loss of each data set, if the run has several.
    pub sets: Vec<(String, HeldOut)>,
    /// The beginning of a held-out text, and how the model continues it.
    pub sample: Option<(String, String)>,
}

/// Carries out tasks until all senders are gone.
///
/// # Errors
/// The GPU failed.
pub fn work(mut setup: Setup, tasks: &Receiver<Task>) -> Result<()> {
    set_threads(setup.threads);
    let mut waiting = Waiting::new(setup.context.config.verification.verdict_rounds);
    let mut noise = NoiseMemory::default();
    let mut pause = PAUSES[0];
    while let Some(task) = next(tasks, &mut waiting) {
        let Err(error) = setup.carry_out(&task, &mut noise) else {
            pause = PAUSES[0];
            continue;
        };
        match (Fault::of(&error), &task) {
            (Some(Fault::Broken(reason)), _) => return Err(peer_stops(&reason)),
            (Some(Fault::Full), Task::Audit { order, .. }) => {
                if pause == PAUSES[0] {
                    let (member, round) = (order.contribution.member.short(), order.work.round);
                    tracing::warn!("the audit of {member} in round {round} waits, because {}", Fault::Full);
                }
                waiting.put_back(task.urgency(), task);
                match tasks.recv_timeout(pause) {
                    Ok(task) => waiting.add(task.urgency(), task),
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => break,
                }
                pause = PAUSES[1].min(2 * pause);
            }
            (_, Task::Audit { order, .. }) => {
                let member = order.contribution.member.short();
                tracing::warn!("an audit of {member} could not be done: {}", describe(&error));
            }
            (_, Task::Evaluate { round, .. }) => tracing::warn!(round, "no evaluation: {}", describe(&error)),
            (_, Task::Keep { .. }) => log_error(Err(error)),
        }
    }
    Ok(())
}

impl Setup {
    /// Carries out a task, and sends its result. Sending fails only while the process ends.
    fn carry_out(&mut self, task: &Task, noise: &mut NoiseMemory) -> Result<()> {
        let context = self.context.clone();
        match task {
            Task::Evaluate { round, agreed } => {
                let evaluated = self.evaluate(*round, context.parameters(agreed));
                self.backlog.leave();
                evaluated
            }
            Task::Keep { round, agreed } => {
                let kept = self.checkpoints.keep(*round, context.parameters(agreed));
                self.backlog.leave();
                kept
            }
            Task::Audit {
                order,
                source,
                shards,
                accumulators,
            } => {
                let read = |step: &_| self.contributions.read(step);
                let evidence = || Evidence {
                    order,
                    shards,
                    opened: accumulators,
                    earlier: &read,
                };
                let found = self
                    .model
                    .take()
                    .run(|replicas| audit(&context, replicas.lend(), source, evidence(), noise))?;
                if let Some((verdict, trace)) = found {
                    let _ = self.done.blocking_send(TrainerEvent::Audited { verdict, trace });
                }
                Ok(())
            }
        }
    }

    fn evaluate(&mut self, round: u64, params: &[f32]) -> Result<()> {
        let context = &self.context;
        let (found, sets, sample) = self.model.take().run(|replicas| {
            let (found, count) = evaluate(context, replicas.lend(), params)?;
            let sets = sets::evaluate(context, replicas.lend(), params, (found, count))?;
            // A full GPU costs only the sample.
            match catch(|| write_sample(context, replicas.lend(), params)) {
                Err(error) if matches!(Fault::of(&error), Some(Fault::Broken(_))) => Err(error),
                sample => Ok((found, sets, sample)),
            }
        })?;
        let log = |error: &anyhow::Error| tracing::debug!(round, "no sample: {}", describe(error));
        let sample = sample.inspect_err(log).ok();
        log_error(self.checkpoints.consider(round, found, params));
        let _ = self.evals.blocking_send(Evaluation {
            round,
            found,
            sets,
            sample,
        });
        Ok(())
    }
}

/// Returns the most urgent task. Waits until there is one; `None` once all senders are gone.
fn next(tasks: &Receiver<Task>, waiting: &mut Waiting<Task>) -> Option<Task> {
    loop {
        tasks.try_iter().for_each(|task| waiting.add(task.urgency(), task));
        if let Some(task) = waiting.next() {
            return Some(task);
        }
        let task = tasks.recv().ok()?;
        waiting.add(task.urgency(), task);
    }
}

/// Measures the loss on the first set's held-out text. Also returns the number of sequences that it asks for.
fn evaluate(context: &RunContext, model: &mut Model, params: &[f32]) -> Result<(HeldOut, u64)> {
    // The number does not depend on this machine's memory, so that all members measure the same text.
    let count = match takes_turns(context.architecture(), &context.training, None) {
        true => (EVALUATED_IN_TURN / context.training.seq_len as u64).clamp(1, EVALUATED),
        false => EVALUATED,
    };
    let sequences = context.text.held_out(count, Instant::now() + PATIENCE)?;
    Ok((held_out_loss(model, params, &sequences, &context.vocabulary)?, count))
}

/// Number of tokens of held-out text with which a sample begins, and of tokens that the model adds.
const SAMPLE: (usize, usize) = (24, 80);
/// The longest time for a sample. A large model writes fewer tokens.
const SAMPLE_TIME: Duration = Duration::from_secs(2);

/// Lets the model continue the beginning of a held-out text.
fn write_sample(context: &RunContext, model: &mut Model, params: &[f32]) -> Result<(String, String)> {
    let sequences = context.text.held_out(1, Instant::now() + PATIENCE)?;
    let tokens = sequences.first().context("the run holds out no text")?;
    let prompt: Vec<u32> = tokens.iter().map(|token| token & !NO_LOSS).take(SAMPLE.0).collect();
    let options = GenerateOptions {
        max_tokens: SAMPLE.1,
        ..GenerateOptions::default()
    };
    let (began, vocabulary) = (Instant::now(), &context.vocabulary);
    let mut goes_on = |token| !vocabulary.ends().contains(&token) && began.elapsed() < SAMPLE_TIME;
    let added = generate(model, params, &prompt, &options, &mut goes_on)?;
    Ok((vocabulary.decode(&prompt), vocabulary.decode(&added)))
}

/// Logs a model that could not be saved. Training continues.
fn log_error(result: Result<()>) {
    if let Err(error) = result {
        tracing::warn!("{error:#}");
    }
}
