//! The `rkyv` layouts of the records and balances of protocol 8. Fields and variants must keep their order and types.
//! [`crate::types`] and [`crate::chain::ledger`] explain the fields under the same names.

use rkyv::{Archive, Deserialize, Serialize};

use crate::types::{Hash, PeerId, Round, RunId, Signature};

#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq)]
pub struct Slot {
    pub run: RunId,
    pub branch: u32,
    pub round: Round,
    pub view: u32,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct CertifiedRecord {
    pub record: Record,
    pub certificate: Certificate,
    pub regroup: Vec<(PeerId, Regroup, Signature)>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Record {
    pub slot: Slot,
    pub parent: Hash,
    pub parent_view: u32,
    pub changes: Vec<Change>,
    pub contributions: Vec<Contribution>,
    pub requeued: Vec<DataRange>,
    pub dropped: Vec<DataRange>,
    pub model_root: Hash,
    pub state_root: Hash,
    pub ledger_root: Hash,
    pub verdicts: Vec<SignedVerdict>,
    pub evidence: Vec<Evidence>,
    pub speeds: Vec<SpeedStep>,
    pub beacon: Beacon,
    pub recovered: Option<RecoveredProposal>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Certificate {
    pub slot: Slot,
    pub record: Hash,
    pub votes: Vec<(PeerId, Signature)>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Vote {
    pub slot: Slot,
    pub kind: VoteKind,
    pub record: Option<Hash>,
}

#[derive(Archive, Serialize, Deserialize)]
pub enum VoteKind {
    Prevote,
    Precommit,
}

#[derive(Archive, Serialize, Deserialize)]
pub enum Change {
    Join(Join, PeerId, Signature),
    Leave(Leave, PeerId, Signature),
    Evict(PeerId),
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Join {
    pub slot: Slot,
    pub vrf_key: [u8; 32],
    pub payout_address: String,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Leave {
    pub slot: Slot,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Contribution {
    pub member: PeerId,
    pub commit: Commit,
    pub signature: Signature,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Commit {
    pub slot: Slot,
    /// The round whose model the member trained from.
    pub base: Round,
    pub parent: Hash,
    pub model_root: Hash,
    pub blob: Hash,
    pub shards: Vec<Hash>,
    pub len: u64,
    pub tokens: u64,
    pub loss_micros: u64,
    pub trace_root: Hash,
    pub accumulator_before: Hash,
    pub accumulator_after: Hash,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct DataRange {
    pub start: u64,
    pub len: u64,
    pub failed_attempts: u8,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct SignedVerdict {
    pub auditor: PeerId,
    pub verdict: Verdict,
    pub signature: Signature,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Verdict {
    pub slot: Slot,
    pub member: PeerId,
    pub draw: u8,
    pub selection: Option<SortitionProof>,
    pub finding: Finding,
    pub distance_nanos: u64,
    /// The largest distance that the auditor accepted.
    pub bound_nanos: u64,
    pub replay_proof: Option<ReplayProof>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct SortitionProof {
    pub output: [u8; 32],
    pub proof: Signature,
}

#[derive(Archive, Serialize, Deserialize)]
pub enum Finding {
    Match,
    Mismatch,
    NotOpened,
    TraceWithheld,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct ReplayProof {
    pub salt: [u8; 32],
    pub trace: Vec<[u8; 12]>,
    pub member_trace: Vec<[u8; 12]>,
    pub member_signature: Signature,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Evidence {
    pub culprit: PeerId,
    pub first: (Vote, Signature),
    pub second: (Vote, Signature),
}

#[derive(Archive, Serialize, Deserialize)]
pub enum SpeedStep {
    Claimed(PeerId, SpeedClaim, Signature),
    Proven(PeerId),
}

#[derive(Archive, Serialize, Deserialize)]
pub struct SpeedClaim {
    pub slot: Slot,
    pub chains: Vec<SpeedChain>,
    pub root: Hash,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct SpeedChain {
    pub side: u32,
    pub products: u32,
    pub depth: u32,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Beacon {
    pub proposer: PeerId,
    pub view: u32,
    pub output: [u8; 32],
    pub proof: Signature,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct RecoveredProposal {
    pub polka: PolkaCertificate,
    pub record: Vec<u8>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct PolkaCertificate {
    pub view: u32,
    pub record: Hash,
    pub prevotes: Vec<(PeerId, Signature)>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Regroup {
    pub slot: Slot,
    pub attempt: u32,
    pub tip: Hash,
    pub polka: Option<PolkaCertificate>,
    pub survivors: Vec<PeerId>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Ledger {
    pub issued: u128,
    pub accounts: Vec<Account>,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Account {
    pub id: PeerId,
    pub address: String,
    pub tokens: u64,
    pub rounds: u64,
    pub rewarded_rounds: u64,
    pub audits: u64,
    pub proven_until: Round,
    pub proofs: u32,
    pub provisional: Vec<Grant>,
    pub vested: u128,
    pub contested: u128,
    pub slashed: u128,
    pub unpaid: u128,
    pub strikes: u32,
    pub last_strike: Round,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct Grant {
    pub round: Round,
    pub points: u128,
}
