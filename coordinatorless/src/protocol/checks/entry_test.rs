//! The entry test of an open run, as this peer sees it (R38): its own application, and the checks of the others' proofs.
//!
//! A check takes a core for a moment, and anybody can send a false proof. So a voter checks one proof at a time outside the
//! event loop, and members' proofs first. Each key gets one check in a test, and few proofs wait. A flood of false ones can
//! delay other applicants until the next test, but not the round.

use crate::chain::open::places;
use std::collections::{BTreeMap, BTreeSet};

use crate::chain::lottery::Proof;
use crate::chain::members::MAX_MEMBERS;
use crate::chain::open::places::{Application, MAX_APPLICATIONS, SignedApplication};
use crate::protocol::context::{Context, Outbox};
use crate::protocol::step::{TestResult, TestTask};
use crate::types::*;

/// An applicant stops computing this long before the round's deadline at the latest. It learns of a record later than the
/// members do, and the voters need time for their checks.
const DELIVERY: Micros = 3 * SECOND;
/// The number of keys whose proofs this peer remembers as false.
const MAX_REFUSED: usize = 256;

/// The entry test in progress. All parts are empty in other rounds.
#[derive(Default)]
pub(in crate::protocol) struct EntryTest {
    /// `None` unless the round in progress is a test.
    challenge: Option<[u8; 32]>,
    own: Option<SignedApplication>,
    /// Applications that wait for their check, in the order of arrival, each with the peer that delivered it.
    waiting: Vec<(PeerId, SignedApplication)>,
    /// The key whose proof is being checked, and the peer that delivered it.
    checking: Option<(PeerId, PeerId)>,
    /// The applications with true proofs, for this peer's own proposal.
    accepted: BTreeMap<PeerId, SignedApplication>,
    /// The results for the further proofs that proposals contain.
    of_proposals: Vec<(PeerId, Proof, bool)>,
    /// The peers that have signed or delivered a false proof.
    refused: BTreeSet<PeerId>,
}

impl EntryTest {
    /// Begins a round. If it is a test that this peer must take, orders the computation.
    pub fn start_round(&mut self, ctx: &Context, wants_place: impl FnOnce() -> bool, out: &mut Outbox) {
        *self = Self::default();
        if !ctx.chain.strangers.is_test(ctx.view()) {
            return;
        }
        let challenge = *self.challenge.insert(ctx.chain.agreed.challenge());
        if !ctx.is_server && ctx.chain.strangers.needs_test(ctx.view(), &ctx.me()) && wants_place() {
            let train = micros(ctx.settings.timing.train_secs);
            let time = micros(ctx.settings.timing.collect_secs).saturating_sub(DELIVERY);
            out.order_test(TestTask::Play {
                round: ctx.height().1,
                challenge,
                until: ctx.now + time.clamp(train / 2, train),
            });
        }
    }

    /// Whether the round in progress is a test.
    pub fn is_running(&self) -> bool {
        self.challenge.is_some()
    }

    /// Takes the result of a task. `join` is this peer's request to join. Returns whether the result was still wanted.
    pub fn on_result(&mut self, ctx: &Context, result: TestResult, join: Option<Join>, out: &mut Outbox) -> bool {
        match result {
            TestResult::Played(challenge, proof) if self.challenge == Some(challenge) => {
                join.into_iter().for_each(|join| self.apply(ctx, join, proof, out));
            }
            // A new branch keeps the challenge, but needs new applications.
            TestResult::Checked(challenge, one, holds)
                if self.challenge == Some(challenge) && one.application.join.slot == ctx.slot() =>
            {
                self.on_checked(ctx, *one, holds, out);
            }
            _ => return false,
        }
        true
    }

    fn apply(&mut self, ctx: &Context, join: Join, proof: Option<Proof>, out: &mut Outbox) {
        let batch = ctx.view().batch_tokens();
        let Some(proof) = proof.filter(|proof| places::worth(ctx.view(), proof) >= batch) else {
            return out.warn(
                "this computer did less work in the entry test than one batch needs, so the run gives it no place. It tries again in the next test; close other programs, or use a faster device"
                    .to_owned(),
            );
        };
        let join = Join {
            slot: ctx.slot(),
            ..join
        };
        let application = Application { join, proof };
        let own = SignedApplication {
            applicant: ctx.me(),
            signature: ctx.sign_and_send(application.body(), out).signature,
            application,
        };
        if ctx
            .chain
            .strangers
            .check_application(ctx.view(), &own, ctx.scheme)
            .is_ok()
        {
            self.accepted.insert(ctx.me(), own.clone());
        }
        self.own = Some(own);
    }

    /// Sends this peer's application again.
    pub fn repeat(&self, ctx: &Context, out: &mut Outbox) {
        if let Some(own) = &self.own {
            ctx.remind_proposers(own.message(), out);
        }
    }

    /// Queues an application for its check, if this peer votes. Only its signer and voters may deliver it, so that each false
    /// proof costs a connection.
    pub fn on_application(&mut self, ctx: &Context, from: PeerId, one: SignedApplication) {
        let id = one.applicant;
        let is_known = self.accepted.contains_key(&id)
            || self.checking.is_some_and(|(key, _)| key == id)
            || self.waiting.iter().any(|(_, other)| other.applicant == id);
        let may_deliver = (from == id || ctx.voters.weight_of(&from) > 0) && !self.refused.contains(&from);
        let has_room = self.waiting.len() < MAX_APPLICATIONS + if ctx.is_member(&id) { MAX_MEMBERS } else { 0 };
        let is_wanted = self.is_running() && ctx.voters.weight_of(&ctx.me()) > 0 && !self.refused.contains(&id);
        // Liars could otherwise delay the round, and compute for longer than the others.
        let is_in_time = ctx.now <= ctx.round_began + 2 * micros(ctx.settings.timing.collect_secs);
        // The applicant may be a record behind or ahead, so an invalid application is no offence.
        if is_wanted
            && is_in_time
            && may_deliver
            && has_room
            && !is_known
            && ctx
                .chain
                .strangers
                .check_application(ctx.view(), &one, ctx.scheme)
                .is_ok()
        {
            self.waiting.push((from, one));
        }
    }

    /// Orders the next check, unless one is running. `proposed` has the applications of each proposal that waits for this peer's vote.
    pub fn check_next<'a>(
        &mut self,
        ctx: &Context,
        proposed: impl Iterator<Item = &'a [SignedApplication]>,
        out: &mut Outbox,
    ) {
        let Some(challenge) = self
            .challenge
            .filter(|_| self.checking.is_none() && ctx.voters.weight_of(&ctx.me()) > 0)
        else {
            return;
        };
        let mut proposed = proposed.filter(|all| all.iter().all(|one| self.result(one) != Some(false)));
        let named = proposed.find_map(|all| all.iter().find(|one| self.result(one).is_none()));
        let next = named.map(|one| (ctx.me(), one.clone())).or_else(|| {
            let rank =
                |(from, one): &(PeerId, SignedApplication)| (!ctx.is_member(&one.applicant), *from == one.applicant);
            let first = (0..self.waiting.len()).min_by_key(|at| rank(&self.waiting[*at]))?;
            Some(self.waiting.remove(first))
        });
        if let Some((from, one)) = next {
            self.checking = Some((one.applicant, from));
            out.order_test(TestTask::Check(challenge, Box::new(one)));
        }
    }

    fn on_checked(&mut self, ctx: &Context, one: SignedApplication, holds: bool, out: &mut Outbox) {
        let Some((id, from)) = self.checking.take() else { return };
        if from == ctx.me() {
            self.of_proposals.push((id, one.application.proof, holds));
        } else if holds {
            ctx.relay(one.message(), out);
            self.accepted.insert(id, one);
            self.drop_least();
        } else {
            out.reject(id, "application", "its proof of work is false");
            self.waiting.retain(|(other, _)| *other != from);
            for peer in [id, from] {
                if self.refused.len() < MAX_REFUSED || ctx.is_member(&peer) {
                    self.refused.insert(peer);
                }
            }
        }
    }

    /// Keeps as many applications as a record has room for: those with the most work.
    fn drop_least(&mut self) {
        if self.accepted.len() > MAX_APPLICATIONS
            && let Some(least) = self
                .accepted
                .values()
                .max_by_key(|one| one.rank())
                .map(|one| one.applicant)
        {
            self.accepted.remove(&least);
        }
    }

    /// Whether an application's proof is true; `None` if this peer has not checked it.
    fn result(&self, one: &SignedApplication) -> Option<bool> {
        let (id, proof) = (one.applicant, &one.application.proof);
        let is_accepted = self
            .accepted
            .get(&id)
            .is_some_and(|known| known.application.proof == *proof);
        let mut named = self.of_proposals.iter();
        is_accepted.then_some(true).or_else(|| {
            named
                .find(|known| known.0 == id && known.1 == *proof)
                .map(|known| known.2)
        })
    }

    /// Whether this peer may vote for a record with these applications. A peer without a vote checks none.
    pub fn confirms(&self, ctx: &Context, all: &[SignedApplication]) -> bool {
        all.iter().all(|one| self.result(one) == Some(true)) || ctx.voters.weight_of(&ctx.me()) == 0
    }

    /// The results for this peer's proposal; `None` unless the applicants have had their time.
    pub fn results(&self, ctx: &Context) -> Option<Vec<SignedApplication>> {
        let is_over = ctx.now >= ctx.round_began + micros(ctx.settings.timing.train_secs);
        (self.is_running() && is_over).then(|| self.accepted.values().cloned().collect())
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.waiting.len() + self.accepted.len() + self.of_proposals.len() + self.refused.len()
    }
}
