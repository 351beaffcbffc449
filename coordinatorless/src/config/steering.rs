//! The settings with which members steer a run, and the settings that an amendment may change (R32).

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::setting::{Amended, is_default, settings};
use super::{ConfigError, DEFINED, PROTOCOL, RunConfig, one_line, read_table};
use crate::notice::printable;
use crate::types::PeerId;

/// The key of [`SteeringConfig`] in a run's `[training]` table.
pub const STEERING: &str = "steering";
/// The most stewards, inviters or validators.
pub const MAX_KEYS: usize = 16;
/// The most characters of the notice, and of its link.
const MAX_NOTICE: usize = 280;
const MAX_LINK: usize = 200;

settings! {
    /// The table `[training.steering]`.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct SteeringConfig in "training.steering" {
        /// Keys that may propose amendments, and whose votes a peer follows unless its user names others.
        /// They have no weight.
        pub stewards: Vec<PeerId> = Vec::new(), must are_few(&stewards) => few(), amended Followed, acts always;
        /// Seconds for which a peer lets its user object before it follows these votes; at most a week.
        pub wait_secs: f64 = 3600.0, within 0.0..=604_800.0, amended ByHand, acts always;
        /// Whether nobody trains.
        pub paused: bool = false, amended Followed, acts always;
        /// Members that the others have removed.
        /// They keep their points.
        pub barred: Vec<PeerId> = Vec::new(), amended ByHand, acts always;
        /// Keys that may invite guests, besides the validators.
        /// Anybody may join if there are none.
        pub inviters: Vec<PeerId> = Vec::new(), must are_few(&inviters) => few(), amended Followed, acts always;
        /// Whether the ticket may be posted in public: strangers join by a test of their hardware.
        /// Such a run needs validators. Inviters can still give passes, whose holders are trusted.
        #[serde(skip_serializing_if = "is_default")]
        pub open: bool = false, amended Followed, acts always;
        /// Whether peers vote to go back, with a lower learning rate, if their own measurements show a ruined model.
        #[serde(skip_serializing_if = "is_default")]
        pub self_repair: bool = false, amended Followed, acts always;
        /// Whether the text is streamed, so that the members that are present may add its next portion.
        #[serde(skip_serializing_if = "is_default")]
        pub streams_text: bool = false;
        /// Members that keep the records, audit, and sign for contracts, with one vote each. All other members only train.
        /// An amendment can change the list, but can neither introduce nor empty it.
        #[serde(skip_serializing_if = "is_default")]
        pub validators: Vec<PeerId> = Vec::new(), must are_few(&validators) => few(), amended ByHand, acts always;
        /// Each validator replays about this many steps of others in a round. The members get no more steps than these audits cover.
        /// With 0, it is half of `membership.max_quota`.
        #[serde(skip_serializing_if = "is_default")]
        pub audit_steps: u64 = 0, within 0..=1 << 20, amended ByHand, acts always;
        /// Whether a member loses points if the validators' audits of its work keep ending unclear.
        /// It is on in a new run with validators.
        #[serde(skip_serializing_if = "is_default")]
        pub penalize_unclear: bool = false, amended ByHand, acts always;
        /// Strangers wait in a queue while an open run has this many members. The holders of a pass do not wait.
        /// The room in a record limits the members too, and with 0 nothing else does.
        #[serde(skip_serializing_if = "is_default")]
        pub max_members: usize = 0, within 0..=1 << 16, amended ByHand, acts always;
        /// One line for all members and visitors, such as the run's purpose. It changes no rule.
        #[serde(skip_serializing_if = "is_default")]
        pub notice: String = String::new(),
            must is_notice(&notice) => format!("one line of at most {MAX_NOTICE} characters"),
            amended Followed, acts always;
        /// The address of a page that says more than the notice. Murmur never fetches it.
        #[serde(skip_serializing_if = "is_default")]
        pub notice_link: String = String::new(),
            must notice_link.is_empty() || is_link(&notice_link)
                => format!("an http or https address of at most {MAX_LINK} ASCII characters, without spaces or a login"),
            amended Followed, acts always;
    }
}

/// Whether a text is one short line that cannot reorder the text around it. All peers must agree on this, so it uses no
/// table that changes with Unicode's version.
fn is_notice(text: &str) -> bool {
    let changes_layout =
        |one: char| one.is_control() || matches!(one, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars().count() <= MAX_NOTICE && !text.contains(changes_layout)
}

/// Whether a browser would open the very host that a reader sees at the start of this address.
fn is_link(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let host = rest
        .and_then(|rest| rest.split(['/', '?', '#']).next())
        .unwrap_or_default();
    let is_plain = host
        .chars()
        .all(|one| one.is_ascii_alphanumeric() || "-.:[]".contains(one));
    !host.is_empty() && is_plain && text.len() <= MAX_LINK && text.chars().all(|one| one.is_ascii_graphic())
}

fn are_few(ids: &[PeerId]) -> bool {
    ids.len() <= MAX_KEYS && (1..ids.len()).all(|at| !ids[..at].contains(&ids[at]))
}

fn few() -> String {
    format!("at most {MAX_KEYS} different ids")
}

/// The full keys of settings that the chain's rules read.
pub mod keys {
    pub const PAUSED: &str = "training.steering.paused";
    pub const BARRED: &str = "training.steering.barred";
    pub const END_TOKENS: &str = "training.end_tokens";
    pub const MAX_QUOTA: &str = "membership.max_quota";
    pub const MAX_CONTRIBUTION: &str = "storage.max_contribution_bytes";
    pub const SLICES_FROM: &str = "training.scale.slices_from";
    pub const BATCH_SEQUENCES: &str = "training.batch_sequences";
    pub const OPEN: &str = "training.steering.open";
    pub const TRACE_BOUND: &str = "verification.trace_bound";
    pub const VALIDATORS: &str = "training.steering.validators";
    pub const AUDIT_STEPS: &str = "training.steering.audit_steps";
    pub const PENALIZE_UNCLEAR: &str = "training.steering.penalize_unclear";
    pub const MAX_MEMBERS: &str = "training.steering.max_members";
    pub const NOTICE: &str = "training.steering.notice";
    pub const NOTICE_LINK: &str = "training.steering.notice_link";
}

/// The keys of the settings that an amendment may change. This crate cannot see the definitions of the trainer's settings, so
/// `launch/src/run_file/reference.rs` lists those in a file.
static AMENDABLE: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let listed = include_str!("amendable.txt")
        .lines()
        .filter(|line| !line.starts_with('#'));
    let defined = DEFINED.iter().filter(|one| one.amended.is_some()).map(|one| one.key);
    defined.chain(listed).collect()
});

/// Returns the keys of all settings that an amendment may change.
pub fn amendable_keys() -> impl Iterator<Item = &'static str> {
    AMENDABLE.iter().copied()
}

/// Whether only a vote by hand may change this setting.
pub fn needs_vote_by_hand(key: &str) -> bool {
    DEFINED
        .iter()
        .any(|one| one.key == key && one.amended == Some(Amended::ByHand))
}

/// Checks that an amendment may change a setting.
pub(crate) fn check_amendable(key: &str) -> Result<(), String> {
    match AMENDABLE.contains(key) {
        true => Ok(()),
        false => Err(format!("no amendment can change {}", printable(key))),
    }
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
    pub(crate) fn read_steering(&self) -> Result<SteeringConfig, ConfigError> {
        let Some(mut table) = self.training.get(STEERING).cloned() else {
            return Ok(SteeringConfig::default());
        };
        let is_migrated = self.protocol < PROTOCOL;
        if let Some(table) = table.as_table_mut().filter(|_| is_migrated) {
            table.remove("absence_secs");
        }
        let mut steering: SteeringConfig = read_table("training.steering", &table)?;
        // A release could open a run without validators. It goes on among friends, by invitation.
        if is_migrated && steering.open && steering.validators.is_empty() {
            steering.open = false;
            if steering.inviters.is_empty() {
                steering.inviters = self.genesis.iter().map(|founder| founder.id).take(MAX_KEYS).collect();
            }
        }
        Ok(steering)
    }

    /// Returns a setting by its full key, such as `timing.train_secs`.
    pub fn value(&self, key: &str) -> Option<Value> {
        // The file leaves out some settings of these tables, or the whole table.
        let typed = self.to_typed();
        let mut own = typed.scale.describe().into_iter().chain(typed.steering.describe());
        if let Some(setting) = own.find(|setting| setting.key == key) {
            return Value::try_from(setting.value).ok();
        }
        let all = Table::try_from(self).ok()?;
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
        let steering = self.read_steering()?;
        if steering.open && steering.validators.is_empty() {
            let bound = "false, in a run without validators".to_owned();
            let fix = "name validators, because only they can check a stranger's work";
            return Err(ConfigError::out_of_bounds(keys::OPEN, "true".to_owned(), bound, fix));
        }
        self.check_validators(&steering)?;
        steering.check_bounds()
    }
}
