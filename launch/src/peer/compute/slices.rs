//! The computations with which a peer sums slices and checks the sums of others.

use std::sync::Arc;

use bytes::Bytes;
use coordinatorless::node::{SumError, Summer};
use coordinatorless::types::Slot;
use observer::output::describe;
use trainer::aggregate::{AggregateError, Filter, Weighted};
use trainer::codec::{Codec, Slices};
use trainer::sums::sum;

use crate::peer::context::RunContext;

pub struct Summing(pub Arc<RunContext>);

impl Summing {
    /// Returns the slices and the filter of a round, if it has this slice.
    fn round(&self, slot: Slot, slice: usize) -> Result<(Slices, Filter), SumError> {
        let settings = self.0.settings(slot.branch, slot.round);
        let settings = settings.map_err(|error| SumError::Failed(describe(&error)))?;
        let filter = settings.filter();
        let slices = settings.slices.filter(|slices| slice < slices.sums().len());
        let slices = slices.ok_or_else(|| SumError::Failed(format!("round {} has no slice {slice}", slot.round)))?;
        Ok((slices, filter))
    }
}

fn malformed(error: impl ToString) -> SumError {
    SumError::Malformed(error.to_string())
}

impl Summer for Summing {
    fn check_piece(&self, slot: Slot, slice: usize, piece: &Bytes) -> Result<(), SumError> {
        self.round(slot, slice)?.0.pieces()[slice]
            .check(&[piece])
            .map_err(malformed)
    }

    fn check_sum(&self, slot: Slot, slice: usize, shards: &[Bytes]) -> Result<(), SumError> {
        self.round(slot, slice)?.0.sums()[slice]
            .check(shards)
            .map_err(malformed)
    }

    fn sum(&self, slot: Slot, slice: usize, pieces: &[(u64, Bytes)]) -> Result<Vec<Bytes>, SumError> {
        let (slices, filter) = self.round(slot, slice)?;
        let pieces = pieces.iter().map(|(tokens, piece)| Weighted {
            tokens: *tokens,
            shards: std::slice::from_ref(piece),
        });
        match sum(&slices, slice, &pieces.collect::<Vec<_>>(), filter, self.0.threads()) {
            Ok(shards) => Ok(shards.into_iter().map(Bytes::from).collect()),
            Err(error @ AggregateError::Decode { .. }) => Err(malformed(error)),
            Err(error) => Err(SumError::Failed(error.to_string())),
        }
    }
}
