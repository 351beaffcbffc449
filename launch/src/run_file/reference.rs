//! Checks the two files that follow from the definitions of settings: the table in `launch/README.md`, and the list of the
//! settings that members may amend. With `MURMUR_RENEW_SETTINGS=1`, the tests write both again.

use std::fs;
use std::path::{Path, PathBuf};

use coordinatorless::config::scale::ScaleConfig;
use coordinatorless::config::steering::{SteeringConfig, keys};
use coordinatorless::config::{self, MembershipConfig, RewardConfig, StorageConfig, TimingConfig, VerificationConfig};
use coordinatorless::economics::Assumptions;
use serde_json::Value;
use trainer::config::{
    CompressionConfig, LateConfig, LoraConfig, ModelConfig, OptimizerConfig, RampConfig, ScheduleConfig, TrainingConfig,
};

/// The line of `launch/README.md` after which the table stands.
const MARK: &str = "<!-- Written by src/run_file/reference.rs. -->\n\n";
/// The starts of the keys that have no row: Murmur computes them, run files spell them differently, or the row of their
/// table stands for them.
const UNLISTED: [&str; 8] = [
    "model.",
    "training.late.",
    "training.optimizer.ramp.",
    "training.steering.",
    "verification.accumulator_zero",
    "rewards.flops_per_token",
    "rewards.nominal_round_secs",
    "storage.max_contribution_bytes",
];

/// A setting of either crate.
struct Row {
    key: &'static str,
    meaning: &'static str,
    default: Value,
    bounds: Vec<String>,
    chosen: Option<&'static str>,
    /// Whether only votes by hand count, if members may amend the setting.
    by_hand: Option<bool>,
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    macro_rules! add {
        ($by_hand:path: $($table:ident),*) => {$(
            rows.extend($table::default().describe().into_iter().map(|setting| Row {
                key: setting.key,
                meaning: setting.meaning,
                default: setting.value,
                bounds: setting.bounds,
                chosen: setting.chosen,
                by_hand: setting.amended.map(|amended| amended == $by_hand),
            }));
        )*};
    }
    add!(trainer::config::setting::Amended::ByHand: ModelConfig, TrainingConfig, OptimizerConfig, RampConfig,
        ScheduleConfig, CompressionConfig, LateConfig, LoraConfig);
    add!(config::setting::Amended::ByHand: ScaleConfig, SteeringConfig, TimingConfig, MembershipConfig,
        VerificationConfig, RewardConfig, StorageConfig, Assumptions);
    rows
}

fn table() -> String {
    let mut text = "| setting | default | bounds | meaning |\n|---|---|---|---|\n".to_owned();
    let mut heading = "";
    for row in rows() {
        if row.default.is_object() || UNLISTED.iter().any(|start| row.key.starts_with(start)) {
            continue;
        }
        let (table, name) = row.key.rsplit_once('.').unwrap();
        if std::mem::replace(&mut heading, table) != table {
            text += &format!("| **`[{table}]`** ||||\n");
        }
        let default = match (row.chosen, &row.default) {
            (Some(words), _) => words.to_owned(),
            (None, Value::Null) => "none".to_owned(),
            (None, Value::String(word)) => format!("`{word}`"),
            (None, value) => config::setting::text(value),
        };
        let star = if row.by_hand.is_some() { "*" } else { "" };
        let bounds: Vec<String> = row.bounds.iter().map(|words| shortened(words)).collect();
        let (bounds, meaning) = (bounds.join(", "), row.meaning.trim_end_matches('.'));
        text += &format!("| `{name}`{star} | {default} | {bounds} | {meaning} |\n");
    }
    text
}

/// Writes "1 to chunk (4096)" as "1–chunk": the value of the other setting is only its default.
fn shortened(bounds: &str) -> String {
    let words: Vec<&str> = bounds.split(' ').filter(|word| !word.starts_with('(')).collect();
    match words[..] {
        [low, "to", high] => format!("{low}–{high}"),
        _ => words.join(" "),
    }
}

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn must_be_current(file: &str, wanted: &str) {
    if fs::read_to_string(path(file)).unwrap() != wanted {
        assert!(
            std::env::var_os("MURMUR_RENEW_SETTINGS").is_some(),
            "{file} differs from the definitions of the settings; run this test with MURMUR_RENEW_SETTINGS=1"
        );
        fs::write(path(file), wanted).unwrap();
    }
}

#[test]
fn the_reference_has_the_settings_as_they_are_defined() {
    let file = "launch/README.md";
    let text = fs::read_to_string(path(file)).unwrap();
    let (before, rest) = text.split_once(MARK).unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    must_be_current(file, &format!("{before}{MARK}{}\n{after}", table()));
}

#[test]
fn members_may_amend_the_settings_whose_definitions_say_so() {
    let defined = rows().into_iter().filter_map(|row| Some((row.by_hand?, row.key)));
    // These two stand in no table of settings.
    let mut all: Vec<_> = defined
        .chain([(false, keys::PROTOCOL), (false, keys::END_TOKENS)])
        .collect();
    all.sort_unstable();
    let mut wanted = "# Written by launch/src/run_file/reference.rs. All members of a run must have the same list: it is part of the protocol.\n".to_owned();
    for (by_hand, key) in all {
        wanted += &format!("{key}{}\n", if by_hand { " by hand" } else { "" });
    }
    must_be_current("coordinatorless/src/config/amendable.txt", &wanted);
}
