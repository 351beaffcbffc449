//! Tells the user when contributions shrink or grow with the number of members, and when the run sums by slice.

use coordinatorless::chain::ChainState;
use coordinatorless::chain::scale::FIRST_SIZE;

use crate::peer::context::RunContext;

/// The run's size, its number of slices and its k, as this peer has last seen them.
#[derive(Default)]
pub(super) struct Sizing(Option<(u64, usize, usize)>);

impl Sizing {
    /// Returns a sentence if the round after `chain` has other slices, or another size and another k.
    pub fn follow(&mut self, context: &RunContext, chain: &ChainState) -> Option<String> {
        let (charter, next) = (&chain.charter, chain.agreed.round.next());
        let (old_size, old_slices, old_k) = self.0.unwrap_or((FIRST_SIZE, 0, context.training.compression.k));
        let slices = charter
            .slicing(&context.config, next)
            .map_or(0, |slicing| slicing.count);
        let size = Some(charter.size(next)).filter(|size| (*size, slices) != (old_size, old_slices))?;
        let compression = context.settings(chain.agreed.branch, next).ok()?.training.compression;
        let (k, chunk) = (compression.k, compression.chunk);
        self.0 = Some((size, slices, k));
        let how = match slices {
            0 if old_slices > 0 => ", and every member fetches all updates again".to_owned(),
            0 => String::new(),
            _ => format!(", and members sum {slices} slices of the model for each other"),
        };
        ((slices, k) != (old_slices, old_k))
            .then(|| format!("the run has up to {size} members, so each update holds {k} of every {chunk} values{how}"))
    }
}
