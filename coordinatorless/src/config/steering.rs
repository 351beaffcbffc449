//! The settings with which members steer a run, and the settings that an amendment may change (R32).

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::scale::SCALE;
use super::{ConfigError, RunConfig};
use crate::notice::printable;
use crate::types::PeerId;

/// The key of [`SteeringConfig`] in a run's `[training]` table.
pub const STEERING: &str = "steering";
/// The most stewards, and the most inviters.
const MAX_KEYS: usize = 16;
/// The longest wait before a peer follows stewards, in seconds: a week.
const MAX_WAIT_SECS: f64 = 604_800.0;

/// The table `[training.steering]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct SteeringConfig {
    /// Keys that may propose amendments, and whose votes a peer follows unless its user names others. They have no weight.
    pub stewards: Vec<PeerId>,
    /// Seconds for which a peer lets its user object before it follows these votes.
    pub wait_secs: f64,
    /// Whether nobody trains.
    pub paused: bool,
    /// Members that the others have removed. They keep their points.
    pub barred: Vec<PeerId>,
    /// Keys that may invite guests. Anybody may join if there are none.
    pub inviters: Vec<PeerId>,
}

impl Default for SteeringConfig {
    fn default() -> Self {
        Self {
            stewards: Vec::new(),
            wait_secs: 3600.0,
            paused: false,
            barred: Vec::new(),
            inviters: Vec::new(),
        }
    }
}

/// The full keys of settings that the chain's rules read.
pub mod keys {
    pub const PROTOCOL: &str = "protocol";
    pub const PAUSED: &str = "training.steering.paused";
    pub const BARRED: &str = "training.steering.barred";
    pub const END_TOKENS: &str = "training.end_tokens";
    pub const ROUND_BATCHES: &str = "membership.round_batches";
    pub const MAX_QUOTA: &str = "membership.max_quota";
    pub const MAX_CONTRIBUTION: &str = "storage.max_contribution_bytes";
    pub const SLICES_FROM: &str = "training.scale.slices_from";
    pub const TRACE_BOUND: &str = "verification.trace_bound";
}

/// The settings that a peer may change by following stewards. None of them changes the shape of a tensor.
const FOLLOWED: &[&str] = &[
    keys::MAX_QUOTA,
    keys::ROUND_BATCHES,
    keys::PROTOCOL,
    keys::MAX_CONTRIBUTION,
    "timing.collect_secs",
    "timing.fetch_secs",
    "timing.omission_secs",
    "timing.train_secs",
    "timing.view_timeout_secs",
    "training.compression.beta",
    "training.compression.k",
    "training.compression.k_last",
    "training.compression.k_rounds",
    keys::END_TOKENS,
    "training.grad_clip",
    "training.late",
    "training.late.beta",
    "training.late.outer_lr",
    "training.late.round",
    "training.max_inner_steps",
    "training.optimizer.beta1",
    "training.optimizer.beta2",
    "training.optimizer.embedding_eps",
    "training.optimizer.embedding_lr_ratio",
    "training.optimizer.eps",
    "training.optimizer.lr",
    "training.optimizer.momentum",
    "training.optimizer.ramp",
    "training.optimizer.weight_decay",
    "training.outer_lr",
    "training.scale.line_mbit",
    "training.scale.member_batches",
    "training.scale.outer_noise",
    keys::SLICES_FROM,
    "training.schedule.decay_tokens",
    "training.schedule.min_ratio",
    "training.schedule.shape",
    "training.schedule.total_tokens",
    "training.schedule.warmup_tokens",
    "training.steering.inviters",
    keys::PAUSED,
    "training.steering.stewards",
];
/// The settings that only votes by hand change. Stolen keys of stewards could otherwise take members' points, or their
/// time to object.
const BY_HAND: &[&str] = &[
    keys::BARRED,
    "training.steering.wait_secs",
    "verification.max_distance",
    keys::TRACE_BOUND,
];

/// Returns the keys of all settings that an amendment may change.
pub fn amendable_keys() -> impl Iterator<Item = &'static str> {
    FOLLOWED.iter().chain(BY_HAND).copied()
}

/// Whether only a vote by hand may change this setting.
pub fn needs_vote_by_hand(key: &str) -> bool {
    BY_HAND.contains(&key)
}

/// Reads a value of an amendment. An empty text removes its setting, and gives `None`.
///
/// # Errors
/// The text is no TOML value.
pub fn read_value(text: &str) -> Result<Option<Value>, String> {
    let read = (!text.is_empty()).then(|| text.parse::<Value>()).transpose();
    read.map_err(|_| format!("{} is no TOML value", printable(text)))
}

impl RunConfig {
    /// Whether members can change this run's settings (R32).
    pub fn has_amendments(&self) -> bool {
        self.protocol >= 16
    }

    pub fn steering(&self) -> SteeringConfig {
        let table = self.training.get(STEERING).cloned();
        table.and_then(|table| table.try_into().ok()).unwrap_or_default()
    }

    /// Returns a setting by its full key, such as `timing.train_secs`.
    pub fn value(&self, key: &str) -> Option<Value> {
        if key == keys::SLICES_FROM {
            return Value::try_from(self.scale().slices_from).ok();
        }
        let mut all = Table::try_from(self).ok()?;
        let training = all.get_mut("training")?.as_table_mut()?;
        training.insert(STEERING.to_owned(), Value::try_from(self.steering()).ok()?);
        training.insert(SCALE.to_owned(), Value::try_from(self.scale()).ok()?);
        let mut names = key.split('.');
        let first = all.get(names.next()?)?;
        names.try_fold(first, |value, name| value.get(name)).cloned()
    }

    /// Returns these settings with each key of `set` at its value ([`read_value`]). Checks no bounds.
    ///
    /// # Errors
    /// A value has the wrong type.
    pub fn with<'a>(&self, set: impl IntoIterator<Item = &'a (String, String)>) -> Result<Self, String> {
        let mut all = Table::try_from(self).map_err(|error| error.to_string())?;
        for (key, text) in set {
            let (path, last) = key.rsplit_once('.').unwrap_or(("", key));
            let mut table = &mut all;
            for name in path.split('.').filter(|name| !name.is_empty()) {
                let inner = table.entry(name).or_insert_with(|| Table::new().into());
                table = inner.as_table_mut().ok_or_else(|| format!("{name} is no table"))?;
            }
            match read_value(text)? {
                Some(value) => table.insert(last.to_owned(), value),
                None => table.remove(last),
            };
        }
        all.try_into().map_err(|error: toml::de::Error| one_line(&error))
    }

    pub(super) fn check_steering(&self) -> Result<(), ConfigError> {
        let Some(table) = self.training.get(STEERING) else {
            return Ok(());
        };
        let is_valid = table.clone().try_into().is_ok_and(|read: SteeringConfig| {
            let is_short =
                |ids: &[PeerId]| ids.len() <= MAX_KEYS && (1..ids.len()).all(|at| !ids[..at].contains(&ids[at]));
            is_short(&read.stewards) && is_short(&read.inviters) && (0.0..=MAX_WAIT_SECS).contains(&read.wait_secs)
        });
        match is_valid && self.has_amendments() {
            true => Ok(()),
            false => Err(ConfigError::Value {
                field: "training.steering",
                found: printable(&table.to_string()),
                bound: format!(
                    "stewards and inviters are lists of at most {MAX_KEYS} different ids, barred is a list of ids, paused is true or false, and wait_secs is 0 to {MAX_WAIT_SECS}"
                ),
                fix: "write each id with all its 64 hexadecimal digits",
            }),
        }
    }
}

fn one_line(error: &toml::de::Error) -> String {
    printable(&error.to_string().split_whitespace().collect::<Vec<_>>().join(" "))
}
