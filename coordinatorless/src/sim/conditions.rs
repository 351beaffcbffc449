//! The settings of a scenario's file beside the [`Scenario`]: the run's kind, end and amendments, and the peers' lines.

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use serde::{Deserialize, Serialize};

use super::absences::Absences;
use super::scenario::{Scenario, ScenarioError};
use super::script::Script;
use super::slices::SliceTrouble;
use crate::config::scale::ScaleConfig;
use crate::config::steering::keys;
use crate::config::{AgreedConfig, RunConfig};
use crate::spread::MAX_SHARD;
use crate::types::Round;

/// The conditions under which a scenario runs. The default is a new run among friends.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Conditions {
    /// The number of tokens at which the run ends (R31). Peers must then reach the end instead of the scenario's `rounds`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_tokens: Option<u32>,
    /// Without lines, each transfer has `link.bandwidth` for itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lines: Option<Lines>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub steering: Option<Script>,
    /// The run's table `[training.scale]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scale: Option<ScaleConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slices: Option<SliceTrouble>,
    /// Without machines, audits and speed tests take no time from training, and liars may gain any share of the votes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machines: Option<Machines>,
    /// Whether the run is private, so that peers that join need a pass. They get it from peer 0.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
    /// The only founder waits for so many seconds, and then starts with the peers that have lately asked to join (R40).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_secs: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub absences: Option<Absences>,
    /// The founders that are the run's first validators (R43). The run is then open unless it is private, and halts without their quorum.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub validators: Vec<usize>,
    /// The number of members from which on the strangers of a run with validators wait in a queue (R38).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_members: Option<usize>,
    /// Without this, rounding plays no part in audits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unclear: Option<Unclear>,
}

/// Audits that end unclear, in a run whose validators penalize that (R48). All honest auditors find the same in a round.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Unclear {
    /// The share of each peer's rounds that are unclear, in order. Peers beyond the end of the list have none.
    pub shares: Vec<f64>,
    /// The validators that call all work unclear.
    pub liars: Vec<usize>,
}

impl Unclear {
    pub(super) fn holds(&self, seed: u64, auditor: usize, member: usize, round: Round) -> bool {
        let key = [seed, member as u64, round.0].map(u64::to_le_bytes);
        let lot: f64 = ChaCha12Rng::from_seed(*blake3::hash(key.as_flattened()).as_bytes()).random();
        self.liars.contains(&auditor) || self.shares.get(member).is_some_and(|share| lot < *share)
    }
}

/// The peers' hardware. A machine does one job at a time, a replay takes as long as training, and invented work takes no time.
/// The scenario fails if liars gain a third of the votes without ever having a third of the running machines' speed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Machines {
    /// Groups of peers that share a machine, which has the speed of the first of them. Every other peer has its own.
    pub shared: Vec<Vec<usize>>,
    /// Whether a machine trains between two replays, as a real peer with one GPU does. Otherwise replays queue up.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub take_turns: bool,
}

/// Each peer's line to the internet, which all its transfers and messages share.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Lines {
    pub up_mbit: f64,
    pub down_mbit: f64,
    /// Relative rates of the peers' lines, in order. Peers beyond the end of the list have 1.
    pub rates: Vec<f64>,
    /// The size of a contribution.
    pub contribution_bytes: u64,
    /// The number of shards that a commit lists, if not that of `contribution_bytes`. So records have the size of a large
    /// model's without its long exchange.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listed_shards: Option<u64>,
    /// Seconds that a peer needs to apply one contribution to its model.
    pub apply_secs: f64,
}

impl Default for Lines {
    /// A home line, and a model of a billion parameters on eight cores.
    fn default() -> Self {
        Self {
            up_mbit: 20.0,
            down_mbit: 100.0,
            rates: Vec::new(),
            contribution_bytes: 51_000_000,
            listed_shards: None,
            apply_secs: 0.45,
        }
    }
}

impl Conditions {
    /// Removes the conditions from a scenario's file, and checks them.
    ///
    /// # Errors
    /// A key is unknown, or a value is out of bounds.
    pub fn take(file: &mut toml::Table) -> Result<Self, ScenarioError> {
        let own = [
            "end_tokens",
            "lines",
            "steering",
            "scale",
            "slices",
            "machines",
            "private",
            "wait_secs",
            "absences",
            "validators",
            "max_members",
            "unclear",
        ]
        .into_iter()
        .filter_map(|key| file.remove_entry(key));
        let conditions: Self = own.collect::<toml::Table>().try_into()?;
        let refuse = |field, found, expected| Err(ScenarioError::Value { field, found, expected });
        if let Some(end) = conditions.end_tokens.filter(|end| *end == 0) {
            return refuse("end_tokens", end.to_string(), "at least 1");
        }
        if let Some(absences) = conditions.absences.as_ref().filter(|absences| !absences.is_valid()) {
            return refuse(
                "absences",
                format!("{absences:?}"),
                "at most 1000 events, from 0 to 1e9 seconds, and longest_secs from 30 on",
            );
        }
        if let Some(script) = &conditions.steering
            && !script.is_valid()
        {
            let expected = "at most 16 stewards, no more votes of stewards, and no negative time";
            return refuse("steering", format!("{script:?}"), expected);
        }
        let is_usable = |scale: &ScaleConfig| {
            let is_valid = toml::Value::try_from(scale).is_ok_and(|table| ScaleConfig::read(&table).is_ok());
            is_valid && (scale.slices_from == 0 || (scale.slices > 0 && scale.sum_bytes > 0))
        };
        if let Some(scale) = conditions.scale.filter(|scale| !is_usable(scale)) {
            let expected = "the bounds of a run's [training.scale]; slices_from needs slices and sum_bytes";
            return refuse("scale", format!("{scale:?}"), expected);
        }
        if let Some(lines) = &conditions.lines {
            let mut rates = [&lines.up_mbit, &lines.down_mbit].into_iter().chain(&lines.rates);
            if !(rates.all(|rate| (1e-3..=1e6).contains(rate))
                && (1..=1 << 30).contains(&lines.contribution_bytes)
                && (1..=2048).contains(&lines.shard_count())
                && (0.0..=1e4).contains(&lines.apply_secs))
            {
                let expected = "rates from 0.001 to 1e6, contributions of 1 byte to 1 GiB, 1 to 2048 shards, and 0 to 10000 seconds";
                return refuse("lines", format!("{lines:?}"), expected);
            }
        }
        // The caller reports a scenario that cannot be read.
        if let Ok(scenario) = file.clone().try_into::<Scenario>()
            && scenario.check().is_ok()
            && let Err(why) = conditions.check_validators(&scenario)
        {
            return refuse(
                "validators",
                format!("{:?}, but {why}", conditions.validators),
                "founders, with settings that suit validators",
            );
        }
        if let Some(machines) = &conditions.machines {
            let peers = file.get("peers").and_then(|peers| peers.clone().try_into().ok());
            let (peers, mut seen) = (peers.unwrap_or(Scenario::default().peers), BTreeSet::new());
            if !machines
                .shared
                .iter()
                .flatten()
                .all(|peer| *peer < peers && seen.insert(peer))
            {
                return refuse(
                    "machines.shared",
                    format!("{:?}", machines.shared),
                    "indices below `peers`, each at most once",
                );
            }
        }
        Ok(conditions)
    }

    fn check_validators(&self, scenario: &Scenario) -> Result<(), String> {
        if self.validators.is_empty() {
            return Ok(());
        }
        let mut config = scenario.config();
        self.appoint_validators(scenario, &mut config)?;
        AgreedConfig::read(config.to_canonical_toml().as_bytes(), None)
            .map(drop)
            .map_err(|error| error.to_string())
    }

    /// Adds the validators to a run's settings, if there are any.
    pub(super) fn appoint_validators(&self, scenario: &Scenario, config: &mut RunConfig) -> Result<(), String> {
        if !self.validators.is_empty() {
            let least_vesting = scenario.verification.verdict_rounds.saturating_mul(4);
            let vesting_rounds = scenario.vesting_rounds.max(least_vesting);
            let set = [
                (keys::VALIDATORS, scenario.ids(&self.validators).to_string()),
                (keys::OPEN, (!self.private).to_string()),
                ("rewards.vesting_rounds", vesting_rounds.to_string()),
                ("membership.on_quorum_loss", "'halt'".to_owned()),
            ];
            let seats = self.max_members.map(|seats| (keys::MAX_MEMBERS, seats.to_string()));
            let unclear = self
                .unclear
                .as_ref()
                .map(|_| (keys::PENALIZE_UNCLEAR, "true".to_owned()));
            let set = set.into_iter().chain(seats).chain(unclear);
            let set = set.map(|(key, value)| (key.to_owned(), value));
            *config = config.with(&Vec::from_iter(set))?;
        }
        Ok(())
    }

    /// Writes a scenario with these conditions as TOML.
    ///
    /// # Errors
    /// None is known.
    pub fn to_toml(&self, scenario: &Scenario) -> Result<String, toml::ser::Error> {
        if *self == Self::default() {
            return scenario.to_toml();
        }
        let mut file = toml::Table::try_from(scenario)?;
        file.extend(toml::Table::try_from(self)?);
        toml::to_string(&file)
    }
}

impl Lines {
    /// The number of shards in a commit.
    pub(super) fn shard_count(&self) -> u64 {
        let filled = self.contribution_bytes.div_ceil(MAX_SHARD);
        self.listed_shards.unwrap_or(filled)
    }

    /// The run's `storage.max_contribution_bytes`.
    pub(super) fn max_contribution_bytes(&self) -> u64 {
        self.contribution_bytes.max(self.shard_count() * MAX_SHARD)
    }

    /// Bytes a second that a peer can send, and receive.
    pub(super) fn of(&self, peer: usize) -> (f64, f64) {
        let per_mbit = self.rates.get(peer).unwrap_or(&1.0) * 125_000.0;
        (self.up_mbit * per_mbit, self.down_mbit * per_mbit)
    }
}
