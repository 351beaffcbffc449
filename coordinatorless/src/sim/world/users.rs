//! The users of a simulated run. Once a second they propose and vote as the scenario's [`Script`] says, and each peer
//! follows the stewards by the rule of a real one.

use std::collections::BTreeMap;

use super::{Item, World};
use crate::chain::ChainState;
use crate::chain::amendments::{Amendment, Ballot};
use crate::chain::branches::branch_base;
use crate::chain::charter::Restore;
use crate::config::steering::keys;
use crate::protocol::step::Input;
use crate::protocol::{Consent, OpenAmendment};
use crate::sim::script::{Planned, Script};
use crate::types::*;
use crate::wire::{Keys, Signed};

#[derive(Default)]
pub(super) struct Users {
    pub script: Script,
    pub stewards: Vec<Keys>,
    /// For each planned amendment, the version that its author has signed last.
    proposed: BTreeMap<usize, (Amendment, Signed)>,
    /// Every ballot that a peer or a steward has signed, with the time of signing.
    ballots: BTreeMap<(Hash, PeerId), (bool, Micros)>,
    /// The consent of each peer, by the peer's life.
    consents: BTreeMap<(usize, u32), Consent>,
    /// For each blob, the last amendment with which its member has trained.
    trained_with: BTreeMap<Hash, Option<Hash>>,
}

impl Users {
    pub fn new(script: Script, stewards: Vec<Keys>) -> Self {
        Self {
            script,
            stewards,
            ..Self::default()
        }
    }

    /// Whether some peers may be unable to work for long.
    pub fn hinders_work(&self) -> bool {
        self.script.diverges_in.is_some()
    }
}

/// Returns the round in which the planned amendment with this number has passed. Its reason is the number.
fn passed_in(chain: &ChainState, number: usize) -> Option<Round> {
    let charter = &chain.charter;
    let passed = charter
        .passed()
        .iter()
        .find(|one| crate::chain::amendments::without_branch(&one.reason) == number.to_string());
    passed.map(|one| one.round)
}

fn last_in_force(chain: &ChainState, round: Round) -> Option<Hash> {
    chain.charter.in_force(round).last().map(|last| last.id)
}

impl World {
    pub(super) fn steer(&mut self) {
        self.push(self.now + SECOND, Item::Steer);
        let acts = |at: &usize| !self.is_faulty(*at) && !self.peers[*at].faults.is_paused(self.now);
        let honest: Vec<usize> = (0..self.scenario.peers).filter(acts).collect();
        let running: Vec<usize> = honest.into_iter().filter(|at| self.chain(*at).is_some()).collect();
        // Stewards use the peer that is furthest ahead.
        let furthest = running
            .iter()
            .max_by_key(|at| self.chain(**at).map(|chain| chain.agreed.round));
        for (number, planned) in self.users.script.amendments.clone().iter().enumerate() {
            if let Some(at) = planned.author.or(furthest.copied()).filter(|at| running.contains(at)) {
                self.propose(at, number, planned);
            }
        }
        running.into_iter().for_each(|at| self.vote(at));
    }

    fn propose(&mut self, at: usize, number: usize, planned: &Planned) {
        let Some(chain) = self.chain(at) else { return };
        let is_in_force = |rounds: u64| {
            let before = number.checked_sub(1).and_then(|before| passed_in(chain, before));
            before.is_some_and(|round| chain.agreed.round.0 >= round.0 + rounds)
        };
        let is_due = self.now >= micros(planned.at_secs) && planned.after_rounds.is_none_or(is_in_force);
        let author = planned
            .author
            .map_or(self.users.stewards.first(), |_| Some(&self.peers[at].keys));
        let Some(author) = author.filter(|_| is_due && passed_in(chain, number).is_none()) else {
            return;
        };
        let can_pass = |(old, _): &&(Amendment, Signed)| {
            chain.check_amendment(&self.config, old).is_ok() && !self.restores_other_model(at, old)
        };
        let known = self.users.proposed.get(&number).filter(can_pass).cloned();
        let written = || {
            self.write(at, number, planned, author.id())
                .map(|new| (new.clone(), new.sign(author)))
        };
        let Some((amendment, message)) = known.or_else(written) else {
            return;
        };
        self.submit(at, &message);
        for steward in 0..planned.stewards {
            let keys = self.users.stewards[steward].clone();
            self.cast(at, &keys, amendment.id(), true);
        }
        self.users.proposed.insert(number, (amendment, message));
    }

    /// Writes an amendment by the records of peer `at`; `None` if it lacks the round to restore.
    fn write(&self, at: usize, number: usize, planned: &Planned, author: PeerId) -> Option<Amendment> {
        let mut amendment = Amendment::new(self.chain(at)?.view(&self.config), author, number.to_string());
        amendment.set = planned
            .set
            .iter()
            .map(|(key, value)| match value.clone().try_into::<Vec<usize>>() {
                Ok(peers) if key == keys::VALIDATORS => (key.clone(), self.scenario.ids(&peers).to_string()),
                _ => (key.clone(), value.to_string()),
            })
            .collect();
        if let Some(round) = planned.restore.map(Round) {
            let disk = &self.peers[at].disk;
            let root = disk.records.get(&round.next())?.record.model_root;
            let tokens = disk.states.get(&round).map_or(0, |state| state.model_tokens());
            amendment.go_back(self.chain(at)?.view(&self.config), Restore::new(round, root, 1, tokens));
        }
        Some(amendment)
    }

    /// Whether an amendment names a model that differs from the one in the records of peer `at`, such as that of a discarded
    /// branch. A real peer refuses to vote for it.
    fn restores_other_model(&self, at: usize, amendment: &Amendment) -> bool {
        amendment.restore.is_some_and(|restore| {
            let next = self.peers[at].disk.records.get(&restore.round.next());
            next.is_some_and(|next| next.record.model_root != restore.model_root)
        })
    }

    fn vote(&mut self, at: usize) {
        let peer = &self.peers[at];
        let open = peer
            .state
            .as_ref()
            .map(|state| state.open_amendments())
            .unwrap_or_default();
        let (keys, now, wait) = (peer.keys.clone(), self.now, micros(self.users.script.wait_secs));
        let stewards: Vec<PeerId> = self.users.stewards.iter().map(Keys::id).collect();
        let consent = self.users.consents.entry((at, peer.life)).or_default();
        let followed = consent.plan(now, &open, &stewards, wait);
        for one in &open {
            let number = crate::chain::amendments::without_branch(&one.amendment.reason)
                .parse()
                .unwrap_or(usize::MAX);
            let Some(planned) = self.users.script.amendments.get(number) else {
                continue;
            };
            if self.restores_other_model(at, &one.amendment) {
                continue;
            }
            if planned.no.contains(&at) {
                self.cast(at, &keys, one.id, false);
            } else if planned.yes.contains(&at) || planned.author == Some(at) {
                self.cast(at, &keys, one.id, true);
            } else if followed.get(&one.id).is_some_and(|due| *due <= now) {
                self.check_consent(at, one);
                self.cast(at, &keys, one.id, true);
            }
        }
    }

    /// Checks a peer's decision to follow the stewards against what they have really signed.
    fn check_consent(&mut self, at: usize, open: &OpenAmendment) {
        let wait = micros(self.users.script.wait_secs) * u64::from(!open.amendment.only_pauses());
        let has_agreed = |keys: &&Keys| {
            let ballot = self.users.ballots.get(&(open.id, keys.id()));
            ballot.is_some_and(|(yes, since)| *yes && since + wait <= self.now)
        };
        let agreeing = self.users.stewards.iter().filter(has_agreed).count();
        self.checker
            .check_consent(at, &open.amendment, agreeing, self.users.stewards.len());
    }

    fn cast(&mut self, at: usize, keys: &Keys, id: Hash, yes: bool) {
        let (yes, _) = *self.users.ballots.entry((id, keys.id())).or_insert((yes, self.now));
        self.submit(at, &Ballot::new(id, yes).sign(self.genesis.agreed.run, keys));
    }

    fn submit(&mut self, at: usize, message: &Signed) {
        self.input(at, Input::Submitted(message));
    }

    /// Hands an input of its user to a peer, if that runs.
    pub(super) fn input(&mut self, at: usize, input: Input<'_>) {
        let peer = &mut self.peers[at];
        let now = peer.clock.read(peer.faults.local(self.now));
        let outputs = peer.state.as_mut().map(|state| state.step(now, input));
        self.carry_out(at, outputs.unwrap_or_default());
    }

    /// Whether a peer's training of this round ends in NaN.
    pub(super) fn diverges(&self, at: usize, round: Round) -> bool {
        let is_restored = |chain: &ChainState| chain.charter.passed().iter().any(|one| one.restore.is_some());
        self.users.script.diverges_in.is_some_and(|from| round.0 >= from)
            && !self.users.script.spared.contains(&at)
            && !self.chain(at).is_some_and(is_restored)
    }

    /// Notes the settings with which a peer has made a contribution.
    pub(super) fn note_settings(&mut self, at: usize, blob: Hash) {
        if let Some(chain) = self.chain(at).filter(|_| !self.users.script.amendments.is_empty()) {
            let last = chain.charter.passed().last().map(|last| last.id);
            self.users.trained_with.insert(blob, last);
        }
    }

    /// Checks the settings with which an auditor replays a contribution.
    pub(super) fn check_settings(&mut self, at: usize, commit: &Commit) {
        let chain = self.chain(at).filter(|chain| chain.agreed.branch == commit.slot.branch);
        if let Some((chain, trained)) = chain.zip(self.users.trained_with.get(&commit.blob)) {
            let (trained, audited) = (*trained, last_in_force(chain, commit.slot.round));
            self.checker
                .check_audit_settings(at, commit.slot.round, trained, audited);
        }
    }

    /// Checks a record that a peer is about to store, if it passes an amendment or follows a rollback.
    pub(super) fn check_amended(&mut self, at: usize, decided: &CertifiedRecord, after: &ChainState) {
        let (record, disk) = (&decided.record, &self.peers[at].disk);
        let previous = record.slot.round.previous();
        let restore = disk.records.get(&previous).and_then(|last| last.record.restore());
        if let Some(amendment) = record.amendment() {
            let before = disk.states.get(&previous).map_or(&self.genesis, |state| state);
            let Ok(before) = branch_base(before, &self.config, decided, self.scenario.scheme()) else {
                return;
            };
            let says_yes = |id: &PeerId| matches!(self.users.ballots.get(&(amendment.id(), *id)), Some((true, _)));
            self.checker.check_weight(at, &self.config, &before, says_yes);
            self.checker.check_points_stay(at, &before, record, after);
        }
        if let Some(restore) = restore {
            let (root, zero) = (self.model(at, restore.round), self.config.verification.accumulator_zero);
            self.checker.check_restored(at, record, root, zero);
        }
    }

    /// Returns the number of a planned amendment that a peer lacks although it must pass, or has although it must not.
    pub(super) fn unexpected_amendment(&self, at: usize) -> Option<usize> {
        let (chain, mut planned) = (self.chain(at)?, self.users.script.amendments.iter().enumerate());
        planned.position(|(number, one)| passed_in(chain, number).is_some() == one.fails)
    }
}
