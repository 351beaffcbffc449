//! Checks a record against the rules that follow from the chain alone, one function for each part of a record.

use super::checks::audits::{self, Audits};
use super::checks::{beacon, speed_tests, trace_proof};
use super::friends::caretaker;
use super::limits;
use super::membership::assignment::Assignment;
use super::membership::members::Member;
use super::membership::{admission, roster};
use super::state::ChainState;
use super::steering::enactment;
use super::sums::countersignatures;
use super::sums::slices::{self, Sum};
use super::validators::openings;
use super::view::RunView;
use super::violation::require;
use crate::agreement::Agreement;
use crate::config::RunConfig;
use crate::evm::EvmSignature;
use crate::types::*;
use crate::wire::{Body, Canonical, Scheme};

pub use super::limits::MAX_CHANGES;
pub use super::membership::admission::JOIN_ROUNDS;
pub use super::violation::RuleViolation;

/// Maximum number of pieces of evidence (proofs of double votes) in a record.
pub const MAX_EVIDENCE: usize = 8;
/// Votes older than this many rounds are no evidence any more.
pub const EVIDENCE_ROUNDS: u64 = 64;
/// In this many first views (attempts to agree) of a round, voters also compare a record with what they received
/// themselves. They reject a record that omits a widely held contribution (R12), or contains a speed claim that came
/// late. They stop after these views, because some voters may then be locked on such a record (vote for no other). If
/// the others went on rejecting it, no record could be decided.
pub const CENSORSHIP_VIEWS: View = 2;

const MUST_APPLY: &str = "the run is open, so a stranger joins by the entry test";

/// The checks of the record after one state, and of the messages that it may contain.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    chain: &'a ChainState,
    run: RunView<'a>,
    scheme: Scheme,
}

impl ChainState {
    pub fn rules<'a>(&'a self, config: &'a RunConfig, scheme: Scheme) -> Rules<'a> {
        Rules {
            chain: self,
            run: self.view(config),
            scheme,
        }
    }
}

impl Rules<'_> {
    pub(crate) fn check_record(self, record: &Record) -> Result<(), RuleViolation> {
        let Self { chain, run, scheme } = self;
        let (membership, sums) = (record.membership(), record.own_sums());
        self.check_place(record)?;
        self.check_shape(record)?;
        roster::check(run.agreed, record.roster().as_ref())?;
        self.check_recovered(record)?.check_contributions(record)?;
        for change in &record.changes {
            self.check_change(change)?;
        }
        if let Some(id) = record.caretaker() {
            caretaker::check(run, &id, &membership)?;
        }
        let seats = chain.summers(run.config);
        slices::check_sums(run, &seats, record, &sums, scheme)?;
        countersignatures::check(run, &seats, &sums, &record.countersignatures(), scheme)?;
        admission::check_evicted_weight(run, &record.changes)?;
        chain.guests.check_seats(run, &membership)?;
        for verdict in &record.verdicts {
            self.check_verdict(verdict)?;
        }
        for evidence in &record.evidence {
            self.check_evidence(evidence)?;
        }
        // Only in the first views do voters check whether a speed claim came in time. So a record that was first
        // proposed later may contain no steps of speed tests. Otherwise some voters could be locked on a record that
        // others never accept.
        require(
            record.speeds.is_empty() || record.beacon.view < CENSORSHIP_VIEWS,
            "names results of speed tests in a later view",
        )?;
        for step in &record.speeds {
            chain.speed_tests.check(run.agreed, step, scheme)?;
        }
        self.check_beacon(record)
    }

    /// Checks that a record follows this state.
    fn check_place(self, record: &Record) -> Result<(), RuleViolation> {
        let chain = self.chain;
        require(
            !chain.has_ended(self.run.config),
            "the run has ended, so no record follows",
        )?;
        equal("slot", &chain.next_slot(), &record.slot)?;
        equal("parent", &chain.agreed.record, &record.parent)?;
        equal("state_root", &chain.state_root(), &record.state_root)?;
        equal("ledger_root", &chain.ledger.root(), &record.ledger_root)?;
        match chain.charter.restored_root(chain.agreed.round) {
            Some(root) => equal("model_root after a rollback", &root, &record.model_root),
            None => Ok(()),
        }
    }

    /// Checks the length of a record, and the lengths and the order of its lists.
    fn check_shape(self, record: &Record) -> Result<(), RuleViolation> {
        require(limits::room(record).is_some(), "longer than a record may be")?;
        let fits = record.membership().len() <= self.run.max_changes()
            && self.chain.audits.fitting(self.run, &record.verdicts).len() == record.verdicts.len()
            && record.evidence.len() <= MAX_EVIDENCE
            && record.speeds.len() <= speed_tests::MAX_TESTS;
        require(fits, "too many changes, verdicts, pieces of evidence or speed tests")?;
        require(
            !record.changes.iter().any(Change::is_empty),
            "has an empty list of sums, countersignatures or reports",
        )?;
        let is_sorted = ascends(&record.contributions, |one| one.member)
            && ascends(&record.changes, Change::subject)
            && ascends(&record.verdicts, audits::key)
            && ascends(&record.evidence, |one| one.culprit)
            && ascends(&record.speeds, SpeedStep::member);
        require(
            is_sorted,
            "contributions, changes, verdicts, evidence or speed tests are not sorted, or repeated",
        )
    }

    /// Checks the old record that the first record of a branch recovers (lock carry-over, R20). The old record must be
    /// valid at the fork and have a polka (prevotes of more than 2/3 of the weight). The new record must count the same
    /// contributions on the same model. Returns the rules of the state from which the work in `record` was assigned: the fork's if
    /// `record` recovers an old record, otherwise `self`.
    fn check_recovered(self, record: &Record) -> Result<Self, RuleViolation> {
        let Some(recovered) = &record.recovered else {
            return Ok(self);
        };
        let Some(fork) = self.chain.fork.as_deref() else {
            return Err(RuleViolation::Shape("recovers a record, but does not begin a branch"));
        };
        let old = limits::from_recovered(&recovered.record, record)
            .ok_or(RuleViolation::Shape("the recovered record cannot be read"))?;
        equal("recovered record", &recovered.polka.record, &old.hash())?;
        Agreement::polka_valid(&fork.voters(), fork.next_slot(), &recovered.polka, self.scheme)
            .map_err(|_| RuleViolation::Shape("the recovered record has no valid polka"))?;
        let fork = fork.rules(self.run.config, self.scheme);
        fork.check_record(&old)?;
        equal("model_root", &old.model_root, &record.model_root)?;
        if old.contributions != record.contributions {
            return Err(RuleViolation::Shape(
                "does not count the contributions of the recovered record",
            ));
        }
        Ok(fork)
    }

    fn check_contributions(self, record: &Record) -> Result<(), RuleViolation> {
        let assignment = self.chain.assignment(self.run.config);
        for contribution in &record.contributions {
            equal(
                "model_root of a commit",
                &record.model_root,
                &contribution.commit.model_root,
            )?;
            self.check_commit(&assignment, contribution)?;
        }
        let (requeued, dropped) = assignment.uncounted(&record.contributions, self.run.batch_tokens());
        equal("requeued", &requeued, &record.requeued)?;
        equal("dropped", &dropped, &record.dropped)
    }

    /// Checks whether the next record may count this contribution.
    pub fn check_commit(self, assignment: &Assignment, contribution: &Contribution) -> Result<(), RuleViolation> {
        let Contribution {
            member,
            commit,
            signature,
        } = contribution;
        let (run, refuse) = (self.run, |why| Err(refusal("commit", *member)(why)));
        let Some(known) = run.members.get(member) else {
            return refuse("not a member");
        };
        if !known.is_active() {
            return refuse("not a member any more");
        }
        if commit.slot != run.agreed.next_slot() || commit.parent != run.agreed.record {
            return refuse("for another round, branch or parent");
        }
        match run.is_idle() {
            true => check_empty(run, commit),
            false => check_work(run, known, assignment.quota(member), commit),
        }
        .map_err(refusal("commit", *member))?;
        let statement = commit.statement_signature.as_deref();
        if statement.is_some_and(|signature| self.check_signature(member, signature).is_err()) {
            return refuse("its signature of the ledger's statement is wrong, or not awaited");
        }
        self.check_signed(Body::Commit(commit.clone()), *member, *signature)
            .or_else(refuse)
    }

    /// Reads the list of commits behind a sum of the next round. Returns `None` if no honest summer has written it.
    pub(crate) fn read_inputs(self, sum: &Sum, bytes: &[u8]) -> Option<Vec<Contribution>> {
        let inputs = Vec::<Contribution>::from_canonical(bytes).ok()?;
        let assignment = self.chain.assignment(self.run.config);
        let is_valid =
            |one: &Contribution| one.commit.model_root == sum.model_root && self.check_commit(&assignment, one).is_ok();
        let is_listed = slices::listed(self.run.members, sum).eq(inputs.iter().map(|one| one.member));
        (is_listed && inputs.iter().all(is_valid)).then_some(inputs)
    }

    /// Checks a change for the next record, as far as it does not depend on the record's other parts.
    pub fn check_change(self, change: &Change) -> Result<(), RuleViolation> {
        let Self { chain, run, scheme } = self;
        match change {
            Change::Released(..) => Err(RuleViolation::Shape("has a change that only a release makes")),
            Change::Join(join, id, signature) => self.check_join(join, *id, *signature).map_err(refusal("join", *id)),
            Change::Leave(leave, id, signature) => admission::check_leave(run, leave, id)
                .and_then(|()| self.check_signed(Body::Leave(leave.clone()), *id, *signature))
                .map_err(refusal("leave", *id)),
            Change::Evict(id) => admission::check_eviction(run, id).map_err(refusal("eviction", *id)),
            Change::Signature(member, signature) => self.check_signature(member, signature),
            Change::Enactment(one) => enactment::check(chain.deciders(run.config), &chain.statements, one, scheme),
            Change::Applications(all) => chain.strangers.check_applications(run, all, scheme),
            Change::Reports(all) => chain.sums.check_reports(run, all, scheme),
            Change::Sums(_) | Change::Countersignatures(_) | Change::Roster(_) | Change::Caretaker(_) => Ok(()),
        }
    }

    fn check_signature(self, member: &PeerId, signature: &EvmSignature) -> Result<(), RuleViolation> {
        let is_awaited = self.chain.statements.awaits(self.run, member, signature, self.scheme);
        is_awaited.then_some(()).ok_or(RuleViolation::of_signature(*member))
    }

    /// Whether a request to join is valid, or lacks nothing but an open run's entry test.
    pub(crate) fn is_from_candidate(self, request: &Change) -> bool {
        matches!(
            self.check_change(request),
            Ok(()) | Err(RuleViolation::Refused { why: MUST_APPLY, .. })
        )
    }

    fn check_join(self, join: &Join, id: PeerId, signature: Signature) -> Result<(), &'static str> {
        let Self { chain, run, scheme } = self;
        admission::check_join(run, join, &id)?;
        chain.guests.check_pass(run, join, id, scheme)?;
        self.check_signed(Body::Join(join.clone()), id, signature)?;
        let is_exempt = join.guest.is_some() || admission::is_renewal(run, join, &id);
        (is_exempt || !chain.strangers.must_apply(run, &id))
            .then_some(())
            .ok_or(MUST_APPLY)
    }

    /// Checks whether the next record may contain this verdict: it is neither late nor repeated, its auditor was
    /// selected (R24), and its proofs and signature are valid.
    pub fn check_verdict(self, signed: &SignedVerdict) -> Result<(), RuleViolation> {
        self.check_audit(signed)?;
        let why = "shows the member's trace while other auditors may still ask for it";
        match Audits::must_be_withheld(self.run, &signed.verdict) {
            true => Err(refusal("verdict", signed.auditor)(why)),
            false => Ok(()),
        }
    }

    /// Checks everything about a verdict except whether it comes too early.
    pub(crate) fn check_audit(self, signed: &SignedVerdict) -> Result<(), RuleViolation> {
        let Self { chain, run, scheme } = self;
        let (verdict, round) = (&signed.verdict, signed.verdict.slot.round);
        let check = || {
            if verdict.slot.view != 0 || verdict.draw > 1 {
                return Err("for a view, or of an unknown kind");
            }
            chain.audits.check_awaited(run, signed)?;
            self.check_selection(signed)?;
            let claim = chain
                .audits
                .auditable(round)
                .and_then(|open| open.claim(&verdict.member));
            let bound = run.charter.trace_bound(run.config, round);
            trace_proof::check(verdict, &signed.auditor, claim, bound, scheme)?;
            self.check_signed(verdict.body(), signed.auditor, signed.signature)
        };
        check().map_err(refusal("verdict", signed.auditor))
    }

    fn check_selection(self, SignedVerdict { auditor, verdict, .. }: &SignedVerdict) -> Result<(), &'static str> {
        let Self { chain, run, scheme } = self;
        let (round, member) = (verdict.slot.round, &verdict.member);
        match (chain.audits.auditable(round), &verdict.selection) {
            (Some(auditable), Some(selection)) if verdict.draw == 0 => {
                let value = beacon::verify_selection(
                    selection,
                    &self.vrf_key(auditor),
                    &auditable.seed,
                    round,
                    member,
                    scheme,
                );
                let selects = |value| {
                    chain
                        .authority
                        .selects(&run.config.verification, auditable, auditor, member, value)
                };
                value
                    .is_some_and(selects)
                    .then_some(())
                    .ok_or("its proof does not show that it was selected")
            }
            (_, None) if verdict.draw == 1 => Ok(()),
            (Some(auditable), None)
                if openings::is_report(run, verdict) && auditable.can_select(auditor) && auditor != member =>
            {
                Ok(())
            }
            _ => Err("only a selected auditor's verdict has a proof of selection, and it must"),
        }
    }

    /// Checks evidence that a member signed two votes for one slot of this branch (R22).
    pub fn check_evidence(self, evidence: &Evidence) -> Result<(), RuleViolation> {
        let Evidence { culprit, first, second } = evidence;
        let refuse = |why| Err(refusal("evidence", *culprit)(why));
        let (slot, next) = (first.0.slot, self.chain.next_slot());
        // Evidence also counts against members that left, since they may come back with their weight.
        match self.chain.member(culprit) {
            Some(member) if !member.is_banned() => {
                if slot.round <= member.weightless_until {
                    return refuse("its work up to this round gives no weight already");
                }
            }
            _ => return refuse("not a member, or banned"),
        }
        if slot.run != next.run || slot.branch != next.branch {
            return refuse("for another run or branch");
        }
        if slot.round > next.round || slot.round.0.saturating_add(EVIDENCE_ROUNDS) < next.round.0 {
            return refuse("for a future round, or too old");
        }
        if slot != second.0.slot || first.0.kind != second.0.kind {
            return refuse("the votes are for different slots, or of different kinds");
        }
        if first.0 >= second.0 {
            return refuse("the same vote twice, or not sorted");
        }
        let holds = |(vote, signature): &(Vote, Signature)| {
            Body::Vote(vote.clone()).is_signed_by(*culprit, *signature, self.scheme)
        };
        if holds(first) && holds(second) {
            Ok(())
        } else {
            refuse("invalid signature")
        }
    }

    fn check_beacon(self, record: &Record) -> Result<(), RuleViolation> {
        let (Beacon { proposer, view, .. }, round) = (&record.beacon, record.slot.round);
        equal("beacon proposer", &self.run.voters().proposer(round, *view), proposer)?;
        match beacon::verify(
            &record.beacon,
            &self.vrf_key(proposer),
            &self.run.agreed.seed,
            round,
            self.scheme,
        ) {
            true => Ok(()),
            false => Err(refusal("beacon", *proposer)("invalid proof")),
        }
    }

    fn vrf_key(self, id: &PeerId) -> [u8; 32] {
        self.run
            .members
            .get(id)
            .map(|member| member.vrf_key)
            .unwrap_or_default()
    }

    fn check_signed(self, body: Body, signer: PeerId, signature: Signature) -> Result<(), &'static str> {
        body.is_signed_by(signer, signature, self.scheme)
            .then_some(())
            .ok_or("invalid signature")
    }
}

/// Checks that a commit to an idle round describes no work (R31).
fn check_empty(run: RunView<'_>, commit: &Commit) -> Result<(), &'static str> {
    let empty = Commit {
        statement_signature: commit.statement_signature.clone(),
        ..run.agreed.empty_commit(commit.model_root)
    };
    (*commit == empty)
        .then_some(())
        .ok_or("not empty, although the run is idle")
}

/// Checks the work that a member's commit describes. `quota` is the number of its batches.
fn check_work(run: RunView<'_>, known: &Member, quota: u64, commit: &Commit) -> Result<(), &'static str> {
    if commit.len > run.charter.max_contribution_bytes(run.config, commit.slot.round) {
        return Err("longer than the run allows");
    }
    if commit.shards.len() > run.max_shards() {
        return Err("more shards than the run allows");
    }
    let batch = run.batch_tokens();
    // A member trains whole batches, in the assigned order, and at most its quota (R4).
    if commit.tokens == 0 || !commit.tokens.is_multiple_of(batch) || commit.tokens / batch > quota {
        return Err("tokens are not a prefix of its batches");
    }
    let shards = commit.shards.iter().flat_map(|shard| shard.0).collect::<Vec<u8>>();
    if commit.shards.is_empty() || Hash::of(&shards) != commit.blob {
        return Err("blob is not the hash sequence of its shards");
    }
    // A member that lost its accumulator (what it has learned but not sent yet) in a restart may continue with one
    // of zeros (R19).
    if commit.accumulator_before != known.accumulator
        && commit.accumulator_before != run.config.verification.accumulator_zero
    {
        return Err("accumulator does not continue the last counted one");
    }
    Ok(())
}

/// Returns a function that refuses a part of a record, which `member` has signed or is about, for a reason.
fn refusal(what: &'static str, member: PeerId) -> impl Fn(&'static str) -> RuleViolation {
    move |why| RuleViolation::Refused { what, member, why }
}

/// Whether a list is sorted by a key that no two items share.
fn ascends<T, K: Ord>(list: &[T], key: impl Fn(&T) -> K) -> bool {
    list.is_sorted_by(|one, next| key(one) < key(next))
}

fn equal<T: PartialEq + std::fmt::Debug>(what: &'static str, expected: &T, found: &T) -> Result<(), RuleViolation> {
    if expected == found {
        return Ok(());
    }
    Err(RuleViolation::Differs {
        what,
        expected: format!("{expected:?}"),
        found: format!("{found:?}"),
    })
}
