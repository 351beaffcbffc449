//! Settings that all peers of a run share (rule R2 in the README). Settings of a single peer belong to the `launch`
//! crate.
//!
//! The configuration is a TOML file, `run.toml`. The hash of its bytes is the [`RunId`] ([`AgreedConfig`]), so the file
//! that people read is the file that the members agreed on. `model` and `training` belong to the trainer and are opaque
//! here.
//!
//! A key that a stored file lacks means the behaviour from before that key existed. So the default of a new [`setting`]
//! is the old behaviour, and `murmur new` writes the value that it chooses for new runs. A rule that nobody would turn
//! off has no key.

mod agreed;
pub mod mix;
mod predecessor;
pub(crate) mod protocol;
pub mod scale;
pub mod setting;
pub mod steering;
mod typed;
mod validators;

use std::sync::LazyLock;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::setting::{Setting, settings};
use crate::evm::Address;
use crate::notice::printable;
use crate::types::{Hash, MAX_STEPS, PeerId, RunId};

pub use agreed::AgreedConfig;
pub use predecessor::{PREDECESSOR, Predecessor};
pub(crate) use protocol::other_protocol;
pub use protocol::{OLDEST_PROTOCOL, PROTOCOL, is_continued};
pub use typed::TypedSettings;

/// Largest configuration accepted from a peer, in bytes.
pub const MAX_CONFIG: usize = 256 << 10;

/// The key in a run's `[training]` table for [`RunConfig::end_tokens`]. Without the key, a run never ends.
pub const END_TOKENS: &str = "end_tokens";
pub(crate) const SKETCHED_STEPS: &str = "sketched_steps";

/// First settings with nothing but defaults. Over these, a value can only come from an amendment.
pub(crate) static BLANK: LazyLock<RunConfig> = LazyLock::new(|| {
    let zeros = Hash::default();
    let text = format!(
        "protocol = 0\n name = ''\n nonce = ''\n genesis = []\n model = {{}}\n training = {{}}
        data = {{ manifest = '{zeros}', sequences = 1, seq_len = 1, batch_sequences = 1, tokenizer = '' }}"
    );
    toml::from_str(&text).unwrap_or_else(|error| unreachable!("these settings are complete: {error}"))
});

/// The definitions of this crate's settings.
static DEFINED: LazyLock<Vec<Setting>> = LazyLock::new(|| BLANK.to_typed().describe());

/// A run's configuration, the same for all its members.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunConfig {
    /// The protocol with which the run was created, from [`OLDEST_PROTOCOL`] to [`PROTOCOL`].  Only the reading of its text and its model depend on it.
    pub protocol: u16,
    /// Name of the run, for people; 1 to 64 characters.
    pub name: String,
    /// Random hexadecimal digits. They give runs with equal settings different ids.
    pub nonce: String,
    pub data: DataConfig,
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
    /// The model's shape, as the trainer defines it.
    pub model: toml::Table,
    /// Optimizer and compression, as the trainer defines them.
    pub training: toml::Table,
    /// The first members, sorted by id; at least one.
    pub genesis: Vec<GenesisMember>,
}

/// The run's training data, which members see as a stream of numbered batches.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataConfig {
    /// BLAKE3 of the manifest, which describes the data.
    pub manifest: Hash,
    /// Number of training sequences; at least 1.
    pub sequences: u64,
    /// Number of tokens that the model learns to predict in each sequence.
    pub seq_len: u32,
    /// Sequences in a batch. A member trains on one batch in each optimizer step, and is assigned whole batches.
    pub batch_sequences: u32,
    /// The tokenizer's name.
    pub tokenizer: String,
    /// URLs from which peers can download the training text: at most 8, with https and the name of a public host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<String>,
}

impl DataConfig {
    pub fn batch_tokens(&self) -> u64 {
        u64::from(self.seq_len) * u64::from(self.batch_sequences)
    }
}

settings! {
    /// Deadlines of a round, which ends when the members have agreed on its record (the list of the work that counts). A
    /// peer measures them from the moment at which it saw the last record decided.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct TimingConfig in "timing" {
        /// A member begins no further step after this many seconds of a round. The round ends sooner if all members
        /// finish their steps.
        pub train_secs: f64 = 60.0, within 0.1..=86_400.0, amended Followed;
        /// This many seconds after a round begins, a voter proposes its record even if some members have not delivered.
        /// The voter waits longer while a slow exchange goes on.
        pub collect_secs: f64 = 75.0, within train_secs..=172_800.0, chosen "1.25 × `train_secs`", amended Followed;
        /// After `collect_secs`, members have this many more seconds to fetch missing contributions, and the proposer may
        /// use the first half. If no record is decided by then, another voter proposes one.
        // The first view (attempt to agree on the record) then ends.
        pub fetch_secs: f64 = 15.0, within 0.1..=86_400.0, chosen "¼ of `train_secs`, at least 3", amended Followed;
        /// Voters wait this many seconds for missing votes, and for each later proposal. Every failed attempt to agree
        /// adds half a second, up to 60 seconds.
        pub view_timeout_secs: f64 = 3.0, within 0.1..=60.0, amended Followed;
        /// Voters refuse a record that leaves out a contribution which more than two thirds of the votes have held for
        /// this many seconds.
        // Such a record counts as censorship (R12).
        pub omission_secs: f64 = 2.0, within 0.1..=3_600.0, amended Followed;
    }
}

settings! {
    /// Weights, quotas (batches for each member), and what happens when members fall silent.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct MembershipConfig in "membership" {
        /// A round offers at least this many steps, which the members share by their speed.
        /// `training.scale.member_batches` can add more.
        // A step takes one batch.
        pub round_batches: u64 = 60, within 1..=1 << 32, amended Followed;
        /// The run assigns at most this many steps to one member in a round. The number may not exceed
        /// `training.max_inner_steps`.
        pub max_quota: u64 = 64, within 1..=MAX_STEPS, fix "choose such a value, or fewer training.max_inner_steps",
            chosen "`max_inner_steps`", amended Followed;
        /// A member's work adds to its votes after this many rounds.
        // Weight counts the tokens that the member trained on (R5).
        pub weight_delay: u64 = 4, within 1..=1 << 16;
        /// A member's votes come from its work in this many rounds.
        pub weight_window: u64 = 16, within 1..=1 << 16;
        /// The others remove a member that they have not heard for this many rounds. It may join again.
        // See eviction (R15).
        pub evict_after_rounds: u64 = 3, within 1..=1 << 16;
        /// If too many voters are gone and a round is overdue by this many seconds, the remaining members continue
        /// without them.
        // They regroup on a new branch (R20).
        pub regroup_secs: f64 = 30.0, within 0.5..=86_400.0;
        /// If the remaining members hold less than half of the votes, they wait this many times `regroup_secs`.
        pub regroup_minority_factor: f64 = 5.0, within 1.0..=1_000.0;
        /// If more than a third of the votes are gone, `regroup` lets the other members continue, and `halt` makes them
        /// wait.
        // The quorum (more than 2/3 of the weight) is then lost (R20).
        pub on_quorum_loss: QuorumLoss = QuorumLoss::Regroup;
        /// After a run has split, a branch becomes final when members with more than half of the votes have worked on
        /// it for this many rounds. No other branch can then replace it.
        // The weights are those at the time of the split (R21).
        pub finality_rounds: u64 = 64, within 1..=1 << 32;
    }
}

/// The reaction when more than 1/3 of the weight is gone (R20).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuorumLoss {
    /// The remaining members continue together on a new branch.
    Regroup,
    /// The remaining members wait for the others.
    Halt,
}

settings! {
    /// Audits and speed tests.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct VerificationConfig in "verification" {
        /// Of 1,000 contributions, about this many are audited: another member computes the round again. With 0, nobody
        /// checks any work.
        // Auditors are selected independently, so a few contributions get two.
        pub audit_permille: u32 = 100, within 0..=1000;
        /// A contribution passes an audit if its relative L2 distance from the auditor's own result is at most this
        /// value. Beyond it, the auditor measures how far rounding moves the round before it accuses the member.
        pub max_distance: f64 = 0.01, within 1e-9..=10.0,
            chosen "0.01 in `fp32`; usually 0.04 in `tf32` and 0.24 in `bf16`", amended ByHand;
        /// An auditor is paid only if its gradient norms differ from the member's by at most this share, and its losses
        /// by a hundredth of it, where a loss below 3 counts as 3. A quarter of the steps may differ by more.
        // The loss and the gradient norm of each step form a round's trace.
        pub trace_bound: f64 = 1e-3, within 1e-9..=1.0,
            chosen "0.001 to 0.8; it grows with rounding, steps and the model's size", amended ByHand;
        /// An auditor has this many rounds to report its verdict. After an accusation, all voters have as many rounds
        /// again to report theirs. With fewer than 10, audits of up to 1.6M parameters fetch whole accumulators.
        pub verdict_rounds: u64 = 8, within 2..=1 << 16,
            chosen "8; usually 10 above 0.5M parameters; 16 for long, noisy rounds";
        /// Root hash of an accumulator that contains only zeros, with which every member starts (R19).
        /// An accumulator is what a member has learned but not sent yet.
        pub accumulator_zero: Hash = Hash::default();
        /// A speed test, which shows how fast a member computes, lasts this many seconds. It may not be longer than
        /// `timing.train_secs`. With 0, the run has no speed tests.
        // It lasts from the record that requests the test to the member's claim.
        pub speed_test_secs: f64 = 0.0, within 0.0..=86_400.0,
            chosen "a tenth of `train_secs`, at most 3; 0 in rounds under 10 s";
        /// On average, a member takes a speed test once in this many rounds.
        pub speed_every: u64 = 64, within 1..=1 << 20;
    }
}

impl VerificationConfig {
    /// The penalty if a member does not show a round's data to its auditor, as a multiple of the round's pay; see
    /// [`unopened_costs`].
    pub fn unopened_costs(&self) -> u64 {
        unopened_costs(self.audit_permille)
    }
}

/// Penalty for a round whose data a member does not show to its auditor, as a multiple of what the member claims for
/// this round.
///
/// At an audit rate `p` each audited round stands for `1/p` rounds. The penalty is four times that, since some auditors
/// collude or never look.
pub fn unopened_costs(audit_permille: u32) -> u64 {
    match audit_permille {
        0 => 1,
        permille => 4000_u64.div_ceil(u64::from(permille)),
    }
}

settings! {
    /// The points that members earn for their work (R29).
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct RewardConfig in "rewards" {
        /// Points become final after this many rounds. Until then, a convicted cheat loses them. The number must be at
        /// least `verification.verdict_rounds`.
        pub vesting_rounds: u64 = 1500, within 2..=1 << 20, chosen "1500; more above 96 steps";
        /// Training FLOPs per token of this model.
        /// One point stands for a billion FLOPs.
        pub flops_per_token: u64 = 1, within 1..=1 << 48, chosen "by the model";
        /// Planned length of a round in seconds.
        /// The multiplier for long membership (R29) uses it to convert rounds into time.
        pub nominal_round_secs: u64 = 60, within 1..=1 << 20, chosen "`collect_secs`";
        /// An auditor that proves its audit earns this many thousandths of what it would earn for the same work as a
        /// member.
        pub audit_bounty_permille: u64 = 1000, within 0..=10_000;
        /// Once in this many rounds, the signers sign a statement of all final points, by which a sponsor's contract
        /// pays.
        // They sign it `finality_rounds` later (`chain::statements`).
        pub statement_rounds: u64 = 60, within 1..=1 << 20, chosen "3600 / `collect_secs`";
    }
}

settings! {
    /// What peers store: snapshots of the model (R17) and contributions.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct StorageConfig in "storage" {
        /// Peers save the model once in this many rounds, and joining peers start from such a snapshot. Peers keep the
        /// updates of two intervals, so a shorter one needs less disk.
        pub snapshot_rounds: u64 = 32, within 1..=1 << 20;
        /// Maximum length of a contribution (a member's compressed update), in bytes.
        pub max_contribution_bytes: u64 = 1 << 30, within 1..=1 << 34, chosen "by the codec", amended Followed;
    }
}

/// One of the first members.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GenesisMember {
    pub id: PeerId,
    /// Public key for the member's verifiable random function (VRF), in hexadecimal.
    pub vrf_key: Hash,
    /// The address of the key with which the member signs statements of the ledger (`chain::statements`).
    pub signer: Address,
    /// Initial weight, relative to that of the other first members; 1 to 1000000.
    pub weight: u32,
    /// The address to which the member's points are paid; may be empty.
    #[serde(default)]
    pub payout_address: String,
}

/// The word with which a peer's user removes its payout address from the ledger.
pub const NO_PAYOUT_ADDRESS: &str = "none";

/// Returns whether a text can be a payout address: at most 64 printable ASCII characters.
pub fn is_payout_address(text: &str) -> bool {
    text.len() <= 64 && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// Returns whether a peer may fetch from a URL that a run's configuration names. Anybody may have written the
/// configuration, so the URL must use https and name a public host.
pub fn is_public_url(url: &str) -> bool {
    let Some(rest) = url.strip_prefix("https://").filter(|_| url.len() <= 500) else {
        return false;
    };
    let host = rest.split(['/', ':', '?', '#']).next().unwrap_or_default();
    let Some((_, top)) = host.rsplit_once('.') else {
        return false;
    };
    // The last part of an IPv4 address is a number, so a host that ends in letters is a name.
    let is_name = !top.is_empty() && top.bytes().all(|byte| byte.is_ascii_lowercase());
    let is_private = ["local", "localhost", "internal", "arpa", "lan", "home"].contains(&top);
    is_name && !is_private && rest.bytes().all(|byte| (b'!'..=b'~').contains(&byte) && byte != b'@')
}

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error, PartialEq)]
pub enum ConfigError {
    /// Not TOML, or with missing, unknown or wrongly typed fields.
    #[error("the run's configuration cannot be read: {0}")]
    Parse(String),
    /// Readable, but not byte for byte what [`RunConfig::to_canonical_toml`] writes.
    #[error("the run's configuration is not in canonical form")]
    NotCanonical,
    /// Made by a version of Murmur with another protocol.
    #[error("the run uses {}", other_protocol(*.found))]
    Protocol { found: u16 },
    /// Longer than [`MAX_CONFIG`].
    #[error("the run's configuration is {found} bytes long, at most {MAX_CONFIG} are allowed")]
    TooLong { found: usize },
    /// The configuration of another run.
    #[error("this is the configuration of another run: expected {expected}, found {found}")]
    OtherRun { expected: RunId, found: RunId },
    /// A value out of bounds.
    #[error("{field} = {found}: {bound}; {fix}")]
    Value {
        /// Path of the field.
        field: &'static str,
        found: String,
        /// The allowed values.
        bound: String,
        /// Advice for the user.
        fix: &'static str,
    },
}

impl ConfigError {
    pub(crate) fn out_of_bounds(field: &'static str, found: String, bound: String, fix: &'static str) -> Self {
        Self::Value {
            field,
            found,
            bound,
            fix,
        }
    }
}

/// Reads a table of settings within `[training]`.
fn read_table<T: DeserializeOwned>(field: &'static str, table: &toml::Value) -> Result<T, ConfigError> {
    let refuse =
        |error| ConfigError::out_of_bounds(field, printable(&table.to_string()), one_line(&error), "correct it");
    table.clone().try_into().map_err(refuse)
}

fn one_line(error: &toml::de::Error) -> String {
    printable(&error.to_string().split_whitespace().collect::<Vec<_>>().join(" "))
}

impl RunConfig {
    /// The number of counted tokens at which training ends (R31); at least 1.
    pub fn end_tokens(&self) -> Option<u64> {
        let tokens = self.training.get(END_TOKENS)?.as_integer()?;
        u64::try_from(tokens).ok().filter(|tokens| *tokens > 0)
    }

    fn single_set(&self) -> mix::Mix {
        let main = mix::DataSet::new(self.data.manifest, self.data.sequences);
        mix::Mix::single(main, self.data.batch_sequences)
    }

    fn checked_mix(&self) -> Result<mix::Mix, String> {
        let mut mix = self.single_set();
        if let Some(table) = self.training.get(mix::BATCHES) {
            mix = mix.resized(table, self.data.seq_len)?;
        }
        match self.training.get(mix::DATA) {
            None => Ok(mix),
            Some(table) => mix.with(table),
        }
    }

    /// Writes the configuration in canonical form: the text of `run.toml` for a new run.
    pub fn to_canonical_toml(&self) -> String {
        // This cannot fail, because TOML can express every field: strings, integers, finite floats (checked by
        // `validate`) and tables of those.
        toml::to_string(self).unwrap_or_default()
    }

    /// The id of a new run with these settings. For a stored run, use [`AgreedConfig::id`]: another release may have
    /// written the same settings as other bytes.
    pub fn id(&self) -> RunId {
        RunId::of_config(self.to_canonical_toml().as_bytes())
    }

    /// Reads canonical bytes, checks them, and compares the run's id with `expected`. [`AgreedConfig::read`] takes the
    /// files of other releases, too.
    pub fn from_agreed(bytes: &[u8], expected: Option<RunId>) -> Result<Self, ConfigError> {
        let config = AgreedConfig::read(bytes, expected)?.settings;
        match config.to_canonical_toml().as_bytes() == bytes {
            true => Ok(config),
            false => Err(ConfigError::NotCanonical),
        }
    }

    /// Checks the bounds of all fields and the relations between them.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let check = |holds: bool, field, found: String, bound: &str, fix| match holds {
            true => Ok(()),
            false => Err(ConfigError::out_of_bounds(field, found, bound.to_owned(), fix)),
        };
        if !is_continued(self.protocol) {
            return Err(ConfigError::Protocol { found: self.protocol });
        }
        let length = self.name.chars().count();
        check(
            (1..=64).contains(&length) && !self.name.contains(char::is_control),
            "name",
            printable(&self.name),
            "1 to 64 characters, none of them a control character",
            "choose another name",
        )?;
        check(
            self.data.sequences > 0 && self.data.sequences < 1 << 48,
            "data.sequences",
            self.data.sequences.to_string(),
            "at least 1",
            "give the run more text",
        )?;
        if let Some(found) = self.training.get(END_TOKENS) {
            check(
                self.end_tokens().is_some(),
                "training.end_tokens",
                printable(&found.to_string()),
                "at least 1",
                "let `murmur new` write this setting",
            )?;
        }
        self.check_steering()?;
        self.check_scale()?;
        let mirrors = &self.data.mirrors;
        check(
            mirrors.len() <= 8 && mirrors.iter().all(|url| is_public_url(url)),
            "data.mirrors",
            format!("{mirrors:?}"),
            "at most 8 URLs with https and the name of a public host",
            "let each peer name other mirrors with --mirror",
        )?;
        if let Err(why) = self.checked_mix() {
            check(false, "data", "{ sets, stages }".to_owned(), &why, "correct them")?;
        }
        let batch = self.data.batch_tokens();
        check(
            (1..1 << 32).contains(&batch),
            "data.batch_sequences",
            batch.to_string(),
            "a batch has 1 to 2^32 tokens",
            "choose a batch of at least one sequence",
        )?;
        self.timing.check_bounds()?;
        self.membership.check_bounds()?;
        self.verification.check_bounds()?;
        self.rewards.check_bounds()?;
        self.storage.check_bounds()?;
        let (test, train) = (self.verification.speed_test_secs, self.timing.train_secs);
        check(
            test <= train,
            "verification.speed_test_secs",
            test.to_string(),
            &format!("at most timing.train_secs = {train}"),
            "shorten the test",
        )?;
        let (vesting, verdict) = (self.rewards.vesting_rounds, self.verification.verdict_rounds);
        check(
            vesting >= verdict,
            "rewards.vesting_rounds",
            vesting.to_string(),
            &format!("at least verification.verdict_rounds = {verdict}"),
            "let points wait longer",
        )?;
        let sorted = self.genesis.windows(2).all(|pair| pair[0].id < pair[1].id);
        let sane = self
            .genesis
            .iter()
            .all(|member| (1..=1_000_000).contains(&member.weight) && is_payout_address(&member.payout_address));
        check(
            sorted && sane && !self.genesis.is_empty() && self.genesis.len() <= 1000,
            "genesis",
            format!("{} members", self.genesis.len()),
            "1 to 1000 members, sorted by id, each of weight 1 to 1000000, addresses of at most 64 printable ASCII characters",
            "let `murmur new` write this part",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> RunConfig {
        RunConfig {
            protocol: PROTOCOL,
            name: "test".into(),
            nonce: "00".into(),
            data: DataConfig {
                manifest: Hash::of(b"m"),
                sequences: 10,
                seq_len: 8,
                batch_sequences: 2,
                tokenizer: "bytes".into(),
                mirrors: Vec::new(),
            },
            timing: TimingConfig::default(),
            membership: MembershipConfig::default(),
            verification: VerificationConfig::default(),
            rewards: RewardConfig::default(),
            storage: StorageConfig::default(),
            model: toml::Table::new(),
            training: toml::Table::new(),
            genesis: vec![GenesisMember {
                id: PeerId([1; 32]),
                vrf_key: Hash([2; 32]),
                signer: Address([3; 20]),
                weight: 1,
                payout_address: String::new(),
            }],
        }
    }

    #[test]
    fn a_configuration_survives_writing_and_reading() {
        let config = config();
        let text = config.to_canonical_toml();
        assert!(!text.is_empty());
        assert_eq!(
            RunConfig::from_agreed(text.as_bytes(), Some(config.id())).unwrap(),
            config
        );
    }

    #[test]
    fn configurations_of_other_runs_and_reformatted_ones_are_refused() {
        let config = config();
        let text = config.to_canonical_toml();
        let other = RunConfig::from_agreed(text.as_bytes(), Some(RunId([9; 32])));
        assert!(matches!(other, Err(ConfigError::OtherRun { .. })));
        let reformatted = text.replace("name = ", "name  =  ");
        assert_eq!(
            RunConfig::from_agreed(reformatted.as_bytes(), None),
            Err(ConfigError::NotCanonical)
        );
    }

    #[test]
    fn the_id_of_a_stored_run_is_the_hash_of_its_bytes_in_any_spelling() {
        let config = config();
        // Another release writes other keys, and may format them in another way.
        let text = config.to_canonical_toml().replace("speed_every = 64\n", "") + "# the end\n";
        let id = RunId(blake3::derive_key("murmur/v1/run-config", text.as_bytes()));
        assert_ne!(id, config.id());
        let agreed = AgreedConfig::read(text.as_bytes(), Some(id)).unwrap();
        assert_eq!((agreed.id(), agreed.text(), &agreed.settings), (id, &*text, &config));
        assert_eq!(AgreedConfig::from(config.clone()).id(), config.id());
    }

    #[test]
    fn runs_of_released_protocols_are_continued_and_newer_ones_ask_for_an_update() {
        let of = |protocol| RunConfig { protocol, ..config() }.to_canonical_toml();
        assert_eq!(
            AgreedConfig::read(of(15).as_bytes(), None).unwrap().settings.protocol,
            15
        );
        let error = AgreedConfig::read(of(PROTOCOL + 1).as_bytes(), None).unwrap_err();
        assert!(error.to_string().contains("install a newer version"), "{error}");
    }

    #[test]
    fn collecting_may_not_end_before_training_does() {
        let mut config = config();
        config.timing.collect_secs = config.timing.train_secs - 1.0;
        assert!(matches!(
            config.validate(),
            Err(ConfigError::Value {
                field: "timing.collect_secs",
                ..
            })
        ));
    }

    #[test]
    fn an_error_names_the_value_and_the_bounds() {
        for (key, value, bounds) in [
            ("timing.train_secs", "-1.5", "0.1 to 86400"),
            ("timing.collect_secs", "59", "train_secs (60) to 172800"),
            ("verification.max_distance", "inf", "1e-9 to 10"),
            ("verification.speed_test_secs", "61", "at most timing.train_secs = 60"),
            (
                "rewards.vesting_rounds",
                "7",
                "at least verification.verdict_rounds = 8",
            ),
            ("storage.snapshot_rounds", "0", "1 to 2^20"),
            ("training.scale.outer_noise", "4.5", "0 to 4"),
            ("training.steering.wait_secs", "-1", "0 to 604800"),
        ] {
            let wrong = config().with(&[(key.to_owned(), value.to_owned())]).unwrap();
            let error = wrong.validate().unwrap_err().to_string();
            assert!(error.starts_with(&format!("{key} = {value}: {bounds}; ")), "{error}");
        }
    }

    #[test]
    fn a_setting_that_the_file_leaves_out_has_a_value() {
        assert_eq!(config().value("training.scale.slices_from"), Some(0.into()));
        assert_eq!(config().value("training.steering.wait_secs"), Some(3600.0.into()));
        assert_eq!(config().value("training.scale.members"), None);
    }

    #[test]
    fn nothing_that_is_printed_has_control_characters() {
        let mut config = config();
        config.name = "x\u{1b}[2J\u{1b}]0;OWNED\u{7}\nall checks passed".into();
        let error = config.validate().unwrap_err();
        assert!(matches!(error, ConfigError::Value { field: "name", .. }));
        assert!(!error.to_string().contains(char::is_control));
        config.name = "Ælfric's run".into();
        assert_eq!(config.validate(), Ok(()));
        config.genesis[0].payout_address = "a\nb".into();
        assert!(matches!(
            config.validate(),
            Err(ConfigError::Value { field: "genesis", .. })
        ));
    }

    #[test]
    fn a_run_of_another_protocol_is_refused_with_both_versions() {
        let old = "protocol = 8
name = \"test\"
[timing]
overlap = 0
";
        let error = RunConfig::from_agreed(old.as_bytes(), None).unwrap_err();
        assert_eq!(error, ConfigError::Protocol { found: 8 });
        let text = error.to_string();
        assert!(
            text.contains("protocol 8") && text.contains(&format!("protocol {PROTOCOL}")),
            "{text}"
        );
    }

    #[test]
    fn a_strangers_run_names_no_private_host() {
        for url in [
            "https://example.org",
            "https://data.example.org:8443/a/b?c=d",
            "https://x.co/~u/",
        ] {
            assert!(is_public_url(url), "{url}");
        }
        for url in [
            "http://example.org",
            "https://localhost/x",
            "https://router.lan",
            "https://10.0.0.1/",
            "https://[::1]/",
            "https://example.org@10.0.0.1/",
            "https://2130706433/",
            "https://printer.local:443",
            "https://a.org/\u{1b}[2J",
            "https://",
        ] {
            assert!(!is_public_url(url), "{url}");
        }
    }
}
