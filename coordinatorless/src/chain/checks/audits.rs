//! Audits: an auditor replays (trains again) another member's round, and reports a verdict. This module defines who
//! audits whom, and what follows from the verdicts (selection R24, verdicts R25, disputes R27).
//!
//! **Auditors are selected in private.** After record `r`, each voter `i` draws a random number between 0 and 1 for
//! each member `j` whose work `r` counts. It audits `j` if the number is below `p * w_i / (W - w_j)`. Here `p` is the
//! audit rate, `w` are the voting weights for `r`, and `W` is their sum. The number is an output of the voter's VRF
//! (verifiable random function) for the round, `j` and the seed (random bytes that follow from record `r`), so the
//! voter cannot choose it. For each member the chances of all auditors add up to `p`. Nobody else knows who was
//! selected until the auditor asks the member to open its accumulators (to prove what it has learned but not sent yet).
//! The verdict carries the VRF output with its proof ([`SortitionProof`]), and every voter checks it. So the agreed
//! state does not list who audits whom. For each of the last `verification.verdict_rounds` rounds, it has the data that
//! verdicts are checked against ([`AuditableRound`]).
//!
//! **A selected auditor may stay silent, and nobody can tell.** Therefore:
//! - The work of all members in a round can be audited equally long, for `verdict_rounds` records. Only an open dispute
//!   lasts longer.
//! - If a selected member does not open its accumulators, it loses the pay of up to `4/p` rounds
//!   ([`VerificationConfig::unopened_costs`]). Nobody can distinguish a cheat that hides from a member that lost power, so
//!   hiding must not pay better. Each member is excused from a few such audits (`money/standing.rs`).
//! - After a failed opening, an account's later points vest only once audits have proven its work
//!   ([`crate::chain::ledger::REQUIRED_PROOFS`]).
//! - A silent auditor loses only its own pay. A match earns `rewards.audit_bounty_permille` of what the auditor would
//!   earn for the same work, and counts only with proof that the auditor replayed the round ([`crate::chain::trace_proof`]).
//!
//! **Nobody can choose whom it audits.** A member announces its VRF key when it joins, before it knows the seed. The
//! key gets weight `membership.weight_delay` rounds later, and a member that rejoins must use the same key. A proposer
//! that could choose among seeds gains nothing, because it cannot compute which other members a seed selects. Selection
//! is by weight: ten ids of one machine are selected as often as one.
//!
//! **A bad verdict starts a dispute.** All other voters then audit that round, and check the same parts of the
//! accumulators (`leaves.rs`). If the member is only accused of withholding its trace (loss and gradient norm of each
//! training step, [`crate::chain::trace_proof`]), they ask it for the trace instead. More than a third of the weight decides,
//! so at least one honest voter agrees: liars with less can neither convict an honest member, nor clear a cheat, nor
//! refute an honest accuser. It takes at least two voters, so that neither of two members can convict the other. A
//! dispute costs each voter one to six replays (`gradient_verify::noise`). An accuser is banned after three refuted accusations.
//!
//! A finding of more than a third of the weight has these consequences:
//! - **Mismatch**: the member is banned and loses all unvested points. An accuser that reported the mismatch is paid
//!   for an audit.
//! - **Match**: an accuser that reported a mismatch, or showed a trace that differs from the member's, gets a strike.
//!   An accuser that only got no answer does not.
//! - **Trace withheld**: the round is not paid. The member gets a strike if it was online. An accuser that showed a
//!   trace that differs from the member's is paid.
//! - **Accumulators not opened**: the member loses the pay of up to `4/p` rounds and all its proofs, unless it has an excuse.
//!   It gets a strike if it was online.
//! - **No such finding within `verdict_rounds`**: the round is not paid.
//!
//! A member with three strikes is punished like a proven cheat. Strikes expire if `rewards.vesting_rounds` pass without
//! a new one. Voters may also get the opened parts of the accumulators from the accuser: hashes show that they are the
//! member's. So once one auditor has these parts, the member gains nothing by refusing them to others.
//!
//! Validators have their own chances of audits, and their own disputes (`chain::validators`).
//!
//! **Limits.** A selected accomplice can vouch for a member. That ends the member's probation, but clears neither of
//! them once a third one disputes the work. The accomplice can also shield this one round, by starting a harmless
//! dispute first. A silent member gets ten seconds to return, so with rounds below two seconds the time for a verdict
//! is over first.

pub use super::leaves::OPENED_LEAVES;
pub use super::open_audits::*;
use std::collections::BTreeSet;

use crate::chain::limits::{self, Limits};
pub use crate::chain::limits::{MAX_REPLAYED, MAX_VERDICTS};
use crate::chain::membership::members::{Member, MemberStatus};
use crate::chain::state::{ChainState, TrainingTask};
use crate::chain::validators::Validators;
use crate::config::{RunConfig, VerificationConfig};
use crate::notice::Notice;
use crate::types::*;
use crate::voters::Voters;

/// Maximum number of open disputes over members that did not answer an auditor: they did not open their accumulators,
/// or did not send their trace. Further accusations of this kind wait.
const MAX_UNPROVEN_DISPUTES: usize = 8;

/// Returns the last round in which a member answers auditors that request its trace of `round`. Verdicts that report a
/// match publish the trace, so they are sent only after this round.
pub fn trace_request_deadline(verification: &VerificationConfig, round: Round) -> Round {
    let rounds = verification.verdict_rounds.saturating_sub(2) / 2;
    Round(round.0.saturating_add(rounds))
}

/// An audit of a member's round, as a task for this peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditTask {
    /// The audited work, as it was assigned. Its `until` has no meaning here.
    pub work: TrainingTask,
    /// The audited member's signed commit.
    pub contribution: Contribution,
    /// 0: sortition (a private random draw) selected this peer. 1: a dispute, in which all voters audit.
    pub draw: u8,
    /// Proof that sortition selected this peer; `None` in a dispute, and if a validator only fetches the opening.
    pub selection: Option<SortitionProof>,
    /// The accusation to be confirmed or cleared, in a dispute.
    pub accusation: Option<Accusation>,
    /// The random bytes that determine which leaves (parts) of the member's accumulators are checked.
    /// They follow from a record, and the node sets them before the audit begins.
    pub leaf_seed: [u8; 32],
}

impl AuditTask {
    /// Whether a validator only fetches the member's opening, and replays nothing (R56).
    pub(crate) fn only_opens(&self) -> bool {
        self.draw == 0 && self.selection.is_none()
    }
}

/// The key in a run's `[training]` table for the number of sketches that members store behind each accumulator. A sketch
/// shows that a training step had its backward pass (`trainer::sketch`). Without the key, a run has no sketches.
pub const SKETCHED_STEPS: &str = crate::config::SKETCHED_STEPS;
/// The length of a sketch.
pub const SKETCH_BYTES: u64 = 512;

/// Returns the run's [`SKETCHED_STEPS`], at most [`MAX_STEPS`].
pub fn sketched_steps(config: &RunConfig) -> u64 {
    let steps = config.training.get(SKETCHED_STEPS).and_then(toml::Value::as_integer);
    steps
        .and_then(|steps| u64::try_from(steps).ok())
        .unwrap_or(0)
        .min(MAX_STEPS)
}

/// Identifies a verdict within a branch: the audited round and member, the draw (0 for an audit by a selected auditor,
/// 1 for a vote in a dispute), and the auditor.
pub type Key = (Round, PeerId, u8, PeerId);

pub fn key(signed: &SignedVerdict) -> Key {
    let verdict = &signed.verdict;
    (verdict.slot.round, verdict.member, verdict.draw, signed.auditor)
}

impl ChainState {
    /// Returns the data that verdicts on `round` are checked against; `None` if the round cannot be audited any more.
    pub fn auditable(&self, round: Round) -> Option<&AuditableRound> {
        self.agreed.auditable_rounds.iter().find(|one| one.round == round)
    }

    /// The dispute that this verdict belongs to.
    pub fn dispute(&self, verdict: &Verdict) -> Option<&Dispute> {
        let about = |one: &&Dispute| (one.round, one.member) == (verdict.slot.round, verdict.member);
        self.agreed.disputes.iter().find(about)
    }

    /// The number of records that may still contain the verdict of an audit. It is 0 once the case is settled.
    pub fn records_left(&self, config: &RunConfig, task: &AuditTask) -> u64 {
        let (round, member) = (task.work.round, task.contribution.member);
        let since = match task.draw {
            0 => self.auditable(round).map(|open| open.round),
            _ => self
                .agreed
                .disputes
                .iter()
                .find(|one| (one.round, one.member) == (round, member))
                .map(|open| open.since),
        };
        let is_banned = self
            .member(&member)
            .is_some_and(|one| one.status == MemberStatus::Banned);
        let since = since.filter(|_| task.work.branch == self.agreed.branch && !is_banned);
        since.map_or(0, |since| {
            (since.0 + config.verification.verdict_rounds).saturating_sub(self.agreed.round.0)
        })
    }

    /// Sorts verdicts so that those that can wait come last: the matches.
    pub(crate) fn sort_by_urgency(&self, verdicts: &mut [&SignedVerdict]) {
        if Validators::exist(self) {
            return Validators::take_turns(verdicts);
        }
        verdicts.sort_by_key(|one| limits::is_routine(one));
    }

    /// Selects the verdicts that the next record has room for, and keeps their order. An accusation
    /// without a replay costs the accuser nothing but makes all voters send requests, so only a few such disputes may be open at a time.
    /// A run with validators has no such disputes. There, a discredited validator has one open accusation at most.
    pub(crate) fn verdicts_within<'a>(
        &self,
        limits: Limits,
        verdicts: impl IntoIterator<Item = &'a SignedVerdict>,
    ) -> Vec<&'a SignedVerdict> {
        let unproven = self.agreed.disputes.iter().filter(|one| !one.required_replay());
        let (mut unproven, mut replayed, mut all) = (unproven.count(), 0, 0);

        let mut accusers: BTreeSet<PeerId> = self.agreed.disputes.iter().map(|one| one.accuser).collect();
        let fits = |signed: &&SignedVerdict| {
            let verdict = &signed.verdict;
            let has_proof = verdict.replay_proof.is_some();
            let accuses = verdict.draw == 0 && matches!(verdict.finding, Finding::NotOpened | Finding::TraceWithheld);
            let opens = accuses && !has_proof && self.dispute(verdict).is_none();
            let is_rationed = || {
                let is_discredited = |all: Validators<'_>| all.is_discredited(&signed.auditor);
                let accuses = verdict.draw == 0 && verdict.finding == Finding::Mismatch;
                accuses && self.dispute(verdict).is_none() && Validators::of(self).is_some_and(is_discredited)
            };
            let has_room = all < limits.verdicts
                && (!has_proof || replayed < limits.replayed)
                && (!opens || self.has_validators() || unproven < MAX_UNPROVEN_DISPUTES)
                && (!is_rationed() || accusers.insert(signed.auditor));
            if has_room {
                all += 1;
                replayed += usize::from(has_proof);
                unproven += usize::from(opens);
            }
            has_room
        };
        verdicts.into_iter().filter(fits).collect()
    }

    /// Whether the next record may contain this verdict. Checks neither the auditor's selection nor its signature. A
    /// verdict that arrives late or twice is no longer awaited, which is no fault of its sender.
    pub(crate) fn awaits_verdict(&self, signed: &SignedVerdict) -> bool {
        self.check_awaited(signed).is_ok()
    }

    /// Whether this verdict must wait, because it would publish a trace that other auditors may still ask for. A
    /// mismatch verdict need not wait: after it nobody is paid for a match on the round, so a copy of the trace earns
    /// nothing.
    pub fn must_be_withheld(&self, verification: &VerificationConfig, verdict: &Verdict) -> bool {
        let publishes = match verdict.finding {
            Finding::Match => true,
            Finding::Mismatch => false,
            Finding::NotOpened | Finding::TraceWithheld => verdict.replay_proof.is_some(),
        };
        let deadline = trace_request_deadline(verification, verdict.slot.round);
        verdict.draw == 0 && publishes && self.agreed.round <= deadline
    }

    /// Checks everything about a verdict that may change from record to record. A proposer drops a verdict that no
    /// longer passes; otherwise nobody would vote for its records.
    pub(in crate::chain) fn check_awaited(&self, signed: &SignedVerdict) -> Result<(), &'static str> {
        const UNEXPECTED: &str = "not expected: for another branch, of another auditor, too late, or repeated";
        let (verdict, auditor) = (&signed.verdict, signed.auditor);
        let (slot, round) = (self.next_slot(), verdict.slot.round);
        let member = self.member(&verdict.member);
        if member.is_some_and(|one| one.status == MemberStatus::Banned) {
            return Err("about a member that is already banned");
        }
        // The proofs of a match bind it to the round's seed and trace, so it outlasts a regroup (R20).
        let is_proven = verdict.draw == 0 && verdict.finding == Finding::Match;
        if verdict.slot.run != slot.run || (verdict.slot.branch != slot.branch && !is_proven) {
            return Err(UNEXPECTED);
        }
        if verdict.finding == Finding::TraceWithheld && Validators::exist(self) {
            return Err("about a withheld trace, which is no offence in a run with validators");
        }
        if verdict.draw > 0 {
            let weights = &self.agreed.weights;
            let votes = weights.binary_search_by_key(&auditor, |(id, _)| *id).is_ok();
            let may_vote = votes && self.dispute(verdict).is_some_and(|open| open.awaits_vote_of(&auditor));
            return if may_vote { Ok(()) } else { Err(UNEXPECTED) };
        }
        let auditable = self.auditable(round);
        if auditable.is_none_or(|open| open.is_audited_by(verdict.member, auditor)) {
            return Err(UNEXPECTED);
        }
        if !member.is_some_and(|member| member.worked_in(round)) {
            return Err("on work that was not counted");
        }
        // An auditor that joined again after this round may have another VRF key now, unless the chain has remembered it all along.
        // Its accusations do not count in any case, because it may have asked while it was catching up.
        let is_kept = verdict.finding == Finding::Match;
        let is_remembered = |one: &Member| is_kept && one.work.first().is_some_and(|(at, _)| *at <= round);
        let known = self
            .member(&auditor)
            .filter(|one| one.joined <= round || is_remembered(one));
        match known.is_some_and(|member| member.status != MemberStatus::Banned) {
            true => Ok(()),
            false => Err("the auditor was no member when its seed was made, or is banned"),
        }
    }
}

fn claim(one: &Contribution) -> Claim {
    Claim {
        member: one.member,
        trace_root: one.commit.trace_root,
        tokens: one.commit.tokens,
    }
}

/// Opens the round of `record` for audits of the work that the record counts.
pub fn open_round(state: &mut ChainState, record: &Record) {
    let auditable = AuditableRound {
        round: record.slot.round,
        seed: state.agreed.seed,
        weights: state.agreed.weights.clone(),
        audited_by: Vec::new(),
        work: record.contributions.iter().map(claim).collect(),
        settled: Vec::new(),
        trace_published: Vec::new(),
    };
    state.agreed.auditable_rounds.push(auditable);
}

/// Carries out the verdicts of `record`, and closes rounds and disputes that are over.
pub fn apply_verdicts(state: &mut ChainState, config: &RunConfig, record: &Record, notices: &mut Vec<Notice>) {
    let now = record.slot.round;
    for signed in &record.verdicts {
        notices.push(Notice::Audit(signed.clone()));
        apply_verdict(state, config, signed, now);
        if Validators::reports_opening(state, &signed.verdict) {
            Validators::count_unopened(state, config, &signed.verdict, now, notices);
        }
    }
    resolve_disputes(state, config, now, notices);
    close_old_rounds(state, config, now);
    // Disputes over banned members end. Disputes over members that left go on.
    let is_banned = |id: &PeerId| state.member(id).is_some_and(|one| one.status == MemberStatus::Banned);
    let open = state.agreed.disputes.iter().filter(|one| !is_banned(&one.member));
    let mut open: Vec<Dispute> = open.cloned().collect();
    open.sort();
    state.agreed.disputes = open;
}

fn apply_verdict(state: &mut ChainState, config: &RunConfig, signed: &SignedVerdict, now: Round) {
    let (verdict, auditor) = (&signed.verdict, signed.auditor);
    let (round, member) = (verdict.slot.round, verdict.member);
    let is_audit = verdict.draw == 0;
    let auditable = state.agreed.auditable_rounds.iter_mut().find(|one| one.round == round);
    if let Some(auditable) = auditable.filter(|_| is_audit) {
        auditable.add_auditor(member, auditor);
        // A mismatch verdict may publish the member's trace while other auditors can still ask for it.
        if verdict.finding == Finding::Mismatch && verdict.replay_proof.is_some() {
            auditable.trace_published.push(member);
        }
    }
    if Validators::reports_opening(state, verdict) {
        return;
    }
    let auditable = state.auditable(round);
    let claim = auditable.and_then(|one| one.claim(&member)).copied();
    let is_settled = auditable.is_some_and(|one| one.settled.contains(&member));
    let is_published = auditable.is_some_and(|one| one.trace_published.contains(&member));
    // A match pays its auditor, unless there is a dispute over the member's round.
    let matches = is_audit && verdict.finding == Finding::Match && state.dispute(verdict).is_none();
    if let Some(claim) = claim.filter(|_| matches && !is_published) {
        state.ledger.bounty_by(state.pay(config), auditor, now, claim.tokens);
        state.count_match(signed);

        // Members on probation could otherwise confirm each other's invented work.
        if !state.is_on_probation(&auditor) || state.has_validators() {
            state.confirm(&member, claim.tokens, round);
            state.renew_claim(config, member, round);
        }
    }
    let mut disputes = state.agreed.disputes.iter_mut();
    if let Some(open) = disputes.find(|one| (one.round, one.member) == (round, member)) {
        open.add_vote(auditor, verdict.finding);
    } else if is_audit && verdict.finding != Finding::Match && !is_settled {
        state.agreed.disputes.extend(claim.map(|claim| Dispute {
            round,
            member,
            finding: verdict.finding,
            accuser: auditor,
            has_replay_proof: verdict.replay_proof.is_some(),
            claim,
            since: now,
            votes: vec![(auditor, verdict.finding)],
        }));
    }
}

/// Applies the outcome of disputes with enough votes.
fn resolve_disputes(state: &mut ChainState, config: &RunConfig, now: Round, notices: &mut Vec<Notice>) {
    let voters = Voters::new(state.agreed.weights.clone(), state.agreed.seed, Vec::new());

    for open in std::mem::take(&mut state.agreed.disputes) {
        let (member, round) = (open.member, open.round);
        let outcome = match Validators::of(state) {
            Some(validators) => validators.finding(&open),
            None => open.outcome(&voters),
        };
        let is_excused = state.excuse(&open, outcome, notices);
        if is_excused || outcome.is_some_and(|found| found != Finding::Match) {
            state.doubt(&member, now);
        }
        if is_excused {
            continue;
        }
        let Some(outcome) = outcome else {
            state.agreed.disputes.push(open);
            continue;
        };
        if let Some(round) = state.agreed.auditable_rounds.iter_mut().find(|one| one.round == round) {
            round.settled.push(member);
        }
        let is_banned = |one: &Member| one.status == MemberStatus::Banned;
        let is_right = outcome == open.finding && open.required_replay();

        if is_right && !state.member(&open.accuser).is_some_and(is_banned) {
            state
                .ledger
                .bounty_by(state.pay(config), open.accuser, now, open.claim.tokens);
        }
        match outcome {
            Finding::Mismatch => {
                let why = "more than a third of the weight found that it did not do the work it claimed";
                state.convict(member, round, why, notices);
            }
            Finding::Match if open.required_replay() => {
                let why = "more than a third of the weight refuted three of its accusations";
                strike(state, config, now, open.accuser, round, why, notices);
                // Strangers must not take an honest accuser's votes.
                let is_trusted_match =
                    |(id, found): &(PeerId, Finding)| *found == Finding::Match && !state.is_stranger(id);
                if open.votes.iter().any(is_trusted_match) {
                    state.doubt(&open.accuser, now);
                }
            }
            Finding::Match => {}
            Finding::NotOpened | Finding::TraceWithheld => {
                let is_unopened = outcome == Finding::NotOpened;

                if !(is_unopened && state.use_excuse(&open, notices)) {
                    let points = match is_unopened {
                        true => state.penalize_silence(config, &open),
                        false => state.ledger.void(member, round),
                    };
                    notices.push(Notice::Unpaid {
                        member,
                        points,
                        round,
                        finding: outcome,
                    });
                }
                // Only a member that was online when the dispute began, and still is, gets a strike. It was online if
                // its work was counted. For a dispute that begins with this record, only the last round is checked,
                // because this record's contributions are counted later.
                let was_there = |one: &Member| {
                    let then = open.since == now || one.worked_in(open.since);
                    one.status == MemberStatus::Active && one.missed_rounds == 0 && then
                };
                if state.member(&member).is_some_and(was_there) {
                    let why = "more than a third of the weight found three times that it did not open its accumulators, or withheld or changed its trace";
                    strike(state, config, now, member, round, why, notices);
                }
            }
        }
    }
}

pub(in crate::chain) fn strike(
    state: &mut ChainState,
    config: &RunConfig,
    now: Round,
    member: PeerId,
    round: Round,
    proof: &'static str,
    notices: &mut Vec<Notice>,
) {
    if state.ledger.strike(&config.rewards, member, now) >= MAX_STRIKES {
        state.slash_and_ban(member, round, proof, notices);
    }
}

/// Closes rounds that can no longer be audited, and expired disputes with too few votes.
fn close_old_rounds(state: &mut ChainState, config: &RunConfig, now: Round) {
    let horizon = config.verification.verdict_rounds;
    let is_over = |since: Round| since.0.saturating_add(horizon) <= now.0;
    state.agreed.auditable_rounds.retain(|one| !is_over(one.round));
    let disputes = std::mem::take(&mut state.agreed.disputes);
    let (closed, open): (Vec<_>, Vec<_>) = disputes.into_iter().partition(|one| is_over(one.since));
    state.agreed.disputes = open;
    if Validators::exist(state) {
        return;
    }
    for one in closed {
        state.ledger.void(one.member, one.round);
    }
}

#[cfg(test)]
mod tests;
