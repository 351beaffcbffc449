//! The description of a simulated run: peers, links and faults, read from TOML.

use serde::{Deserialize, Serialize};

use super::adversary::Liars;
use super::fault::{Chaos, Fault, FaultKind};
use crate::chain::members::founder;
use crate::config::*;
use crate::types::*;
use crate::wire::{Keys, Scheme};

/// A simulated run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Scenario {
    pub name: String,
    /// The seed of all random choices.
    pub seed: u64,
    /// The number of peers. All are members from the start, except those that a `join` fault brings in.
    pub peers: usize,
    /// The round that every running peer must reach.
    pub rounds: u64,
    /// Simulated seconds after which the run counts as stuck.
    pub limit_secs: f64,
    /// Uses real signatures and VRFs (verifiable random functions) instead of keyed hashes. This is much slower.
    pub real_signatures: bool,
    /// Seconds that a peer with speed 1 needs for a batch.
    pub batch_secs: f64,
    /// Relative speeds of the peers, in order. Peers beyond the end of the list have speed 1.
    pub speeds: Vec<f64>,
    /// Measures how soon peers notice a crash, and how often they take a running peer for dead.
    pub watch: bool,
    /// The properties of all links.
    pub link: Link,
    pub faults: Vec<Fault>,
    /// Additional faults, drawn from the seed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chaos: Option<Chaos>,
    pub liars: Vec<Liars>,
    /// Deadlines. The defaults are shorter than those of real runs.
    pub timing: TimingConfig,
    pub membership: MembershipConfig,
    pub verification: VerificationConfig,
    /// Rounds until points vest (become final). A run with validators waits for at least four times `verdict_rounds`.
    pub vesting_rounds: u64,
    /// Ends the run as soon as every liar is banned.
    pub until_barred: bool,
}

/// The properties of links.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Link {
    /// One-way latency in milliseconds.
    pub latency_ms: f64,
    /// The largest random delay in milliseconds, in addition to the latency. Messages can overtake each other.
    pub jitter_ms: f64,
    /// The probability that a message is lost.
    pub loss: f64,
    /// The probability that a message comes twice.
    pub duplicate: f64,
    /// Bytes per second in each transfer of a contribution or of speed-test results.
    pub bandwidth: f64,
    /// The largest fixed delay in milliseconds, in addition to the latency. Each direction of each link has its own
    /// share of it.
    pub asymmetry_ms: f64,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            latency_ms: 50.0,
            jitter_ms: 20.0,
            loss: 0.0,
            duplicate: 0.0,
            bandwidth: 12_500_000.0,
            asymmetry_ms: 0.0,
        }
    }
}

/// The reason why a scenario cannot be run.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The text is not valid TOML, or has unknown keys.
    #[error("the scenario cannot be read: {0}")]
    Parse(#[from] toml::de::Error),
    /// A value is out of bounds.
    #[error("{field} = {found}: expected {expected}")]
    Value {
        field: &'static str,
        found: String,
        /// The allowed values.
        expected: &'static str,
    },
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            name: "plain".into(),
            seed: 1,
            peers: 4,
            rounds: 20,
            limit_secs: 3600.0,
            real_signatures: false,
            batch_secs: 0.1,
            speeds: Vec::new(),
            watch: false,
            link: Link::default(),
            faults: Vec::new(),
            chaos: None,
            liars: Vec::new(),
            timing: TimingConfig {
                train_secs: 4.0,
                collect_secs: 6.0,
                fetch_secs: 2.0,
                view_timeout_secs: 1.5,
                omission_secs: 2.0,
            },
            membership: MembershipConfig {
                regroup_secs: 5.0,
                ..MembershipConfig::default()
            },
            verification: VerificationConfig::default(),
            vesting_rounds: 16,
            until_barred: false,
        }
    }
}

impl Scenario {
    /// The indices of all liars.
    pub fn liars(&self) -> impl Iterator<Item = usize> {
        self.liars.iter().flat_map(|liars| liars.peers.iter().copied())
    }

    /// Reads and checks a scenario.
    pub fn from_toml(text: &str) -> Result<Self, ScenarioError> {
        let scenario: Self = toml::from_str(text)?;
        scenario.check()?;
        Ok(scenario)
    }

    /// Checks that all values are within their bounds. Callers that change a scenario check it again.
    pub fn check(&self) -> Result<(), ScenarioError> {
        let value = |holds: bool, field, found: String, expected| {
            if holds {
                Ok(())
            } else {
                Err(ScenarioError::Value { field, found, expected })
            }
        };
        value(
            (1..=1000).contains(&self.peers),
            "peers",
            self.peers.to_string(),
            "1 to 1000",
        )?;
        value(
            (1..=100_000).contains(&self.rounds),
            "rounds",
            self.rounds.to_string(),
            "1 to 100000",
        )?;
        value(
            (0.0..1.0).contains(&self.link.loss),
            "link.loss",
            self.link.loss.to_string(),
            "0 or more, below 1",
        )?;
        value(
            (0.0..1.0).contains(&self.link.duplicate),
            "link.duplicate",
            self.link.duplicate.to_string(),
            "0 or more, below 1",
        )?;
        value(
            self.link.latency_ms >= 0.0
                && self.link.jitter_ms >= 0.0
                && self.link.asymmetry_ms >= 0.0
                && self.link.bandwidth > 0.0,
            "link",
            format!("{:?}", self.link),
            "nothing negative, and some bandwidth",
        )?;
        let known = self
            .faults
            .iter()
            .flat_map(|fault| &fault.peers)
            .chain(self.liars.iter().flat_map(|liars| &liars.peers))
            .all(|peer| *peer < self.peers);
        let times = self.faults.iter().all(|fault| {
            let back = fault.kind == FaultKind::ClockJump;
            fault.at_secs >= 0.0 && fault.secs.abs() <= 1e9 && (fault.secs >= 0.0 || back)
        });
        value(
            times,
            "faults.at_secs or faults.secs",
            format!("{:?}", self.faults),
            "0 to 1e9 seconds; negative ones only for a clock that jumps back",
        )?;
        value(
            known,
            "faults.peers or liars.peers",
            format!("{:?} {:?}", self.faults, self.liars),
            "indices below `peers`",
        )
    }

    /// Writes the scenario as TOML.
    ///
    /// # Errors
    /// None is known.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        toml::to_string(self)
    }

    /// The same scenario, with the random faults and liars of `chaos` written out for a run with these `validators`.
    pub fn expanded(&self, validators: &[usize]) -> Self {
        let mut all = self.clone();
        if let Some(chaos) = all.chaos.take() {
            all.faults.extend(chaos.draw(self.seed, self.peers, validators));
            all.liars.extend(chaos.draw_liars(self.seed, self.peers));
            all.faults.sort_by(|a, b| a.at_secs.total_cmp(&b.at_secs));
        }
        all
    }

    pub(super) fn scheme(&self) -> Scheme {
        if self.real_signatures {
            Scheme::Ed25519
        } else {
            Scheme::KeyedHash
        }
    }

    pub(super) fn keys(&self, peer: usize) -> Keys {
        let secret = blake3::derive_key(
            "murmur/v1/sim-key",
            &[self.seed.to_le_bytes(), (peer as u64).to_le_bytes()].concat(),
        );
        Keys::new(secret, self.scheme())
    }

    /// The ids of these peers, as a setting has them.
    pub(super) fn ids(&self, peers: &[usize]) -> toml::Value {
        let ids: Vec<String> = peers.iter().map(|peer| self.keys(*peer).id().to_string()).collect();
        ids.into()
    }

    /// The configuration of the run. Every peer that does not join later is one of the first members (the genesis),
    /// with weight (voting power) 1.
    pub(super) fn config(&self) -> RunConfig {
        let joiners: Vec<usize> = self
            .faults
            .iter()
            .filter(|fault| fault.kind == FaultKind::Join)
            .flat_map(|fault| fault.peers.clone())
            .collect();
        let founders = (0..self.peers).filter(|peer| !joiners.contains(peer));
        let mut genesis: Vec<GenesisMember> = founders.map(|peer| founder(&self.keys(peer))).collect();
        genesis.sort();
        RunConfig {
            protocol: crate::config::PROTOCOL,
            name: "sim".into(),
            nonce: self.seed.to_string(),
            data: DataConfig {
                manifest: Hash::of(b"sim"),
                sequences: 1 << 30,
                seq_len: 256,
                batch_sequences: 4,
                tokenizer: "bytes".into(),
                mirrors: Vec::new(),
            },
            timing: self.timing.clone(),
            membership: MembershipConfig {
                round_batches: self.membership.round_batches.max(self.peers as u64 * 4),
                ..self.membership.clone()
            },
            verification: self.verification.clone(),
            rewards: RewardConfig {
                flops_per_token: 5_000_000,
                vesting_rounds: self.vesting_rounds,
                ..RewardConfig::default()
            },
            storage: StorageConfig::default(),
            model: toml::Table::new(),
            training: toml::Table::new(),
            genesis,
        }
    }
}
