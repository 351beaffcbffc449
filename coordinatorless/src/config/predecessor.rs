//! The run that a successor continues. A successor takes over the model, the place in the schedule and the final points.

use serde::{Deserialize, Serialize};

use super::RunConfig;
use crate::types::{Hash, RunId};

/// The key in a run's `[training]` table for [`RunConfig::predecessor`].
pub const PREDECESSOR: &str = "predecessor";

/// The last record of the run that a successor continues, and the totals up to that record.
///
/// The totals include those of the predecessor's own predecessors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Predecessor {
    pub run: RunId,
    /// The round of the last record.
    pub round: u64,
    /// The hash of the last record.
    pub record: Hash,
    /// The tokens in the model. The successor counts on from here, and so do its learning rate and its end.
    pub tokens: u64,
    /// The rounds of training. Settings that change with the round, such as `late`, go on from here.
    pub trained_rounds: u64,
    /// The hash of the file with the members' final points. The file stays outside the settings, which have at most
    /// [`super::MAX_CONFIG`] bytes, and outside the ledger, by which sponsors pay.
    pub points: Hash,
}

impl RunConfig {
    /// The run that this one continues.
    pub fn predecessor(&self) -> Option<Predecessor> {
        let table = self.training.get(PREDECESSOR)?;
        table.clone().try_into().ok()
    }

    /// The tokens in the model before round 1.
    pub fn inherited_tokens(&self) -> u64 {
        self.predecessor().map_or(0, |predecessor| predecessor.tokens)
    }
}
