//! Plans a run without the network, and again with other settings, for `murmur plan`.

use std::path::Path;

use anyhow::{Context, Result};
use tracing::subscriber::{NoSubscriber, with_default};

use super::kind_settings::KindOptions;
use super::loaded::RunModel;
use super::parsed::RunFile;
use super::table::Given;
use super::{RunPlan, run_text};
use crate::model::hub;

/// A run file with its `--set` options, and its loaded model.
pub(crate) struct Variants {
    given: Given,
    model: RunModel,
}

impl Variants {
    /// Does the same as [`RunPlan::load`], but takes a model of the Hub only from a cache.
    ///
    /// # Errors
    /// The run file is not valid, or the model has not been downloaded (exit code 2).
    pub fn load(path: &Path, sets: &[String]) -> Result<(Self, RunPlan)> {
        let folder = path.parent().unwrap_or(Path::new("."));
        Self::parse(&run_text(path)?, sets, folder).with_context(|| format!("in {}", path.display()))
    }

    /// Does the same as [`Self::load`] with the file's text.
    pub fn parse(text: &str, sets: &[String], folder: &Path) -> Result<(Self, RunPlan)> {
        let given = Given::read(text, folder)?.with(sets)?;
        let mut file = RunFile::parse(given.clone(), KindOptions::default(), None)?;
        take_from_cache(&mut file.settings.model.from, "model.from")?;
        take_from_cache(&mut file.settings.tokenizer, "tokenizer")?;
        let model = RunModel::load(&file, None)?;
        let plan = RunPlan::choose(file, model.clone(), None)?;
        Ok((Self { given, model }, plan))
    }

    /// Returns the plan for the same model with further `key=value` settings. Does not repeat the run file's warnings.
    ///
    /// # Errors
    /// See [`RunPlan::load`].
    pub fn with(&self, sets: &[String]) -> Result<RunPlan> {
        with_default(NoSubscriber::new(), || {
            let file = RunFile::parse(self.given.clone().with(sets)?, KindOptions::default(), None)?;
            RunPlan::choose(file, self.model.clone(), None)
        })
    }
}

/// Replaces the address of a model on the Hub by the path to which it has been downloaded.
fn take_from_cache(name: &mut Option<String>, key: &str) -> Result<()> {
    if let Some(address) = name.as_mut().filter(|name| name.contains("://")) {
        let path = std::path::absolute(hub::downloaded(address, key)?)?;
        *address = path.to_string_lossy().into_owned();
    }
    Ok(())
}

impl RunPlan {
    /// Returns 1 if `murmur new` warns of a loophole, the largest number if it refuses the run, and else 0.
    pub(crate) fn ways_to_cheat(&self) -> usize {
        let economics = self.economics();
        match economics.objection() {
            Some(_) => usize::MAX,
            None => economics.loophole(self.largest_quota()).is_some().into(),
        }
    }
}
