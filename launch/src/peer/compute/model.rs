//! The thread that owns the agreed model, which is the same on all peers. After each round, it applies the record,
//! which names the updates that count. It also writes snapshots, and saves the model for the user.
//!
//! The node, which runs the protocol, sends all its commands to this thread ([`TrainerCommand`]). The thread passes on
//! training and speed tests to [`super::training`], and audits to [`super::auditor`]. Those take long, and this thread
//! applies records meanwhile.
//!
//! The *agreed state* consists of the model's parameters and, if the run has one, the outer momentum. It is in the
//! CPU's memory. GPUs compute with copies.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use coordinatorless::node::{ModelSource, NodeStatus, RecordWithShards, TrainerCommand, TrainerEvent};
use coordinatorless::types::{Branch, Hash, PeerId, Record, Round};
use observer::peer_dir::PeerDir;
use tokio::sync::{oneshot, watch};
use trainer::checkpoint;
use trainer::local_round::set_threads;

use super::auditor::{self, Backlog, Earlier};
use super::checkpoints::Policy;
use super::contributions::Contributions;
use super::curve::Curve;
use super::evaluation::Budget;
use super::recent::RecentStarts;
use super::speed_test;
use super::training::{self, Job};
use super::update_norm::ParameterSample;
use super::warnings::Warnings;
use crate::peer::context::RunContext;
use crate::peer::divergence::{Losses, Subject};
use crate::peer_files::{
    ALWAYS_SAVED, FLUSH_INTERVAL, ModelVersion, cache_model, link_model, save_model, save_request, save_version,
};
use crate::trainer_config::seed_of;

/// Fewest rounds between two evaluations. The members take turns.
const EVAL_ROUNDS: u64 = 5;
/// Most evaluations between two turns of one member. A peer's health trusts only the peer's own evaluations, so in a
/// large run several members have the same turn.
const MAX_TURNS: usize = 8;
/// After a save, the thread waits this many times as long as the save took before it saves again. So saving takes at
/// most a twentieth of the time.
const SAVE_SHARE: u32 = 20;

/// How often the thread looks whether a command asks for the model.
const POLL: Duration = Duration::from_millis(200);
/// With `--eval-every`, the longest wait for earlier evaluations before the thread skips one.
const BACKLOG_PATIENCE: Duration = Duration::from_secs(600);

/// Asks for a measurement outside this peer's turn.
pub struct Request {
    /// `None` stands for the present model.
    pub model: Option<Earlier>,
    /// Is dropped when the measurement has ended.
    pub done: oneshot::Sender<()>,
}

/// Everything that the thread needs from the start.
pub struct Setup {
    /// The run's settings and data.
    pub context: Arc<RunContext>,
    /// Reads the contributions since the last snapshot.
    pub contributions: Contributions,
    /// This peer's directory.
    pub dir: PeerDir,
    /// This peer's id.
    pub me: PeerId,
    /// The number of CPU threads for computing.
    pub threads: usize,
    /// Which models are saved for the user.
    pub keeping: Policy,
    /// The rounds between two evaluations, if the user has named them.
    pub eval_every: Option<u64>,
    /// Takes the norm of each update.
    pub losses: Losses,
    /// The round after which the peer stops by itself, if there is one.
    pub last_round: Option<u64>,
    /// Limits the time of evaluations.
    pub budget: Budget,
    /// Tells how far the run is.
    pub status: watch::Receiver<Option<NodeStatus>>,
    /// Whether this peer has evaluated a model that the run has trained.
    pub knows_progress: bool,
    /// Counts the models that wait for the auditor's thread.
    pub backlog: Backlog,
    pub warnings: Warnings,
    /// Asks for further measurements.
    pub requests: Receiver<Request>,
    /// Sends answers to the node.
    pub done: tokio::sync::mpsc::Sender<TrainerEvent>,
    /// Sends training tasks and speed tests to the training thread.
    pub training: Sender<training::Task>,
    /// Sends audits and evaluations to the auditor's thread.
    pub auditor: Sender<auditor::Task>,
}

/// The state of this thread.
struct AgreedModel {
    setup: Setup,
    /// The agreed state. It is copied before a change if another thread still reads it.
    agreed: Arc<Vec<f32>>,
    /// The state with which the optimizer begins the next round.
    optimizer: Arc<Vec<f32>>,
    recent: RecentStarts,
    at: Option<ModelVersion>,
    /// The last round that changed the model, and its training loss.
    changed: (u64, Option<f64>),
    /// The model on the disk, and the time at which it was written.
    saved: Option<ModelVersion>,
    flushed_at: Instant,
    /// A newer model in the system's cache.
    cached: Option<ModelVersion>,
    saved_at: Instant,
    save_took: Duration,
    /// The root of the last snapshot. Rounds without work need no second file.
    snapshot: Option<Hash>,
    /// The root of the last model that this thread has had evaluated.
    evaluated: Option<Hash>,
    /// The root of the last model for which this thread has required a score.
    scored: Option<Hash>,
    curve: Curve,
    started: Instant,
    /// Whether the run has a seed, and no round since this start has depended on the members' speed.
    is_repeatable: bool,
}

/// The error if the training thread has ended. That thread reports the reason itself.
struct TrainingEnded;

/// Carries out commands until the node closes the channel, then saves the model.
///
/// # Errors
/// The disk failed.
pub fn work(setup: Setup, commands: &Receiver<TrainerCommand>) -> Result<()> {
    set_threads(setup.threads);
    let mut model = AgreedModel {
        agreed: Arc::default(),
        optimizer: Arc::default(),
        recent: RecentStarts::default(),
        at: None,
        changed: (0, None),
        saved: None,
        flushed_at: Instant::now(),
        cached: None,
        saved_at: Instant::now(),
        save_took: Duration::ZERO,
        snapshot: None,
        evaluated: None,
        scored: None,
        curve: Curve::default(),
        started: Instant::now(),
        is_repeatable: seed_of(&setup.context.config).is_some(),
        setup,
    };
    loop {
        let answer = match commands.recv_timeout(POLL).map(|command| model.carry_out(command)) {
            Ok(Ok(answer)) => answer,
            Err(RecvTimeoutError::Timeout) => None,
            Ok(Err(TrainingEnded)) | Err(RecvTimeoutError::Disconnected) => break,
        };
        if answer.is_some_and(|answer| model.setup.done.blocking_send(answer).is_err()) {
            break;
        }
        while let Ok(request) = model.setup.requests.try_recv() {
            model.measure(request);
        }
        model.save_now_and_then()?;
    }
    model.save()
}

impl AgreedModel {
    /// Carries out a command. Returns the answer for the node, or `None` if another thread sends it.
    fn carry_out(&mut self, command: TrainerCommand) -> Result<Option<TrainerEvent>, TrainingEnded> {
        let task = match command {
            TrainerCommand::Load { epoch, branch, source } => {
                return Ok(Some(answer(epoch, self.load(epoch, branch, source))));
            }
            TrainerCommand::Apply {
                epoch,
                record,
                snapshot,
            } => return Ok(Some(answer(epoch, self.apply(epoch, &record, snapshot)))),
            TrainerCommand::Audit {
                task,
                source,
                shards,
                accumulators,
            } => {
                let last = source.records.last().map(|step| step.decided.record.hash());
                // Sending fails only while the process ends.
                let _ = self.setup.auditor.send(auditor::Task::Audit {
                    start: last.map(|record| self.recent.after(record)).unwrap_or_default(),
                    order: Box::new(task),
                    source,
                    shards,
                    accumulators,
                });
                return Ok(None);
            }
            TrainerCommand::Train { id, task, deadline } => {
                // A branch (a separate continuation of the run after a split) begins with the model of another branch,
                // so only the round must match.
                let before = task.round.previous();
                if self.at.is_none_or(|at| at.round != before.0) {
                    let reason = format!("the model after round {before} is not here (any more)");
                    return Ok(Some(TrainerEvent::Trained {
                        branch: task.branch,
                        round: task.round,
                        result: Err(reason),
                    }));
                }
                training::Task::Train(Job {
                    id,
                    task,
                    deadline,
                    agreed: Arc::downgrade(&self.agreed),
                    optimizer: self.optimizer.clone(),
                })
            }
            TrainerCommand::Speed { task, deadline } => {
                training::Task::Speed(speed_test::Task::Prove { order: task, deadline })
            }
            TrainerCommand::OpenSpeed(test) => training::Task::Speed(speed_test::Task::Open(test)),
        };
        let sent = self.setup.training.send(task);
        sent.map(|()| None).map_err(|_| TrainingEnded)
    }

    fn load(&mut self, epoch: u64, branch: Branch, source: ModelSource) -> Result<TrainerEvent> {
        let last = source.records.last().map(|step| &step.decided.record);
        let round = last.map_or(source.round, |record| record.slot.round);
        // A rollback is saved at once, like a round without work: the run may be paused.
        let has_no_work = last.map_or(self.at.is_some(), |record| record.work().next().is_none());
        let mut records = source.records.iter().rev().map(|step| &step.decided.record);
        let worked = records.find(|record| record.work().next().is_some());
        self.changed = worked.map_or((source.round.0, None), |record| {
            (record.slot.round.0, training_loss(record, self.setup.me))
        });
        let read = |step: &_| self.setup.contributions.read(step);
        let rebuilt = self.setup.context.round_start(source, &read)?;
        self.optimizer = Arc::new(rebuilt.optimizer);
        // A round in progress fails if its agreed state is replaced, so an equal state stays.
        let model_root = self.setup.context.root(&rebuilt.agreed);
        if self.at.is_none_or(|at| at.model_root != model_root) {
            self.agreed = Arc::new(rebuilt.agreed);
        }
        let at = ModelVersion {
            branch,
            round: round.0,
            model_root,
        };
        let charter = self.setup.context.charters().of(branch);
        if charter.passed().iter().any(|passed| passed.restore.is_some()) {
            self.aside(round.0, true, "kept", |round, _| auditor::Task::MarkDiscarded {
                round,
                charter,
            });
        }
        // A stop may have interrupted this evaluation.
        if round.0 > 0 && !has_no_work && self.is_scheduled(round.0) && !self.setup.losses.ends_with(model_root) {
            self.evaluated = Some(model_root);
            self.evaluate(model_root, true, None);
        }
        self.applied(epoch, at, has_no_work, false)
    }

    fn apply(&mut self, epoch: u64, step: &RecordWithShards, snapshot: bool) -> Result<TrainerEvent> {
        let Some(mut at) = self.at else {
            return Err(anyhow!("asked to apply a record without a model"));
        };
        let (record, slot) = (&step.decided.record, step.decided.record.slot);
        let _span = tracing::debug_span!("apply", round = slot.round.0).entered();
        let has_no_work = record.work().next().is_none();
        let is_idle = has_no_work && !record.contributions.is_empty();
        let earlier = Arc::into_inner(std::mem::take(&mut self.optimizer)).unwrap_or_default();
        self.warn_if_unrepeatable(record);
        let mut update_norm = 0.0;
        if !has_no_work {
            let agreed: &mut Vec<f32> = Arc::make_mut(&mut self.agreed);
            let before = ParameterSample::of(self.setup.context.parameters(agreed));
            self.optimizer = Arc::new(self.setup.context.advance(agreed, step, earlier)?);
            update_norm = before.distance_to(self.setup.context.parameters(agreed));
            at.model_root = self.setup.context.root(agreed);
            at.round = slot.round.0;
            if self.setup.context.config.verification.audit_permille > 0 {
                self.recent.add(record.hash(), agreed, &self.optimizer);
            }
            self.changed = (at.round, training_loss(record, self.setup.me));
        }
        self.setup.losses.add_update_norm(record.hash(), update_norm);
        let is_last = is_idle || self.setup.last_round == Some(slot.round.0);
        let is_first = !self.setup.knows_progress && record.work().any(|one| one.member == self.setup.me);
        self.setup.knows_progress |= is_first;
        let progress = self.progress(record);
        let is_on_curve =
            progress.is_some_and(|progress| self.curve.is_due(progress, &self.setup.budget, self.started.elapsed()));
        // The last model may have been evaluated on the way, without a score of its answers.
        let lacks_score = is_last
            && self.setup.context.text.manifest().masked
            && self.scored.replace(at.model_root) != Some(at.model_root);
        if (is_first || is_last || is_on_curve || self.is_scheduled(slot.round.0) || self.has_turn(record))
            && (self.evaluated.replace(at.model_root) != Some(at.model_root) || lacks_score)
        {
            self.evaluate(at.model_root, is_last, None);
            if let Some(progress) = progress {
                self.curve.on_evaluated(progress);
            }
        }
        if self.setup.keeping.wants(slot.round.0) && !is_idle {
            self.aside(slot.round.0, is_last, "kept", |round, agreed| auditor::Task::Keep {
                round,
                agreed,
            });
        }
        (at.branch, at.round) = (slot.branch, slot.round.0);
        self.applied(epoch, at, has_no_work, snapshot)
    }

    /// Remembers that `agreed` is now the model `at`, and returns the answer for the node. Also writes a snapshot if
    /// `snapshot` is set. `has_no_work` says that the round had no work, like all rounds before the end of a run.
    fn applied(&mut self, epoch: u64, at: ModelVersion, has_no_work: bool, snapshot: bool) -> Result<TrainerEvent> {
        let (branch, round, model_root) = (at.branch, Round(at.round), at.model_root);
        self.at = Some(at);
        let snapshot = snapshot.then(|| self.snapshot(model_root)).transpose()?;
        // Some file systems have no hard links. The model is then saved when it is needed.
        if let Some(file) = snapshot.as_ref().filter(|_| !self.is_small() && !has_no_work)
            && link_model(&self.setup.dir, file, at).is_ok()
        {
            self.saved = Some(at);
        }
        // The peer may stop right after this answer, and then has no time to save a large model.
        if has_no_work || self.setup.last_round.is_some_and(|last| round.0 >= last) {
            self.save()?;
        }
        Ok(TrainerEvent::Applied {
            epoch,
            branch,
            round,
            model_root,
            snapshot,
        })
    }

    /// Writes a snapshot. The file's name is the model's hash (model root), as on all peers.
    fn snapshot(&mut self, model_root: Hash) -> Result<PathBuf> {
        let folder = self.setup.dir.snapshots();
        std::fs::create_dir_all(&folder)?;
        let path = folder.join(format!("{model_root}.safetensors"));
        if self.snapshot.replace(model_root) != Some(model_root) || !path.exists() {
            checkpoint::save(&path, &self.setup.context.agreed, &self.agreed)?;
        }
        Ok(path)
    }

    /// Warns once if a run with a seed has a round whose batches depend on more than that seed.
    fn warn_if_unrepeatable(&mut self, record: &Record) {
        let tokens = || record.work().map(|one| one.commit.tokens);
        let cause = if !record.requeued.is_empty() || !record.dropped.is_empty() {
            "a member has not finished its steps. If it was too slow, raise timing.train_secs"
        } else if tokens().min() != tokens().max() {
            "the members had unequal numbers of steps"
        } else {
            return;
        };
        if std::mem::take(&mut self.is_repeatable) {
            // The Python package passes on the lines with "will not repeat".
            tracing::warn!(
                "the same seed will not repeat this run: in round {}, {cause}",
                record.slot.round
            );
        }
    }

    /// Returns whether `--eval-every` asks for this round. It replaces the turns, which depend on the clock.
    fn is_scheduled(&self, round: u64) -> bool {
        self.setup.eval_every.is_some_and(|every| round.is_multiple_of(every))
    }

    /// Returns the share of the run that is done, by its tokens or by `--rounds`. `None` unless this peer draws a curve: the end
    /// must be known, the user must have named no rounds to evaluate, and the record must count this peer's work.
    fn progress(&self, record: &Record) -> Option<f64> {
        let setup = &self.setup;
        if setup.eval_every.is_some() || record.work().all(|one| one.member != setup.me) {
            return None;
        }
        let (config, chain) = (&setup.context.config, setup.status.borrow().as_ref()?.chain.clone());
        let own = |tokens: u64| tokens.saturating_sub(config.inherited_tokens()).max(1) as f64;
        let by_tokens = chain
            .typed_settings(config)
            .end_tokens
            .map(|end| own(chain.model_tokens()) / own(end));
        let by_rounds = setup
            .last_round
            .map(|last| record.slot.round.0 as f64 / last.max(1) as f64);
        by_tokens.into_iter().chain(by_rounds).reduce(f64::max)
    }

    /// Returns whether it is this peer's turn to evaluate. Every five rounds, the round's number selects some of the round's
    /// contributors, if their budget allows. A peer with a page has every turn, and a larger budget. A peer that keeps the best model for its user
    /// evaluates each of these rounds, whatever its budget.
    fn has_turn(&self, record: &Record) -> bool {
        let (round, members) = (record.slot.round.0, &record.contributions);
        if members.is_empty() || !round.is_multiple_of(EVAL_ROUNDS) {
            return false;
        }
        let (setup, running) = (&self.setup, self.started.elapsed());
        let mut selected = turn(round, members.len()).map(|at| members[at].member);
        let is_own_turn = setup.budget.allows(running) && selected.any(|member| member == setup.me);
        let is_due = is_own_turn || setup.budget.allows_for_page(running, setup.dir.path());
        (is_due && setup.eval_every.is_none()) || setup.keeping.measures()
    }

    fn evaluate(&self, root: Hash, must_happen: bool, done: Option<oneshot::Sender<()>>) {
        let (round, training) = self.changed;
        self.aside(round, must_happen, "evaluated", |round, agreed| {
            auditor::Task::Evaluate {
                of: Subject { round, root, training },
                agreed,
                must_score: must_happen || self.is_scheduled(round),
                _done: done,
            }
        });
    }

    /// Passes a request on to the auditor's thread. A peer has one request at a time, so each gets a place.
    fn measure(&mut self, Request { model, done }: Request) {
        // The user has heard of the start already.
        let start = self.at.filter(|_| self.changed.0 == 0).map(|at| Earlier {
            round: 0,
            root: at.model_root,
            snapshot: None,
        });
        match (model.or(start), self.at) {
            (Some(model), _) => self.aside(model.round, true, "evaluated", |_, _| auditor::Task::Examine {
                model,
                _done: done,
            }),
            (None, Some(at)) => {
                self.evaluated = Some(at.model_root);
                self.evaluate(at.model_root, true, Some(done));
            }
            (None, None) => {}
        }
    }

    /// Hands the model to the auditor's thread, unless too many models wait there. In that case, logs a
    /// warning, which ends with `what`: "evaluated" or "kept".
    fn aside(&self, round: u64, is_last: bool, what: &str, task: impl FnOnce(u64, Arc<Vec<f32>>) -> auditor::Task) {
        if !self.enter_backlog(is_last) {
            // The Python package passes on the lines with "takes longer than training".
            let text = format!(
                "evaluating and keeping models takes longer than training them: that of round {round} is not {what}"
            );
            // A later evaluation makes up for a skipped one, but a skipped checkpoint is lost.
            match task(round, self.agreed.clone()) {
                auditor::Task::Keep { .. } => self.setup.warnings.send(text),
                _ => tracing::warn!("{text}"),
            }
            return;
        }
        // Sending fails only while the process ends.
        let _ = self.setup.auditor.send(task(round, self.agreed.clone()));
    }

    /// Reserves a place for the model at the auditor's thread. With `--eval-every`, training waits for one, so that the curve
    /// has no gaps.
    fn enter_backlog(&self, is_last: bool) -> bool {
        let deadline = Instant::now() + BACKLOG_PATIENCE;
        while !self.setup.backlog.enter(self.agreed.len(), is_last) {
            if self.setup.eval_every.is_none() || self.setup.done.is_closed() || Instant::now() > deadline {
                return false;
            }
            std::thread::sleep(POLL);
        }
        true
    }

    fn is_small(&self) -> bool {
        4 * self.agreed.len() as u64 <= ALWAYS_SAVED
    }

    fn save_now_and_then(&mut self) -> Result<()> {
        let request = save_request(&self.setup.dir);
        let is_wanted = self.at.is_some() && request.exists();
        let is_due = self.is_small() && self.saved_at.elapsed() >= self.save_took.saturating_mul(SAVE_SHARE);
        let is_abandoned = self
            .at
            .zip(self.saved)
            .is_some_and(|(at, saved)| at.branch != saved.branch || at.round < saved.round);
        let needs_flush = is_abandoned || self.flushed_at.elapsed() >= FLUSH_INTERVAL;
        if is_wanted || self.saved.is_none() || (is_due && needs_flush) {
            self.save()?;
        } else if is_due {
            self.cache()?;
        }
        if is_wanted {
            std::fs::remove_file(request)?;
        }
        Ok(())
    }

    /// See [`cache_model`].
    fn cache(&mut self) -> Result<()> {
        let Some((at, saved)) = self
            .at
            .zip(self.saved)
            .filter(|_| self.cached.or(self.saved) != self.at)
        else {
            return Ok(());
        };
        let began = Instant::now();
        cache_model(&self.setup.dir, &self.setup.context.agreed, &self.agreed, at, saved)?;
        (self.cached, self.saved_at, self.save_took) = (Some(at), Instant::now(), began.elapsed());
        Ok(())
    }

    /// Saves the model for commands such as `generate` and `export`, unless the file has this model already.
    fn save(&mut self) -> Result<()> {
        let has_cached = self.cached.take().is_some();
        let Some(at) = self.at.filter(|at| has_cached || self.saved != Some(*at)) else {
            return Ok(());
        };
        if self.saved.is_some_and(|saved| saved.model_root == at.model_root) {
            self.saved = Some(at);
            return save_version(&self.setup.dir, at);
        }
        let began = Instant::now();
        save_model(&self.setup.dir, &self.setup.context.agreed, &self.agreed, at)?;
        self.flushed_at = Instant::now();
        (self.saved, self.saved_at, self.save_took) = (Some(at), Instant::now(), began.elapsed());
        Ok(())
    }
}

/// Returns this peer's training loss in a round, because the others may lie. If its work has not counted, returns the lower
/// median of theirs, so that one of two members cannot make a model look ruined.
fn training_loss(record: &Record, me: PeerId) -> Option<f64> {
    let mut work: Vec<_> = record.work().collect();
    work.sort_unstable_by_key(|one| one.commit.stated_loss_micros());
    let median = work.get(work.len().saturating_sub(1) / 2);
    let chosen = work.iter().find(|one| one.member == me).or(median)?;
    Some(chosen.commit.stated_loss_micros() as f64 / 1e6)
}

/// Returns the positions of the contributors that evaluate after `round`.
fn turn(round: u64, contributors: usize) -> impl Iterator<Item = usize> {
    let turns = contributors.clamp(1, MAX_TURNS);
    ((round / EVAL_ROUNDS) as usize % turns..contributors).step_by(turns)
}

fn answer(epoch: u64, result: Result<TrainerEvent>) -> TrainerEvent {
    result.unwrap_or_else(|error| TrainerEvent::Failed {
        epoch,
        reason: format!("{error:#}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_evaluates_once_in_forty_rounds_however_many_there_are() {
        let within = |rounds: u64, members| {
            let each = (5..=rounds).step_by(5).flat_map(|round| turn(round, members));
            let mut all: Vec<usize> = each.collect();
            all.sort_unstable();
            all
        };
        assert_eq!(within(15, 3), [0, 1, 2]);
        assert_eq!(within(40, 128), (0..128).collect::<Vec<_>>());
    }
}
