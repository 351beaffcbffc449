//! Fills in the run file of a successor: it has its predecessor's model, tokenizer, text, `[training]`, size of
//! rounds, kind, stewards and bans, unless it names others.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use coordinatorless::config::mix::DATA;
use coordinatorless::config::scale::SCALE;
use coordinatorless::config::steering::SteeringConfig;
use coordinatorless::config::{END_TOKENS, Predecessor};
use coordinatorless::types::PeerId;
use datasets::Vocabulary;
use observer::output::usage;
use toml::{Table, Value};
use trainer::architecture::Architecture;
use trainer::config::TrainingConfig;
use trainer::graph::Graph;

use super::stewards::{BARRED, STEWARDS, WAIT, list};
use super::table::{default, get};
use crate::trainer_config::SEED_KEY;

/// The first protocol whose runs could choose `self_repair`.
const FIRST_WITH_SELF_REPAIR: i64 = 18;
/// The settings outside `[training]` that decide how much a round learns.
const ROUNDS: [(&str, &str); 2] = [("membership", "round_batches"), ("timing", "train_secs")];

/// Settings that Murmur chooses to suit others, after the settings that they must suit. A successor that changes one of
/// the first does not inherit the second.
const DEPENDENT: [(&[&str], &[&str]); 6] = [
    (
        &["algorithm", "compression.algorithm"],
        &["compression", "outer_lr", "late", "outer_momentum"],
    ),
    (
        &["compression.k", "compression.chunk", "compression.rotate"],
        &["outer_lr", "late", "compression.beta"],
    ),
    (
        &[
            "algorithm",
            "compression.algorithm",
            "optimizer.kind",
            "optimizer.state",
        ],
        &[
            "optimizer.weight_decay",
            "optimizer.embedding_eps",
            "optimizer.embedding_lr_ratio",
            "optimizer.ramp",
        ],
    ),
    (&["seq_len", "batch_sequences"], &["optimizer.embedding_eps"]),
    (&["batch_sequences"], &["micro_batch"]),
    (&["schedule.shape"], &["schedule.decay_tokens"]),
];

/// A successor that changes one of these settings does not inherit `training.scale.first_momentum`.
const UNDER_FIRST_MOMENTUM: [&str; 7] = [
    "algorithm",
    "compression.algorithm",
    "outer_momentum",
    "precision",
    "optimizer.kind",
    "optimizer.momentum",
    "optimizer.state",
];

/// The settings that a successor inherits.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Inherited {
    pub predecessor: Predecessor,
    pub model: Architecture,
    pub graph: Option<Arc<Graph>>,
    pub tokenizer: Vocabulary,
    /// The table `[training]` in force, with rounds and tokens counted from the start of the first run.
    pub training: Table,
    pub end_tokens: Option<u64>,
    /// The settings in force as a table like `run.toml`. Only single ones are inherited from it.
    pub stored: Table,
    /// The folder with the prepared text; `None` if the run has several data sets.
    pub text: Option<PathBuf>,
    pub mirrors: Vec<String>,
    /// The ids that the run file may give by their first digits.
    pub members: Vec<PeerId>,
    /// The table `[training.steering]` in force. The keys that the run has banned count as barred.
    pub steering: SteeringConfig,
    /// The names of the data sets besides the first one.
    pub sets: Vec<String>,
}

impl Inherited {
    /// Adds the inherited settings to a run file.
    ///
    /// # Errors
    /// The file lacks a text that it needs (exit code 2).
    pub(super) fn fill_in(&self, file: &mut Table) -> Result<()> {
        for (table, key) in ROUNDS {
            if let Some(value) = self.stored.get(table).and_then(|table| table.get(key)) {
                default(file, table, key, value.clone());
            }
        }
        // A run stores only `self_repair = true`. One of an older protocol had no choice.
        let repair = "training.steering.self_repair";
        let old = self.stored.get("protocol").and_then(Value::as_integer);
        let had_choice = old.is_some_and(|old| old >= FIRST_WITH_SELF_REPAIR);
        if had_choice && get(&self.stored, repair).and_then(Value::as_bool) != Some(true) {
            file.entry("self_repair").or_insert(Value::Boolean(false));
        }
        if let Some(seed) = get(&self.stored, &format!("training.{SEED_KEY}")) {
            file.entry(SEED_KEY).or_insert_with(|| seed.clone());
        }
        self.fill_in_steering(file);
        let training = file.entry("training").or_insert_with(|| Table::new().into());
        // The reader of the file reports a value that is no table.
        let Some(training) = training.as_table_mut() else {
            return Ok(());
        };
        let has_other_length = self.changes(training, "seq_len");
        let mut inherited = self.training_for(training);
        if let Some(mut scale) = get(&self.stored, "training.scale").and_then(Value::as_table).cloned() {
            // These two follow from the successor's model.
            scale.retain(|key, _| key != "slices" && key != "sum_bytes");
            if self.changes(training, "compression.chunk") {
                scale.retain(|key, _| key != "slice_k" && key != "sum_k");
            }
            if UNDER_FIRST_MOMENTUM
                .iter()
                .any(|setting| self.changes(training, setting))
            {
                scale.remove("first_momentum");
            }
            inherited.insert(SCALE.to_owned(), scale.into());
        }
        fill(training, inherited);
        if !file.contains_key("text") {
            file.insert("text".to_owned(), vec![self.same_text(has_other_length)?].into());
            file.entry("mirrors").or_insert_with(|| self.mirrors.clone().into());
        }
        self.must_name_sets(file)
    }

    fn fill_in_steering(&self, file: &mut Table) {
        let barred = &self.steering.barred;
        let stewards = self.steering.stewards.iter().copied().filter(|id| !barred.contains(id));
        let wait = get(&self.stored, "training.steering.wait_secs");
        let settings = [
            list(STEWARDS, stewards),
            list(BARRED, barred.iter().copied()),
            wait.map(|secs| (WAIT.to_owned(), secs.clone())),
        ];
        fill(file, settings.into_iter().flatten().collect());
    }

    /// Refuses a run file that leaves out the further data sets without saying so. They cannot be inherited, because no
    /// member need have all of their text.
    fn must_name_sets(&self, file: &Table) -> Result<()> {
        if self.sets.is_empty() || file.contains_key(DATA) {
            return Ok(());
        }
        Err(usage(format!(
            "the predecessor also trains on the data sets {}, which this run would drop. Name them in [[data.sets]]; or train only on `text` with --set 'data.sets=[]'",
            self.sets.join(", ")
        )))
    }

    pub(super) fn must_read_alike(&self, name: &str, named: &Vocabulary) -> Result<()> {
        // Releases read fewer of a tokenizer's files, and so gave it another name.
        let [ours, theirs] = [named, &self.tokenizer].map(|one| one.files().get("tokenizer.json"));
        match named.name() == self.tokenizer.name() || (ours.is_some() && ours == theirs) {
            true => Ok(()),
            false => Err(usage(format!(
                "tokenizer = {name:?}: the predecessor's model has learned the tokens of another tokenizer ({}); leave this key out",
                self.tokenizer.name()
            ))),
        }
    }

    fn same_text(&self, has_other_length: bool) -> Result<String> {
        let why = match &self.text {
            None => "the predecessor has several data sets",
            Some(_) if has_other_length => "the predecessor's text was prepared for another training.seq_len",
            Some(path) => {
                let path = std::path::absolute(path).with_context(|| format!("cannot find {}", path.display()))?;
                return Ok(path.to_string_lossy().into_owned());
            }
        };
        Err(usage(format!(
            "text is missing, and {why}; name the files to train on with text = [\"PATH\"]"
        )))
    }

    /// Returns whether the table `[training]` of a run file gives a setting another value than the predecessor has.
    fn changes(&self, given: &Table, setting: &str) -> bool {
        get(given, setting).is_some_and(|value| Some(value) != get(&self.training, setting))
    }

    /// Returns the inherited settings that suit the `given` ones.
    fn training_for(&self, given: &Table) -> Table {
        let (mut training, names) = (self.training.clone(), |setting| get(given, setting).is_some());
        // A rate or a `beta` in the run file holds for the whole run. The other one keeps its last value.
        if (names("outer_lr") || names("compression.beta"))
            && !names("late")
            && training.contains_key("late")
            && let Ok(last) = training.clone().try_into::<TrainingConfig>()
        {
            let (outer_lr, beta) = last.outer_lr_and_beta(self.predecessor.trained_rounds.saturating_add(1));
            training.remove("late");
            training.insert("outer_lr".to_owned(), outer_lr.into());
            if let Some(Value::Table(compression)) = training.get_mut("compression") {
                compression.insert("beta".to_owned(), beta.into());
            }
        }
        for (causes, dependent) in DEPENDENT {
            if causes.iter().any(|cause| self.changes(given, cause)) {
                dependent.iter().for_each(|setting| remove(&mut training, setting));
            }
        }
        // A run file that names `total_tokens` ends there, and the filled-in file always names it.
        let end = self.end_tokens.and_then(|end| i64::try_from(end).ok());
        let total = get(&training, "schedule.total_tokens").and_then(Value::as_integer);
        if !names("schedule.total_tokens") && end != total {
            training.insert(END_TOKENS.to_owned(), end.map_or(false.into(), Value::from));
        }
        training
    }

    /// Lists the settings in which `training` differs from the predecessor's, as `KEY from OLD to NEW`.
    pub fn differences(&self, training: &Table) -> Vec<String> {
        let mut found = Vec::new();
        differences("training", &self.training, training, &mut found);
        found
    }
}

fn differences(path: &str, old: &Table, new: &Table, found: &mut Vec<String>) {
    for (key, old) in old {
        match (old, new.get(key)) {
            (Value::Table(old), Some(Value::Table(new))) => differences(&format!("{path}.{key}"), old, new, found),
            (old, Some(new)) if old != new => found.push(format!("{path}.{key} from {old} to {new}")),
            (_, None) => found.push(format!("{path}.{key} to none")),
            _ => {}
        }
    }
}

fn remove(table: &mut Table, setting: &str) {
    match setting.split_once('.') {
        Some((inner, key)) => table.get_mut(inner).and_then(|inner| inner.as_table_mut()?.remove(key)),
        None => table.remove(setting),
    };
}

/// Adds the settings of `inherited` that `given` lacks.
fn fill(given: &mut Table, inherited: Table) {
    for (key, value) in inherited {
        match (given.get_mut(&key), value) {
            (Some(Value::Table(given)), Value::Table(inherited)) => fill(given, inherited),
            (Some(_), _) => {}
            (None, value) => drop(given.insert(key, value)),
        }
    }
}
