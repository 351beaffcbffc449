//! The settings with which a run follows the number of its members (R34).

use serde::{Deserialize, Serialize};

use super::setting::{is_default, settings};
use super::{ConfigError, RunConfig, read_table};
use crate::types::MAX_STEPS;

/// The key of [`ScaleConfig`] in a run's `[training]` table.
pub const SCALE: &str = "scale";

/// The most slices of a model, and the most bytes of one slice's sum. Their descriptions then take 230 kB of a record.
pub const MAX_SLICES: u64 = 64;
pub const MAX_SUM_BYTES: u64 = 128 << 20;
/// The values in the largest chunk of the sparse codec.
const MAX_K: u64 = 1 << 16;

settings! {
    /// The table `[training.scale]`. A zero turns a rule off.
    #[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
    pub struct ScaleConfig in "training.scale" {
        /// Each member adds up to this many steps to a round, so rounds grow with the run. With 0, every round has
        /// `membership.round_batches` steps.
        // A member adds a quarter more than it has delivered lately. A round has at least `membership.round_batches`.
        pub member_batches: u64 = 0, within 0..=MAX_STEPS, chosen "`max_quota`; 0 with `round_batches`",
            amended Followed, acts always;
        /// The run expects members to upload this many Mbit/s. With five or more members, k falls until the exchange
        /// takes `exchange_secs`, but not below 16. With 0, k stays fixed.
        pub line_mbit: f64 = 0.0, within 0.0..=1e6, chosen "20; 0 with `k` or `outer_lr`", amended Followed;
        /// A member may upload for this many seconds in a round before k falls. With 0, the time is a fifth of
        /// `timing.train_secs`.
        #[serde(skip_serializing_if = "is_default")]
        pub exchange_secs: f64 = 0.0, within 0.0..=86_400.0, amended Followed;
        /// The mean of many contributions is less noisy, so the outer rate rises if a round has more than four. A
        /// higher value lets it rise further, and 0 turns that off.
        // The value stands for the noise of a contribution.
        pub outer_noise: f64 = 0.0, within 0.0..=4.0, chosen "0.6; 0 with `outer_lr`", amended Followed;
        /// Muon begins a round with the run's last update as its momentum, so that members go on in the direction that
        /// they have found together. That momentum gets this share of the first gradient's norm. With 0, it begins with none.
        #[serde(skip_serializing_if = "is_default")]
        pub first_momentum: f64 = 0.0, within 0.0..=0.5, fix "0.015 is usual, and 0.05 can already harm the model",
            chosen "0.015 for a new model below 50M parameters in `fp32`; else 0";
        /// From this many working members on, the run sums by slice, so that a member's traffic stops growing. With 0,
        /// it never does. The run rounds its number of members down to 1, 5, 7, 9, 13, 17, 25, 33, 49 and so on.
        // These are the steps of the run's size (R35).
        #[serde(skip_serializing_if = "is_default")]
        pub slices_from: u64 = 0, within 0..=1_000_000, amended Followed;
        /// A run that sums by slice divides the model into this many slices. Each needs at least one chunk.
        #[serde(skip_serializing_if = "is_default")]
        pub slices: u64 = 0, within 0..=MAX_SLICES, chosen "32 with `slices_from`, or from 8.4M parameters";
        /// While the run sums by slice, members send this many values of each chunk, but at most `compression.k` and
        /// `sum_k`. Above 256 members, they send fewer.
        /// With 0, they send 64 of 4,096, or `compression.k` if `line_mbit` is 0.
        #[serde(skip_serializing_if = "is_default")]
        pub slice_k: u64 = 0, within 0..=MAX_K, amended Followed;
        /// The sum of a slice has this many values of each chunk. Its error stays in the model, and is smallest with half
        /// of the values. With 0, a sum has a quarter of them.
        #[serde(skip_serializing_if = "is_default")]
        pub sum_k: u64 = 0, within 0..=MAX_K;
        /// Peers refuse the sum of a slice if it has more bytes than this.
        #[serde(skip_serializing_if = "is_default")]
        pub sum_bytes: u64 = 0, within 0..=MAX_SUM_BYTES, chosen "the largest size that a sum can have";
    }
}

/// The settings of a round that sums by slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slicing {
    pub count: usize,
    pub sum_bytes: u64,
}

impl ScaleConfig {
    /// Reads the table and checks its bounds.
    ///
    /// # Errors
    /// A key is unknown, or a value is out of bounds.
    pub fn read(table: &toml::Value) -> Result<Self, ConfigError> {
        let read: Self = read_table("training.scale", table)?;
        read.check_bounds()?;
        Ok(read)
    }
}

impl RunConfig {
    pub(crate) fn read_scale(&self) -> Result<ScaleConfig, ConfigError> {
        let table = self.training.get(SCALE);
        table.map_or(Ok(ScaleConfig::default()), ScaleConfig::read)
    }

    /// The most batches that a member can get in a round.
    pub fn largest_quota(&self) -> u64 {
        self.membership.largest_quota(&self.to_typed().scale)
    }

    pub(super) fn check_scale(&self) -> Result<(), ConfigError> {
        let scale = self.read_scale()?;
        if scale.slices_from > 0 && (scale.slices == 0 || scale.sum_bytes == 0) {
            return Err(ConfigError::Value {
                field: "training.scale.slices_from",
                found: scale.slices_from.to_string(),
                bound: "0, in a run without training.scale.slices and sum_bytes".to_owned(),
                fix: "name slices_from when you create the run, or its successor",
            });
        }
        Ok(())
    }
}

impl super::MembershipConfig {
    /// The most batches that a member can get in a round. If members add batches, a fast one can get those of slow ones.
    pub fn largest_quota(&self, scale: &ScaleConfig) -> u64 {
        match scale.member_batches {
            0 => self.max_quota.min(self.round_batches),
            _ => self.max_quota,
        }
    }
}
