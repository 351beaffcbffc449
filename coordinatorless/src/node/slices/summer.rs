//! The trainer's part in sums by slice (R35).

use std::fmt;

use bytes::Bytes;

use crate::types::Slot;

/// The computations on a round's slices. The node calls them outside its event loop. A node without them cannot follow a run
/// that sums by slice.
pub trait Summer: Send + Sync {
    /// Checks that a piece decodes.
    fn check_piece(&self, slot: Slot, slice: usize, piece: &Bytes) -> Result<(), SumError>;
    /// Checks that the shards of a sum decode.
    fn check_sum(&self, slot: Slot, slice: usize, shards: &[Bytes]) -> Result<(), SumError>;
    /// Returns the shards of the sum of these pieces, each with its tokens. They must be the same on every machine.
    fn sum(&self, slot: Slot, slice: usize, pieces: &[(u64, Bytes)]) -> Result<Vec<Bytes>, SumError>;
}

impl fmt::Debug for dyn Summer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Summer")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SumError {
    /// The bytes are at fault.
    #[error("{0}")]
    Malformed(String),
    /// This peer may be at fault, so nobody is accused.
    #[error("{0}")]
    Failed(String),
}
