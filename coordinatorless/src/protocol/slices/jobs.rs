//! The work that sums by slice need of a driver.

use std::sync::Arc;

use crate::chain::ChainState;
use crate::chain::slices::{SignedSum, Sum};
use crate::chain::sums::countersignatures::Opinion;
use crate::types::*;
use crate::wire::Canonical;

#[derive(Clone, Debug)]
pub(crate) enum Job {
    /// Fetch these pieces of a contribution, each from the author or from the other summers of its slice, and check that they
    /// decode. The job is repeated until each has a result.
    Fetch(Box<Contribution>, Vec<(usize, Vec<PeerId>)>),
    /// Sum a slice of these contributions, whose pieces have arrived. Store the shards and the list. The sum has no shards yet.
    Sum(Sum, Vec<Contribution>),
    /// Fetch the inputs of a sum, and compute it again. The job is repeated until it has a result.
    Check(Arc<Check>),
}

#[derive(Clone, Debug)]
pub(crate) struct Check {
    /// The state before the sum's record.
    pub before: Arc<ChainState>,
    /// The commits of the listed members that this peer knows, sorted. For a counted sum, they are those of its record.
    pub commits: Vec<Contribution>,
    pub signed: SignedSum,
    /// Peers that may hold the inputs, besides their authors.
    pub providers: Vec<PeerId>,
    /// The round whose record makes the result useless.
    pub until: Round,
}

impl Check {
    /// Returns the bytes of the sum's list of inputs, if it has only the known commits. That is the usual case.
    pub fn known_inputs(&self) -> Option<Vec<u8>> {
        Some(self.commits.to_canonical()).filter(|bytes| Hash::of(bytes) == self.signed.sum.inputs)
    }
}

/// Names a job, so that a driver can pass over its repetitions while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JobKey {
    Fetch(Slot, PeerId),
    Sum(Slot, u32),
    Check(Slot, u32, PeerId),
}

impl Job {
    pub fn key(&self) -> JobKey {
        match self {
            Self::Fetch(one, _) => JobKey::Fetch(one.commit.slot, one.member),
            Self::Sum(sum, _) => JobKey::Sum(sum.slot, sum.slice),
            Self::Check(check) => JobKey::Check(check.signed.sum.slot, check.signed.sum.slice, check.signed.summer),
        }
    }
}

/// The result of a [`Job`].
#[derive(Clone, Debug)]
pub(crate) enum Done {
    /// The slices whose pieces have arrived, each with whether its piece decodes.
    Fetched(Box<Contribution>, Vec<(usize, bool)>),
    /// The sum, with its shards, and the commits in it.
    Summed(Sum, Vec<Contribution>),
    Checked {
        /// The hash of the record before the sum's round.
        parent: Hash,
        opinion: Opinion,
        /// The commits in the sum's list, if it is valid.
        inputs: Vec<Contribution>,
    },
}
