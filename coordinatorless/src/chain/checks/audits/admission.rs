//! Which verdicts the next record may contain (R24, R25).

use std::collections::BTreeSet;

use super::{AuditableRound, Audits, trace_request_deadline};
use crate::chain::authority::Authority;
use crate::chain::limits::{self, MAX_REPLAYED, MAX_VERDICTS};
use crate::chain::membership::members::Member;
use crate::chain::validators::{Validators, unclear};
use crate::chain::view::RunView;
use crate::config::VerificationConfig;
use crate::types::*;

/// Maximum number of open disputes over members that did not answer an auditor: they did not open their accumulators,
/// or did not send their trace. Further accusations of this kind wait.
const MAX_UNPROVEN_DISPUTES: usize = 8;

impl Authority {
    /// Whether the auditor's VRF value `value` selects it to audit `member` in this `round`.
    pub fn selects(
        &self,
        verification: &VerificationConfig,
        round: &AuditableRound,
        auditor: &PeerId,
        member: &PeerId,
        value: u64,
    ) -> bool {
        match self {
            Self::Friends(_) => round.selects(verification, auditor, member, value),
            Self::Validators(validators) => validators.selects(round, auditor, member, value),
        }
    }
}

impl Audits {
    /// Sorts verdicts so that those that can wait come last: the matches.
    pub(crate) fn sort_by_urgency(run: RunView<'_>, verdicts: &mut [&SignedVerdict]) {
        match run.has_validators {
            true => Validators::take_turns(verdicts),
            false => verdicts.sort_by_key(|one| limits::is_routine(one)),
        }
    }

    /// The number of verdicts with a replay proof that the next record may have: one for each member.
    pub(crate) fn max_replayed(run: RunView<'_>) -> usize {
        run.members.active().count().max(MAX_REPLAYED)
    }

    /// The number of all verdicts that the next record may have.
    pub(crate) fn max_verdicts(&self, run: RunView<'_>) -> usize {
        // Each validator may have to report every claim of a round (R47).
        let claims = self.rounds.iter().map(|one| one.work.len()).max().unwrap_or(0);
        let reports = if run.has_validators {
            run.votes.weights().len() * claims
        } else {
            0
        };
        Self::max_replayed(run) + MAX_VERDICTS - MAX_REPLAYED + reports
    }

    /// Selects the verdicts that the next record has room for, and keeps their order. An accusation
    /// without a replay costs the accuser nothing but makes all voters send requests, so only a few such disputes may be open at a time.
    /// A run with validators has no such disputes. There, a discredited validator has one open accusation at most.
    pub(crate) fn fitting<'a>(
        &self,
        run: RunView<'_>,
        verdicts: impl IntoIterator<Item = &'a SignedVerdict>,
    ) -> Vec<&'a SignedVerdict> {
        let (max_verdicts, max_replayed) = (self.max_verdicts(run), Self::max_replayed(run));
        let unproven = self.disputes.iter().filter(|one| !one.required_replay());
        let (mut unproven, mut replayed, mut all) = (unproven.count(), 0, 0);

        let mut accusers: BTreeSet<PeerId> = self.disputes.iter().map(|one| one.accuser).collect();
        let fits = |signed: &&SignedVerdict| {
            let verdict = &signed.verdict;
            let has_proof = verdict.replay_proof.is_some();
            let is_new_case = verdict.draw == 0 && self.dispute(verdict).is_none();
            let opens =
                is_new_case && !has_proof && matches!(verdict.finding, Finding::NotOpened | Finding::TraceWithheld);
            let is_rationed = is_new_case
                && verdict.finding == Finding::Mismatch
                && run.has_validators
                && Validators::is_discredited(run.ledger, &signed.auditor);
            let has_room = all < max_verdicts
                && (!has_proof || replayed < max_replayed)
                && (!opens || run.has_validators || unproven < MAX_UNPROVEN_DISPUTES)
                && (!is_rationed || accusers.insert(signed.auditor));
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
    pub(crate) fn awaits(&self, run: RunView<'_>, signed: &SignedVerdict) -> bool {
        self.check_awaited(run, signed).is_ok()
    }

    /// Whether this verdict must wait, because it would publish a trace that other auditors may still ask for. A
    /// mismatch verdict need not wait: after it nobody is paid for a match on the round, so a copy of the trace earns
    /// nothing.
    pub fn must_be_withheld(run: RunView<'_>, verdict: &Verdict) -> bool {
        let publishes = match verdict.finding {
            Finding::Match => true,
            Finding::Mismatch | Finding::Unclear => false,
            Finding::NotOpened | Finding::TraceWithheld => verdict.replay_proof.is_some(),
        };
        let deadline = trace_request_deadline(&run.config.verification, verdict.slot.round);
        verdict.draw == 0 && publishes && run.agreed.round <= deadline
    }

    /// Checks everything about a verdict that may change from record to record. A proposer drops a verdict that no
    /// longer passes; otherwise nobody would vote for its records.
    pub(in crate::chain) fn check_awaited(&self, run: RunView<'_>, signed: &SignedVerdict) -> Result<(), &'static str> {
        const UNEXPECTED: &str = "not expected: for another branch, of another auditor, too late, or repeated";
        let (verdict, auditor, round) = (&signed.verdict, signed.auditor, signed.verdict.slot.round);
        // A match waits for several rounds. Its proofs bind it to the round's seed and trace, so it outlasts a regroup (R20) and
        // its member's ban.
        let is_proven = verdict.is_audit_match();
        if run.members.is_banned(&verdict.member) && !is_proven {
            return Err("about a member that is already banned");
        }
        if verdict.slot.run != run.agreed.run || (verdict.slot.branch != run.agreed.branch && !is_proven) {
            return Err(UNEXPECTED);
        }
        if verdict.finding == Finding::TraceWithheld && run.has_validators {
            return Err("about a withheld trace, which is no offence in a run with validators");
        }
        if verdict.finding == Finding::Unclear && !unclear::is_penalized(run) {
            return Err("about unclear work, which is no offence in this run");
        }
        if verdict.draw > 0 {
            let is_awaited = self.dispute(verdict).is_some_and(|open| open.awaits_vote_of(&auditor));
            return (run.votes.is_voter(&auditor) && is_awaited)
                .then_some(())
                .ok_or(UNEXPECTED);
        }
        if self
            .auditable(round)
            .is_none_or(|open| open.is_audited_by(verdict.member, auditor))
        {
            return Err(UNEXPECTED);
        }
        if !run
            .members
            .get(&verdict.member)
            .is_some_and(|member| member.worked_in(round))
        {
            return Err("on work that was not counted");
        }
        // An auditor that joined again after this round may have another VRF key now, unless the chain has remembered it all along.
        // Its accusations do not count in any case, because it may have asked while it was catching up.
        let is_kept = verdict.finding == Finding::Match;
        let is_remembered = |one: &Member| is_kept && one.work.first().is_some_and(|(at, _)| *at <= round);
        let known = run
            .members
            .get(&auditor)
            .filter(|one| one.joined <= round || is_remembered(one));
        match known.is_some_and(|member| !member.is_banned()) {
            true => Ok(()),
            false => Err("the auditor was no member when its seed was made, or is banned"),
        }
    }
}
