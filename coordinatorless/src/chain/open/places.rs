//! The entry test of an open run, and the places that it gives (R38).
//!
//! A test is a round that the `schedule` names. All applicants and newcomers spend it on the [`lottery`](crate::chain::checks::lottery),
//! while the other members train. Its numbers follow from the last record, and only the next record takes results, so nobody has to time the
//! test. All keys take it at once, so 200 keys on one machine show that machine's speed together.
//!
//! A newcomer gets at most the batches that its last test is worth, for one weight window. A stranger needs no test once it is proven,
//! and a quarter of the weight window has its work. Its recent work then takes the place of the test. Older work does not,
//! or liars could save up batches under ever more keys. Until then, a few keys get `waivers`.
//!
//! Applicants get their places through the `queue`.
//!
//! The chain checks only the form of an application. Voters recompute its proof before they vote for the record.
//!
//! **A lying proposer can leave applications out.** Unconfirmed keys then wait for the next test. A confirmed member without a
//! result keeps half of its last one, if that is worth a batch. Otherwise such proposers could stop the honest voters' work, and
//! so take their weight.

use std::cmp::Reverse;

use super::{Strangers, is_seasoned};
use crate::chain::checks::lottery::{Proof, WINNERS};
use crate::chain::membership::admission::check_joiner;
use crate::chain::view::RunView;
use crate::chain::violation::{RuleViolation, require};
pub use crate::types::admission::{Application, SignedApplication};
use crate::types::*;
use crate::wire::{Body, Scheme, Signed};

/// The most applications in a record. They take a quarter of it.
pub(crate) const MAX_APPLICATIONS: usize = 256;
/// A request for a test is valid for so many rounds. An older one is from a peer that is still catching up.
const REQUEST_ROUNDS: u64 = 8;

impl Application {
    pub(crate) fn body(&self) -> Body {
        Body::Application(Box::new(self.clone()))
    }

    /// Returns a request for a test.
    pub fn without_work(join: Join) -> Self {
        let proof = Proof {
            rows: 0,
            winners: [0; WINNERS],
        };
        Self { join, proof }
    }

    pub fn is_request(&self) -> bool {
        self.proof.rows == 0
    }
}

impl SignedApplication {
    pub fn message(&self) -> Signed {
        Signed {
            signer: self.applicant,
            body: self.application.body(),
            signature: self.signature,
        }
    }

    /// Sorts the applications with the most work first.
    pub fn rank(&self) -> impl Ord + use<> {
        (Reverse(self.application.proof.rows), self.applicant)
    }
}

/// The tokens that a member with this proof could train on in a round.
pub(crate) fn worth(run: RunView<'_>, proof: &Proof) -> u64 {
    u64::try_from(proof.operations() / u128::from(run.config.rewards.flops_per_token)).unwrap_or(u64::MAX)
}

/// Checks that the run would give this applicant a place.
pub(super) fn check_welcome(run: RunView<'_>, join: &Join, id: &PeerId) -> Result<(), &'static str> {
    if !run.is_open() && run.ledger.get(id).is_none() {
        Err("the run has closed again, and tests only the keys that it knows")
    } else if run.members.is_banned(id) {
        Err("the key is banned")
    } else {
        check_joiner(run, join, id)
    }
}

/// These methods say who must take the test, and check applications.
impl Strangers {
    /// Whether this key needs the entry test to get batches.
    pub fn needs_test(&self, run: RunView<'_>, id: &PeerId) -> bool {
        run.members.is_stranger(id) && (self.must_queue(run, id) || !(is_seasoned(run, id) || self.is_waived(run, id)))
    }

    /// Whether a key can join only by the entry test, or with a pass. A stranger with a result of the last test may return without one,
    /// if a place is free.
    pub(crate) fn must_apply(&self, run: RunView<'_>, id: &PeerId) -> bool {
        self.needs_test(run, id) && (self.tested.of(id) == 0 || self.must_queue(run, id))
    }

    /// Whether a key can get a place only by a further entry test. A key in the queue needs none while its result holds.
    pub fn awaits_test(&self, run: RunView<'_>, id: &PeerId) -> bool {
        self.must_apply(run, id) && (self.tested.of(id) == 0 || self.place_in_queue(id).is_none())
    }

    fn check_applicant(&self, run: RunView<'_>, join: &Join, id: &PeerId) -> Result<(), &'static str> {
        if !self.needs_test(run, id) {
            Err("the key needs no test")
        } else if join.guest.is_some() {
            Err("an application carries no pass")
        } else {
            check_welcome(run, join, id)
        }
    }

    /// Whether a proposer should call a test for this request. One from before the last test has had its answer.
    pub(crate) fn deserves_test(&self, run: RunView<'_>, request: &SignedApplication) -> bool {
        let (id, join) = (&request.applicant, &request.application.join);
        let is_fresh = join.slot.round.0.saturating_add(REQUEST_ROUNDS) > run.agreed.round.0;
        self.can_call_test(run)
            && is_fresh
            && join.slot.round > self.tested_in
            && self.awaits_test(run, id)
            && self.check_applicant(run, join, id).is_ok()
    }

    /// Checks whether the next record may contain this application. Does not recompute its proof.
    pub(crate) fn check_application(
        &self,
        run: RunView<'_>,
        signed: &SignedApplication,
        scheme: Scheme,
    ) -> Result<(), RuleViolation> {
        let (id, Application { join, proof }) = (signed.applicant, &signed.application);
        let checked = if !self.is_test(run) || join.slot != run.agreed.next_slot() {
            Err("for another run or branch, or for a round without a test")
        } else if worth(run, proof) < run.batch_tokens() {
            Err("its work is worth less than one batch")
        } else {
            self.check_applicant(run, join, &id)
        };
        checked
            .and_then(|()| signed.message().verify(scheme).map_err(|_| "invalid signature"))
            .map_err(|why| RuleViolation::Refused {
                what: "application",
                member: id,
                why,
            })
    }

    /// Checks the results of a test that a record contains, or its call for one.
    pub(in crate::chain) fn check_applications(
        &self,
        run: RunView<'_>,
        all: &[SignedApplication],
        scheme: Scheme,
    ) -> Result<(), RuleViolation> {
        let is_sorted = all.windows(2).all(|pair| pair[0].applicant < pair[1].applicant);
        let is_due = self.is_test(run) || (all.is_empty() && self.can_call_test(run));
        require(
            is_due && is_sorted && all.len() <= MAX_APPLICATIONS,
            "has applications in a round without a test, or too many, or unsorted ones",
        )?;
        all.iter().try_for_each(|one| self.check_application(run, one, scheme))
    }
}

/// These methods follow the next record.
impl Strangers {
    /// Takes the record's `applications`, if it has such a list. If its round `is_test`, they are the results. Otherwise they call a test.
    pub(in crate::chain) fn take_applications(
        &mut self,
        run: RunView<'_>,
        is_test: bool,
        applications: Option<&[SignedApplication]>,
    ) {
        let round = run.next_round();
        if applications.is_some() {
            self.end_or_call_test(round, is_test);
        }
        if let Some(results) = applications.filter(|_| is_test) {
            let halved = |(id, tokens): (PeerId, u64)| {
                let is_kept = run.members.get(&id)?.is_confirmed() && tokens / 2 >= run.batch_tokens();
                (is_kept && self.waived.of(&id) == 0).then_some((id, tokens / 2))
            };
            let shown = results
                .iter()
                .map(|one| (one.applicant, worth(run, &one.application.proof)));
            self.tested = self.tested.iter().filter_map(halved).chain(shown).collect();
            self.tested_in = round;
        }
        // A key must not keep the batches of a machine that it has rented once.
        if self.tested_in.0 + run.weight_window() < round.0 && !run.is_idle() {
            self.tested = Default::default();
        }
    }

    /// Returns the newcomers that have neither a result nor a vote, and are evicted for that.
    pub(in crate::chain) fn untested(&self, run: RunView<'_>, ends_test: bool) -> Vec<PeerId> {
        // A key that has joined for a waiver may not get one, and the next test may be far off.
        let is_strict = ends_test || !run.is_idle();
        let is_unfounded = |id: &PeerId| {
            let is_due = || run.members.is_on_probation(id) || (is_strict && self.needs_test(run, id));
            !run.votes.is_voter(id) && self.tested.of(id) == 0 && is_due()
        };
        let (unfounded, others): (Vec<PeerId>, Vec<PeerId>) = run.members.active().partition(is_unfounded);
        unfounded.into_iter().filter(|_| !others.is_empty()).collect()
    }
}
