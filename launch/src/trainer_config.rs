//! Reads the trainer's settings out of the configuration that all peers of a run share.

use anyhow::Result;
use coordinatorless::chain::audits::{SKETCHED_STEPS, sketched_steps};
use coordinatorless::config::RunConfig;
use coordinatorless::config::scale::ScaleConfig;
use coordinatorless::released::fill_absent;
use coordinatorless::types::{Hash, MAX_STEPS, RunId};
use observer::output::usage;
use toml::{Table, Value};
use trainer::architecture::Architecture;
use trainer::config::{InnerState, LateConfig, ModelConfig, OptimizerKind, TrainingConfig};

/// Key in a run's `[model]` table for the hash of the model that the run starts from (its model root).
pub const START_KEY: &str = "start";
/// Key in the same table for the [`trainer::checkpoint::Origin`] of that model.
pub const ORIGIN_KEY: &str = "origin";
/// Key in the same table for the files in which that model was published.
pub(crate) const PUBLISHED_KEY: &str = "published";
/// The same for the files with the frozen weights of a captured model.
pub(crate) const FROZEN_KEY: &str = "frozen";

/// Key for the run's seed: at the top of a run file, and in the table `[training]` of a stored `run.toml`.
pub(crate) const SEED_KEY: &str = "seed";

/// Key in a run's `[model]` table for the outline of a captured model, which takes the place of a decoder's shape.
const GRAPH_KEY: &str = "graph";

/// Returns the trainer's part of a run's configuration. The settings of a successor go on where its predecessor stopped.
///
/// # Errors
/// This version cannot train the run (exit code 2). Another peer may have written the configuration.
pub fn trainer_of(config: &RunConfig) -> Result<(Architecture, TrainingConfig)> {
    let (model, training) = planned_trainer_of(config)?;
    let rounds = config.predecessor().map_or(0, |predecessor| predecessor.trained_rounds);
    Ok((model, after_rounds(&training, rounds)))
}

/// Returns the settings whose round 1 is round `rounds + 1` of `training`.
///
/// The accumulator's memory and k change evenly, and the outer rate follows `beta`. So the rest of each course is a
/// course of the same kind; only k may be rounded to the next value. All machines get the same bits.
pub fn after_rounds(training: &TrainingConfig, rounds: u64) -> TrainingConfig {
    let mut rest = training.clone();
    if rounds == 0 {
        return rest;
    }
    let left = |last: u64| last.checked_sub(rounds).filter(|left| *left >= 2);
    (rest.outer_lr, rest.compression.beta) = training.outer_lr_and_beta(rounds.saturating_add(1));
    rest.late = training.late.and_then(|late| {
        let round = left(late.round)?;
        Some(LateConfig { round, ..late })
    });
    let compression = &mut rest.compression;
    if let Some(last) = compression.k_last {
        let span = compression.k_rounds.saturating_sub(1).max(1);
        let change = (last as i128 - compression.k as i128) * i128::from(rounds.min(span)) / i128::from(span);
        compression.k = compression.k.saturating_add_signed(change as isize);
        compression.k_rounds = left(compression.k_rounds).unwrap_or(0);
        compression.k_last = (compression.k_rounds > 0).then_some(last);
    }
    rest
}

/// Does the same as [`trainer_of`], but returns the settings as they are stored. In a successor, their rounds count from
/// the start of the first run.
///
/// # Errors
/// See [`trainer_of`].
pub fn planned_trainer_of(config: &RunConfig) -> Result<(Architecture, TrainingConfig)> {
    let model = architecture_of(&config.model)?;
    let typed = config.to_typed();
    let sketched = config.training.get(SKETCHED_STEPS);
    let training = read_training(config).map_err(|error| unknown("training", &error))?;
    // The optimizer's state would lie where auditors look for the sketches.
    let is_valid = sketched_steps(config) > 0 && training.optimizer.state == InnerState::Reset;
    if let Some(found) = sketched.filter(|found| !is_valid || found.as_integer() > Some(MAX_STEPS as i64)) {
        return Err(usage(format!(
            "[training] of the run: {SKETCHED_STEPS} is {found}, expected 1 to {MAX_STEPS} and optimizer.state = \"reset\"; this run cannot be joined"
        )));
    }
    model.validate(&training).map_err(usage)?;
    let (seq, batch) = (config.data.seq_len as usize, typed.mix.batch_sequences() as usize);
    if (training.seq_len, training.batch_sequences) != (seq, batch) {
        return Err(usage(format!(
            "the run's settings are contradictory: [training] has batches of {} x {} tokens, [data] has {batch} x {seq}; this run cannot be joined",
            training.batch_sequences, training.seq_len
        )));
    }
    must_be_auditable(&training, config.verification.audit_permille)?;
    must_take_first_momentum(&training, &typed.scale)?;
    must_have_base(&training, config.model.contains_key(START_KEY))?;
    Ok((model, training))
}

/// Reads the trainer's part of the table `[training]`.
pub(crate) fn read_training(config: &RunConfig) -> Result<TrainingConfig, toml::de::Error> {
    let mut training = fill_absent("training", &config.to_typed().trainer);
    // A seed that is not valid stays, and is refused as an unknown setting.
    if seed_of(config).is_some() {
        training.remove(SEED_KEY);
    }
    training.try_into()
}

/// Returns the `seed` with which a run was created.
pub(crate) fn seed_of(config: &RunConfig) -> Option<u64> {
    if config.protocol < 19 {
        return None;
    }
    config.training.get(SEED_KEY)?.as_integer()?.try_into().ok()
}

/// Returns the bytes from which the order of each dataset follows. Without a `seed`, they are the run's id.
pub(crate) fn order_seed(config: &RunConfig, run: RunId) -> [u8; 32] {
    let Some(seed) = seed_of(config) else { return run.0 };
    // A successor counts its batches from 0 again, and must not read those of its predecessor first.
    let numbers = [seed, config.inherited_tokens()].map(u64::to_le_bytes);
    blake3::derive_key("murmur/v1/order-seed", numbers.as_flattened())
}

fn architecture_of(stored: &Table) -> Result<Architecture> {
    let is_of_start = |key: &&String| [ORIGIN_KEY, PUBLISHED_KEY, FROZEN_KEY].contains(&key.as_str());
    // With other keys, the table is refused as a decoder's.
    match stored
        .get(GRAPH_KEY)
        .filter(|_| stored.keys().filter(|key| !is_of_start(key)).count() == 2 && stored.contains_key(START_KEY))
    {
        Some(outline) => Ok(Architecture::Graph(
            outline
                .clone()
                .try_into()
                .map_err(|error| unknown("model.graph", &error))?,
        )),
        None => model_of(stored).map(Architecture::Decoder),
    }
}

/// Reads the table `[model]` of a stored `run.toml`.
///
/// # Errors
/// This version does not know the model (exit code 2).
pub fn model_of(stored: &Table) -> Result<ModelConfig> {
    let mut model = fill_absent("model", stored);
    model.remove(START_KEY);
    model.remove(ORIGIN_KEY);
    model.remove(PUBLISHED_KEY);
    model.try_into().map_err(|error| unknown("model", &error))
}

fn unknown(table: &str, error: &toml::de::Error) -> anyhow::Error {
    usage(format!(
        "[{table}] of the run: {}; a newer version of Murmur may have created this run, so update yours",
        plain(error)
    ))
}

/// Returns the tables `[model]` and `[training]` of a new `run.toml`. They name the settings that are at their
/// defaults, too, so a new default changes no stored run.
///
/// # Errors
/// A number is too large for TOML.
pub fn stored_tables(model: &Architecture, training: &TrainingConfig) -> Result<(Table, Table), toml::ser::Error> {
    let (mut shape, mut all) = (Table::new(), Table::try_from(training)?);
    if let Architecture::Decoder(model) = model {
        shape = Table::try_from(model)?;
        shape.insert("family".to_owned(), Value::try_from(model.family)?);
    }
    if let Some(outline) = model.outline() {
        shape.insert(GRAPH_KEY.to_owned(), Value::try_from(outline)?);
    }
    macro_rules! name {
        ($($key:ident),*; $($table:ident.$inner:ident),*) => {
            $(all.insert(stringify!($key).to_owned(), Value::try_from(training.$key)?);)*
            $(if let Some(Value::Table(table)) = all.get_mut(stringify!($table)) {
                table.insert(stringify!($inner).to_owned(), Value::try_from(training.$table.$inner)?);
            })*
        };
    }
    name!(algorithm, outer_momentum, precision, recompute, rule;
        compression.k_rounds, optimizer.state, schedule.decay_tokens, schedule.shape);
    Ok((shape, all))
}

/// Returns the hash of the model that a run starts from (its model root), or `None` if the run starts from random
/// parameters.
///
/// # Errors
/// The root is malformed (exit code 2). Another peer may have written the configuration.
pub fn start_root(config: &RunConfig) -> Result<Option<Hash>> {
    let Some(value) = config.model.get(START_KEY) else {
        return Ok(None);
    };
    match value.as_str().and_then(Hash::from_hex) {
        Some(root) => Ok(Some(root)),
        None => Err(usage(format!(
            "[model] of the run: {START_KEY} is {value}, expected a root of 64 hexadecimal digits"
        ))),
    }
}

/// Refuses a run that has audits although its members carry the optimizer's state from round to round. An auditor does
/// not have this state, so it cannot replay their rounds.
pub fn must_be_auditable(training: &TrainingConfig, audit_permille: u32) -> Result<()> {
    if training.optimizer.state == InnerState::Carry && audit_permille > 0 {
        return Err(usage(format!(
            "verification.audit_permille = {audit_permille}: with training.optimizer.state = \"carry\" it must be 0, because auditors do not have the optimizer's state. Use state = \"reset\"; or, if you trust all peers, audit_permille = 0 and --unsafe-economics"
        )));
    }
    Ok(())
}

/// Returns whether members step with Muon, and keep no state of it between rounds.
pub(crate) fn has_fresh_muon(training: &TrainingConfig) -> bool {
    (training.optimizer.kind, training.optimizer.state) == (OptimizerKind::Muon, InnerState::Reset)
}

/// Refuses a first momentum that the run's optimizer cannot take.
pub(crate) fn must_take_first_momentum(training: &TrainingConfig, scale: &ScaleConfig) -> Result<()> {
    if scale.first_momentum > 0.0 && !has_fresh_muon(training) {
        return Err(usage(format!(
            "training.scale.first_momentum = {}: it needs training.optimizer.kind = \"muon\" and state = \"reset\"; leave it out",
            scale.first_momentum
        )));
    }
    Ok(())
}

/// Refuses a run that trains adapters for random parameters.
pub fn must_have_base(training: &TrainingConfig, has_start_model: bool) -> Result<()> {
    if training.lora.is_some() && !has_start_model {
        return Err(usage(
            "[training.lora]: adapters need a trained model, and this run has none; name one with model.from, or leave this table out",
        ));
    }
    Ok(())
}

/// Returns a TOML error as one line.
pub fn plain(error: &toml::de::Error) -> String {
    let place = error.to_string();
    let within = place
        .lines()
        .find_map(|line| line.trim().strip_prefix("in `"))
        .map(|rest| rest.trim_end_matches('`'));
    let message = without_types(error.message());
    match within {
        Some(field) => format!("{field}: {message}"),
        None => message,
    }
}

/// Replaces the names of Rust's numeric types in a message by what a user has to write.
fn without_types(message: &str) -> String {
    let (found, expected) = message.rsplit_once(", expected ").unwrap_or_default();
    match expected {
        "a boolean" => format!("{found}, expected true or false"),
        "f32" | "f64" => format!("{found}, expected a number, with a point before its decimals"),
        "u8" | "u16" | "u32" | "u64" | "usize" => format!("{found}, expected a whole number in the setting's range"),
        _ => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_run_leaves_out_no_key_that_has_a_meaning_when_absent() {
        let (model, training) = stored_tables(&(&ModelConfig::demo()).into(), &TrainingConfig::default()).unwrap();
        assert_eq!(fill_absent("model", &model), model);
        assert_eq!(fill_absent("training", &training), training);
        assert_eq!(training.try_into(), Ok(TrainingConfig::default()));
    }

    #[test]
    fn a_successor_goes_on_with_the_rate_beta_and_k_of_its_predecessor() {
        let mut training = TrainingConfig {
            late: Some(LateConfig::default()),
            ..TrainingConfig::default()
        };
        (training.compression.k_last, training.compression.k_rounds) = (Some(56), 101);
        for (done, k) in [
            (0, 256),
            (1, 254),
            (99, 58),
            (100, 56),
            (238, 56),
            (239, 56),
            (100_000, 56),
        ] {
            let rest = after_rounds(&training, done);
            rest.validate().unwrap();
            let last = rest.compression.k_last.map(|_| done + rest.compression.k_rounds);
            assert_eq!((rest.compression.k, last), (k, (k > 56).then_some(101)), "{done}");
            for round in 1..300 {
                let (found, expected) = (rest.outer_lr_and_beta(round), training.outer_lr_and_beta(done + round));
                let error = (found.0 - expected.0).abs() + (found.1 - expected.1).abs();
                assert!(error < 1e-12, "{done} {round}: {found:?} {expected:?}");
            }
        }
    }

    #[test]
    fn optional_settings_are_off_in_a_stored_run_that_lacks_them() {
        let training: TrainingConfig = fill_absent("training", &Table::new()).try_into().unwrap();
        let (optimizer, model) = (&training.optimizer, model_of(&Table::new()).unwrap());
        assert_eq!((training.late, training.lora, optimizer.ramp), (None, None, None));
        assert_eq!((optimizer.embedding_eps, optimizer.embedding_lr_ratio), (None, None));
        assert_eq!((training.micro_batch, training.compression.k_last), (None, None));
        assert_eq!((model.head_dim, model.rope_scaling), (None, None));
    }
}
