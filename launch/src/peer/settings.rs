//! The settings of one round: those of `run.toml`, with the amendments that have passed before the round.

use anyhow::Result;
use coordinatorless::chain::charter::Charter;
use coordinatorless::config::RunConfig;
use coordinatorless::types::Round;
use trainer::codec::AnyCodec;
use trainer::config::TrainingConfig;

use crate::run_file::codec;
use crate::trainer_config::trainer_of;

/// Everything with which members train, encode, apply and audit one round.
#[non_exhaustive]
pub struct Settings {
    pub config: RunConfig,
    pub training: TrainingConfig,
    /// The codec of this round.
    pub codec: AnyCodec,
    /// The number of this round without those of pauses. The outer rate and the codec follow it.
    pub training_round: u64,
}

impl Settings {
    /// `first` are the settings of `run.toml`.
    ///
    /// # Errors
    /// This program cannot train with the amended settings.
    pub fn of(first: &RunConfig, charter: &Charter, round: Round) -> Result<Self> {
        let (config, training_round) = (charter.settings(first, round), charter.training_round(round));
        let (model, training) = trainer_of(&config)?;
        Ok(Self {
            codec: codec(&model, &training)?
                .in_round(&training, training_round)
                .into_owned(),
            config,
            training,
            training_round,
        })
    }
}
