//! The stewards of a new run: `stewards` and `steward_wait_secs` in its file, and `--steward`.

use anyhow::Result;
use coordinatorless::config::steering::STEERING;
use coordinatorless::types::PeerId;
use observer::output::usage;
use toml::{Table, Value};

use crate::ids::id_of;

/// The name that stands for the founder's id.
const FOUNDER: &str = "self";
const STEWARDS: &str = "stewards";
const WAIT: &str = "steward_wait_secs";
/// The table in `[training]` of a stored `run.toml`, and its key for [`WAIT`].
const STORED: (&str, &str) = (STEERING, "wait_secs");

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Stewards {
    ids: Vec<PeerId>,
    /// The ids that may be given by their first digits.
    known: Vec<PeerId>,
    has_founder: bool,
    wait_secs: Option<f64>,
}

impl Stewards {
    /// Removes the settings from a run file.
    ///
    /// # Errors
    /// A value is not valid (exit code 2).
    pub fn take(file: &mut Table, known: &[PeerId]) -> Result<Self> {
        let wait_secs = file.remove(WAIT).map(|value| {
            let secs = value.clone().try_into::<f64>().ok().filter(|secs| *secs >= 0.0);
            secs.ok_or_else(|| usage(format!("{WAIT} = {value}: expected a time, such as 3600 or \"1h\"")))
        });
        let mut stewards = Self {
            wait_secs: wait_secs.transpose()?,
            known: known.to_vec(),
            ..Self::default()
        };
        let keys = match file.remove(STEWARDS) {
            Some(Value::Array(keys)) => keys,
            one => Vec::from_iter(one),
        };
        for key in keys {
            stewards.add(&key.as_str().map_or_else(|| key.to_string(), str::to_owned), STEWARDS)?;
        }
        Ok(stewards)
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
        let settings = self.settings(founder);
        if !settings.is_empty()
            && let Value::Table(steering) = training.entry(STORED.0).or_insert_with(|| Table::new().into())
        {
            steering.extend(settings);
        }
    }

    /// Returns whether the table `[training]` of a stored `run.toml` has the settings that were given.
    pub fn fit(&self, training: &Table, founder: Option<PeerId>) -> bool {
        let stored = |key: &str| training.get(STORED.0)?.get(key);
        let settings = self.settings(founder);
        settings.iter().all(|(key, value)| stored(key) == Some(value))
    }

    fn settings(&self, founder: Option<PeerId>) -> Table {
        let mut ids = self.ids.clone();
        ids.extend(founder.filter(|_| self.has_founder));
        ids.sort();
        ids.dedup();
        let ids: Vec<String> = ids.iter().map(PeerId::to_string).collect();
        let stewards = (!ids.is_empty()).then(|| (STEWARDS.to_owned(), ids.into()));
        let wait = self.wait_secs.map(|secs| (STORED.1.to_owned(), secs.into()));
        stewards.into_iter().chain(wait).collect()
    }
}
