//! Reads a run file without the network, and again with other settings, for `murmur plan`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use toml::Value;
use tracing::subscriber::{NoSubscriber, with_default};

use super::table::{get, lay_over};
use super::{RunPlan, run_text, written};
use crate::model::hub;

/// The settings that may name a model on the Hub.
const ON_THE_HUB: [&str; 2] = ["model.from", "tokenizer"];

/// A run file with its `--set` options.
pub(crate) struct Variants {
    text: String,
    sets: Vec<String>,
    folder: PathBuf,
}

impl Variants {
    /// Does the same as [`RunPlan::load`], but takes a model of the Hub only from a cache.
    ///
    /// # Errors
    /// The run file is not valid, or the model has not been downloaded (exit code 2).
    pub fn load(path: &Path, sets: &[String]) -> Result<(Self, RunPlan)> {
        let folder = path.parent().unwrap_or(Path::new("."));
        Self::parse(run_text(path)?, sets, folder).with_context(|| format!("in {}", path.display()))
    }

    /// Does the same as [`Self::load`] with the file's text.
    pub fn parse(text: String, sets: &[String], folder: &Path) -> Result<(Self, RunPlan)> {
        let mut given = written::table(&text)?;
        sets.iter().try_for_each(|set| lay_over(&mut given, set, folder))?;
        let mut sets = sets.to_vec();
        for key in ON_THE_HUB {
            let name = get(&given, key).and_then(Value::as_str);
            if let Some(address) = name.filter(|name| name.contains("://")) {
                let path = std::path::absolute(hub::downloaded(address, key)?)?;
                sets.push(format!("{key}={}", Value::from(path.to_string_lossy().as_ref())));
            }
        }
        let plan = RunPlan::parse(&text, &sets, folder)?;
        let variants = Self {
            text,
            sets,
            folder: folder.to_owned(),
        };
        Ok((variants, plan))
    }

    /// Returns the plan with further `key=value` settings. Does not repeat the run file's warnings.
    ///
    /// # Errors
    /// See [`RunPlan::load`].
    pub fn with(&self, sets: &[String]) -> Result<RunPlan> {
        let sets = [&self.sets[..], sets].concat();
        with_default(NoSubscriber::new(), || RunPlan::parse(&self.text, &sets, &self.folder))
    }
}

impl RunPlan {
    /// Returns the number of loopholes of which `murmur new` warns, or the largest number if it refuses the run.
    pub(crate) fn ways_to_cheat(&self) -> usize {
        let (economics, distance) = (self.economics(), self.shared.verification.max_distance);
        match economics.objection() {
            Some(_) => usize::MAX,
            None => economics.loopholes(self.largest_quota(), distance).len(),
        }
    }
}
