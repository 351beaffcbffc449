//! Reads the runs of protocol 8: settings, balances, [`records`] and prepared [`text`]. Their rules are not part of this
//! program, so no peer trains in them.

mod layout;
pub mod records;
pub mod text;

use serde::Deserialize;

use crate::types::{Hash, PeerId, RunId};

/// The number of this protocol.
pub const PROTOCOL: u16 = 8;

/// The settings of a run, as far as a reader needs them.
#[derive(Clone, Debug, Deserialize)]
pub struct Settings {
    #[serde(skip)]
    pub run: RunId,
    protocol: u16,
    pub name: String,
    pub data: Data,
    /// The model's shape, as the trainer defines it.
    pub model: toml::Table,
    pub rewards: Rewards,
    pub verification: Verification,
    genesis: Vec<Founder>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Data {
    /// The hash of the text's manifest.
    pub manifest: Hash,
    pub seq_len: u32,
    pub batch_sequences: u32,
    /// `bytes` or `gpt2`.
    pub tokenizer: String,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Rewards {
    pub vesting_rounds: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Verification {
    pub audit_permille: u32,
}

#[derive(Clone, Debug, Deserialize)]
struct Founder {
    id: PeerId,
    payout_address: String,
}

impl Settings {
    /// Reads the bytes of `run.toml`. Returns `None` if they are not the settings of a run of protocol 8.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let settings: Self = toml::from_slice(bytes).ok()?;
        (settings.protocol == PROTOCOL).then(|| Self {
            run: RunId::of_config(bytes),
            // This protocol allowed control characters, which terminals obey.
            name: crate::notice::printable(&settings.name),
            ..settings
        })
    }
}
