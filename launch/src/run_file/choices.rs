//! The values of a run's settings, each with its source and its reason.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Result;
use observer::output::thousands;
use serde::Serialize;
use toml::{Table, Value};

/// Chooses settings of a `RunPlan`, with one line `key = value, reason;` for each. A setting that the run file names or
/// inherits keeps its value.
macro_rules! choose {
    (@field $plan:ident, training.scale.$key:ident) => { $plan.scale.$key };
    (@field $plan:ident, training $(.$key:ident)+) => { $plan.training$(.$key)+ };
    (@field $plan:ident, $table:ident.$key:ident) => { $plan.shared.$table.$key };
    ($plan:ident: $($table:ident $(.$key:ident)+ = $value:expr, $why:expr;)+) => {$(
        let key = concat!(stringify!($table) $(, ".", stringify!($key))+);
        if $plan.may_choose(key) {
            let value = $value;
            $plan.choices.add(key, &value, $why);
            choose!(@field $plan, $table$(.$key)+) = value;
        }
    )+};
}
pub(crate) use choose;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Source {
    Given,
    Inherited,
    Chosen,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Choice {
    /// The full key, such as `timing.train_secs`.
    pub key: String,
    /// `None` turns the setting off.
    pub value: Option<Value>,
    pub source: Source,
    pub why: String,
}

/// All settings that do not simply have the default of their definition.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Choices(Vec<Choice>);

impl Choices {
    /// Records those values of a run file's table that have no source yet.
    pub(super) fn read(&mut self, file: &Table, source: Source, why: &str) {
        for (key, value) in leaves("", file) {
            if !self.names(&key) {
                let (value, why) = (Some(value), why.to_owned());
                self.0.push(Choice {
                    key,
                    value,
                    source,
                    why,
                });
            }
        }
    }

    /// Records a chosen value. It replaces an earlier choice of the same setting.
    pub fn add(&mut self, key: &str, value: &impl Serialize, why: impl Into<String>) {
        self.0.retain(|choice| choice.key != key);
        self.0.push(Choice {
            key: key.to_owned(),
            value: Value::try_from(value).ok(),
            source: Source::Chosen,
            why: why.into(),
        });
    }

    /// Returns the value that the run file gives or inherits for a setting, or the first one in a table.
    pub(super) fn named(&self, key: &str) -> Option<&Value> {
        let mut named = self.0.iter().filter(|choice| choice.source != Source::Chosen);
        named.find(|choice| is_within(&choice.key, key))?.value.as_ref()
    }

    pub fn names(&self, key: &str) -> bool {
        self.named(key).is_some()
    }

    /// Returns whether a successor has a setting only from its predecessor.
    pub fn inherits(&self, key: &str) -> bool {
        self.0
            .iter()
            .any(|choice| choice.key == key && choice.source == Source::Inherited)
    }

    /// Forgets a setting that a successor has only from its predecessor. Returns whether it was one.
    pub(super) fn disinherit(&mut self, key: &str) -> bool {
        let is_inherited = self.inherits(key);
        self.0.retain(|choice| !is_inherited || choice.key != key);
        is_inherited
    }

    /// Returns whether Murmur has chosen a setting, or the whole table that has it.
    pub(super) fn is_chosen(&self, key: &str) -> bool {
        let mut chosen = self.0.iter().filter(|choice| choice.source == Source::Chosen);
        chosen.any(|choice| is_within(key, &choice.key))
    }

    /// Lists the key, the value and the reason of each setting that Murmur has given a value.
    pub fn chosen(&self) -> impl Iterator<Item = (&str, &Value, &str)> {
        let chosen = self.0.iter().filter(|choice| choice.source == Source::Chosen);
        chosen.filter_map(|choice| Some((&*choice.key, choice.value.as_ref()?, &*choice.why)))
    }

    /// Writes each chosen or inherited value and its reason to the debug log.
    pub fn log(&self) {
        // A given address may hold a secret, and the user knows what the file says.
        for Choice { key, value, why, .. } in self.0.iter().filter(|choice| choice.source != Source::Given) {
            if let Some(value) = value {
                tracing::debug!("{key} = {value}: {why}");
            }
        }
    }
}

/// Writes the chosen values as a run file, with the reasons as comments.
impl fmt::Display for Choices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut tables = BTreeMap::from([("", String::new())]);
        for (key, value, why) in self.chosen() {
            let (table, key) = key.rsplit_once('.').unwrap_or(("", key));
            let value = match value {
                Value::Integer(count @ 10_000..) => thousands(count.unsigned_abs()).replace(',', "_"),
                Value::Float(number) => number.to_string(),
                other => other.to_string(),
            };
            let lines = tables.entry(table).or_insert_with(|| format!("\n[{table}]\n"));
            *lines += &format!("{:<31} # {why}\n", format!("{key} = {value}"));
        }
        tables.values().try_for_each(|lines| f.write_str(lines))
    }
}

fn is_within(key: &str, outer: &str) -> bool {
    key.strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Lists the values of a table and of the tables in it by their full keys, which begin with `start`.
fn leaves(start: &str, table: &Table) -> Vec<(String, Value)> {
    let of = |(key, value): (&String, &Value)| match value {
        Value::Table(inner) if !inner.is_empty() => leaves(&format!("{start}{key}."), inner),
        _ => vec![(format!("{start}{key}"), value.clone())],
    };
    table.iter().flat_map(of).collect()
}

/// Returns the full keys of the settings in which two tables differ. They begin with `start`.
pub(super) fn differing<T: Serialize>(start: &str, one: &T, other: &T) -> Result<Vec<String>> {
    let [one, other] = [Table::try_from(one)?, Table::try_from(other)?].map(|table| leaves(start, &table));
    let is_alone = |leaf: &&_| !one.contains(leaf) || !other.contains(leaf);
    Ok(one
        .iter()
        .chain(&other)
        .filter(is_alone)
        .map(|(key, _)| key.clone())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::super::reference::rows;
    use super::super::tests::parse;
    use super::*;

    #[test]
    fn a_value_has_the_first_source_that_names_it() {
        let mut choices = Choices::default();
        choices.read(&"a.k_last = 1\na.late = {}".parse().unwrap(), Source::Given, "");
        choices.read(&"a.k_last = 1\na.b.c = 2".parse().unwrap(), Source::Inherited, "");
        choices.add("a.k", &3, "First.");
        choices.add("a.k", &40_000, "Second.");
        choices.add("a.off", &None::<u64>, "");
        choices.add("top", &"x", "Last.");
        let sources =
            ["a.k_last", "a.b.c", "a.k"].map(|key| choices.0.iter().rfind(|one| one.key == key).unwrap().source);
        assert_eq!(sources, [Source::Given, Source::Inherited, Source::Chosen]);
        assert!(choices.names("a.late") && choices.names("a.b") && !choices.names("a.k"));
        assert_eq!(choices.to_string().parse::<Table>(), "top = 'x'\na.k = 40000".parse());
    }

    #[test]
    fn the_chosen_values_are_those_of_the_run_and_the_book_calls_them_chosen() {
        for file in [
            "",
            "model = '135m'",
            "training.algorithm = 'diloco'",
            "training.max_inner_steps = 200",
        ] {
            let plan = parse(file, &[]).unwrap();
            let sets = Vec::from_iter(file.contains('=').then_some(file));
            let named = parse(&plan.choices.to_string(), &sets).unwrap();
            assert_eq!(
                (&named.training, named.scale, &named.shared),
                (&plan.training, plan.scale, &plan.shared)
            );
            assert_eq!(named.choices.chosen().count(), 0, "{}", named.choices);
            for (key, ..) in plan.choices.chosen() {
                assert!(rows().iter().any(|row| row.key == key && row.chosen.is_some()), "{key}");
            }
        }
    }
}
