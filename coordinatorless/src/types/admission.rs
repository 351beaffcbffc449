//! Requests to join (R18). A peer signs one to become a member, and may add a pass or the result of an entry test (R38).

use rkyv::{Archive, Deserialize, Serialize};

use super::{Hash, PeerId, Round, RunId, Signature, Slot};
use crate::evm::Address;

/// A request to join the run (R18).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Join {
    /// Run, branch and the latest round that the peer knows. The request is valid for 16 rounds after that round.
    pub slot: Slot,
    /// Public key (schnorrkel) of the peer's verifiable random function (VRF): only the peer can compute its outputs,
    /// and anyone can check them. The signature of this message binds the key to the peer's id.
    pub vrf_key: [u8; 32],
    /// The address of the key with which the peer signs statements of the ledger (`chain::statements`).
    pub signer: Address,
    /// The address to which the peer's points are paid: at most 64 printable ASCII characters, or empty.
    pub payout_address: String,
    /// The peer's pass, if the run asks for one.
    pub guest: Option<Box<Guest>>,
}

/// The limits of a pass.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Terms {
    /// Number of peers that may join with the pass.
    pub seats: u32,
    /// The [`unix_time`](crate::pass::unix_time) from which on members refuse the pass, each by its own clock.
    pub expires: u64,
    /// The last round whose record may admit a guest. The chain has no clock, so this limit binds dishonest proposers.
    pub last_round: Round,
}

/// An inviter's permission for the holders of a key to join.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pass {
    /// The public key, which names the pass.
    pub key: PeerId,
    pub terms: Terms,
    pub inviter: PeerId,
    pub(crate) signature: Signature,
}

/// A pass that is made out to one peer.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Guest {
    pub pass: Pass,
    pub(crate) signature: Signature,
}

/// The number of rows that a proof names. They measure the work with a typical error of 18%.
pub const WINNERS: usize = 32;

/// A proof of computing work ([`crate::chain::lottery`]).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Proof {
    /// The number of rows that the winners show.
    pub rows: u64,
    /// The counters of the rows with the smallest numbers, in ascending order.
    pub winners: [u64; WINNERS],
}

/// A key's result of the entry test.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Application {
    /// The request to join, for the round of the test.
    pub join: Join,
    pub proof: Proof,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SignedApplication {
    pub applicant: PeerId,
    pub application: Application,
    pub signature: Signature,
}

/// The members that a founder has gathered before round 1 (R40).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Roster {
    /// Only the founder knows it in advance, so waiting strangers cannot prepare an open run's first entry test.
    pub salt: Hash,
    /// Requests to join, sorted by member.
    pub joins: Vec<(Join, PeerId, Signature)>,
}

/// A roster as its founder signs it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RosterMessage {
    pub run: RunId,
    pub roster: Roster,
}
