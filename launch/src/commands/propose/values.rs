//! Turns the options of `murmur propose` into the keys and values of an amendment.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::{amendable_keys, keys};
use coordinatorless::notice::printable;
use coordinatorless::types::PeerId;
use observer::amendments::short_key;
use observer::output::usage;
use toml::Value;
use trainer::codec::Codec;

use crate::ids::id_of;
use crate::run_file::{codec_of, typed_value};
use crate::trainer_config::{plain, read_training, trainer_of};

const TOTAL_TOKENS: &str = "training.schedule.total_tokens";
const MAX_INNER_STEPS: &str = "training.max_inner_steps";
const MICRO_BATCH: &str = "training.micro_batch";
const MIRRORS: &str = "data.mirrors";
const TRAIN_SECS: &str = "timing.train_secs";
const NUMBER: &str = "a number, with a point before its decimals, such as 2000, 0.002 or 1.5B";

/// Keys with their values in TOML. An empty value removes its setting.
pub type Set = BTreeMap<String, String>;

/// Reads the options `--set KEY=VALUE`. Adds the settings that follow from them, as `murmur new` does, and leaves out
/// those that keep their values. `members` are the ids that may be given by their first digits.
///
/// # Errors
/// No amendment can change a key, or a value has the wrong form (exit code 2).
pub fn read(sets: &[String], present: &RunConfig, members: &[PeerId]) -> Result<Set> {
    let mut all = Set::new();
    for set in sets {
        let wrong = |why: String| usage(format!("--set {}: {why}", printable(set)));
        let (name, text) = set.split_once('=').unwrap_or_default();
        let key = full_key(name.trim(), present).map_err(wrong)?;
        let value = value_of(key, text.trim(), present, members).map_err(wrong)?;
        all.insert(key.to_owned(), value.map(|value| value.to_string()).unwrap_or_default());
    }
    add_consequences(&mut all, present);
    // The check of an amendment would blame such a value on this program's version.
    if let Ok(new) = present.with(&Vec::from_iter(all.clone())) {
        let wrong = |error| usage(format!("--set training.{}", printable(&plain(&error))));
        read_training(&new).map_err(wrong)?;
    }
    let as_stored = |key: &str, text: &str| {
        present
            .with(&[(key.to_owned(), text.to_owned())])
            .map(|new| new.value(key))
    };
    all.retain(|key, text| as_stored(key, text) != Ok(present.value(key)));
    Ok(all)
}

/// Adds the `micro_batch` that suits a new batch. Members compute no more sequences at once than under the run's `first`
/// settings, so they need no more memory.
pub fn add_micro_batch(all: &mut Set, first: &RunConfig) {
    if let Some(batch) = all
        .get(keys::BATCH_SEQUENCES)
        .and_then(|text| text.parse::<usize>().ok())
        && let Ok((model, training)) = trainer_of(first)
        && model.outline().is_none()
    {
        let most = training.micro_batch.unwrap_or(training.batch_sequences);
        let micro = (1..=most).rfind(|micro| batch.is_multiple_of(*micro)).unwrap_or(1);
        all.entry(MICRO_BATCH.to_owned()).or_insert(micro.to_string());
    }
}

fn full_key(name: &str, present: &RunConfig) -> Result<&'static str, String> {
    let meant = match name {
        "end_tokens" => keys::END_TOKENS,
        "mirrors" => MIRRORS,
        "steward_wait_secs" => "wait_secs",
        name => name,
    };
    let found = amendable_keys().find(|key| [*key, short_key(key)].contains(&meant));
    found.ok_or_else(|| advice_on_key(name, present))
}

/// Says what to do about a key that no amendment can change.
fn advice_on_key(name: &str, present: &RunConfig) -> String {
    let last = |key: &str| key.rsplit('.').next().unwrap_or(key).to_lowercase();
    let distance = |key: &str| strsim::levenshtein(&last(key), &last(name));
    let least = amendable_keys()
        .map(distance)
        .min()
        .filter(|least| *least <= last(name).len().div_ceil(4));
    let near: Vec<&str> = amendable_keys()
        .filter(|key| Some(distance(key)) == least)
        .map(short_key)
        .collect();
    let all = amendable_keys().map(short_key).collect::<Vec<_>>().join(", ");
    let successor = "a successor run (murmur new RUN --continue DIR)";
    match name.split('.').next().unwrap_or(name) {
        "" => "expected key=value, for example training.optimizer.lr=0.001".to_owned(),
        "text" => "to train on another text, propose --add-text PATH with --mix".to_owned(),
        "private" | "public" => {
            "a run is private while it has inviters; set inviters=ID,ID or inviters=none".to_owned()
        }
        "protocol" => "no vote is needed: all members stop, update Murmur, and run `murmur join`".to_owned(),
        "model" | "tokenizer" => "no amendment can change this; it needs a new run".to_owned(),
        _ if present.value(name).is_some_and(|value| !value.is_table()) => {
            format!("no amendment can change this; it needs {successor}. Amendments can change {all}")
        }
        _ if near.is_empty() => {
            format!("amendments have no such key. They can change {all}. Other settings take {successor}")
        }
        _ => format!("amendments have no such key; did you mean {}?", near.join(" or ")),
    }
}

pub fn means_none(text: &str) -> bool {
    ["none", "never", "off", "false"]
        .iter()
        .any(|word| text.trim_matches(['"', '\'']).eq_ignore_ascii_case(word))
}

fn value_of(key: &str, text: &str, present: &RunConfig, members: &[PeerId]) -> Result<Option<Value>, String> {
    let is_none = means_none(text);
    let items = || {
        let each = text.split(|c: char| "[]\"',".contains(c) || c.is_whitespace());
        each.filter(|item| !item.is_empty() && !is_none)
    };
    Ok(match short_key(key) {
        "validators" => {
            let mut ids: Vec<PeerId> = items().map(|digits| id_of(digits, members)).collect::<Result<_, _>>()?;
            // The amendment's check refuses a repeated id, which may stand where another one was meant.
            ids.sort();
            Some(ids.iter().map(PeerId::to_string).collect::<Vec<_>>().into())
        }
        "stewards" | "inviters" | "barred" => {
            let ids: BTreeSet<PeerId> = items().map(|digits| id_of(digits, members)).collect::<Result<_, _>>()?;
            Some(ids.iter().map(PeerId::to_string).collect::<Vec<_>>().into())
        }
        MIRRORS => Some(items().collect::<Vec<_>>().into()),
        _ if is_none && !present.value(key).is_some_and(|value| value.is_bool()) => None,
        _ if key == keys::OPEN => Some(of_right_kind(typed_value(key, text), Some(false.into()))?),
        _ => Some(of_right_kind(typed_value(key, text), present.value(key))?),
    })
}

/// Refuses a value that is no switch or no number, if the setting's `present` value is one. No setting is negative.
fn of_right_kind(value: Value, present: Option<Value>) -> Result<Value, String> {
    let is_number = |value: &Value| value.is_integer() || value.is_float();
    let begins_as_number = |text: &str| text.starts_with(|c: char| c.is_ascii_digit());
    let expected = match (&value, present) {
        (_, Some(Value::Boolean(_))) if !value.is_bool() => "true or false",
        (Value::Integer(..0), _) => "a number that is not negative",
        (_, Some(present)) if is_number(&present) && !is_number(&value) => NUMBER,
        (Value::String(text), None) if begins_as_number(text) => NUMBER,
        _ => return Ok(value),
    };
    Err(format!("expected {expected}"))
}

/// Adds the settings that were in step with a changed one, unless the user has named them.
fn add_consequences(all: &mut Set, present: &RunConfig) {
    for (cause, effect) in [(TOTAL_TOKENS, keys::END_TOKENS), (MAX_INNER_STEPS, keys::MAX_QUOTA)] {
        if let Some(new) = all
            .get(cause)
            .cloned()
            .filter(|_| present.value(cause) == present.value(effect))
        {
            all.entry(effect.to_owned()).or_insert(new);
        }
    }
    if let Some(secs) = all.get(TRAIN_SECS).and_then(|text| text.parse::<f64>().ok()) {
        let collect = secs * present.timing.collect_secs / present.timing.train_secs;
        let collect = Value::from((collect * 1e3).ceil() / 1e3).to_string();
        all.entry("timing.collect_secs".to_owned()).or_insert(collect);
    }
    let longest = || {
        let mut set: Vec<_> = all.clone().into_iter().collect();
        set.retain(|(key, _)| key.starts_with("training.compression."));
        let (model, training) = trainer_of(&present.with(&set).ok()?).ok()?;
        Some(codec_of(&model, &training).ok()?.max_total_bytes())
    };
    if let Some(longest) = longest().filter(|longest| *longest > present.storage.max_contribution_bytes) {
        all.entry(keys::MAX_CONTRIBUTION.to_owned())
            .or_insert(longest.to_string());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use super::*;
    use crate::run_file::RunPlan;

    fn set(sets: &[&str]) -> Result<Vec<String>> {
        let file = "[training]\nschedule.total_tokens = 5000000\noptimizer.lr = 0.003";
        let config = RunPlan::parse(file, &[], Path::new(".")).unwrap().draft().unwrap();
        let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
        let all = read(&sets, &config, &[PeerId([0xab; 32]), PeerId([0xac; 32])])?;
        Ok(all
            .iter()
            .map(|(key, text)| format!("{}={text}", short_key(key)))
            .collect())
    }

    #[test]
    fn values_are_read_as_people_type_them_and_bring_their_consequences() {
        let total = ["training.end_tokens=8000000", "training.schedule.total_tokens=8000000"];
        assert_eq!(set(&["training.schedule.total_tokens=8M"]).unwrap(), total);
        assert_eq!(
            set(&["end_tokens=never", "paused = Yes"]).unwrap(),
            ["training.end_tokens=", "paused=true"]
        );
        assert_eq!(
            set(&["timing.train_secs=2m"]).unwrap(),
            ["timing.collect_secs=150.0", "timing.train_secs=120"]
        );
        assert_eq!(
            set(&["barred=AB"]).unwrap(),
            [format!("barred=[\"{}\"]", PeerId([0xab; 32]))]
        );
        for never in ["end_tokens=\"never\"", "end_tokens=false"] {
            assert_eq!(set(&[never]).unwrap(), ["training.end_tokens="]);
        }
        assert!(set(&["training.compression.k=2048"]).unwrap()[0].starts_with("storage.max_contribution_bytes="));
        assert!(
            set(&["training.optimizer.lr=3e-3", "paused=off", "timing.train_secs=60"])
                .unwrap()
                .is_empty()
        );
    }

    #[test]
    fn a_wrong_key_or_value_gets_the_remedy() {
        for (wrong, words) in [
            ("training.seq_len=512", "successor run"),
            ("lr=0.1", "training.optimizer.lr"),
            ("pause=false", "mean paused?"),
            ("training.optimiser.lr=1", "mean training.optimizer.lr?"),
            ("model.dim=8", "new run"),
            ("paused", "key=value"),
            ("barred=a", "2 members"),
            ("training.optimizer.lr=0,002", "point before its decimals"),
            ("training.compression.k=", "expected a number"),
            ("training.compression.k=1.5", "compression.k: invalid type"),
            ("training.max_inner_steps=-3", "not negative"),
            (
                "training.schedule.shape=cosin",
                "--set training.schedule.shape: unknown",
            ),
            ("end_tokens=1,5B", "point before its decimals"),
            ("paused=maybe", "true or false"),
        ] {
            let message = set(&[wrong]).unwrap_err().to_string();
            assert!(message.contains(words), "{message}");
        }
    }
}
