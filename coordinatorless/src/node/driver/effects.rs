//! Carries out the effects of the protocol.

use std::time::Duration;

use bytes::Bytes;

use super::{Driver, TaskOutcome};
use crate::chain::journal;
use crate::net::{Request, Response};
use crate::node::context::{Context, NodeError};
use crate::node::disk::matches;
use crate::node::trainer::TrainerCommand;
use crate::protocol::event::Effect;
use crate::protocol::history_window;
use crate::types::*;
use crate::wire::Signed;

/// How long a peer may take to send records.
const RECORDS_DEADLINE: Duration = Duration::from_secs(10);

/// Maximum number of records in one request to a peer.
const MAX_RECORDS: u32 = 256;

impl Driver {
    /// Carries out one effect. The documentation of [`Effect`] describes each of them.
    pub(super) fn effect(&mut self, effect: Effect) -> Result<(), NodeError> {
        match effect {
            // The calls for these three effects return only when the bytes are on disk. So this peer sends the messages
            // of later effects only after that.
            Effect::Persist(entry) => self.context.store.wal_append(&entry)?,
            Effect::ClearWal => self.context.store.wal_clear()?,
            Effect::Store {
                decided,
                state,
                before,
                notices,
            } => {
                let Context { config, store, .. } = &self.context;
                let entry = journal::entry(&config.run, &before, &decided.record, &state, &notices);
                let (records, window) = (std::slice::from_ref(&*decided), history_window(&config.run));
                store.put_with_entries(records, &[entry], &state.to_bytes(), window)?;
                self.storage.stored(&decided);
                self.context.pieces.forget(decided.record.slot.round);
                self.context.steering.charters().note(&state);
                self.context.spreading.call(|spread, now| {
                    spread.follow(&self.context.config.run, &state);
                    spread.on_decided(now, &decided.record);
                });
            }
            Effect::Broadcast(message) => self.context.net.broadcast(self.link_frame(&message)),
            Effect::Multicast { to, message } => {
                let frame = self.link_frame(&message);
                to.iter().for_each(|id| self.context.net.send(*id, frame.clone()));
            }
            Effect::Send(to, message) => self.context.net.send(to, self.link_frame(&message)),
            Effect::SetTimer(timer, at) => drop(self.timers.insert(timer, at)),
            Effect::CancelTimer(timer) => drop(self.timers.remove(&timer)),
            Effect::Train(task) => {
                self.trainer.stop.up_to(self.training.0);
                self.training = (self.training.0 + 1, task.round);
                self.give(TrainerCommand::Train {
                    id: self.training.0,
                    deadline: self.deadline(task.until),
                    task,
                })?;
            }
            Effect::StopTraining(round) if self.training.1 <= round => self.trainer.stop.up_to(self.training.0),
            Effect::StopTraining(_) => {}
            Effect::FinishTraining => self.trainer.stop.finish_up_to(self.training.0),
            Effect::Fetch {
                member,
                commit,
                providers,
            } => {
                let next = self.fetcher.fetch(&self.context, member, commit, providers);
                self.follow(next, TaskOutcome::Fetch)?;
            }
            Effect::Apply(decided) => {
                self.fetcher.decided(decided.record.slot.round);
                self.sync.apply(&self.context, decided);
            }
            Effect::Rollback { branch, round } => {
                matches::roll_back(&self.context.store, round)?;
                self.context.store.truncate_above(round)?;
                self.sync.invalidate();
                let next = self.sync.restart(&self.context, (branch, round));
                self.follow([next], TaskOutcome::Sync)?;
            }
            Effect::Resync { round, .. } => {
                let next = self.sync.reload(&self.context, (self.tip().0, round));
                self.follow([next], TaskOutcome::Sync)?;
            }
            Effect::Audit(task) => {
                let next = self.audits.begin(&self.context, self.state.chain(), task);
                self.follow([next], TaskOutcome::Audit)?;
            }
            Effect::Speed(_) | Effect::OpenSpeed(_) if self.state.is_server() => {}
            Effect::Speed(task) => self.give(TrainerCommand::Speed {
                deadline: self.deadline(task.until),
                task,
            })?,
            Effect::OpenSpeed(test) => self.give(TrainerCommand::OpenSpeed(test))?,
            Effect::CheckSpeed(task) => {
                let next = self.speed_tests.check(&self.context, self.state.chain(), *task);
                self.follow(next, TaskOutcome::Speed)?;
            }
            Effect::AskRecords { peer, from } => self.request_records(peer, from),
            Effect::FindFork { from, records } => {
                let next = self.fork_search.begin(&self.context, self.state.chain(), from, records);
                self.follow(next, TaskOutcome::Fork)?;
            }
            Effect::Members(members) => {
                self.context.members = members;
                let (config, chain) = (&self.context.config.run, self.state.chain());
                self.context.spreading.call(|spread, _| spread.follow(config, chain));
                self.keep_connections();
            }
            Effect::Notice(notice) => self.notice(notice),
        }
        Ok(())
    }

    fn link_frame(&self, message: &Signed) -> Bytes {
        let run = self.state.chain().agreed.run;
        message.to_link(self.context.keys.id(), run).into()
    }

    fn request_records(&mut self, peer: PeerId, from: Round) {
        if self.is_large() && from == self.tip().1.next() && !self.catch_up.may_ask(from, self.now()) {
            return; // the protocol will ask again
        }
        let net = self.context.net.clone();
        let request = Request::Records { from, max: MAX_RECORDS };
        let place = match self.state.chain().is_active(&peer) {
            true => None,
            false => match self.asked_strangers.clone().try_acquire_owned() {
                Ok(place) => Some(place),
                // Enough strangers are being asked. The protocol will ask again.
                Err(_) => return,
            },
        };
        self.tasks.spawn(async move {
            let _place = place;
            match net.request(peer, request, RECORDS_DEADLINE).await {
                Ok(Response::Records(records)) => TaskOutcome::Records(peer, records),
                _ => TaskOutcome::Nothing,
            }
        });
    }
}
