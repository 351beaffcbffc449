//! Carries out the effects of a simulated peer, as [`crate::node`] does for a real one.

use std::sync::Arc;

use super::{Item, World};
use crate::chain::sums::sum_audits::DOUBLED;
use crate::notice::Notice;
use crate::protocol::event::Effect;
use crate::protocol::step::Outputs;
use crate::types::*;

impl World {
    pub(super) fn carry_out(
        &mut self,
        peer: usize,
        Outputs {
            heard,
            effects,
            jobs,
            tests,
        }: Outputs,
    ) {
        self.note_request(peer, heard);
        self.peers[peer].faults.disk_delay = 0;
        for effect in effects {
            if matches!(effect, Effect::Persist(_)) && self.loses_power(peer) {
                return;
            }
            self.effect(peer, effect);
        }
        self.start_jobs(peer, jobs);
        tests.into_iter().for_each(|task| self.start_test(peer, task));
    }

    pub(super) fn effect(&mut self, at: usize, effect: Effect) {
        let life = self.peers[at].life;
        match effect {
            Effect::Persist(entry) => {
                let peer = &mut self.peers[at];
                peer.disk.wal.push(entry);
                peer.disk.wal_lost = false;
                peer.faults.disk_delay += peer.faults.write_time;
            }
            Effect::ClearWal => {
                self.peers[at].disk.wal.clear();
                self.peers[at].disk.wal_lost = false;
                self.checker.on_log_cleared(at);
            }
            Effect::Store { decided, state, .. } => {
                let round = decided.record.slot.round;
                self.check_holders(at, &decided);
                self.check_counted_soon(at, &decided);
                self.check_liars_weight(at, round, &state.voters());
                self.check_sums(at, &decided, &state);
                self.checker.check_record(at, &decided);
                let stored = self.peers[at].disk.states.get(&round);
                let replaces = stored.is_some_and(|old| old.agreed.record != state.agreed.record);
                self.checker.check_history(at, &self.config, &state, replaces);
                self.check_amended(at, &decided, &state);
                self.check_accepted(at, &state);
                if let Some(before) = self.peers[at].disk.states.get(&round.previous()) {
                    self.checker
                        .check_ending(at, &self.config, before, &decided.record, &state);
                }
                let (slot, view) = (decided.record.slot, decided.certificate.slot.view);
                let (counted, changes) = (decided.record.contributions.len(), decided.record.changes.len());
                tracing::debug!(secs = self.now as f64 / 1e6, peer = at, branch = slot.branch, round = %slot.round, view, counted, changes, "decided");
                let line = [
                    &(at as u64).to_le_bytes()[..],
                    &self.now.to_le_bytes(),
                    &decided.record.hash().0,
                ]
                .concat();
                self.digest.update(&line);
                let config = self.config.clone();
                self.spread(at, |spread, now| {
                    spread.follow(&config, &state);
                    spread.on_decided(now, &decided.record);
                });
                let disk = &mut self.peers[at].disk;
                disk.records.insert(round, decided);
                disk.states.insert(round, state);
            }
            Effect::Broadcast(message) => {
                self.check_sent(at, &message);
                let message = Arc::new(message);
                let frame = self.frame(at, &message);
                let members: Vec<usize> = self.receivers(at);
                members
                    .into_iter()
                    .for_each(|to| self.send(at, to, message.clone(), frame));
            }
            Effect::Multicast { to, message } => {
                self.check_sent(at, &message);
                let message = Arc::new(message);
                let frame = self.frame(at, &message);
                for to in to
                    .iter()
                    .filter_map(|id| self.index.get(id).copied())
                    .collect::<Vec<_>>()
                {
                    self.send(at, to, message.clone(), frame);
                }
            }
            Effect::Send(to, message) => {
                self.check_sent(at, &message);
                let frame = self.frame(at, &message);
                if let Some(to) = self.index.get(&to).copied() {
                    self.send(at, to, Arc::new(message), frame);
                }
            }
            Effect::SetTimer(timer, when) => {
                self.order += 1;
                let generation = self.order;
                self.peers[at].timers.insert(timer, (generation, when));
                let when = self.global(at, when).max(self.now + 1);
                self.push(
                    when,
                    Item::Timer {
                        peer: at,
                        life,
                        timer,
                        generation,
                    },
                );
            }
            Effect::CancelTimer(timer) => drop(self.peers[at].timers.remove(&timer)),
            Effect::Train(task) => self.train(at, task),
            Effect::StopTraining(round) => {
                self.peers[at].training.take_if(|task| task.round <= round);
            }
            Effect::FinishTraining => self.finish_training(at),
            Effect::Fetch {
                member,
                commit,
                providers,
            } => {
                if !self.gather(at, member, &commit, &providers) {
                    self.fetch(at, &commit, &providers);
                }
            }
            Effect::Apply(decided) => {
                self.peers[at].applying.push(decided);
                self.apply(at);
            }
            Effect::Rollback { round, .. } => self.rollback(at, round),
            Effect::Resync { round, model_root, .. } => {
                self.checker.on_warning(at, round, &format!("resync to {model_root}"));
            }
            Effect::Audit(task) => self.audit(at, task),
            Effect::Speed(task) => self.run_speed_test(at, task),
            Effect::OpenSpeed(test) => self.open_speed(at, &test),
            Effect::CheckSpeed(check) => self.check_opening(at, *check),
            Effect::AskRecords { peer, from } => {
                if let Some(peer) = self.index.get(&peer).copied().map(|peer| self.receiving_process(peer)) {
                    self.hash_message(at, peer, &Hash::of(&from.0.to_le_bytes()));
                    if let Some(delay) = self.delay(at, peer) {
                        self.push(self.now + delay, Item::AskRecords { peer, asker: at, from });
                    }
                }
            }
            Effect::FindFork { from, records } => self.find_fork(at, from, records),
            Effect::Members(_) => {
                let (config, state) = (self.config.clone(), self.peers[at].state.as_ref());
                if let Some(chain) = state.map(|state| state.chain().clone()) {
                    self.spread(at, |spread, _| spread.follow(&config, &chain));
                }
            }
            Effect::Notice(notice) => self.notice(at, notice),
        }
    }

    pub(super) fn notice(&mut self, at: usize, notice: Notice) {
        self.count_notice(at, &notice);
        tracing::debug!(secs = self.now as f64 / 1e6, peer = at, ?notice, "notices");
        match notice {
            Notice::Advanced {
                agree,
                round,
                model_root,
                ..
            } => {
                self.agreement_times.push(agree);
                self.digest
                    .update(&[&round.0.to_le_bytes()[..], &model_root.0].concat());
            }
            Notice::DoubleVote { member, round } => match self.index.get(&member) {
                Some(double) if self.is_faulty(*double) => {}
                _ => self.checker.on_slashed(at, round, member),
            },
            Notice::Rejected {
                from, kind: DOUBLED, ..
            } if self.index.get(&from).is_some_and(|of| !self.is_faulty(*of)) => {
                self.checker.on_slashed(at, Round(0), from);
            }
            Notice::Slashed { member, round, .. } => match self.index.get(&member) {
                // A liar may report anything about another liar.
                Some(liar) if self.liars.has(*liar) && self.liars.has(at) => {}
                Some(liar) if self.liars.has(*liar) => {
                    let at = self.peers[at].state.as_ref().map(|state| state.chain().agreed.round);
                    self.slashed.entry(*liar).or_insert(at.unwrap_or(round));
                }
                Some(double) if self.is_faulty(*double) => {}
                _ => self.checker.on_banned(at, round, member),
            },
            Notice::Speed {
                member,
                requested_in: asked,
                proven: Some(shown),
            } => self.check_agreed_speed(at, member, asked, shown),
            Notice::Warning(warning) => {
                let round = self.peers[at]
                    .state
                    .as_ref()
                    .map_or(Round(0), |state| state.chain().agreed.round);
                self.checker.on_warning(at, round, &warning);
            }
            _ => {}
        }
    }
}
