//! The table of a run file with its `--set` options, before it is read as settings.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use observer::output::usage;
use toml::{Table, Value};

use super::written::{self, make_plain, typed_value};

/// In a run file, `text = "demo"` selects Shakespeare's plays.
pub(super) const DEMO: &str = "demo";

/// All that the user has given for a run.
#[derive(Clone)]
pub(super) struct Given {
    pub table: Table,
    /// The folder of the run file.
    pub folder: PathBuf,
}

impl Given {
    /// # Errors
    /// The text is not TOML (exit code 2).
    pub fn read(text: &str, folder: &Path) -> Result<Self> {
        let mut table = written::table(text)?;
        make_plain(&mut table, text);
        let folder = folder.to_owned();
        Ok(Self { table, folder })
    }

    /// Applies options of the form `key=value`.
    ///
    /// # Errors
    /// An option has another form (exit code 2).
    pub fn with(mut self, sets: &[String]) -> Result<Self> {
        for set in sets {
            lay_over(&mut self.table, set, &self.folder)?;
        }
        Ok(self)
    }
}

/// Changes one setting, as `--set key.path=value` asks. `folder` is the folder of the run file.
fn lay_over(table: &mut Table, set: &str, folder: &Path) -> Result<()> {
    let wrong = || {
        usage(format!(
            "--set {set}: expected key=value, for example --set training.optimizer.lr=0.001"
        ))
    };
    let (key, text) = set.split_once('=').ok_or_else(wrong)?;
    let (key, text) = (key.trim(), text.trim());
    let value = typed_value(key, text);
    let value = match PATHS.contains(&key) {
        true => from_here(value, folder)?,
        false => value,
    };
    let mut parts: Vec<&str> = key.split('.').collect();
    let last = parts.pop().filter(|last| !last.is_empty()).ok_or_else(wrong)?;
    let mut at = table;
    for part in parts {
        // With `model = "demo"`, `--set model.dim=64` changes a value of this preset.
        let entry = at.entry(part).or_insert_with(|| Value::Table(Table::new()));
        if part == "model" && entry.is_str() {
            let mut preset = Table::new();
            preset.insert("preset".to_owned(), entry.clone());
            *entry = Value::Table(preset);
        }
        at = entry.as_table_mut().ok_or_else(|| {
            usage(format!(
                "--set {set}: {part} is a single value and has no keys; write --set {part}=VALUE"
            ))
        })?;
    }
    let is_other_model = key == "model" && value.get("from").or(value.get("preset")).is_some();
    if let Some(old) = at.get(last)
        && value.is_table()
        && !is_other_model
    {
        warn_of_dropped(key, &dropped_keys(key, old, Some(&value)));
    }
    at.insert(last.to_owned(), value);
    Ok(())
}

/// Returns the full names of the settings at or below `key` that `old` has and `new` lacks.
fn dropped_keys(key: &str, old: &Value, new: Option<&Value>) -> Vec<String> {
    match (old, new) {
        (Value::Table(old), _) => old
            .iter()
            .flat_map(|(name, old)| dropped_keys(&format!("{key}.{name}"), old, new.and_then(|new| new.get(name))))
            .collect(),
        (_, None) => vec![key.to_owned()],
        (_, Some(_)) => Vec::new(),
    }
}

/// Warns once for each table, although a command may read its run file many times.
fn warn_of_dropped(key: &str, dropped: &[String]) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    if !dropped.is_empty() && warned.insert(key.to_owned()) {
        // The Python package passes on the lines with "has no effect".
        tracing::warn!(
            "--set {key} replaces the whole table, so this part of the run file has no effect: {}. To keep it, set each value by its full name, as in {key}.NAME=VALUE",
            dropped.join(", ")
        );
    }
}

/// Settings that are paths.
const PATHS: [&str; 2] = ["text", "model.from"];

/// Makes a path from `--set` absolute. It starts from the current folder, but the paths in a run file start from that
/// file's folder. A path that exists only in the run file's `folder` starts from there.
fn from_here(value: Value, folder: &Path) -> Result<Value> {
    Ok(match value {
        Value::String(path) if !Path::new(&path).exists() && folder.join(&path).exists() => Value::String(path),
        Value::String(path) if path != DEMO && !path.starts_with("~/") && !path.contains("://") => {
            let absolute = std::path::absolute(&path).with_context(|| format!("cannot find {path}"))?;
            Value::String(absolute.to_string_lossy().into_owned())
        }
        Value::Array(paths) => {
            let paths = paths.into_iter().map(|path| from_here(path, folder));
            Value::Array(paths.collect::<Result<_>>()?)
        }
        other => other,
    })
}

/// Returns the path that a run file names, relative to the file's folder or to the home folder (`~/`). URLs stay as
/// they are.
pub(super) fn path_in(folder: &Path, path: &str) -> PathBuf {
    if path.contains("://") {
        return PathBuf::from(path);
    }
    match path.strip_prefix("~/").zip(std::env::home_dir()) {
        Some((rest, home)) => home.join(rest),
        None => folder.join(path),
    }
}

/// Sets `inside.key` to `value`, unless the run file has set it. If `inside` is empty, sets `key`.
pub(super) fn default(table: &mut Table, inside: &str, key: &str, value: Value) {
    let table = match inside {
        "" => Some(table),
        inside => table
            .entry(inside)
            .or_insert_with(|| Value::Table(Table::new()))
            .as_table_mut(),
    };
    if let Some(table) = table {
        table.entry(key).or_insert(value);
    }
}

/// Returns a setting such as `compression.beta`.
pub(super) fn get<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    let mut parts = key.split('.');
    let first = table.get(parts.next()?)?;
    parts.try_fold(first, |value, part| value.get(part))
}

#[cfg(test)]
mod tests {
    use super::super::Text;
    use super::super::tests::{parse, refused};
    use super::*;

    #[test]
    fn a_path_starts_where_it_was_written() {
        let paths = |text: &str, sets: &[&str]| match parse(text, sets).unwrap().text {
            Text::Paths(paths) => paths,
            Text::Demo => vec![],
        };
        assert_eq!(paths("text = \"a.txt\"", &[]), [Path::new("/runs/a.txt")]);
        let here = std::env::current_dir().unwrap();
        for set in ["text=b.txt", "text=[\"b.txt\"]"] {
            assert_eq!(paths("text = \"a.txt\"", &[set]), [here.join("b.txt")]);
        }
        assert_eq!(paths("", &["text=demo"]), [] as [PathBuf; 0]);
        let home = std::env::home_dir().unwrap();
        assert_eq!(paths("text = [\"~/texts\"]", &[]), [home.join("texts")]);
    }

    #[test]
    fn a_path_of_set_may_also_lie_beside_the_run_file() {
        let folder = tempfile::tempdir().unwrap();
        let beside = folder.path().join("beside.txt");
        std::fs::write(&beside, "text").unwrap();
        let plan = super::super::RunPlan::parse("", &["text=[\"beside.txt\"]".to_owned()], folder.path());
        assert_eq!(plan.unwrap().text, Text::Paths(vec![beside]));
    }

    #[test]
    fn paths_are_relative_to_the_file() {
        let plan = parse("text = [\"a.txt\", \"/b\"]", &[]).unwrap();
        assert_eq!(plan.text, Text::Paths(vec!["/runs/a.txt".into(), "/b".into()]));
    }

    #[test]
    fn a_dense_run_has_an_outer_lr_of_one_unless_it_is_given() {
        let dense = "training.compression.algorithm=dense";
        let plan = parse("", &[dense]).unwrap();
        assert_eq!(plan.training.outer_lr, 1.0);
        assert_eq!(
            plan.shared.storage.max_contribution_bytes,
            2 * 4 + 4 * 885_888,
            "two shards"
        );
        let given = parse("[training]\nouter_lr = 0.5", &[dense]).unwrap();
        assert_eq!(given.training.outer_lr, 0.5);
        assert_eq!(parse("", &[]).unwrap().training.outer_lr, 4.6);
    }

    #[test]
    fn every_way_of_training_leaves_out_contributions_that_disagree() {
        let rule = |way: &str| {
            parse(&format!("[training]\nalgorithm = \"{way}\""), &[])
                .unwrap()
                .training
                .rule
        };
        assert_eq!(
            ["sparse", "diloco"].map(rule),
            [trainer::config::AggregationRule::Agreement; 2]
        );
    }

    #[test]
    fn a_way_of_training_brings_its_usual_settings_and_refuses_what_it_cannot_do() {
        let diloco = parse(
            "",
            &["training.algorithm=diloco", "training.compression.algorithm=int8"],
        )
        .unwrap();
        let training = &diloco.training;
        assert_eq!((training.outer_lr, training.outer_momentum), (0.7, 0.9));
        assert_eq!(training.compression.algorithm, "int8");
        for (way, set, words) in [
            (
                "diloco",
                "training.compression.algorithm=sparse",
                &["sparse", "dense or int8"][..],
            ),
            ("diloco", "training.outer_momentum=1.5", &["outer_momentum", "1.5"]),
            ("gossip", "name=x", &["gossip", "diloco"]),
        ] {
            let message = refused("", &[&format!("training.algorithm={way}"), set]);
            assert!(
                words.iter().all(|word| message.contains(word)),
                "{words:?} in: {message}"
            );
        }
    }
}
