//! The thread that audits: it repeats the training of other members, to check their work. It also evaluates the model
//! on held-out text, and saves models for the user. It has its own copy of a small model, so that rounds never wait for
//! this thread. With a large model it takes turns with training ([`super::turns`]).

use std::cell::{Cell, OnceCell, RefCell};
use std::cmp::Reverse;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use coordinatorless::chain::audits::AuditTask;
use coordinatorless::chain::charter::Charter;
use coordinatorless::config::RunConfig;
use coordinatorless::node::{AccumulatorOpening, ModelSource, NodeStatus, TrainerEvent};
use coordinatorless::types::{Finding, Hash, Round, Trace, Verdict};
use gradient_verify::noise::NoiseMemory;
use observer::events::Stage;
use observer::output::describe;
use observer::unpaid::LossCause;
use tokio::sync::oneshot;
use trainer::local_round::set_threads;

mod audit;
mod clock;
mod pacing;
pub(crate) mod trail;
mod waiting;

pub use self::audit::{Evidence, blames_member, examined, must_have_one_text};
use self::audit::{LONG_SECS, audit, glance};
use self::clock::{Allowed, Clock, PACED_STEP};
use self::pacing::Pacing;
use self::trail::Trail;
use self::waiting::{Urgency, Waiting};
use super::checkpoints::CheckpointStore;
use super::contributions::Contributions;
use super::evaluation::{Evaluator, Measured};
use super::turns::Turns;
use crate::device::fault::{Fault, peer_stops};
use crate::peer::context::RunContext;
use crate::peer::divergence::Subject;
use crate::peer::resources::memory;
use crate::peer::resources::placed::Placed;
use crate::peer::round_start::RoundStart;
use crate::peer::unpaid::Unpaid;

/// The first and the longest pause before the next attempt of an audit that had too little memory. Each pause is twice
/// as long as the last.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
/// A peer that trains begins its next round within this time after it has applied a record.
const NEXT_ROUND: Duration = Duration::from_secs(1);
/// A model waits for the card only if so many fit into the free memory. A streamed round allocates three.
const SPARE_MODELS: u64 = 4;

/// A task for the auditor's thread. Tasks may wait, because no round needs their results to go on.
pub enum Task {
    /// Check a member's work in one round by repeating its training.
    Audit {
        /// The assigned work, and the member's commit: the signed description of its update.
        order: Box<AuditTask>,
        /// The model before the round.
        source: ModelSource,
        /// The round start that follows from `source`, while this peer still has it.
        start: Weak<RoundStart>,
        /// The update that the member sent, in parts (shards).
        shards: Vec<Bytes>,
        /// The member's accumulators (what it had learned but not sent yet) before and after the round, or parts of
        /// them.
        accumulators: AccumulatorOpening,
    },
    /// Evaluate the model that the run starts from.
    EvaluateStart,
    /// Evaluate a model.
    Evaluate {
        of: Subject,
        /// The agreed state.
        agreed: Arc<Vec<f32>>,
        /// Whether the model's answers are scored even if that takes too much time.
        must_score: bool,
        /// Wakes its receiver when the task is dropped.
        _done: Option<oneshot::Sender<()>>,
    },
    /// Measure an earlier model for a repair.
    Examine { model: Earlier, _done: oneshot::Sender<()> },
    /// Mark the kept models that the rollbacks up to `round` have discarded.
    MarkDiscarded { round: u64, charter: Arc<Charter> },
    /// Save a model for the user.
    Keep {
        /// The round after which the model had the parameters in `agreed`.
        round: u64,
        /// The agreed state.
        agreed: Arc<Vec<f32>>,
    },
}

/// The model after an earlier round.
pub struct Earlier {
    pub round: u64,
    pub root: Hash,
    /// `None` for the model that the run starts from.
    pub snapshot: Option<Bytes>,
}

impl Task {
    fn urgency(&self) -> Urgency {
        match self {
            Self::EvaluateStart => Urgency::Model(Reverse(0)),
            Self::Evaluate { of, .. } => Urgency::Model(Reverse(of.round)),
            Self::Examine { model, .. } => Urgency::Model(Reverse(model.round)),
            Self::Keep { round, .. } | Self::MarkDiscarded { round, .. } => Urgency::Model(Reverse(*round)),
            Self::Audit { order, .. } if order.draw > 0 => Urgency::Dispute(Reverse(order.work.round.0)),
            Self::Audit { order, .. } => Urgency::Selected(order.work.round.0),
        }
    }
}

/// Counts the copies of the model that this thread uses or that wait for it. They take much memory, so their
/// number is limited.
#[derive(Clone, Debug, Default)]
pub struct Backlog(Arc<AtomicUsize>);

impl Backlog {
    /// Maximum number of copies of the model: one that is being evaluated or saved, and one that waits.
    const MOST: usize = 2;

    /// The same for a model of up to [`Self::SMALL`] parameters, whose rounds may be shorter than an evaluation.
    const MOST_SMALL: usize = 8;
    const SMALL: usize = 1 << 20;

    /// Reserves a place for a model of this many parameters. Returns `false` if no place is free. The last model
    /// never changes, so it needs no copy and always gets a place.
    pub fn enter(&self, params: usize, is_last: bool) -> bool {
        let most = if params <= Self::SMALL {
            Self::MOST_SMALL
        } else {
            Self::MOST
        };
        let entered = |waiting| (is_last || waiting < most).then_some(waiting + 1);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, entered).is_ok()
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
    /// Whether training needs the same model.
    pub takes_turns: bool,
    /// Whether training needs the same model, and it is on a GPU.
    pub shares_card: bool,
    /// The number of CPU threads, as for training. If the audited member uses as many, an honest replay gives the same
    /// bits.
    pub threads: usize,
    /// Counts the models that wait for this thread.
    pub backlog: Backlog,
    /// Measures held-out losses.
    pub evaluator: Evaluator,
    /// Saves models for the user.
    pub checkpoints: CheckpointStore,
    /// Sends the results of audits (verdicts) to the node, which runs the protocol.
    pub done: tokio::sync::mpsc::Sender<TrainerEvent>,
    /// Tells the node of audits that end without a verdict.
    pub dropped: tokio::sync::mpsc::Sender<AuditTask>,
    /// Sends evaluations to the reporter, which writes the event log.
    pub evals: tokio::sync::mpsc::Sender<Measured>,
    /// Hears of the audits that this thread begins and finishes.
    pub unpaid: Unpaid,
    pub status: tokio::sync::watch::Receiver<Option<NodeStatus>>,
    /// Tells whether this peer trains right now.
    pub stage: tokio::sync::watch::Receiver<Option<Stage>>,
}

/// The measurements and the model that this thread keeps from one audit to the next.
#[derive(Default)]
struct Kept {
    noise: NoiseMemory,
    trail: RefCell<Trail>,
}

/// The tasks behind the present one: those that have not been received yet, and the others.
type Queue<'a> = (&'a Receiver<Task>, RefCell<&'a mut Waiting<Task>>);

/// Carries out tasks until all senders are gone.
///
/// # Errors
/// The GPU failed.
pub fn work(mut setup: Setup, tasks: &Receiver<Task>) -> Result<()> {
    set_threads(setup.threads);
    let mut waiting = Waiting::new(setup.context.config.verification.verdict_rounds);
    let mut kept = Kept::default();
    let mut pause = PAUSES[0];
    while let Some(task) = next(tasks, &mut waiting) {
        let Err(error) = setup.carry_out(&task, &(tasks, RefCell::new(&mut waiting)), &mut kept) else {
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
                setup.give_up(order);
            }
            (
                _,
                Task::Evaluate {
                    of: Subject { round, .. },
                    ..
                }
                | Task::Examine {
                    model: Earlier { round, .. },
                    ..
                },
            ) => {
                tracing::warn!(round, "no evaluation: {}", describe(&error));
            }
            // A new peer may know no holder of the text yet. Its next evaluation makes up for this one, or warns.
            (None, Task::EvaluateStart) => tracing::debug!(round = 0, "no evaluation yet: {}", describe(&error)),
            (_, Task::EvaluateStart) => tracing::warn!(round = 0, "no evaluation: {}", describe(&error)),
            (_, Task::Keep { .. } | Task::MarkDiscarded { .. }) => setup.checkpoints.report(Err(error)),
        }
    }
    Ok(())
}

/// Saves models for the user until all senders are gone, in a peer that has no model for evaluations and audits.
pub fn only_keep(context: &RunContext, checkpoints: CheckpointStore, backlog: &Backlog, tasks: &Receiver<Task>) {
    for task in tasks {
        match &task {
            Task::Keep { round, agreed } => checkpoints.report(checkpoints.keep(*round, context.parameters(agreed))),
            Task::MarkDiscarded { charter, .. } => checkpoints.report(checkpoints.mark_discarded(charter)),
            _ => {}
        }
        backlog.leave();
    }
}

impl Setup {
    /// Carries out a task, and sends its result. Sending fails only while the process ends.
    fn carry_out(&mut self, task: &Task, queue: &Queue, kept: &mut Kept) -> Result<()> {
        let context = self.context.clone();
        match task {
            Task::EvaluateStart => {
                let evaluated = self.evaluate_start();
                self.backlog.leave();
                evaluated
            }
            Task::Examine { model, .. } => {
                let examined = self.examine(model);
                self.backlog.leave();
                examined
            }
            Task::Evaluate {
                of, agreed, must_score, ..
            } => {
                let evaluated = self.evaluate(*of, context.parameters(agreed), *must_score);
                self.backlog.leave();
                evaluated
            }
            Task::MarkDiscarded { charter, .. } => {
                let marked = self.checkpoints.mark_discarded(charter);
                self.backlog.leave();
                marked
            }
            Task::Keep { round, agreed } => self.keep(*round, agreed),
            Task::Audit {
                order,
                source,
                start,
                shards,
                accumulators,
            } => self.audit(order, (source, start), (shards, accumulators), queue, kept),
        }
    }

    /// Does an audit for as long as its verdict can come in time.
    fn audit(
        &self,
        order: &AuditTask,
        (source, start): (&ModelSource, &Weak<RoundStart>),
        (shards, opened): (&[Bytes], &AccumulatorOpening),
        queue: &Queue,
        Kept { noise, trail }: &mut Kept,
    ) -> Result<()> {
        let member = order.contribution.member.short();
        let _span = tracing::debug_span!("audit", round = order.work.round.0, %member).entered();
        let settings = self.context.settings(order.work.branch, order.work.round)?;
        let allowed = || {
            self.status
                .borrow()
                .as_ref()
                .map(|node| Allowed::of(node, &settings.config, order))
        };
        let is_over = || allowed().is_some_and(|allowed| allowed.is_over());
        if is_over() {
            self.give_up(order);
            return Ok(());
        }
        let (asked, has_stopped) = (Instant::now(), Cell::new(false));
        // A rebuild that outlasts its audit would make the next audit late too, and so all later ones.
        let earlier = |step: &_| {
            has_stopped.set(is_over());
            ensure!(!has_stopped.get(), "its verdict is no longer awaited");
            self.contributions.read(step)
        };
        let rebuild = || match start.upgrade() {
            Some(start) => Ok(Arc::unwrap_or_clone(start)),
            None => {
                let oldest = queue.1.borrow().oldest_audit().map_or(order.work.round, Round);
                trail.borrow_mut().round_start(&self.context, source, &earlier, oldest)
            }
        };
        // The CPU rebuilds the round's model, which may take a minute. The card can train meanwhile.
        let rebuilt = match (start.strong_count() > 0 || self.can_spare_card())
            .then(rebuild)
            .transpose()
        {
            Err(_) if has_stopped.get() => {
                self.give_up(order);
                return Ok(());
            }
            rebuilt => Cell::new(rebuilt?),
        };
        let mut model = self.model.take();
        self.note_unpaid(order, LossCause::Unfinished);
        let steps = order.contribution.commit.tokens / settings.training.tokens_per_step();
        let (began, clock) = (Instant::now(), RefCell::new(Clock::default()));
        let pace = |node: &NodeStatus| Pacing::of(&node.chain, &settings.config, order, steps);
        let pacing = self.status.borrow().as_ref().map(pace).unwrap_or_default();
        let waited = Cell::new(Duration::ZERO);
        let is_long = settings.config.timing.train_secs >= LONG_SECS;
        // Only the first replay decides this.
        let is_futile = OnceCell::new();
        let evidence = Evidence {
            order,
            shards,
            opened,
            start: &|| rebuilt.take().map_or_else(rebuild, Ok),
            goes_on: &|step| {
                waited.set(waited.get() + pacing.wait(step, &self.stage, || self.has_other_work(queue)));
                let spent = began.elapsed().saturating_sub(waited.get()).as_secs_f64();
                let needed = clock.borrow_mut().needed(spent, step, steps);
                has_stopped.set(allowed().is_some_and(|allowed| !allowed.has_time(spent, needed)));
                // One slow step, as with text that is still being fetched, must not end a paid audit.
                if is_long && u64::from(step) == (steps / 8).max(PACED_STEP.into()) {
                    is_futile.get_or_init(|| allowed().is_some_and(|allowed| allowed.is_futile(spent, needed)));
                }
                !has_stopped.get() && is_futile.get() != Some(&true)
            },
        };
        match model.run(|replicas| audit(&self.context, replicas.lend(), evidence, noise)) {
            Ok(found) => self.report(order, found)?,
            Err(_) if is_futile.get() == Some(&true) && !has_stopped.get() => {
                let round = order.work.round;
                tracing::info!(
                    "the audit of {member} in round {round} checks only the first step: a replay would end too late on this computer"
                );
                let evidence = Evidence {
                    goes_on: &|_| !is_over(),
                    ..evidence
                };
                if model.run(|replicas| glance(&self.context, replicas.lend(), evidence))? {
                    // A guess needs no probe, so one replay can still convict.
                    let found = model.run(|replicas| audit(&self.context, replicas.lend(), evidence, noise))?;
                    self.report(order, found)?;
                } else {
                    self.give_up(order);
                }
            }
            Err(_) if has_stopped.get() => {
                let why = if is_over() {
                    "its verdict is no longer awaited"
                } else {
                    "it would not end in time on this computer"
                };
                let (member, round) = (order.contribution.member.short(), order.work.round);
                tracing::info!(
                    "the audit of {member} in round {round} stops after {:.0?}: {why}",
                    began.elapsed()
                );
                self.give_up(order);
            }
            Err(error) => return Err(error),
        }
        drop(model);
        tracing::debug!(secs = asked.elapsed().as_secs_f64(), steps, "the audit has ended");
        self.let_training_resume(began.elapsed(), &settings.config, queue);
        Ok(())
    }

    /// Waits for training to take its turn, if an audit has kept this peer out of a whole round. An audit that ends during
    /// an exchange would otherwise be followed by the next one, and a slow GPU would deliver nothing for many rounds.
    fn let_training_resume(&self, took: Duration, config: &RunConfig, queue: &Queue) {
        let round = Duration::from_secs_f64(config.timing.collect_secs);
        let is_training = || {
            self.status
                .borrow()
                .as_ref()
                .is_some_and(|node| !node.chain.is_idle(config))
        };
        let is_pressed = || self.done.is_closed() || (self.has_other_work(queue) && queue.1.borrow().has_urgent());
        if self.takes_turns && took > round {
            self.model.give_way(round, || is_training() && !is_pressed());
        }
    }

    fn report(&self, order: &AuditTask, found: Option<(Verdict, Option<Trace>)>) -> Result<()> {
        let decided = found
            .as_ref()
            .filter(|(verdict, _)| verdict.finding != Finding::Unclear);
        self.note_unpaid(order, decided.map_or(LossCause::Undecided, |_| LossCause::Late));
        let Some((verdict, trace)) = found else {
            self.give_up(order);
            return Ok(());
        };
        if verdict.finding != Finding::Match {
            self.context.verify_frozen()?;
            if let Err(error) = must_have_one_text(&self.context, order) {
                tracing::warn!("{error:#}");
                self.give_up(order);
                return Ok(());
            }
        }
        drop(self.done.blocking_send(TrainerEvent::Audited { verdict, trace }));
        Ok(())
    }

    /// Returns whether a task waits for the auditor's model. Saving needs none, so it happens at once.
    fn has_other_work(&self, (tasks, waiting): &Queue) -> bool {
        let mut waiting = waiting.borrow_mut();
        for task in tasks.try_iter() {
            match task {
                Task::Keep { round, agreed } if waiting.is_empty() => {
                    self.checkpoints.report(self.keep(round, &agreed))
                }
                task => waiting.add(task.urgency(), task),
            }
        }
        !waiting.is_empty()
    }

    fn keep(&self, round: u64, agreed: &[f32]) -> Result<()> {
        let kept = self.checkpoints.keep(round, self.context.parameters(agreed));
        self.backlog.leave();
        kept
    }

    /// Votes in disputes end with their dispute, so only ordinary audits are followed.
    fn note_unpaid(&self, order: &AuditTask, cause: LossCause) {
        if order.draw == 0 {
            self.unpaid.note(
                (order.work.branch, order.work.round),
                Some(order.contribution.member),
                cause,
            );
        }
    }

    fn give_up(&self, order: &AuditTask) {
        // Sending fails only while the process ends.
        let _ = self.dropped.blocking_send(order.clone());
    }

    /// Whether a further copy of the agreed state may wait in main memory while the card trains.
    fn can_spare_card(&self) -> bool {
        let needed = SPARE_MODELS * 4 * self.context.agreed.total as u64;
        self.shares_card && memory::free().is_some_and(|free| free.bytes >= needed)
    }

    fn evaluate_start(&mut self) -> Result<()> {
        let evaluation = self.evaluator.evaluate(&self.model, Subject::default(), None)?;
        let _ = self.evals.blocking_send(Measured::Losses(evaluation.into()));
        self.score(0, None, true)
    }

    fn score(&mut self, round: u64, params: Option<&[f32]>, is_required: bool) -> Result<()> {
        if let Some(score) = self.evaluator.score(&self.model, round, params, is_required)? {
            let _ = self.evals.blocking_send(score);
        }
        Ok(())
    }

    fn examine(&self, Earlier { round, root, snapshot }: &Earlier) -> Result<()> {
        let agreed = self.context.read_snapshot(snapshot.as_deref())?;
        let of = Subject {
            round: *round,
            root: *root,
            training: None,
        };
        self.evaluator
            .examine(&self.model, of, self.context.parameters(&agreed))
    }

    /// Evaluates a trained model. Makes up for the start's evaluation if that has failed.
    fn evaluate(&mut self, of: Subject, params: &[f32], must_score: bool) -> Result<()> {
        // A request may have come while the same model waited here.
        if self.evaluator.has_just_measured(of) {
            return self.score(of.round, Some(params), must_score);
        }
        // The next round's steps go first, so that the evaluation falls into the exchange.
        if self.can_spare_card() {
            self.model.give_way(NEXT_ROUND, || true);
        }
        let evaluation = self.evaluator.evaluate(&self.model, of, Some(params))?;
        let considered = self.checkpoints.consider(of.round, evaluation.found, params);
        self.checkpoints.report(considered);
        let _ = self.evals.blocking_send(Measured::Losses(evaluation.into()));
        self.score(of.round, Some(params), must_score)?;
        match self.evaluator.knows_start() {
            true => Ok(()),
            false => self.evaluate_start().context("of the model that the run starts from"),
        }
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
