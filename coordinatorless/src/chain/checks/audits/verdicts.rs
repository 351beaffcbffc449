//! The results of a record's verdicts (R25). A match earns a bounty and proves its member, and any other finding opens a dispute.

use super::{AuditableRound, Audits, Claim, Dispute};
use crate::chain::by_id::number_of;
use crate::chain::outcome::Outcome;
use crate::chain::validators::openings;
use crate::chain::view::RunView;
use crate::types::*;

impl Audits {
    /// Takes a verdict of the next record.
    pub(in crate::chain) fn take_verdict(&mut self, run: RunView<'_>, signed: &SignedVerdict) -> Vec<Outcome> {
        let (verdict, auditor) = (&signed.verdict, signed.auditor);
        let (round, member) = (verdict.slot.round, verdict.member);
        let auditable = self.rounds.iter_mut().find(|one| one.round == round);
        let mut auditable = auditable.filter(|_| verdict.draw == 0);
        if let Some(auditable) = &mut auditable {
            auditable.add_auditor(member, auditor);
            // A mismatch verdict may publish the member's trace while other auditors can still ask for it.
            if verdict.finding == Finding::Mismatch && verdict.replay_proof.is_some() {
                auditable.trace_published.push(member);
            }
        }
        if openings::is_report(run, verdict) {
            return Vec::new();
        }
        let mut disputes = self.disputes.iter_mut();
        if let Some(open) = disputes.find(|one| (one.round, one.member) == (round, member)) {
            open.add_vote(auditor, verdict.finding);
            return Vec::new();
        }
        let Some((auditable, &claim)) = auditable.as_deref().and_then(|one| Some((one, one.claim(&member)?))) else {
            return Vec::new();
        };
        match verdict.finding {
            Finding::Match if !auditable.trace_published.contains(&member) => {
                return matched(run, auditable, auditor, claim);
            }
            Finding::Match => {}
            _ if auditable.settled.contains(&member) => {}
            finding => self.disputes.push(Dispute {
                round,
                member,
                finding,
                accuser: auditor,
                has_replay_proof: verdict.replay_proof.is_some(),
                claim,
                since: run.next_round(),
                votes: vec![(auditor, finding)],
            }),
        }
        Vec::new()
    }
}

/// Returns the pay for an audit of this claim.
pub(super) fn bounty(auditor: PeerId, claim: Claim) -> Outcome {
    Outcome::Audited {
        auditor,
        tokens: claim.tokens,
    }
}

fn matched(run: RunView<'_>, auditable: &AuditableRound, auditor: PeerId, claim: Claim) -> Vec<Outcome> {
    let Claim { member, tokens, .. } = claim;
    // An auditor that convicts a member must not lose the pay for its earlier audits. A match on a settled round may be a lie.
    if run.members.is_banned(&member) {
        return Vec::from_iter((!auditable.settled.contains(&member)).then(|| bounty(auditor, claim)));
    }
    let is_reliable = is_reliable(run, auditable, &auditor);
    let mut outcomes = vec![bounty(auditor, claim), Outcome::Matched { member, is_reliable }];
    // Members on probation could otherwise confirm each other's invented work.
    if !run.members.is_on_probation(&auditor) || run.has_validators {
        let round = auditable.round;
        outcomes.push(Outcome::Confirmed { member, round, tokens });
    }
    outcomes
}

/// Whether a voter of this round is no accomplice of a cheat, as long as the run's assumptions hold: it has a third of the
/// weight, or the run trusts its key.
fn is_reliable(run: RunView<'_>, auditable: &AuditableRound, auditor: &PeerId) -> bool {
    let own = number_of(&auditable.weights, auditor);
    let total: u64 = auditable.weights.iter().map(|(_, weight)| weight).sum();
    own > 0 && (3 * own >= total || (run.has_validators && !run.members.is_stranger(auditor)))
}
