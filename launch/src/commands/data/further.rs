//! Chooses and prepares the texts of a run's further sets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coordinatorless::chain::sets::STREAMED;
use coordinatorless::config::RunConfig;
use coordinatorless::config::mix::DataSet;
use datasets::PrepareOptions;
use datasets::intake::{Cost, Demand, Intake};
use observer::output::{complain, usage};
use observer::peer_dir::OwnSettings;

use super::{prepare_with, sets};
use crate::forecast::text::is_remote;
use crate::run_file::RunPlan;

/// The text of a further set, before any large download.
pub(crate) struct ChosenText {
    options: PrepareOptions,
    sources: Vec<PathBuf>,
    /// The files of a streamed or large remote text.
    intake: Option<Intake>,
}

impl ChosenText {
    /// Lists and samples a remote text for the folder `data`. Unless it `must_stream`, one that cannot be streamed is prepared.
    ///
    /// # Errors
    /// The text cannot be used (exit code 2).
    pub fn of(
        options: PrepareOptions,
        sources: &[PathBuf],
        demand: Demand,
        must_stream: bool,
        data: &Path,
    ) -> Result<Self> {
        let choose = |demand| Intake::of(sources, &sets::aside(data, sources), &options, demand).map_err(usage);
        let intake = match (is_remote(sources) || must_stream).then(|| choose(demand)) {
            Some(Err(error)) if demand.stream.is_some() && !must_stream => {
                let prepared = choose(Demand { stream: None, ..demand })?;
                tracing::warn!("this text is not streamed, so this peer has to serve it: {error:#}");
                Some(prepared)
            }
            intake => intake.transpose()?,
        };
        Ok(Self {
            options,
            sources: sources.to_vec(),
            intake: intake.filter(|intake| intake.tokens.is_some()),
        })
    }

    /// Returns the setting that marks the set `name` as streamed, if it is.
    pub fn mark(&self, name: &str) -> Option<(String, String)> {
        self.intake.as_ref()?.block_download?;
        Some((format!("{STREAMED}{name}"), true.to_string()))
    }

    /// Writes the set into the folder `data`.
    pub fn install(self, data: &Path) -> Result<DataSet> {
        sets::install(data, &self.sources, |out| {
            let is_listed = self.intake.is_some();
            let (manifest, report) = match self.intake {
                Some(intake) => intake.prepare(&self.sources, out, &self.options).map_err(usage)?,
                None => prepare_with(&self.options, Demand::default(), &self.sources, out)?,
            };
            if manifest.is_streamed() && !is_listed {
                return Err(usage(
                    "only a run's first text can be a streamed folder; name the original files",
                ));
            }
            if !report.skipped.is_empty() {
                complain(&format!("not used as text: {}", report.skipped));
            }
            Ok(manifest)
        })
    }
}

/// The texts of a run file's further sets, by their names.
pub(crate) struct ChosenSets(BTreeMap<String, ChosenText>);

impl ChosenSets {
    /// See [`ChosenText::of`]. `local` are the founder's options.
    pub fn of(plan: &RunPlan, local: &OwnSettings, data: &Path) -> Result<Self> {
        let mut all = BTreeMap::new();
        for set in plan.further().sets() {
            let options = PrepareOptions {
                reading: set.reading(),
                ..plan.prepare_options()
            };
            let text = ChosenText::of(
                options,
                &set.text,
                plan.demand(&set.name, local),
                set.stream == Some(true),
                data,
            );
            all.insert(set.name.clone(), text.with_context(|| format!("the set {}", set.name))?);
        }
        Ok(Self(all))
    }

    /// Returns the cost of each streamed or large remote text.
    pub fn costs(&self) -> impl Iterator<Item = Cost> {
        self.0.values().filter_map(|text| Some(text.intake.as_ref()?.cost))
    }

    /// Writes the sets into the folder `data`, and returns the new run's settings with them.
    pub fn install(mut self, plan: &RunPlan, data: &Path, config: RunConfig) -> Result<RunConfig> {
        let marks = Vec::from_iter(self.0.iter().filter_map(|(name, text)| text.mark(name)));
        let config = plan.further().add_to(config, |set| {
            let about = || format!("the set {}", set.name);
            self.0
                .remove(&set.name)
                .with_context(about)?
                .install(data)
                .with_context(about)
        })?;
        if marks.is_empty() {
            Ok(config)
        } else {
            config.with(&marks).map_err(usage)
        }
    }
}
