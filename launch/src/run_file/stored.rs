//! Compares the settings outside `[model]` and `[training]` with those of a run that exists already.

use anyhow::Result;
use coordinatorless::config::steering::{amendable_keys, keys};
use coordinatorless::config::{PROTOCOL, RunConfig};
use coordinatorless::economics::{Assumptions, Economics};
use observer::amendments::{Amendments, short_key};
use observer::output::usage;
use toml::{Table, Value};

use super::RunPlan;
use super::table::get;

impl RunPlan {
    /// Checks that each of these settings that the run file names has the run's `first` value, or one that an amendment
    /// has given it. Returns warnings about the others.
    ///
    /// # Errors
    /// A named setting differs (exit code 2).
    pub(crate) fn compare_rules(&self, first: &RunConfig, amendments: &Amendments) -> Result<Vec<String>> {
        let (planned, stored) = (Table::try_from(self.draft()?)?, Table::try_from(first)?);
        let mut all = Vec::from(["data.mirrors", keys::NOTICE, keys::NOTICE_LINK].map(str::to_owned));
        for (name, table) in Table::try_from(&self.shared)? {
            all.extend(
                table
                    .as_table()
                    .into_iter()
                    .flatten()
                    .map(|(key, _)| format!("{name}.{key}")),
            );
        }
        all.retain(|key| get(&planned, key) != get(&stored, key) && key != "verification.accumulator_zero");
        let mut kept = Vec::new();
        for key in &all {
            let name = short_key(key).trim_start_matches("data.");
            let (new, old) = (get(&planned, key), get(&stored, key));
            let shown = old.map_or("none".to_owned(), Value::to_string);
            // An empty list of mirrors is the same as none.
            let is_value = |given: &&Value| !given.as_array().is_some_and(Vec::is_empty);
            let Some(given) = self.choices.named(name).filter(is_value) else {
                kept.push(format!("{name} = {shown}"));
                continue;
            };
            let changes = amendments.passed.iter().flat_map(|passed| &passed.motion.changes);
            let amended = changes.filter(|change| change.key.ends_with(name));
            let mut amended = amended.filter_map(|change| change.new.as_ref()?.parse::<Value>().ok());
            if Some(given) != old && !amended.any(|value| value == *given || Some(&value) == new) {
                let way = match amendable_keys().any(|other| other.ends_with(name)) {
                    true => "an amendment (murmur propose)",
                    false => "a successor run (--continue)",
                };
                return Err(usage(format!(
                    "its {name} = {shown} differs from the run file's {given}; choose another --dir, or undo the change. Only {way} changes this setting"
                )));
            }
        }
        let mut warnings = Vec::new();
        // A release with another protocol may have chosen other defaults.
        if !kept.is_empty() && first.protocol == PROTOCOL {
            warnings.push(format!(
                "leaving a setting out has no effect on a run that exists: it was created with {}",
                kept.join(", ")
            ));
        }
        let objection = Economics::of(&first.verification, &first.rewards, self.assumed).objection();
        if let Some(objection) = objection.filter(|_| self.assumed != Assumptions::default()) {
            warnings.push(format!(
                "by the run file's [economics], cheating pays in this run: {objection}"
            ));
        }
        Ok(warnings)
    }
}

#[cfg(test)]
mod tests {
    use observer::amendments::{Motion, PassedAmendment};
    use serde_json::Value as Json;

    use super::super::reference::rows;
    use super::super::tests::parse;
    use super::*;

    fn restart(first: &RunConfig, sets: &[&str], amendments: &Amendments) -> Result<Vec<String>> {
        let plan = parse("", sets)?;
        plan.must_fit(first)?;
        plan.compare_rules(first, amendments)
    }

    #[test]
    fn a_restart_refuses_another_value_of_every_setting() {
        let (first, none) = (parse("", &[]).unwrap().draft().unwrap(), Amendments::default());
        assert!(restart(&first, &[], &none).unwrap().is_empty());
        let mut sets = Vec::from(
            [
                "mirrors=['https://example.org']",
                "steward_wait_secs=5",
                "self_repair=false",
                "notice=Welcome",
                "notice_link=https://example.org",
            ]
            .map(str::to_owned),
        );
        for row in rows() {
            // The run stores no assumptions, and Murmur computes the hash. The model is compared as a whole.
            if ["economics.", "verification.accumulator_zero", "model."]
                .iter()
                .any(|start| row.key.starts_with(start))
            {
                continue;
            }
            let other = match first
                .value(row.key)
                .map_or(row.value, |value| serde_json::to_value(value).unwrap())
            {
                Json::Bool(flag) => (!flag).to_string(),
                Json::Number(number) if number.is_f64() => (number.as_f64().unwrap() * 1.01 + 1e-9).to_string(),
                Json::Number(number) => (number.as_u64().unwrap() + 1).to_string(),
                Json::String(word) if word == "regroup" => "halt".to_owned(),
                _ => {
                    // `must_fit` compares all of `[training]`.
                    assert!(row.key.starts_with("training."), "{} needs another value here", row.key);
                    continue;
                }
            };
            sets.push(format!("{}={other}", row.key));
        }
        for set in sets {
            assert!(restart(&first, &[&set], &none).is_err(), "{set}");
        }
    }

    #[test]
    fn a_run_file_may_name_an_amended_value_or_leave_a_setting_out() {
        let first = parse("", &["timing.fetch_secs=7"]).unwrap().draft().unwrap();
        let (mut amendments, mut passed) = (Amendments::default(), PassedAmendment::default());
        passed.motion = Motion::new(
            Default::default(),
            &[("timing.fetch_secs".into(), "9".into())],
            None,
            &first,
        );
        amendments.passed.push(passed);
        for (secs, fits) in [(7, true), (8, false), (9, true)] {
            assert_eq!(
                restart(&first, &[&format!("timing.fetch_secs={secs}")], &amendments).is_ok(),
                fits
            );
        }
        assert!(restart(&first, &[], &amendments).unwrap()[0].contains("timing.fetch_secs = 7"));
    }
}
