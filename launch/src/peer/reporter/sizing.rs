//! Tells the user when contributions shrink or grow with the number of members.

use coordinatorless::chain::ChainState;
use coordinatorless::chain::scale::FIRST_SIZE;

use crate::peer::context::RunContext;

/// The run's size and its k, as this peer has last seen them.
#[derive(Default)]
pub(super) struct Sizing(Option<(u64, usize)>);

impl Sizing {
    /// Returns a sentence if the round after `chain` has another size and another k.
    pub fn follow(&mut self, context: &RunContext, chain: &ChainState) -> Option<String> {
        let next = chain.agreed.round.next();
        let (old_size, old_k) = self.0.unwrap_or((FIRST_SIZE, context.training.compression.k));
        let size = Some(chain.charter().size(next)).filter(|size| *size != old_size)?;
        let compression = context.settings(chain.agreed.branch, next).ok()?.training.compression;
        let (k, chunk) = (compression.k, compression.chunk);
        self.0 = Some((size, k));
        (k != old_k)
            .then(|| format!("the run has up to {size} members, so each update holds {k} of every {chunk} values"))
    }
}
