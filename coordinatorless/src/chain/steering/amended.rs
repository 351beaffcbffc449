//! The settings that the chain's own rules read, as far as amendments have changed them.

use serde::de::DeserializeOwned;

use crate::config::steering::{keys, read_value};
use crate::types::PeerId;

/// A field is `None` while the value of `run.toml` holds.
#[derive(Clone, Debug, Default)]
pub(in crate::chain) struct Amended {
    pub protocol: Option<u16>,
    /// `Some(None)`: the run has no end any more.
    pub end_tokens: Option<Option<u64>>,
    pub paused: bool,
    pub barred: Vec<PeerId>,
    pub inviters: Option<Vec<PeerId>>,
    pub open: Option<bool>,
    pub trace_bound: Option<f64>,
    pub round_batches: Option<u64>,
    pub max_quota: Option<u64>,
    pub batch_sequences: Option<u32>,
    pub max_contribution_bytes: Option<u64>,
    pub member_batches: Option<u64>,
    pub line_mbit: Option<f64>,
    pub slices_from: Option<u64>,
}

impl Amended {
    /// Returns these settings after one more amendment; `None` if a value has the wrong type.
    pub fn with(mut self, set: &[(String, String)]) -> Option<Self> {
        for (key, text) in set {
            match key.as_str() {
                keys::PROTOCOL => self.protocol = read(text)?,
                keys::END_TOKENS if text.is_empty() => self.end_tokens = Some(None),
                keys::END_TOKENS => self.end_tokens = Some(read(text)?),
                keys::PAUSED => self.paused = read(text)?,
                keys::BARRED => self.barred = read(text)?,
                keys::OPEN => self.open = read(text)?,
                keys::TRACE_BOUND => self.trace_bound = read(text)?,
                keys::ROUND_BATCHES => self.round_batches = read(text)?,
                keys::MAX_QUOTA => self.max_quota = read(text)?,
                keys::BATCH_SEQUENCES => self.batch_sequences = read(text)?,
                keys::MAX_CONTRIBUTION => self.max_contribution_bytes = read(text)?,
                keys::SLICES_FROM => self.slices_from = read(text)?,
                "training.steering.inviters" => self.inviters = read(text)?,
                "training.scale.member_batches" => self.member_batches = read(text)?,
                "training.scale.line_mbit" => self.line_mbit = read(text)?,
                _ => {}
            }
        }
        Some(self)
    }
}

fn read<T: DeserializeOwned>(text: &str) -> Option<T> {
    read_value(text).ok()??.try_into().ok()
}
