//! Audits: an auditor replays (trains again) another member's round, and reports a verdict. This module defines who
//! audits whom, and what follows from the verdicts (selection R24, verdicts R25, openings R26, disputes R27).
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
//!   hiding must not pay better. Each member is excused from a few such audits (`audits/excuses.rs`).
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

mod admission;
mod disputes;
mod excuses;
mod verdicts;

use rkyv::{Archive, Deserialize, Serialize};

pub use super::leaves::OPENED_LEAVES;
pub use super::open_audits::*;
use crate::chain::by_id::ById;
pub use crate::chain::limits::{MAX_REPLAYED, MAX_VERDICTS};
use crate::chain::membership::assignment::TrainingTask;
use crate::chain::view::RunView;
use crate::config::{RunConfig, VerificationConfig};
use crate::types::*;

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
    /// Whether a validator only fetches the member's opening, and replays nothing (R47).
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

/// The owner of the open audits and disputes.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Audits {
    rounds: Vec<AuditableRound>,
    disputes: Vec<Dispute>,
    excuses: ById<Excuses>,
}

/// The breaks in which a member's audits were excused.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Excuses {
    used: u64,
    /// Identifies the stay before the last of these breaks: its last round with work.
    last_stay: Option<Round>,
}

impl Audits {
    /// Rounds that can still be audited, oldest first (R24).
    pub fn rounds(&self) -> &[AuditableRound] {
        &self.rounds
    }

    /// Open disputes over audited rounds, sorted (R27).
    pub fn disputes(&self) -> &[Dispute] {
        &self.disputes
    }

    /// Whether a round can still be audited, or a dispute is open.
    pub fn are_open(&self) -> bool {
        !self.rounds.is_empty() || !self.disputes.is_empty()
    }

    /// Returns the data that verdicts on `round` are checked against; `None` if the round cannot be audited any more.
    pub fn auditable(&self, round: Round) -> Option<&AuditableRound> {
        self.rounds.iter().find(|one| one.round == round)
    }

    /// The dispute that this verdict belongs to.
    pub fn dispute(&self, verdict: &Verdict) -> Option<&Dispute> {
        self.dispute_over(verdict.slot.round, verdict.member)
    }

    pub(in crate::chain) fn dispute_over(&self, round: Round, member: PeerId) -> Option<&Dispute> {
        self.disputes
            .iter()
            .find(|one| (one.round, one.member) == (round, member))
    }

    /// The number of records that may still contain the verdict of an audit. It is 0 once the case is settled.
    pub fn records_left(&self, run: RunView<'_>, task: &AuditTask) -> u64 {
        let (round, member) = (task.work.round, task.contribution.member);
        let since = match task.draw {
            0 => self.auditable(round).map(|open| open.round),
            _ => self.dispute_over(round, member).map(|open| open.since),
        };
        let since = since.filter(|_| task.work.branch == run.agreed.branch && !run.members.is_banned(&member));
        since.map_or(0, |since| {
            (since.0 + run.config.verification.verdict_rounds).saturating_sub(run.agreed.round.0)
        })
    }

    /// The oldest round whose points an audit or a dispute can still take.
    pub(in crate::chain) fn oldest_in_question(&self, run: RunView<'_>) -> Round {
        let auditable = Round(
            run.agreed
                .round
                .0
                .saturating_sub(2 * run.config.verification.verdict_rounds),
        );
        self.disputes.iter().map(|open| open.round).fold(auditable, Round::min)
    }

    /// Opens the round of the last `record` for audits of the work that the record counts.
    pub(in crate::chain) fn open_round(&mut self, run: RunView<'_>, record: &Record) {
        let claim = |one: &Contribution| Claim {
            member: one.member,
            trace_root: one.commit.trace_root,
            tokens: one.commit.tokens,
        };
        let authors = record.contributions.iter().map(|one| one.member);
        self.rounds.push(AuditableRound {
            round: record.slot.round,
            seed: run.agreed.seed,
            weights: run.votes.weights().to_vec(),
            audited_by: Vec::new(),
            work: record.contributions.iter().map(claim).collect(),
            settled: authors.filter(|id| run.members.is_banned(id)).collect(),
            trace_published: Vec::new(),
        });
    }

    /// Ends the disputes of the old branch without a result (R20). Its rounds still take the matches that auditors have found, but no
    /// new dispute.
    pub(in crate::chain) fn regroup(&mut self) {
        for open in &mut self.rounds {
            open.settled = open.work.iter().map(|claim| claim.member).collect();
        }
        self.disputes.clear();
    }
}

#[cfg(test)]
mod tests;
