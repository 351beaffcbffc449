//! The rounds that can still be audited, and the open disputes, as the agreed state has them.

use rkyv::{Archive, Deserialize, Serialize};

use crate::config::VerificationConfig;
use crate::types::*;
use crate::voters::Voters;

/// A member with this many strikes is treated like a proven cheat: it is banned and loses its unvested points.
pub const MAX_STRIKES: u32 = 3;

/// A round that can still be audited, with the data that verdicts on it are checked against.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct AuditableRound {
    pub round: Round,
    /// The seed (random bytes) that follows from this round's record. It determines who audits the round.
    pub seed: [u8; 32],
    /// The voting weights for this round's record, sorted by voter.
    pub weights: Vec<(PeerId, u64)>,
    /// Pairs of audited member and auditor, sorted: one for each selected auditor's verdict that a record already
    /// contains.
    pub audited_by: Vec<(PeerId, PeerId)>,
    /// The work that this round's record counts, sorted by member.
    pub work: Vec<Claim>,
    /// Members whose work of this round can no longer be disputed, after a settled dispute, a ban or a regroup.
    pub settled: Vec<PeerId>,
    /// Members whose trace a mismatch verdict has published. Auditors could copy it, so later matching verdicts earn no
    /// bounty.
    pub trace_published: Vec<PeerId>,
}

/// The part of a member's commit (its signed description of its work) that verdicts are checked against.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Claim {
    pub member: PeerId,
    /// Merkle root of the member's trace (loss and gradient norm of each training step).
    pub trace_root: Hash,
    /// Number of the member's tokens that the record counts.
    pub tokens: u64,
}

impl AuditableRound {
    /// Whether the auditor's VRF value `value` selects `auditor` to audit `member`. The products fit into `u128`:
    /// `value` has 64 bits, the factor for thousandths 10, and the sum of weights at most 48.
    pub fn selects(&self, verification: &VerificationConfig, auditor: &PeerId, member: &PeerId, value: u64) -> bool {
        let weight_of = |id: &PeerId| {
            let at = self.weights.binary_search_by_key(id, |(other, _)| *other);
            at.map_or(0, |at| u128::from(self.weights[at].1))
        };
        let total: u128 = self.weights.iter().map(|(_, weight)| u128::from(*weight)).sum();
        let others = total.saturating_sub(weight_of(member));
        let chance = u128::from(verification.audit_permille).saturating_mul(weight_of(auditor));
        // value / 2^64 < permille/1000 * weight/others, without dividing.
        auditor != member && (u128::from(value) * 1000).saturating_mul(others) < chance << 64
    }

    /// The counted work of this member.
    pub fn claim(&self, member: &PeerId) -> Option<&Claim> {
        let at = self.work.binary_search_by_key(member, |claim| claim.member);
        at.ok().map(|at| &self.work[at])
    }

    /// Whether `auditor` can be selected to audit this round at all: it had weight when the round's record was decided.
    pub fn can_select(&self, auditor: &PeerId) -> bool {
        self.weights.binary_search_by_key(auditor, |(id, _)| *id).is_ok()
    }

    /// Whether a record has this auditor's verdict on the member.
    pub fn is_audited_by(&self, member: PeerId, auditor: PeerId) -> bool {
        self.audited_by.binary_search(&(member, auditor)).is_ok()
    }

    pub(in crate::chain) fn add_auditor(&mut self, member: PeerId, auditor: PeerId) {
        if let Err(at) = self.audited_by.binary_search(&(member, auditor)) {
            self.audited_by.insert(at, (member, auditor));
        }
    }
}

/// A dispute over a member's round. A bad verdict starts it, and all voters then vote on the finding.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Dispute {
    /// The audited round.
    pub round: Round,
    /// The accused member.
    pub member: PeerId,
    /// The accuser's finding.
    pub finding: Finding,
    pub accuser: PeerId,
    /// Whether the accuser's verdict contains both the member's trace and the accuser's. If so, voters must replay the
    /// round as well.
    pub has_replay_proof: bool,
    /// The member's counted work in that round.
    pub claim: Claim,
    /// The round whose record contains the accusation.
    pub since: Round,
    /// Findings of voters, the accuser included, sorted by voter.
    pub votes: Vec<(PeerId, Finding)>,
}

impl Dispute {
    /// Whether this voter has yet to report its finding.
    pub fn awaits_vote_of(&self, voter: &PeerId) -> bool {
        *voter != self.member && self.votes.binary_search_by_key(voter, |(id, _)| *id).is_err()
    }

    pub(in crate::chain) fn add_vote(&mut self, voter: PeerId, finding: Finding) {
        if let Err(at) = self.votes.binary_search_by_key(&voter, |(id, _)| *id) {
            self.votes.insert(at, (voter, finding));
        }
    }

    /// Returns the finding that more than a third of the weight, and at least two voters, have reported. `None` if
    /// there is none yet.
    pub(in crate::chain) fn outcome(&self, voters: &Voters) -> Option<Finding> {
        let is_decided = |finding: &Finding| {
            let agreeing = self.votes.iter().filter(|(_, found)| found == finding);
            let weight = agreeing.clone().map(|(id, _)| voters.weight_of(id)).sum();
            agreeing.count() > 1 && voters.honest(weight)
        };
        let findings = [
            Finding::Mismatch,
            Finding::Match,
            Finding::TraceWithheld,
            Finding::NotOpened,
        ];
        findings.into_iter().find(is_decided)
    }

    /// Returns the accusation as part of a voter's audit task.
    pub fn accusation(&self) -> Accusation {
        Accusation {
            finding: self.finding,
            accuser: self.accuser,
            replay: self.finding != Finding::TraceWithheld || self.has_replay_proof,
        }
    }

    /// Whether the accuser had to replay the round. If so, the accusation took as much computation as the work itself.
    pub(in crate::chain) fn required_replay(&self) -> bool {
        self.finding == Finding::Mismatch || self.has_replay_proof
    }
}

/// An accusation that voters are to confirm or to clear.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accusation {
    /// The accuser's finding.
    pub finding: Finding,
    /// The accuser. Voters may also get the member's opened accumulators from it.
    pub accuser: PeerId,
    /// Whether voters must replay the round. If not, the member is accused only of sending no trace, and voters ask it
    /// for the trace.
    pub replay: bool,
}
