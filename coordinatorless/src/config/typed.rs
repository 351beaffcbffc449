//! A run's settings in their types. [`RunConfig`] is their stored form, which keeps some of them as TOML in `[training]`.

use super::mix::{BATCHES, DATA, Mix};
use super::scale::{SCALE, ScaleConfig};
use super::setting::Setting;
use super::steering::{STEERING, SteeringConfig};
use super::{
    END_TOKENS, MembershipConfig, PREDECESSOR, RunConfig, SKETCHED_STEPS, StorageConfig, TimingConfig,
    VerificationConfig,
};

/// The tables that amendments can change. Those of a round come from `Charter::typed_settings`.
#[derive(Debug, PartialEq)]
pub struct TypedSettings {
    pub timing: TimingConfig,
    pub membership: MembershipConfig,
    pub verification: VerificationConfig,
    pub storage: StorageConfig,
    pub scale: ScaleConfig,
    pub steering: SteeringConfig,
    pub mix: Mix,
    pub end_tokens: Option<u64>,
    /// The rest of `[training]`, whose types only the trainer knows.
    pub trainer: toml::Table,
}

impl TypedSettings {
    /// Describes the settings of all typed tables, with the values that they have.
    pub fn describe(&self) -> Vec<Setting> {
        let tables = [
            self.scale.describe(),
            self.steering.describe(),
            self.timing.describe(),
            self.membership.describe(),
            self.verification.describe(),
            self.storage.describe(),
        ];
        tables.concat()
    }
}

impl RunConfig {
    /// Decodes the settings. A table that cannot be read gives its defaults, and [`Self::validate`] refuses it.
    pub fn to_typed(&self) -> TypedSettings {
        let own = [END_TOKENS, SKETCHED_STEPS, STEERING, SCALE, DATA, BATCHES];
        let mut trainer = self.training.clone();
        // A predecessor that cannot be read stays, and is refused as an unknown setting.
        trainer.retain(|key, _| !own.contains(&key) && (key != PREDECESSOR || self.predecessor().is_none()));
        TypedSettings {
            timing: self.timing.clone(),
            membership: self.membership.clone(),
            verification: self.verification.clone(),
            storage: self.storage.clone(),
            scale: self.read_scale().unwrap_or_default(),
            steering: self.read_steering().unwrap_or_default(),
            mix: self.checked_mix().unwrap_or_else(|_| self.single_set()),
            end_tokens: self.end_tokens(),
            trainer,
        }
    }

    /// Compares all that [`Self::to_typed`] reads. That leaves out the model and the founders, which may be long.
    pub(crate) fn decodes_like(&self, other: &Self) -> bool {
        (self.protocol, &self.data, &self.timing) == (other.protocol, &other.data, &other.timing)
            && (&self.membership, &self.verification) == (&other.membership, &other.verification)
            && (&self.storage, &self.training) == (&other.storage, &other.training)
    }
}
