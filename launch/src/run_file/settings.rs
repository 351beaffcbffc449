//! The settings of a run file, as one typed struct. `launch/docs/src/settings.md` says what each means.

use anyhow::Result;
use coordinatorless::config::scale::{SCALE, ScaleConfig};
use coordinatorless::config::{
    END_TOKENS, MembershipConfig, RewardConfig, StorageConfig, TimingConfig, VerificationConfig,
};
use coordinatorless::economics::Assumptions;
use observer::output::{Bytes, usage};
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};
use trainer::config::TrainingConfig;

use super::sets::PlannedSets;
use super::table::DEMO;
use super::written::one_or_many;
use crate::trainer_config::plain;

/// The value of `training.end_tokens` in the file of a run that does not end.
const NEVER: &str = "never";

/// A setting that the file leaves out has the default of its definition, until the module `chooser` fits it to the run.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Settings {
    #[serde(default = "default_name")]
    pub name: String,
    pub notice: Option<String>,
    pub notice_link: Option<String>,
    pub seed: Option<u64>,

    #[serde(default = "default_text", deserialize_with = "one_or_many")]
    pub text: Vec<String>,
    pub tokenizer: Option<String>,
    #[serde(default = "default_held_out")]
    pub held_out_permille: u32,
    pub column: Option<String>,
    pub separator: Option<String>,
    pub label: Option<datasets::Label>,
    #[serde(default)]
    pub accept_untrained_end: bool,
    #[serde(default)]
    pub mirrors: Vec<String>,
    #[serde(default)]
    pub stream: bool,
    #[serde(default = "default_first_bytes")]
    pub stream_first_bytes: Bytes,
    pub stream_block_bytes: Option<Bytes>,
    #[serde(default)]
    pub data: PlannedSets,

    pub open: Option<bool>,
    #[serde(default, deserialize_with = "read_validators")]
    pub validators: Option<Vec<String>>,
    pub audit_steps: Option<u32>,
    pub max_members: Option<usize>,
    #[serde(default, deserialize_with = "one_or_many")]
    pub stewards: Vec<String>,
    pub steward_wait_secs: Option<f64>,
    #[serde(default, deserialize_with = "one_or_many")]
    pub barred: Vec<String>,
    pub self_repair: Option<bool>,

    #[serde(default, deserialize_with = "read_model")]
    pub model: ModelSettings,
    #[serde(default)]
    pub training: TrainingConfig,
    #[serde(default, rename = "training.scale")]
    pub scale: ScaleConfig,
    /// `Some(None)`: the run does not end.
    #[serde(default, rename = "training.end_tokens", deserialize_with = "read_end")]
    pub end: Option<Option<u64>>,

    #[serde(default)]
    pub timing: TimingConfig,
    #[serde(default)]
    pub membership: MembershipConfig,
    #[serde(default)]
    pub verification: VerificationConfig,
    #[serde(default)]
    pub rewards: RewardConfig,
    #[serde(default)]
    pub storage: StorageConfig,
    #[serde(default)]
    pub economics: Assumptions,
    /// The forecast reads these values with the parsers of its options, such as `--card`.
    #[serde(default)]
    pub plan: Table,
}

/// The table `[model]`. The file may have the name of a preset in its place.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub(super) struct ModelSettings {
    pub from: Option<String>,
    pub preset: Option<String>,
    /// The values that replace those of the preset, or of the model in `from`.
    #[serde(flatten)]
    pub shape: Table,
}

impl ModelSettings {
    /// Lists the keys that say something about the model's shape.
    pub fn keys_of_shape(&self) -> impl Iterator<Item = &str> {
        let preset = self.preset.is_some().then_some("preset");
        self.shape.keys().map(String::as_str).chain(preset)
    }
}

impl Settings {
    /// # Errors
    /// A key is unknown, or a value has the wrong type or is out of bounds (exit code 2).
    pub fn of(mut table: Table) -> Result<Self> {
        // The trainer's struct refuses the keys of `[training]` that belong to the protocol.
        for key in [SCALE, END_TOKENS] {
            let training = table.get_mut("training").and_then(Value::as_table_mut);
            if let Some(value) = training.and_then(|training| training.remove(key)) {
                table.insert(format!("training.{key}"), value);
            }
        }
        // Murmur sets this hash itself, once it knows whether the run has audits.
        if let Some(Value::Table(verification)) = table.get_mut("verification") {
            verification.remove("accumulator_zero");
        }
        let settings: Self = table.try_into().map_err(|error| usage(plain(&error)))?;
        settings.check_bounds()?;
        Ok(settings)
    }

    /// Checks the settings that depend neither on the model nor on chosen values.
    fn check_bounds(&self) -> Result<()> {
        self.scale.check_bounds().map_err(usage)?;
        if self.text.is_empty() {
            return Err(usage(
                "text = []: name at least one file or folder, or \"demo\" for Shakespeare's plays",
            ));
        }
        if !(1..=500).contains(&self.held_out_permille) {
            let found = self.held_out_permille;
            return Err(usage(format!(
                "held_out_permille = {found}: 1 to 500; 20 keeps 2% of the text for evaluation"
            )));
        }
        if let Some(secs) = self.steward_wait_secs.filter(|secs| !(0.0..).contains(secs)) {
            return Err(usage(format!(
                "steward_wait_secs = {secs}: expected a time, such as 3600 or \"1h\""
            )));
        }
        self.economics.out_of_bounds().map_or(Ok(()), |wrong| Err(usage(wrong)))
    }
}

fn default_name() -> String {
    "murmur".to_owned()
}

fn default_text() -> Vec<String> {
    vec![DEMO.to_owned()]
}

pub(crate) fn default_held_out() -> u32 {
    20
}

/// With one more file of 2.5 GB, this takes under 14 minutes at 100 Mbit/s. It has the tokens for about two rounds of 128
/// fast cards, and the next portion needs one round to pass.
pub(crate) fn default_first_bytes() -> Bytes {
    Bytes(7_000_000_000)
}

fn read_validators<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    one_or_many(from).map(Some)
}

fn read_model<'de, D: Deserializer<'de>>(from: D) -> Result<ModelSettings, D::Error> {
    match Value::deserialize(from)? {
        Value::String(preset) => Ok(ModelSettings {
            preset: Some(preset),
            ..ModelSettings::default()
        }),
        Value::Table(table) => table.try_into().map_err(|error| D::Error::custom(plain(&error))),
        other => Err(D::Error::custom(format!(
            "found {other}, expected \"demo\" or a table [model]"
        ))),
    }
}

fn read_end<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<u64>>, D::Error> {
    match Value::deserialize(from)? {
        Value::Integer(tokens @ 1..) => Ok(Some(Some(tokens.unsigned_abs()))),
        Value::String(text) if [NEVER, "none"].contains(&&*text.to_lowercase()) => Ok(Some(None)),
        Value::Boolean(false) => Ok(Some(None)),
        other => Err(D::Error::custom(format!(
            "found {other}, expected at least 1, or \"{NEVER}\"; leave it out to end at training.schedule.total_tokens"
        ))),
    }
}
