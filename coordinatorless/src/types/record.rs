//! The record of a round, and the changes that it makes.

use rkyv::{Archive, Deserialize, Serialize};

use super::admission::{Join, Roster, SignedApplication};
use super::steering::Enactment;
use super::sums::{Countersignature, SignedReport, SignedSum};
use super::{
    Beacon, Certificate, Contribution, DataRange, Evidence, Hash, Leave, PeerId, RecoveredProposal, Regroup, Signature,
    SignedVerdict, Slot, SpeedStep, View,
};
use crate::evm::{Address, EvmSignature};

/// The content of a round that all members agree on. The chain of records is the ledger: from it follow membership,
/// weights (voting power), quotas (batches for each member), balances and seeds.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
pub struct Record {
    /// Run, branch and round; view 0, since a record stays the same when a later view proposes it again.
    pub slot: Slot,
    /// Hash of the record before.
    pub parent: Hash,
    /// The view (attempt to agree) in which the parent was decided. The proposers of earlier views failed, so they
    /// propose last for two rounds (R10).
    pub parent_view: View,
    /// Sorted by [`Change::subject`]. At most 8 concern the membership, or 64 in a large run.
    pub changes: Vec<Change>,
    /// Counted contributions, sorted by member.
    pub contributions: Vec<Contribution>,
    /// Batches that no counted contribution covers, sorted. They are assigned first in the next round.
    pub requeued: Vec<DataRange>,
    /// Batches that three members failed to deliver, sorted. They are given up.
    pub dropped: Vec<DataRange>,
    /// Root hash of the model after the round before this one.
    pub model_root: Hash,
    /// Hash of the agreed state without its ledger after the round before this one.
    pub state_root: Hash,
    /// Hash of the ledger of points after the round before this one.
    pub ledger_root: Hash,
    /// Auditors' verdicts, sorted: at most 64, of which at most 16 contain a [`ReplayProof`](super::ReplayProof); more in a large run.
    pub verdicts: Vec<SignedVerdict>,
    /// Proofs of double votes, at most 8, sorted by culprit (R22).
    pub evidence: Vec<Evidence>,
    /// Steps of speed tests, at most 16, sorted by member.
    pub speeds: Vec<SpeedStep>,
    pub beacon: Beacon,
    /// Only in the first record of a branch: a proposal from before the split, whose contributions this record counts
    /// (R20).
    pub recovered: Option<RecoveredProposal>,
}

impl Record {
    /// The contributions with work: all of them, unless the run is idle (R31).
    pub fn work(&self) -> impl Iterator<Item = &Contribution> {
        self.contributions.iter().filter(|one| !one.commit.is_empty())
    }

    /// The counted contribution of a member.
    pub fn commit_of(&self, member: &PeerId) -> Option<&Contribution> {
        let at = self.contributions.binary_search_by_key(member, |one| one.member);
        self.contributions.get(at.ok()?)
    }
}

/// A record with the proof that it was decided, as peers store and exchange it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
pub struct CertifiedRecord {
    pub record: Record,
    pub certificate: Certificate,
    /// Only in the first record of a branch: the signed statements of all members that continue on it (R20).
    pub regroup: Vec<(PeerId, Regroup, Signature)>,
}

/// The record that a view's proposer proposes.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
pub struct Proposal {
    /// Run, branch, round and view.
    pub slot: Slot,
    /// The earlier view in which more than 2/3 of the weight prevoted this record, if any.
    pub polka_view: Option<View>,
    pub record: Record,
}

/// A record's change to the members, the settings, the open statement or the sums.
///
/// The stored records of releases have this layout too, with the first three variants. So these keep their places, and no variant
/// may be larger than the first.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Change {
    /// Only a release's record has this variant, and the frozen rules check it (R42).
    Released(ReleasedJoin, PeerId, Signature),
    /// A member leaves. Signed by the member.
    Leave(Leave, PeerId, Signature),
    /// The other members evict this member (R15), because it has been silent for too long or delivers no work.
    Evict(PeerId),
    /// A peer joins from the next round on (R18). Signed by the peer.
    Join(Box<Join>, PeerId, Signature),
    /// A member signs the ledger's open statement without a commit (R30).
    Signature(PeerId, EvmSignature),
    /// An amendment passes (R32).
    Enactment(Box<Enactment>),
    /// These sums count, sorted by slice (R36).
    Sums(Vec<SignedSum>),
    /// The signatures that confirm these sums (R41).
    Countersignatures(Vec<Countersignature>),
    /// Voters' reports on earlier sums (R37).
    Reports(Vec<SignedReport>),
    /// The results of the entry test in this round; there may be none. In another round, an empty list calls a test (R38).
    Applications(Vec<SignedApplication>),
    /// The first record names the gathered members (R40).
    Roster(Roster),
    /// This member keeps the votes of the last worker (R30).
    Caretaker(PeerId),
}

const _: () =
    assert!(size_of::<ArchivedChange>() == 1 + size_of::<rkyv::Archived<(ReleasedJoin, PeerId, Signature)>>());

/// A release's request to join. [`crate::released::entries`] reads what else releases have sent in this form.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReleasedJoin {
    pub(crate) slot: Slot,
    pub(crate) vrf_key: [u8; 32],
    pub(crate) signer: Address,
    pub(crate) payout_address: String,
}

/// The subject of a change. A record has at most one change for each subject, in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    Member(PeerId),
    Enactment,
    Sums,
    Countersignatures,
    Reports,
    Applications,
    Roster,
    Caretaker,
}

impl Change {
    pub fn subject(&self) -> Subject {
        match self {
            Self::Released(_, id, _) | Self::Leave(_, id, _) | Self::Join(_, id, _) => Subject::Member(*id),
            Self::Evict(id) | Self::Signature(id, _) => Subject::Member(*id),
            Self::Enactment(_) => Subject::Enactment,
            Self::Sums(_) => Subject::Sums,
            Self::Countersignatures(_) => Subject::Countersignatures,
            Self::Reports(_) => Subject::Reports,
            Self::Applications(_) => Subject::Applications,
            Self::Roster(_) => Subject::Roster,
            Self::Caretaker(_) => Subject::Caretaker,
        }
    }

    /// The member that joins, leaves or is evicted; `None` for other changes.
    pub fn member(&self) -> Option<PeerId> {
        match self {
            Self::Join(_, id, _) | Self::Leave(_, id, _) | Self::Evict(id) => Some(*id),
            _ => None,
        }
    }

    /// Returns the changes that count these sums, which are none for an empty list.
    pub(crate) fn of_sums(
        sums: Vec<SignedSum>,
        countersignatures: Vec<Countersignature>,
    ) -> impl Iterator<Item = Self> {
        [Self::Sums(sums), Self::Countersignatures(countersignatures)]
            .into_iter()
            .filter(|change| !change.is_empty())
    }

    pub(crate) fn counts_sums(&self) -> bool {
        matches!(self, Self::Sums(_) | Self::Countersignatures(_))
    }

    /// Whether this is a list that says nothing. A valid record leaves it out.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Sums(list) => list.is_empty(),
            Self::Countersignatures(list) => list.is_empty(),
            Self::Reports(list) => list.is_empty(),
            _ => false,
        }
    }
}
