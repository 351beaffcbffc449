//! The settings with which a run follows the number of its members (R34).

use serde::{Deserialize, Serialize};

use super::{ConfigError, RunConfig};
use crate::notice::printable;
use crate::types::MAX_STEPS;

/// The key of [`ScaleConfig`] in a run's `[training]` table.
pub const SCALE: &str = "scale";

/// The most slices of a model, and the most bytes of one slice's sum. Their descriptions then take 230 kB of a record.
pub const MAX_SLICES: u64 = 64;
pub const MAX_SUM_BYTES: u64 = 128 << 20;

/// The table `[training.scale]`. A zero turns a rule off.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ScaleConfig {
    /// The most batches that each member adds to a round. A round has at least `membership.round_batches`.
    pub member_batches: u64,
    /// The upload of a member's line, in Mbit/s. Contributions shrink until their exchange fits it.
    pub line_mbit: f64,
    /// The noise of a contribution. The larger it is, the more the outer rate rises with the number of contributions.
    pub outer_noise: f64,
    /// The number of working members from which the run sums by slice (R35). It counts in the steps of the run's size: 1, 5, 7,
    /// 9, 13, 17, 25, 33, 49 and so on, rounded down.
    #[serde(skip_serializing_if = "is_zero")]
    pub slices_from: u64,
    /// The number of slices. Each needs a chunk of the model.
    #[serde(skip_serializing_if = "is_zero")]
    pub slices: u64,
    /// The most bytes of one slice's sum.
    #[serde(skip_serializing_if = "is_zero")]
    pub sum_bytes: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The settings of a round that sums by slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
        let read = table.clone().try_into().ok().filter(|read: &Self| {
            read.member_batches <= MAX_STEPS
                && (0.0..=1e6).contains(&read.line_mbit)
                && (0.0..=4.0).contains(&read.outer_noise)
                && read.slices_from <= 1_000_000
                && read.slices <= MAX_SLICES
                && read.sum_bytes <= MAX_SUM_BYTES
        });
        read.ok_or_else(|| ConfigError::Value {
            field: "training.scale",
            found: printable(&table.to_string()),
            bound: format!(
                "member_batches is 0 to {MAX_STEPS}, line_mbit is 0 to 1000000, outer_noise is 0 to 4, slices_from is 0 to 1000000, slices is 0 to {MAX_SLICES}, and sum_bytes is 0 to {MAX_SUM_BYTES}"
            ),
            fix: "leave the table out for settings that suit the run",
        })
    }
}

impl RunConfig {
    pub fn scale(&self) -> ScaleConfig {
        let table = self.training.get(SCALE);
        table
            .and_then(|table| ScaleConfig::read(table).ok())
            .unwrap_or_default()
    }

    /// The most batches that a member can get in a round.
    pub fn largest_quota(&self) -> u64 {
        self.membership.largest_quota(&self.scale())
    }

    pub(super) fn check_scale(&self) -> Result<(), ConfigError> {
        match self.training.get(SCALE) {
            Some(table) if !self.has_amendments() => Err(ConfigError::Value {
                field: "training.scale",
                found: printable(&table.to_string()),
                bound: "left out, in a run of protocol 15".to_owned(),
                fix: "let `murmur new` write this setting",
            }),
            Some(table) => match ScaleConfig::read(table)? {
                scale if scale.slices_from > 0 && (scale.slices == 0 || scale.sum_bytes == 0) => {
                    Err(ConfigError::Value {
                        field: "training.scale.slices_from",
                        found: scale.slices_from.to_string(),
                        bound: "0, in a run without training.scale.slices and sum_bytes".to_owned(),
                        fix: "name slices_from when you create the run, or its successor",
                    })
                }
                _ => Ok(()),
            },
            None => Ok(()),
        }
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
