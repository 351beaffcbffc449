//! The threads that compute: [`model`] owns the model that all peers share, [`training`] trains, [`auditor`] audits and
//! evaluates.

use std::path::Path;
use std::sync::{Arc, mpsc as std_mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use coordinatorless::chain::audits::AuditTask;
use coordinatorless::node::{Command, NodeStatus, Stop, TrainerCommand, TrainerEvent};
use observer::events::{RoundTrained, Stage};
use observer::output::Progress;
use observer::peer_dir::OwnSettings;
use tokio::sync::{mpsc, watch};
use trainer::backend::use_plain_on_gpus;

use super::auditor::{self, Backlog};
use super::checkpoints::{CheckpointStore, Policy};
use super::contributions::Contributions;
use super::evaluation::{Budget, Evaluator, Measured};
use super::priority::lower_priority;
use super::turns::Turns;
use super::warnings::Warnings;
use super::{model, training, validation};
use crate::device::fault::catch;
use crate::device::{devices, threads};
use crate::model::captured::must_have_sandbox;
use crate::peer::context::RunContext;
use crate::peer::divergence::Losses;
use crate::peer::resources::placed::Placed;
use crate::peer::resources::{capacity, memory};
use crate::peer::state::directory::OpenPeer;
use crate::peer::state::shared::Shared;

/// How long a peer that stops waits for its threads.
const PATIENCE: Duration = Duration::from_millis(600);
/// How long it waits for the thread that saves the model. Training does not need that file, and Docker kills after ten seconds.
const SAVE_PATIENCE: Duration = Duration::from_secs(7);
const MODEL: &str = "model";

/// How long a peer waits for the evaluation of its first or its last model, which takes minutes for a large one on a CPU.
const EVALUATION_PATIENCE: Duration = Duration::from_secs(600);

/// Connects the threads to the rest of the peer.
pub struct Channels {
    /// Reads contributions from the blob store.
    pub contributions: Contributions,
    /// Sends results to the node, which runs the protocol.
    pub events: mpsc::Sender<TrainerEvent>,
    /// Sends evaluations of the model to the reporter, which writes the event log.
    pub evals: mpsc::Sender<Measured>,
    pub warnings: Warnings,
    /// Tells the reporter what the training thread does.
    pub stage: watch::Sender<Option<Stage>>,
    /// The learning rate and the gradient norm of each round, for the reporter.
    pub trained: mpsc::Sender<RoundTrained>,
    /// Tells the auditor which verdicts the chain still awaits.
    pub status: watch::Receiver<Option<NodeStatus>>,
    /// Tells the node to leave the run if a thread ends.
    pub leave: mpsc::Sender<Command>,
    /// Tells the node of audits that end without a verdict.
    pub dropped: mpsc::Sender<AuditTask>,
    /// Counts the models that wait for an evaluation.
    pub backlog: Backlog,
    /// Takes the measurements by which this peer judges whether the model is ruined.
    pub losses: Losses,
    /// Asks for further ones.
    pub requests: std_mpsc::Receiver<model::Request>,
}

/// Ends the peer when a thread ends, also by a panic. The peer would otherwise go on without training or audits.
struct Alarm {
    events: mpsc::Sender<TrainerEvent>,
    leave: mpsc::Sender<Command>,
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // The node first takes the thread's last result, which may report a failed round.
        while !self.events.is_closed() && self.events.capacity() < self.events.max_capacity() {
            thread::sleep(Duration::from_millis(5));
        }
        // Sending fails only if the node has ended, or is about to.
        let _ = self.leave.try_send(Command::Leave);
    }
}

/// The running threads.
pub struct Threads(Vec<JoinHandle<Result<()>>>, Backlog);

impl Threads {
    /// Starts the threads. They end when the returned channel, which takes the node's commands, is closed.
    ///
    /// # Errors
    /// There is no such device, the model does not fit on it, or a thread cannot be started.
    pub fn start(
        shared: &Shared<'_>,
        accumulators: &Path,
        stop: Stop,
        channels: Channels,
    ) -> Result<(Self, std_mpsc::Sender<TrainerCommand>)> {
        let OpenPeer { dir, local, .. } = shared.peer;
        let context = &shared.context;
        let me = shared.peer.keys.id();
        let threads = threads(local.threads)?;
        let files = if shared.trains() {
            validation::read_all(&local.eval_file, context)?
        } else {
            Vec::new()
        };
        let models = shared.trains().then(|| place(context, local, threads)).transpose()?;
        let alarm = || Alarm {
            events: channels.events.clone(),
            leave: channels.leave.clone(),
        };
        let keeping = Policy::of(local, context.start.is_some());
        let backlog = channels.backlog;
        let (commands_sender, commands) = std_mpsc::channel();
        let (audits_sender, audits) = std_mpsc::channel();
        let (tasks_sender, tasks) = std_mpsc::channel();
        let budget = Budget::default();
        let evaluator = Evaluator::open(
            context.clone(),
            dir.clone(),
            budget.clone(),
            channels.losses.clone(),
            files,
        );
        if !evaluator.knows_start() && backlog.enter(context.agreed.total, false) {
            // Sending cannot fail, since the receiver is still here.
            let _ = audits_sender.send(auditor::Task::EvaluateStart);
        }
        let knows_progress = evaluator.has_measured;
        let model = model::Setup {
            context: context.clone(),
            dir: dir.clone(),
            me,
            threads,
            contributions: channels.contributions.clone(),
            keeping,
            warnings: channels.warnings.clone(),
            eval_every: local.eval_every,
            losses: channels.losses.clone(),
            last_round: shared.machine.invocation.last_round,
            budget,
            status: channels.status.clone(),
            knows_progress,
            requests: channels.requests,
            backlog: backlog.clone(),
            done: channels.events.clone(),
            training: tasks_sender,
            auditor: audits_sender,
        };
        let model = spawn(MODEL, alarm(), move || model::work(model, &commands))?;
        let checkpoints = CheckpointStore::open(dir, context.clone(), keeping, channels.warnings);
        let Some(([trained, audited], device)) = models else {
            let (context, waiting) = (context.clone(), backlog.clone());
            let keep = move || {
                auditor::only_keep(&context, checkpoints, &waiting, &audits);
                Ok(())
            };
            return Ok((
                Self(vec![model, spawn("keeper", alarm(), keep)?], backlog),
                commands_sender,
            ));
        };
        let auditor = auditor::Setup {
            evaluator,
            context: context.clone(),
            contributions: channels.contributions.clone(),
            takes_turns: Arc::ptr_eq(&trained, &audited),
            shares_card: device.is_cuda() && Arc::ptr_eq(&trained, &audited),
            model: audited,
            threads,
            backlog: backlog.clone(),
            checkpoints,
            done: channels.events.clone(),
            dropped: channels.dropped,
            evals: channels.evals,
            unpaid: shared.unpaid.clone(),
            status: channels.status.clone(),
            stage: channels.stage.subscribe(),
        };
        let training = training::Setup {
            context: context.clone(),
            accumulators: accumulators.to_owned(),
            backups: (local.spare_disk == Some(true)).then(|| dir.accumulators()),
            me,
            model: trained,
            device,
            threads,
            can_roll_back: !local.alone || context.config.to_typed().steering.self_repair,
            losses: channels.losses,
            stop,
            done: channels.events.clone(),
            stage: channels.stage,
            trained: channels.trained,
            unpaid: shared.unpaid.clone(),
        };
        // `join` returns the first error in this order. If several threads fail, that of the training thread names the
        // cause.
        let handles = vec![
            spawn("training", alarm(), move || training::work(training, &tasks))?,
            model,
            spawn("auditor", alarm(), move || auditor::work(auditor, &audits))?,
        ];
        Ok((Self(handles, backlog), commands_sender))
    }

    /// Waits until all models are evaluated and kept, but no longer than [`EVALUATION_PATIENCE`], and only until the
    /// user wants to stop. Before the first round, only a terminal says so, in a line that does not stay.
    pub async fn finish_models(&self, is_first: bool, is_leaving: impl Fn() -> bool) {
        let deadline = Instant::now() + EVALUATION_PATIENCE;
        let mut tell_at = Some(Instant::now() + Duration::from_secs(3));
        let auditor_runs = || self.0.last().is_some_and(|auditor| !auditor.is_finished());
        while !self.1.is_empty() && auditor_runs() && !is_leaving() && Instant::now() < deadline {
            if tell_at.take_if(|at| *at <= Instant::now()).is_some() {
                let tell = if is_first { Progress::stage } else { Progress::note };
                tell(
                    &Progress::new(false),
                    "this peer waits until it has measured the model's held-out loss",
                );
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all threads have ended, but no longer than [`PATIENCE`]: a training step may take minutes, and its
    /// result is not wanted any more. The process ends without a thread that still computes.
    ///
    /// # Errors
    /// A thread failed.
    pub fn join(self) -> Result<()> {
        let began = Instant::now();
        for thread in self.0 {
            let deadline = began
                + if thread.thread().name() == Some(MODEL) {
                    SAVE_PATIENCE
                } else {
                    PATIENCE
                };
            while !thread.is_finished() && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(10));
            }
            if !thread.is_finished() {
                tracing::debug!(
                    thread = thread.thread().name(),
                    "still computes; the process ends without it"
                );
                continue;
            }
            thread
                .join()
                .map_err(|_| anyhow!("a computing thread panicked; its message is above"))??;
        }
        Ok(())
    }
}

/// Returns the model for training and the one for audits, which may be the same, and the first device.
fn place(
    context: &Arc<RunContext>,
    local: &OwnSettings,
    threads: usize,
) -> Result<([Arc<Turns<Placed>>; 2], tch::Device)> {
    let mut devices = devices(local.device.as_deref())?;
    let is_captured = context.graph().is_some();
    if is_captured && devices.len() > 1 {
        tracing::warn!(
            "a captured model trains on one device, so this peer uses only the first. Start one peer for each GPU"
        );
        devices.truncate(1);
    }
    if is_captured && local.stream_blocks == Some(true) && !devices[0].is_cuda() {
        tracing::warn!("a captured model is streamed only to a GPU, so --stream-blocks has no effect");
    }
    use_plain_on_gpus(local.plain_kernels == Some(true));
    let mut trained = Placed::new(context, &devices, local.stream_blocks, threads)?;
    Progress::new(false).line(&trained.describe());
    let takes_turns = capacity::takes_turns(context.architecture(), &context.training, memory::free());
    // The auditor's own model is on the first device.
    let audited = match takes_turns || !trained.fits_twice() {
        true => None,
        false => Placed::new(context, &devices[..1], local.stream_blocks, threads).ok(),
    };
    // A peer may start again on another machine. If no sandbox works there, the trial names the remedy.
    trained
        .prepare()
        .or_else(|error| must_have_sandbox(context.architecture(), local).and(Err(error)))?;
    let trained = Arc::new(Turns::new(trained));
    let audited = audited.map_or_else(|| trained.clone(), |own| Arc::new(Turns::new(own)));
    Ok(([trained, audited], devices[0]))
}

fn spawn(
    name: &str,
    alarm: Alarm,
    work: impl FnOnce() -> Result<()> + Send + 'static,
) -> Result<JoinHandle<Result<()>>> {
    let span = tracing::debug_span!("thread", %name);
    let thread = thread::Builder::new().name(name.into()).spawn(move || {
        let _alarm = alarm;
        lower_priority();
        span.in_scope(|| catch(work))
    })?;
    Ok(thread)
}
