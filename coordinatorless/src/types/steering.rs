//! Amendments and ballots, which members sign to change a run (R32, R33). [`crate::chain::amendments`] has the rules.

use rkyv::{Archive, Deserialize, Serialize};

use super::{Hash, PeerId, Round, RunId, Signature};

/// A proposal to change a run.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Amendment {
    pub run: RunId,
    /// The id of the last amendment that has passed, apart from appended portions; zeros if there is none.
    pub after: Hash,
    pub author: PeerId,
    /// Keys of settings in ascending order, with their values in TOML. An empty value removes a setting.
    pub set: Vec<(String, String)>,
    pub restore: Option<Restore>,
    /// The first round whose record may contain the amendment.
    pub earliest: Round,
    /// The last such round.
    pub expires: Round,
    pub reason: String,
}

/// An earlier model to which a run goes back (R33).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Restore {
    /// The round after which the run had this model. 0 stands for the model with which it began.
    pub round: Round,
    pub model_root: Hash,
    /// Length of the model's snapshot in bytes.
    pub model_len: u64,
    /// The tokens from which this model has learned.
    pub tokens: u64,
}

/// A vote on an amendment. A yes also says that its signer is ready for the change.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ballot {
    pub amendment: Hash,
    pub yes: bool,
}

/// An amendment with the signatures of the ballots that pass it, sorted by voter.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Enactment {
    pub amendment: Amendment,
    pub ballots: Vec<(PeerId, Signature)>,
}

/// A ballot as its voter signs it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CastBallot {
    pub run: RunId,
    pub ballot: Ballot,
}
