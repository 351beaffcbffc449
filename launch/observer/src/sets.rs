//! The data sets of a run that has several, as one peer has seen them: `sets.json`, and the event `set_eval`.

use std::path::Path;

use anyhow::Result;
use coordinatorless::notice::printable;
use coordinatorless::types::Hash;
use serde::{Deserialize, Serialize};

use crate::output::thousands;
use crate::peer_dir::{read_whole, write_whole};

const FILE: &str = "sets.json";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SetStatus {
    pub name: String,
    /// The hash of the set's manifest.
    pub root: Hash,
    /// The set's share of the next batches, 0 to 1.
    pub share: f64,
    /// Tokens of this set that the run has read.
    pub tokens: u64,
    /// The number of times that the run has read this set.
    pub epochs: f64,
    /// The latest loss on the set's held-out text.
    pub val_loss: Option<f64>,
}

impl SetStatus {
    pub fn in_words(&self) -> String {
        format!(
            "{}: {:.1}% of the mix, {} tokens read ({:.2} epochs), held-out loss {}",
            printable(&self.name),
            100.0 * self.share,
            thousands(self.tokens),
            self.epochs,
            self.val_loss.map_or("-".to_owned(), |loss| format!("{loss:.4}"))
        )
    }
}

/// Returns the sets in a peer's directory. The list is empty if the run has only one.
pub fn read(dir: &Path) -> Vec<SetStatus> {
    let bytes = read_whole(&dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// # Errors
/// The disk fails.
pub fn write(dir: &Path, sets: &[SetStatus]) -> Result<()> {
    write_whole(&dir.join(FILE), &serde_json::to_vec(sets)?)
}

/// The loss on the held-out text of one set.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "ev", rename = "set_eval")]
pub struct SetEval {
    pub round: u64,
    pub set: String,
    pub val_loss: f64,
    pub bits_per_byte: f64,
}

impl SetEval {
    pub fn new(round: u64, set: &str, val_loss: f64, bits_per_byte: f64) -> Self {
        Self {
            round,
            set: set.to_owned(),
            val_loss,
            bits_per_byte,
        }
    }
}
