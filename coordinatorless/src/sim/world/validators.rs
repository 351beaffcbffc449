//! A run with validators: the openings that they hold, and the pay that they promise (R43, R47).

use super::World;
use crate::chain::ChainState;
use crate::chain::audits::AuditTask;
use crate::chain::ledger::Account;
use crate::chain::trace_proof::{self, OpeningWindow};
use crate::protocol::AuditStage;
use crate::protocol::event::Event;
use crate::protocol::step::Input;
use crate::sim::adversary::audits::honest_finding;
use crate::sim::fault::FaultKind;
use crate::types::*;

impl World {
    /// Lets a validator ask the member and the other validators for an opening, and replay the round if it is drawn.
    pub(super) fn fetch_opening(&mut self, at: usize, task: AuditTask, window: OpeningWindow) {
        let (commit, member) = (&task.contribution.commit, task.contribution.member);
        let authors: Vec<usize> = self.processes(&member).collect();
        for of in &authors {
            self.liars.on_opening_request(*of, commit, window.end);
        }
        let answers = |of: usize| {
            self.partition[of] == self.partition[at] && self.peers[of].state.is_some() && !self.liars.is_offline(of)
        };
        let holds =
            |of: usize| self.peers[of].disk.openings.contains(&commit.blob) && (of == at || !self.liars.has(of));
        let is_passed_on = (0..self.peers.len()).any(|of| holds(of) && answers(of));
        let is_online = authors.into_iter().any(answers);
        let is_shown = is_online && honest_finding(commit) != Finding::NotOpened;
        let subject = (commit.slot, member, task.draw);
        if is_passed_on || (is_shown && self.fetches_pieces(at, &task.contribution)) {
            self.peers[at].disk.openings.insert(commit.blob);
            self.move_audit(at, subject, AuditStage::Replaying);
            match task.only_opens() {
                true => self.drop_audit(at, subject),
                false => self.replay(at, task),
            }
        } else if self.chain(at).is_some_and(|chain| chain.agreed.round >= window.end) {
            self.event(at, self.peers[at].life, Event::Audited(trace_proof::not_opened(&task)));
        } else {
            let stage = if is_online && !is_shown {
                AuditStage::Refused
            } else {
                AuditStage::Asking
            };
            self.move_audit(at, subject, stage);
            self.request_opening_in(SECOND, at, task, window);
        }
    }

    pub(super) fn move_audit(&mut self, at: usize, subject: (Slot, PeerId, u8), stage: AuditStage) {
        if self.genesis.has_validators() {
            self.give(at, Input::AuditMoved(subject, stage));
        }
    }

    /// Tells a validator that an audit has ended without a verdict. Its training waits for that.
    pub(super) fn drop_audit(&mut self, at: usize, subject: (Slot, PeerId, u8)) {
        if self.genesis.has_validators() {
            self.give(at, Input::AuditDropped(subject));
        }
    }

    /// Names an honest member that lacks points. A fault may cost a round that could not be opened, and unclear audits their penalty.
    pub(super) fn lacking_pay(&self, chain: &ChainState) -> Option<String> {
        let is_calm = self.unclear.is_none() && self.scenario.faults.iter().all(|fault| fault.kind == FaultKind::Join);
        let has_ended = chain.has_ended(&self.config);
        let missing = |one: &Account| {
            one.slashed + u128::from(is_calm) * one.unpaid + u128::from(has_ended) * one.provisional_points()
        };
        let honest = self.index.iter().filter(|(_, at)| !self.is_faulty(**at));
        let account = honest
            .filter_map(|(id, _)| chain.ledger.get(id))
            .find(|one| missing(one) > 0)?;
        Some(format!("{} lacks {} of its points", account.id, missing(account)))
    }

    /// Names a liar that has final points, although it has neither trained nor audited.
    pub(super) fn pay_for_inventions(&self, chain: &ChainState) -> Option<String> {
        let inventors = self.index.iter().filter(|(_, at)| self.liars.invents_work(**at));
        let account = inventors
            .filter_map(|(id, _)| chain.ledger.get(id))
            .find(|one| one.vested > 0 && one.audits == 0)?;
        Some(format!("{} has {} final points", account.id, account.vested))
    }
}
