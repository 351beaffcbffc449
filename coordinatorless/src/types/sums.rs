//! The messages about sums by slice (R35 to R37, R41), which summers and voters sign. [`crate::chain::slices`] has the rules.

use rkyv::{Archive, Deserialize, Serialize};

use super::{Contribution, Finding, Hash, MemberSet, PeerId, Signature, Slot};

/// A summer's description of one slice's sum.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Sum {
    /// Run, branch and round; view 0.
    pub slot: Slot,
    pub slice: u32,
    /// Root of the model from which the members trained.
    pub model_root: Hash,
    /// The members whose pieces are in the sum.
    pub members: MemberSet,
    /// Hash of the list of their signed commits, which the summer serves to auditors. A lying member may have shown the summer
    /// another commit than the record has.
    pub inputs: Hash,
    pub shards: Vec<Hash>,
    /// Total size of the shards, in bytes, as the summer says.
    pub len: u64,
}

/// A sum with its summer's signature, as records contain it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SignedSum {
    pub summer: PeerId,
    pub sum: Sum,
    pub signature: Signature,
}

/// A fellow's message about a sum of the round in progress.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Opinion {
    pub slot: Slot,
    pub slice: u32,
    pub summer: PeerId,
    /// The name of the sum, which covers all that its summer has signed.
    pub blob: Hash,
    /// Whether the fellow has computed the same sum. If not, the round need not wait for its countersignature.
    pub confirms: bool,
}

/// The signature of an [`Opinion`] that confirms the record's sum of a slice.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Countersignature {
    pub slice: u32,
    pub fellow: PeerId,
    pub signature: Signature,
}

/// A voter's report.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Report {
    /// The result of checking a counted sum. [`Finding::NotOpened`] says that inputs are missing; the voter may report again.
    Verdict { slot: Slot, slice: u32, finding: Finding },
    /// Two commits of a member for one round, in order.
    Double(Box<(Contribution, Contribution)>),
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SignedReport {
    pub voter: PeerId,
    pub report: Report,
    pub signature: Signature,
}
