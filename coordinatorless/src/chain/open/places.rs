//! The entry test of an open run, and the batches of its strangers (R38).
//!
//! A test is a round that the `schedule` names. All applicants and newcomers spend it on the [`lottery`](crate::chain::checks::lottery),
//! while the other members train. Its numbers follow from the last record, and only the next record takes results, so nobody has to time the
//! test. All keys take it at once, so 200 keys on one machine show that machine's speed together.
//!
//! A newcomer gets at most the batches that its last test is worth, for one weight window. A stranger needs no test once it is proven,
//! and a quarter of the weight window has its work. Its recent work then takes the place of the test. Older work does not,
//! or liars could save up batches under ever more keys. Until then, a few keys get `waivers`.
//!
//! In a full run, a larger machine displaces a small one that has no vote. Otherwise a few cards could hold all places with keys
//! that do one batch each.
//!
//! The chain checks only the form of an application. Voters recompute its proof before they vote for the record.
//!
//! **A lying proposer can leave applications out.** Unconfirmed keys then wait for the next test. A confirmed member without a
//! result keeps half of its last one, if that is worth a batch. Otherwise such proposers could stop the honest voters' work, and
//! so take their weight.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use super::trust::number_of;
use crate::chain::checks::lottery::{self, Proof, WINNERS};
use crate::chain::membership::members::{Member, MemberStatus};
use crate::chain::membership::scale::next_quota;
use crate::chain::money::ledger::REQUIRED_PROOFS;
use crate::chain::state::{ChainState, STEADY_ROUNDS};
use crate::chain::validators::Validators;
use crate::chain::violation::RuleViolation;
use crate::config::RunConfig;
use crate::notice::Notice;
use crate::types::*;
use crate::wire::{Scheme, Signed};

/// The most applications in a record. They take a quarter of it.
pub(crate) const MAX_APPLICATIONS: usize = 256;
/// A request for a test is valid for so many rounds. An older one is from a peer that is still catching up.
const REQUEST_ROUNDS: u64 = 8;
/// A stranger needs no test if it has worked in so many rounds of the weight window.
pub const SEASON_SHARE: u64 = 4;
/// A newcomer's round is at most this many times as large as most voters' rounds, or they could not audit it in time.
const AUDITABLE: u64 = 2;
/// Unconfirmed members share a quarter of the batches only if the others deliver at least this many full quotas.
const GROWN: u64 = 16;
/// An applicant displaces a member with so many times its work. A smaller factor would let the test's error swap equal machines.
const DISPLACING: u64 = 2;

/// A key's result of the entry test.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Application {
    /// The request to join, for the round of the test.
    pub join: Join,
    pub proof: Proof,
}

impl Application {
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

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct SignedApplication {
    pub applicant: PeerId,
    pub application: Application,
    pub signature: Signature,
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

impl ChainState {
    /// The random bytes from which the numbers of the next round's test follow.
    pub(crate) fn challenge(&self) -> [u8; 32] {
        lottery::challenge(&self.agreed.seed, &self.agreed.record)
    }

    /// Whether this key needs the entry test to get batches.
    pub fn needs_test(&self, config: &RunConfig, id: &PeerId) -> bool {
        let season = self.season(config);
        let is_seasoned = |member| self.seasoned_tokens(member, season).is_some();
        self.is_stranger(id) && !self.member(id).is_some_and(is_seasoned) && !self.is_waived(config, id)
    }

    pub(super) fn season(&self, config: &RunConfig) -> u64 {
        self.weight_window(config) / SEASON_SHARE
    }

    /// The tokens that a stranger's recent work entitles it to in a round; `None` for a newcomer.
    pub(super) fn seasoned_tokens(&self, member: &Member, season: u64) -> Option<u64> {
        let work = &member.work[member.work.partition_point(|(at, _)| *at <= member.weightless_until)..];
        let is_proven = self.ledger.get(&member.id)?.proofs >= REQUIRED_PROOFS && member.is_confirmed();
        let tokens = || work.iter().fold(0_u64, |sum, (_, tokens)| sum.saturating_add(*tokens)) / season;
        (is_proven && work.len() as u64 >= season).then(tokens)
    }

    /// Whether a key can join only by the entry test, or with a pass. A stranger with a result of the last test may return without one.
    pub(crate) fn must_apply(&self, config: &RunConfig, id: &PeerId) -> bool {
        self.needs_test(config, id) && number_of(&self.efforts().tested, id) == 0
    }

    /// Whether a key can get a place only by a further entry test. In a full run, its last result has won it none.
    pub fn awaits_test(&self, config: &RunConfig, id: &PeerId) -> bool {
        self.must_apply(config, id) || (!self.is_active(id) && self.is_full(config) && self.needs_test(config, id))
    }

    pub(super) fn is_full(&self, config: &RunConfig) -> bool {
        self.active().count() >= self.max_members(config)
    }

    /// The tokens that a member with this proof could train on in a round.
    pub(crate) fn worth(&self, config: &RunConfig, proof: &Proof) -> u64 {
        u64::try_from(proof.operations() / u128::from(config.rewards.flops_per_token)).unwrap_or(u64::MAX)
    }

    fn check_applicant(&self, config: &RunConfig, join: &Join, id: &PeerId) -> Result<(), &'static str> {
        if !self.needs_test(config, id) {
            Err("the key needs no test")
        } else if !self.is_open(config) && self.ledger.get(id).is_none() {
            Err("the run has closed again, and tests only the keys that it knows")
        } else if self.member(id).is_some_and(|one| one.status == MemberStatus::Banned) {
            Err("the key is banned")
        } else {
            self.check_joiner(config, join, id)
        }
    }

    /// Whether a proposer should call a test for this request. One from before the last test has had its answer.
    pub(crate) fn deserves_test(&self, config: &RunConfig, request: &SignedApplication) -> bool {
        let (id, join) = (&request.applicant, &request.application.join);
        let is_fresh = join.slot.round.0.saturating_add(REQUEST_ROUNDS) > self.agreed.round.0;
        self.can_call_test(config)
            && is_fresh
            && join.slot.round > self.efforts().tested_in
            && self.awaits_test(config, id)
            && self.check_applicant(config, join, id).is_ok()
    }

    /// Checks whether the next record may contain this application. Does not recompute its proof.
    pub(crate) fn check_application(
        &self,
        config: &RunConfig,
        signed: &SignedApplication,
        scheme: Scheme,
    ) -> Result<(), RuleViolation> {
        let (id, Application { join, proof }) = (signed.applicant, &signed.application);
        let checked = if !self.is_test(config) || join.slot != self.next_slot() {
            Err("for another run or branch, or for a round without a test")
        } else if self.worth(config, proof) < self.batch_tokens(config) {
            Err("its work is worth less than one batch")
        } else {
            self.check_applicant(config, join, &id)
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
        config: &RunConfig,
        all: &[SignedApplication],
        scheme: Scheme,
    ) -> Result<(), RuleViolation> {
        let is_sorted = all.windows(2).all(|pair| pair[0].applicant < pair[1].applicant);
        let is_due = self.is_test(config) || (all.is_empty() && self.can_call_test(config));
        if !is_due || !is_sorted || all.len() > MAX_APPLICATIONS {
            return Err(RuleViolation::Shape(
                "has applications in a round without a test, or too many, or unsorted ones",
            ));
        }
        all.iter()
            .try_for_each(|one| self.check_application(config, one, scheme))
    }

    /// Takes the `results` of the test in `round`, if its record has any, and removes the newcomers with neither a result nor a vote. The
    /// applicants then get places, unless the record `changes` their membership in another way. Outside a test, empty results call one.
    pub(in crate::chain) fn update_places(
        &mut self,
        config: &RunConfig,
        round: Round,
        is_test: bool,
        results: Option<Vec<SignedApplication>>,
        changes: impl Fn(&PeerId) -> bool,
        notices: &mut Vec<Notice>,
    ) {
        if !self.has_validators() {
            return;
        }
        let has_entry = results.is_some();
        let (results, mut efforts) = (results.filter(|_| is_test), self.efforts());
        if has_entry {
            self.end_or_call_test(round, is_test);
        }
        if let Some(results) = &results {
            let worth = |one: &SignedApplication| (one.applicant, self.worth(config, &one.application.proof));
            let halved = |(id, tokens): &(PeerId, u64)| {
                let is_kept = self.member(id)?.is_confirmed() && tokens / 2 >= self.batch_tokens(config);
                (is_kept && self.waived_tokens(id) == 0).then_some((*id, tokens / 2))
            };
            let tested: BTreeMap<PeerId, u64> = efforts
                .tested
                .iter()
                .filter_map(halved)
                .chain(results.iter().map(worth))
                .collect();
            (efforts.tested_in, efforts.tested) = (round, tested.into_iter().collect());
            self.ledger.set_efforts(&efforts);
        }
        // A key must not keep the batches of a machine that it has rented once.
        let is_old = efforts.tested_in.0 + self.weight_window(config) < round.0 && !efforts.tested.is_empty();
        if is_old && !self.is_idle(config) {
            efforts.tested.clear();
            self.ledger.set_efforts(&efforts);
        }
        self.grant_waivers(config);
        // A key that has joined for a waiver may not get one, and the next test may be far off.
        let is_strict = results.is_some() || !self.is_idle(config);
        let is_unfounded = |id: &PeerId| {
            let is_due = || self.is_on_probation(id) || (is_strict && self.needs_test(config, id));
            number_of(&self.agreed.weights, id) == 0 && number_of(&efforts.tested, id) == 0 && is_due()
        };
        let (unfounded, others): (Vec<PeerId>, Vec<PeerId>) = self.active().partition(is_unfounded);
        for id in unfounded.into_iter().filter(|_| !others.is_empty()) {
            self.deactivate(&id);
            notices.push(Notice::Evicted(id, round));
        }
        if let Some(results) = results {
            self.admit_applicants(config, round, results, changes, notices);
        }
    }

    /// Gives the free places to the applicants with the most work. In a full run, an applicant takes the place of the smallest
    /// stranger without a vote, if it has shown [`DISPLACING`] times that member's work.
    fn admit_applicants(
        &mut self,
        config: &RunConfig,
        round: Round,
        mut results: Vec<SignedApplication>,
        changes: impl Fn(&PeerId) -> bool,
        notices: &mut Vec<Notice>,
    ) {
        results.sort_by_key(SignedApplication::rank);
        let mut free = self.max_members(config).saturating_sub(self.active().count());
        let mut small = self.displaceable(config);
        small.retain(|(_, id)| !changes(id));
        let window = u128::from(micros(self.typed_settings(config).timing.train_secs).max(1));
        for signed in results {
            let (id, Application { join, proof }) = (signed.applicant, signed.application);
            let wants_place = !changes(&id) && self.member(&id).is_none_or(|one| one.status == MemberStatus::Inactive);
            let is_outdone = |(tokens, _): &mut (u64, PeerId)| *tokens <= self.worth(config, &proof) / DISPLACING;
            if wants_place
                && free == 0
                && let Some((_, displaced)) = small.pop_if(is_outdone)
            {
                self.deactivate(&displaced);
                notices.push(Notice::Evicted(displaced, round));
                free = 1;
            }
            if wants_place && free > 0 {
                free -= 1;
                self.note_addresses(id, &join);
                self.admit(id, join.vrf_key, round.next(), config.verification.accumulator_zero);
                notices.push(Notice::Joined(id, round));
            }
            if let Some(member) = self.member_mut(&id) {
                member.proven_speed = u64::try_from(proof.operations() / window).unwrap_or(u64::MAX);
            }
        }
    }

    /// Returns the active strangers without a vote, each with the tokens that it is entitled to in a round. The smallest comes last.
    fn displaceable(&self, config: &RunConfig) -> Vec<(u64, PeerId)> {
        let (tested, season) = (self.efforts().tested, self.season(config));
        let trusted = self.ledger.trusted().unwrap_or_default();
        let entitled = |id: PeerId| {
            let seasoned = self.member(&id).and_then(|member| self.seasoned_tokens(member, season));
            let shown = || number_of(&tested, &id).max(self.waived_tokens(&id));
            (seasoned.unwrap_or_else(shown), id)
        };
        let has_no_claim = |id: &PeerId| trusted.binary_search(id).is_err() && number_of(&self.agreed.weights, id) == 0;
        let mut members: Vec<(u64, PeerId)> = self.active().filter(has_no_claim).map(entitled).collect();
        members.sort_by_key(|member| Reverse(*member));
        members
    }

    /// Returns the batches of the active `strangers` in the next round, in the order of assignment. `most` is a full quota.
    pub(in crate::chain) fn strangers_quotas(
        &self,
        config: &RunConfig,
        mut strangers: Vec<&Member>,
        most: u64,
    ) -> Vec<(PeerId, u64)> {
        let (tested, batch, season) = (self.efforts().tested, self.batch_tokens(config), self.season(config));
        let (is_test, auditable) = (self.is_test(config), self.auditable_tokens());
        let quota = |member: &Member| {
            let waived = self.waived_tokens(&member.id);
            let allowed = match self.seasoned_tokens(member, season) {
                Some(tokens) => tokens,
                None if is_test && waived == 0 => return None,
                None => number_of(&tested, &member.id).min(auditable),
            };
            let grown = member.largest_round().map_or(most, |tokens| next_quota(tokens / batch));
            // A round waits only briefly for a member that keeps missing, so a slow one would otherwise never count.
            let halvings = member.missed_rounds.saturating_sub(1);
            let batches = (allowed / batch)
                .min(grown)
                .max(waived.min(auditable) / batch)
                .min(most);
            // It gets no more than it has managed until rounds wait for it.
            let has_had_time = member.joined.0 + STEADY_ROUNDS <= self.agreed.round.0;
            let managed = (member.work.last())
                .filter(|(at, _)| has_had_time && *at >= member.joined && !self.is_steady(&member.id))
                .map_or(most, |(_, tokens)| tokens / batch);
            Some(batches.min(managed).checked_shr(halvings).unwrap_or(0).max(1))
        };
        strangers.sort_by_key(|member| (member.missed_rounds, member.id));
        let mut quotas: Vec<(PeerId, u64)> = (strangers.into_iter())
            .filter_map(|member| Some((member.id, quota(member)?)))
            .collect();
        if let Some(limit) = self.unconfirmed_limit(batch, most) {
            let unconfirmed = quotas.iter_mut().filter(|(id, _)| self.is_on_probation(id));
            let unconfirmed: Vec<&mut u64> = unconfirmed.map(|(_, quota)| quota).collect();
            let total = unconfirmed.iter().map(|quota| **quota).sum::<u64>().max(limit);
            unconfirmed
                .into_iter()
                .for_each(|quota| *quota = (*quota * limit / total).max(1));
        }
        quotas
    }

    /// The batches that all unconfirmed members share: a third of those of the others. `None` while they do most of the work
    /// or the run is small, because the limit would leave a young run's machines idle.
    fn unconfirmed_limit(&self, batch: u64, most: u64) -> Option<u64> {
        let delivered = |is_confirmed: bool| -> u64 {
            let group = self.working().filter(|(one, _)| one.is_confirmed() == is_confirmed);
            group.map(|(_, tokens)| tokens / batch).sum()
        };
        let confirmed = delivered(true);
        (confirmed >= delivered(false).max(GROWN * most)).then_some(confirmed / 3)
    }

    /// The largest round of a newcomer that voters with half of the weight can audit.
    fn auditable_tokens(&self) -> u64 {
        // A validator's own rounds say nothing about its speed, because it trains only in its spare time.
        if Validators::exist(self) {
            return u64::MAX;
        }
        let largest = |(id, weight): &(PeerId, u64)| Some((self.member(id)?.largest_round()?, *weight));
        let mut voters: Vec<(u64, u64)> = self.agreed.weights.iter().filter_map(largest).collect();
        voters.sort_unstable();
        let (total, mut slower) = (voters.iter().map(|(_, weight)| weight).sum::<u64>(), 0);
        let median = voters.into_iter().find(|(_, weight)| {
            slower += weight;
            2 * slower >= total
        });
        median.map_or(u64::MAX, |(tokens, _)| tokens.saturating_mul(AUDITABLE))
    }
}
