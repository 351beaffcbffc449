//! The queue for the places of an open run (R38).
//!
//! An applicant with a result enters the queue behind those of earlier tests. Within one test, more work comes first. Each record
//! gives its free places to the first keys in the queue, without a further request. If such a key has gone, it is evicted like any
//! absent member, and the next one follows.
//!
//! A key stays in the queue only by taking every test, so the keys of one machine share that machine's work there too. The queue is
//! bounded, because it has only the keys with a result in the last test, and the members that were evicted for lack of one.
//!
//! One exception breaks the order: an applicant displaces a newcomer that has shown at most half its work in the same test. Otherwise one
//! card could take all places with many keys. Other members keep their places while they deliver. Their recent work says little about their
//! machines, because the validators' audits limit it.

use std::cmp::Reverse;

use super::Strangers;
use super::places::{SignedApplication, check_welcome};
use crate::chain::outcome::Outcome;
use crate::chain::view::RunView;
use crate::types::*;

/// An applicant displaces a newcomer with so many times its work. A smaller factor would let the test's error swap equal machines.
const DISPLACING: u64 = 2;

impl Strangers {
    /// The number of applicants that wait for a place.
    pub fn queue_length(&self) -> usize {
        self.queue.len()
    }

    /// A key's place in the queue. The next key to be admitted has place 1.
    pub fn place_in_queue(&self, id: &PeerId) -> Option<usize> {
        Some(1 + self.queue.iter().position(|(waiting, _)| waiting == id)?)
    }

    /// The keys in the queue, the next one first.
    pub fn waiting(&self) -> impl Iterator<Item = PeerId> {
        self.queue.iter().map(|(id, _)| *id)
    }

    /// Whether a member could return only through the queue if it gave up its place now.
    pub fn holds_scarce_place(&self, run: RunView<'_>, id: &PeerId) -> bool {
        let is_full = !self.queue.is_empty() || run.free_seats() == 0;
        is_full && run.is_open() && !run.is_trained() && run.members.is_active(id) && run.members.is_stranger(id)
    }

    /// Whether a stranger can get a place only through the queue.
    pub(super) fn must_queue(&self, run: RunView<'_>, id: &PeerId) -> bool {
        !run.members.is_active(id) && (!self.queue.is_empty() || run.free_seats() == 0)
    }

    /// Drops the keys that have no result after a test, and appends the new applicants. Leaves out the keys whose membership
    /// the record `changes` in another way.
    pub(in crate::chain) fn enqueue(
        &mut self,
        run: RunView<'_>,
        results: &[SignedApplication],
        changes: impl Fn(&PeerId) -> bool,
    ) {
        self.queue
            .retain(|(id, _)| results.iter().any(|one| one.applicant == *id));
        let mut ranked = Vec::from_iter(results);
        ranked.sort_by_key(|one| one.rank());
        for one in ranked {
            let (id, join) = (one.applicant, one.application.join.clone());
            match self.queue.iter_mut().find(|(waiting, _)| *waiting == id) {
                Some((_, known)) => *known = join,
                None if run.members.is_active(&id) || changes(&id) => {}
                None => self.queue.push((id, join)),
            }
        }
    }

    /// Puts these members ahead of all waiting applicants, if there are any. They lose their places only for lack of a result, which
    /// a restart or a pause can cause.
    pub(in crate::chain) fn put_first(&mut self, run: RunView<'_>, untested: &[PeerId]) {
        let entry = |id: &PeerId| {
            let (member, account) = (run.members.get(id)?, run.ledger.get(id)?);
            let join = Join {
                slot: run.agreed.next_slot(),
                vrf_key: member.vrf_key,
                signer: account.signer,
                payout_address: account.address.clone(),
                guest: None,
            };
            Some((*id, join))
        };
        if !self.queue.is_empty() {
            self.queue.splice(..0, untested.iter().filter_map(entry));
        }
    }

    /// Gives the free places to the first keys in the queue. `results` are those of the test that this record ends, if any.
    pub(in crate::chain) fn admit_queued(&mut self, run: RunView<'_>, results: &[SignedApplication]) -> Vec<Outcome> {
        self.queue
            .retain(|(id, join)| !run.members.is_active(id) && check_welcome(run, join, id).is_ok());
        if run.is_idle() {
            return Vec::new();
        }
        let is_newcomer =
            |one: &&SignedApplication| run.members.is_active(&one.applicant) && !run.votes.is_voter(&one.applicant);
        let mut newcomers = Vec::from_iter(results.iter().filter(is_newcomer));
        let mut outcomes = Vec::from_iter(newcomers.iter().map(|one| self.measured(run, one.applicant)));
        newcomers.sort_by_key(|one| Reverse((self.tested.of(&one.applicant), one.applicant)));

        let (mut free, mut displaced) = (run.free_seats(), Vec::new());
        for (id, join) in std::mem::take(&mut self.queue) {
            let tokens = self.tested.of(&id);
            let is_outdone = |one: &mut &SignedApplication| self.tested.of(&one.applicant) <= tokens / DISPLACING;
            if free == 0
                && let Some(outdone) = newcomers.pop_if(is_outdone)
            {
                outcomes.push(Outcome::Evicted(outdone.applicant));
                displaced.push((outdone.applicant, outdone.application.join.clone()));
                free = 1;
            }
            // A key whose result has expired asks for a test.
            if free == 0 || tokens == 0 {
                self.queue.push((id, join));
                continue;
            }
            free -= 1;
            outcomes.extend([Outcome::Admitted(id, join), self.measured(run, id)]);
        }
        self.queue.extend(displaced);
        outcomes
    }

    /// The speed that a key's last test has shown.
    fn measured(&self, run: RunView<'_>, member: PeerId) -> Outcome {
        let operations = u128::from(self.tested.of(&member)) * u128::from(run.config.rewards.flops_per_token);
        let window = u128::from(micros(run.settings().timing.train_secs).max(1));
        let speed = u64::try_from(operations / window).unwrap_or(u64::MAX);
        Outcome::Measured { member, speed }
    }
}
