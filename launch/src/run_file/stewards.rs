//! Who steers a new run: `stewards`, `steward_wait_secs`, `barred` and `self_repair` in its file, and `--steward`.

use std::collections::BTreeSet;

use anyhow::Result;
use coordinatorless::config::steering::STEERING;
use coordinatorless::types::PeerId;
use observer::output::usage;
use toml::{Table, Value};

use super::settings::Settings;
use crate::ids::id_of;

/// The name that stands for the founder's id.
const FOUNDER: &str = "self";
pub(super) const STEWARDS: &str = "stewards";
pub(super) const BARRED: &str = "barred";
pub(super) const WAIT: &str = "steward_wait_secs";
const REPAIR: &str = "self_repair";
/// The table in `[training]` of a stored `run.toml`, and its key for [`WAIT`].
const STORED: (&str, &str) = (STEERING, "wait_secs");

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Stewards {
    ids: Vec<PeerId>,
    /// The ids that may be given by their first digits.
    known: Vec<PeerId>,
    has_founder: bool,
    /// The keys that may not join.
    barred: Vec<PeerId>,
    wait_secs: Option<f64>,
    pub self_repair: Option<bool>,
}

impl Stewards {
    /// # Errors
    /// A key is no id (exit code 2).
    pub fn of(settings: &Settings, known: &[PeerId]) -> Result<Self> {
        let mut stewards = Self {
            self_repair: settings.self_repair,
            wait_secs: settings.steward_wait_secs,
            known: known.to_vec(),
            ..Self::default()
        };
        for key in &settings.stewards {
            stewards.add(key, STEWARDS)?;
        }
        for key in &settings.barred {
            let id = id_of(key, known).map_err(|why| usage(format!("{BARRED}: {why}")))?;
            stewards.barred.push(id);
        }
        Ok(stewards)
    }

    pub fn names_any(&self) -> bool {
        self.has_founder || !self.ids.is_empty()
    }

    /// Removes all stewards.
    pub fn clear(&mut self) {
        self.ids.clear();
        self.has_founder = false;
    }

    /// Adds a steward. `option` is the option or setting that gave `key`; error messages start with it.
    ///
    /// # Errors
    /// The key is no id (exit code 2).
    pub fn add(&mut self, key: &str, option: &str) -> Result<()> {
        match key.trim().to_ascii_lowercase().as_str() {
            FOUNDER => self.has_founder = true,
            digits => {
                let wrong = |why| usage(format!("{option}: {why}, or {FOUNDER} for your own id"));
                self.ids.push(id_of(digits, &self.known).map_err(wrong)?);
            }
        }
        Ok(())
    }

    /// Adds the settings to the table `[training]` of a new `run.toml`.
    pub fn store(&self, training: &mut Table, founder: Option<PeerId>) {
        let mut settings = self.settings(founder);
        if self.self_repair.unwrap_or(true) {
            settings.insert(REPAIR.to_owned(), true.into());
        }
        if let Value::Table(steering) = training.entry(STORED.0).or_insert_with(|| Table::new().into()) {
            steering.extend(settings);
        }
    }

    /// Returns whether the table `[training]` of a stored `run.toml` has the settings that were given.
    pub fn fit(&self, training: &Table, founder: Option<PeerId>) -> bool {
        let stored = |key: &str| training.get(STORED.0)?.get(key);
        let settings = self.settings(founder);
        settings.iter().all(|(key, value)| stored(key) == Some(value))
    }

    /// Returns whether a run has the `self_repair` that was given, if any.
    pub fn fit_repair(&self, stored: bool) -> bool {
        self.self_repair.is_none_or(|given| given == stored)
    }

    fn settings(&self, founder: Option<PeerId>) -> Table {
        let stewards = self.ids.iter().copied().chain(founder.filter(|_| self.has_founder));
        // A run cannot begin without its founder.
        let barred = self.barred.iter().copied().filter(|id| Some(*id) != founder);
        let wait = self.wait_secs.map(|secs| (STORED.1.to_owned(), secs.into()));
        let settings = [list(STEWARDS, stewards), list(BARRED, barred), wait];
        settings.into_iter().flatten().collect()
    }
}

/// Returns a setting with these ids in order, unless there are none.
pub(super) fn list(setting: &str, ids: impl Iterator<Item = PeerId>) -> Option<(String, Value)> {
    let ids: Vec<String> = BTreeSet::from_iter(ids).iter().map(PeerId::to_string).collect();
    (!ids.is_empty()).then(|| (setting.to_owned(), ids.into()))
}
