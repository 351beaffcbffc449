//! Takes the results of the trainer and of background tasks.

use std::sync::Arc;

use super::{Driver, TaskOutcome};
use crate::chain::slices::in_index;
use crate::node::checks::openings::AccumulatorFile;
use crate::node::context::{Next, NodeError, on_disk};
use crate::node::disk::storage::NewSnapshot;
use crate::node::model_sync::SyncOutcome;
use crate::node::trainer::{TrainedRound, TrainerEvent};
use crate::notice::Notice;
use crate::protocol::event::Event;
use crate::protocol::step::Input;
use crate::types::*;

impl Driver {
    pub(super) fn on_trainer_event(&mut self, event: TrainerEvent) -> Result<(), NodeError> {
        match event {
            TrainerEvent::Trained { branch, round, result } => match result {
                Ok(trained) => {
                    self.keep_trained(branch, round, trained);
                    Ok(())
                }
                Err(reason) => {
                    self.notice(Notice::TrainingFailed { round, reason });
                    let update = None;
                    self.handle(Event::Trained { branch, round, update })
                }
            },
            TrainerEvent::Applied {
                epoch,
                branch,
                round,
                model_root,
                snapshot,
            } => {
                if !self.sync.applied(epoch, round, model_root) {
                    return Ok(());
                }
                if let Some(file) = snapshot {
                    let snapshot = NewSnapshot {
                        branch,
                        round,
                        model_root,
                        file,
                    };
                    let next = self.storage.keep_snapshot(&self.context, snapshot);
                    self.follow(next, TaskOutcome::Snapshot)?;
                }
                self.handle(Event::Applied {
                    branch,
                    round,
                    model_root,
                })
            }
            TrainerEvent::Failed { epoch, reason } => match self.sync.is_current(epoch) {
                true => Err(NodeError::Trainer(reason)),
                false => Ok(()),
            },
            TrainerEvent::SpeedAnswered(answer) => self.handle(Event::SpeedAnswered(answer)),
            TrainerEvent::SpeedOpened { key, opening } => {
                let event = self.speed_tests.keep(self.state.chain(), key, opening);
                self.handle(event)
            }
            TrainerEvent::Audited { verdict, trace } => {
                let next = self.audits.replayed(&self.context, self.state.chain(), verdict, trace);
                self.follow([next], TaskOutcome::Audit)
            }
        }
    }

    /// Stores the result of a training task, which other peers will fetch. Only then does the protocol get the result,
    /// and send this peer's commit, the signed description of it.
    fn keep_trained(&mut self, branch: Branch, round: Round, trained: TrainedRound) {
        let accumulator = AccumulatorFile {
            root: trained.update.accumulator_after,
            branch,
            round,
            path: trained.accumulator,
        };
        self.context.net.auditors().watch(accumulator.root);
        let (context, hashes) = (&self.context, &trained.update.shards);
        // Nobody wants these shards before the commit names them, and by then they are stored.
        for (hash, shard) in hashes.iter().zip(&trained.shards) {
            context
                .spreading
                .call(|spread, _| spread.hold(round, hash, shard.len() as u64));
        }
        // The commit of a round that sums by slice lists only the index of the pieces.
        let is_sliced = trained.shards.len() > hashes.len();
        // With slices or validators, a restarted peer sends its commit again, so the shards must outlast the restart.
        let pieces = (is_sliced || self.state.chain().has_validators()).then(|| context.pieces.clone());
        if let Some(pieces) = pieces.as_ref().filter(|_| !is_sliced) {
            pieces.keep_until_decided(round, hashes.iter().copied());
        } else if let Some(pieces) = &pieces {
            let index = trained
                .shards
                .first()
                .and_then(|index| in_index(index, trained.shards.len() - 1));
            pieces.keep(round, index.into_iter().flatten().chain(hashes.iter().copied()));
        }
        let pieces = on_disk(move || pieces.map_or(Ok(()), |pieces| pieces.save()));
        let contribution = self
            .storage
            .keep_contribution(context, trained.shards, hashes, accumulator);
        let trace = self.audits.keep_trace(context, (branch, round), trained.trace);
        let update = Some(trained.update);
        self.tasks.spawn(async move {
            let stored = tokio::try_join!(contribution, trace, pieces);
            TaskOutcome::Kept(stored.map(|_| Box::new(Event::Trained { branch, round, update })))
        });
    }

    pub(super) fn on_task_outcome(&mut self, outcome: TaskOutcome) -> Result<(), NodeError> {
        match outcome {
            TaskOutcome::Kept(event) => self.handle(*event?),
            TaskOutcome::Snapshot(outcome) => {
                let next = self
                    .storage
                    .finish(&self.context, outcome, self.state.current_shards())?;
                self.follow(next, TaskOutcome::Snapshot)
            }
            TaskOutcome::Fetch((blob, round, outcome)) => match self.fetcher.finish(blob, round, outcome) {
                Some(event) => self.handle(event),
                None => Ok(()),
            },
            TaskOutcome::Sync(outcome) => {
                if let SyncOutcome::Source(_, _, source) = &outcome {
                    self.linger.lacks_model = source.is_err();
                }
                let next = self.sync.finish(&self.context, self.tip(), outcome);
                self.follow(next, TaskOutcome::Sync)
            }
            TaskOutcome::Audit(outcome) => {
                let subject = outcome.subject();
                self.step(Input::AuditMoved(subject, outcome.stage()))?;
                let (state, now) = (&self.state, self.now());
                let is_ready =
                    |member: &PeerId, slot: &Slot| state.alive(now).contains(member) && state.has_decided(member, slot);
                let next = self.audits.finish(&self.context, state.chain(), &is_ready, outcome);
                let dropped = next.iter().all(|one| matches!(one, Next::Notify(_))).then_some(subject);
                self.follow(next, TaskOutcome::Audit)?;
                dropped.map_or(Ok(()), |audit| self.step(Input::AuditDropped(audit)))
            }
            TaskOutcome::Speed((key, outcome)) => match self.speed_tests.finish(self.state.chain(), key, outcome) {
                Some(event) => self.handle(event),
                None => Ok(()),
            },
            TaskOutcome::Fork(outcome) => match self.fork_search.finish(outcome) {
                Some(event) => self.handle(event),
                None => Ok(()),
            },
            TaskOutcome::Records(from, records) => {
                let records = records.into_iter().map(Arc::new).collect();
                self.handle(Event::Records { from, records })
            }
            TaskOutcome::Job((key, outcome)) => {
                self.jobs.finish(key);
                match outcome {
                    Ok(Some(done)) => self.step(Input::Done(done))?,
                    Ok(None) => {}
                    Err(warning) => self.notice(Notice::Warning(warning)),
                }
                Ok(())
            }
            TaskOutcome::Tested(Some(result)) => self.step(Input::Tested(result)),
            TaskOutcome::Tested(None) | TaskOutcome::Nothing => Ok(()),
        }
    }
}
