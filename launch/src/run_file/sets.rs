//! The table `[data]` of a run file: further data sets, and stages with their weights.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::config::mix::{DATA, DataSet, MAIN, MAX_WEIGHT, Weights};
use coordinatorless::types::Hash;
use datasets::{Label, Reading};
use observer::output::{Bytes, usage};
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};

use super::table::path_in;
use super::written::one_or_many;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PlannedSets {
    sets: Vec<PlannedSet>,
    stages: Vec<PlannedStage>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlannedSet {
    pub name: String,
    #[serde(deserialize_with = "one_or_many")]
    pub text: Vec<PathBuf>,
    pub column: Option<String>,
    pub separator: Option<String>,
    pub label: Option<Label>,
    /// By default, a text on the Hub is streamed if the run's first text is, and if its files allow it.
    pub(crate) stream: Option<bool>,
    pub(super) stream_block_bytes: Option<Bytes>,
}

impl PlannedSet {
    pub(crate) fn reading(&self) -> Reading {
        Reading {
            column: self.column.clone(),
            label: self.label,
            separator: self.separator.clone().map_or(Reading::default().separator, Into::into),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct PlannedStage {
    from_tokens: Option<u64>,
    from_batch: Option<u64>,
    #[serde(deserialize_with = "read_weights")]
    mix: Weights,
}

fn read_weights<'de, D: Deserializer<'de>>(from: D) -> Result<Weights, D::Error> {
    whole_weights(BTreeMap::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Moves the decimal point of all weights until they are whole, so that 0.7 and 0.3 become 7 and 3. Further digits are
/// rounded once the largest weight has no more room.
pub(crate) fn whole_weights(given: BTreeMap<String, f64>) -> Result<Weights, String> {
    let (most, mut scale) = (f64::from(MAX_WEIGHT), 1.0);
    if let Some((name, weight)) = given.iter().find(|(_, weight)| !(0.0..=most).contains(*weight)) {
        return Err(format!(
            "the weight of {name:?} is {weight}, expected 0 to {MAX_WEIGHT}"
        ));
    }
    let is_whole = |weight: f64| (weight - weight.round()).abs() <= 1e-12 * weight;
    while !given.values().all(|one| is_whole(one * scale)) && given.values().all(|one| one * (scale * 10.0) <= most) {
        scale *= 10.0;
    }
    let whole = |(name, weight): (String, f64)| match (weight * scale).round() as u32 {
        0 if weight > 0.0 => Err(format!(
            "the weight of {name:?} is too small beside the others; raise it, or write 0"
        )),
        whole => Ok((name, whole)),
    };
    given.into_iter().map(whole).collect()
}

impl PlannedSets {
    /// Lets the paths of the sets start from the run file's `folder`.
    pub(super) fn starting_from(mut self, folder: &Path) -> Self {
        for path in self.sets.iter_mut().flat_map(|set| &mut set.text) {
            *path = path_in(folder, &path.to_string_lossy());
        }
        self
    }

    pub fn sets(&self) -> &[PlannedSet] {
        &self.sets
    }

    /// Writes the sets and stages into the settings of a new run. `prepare` turns the text of a set into tokens.
    ///
    /// # Errors
    /// The sets and stages do not fit together (exit code 2), or `prepare` fails.
    pub fn add_to(
        &self,
        mut config: RunConfig,
        mut prepare: impl FnMut(&PlannedSet) -> Result<DataSet>,
    ) -> Result<RunConfig> {
        if *self == Self::default() {
            return Ok(config);
        }
        let (mut sets, mut stages) = (Table::new(), Table::new());
        // A successor begins in the stage that its predecessor's tokens have reached.
        let (done, mut planned) = (config.inherited_tokens(), Vec::from_iter(&self.stages));
        planned.sort_by_key(|stage| stage.from_tokens);
        for stage in planned {
            let from = match (stage.from_tokens, stage.from_batch) {
                (tokens, None) => tokens
                    .unwrap_or(0)
                    .saturating_sub(done)
                    .div_ceil(config.data.batch_tokens()),
                (None, Some(batch)) => batch,
                _ => return Err(usage("[[data.stages]]: give from_tokens or from_batch, not both")),
            };
            if stages.insert(from.to_string(), Value::try_from(&stage.mix)?).is_some() && (from > 0 || done == 0) {
                return Err(usage(format!(
                    "[[data.stages]]: two stages start at batch {from}; give each its own from_tokens"
                )));
            }
        }
        for set in &self.sets {
            let name = &set.name;
            if name == MAIN || sets.contains_key(name) {
                return Err(usage(format!(
                    "[[data.sets]]: two sets are called {name:?}; rename one. The run's `text` is the set {MAIN}"
                )));
            }
            if !self.stages.iter().any(|stage| stage.mix.contains_key(name)) {
                return Err(usage(format!(
                    "[[data.sets]]: no stage names the set {name:?}; add [[data.stages]] with mix = {{ {MAIN} = 70, {name:?} = 30 }}"
                )));
            }
            sets.insert(name.clone(), Value::try_from(prepare(set)?)?);
        }
        let data = [("sets", sets), ("stages", stages)].map(|(key, table)| (key.to_owned(), Value::Table(table)));
        config.training.insert(DATA.to_owned(), Table::from_iter(data).into());
        config.validate().map_err(usage)?;
        Ok(config)
    }

    /// Does the same as [`Self::add_to`] with stand-ins for the prepared texts.
    pub(super) fn draft(&self, config: RunConfig) -> Result<RunConfig> {
        self.add_to(config, |set| Ok(DataSet::new(Hash::of(set.name.as_bytes()), 1)))
    }

    /// Returns whether a run was created with these names of sets and these stages.
    pub(super) fn fits(&self, config: &RunConfig) -> bool {
        let mut bare = config.clone();
        bare.training.remove(DATA);
        self.draft(bare).is_ok_and(|planned| {
            let mixes = [planned.to_typed().mix, config.to_typed().mix];
            let names = mixes
                .each_ref()
                .map(|mix| mix.sets().map(|(name, _)| name).collect::<BTreeSet<_>>());
            names[0] == names[1] && mixes[0].stages().eq(mixes[1].stages())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{parse, refused};

    const SET: &str = "[[data.sets]]\nname = 'code'\ntext = 'src'\n";
    const STAGE: &str = "[[data.stages]]\nfrom_tokens = '1M'\nmix = { main = 7, code = 3 }\n";

    #[test]
    fn a_stage_begins_with_the_first_batch_after_its_tokens() {
        let plan = parse(&[SET, STAGE].concat(), &[]).unwrap();
        assert_eq!(plan.further.sets[0].text, [std::path::Path::new("/runs/src")]);
        let config = plan.further.draft(plan.draft().unwrap()).unwrap();
        let starts: Vec<u64> = config.to_typed().mix.stages().map(|(from, _)| from).collect();
        assert_eq!(starts, [0, 1_000_000_u64.div_ceil(config.data.batch_tokens())]);
        plan.must_fit(&config).unwrap();
        let error = parse("", &[]).unwrap().must_fit(&config).unwrap_err();
        assert!(error.to_string().contains("[data]"), "{error}");
    }

    #[test]
    fn sets_and_stages_that_do_not_fit_together_are_refused() {
        for (parts, words) in [
            (&[SET][..], "no stage names"),
            (&[STAGE], "has only main"),
            (&[SET, SET, STAGE], "two sets are called"),
            (&[SET, STAGE, STAGE], "two stages start"),
            (&[SET, STAGE, "from_batch = 1"], "not both"),
            (&[SET, "weight = 1"], "unknown field"),
        ] {
            let message = refused(&parts.concat(), &[]);
            assert!(message.contains(words), "{message}");
        }
    }

    #[test]
    fn a_set_may_have_the_name_of_a_setting() {
        let plan = parse(&[SET, STAGE].concat().replace("code", "text"), &[]).unwrap();
        assert_eq!(plan.further.stages[0].mix["text"], 3);
    }

    #[test]
    fn weights_may_be_fractions() {
        let read = |a: &str, b: &str| {
            let stage = toml::from_str::<super::PlannedStage>(&format!("mix = {{ a = {a}, b = {b} }}"));
            stage.ok().map(|stage| (stage.mix["a"], stage.mix["b"]))
        };
        assert_eq!(read("70", "30"), Some((70, 30)));
        assert_eq!(read("0.7", "0.3"), Some((7, 3)));
        assert_eq!(read("1", "0.07"), Some((100, 7)));
        assert_eq!(read("0.66666666", "0.33333333"), Some((666_667, 333_333)));
        for wrong in ["-0.5", "nan", "inf", "1e-9"] {
            assert_eq!(read("1", wrong), None, "{wrong}");
        }
    }
}
