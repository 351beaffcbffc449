//! Everything that peers sign or store. Separate types for ids, hashes and rounds prevent mix-ups.
//!
//! Structures that travel or are hashed have one canonical `rkyv` encoding: integers of fixed width, little-endian, and
//! sequences sorted where the documentation says so.
//!
//! Numbers such as R4 name rules of the protocol. The table in [`crate::protocol`] lists them.

pub mod admission;
pub mod offers;
mod record;
pub mod steering;
pub mod sums;

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

pub use self::admission::Join;
pub use self::record::{CertifiedRecord, Change, Proposal, Record, ReleasedJoin, Subject};
use crate::evm::EvmSignature;

/// Defines a type for 32-byte ids, with a text form and an order.
macro_rules! id32 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Hash, Default)]
        #[rkyv(derive(PartialEq, Eq, PartialOrd, Ord))]
        pub struct $name(pub [u8; 32]);

        impl Ord for $name {
            /// Orders ids by their bytes. Compares the first eight bytes as one integer: they nearly always differ, and
            /// this is faster than `memcmp`.
            #[inline]
            fn cmp(&self, other: &Self) -> std::cmp::Ordering {
                let head = |id: &Self| id.0.first_chunk().map_or(0, |head| u64::from_be_bytes(*head));
                head(self).cmp(&head(other)).then_with(|| self.0.cmp(&other.0))
            }
        }
        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// The first ten hexadecimal digits, for people.
            pub fn short(&self) -> String {
                self.to_string()[..10].to_owned()
            }
            /// Reads 64 hexadecimal digits.
            pub fn from_hex(text: &str) -> Option<Self> {
                blake3::Hash::from_hex(text).ok().map(|hash| Self(*hash.as_bytes()))
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(blake3::Hash::from_bytes(self.0).to_hex().as_str())
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.short())
            }
        }
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                Self::from_hex(&text).ok_or_else(|| {
                    serde::de::Error::custom(format!("expected 64 hexadecimal digits, found {text:?}"))
                })
            }
        }
    };
}

id32!(
    /// A peer's id: its ed25519 public key, which is also its iroh endpoint id (identity, R1).
    PeerId
);
id32!(
    /// The hash of a run's `run.toml` (R2).
    RunId
);
id32!(
    /// A BLAKE3 hash of a record, a blob, a model or a state.
    Hash
);

impl RunId {
    /// The id of the run whose `run.toml` has these bytes.
    pub fn of_config(bytes: &[u8]) -> Self {
        Self(blake3::derive_key("murmur/v1/run-config", bytes))
    }
}

impl Hash {
    /// BLAKE3 of `bytes`. Peers request a blob (bytes that other peers serve) by this hash.
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }
    /// BLAKE3 of `bytes` for one purpose, which `context` names: other contexts give other hashes (see
    /// `blake3::derive_key`).
    pub fn derive(context: &str, bytes: &[u8]) -> Self {
        Self(blake3::derive_key(context, bytes))
    }
}

/// A round of a run. Training begins in round 1. Round 0 stands for the state before it (the genesis).
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(transparent)]
pub struct Round(pub u64);

impl Round {
    /// The round after this one. The last possible round is its own successor, since others can name any round.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
    /// The round before this one. For round 0 it is round 0 itself.
    pub fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A branch of the record chain: a separate continuation of the run. A run starts on branch 0. A new branch starts when
/// members regroup, that is, continue without the members that they cannot reach (R20).
pub type Branch = u32;
/// An attempt to agree on a round's record, counted from 0.
pub type View = u32;
/// Microseconds on this peer's monotonic clock, or on the simulator's virtual clock.
pub type Micros = u64;
/// One second in [`Micros`].
pub const SECOND: Micros = 1_000_000;

/// Converts configured seconds into [`Micros`]. `RunConfig::validate` has checked that they are finite and not
/// negative, and that the result fits.
pub fn micros(secs: f64) -> Micros {
    (secs * SECOND as f64).round() as Micros
}

/// The number of a batch in the run's data stream: an endless series of batches, shuffled anew in each epoch.
pub type BatchIndex = u64;

/// An ed25519 signature.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Signature(pub [u8; 64]);

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sig:{:02x}{:02x}{:02x}", self.0[0], self.0[1], self.0[2])
    }
}

/// The place of a message in a run. Every signature covers it, so no message can be replayed in another run, branch,
/// round or view (R1).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Slot {
    pub run: RunId,
    pub branch: Branch,
    pub round: Round,
    /// The view, or 0 for messages that belong to no view.
    pub view: View,
}

/// Consecutive batches of the data stream (assignment, R7).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct DataRange {
    pub start: BatchIndex,
    /// Number of batches.
    pub len: u64,
    /// Number of members that were assigned this range and delivered nothing.
    pub failed_attempts: u8,
}

/// A member's description of its contribution (its compressed update of the model) to one round (R4). The member signs
/// it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Commit {
    /// Run, branch and round; view 0.
    pub slot: Slot,
    /// Hash of the record before this round.
    pub parent: Hash,
    /// Root hash of the model that the member trained from. If it differs from the agreed one, the contribution does
    /// not count, but this is no offence (R14).
    pub model_root: Hash,
    /// BLAKE3 of the concatenated hashes of the contribution's shards (parts): an iroh-blobs hash sequence.
    pub blob: Hash,
    /// Hashes of the shards in order, each shard of at most 4 MiB.
    pub shards: Vec<Hash>,
    /// Total size of the shards, in bytes, as the member says.
    pub len: u64,
    /// Number of tokens that the member trained on: those of whole batches, from the start of its assignment.
    pub tokens: u64,
    /// Mean training loss, in millionths of a nat per token. For information only. Its highest bit
    /// marks a protest, which [`Commit::stated_loss_micros`] leaves out.
    pub loss_micros: u64,
    /// Merkle root of the trace: loss and gradient norm of each training step ([`Trace::root`]).
    pub trace_root: Hash,
    /// Root hash of the accumulator (what the member has learned but not sent yet) before the round. It equals
    /// `accumulator_after` in the member's last counted commit. A member without such a commit starts with an
    /// accumulator of zeros, and so may a member that lost its accumulator in a restart (R19).
    pub accumulator_before: Hash,
    /// Root hash of the accumulator after the round, if this commit is counted (named in the round's record).
    pub accumulator_after: Hash,
    /// The member's signature under the ledger's latest statement, which tells contracts whom to pay. `None` unless the
    /// members still wait for this signature (`chain::statements`).
    pub statement_signature: Option<Box<EvmSignature>>,
}

impl Commit {
    /// The mean training loss in millionths of a nat per token. The records of releases may have a flag in its highest bit.
    pub fn stated_loss_micros(&self) -> u64 {
        self.loss_micros & (u64::MAX >> 1)
    }

    /// Whether this commit describes no work. It only shows that its member is present in an idle run (R31).
    pub fn is_empty(&self) -> bool {
        self.tokens == 0
    }
}

/// A commit with its member's signature. Records contain it in full, so that anyone can check a
/// record without other data.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Contribution {
    pub member: PeerId,
    pub commit: Commit,
    pub signature: Signature,
}

/// A member's announcement that it leaves.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Leave {
    /// Run, branch and round.
    pub slot: Slot,
}

/// A signature of the ledger's open statement, from a signer that has no commit to carry it (R30).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StatementSignature {
    /// Run, branch and the round in progress.
    pub slot: Slot,
    pub signature: EvmSignature,
}

/// The name that a member has given itself, and the offers of money that it announces.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NameClaim {
    pub run: RunId,
    /// A name replaces one with a lower version.
    pub version: u64,
    pub name: String,
    pub offers: Vec<offers::AnnouncedOffer>,
}

/// Asks a voter for the proposal of this slot and record (R10).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ProposalRequest {
    pub slot: Slot,
    pub record: Hash,
}

/// The result of an audit.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Finding {
    /// The replay (the auditor's repetition of the work) matches the contribution within rounding.
    Match,
    /// The replay does not match.
    Mismatch,
    /// The member did not show the auditor its accumulators.
    NotOpened,
    /// The replay matches, but the member sent no trace, or one that differs from the auditor's ([`ReplayProof`]).
    TraceWithheld,
    /// The replay differs by too much for a match, and by too little for a mismatch. Only validators report this (R48).
    Unclear,
}

impl Finding {
    /// One word for events and `--json`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Match => "match",
            Self::Mismatch => "mismatch",
            Self::NotOpened => "not_opened",
            Self::TraceWithheld => "trace_withheld",
            Self::Unclear => "unclear",
        }
    }
}

/// Proof of a private random selection: the VRF output that made a member an auditor (R24).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SortitionProof {
    /// The VRF output, as schnorrkel encodes it (`VRFPreOut`).
    pub output: [u8; 32],
    /// The proof that the output belongs to the member's VRF key.
    pub proof: Signature,
}

/// One entry for each training step of a member's round: the loss (`f32`) and the gradient's norm before clipping
/// (`f64`), both as little-endian bits. Only peers that trained or replayed the round know it. At most [`MAX_STEPS`]
/// entries.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Trace(pub Vec<[u8; 12]>);

/// Maximum number of training steps of a member in a round. A verdict may contain two traces of this length, which take
/// 24 KiB. So 16 such verdicts fill less than half of the longest record.
pub const MAX_STEPS: u64 = 1024;

/// Proof that an auditor replayed a round before it knew the member's trace: the auditor first sent a hash of its own
/// trace, the commitment (`chain::trace_proof`).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReplayProof {
    /// Random bytes that the auditor hashed together with `trace`, so that nobody could guess the trace from the
    /// commitment. With salt and trace, anyone can check the commitment.
    pub salt: [u8; 32],
    /// The auditor's trace.
    pub trace: Trace,
    /// The trace that the member sent in answer to the auditor's commitment.
    pub member_trace: Trace,
    /// The member's signature over slot, auditor, commitment and the root of `member_trace`.
    pub member_signature: Signature,
}

/// An auditor's signed result for one member's round (R25).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Verdict {
    /// Run, branch and the *audited* round; view 0.
    pub slot: Slot,
    /// The audited member.
    pub member: PeerId,
    /// 0 if the auditor was selected at random (sortition), 1 for a vote in a dispute.
    pub draw: u8,
    /// Proof that the auditor was selected at random; `None` in a dispute.
    pub selection: Option<SortitionProof>,
    pub finding: Finding,
    /// Relative L2 distance between contribution and replay, in billionths (saturating).
    pub distance_nanos: u64,
    /// The traces of auditor and member. Always `None` in a dispute. Otherwise it depends on the finding:
    /// - match: both traces, as proof of the replay;
    /// - trace withheld: both, if the member sent a trace that differs; `None` if it sent none;
    /// - mismatch: both, if the member sent its own, so that the record shows the first step that differs;
    /// - not opened: `None`.
    pub replay_proof: Option<ReplayProof>,
}

impl Verdict {
    /// Whether a selected auditor reports a match. A vote in a dispute is no such match.
    pub(crate) fn is_audit_match(&self) -> bool {
        self.draw == 0 && self.finding == Finding::Match
    }
}

/// A verdict with its auditor's signature, as records contain it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SignedVerdict {
    pub auditor: PeerId,
    pub verdict: Verdict,
    pub signature: Signature,
}

/// A chain of matrix products in a speed test. Each product's result is a factor of the next.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SpeedChain {
    /// Number of rows, and also of columns, of each matrix.
    pub side: u32,
    /// Number of products, a multiple of `depth`.
    pub products: u32,
    /// The Merkle root of the test ([`SpeedClaim::root`]) covers the result after every `depth` products.
    pub depth: u32,
}

/// A member's result in a speed test (`chain::speed_tests`).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SpeedClaim {
    /// Run, branch and the round after the record that requested the test; view 0.
    pub slot: Slot,
    /// The products that the member computed.
    pub chains: Vec<SpeedChain>,
    /// Merkle root of the results.
    pub root: Hash,
}

/// A step of a speed test, as records contain it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum SpeedStep {
    /// The member's signed claim arrived in time.
    Claimed(PeerId, SpeedClaim, Signature),
    /// The member showed the results that a random seed selected, and they are correct.
    Proven(PeerId),
}

impl SpeedStep {
    /// The tested member.
    pub fn member(&self) -> PeerId {
        match self {
            Self::Claimed(member, ..) | Self::Proven(member) => *member,
        }
    }
}

/// The output of the first proposer's verifiable random function (VRF) for the previous seed. The next seed, which
/// determines the random choices after this record, follows from this output (R23).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Beacon {
    /// The member that proposed the record first. Others may have proposed it again in later views.
    pub proposer: PeerId,
    /// The view in which this proposer proposed the record.
    pub view: View,
    /// The VRF output, as schnorrkel encodes it (`VRFPreOut`).
    pub output: [u8; 32],
    /// The proof that the output belongs to the proposer's VRF key.
    pub proof: Signature,
}

/// Proof that a record was decided: precommits (final votes) of voters with more than 2/3 of the weight.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Hash, Debug)]
pub struct Certificate {
    /// Run, branch, round, and the view that decided.
    pub slot: Slot,
    pub record: Hash,
    /// Voters with their precommit signatures, sorted by voter.
    pub votes: Vec<(PeerId, Signature)>,
}

/// The two kinds of vote. In each view, a voter signs at most one of each.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum VoteKind {
    /// "I hold the data of all contributions in this record, and it follows the rules" (R11).
    Prevote,
    /// "More than 2/3 of the weight prevoted this record."
    Precommit,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Vote {
    /// Run, branch, round and view.
    pub slot: Slot,
    pub kind: VoteKind,
    /// The record voted for. `None` is a vote for no record in this view (nil).
    pub record: Option<Hash>,
}

/// Two different votes of one voter, of the same kind and for the same slot. They prove the offence by themselves
/// (R22).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Evidence {
    /// The voter that signed both votes.
    pub culprit: PeerId,
    /// The smaller of the two votes in the order of [`Vote`], with its signature.
    pub first: (Vote, Signature),
    /// The other vote with its signature.
    pub second: (Vote, Signature),
}

impl Evidence {
    /// Puts the two votes in order.
    pub fn new(culprit: PeerId, one: (Vote, Signature), other: (Vote, Signature)) -> Self {
        let (first, second) = if one.0 <= other.0 { (one, other) } else { (other, one) };
        Self { culprit, first, second }
    }
}

/// A signed message that each member sends every second: its last record, the contributions it holds, and the members
/// it hears. Other peers use heartbeats to find contributions and to judge which members are alive. A heartbeat proves
/// nothing (R9, R15).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Heartbeat {
    /// Run, branch and the round in progress.
    pub slot: Slot,
    /// Rises with each heartbeat, so that an older one never replaces a newer one.
    pub sequence: u64,
    /// Hash of the last certified record that the sender knows.
    pub tip: Hash,
    /// The round of `tip`.
    pub tip_round: Round,
    /// Members whose contribution to this round the sender holds in full and has decoded. In a round that sums by slice (R35):
    /// members whose commit it has, and after them three bits for each slice, for the sums that it holds.
    pub held: MemberSet,
    /// Members that are alive: the sender has heard them within the last few seconds. In a large run, other voters may
    /// have heard them instead.
    pub alive: MemberSet,
    /// Members that the sender has heard within the last `membership.evict_after_rounds` rounds. In a large run, other
    /// voters may have heard them instead.
    pub heard: MemberSet,
    /// The sender's findings about the speed tests in progress, in their order. Bit `i`: the claim of test `i` arrived
    /// in time. Bit `16 + i`: the member opened the selected results (showed them with a proof), and they are correct.
    pub speeds: u32,
    /// `None` if the sender is no member, or has not reported on this round yet.
    pub presence: Option<Presence>,
    /// `None` unless the sender is a validator, or has lost its log.
    pub duty: Option<Duty>,
}

/// A validator's report on its votes and audits in the round in progress.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Duty {
    pub voting: Voting,
    /// The validator's view. While its voting is suspended, the first view in which it could vote, or 0 if it offers none.
    pub view: View,
    /// The number of its unfinished audits of rounds before the last decided one.
    pub backlog: u16,
}

/// Says whether a member has its log of votes (restart, R19).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Voting {
    #[default]
    Usual,
    /// The member has lost its log, and does not vote.
    Suspended,
    /// The validator has lost its log, and votes because the round needs its vote.
    Resumed,
}

/// The part that a heartbeat's sender takes in the round in progress.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Presence {
    /// It has been in the round without a break.
    Steady,
    /// It has missed a part of the round.
    Returning,
    /// It only serves data, so nobody should wait for its work.
    Serving,
}

/// A set of members. Bit `i` stands for the member with index `i` among the active members at the start of the
/// heartbeat's round, sorted by id. Sender and receiver must therefore be in the same round.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct MemberSet(Vec<u8>);

impl MemberSet {
    /// The set of all indices below `members` for which `holds` returns true.
    pub fn new(members: usize, holds: impl Fn(usize) -> bool) -> Self {
        let mut bytes = vec![0; members.div_ceil(8)];
        for at in (0..members).filter(|at| holds(*at)) {
            bytes[at / 8] |= 1 << (at % 8);
        }
        Self(bytes)
    }

    pub fn contains(&self, at: usize) -> bool {
        self.0.get(at / 8).is_some_and(|byte| byte & (1 << (at % 8)) != 0)
    }

    /// The indices of the members that are in this set and not in `before`, ascending.
    pub fn difference<'a>(&'a self, before: Option<&'a Self>) -> impl Iterator<Item = usize> + 'a {
        let had = move |at: usize| before.and_then(|before| before.0.get(at)).copied().unwrap_or(0);
        let new = self.0.iter().enumerate().map(move |(at, byte)| (at, byte & !had(at)));
        new.filter(|(_, byte)| *byte != 0).flat_map(|(at, byte)| {
            let set = (0..8).filter(move |bit| byte & (1 << bit) != 0);
            set.map(move |bit| at * 8 + bit)
        })
    }

    /// The indices of the members of this set, ascending.
    pub fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        self.difference(None)
    }

    /// Returns whether this can be a set among `members` members: it has the right length and no bit beyond the last
    /// member.
    pub fn is_valid_for(&self, members: usize) -> bool {
        let spare = self.0.len() * 8 - members.min(self.0.len() * 8);
        self.0.len() == members.div_ceil(8) && self.0.last().is_none_or(|last| last.leading_zeros() as usize >= spare)
    }

    /// Length of the encoding, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }
}

/// Proof of a polka: more than 2/3 of the weight prevoted one record in one view. Other members may have decided the
/// record in that view without this peer's knowledge (R20).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PolkaCertificate {
    pub view: View,
    pub record: Hash,
    /// Voters with their prevote signatures, sorted by voter.
    pub prevotes: Vec<(PeerId, Signature)>,
}

/// A proposal from before a split that the new branch must carry over, since members that are gone may have decided it
/// (R20).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecoveredProposal {
    /// The proof that the proposal must be carried over: more than 2/3 of the weight prevoted it.
    pub polka: PolkaCertificate,
    /// The proposed record's canonical bytes. Its contributions, requeued and dropped batches are left
    /// out: they are those of the record that carries it.
    pub record: Vec<u8>,
}

/// A member's statement that the quorum is lost. It names the members with which the signer would continue (R20).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Regroup {
    /// Run, and the branch and round that are stuck; view 0.
    pub slot: Slot,
    /// The number of this attempt to continue without the others, from 1. A member signs one statement for each
    /// attempt. If it begins a second branch at the same fork, it does so with a higher attempt.
    pub attempt: u32,
    /// Hash of the latest certified record.
    pub tip: Hash,
    /// The latest polka that the signer saw in the stuck round, if any. The record with the latest polka among all
    /// survivors' statements may have been decided, so the first record of the new branch must count the same
    /// contributions.
    pub polka: Option<PolkaCertificate>,
    /// The members that would continue together, the signer included; sorted.
    pub survivors: Vec<PeerId>,
}
