//! The plan of a comparison. An arm is an algorithm with the learning rates to try; a trouble is something that goes
//! wrong in a run.

use std::fmt::Display;
use std::num::NonZeroU8;

use clap::ValueEnum;
use coordinatorless::config::PROTOCOL;
use coordinatorless::config::scale::SCALE;
use datasets::Vocabulary;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};
use trainer::aggregate::Filter;
use trainer::config::{
    AggregationRule, Algorithm, ConfigError, InnerState, LateConfig, ModelConfig, OptimizerConfig, OptimizerKind,
    Precision, ScheduleConfig, ScheduleShape, TrainingConfig,
};

use super::attack::Attack;
use super::many::Many;
use super::variant::Variant;

/// The largest number of simulated workers.
pub const MOST_WORKERS: usize = 256;

/// Settings that all runs of a series share.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Setting {
    /// A preset of [`ModelConfig`], or `tiny`: 0.12M parameters, to try many arms quickly.
    pub model: String,
    /// Changes to that preset, as under `[model]` in a run file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shape: Table,
    /// `bytes` if left out, `gpt2`, or the path of a `tokenizer.json`. The model's embedding has a row for each token.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tokenizer: Option<String>,
    pub workers: usize,
    /// Number of inner steps in a round (H in the literature).
    pub inner_steps: u32,
    /// Number of sequences in one training step of a worker.
    pub batch_sequences: usize,
    pub seq_len: usize,
    /// Number of rounds if no worker misses any. All runs train on as many tokens as these rounds have.
    pub rounds: u64,
    /// Number format of matrix products and attention.
    pub precision: Precision,
    /// Seed of the initial parameters, of the order of the data, and of the rounds that workers miss.
    pub seed: u64,
    /// Inner momentum of all arms; 0.95 if left out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub momentum: Option<f64>,
    /// If set, the learning rate stays at its peak, and falls linearly to zero over this last share of the run.
    /// Otherwise it falls to a tenth along a cosine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub linear_decay: Option<f64>,
}

impl Setting {
    #[must_use]
    pub fn tokens(&self) -> u64 {
        self.rounds * self.workers as u64 * u64::from(self.inner_steps) * self.step_tokens()
    }

    /// Returns the number of tokens in one training step of a worker.
    #[must_use]
    pub fn step_tokens(&self) -> u64 {
        (self.batch_sequences * self.seq_len) as u64
    }

    pub fn vocabulary(&self) -> Result<Vocabulary, ConfigError> {
        let name = self.tokenizer.as_deref().unwrap_or("bytes");
        Vocabulary::named(name)
            .or_else(|| Vocabulary::open(name.as_ref()).ok())
            .ok_or_else(|| ConfigError {
                field: "series.setting.tokenizer",
                found: name.to_owned(),
                bound: "bytes or gpt2, or a tokenizer.json that can be read".to_owned(),
                fix: "leave it out for bytes",
            })
    }

    pub fn model(&self) -> Result<ModelConfig, ConfigError> {
        let shape = match self.model.as_str() {
            "tiny" => ModelConfig {
                dim: 64,
                layers: 2,
                heads: 2,
                kv_heads: 2,
                ffn: 192,
                ..ModelConfig::demo()
            },
            name => ModelConfig::preset(name).ok_or_else(|| ConfigError {
                field: "model.preset",
                found: name.to_owned(),
                bound: "a known preset".to_owned(),
                fix: "see `murmur new --help`",
            })?,
        };
        let wrong = |error: &dyn Display| ConfigError {
            field: "series.setting.shape",
            found: error.to_string(),
            bound: "settings of a model".to_owned(),
            fix: "write them as under [model] in a run file",
        };
        let mut all = Table::try_from(shape).map_err(|error| wrong(&error))?;
        all.extend(self.shape.clone());
        Ok(ModelConfig {
            vocab_size: self.vocabulary()?.size(),
            ..all.try_into().map_err(|error| wrong(&error))?
        })
    }

    #[must_use]
    pub fn training(&self, lr: f64) -> TrainingConfig {
        let mut schedule = ScheduleConfig {
            warmup_tokens: self.tokens() / 30,
            total_tokens: self.tokens(),
            ..ScheduleConfig::default()
        };
        if let Some(share) = self.linear_decay {
            (schedule.shape, schedule.min_ratio) = (ScheduleShape::Wsd, 0.0);
            schedule.decay_tokens = (share * self.tokens() as f64) as u64;
        }
        TrainingConfig {
            optimizer: OptimizerConfig {
                lr,
                momentum: self.momentum.unwrap_or(0.95),
                ..OptimizerConfig::default()
            },
            schedule,
            seq_len: self.seq_len,
            batch_sequences: self.batch_sequences,
            precision: self.precision,
            max_inner_steps: self.inner_steps,
            init_seed: self.seed,
            ..TrainingConfig::default()
        }
    }
}

/// An algorithm with its settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "algorithm", rename_all = "lowercase", deny_unknown_fields)]
pub enum Kind {
    /// Data-parallel training: workers send the whole gradient in every step.
    Ddp {
        /// The optimizer that all replicas run.
        optimizer: OptimizerKind,
    },
    /// DiLoCo: workers send the whole pseudo-gradient (the parameters before a round minus those after its local steps)
    /// in every round. The outer step, which moves the shared parameters, has momentum.
    Diloco {
        /// The inner optimizer, whose state each worker keeps.
        optimizer: OptimizerKind,
        /// Sends values in eight bits instead of fp32.
        int8: bool,
    },
    /// DeMo: workers send a few cosine coefficients in every step.
    Demo {
        /// Number of coefficients that a worker sends of each 4096.
        k: usize,
    },
    /// Workers send the largest values of the pseudo-gradient in every round.
    Sparse {
        optimizer: OptimizerKind,
        /// Keeps the inner optimizer's state between rounds.
        carry: bool,
        /// Keeps what was not sent (error feedback).
        accumulator: bool,
        /// Number of values that a worker sends of each 4096.
        k: usize,
        /// Number of values sent of each 4096 in the last round; `k` if left out. It changes evenly from round to
        /// round.
        #[serde(default, skip_serializing_if = "is_default")]
        k_last: Option<usize>,
        beta: f64,
        #[serde(rename = "outer_rate", alias = "outer_lr")]
        outer_lr: f64,
        #[serde(default, skip_serializing_if = "is_default")]
        outer_momentum: f64,
        /// Rotates each chunk before values are selected, as real runs do by default.
        #[serde(default, skip_serializing_if = "is_default")]
        rotate: bool,
        #[serde(default, skip_serializing_if = "is_default")]
        variant: Variant,
    },
}

/// Whether a setting has its default value and is not written. Results are named after a hash of their settings, so
/// older results keep their names when a setting is added.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Kind {
    /// Returns whether workers can sum over a ring: each then receives about two vectors instead of one from every
    /// worker.
    #[must_use]
    pub fn ring(&self) -> bool {
        matches!(self, Self::Ddp { .. } | Self::Diloco { .. })
    }

    /// Returns the experiment, if this is one.
    pub fn variant(&self) -> Option<Variant> {
        match self {
            Self::Sparse { variant, .. } if !is_default(variant) => Some(*variant),
            _ => None,
        }
    }

    /// Changes the training settings to those of this algorithm.
    fn choose(&self, training: &mut TrainingConfig, rounds: u64) {
        match *self {
            Self::Ddp { optimizer } => {
                training.optimizer.kind = optimizer;
                training.compression.algorithm = "dense".to_owned();
                training.max_inner_steps = 1;
            }
            Self::Diloco { optimizer, int8 } => {
                (training.algorithm, training.optimizer.kind) = (Algorithm::Diloco, optimizer);
                training.optimizer.state = InnerState::Carry;
                training.compression.algorithm = if int8 { "int8" } else { "dense" }.to_owned();
                // The best values in DiLoCo's paper (section 3).
                (training.outer_lr, training.outer_momentum) = (0.7, 0.9);
            }
            Self::Demo { k } => {
                training.compression.k = k;
                // `compression_decay` in DeMo's paper.
                training.compression.beta = 0.999;
                training.max_inner_steps = 1;
            }
            Self::Sparse {
                optimizer,
                carry,
                accumulator,
                k,
                k_last,
                beta,
                outer_lr,
                outer_momentum,
                rotate,
                variant: _,
            } => {
                training.optimizer.kind = optimizer;
                if carry {
                    training.optimizer.state = InnerState::Carry;
                }
                training.compression.k = k;
                (training.compression.k_last, training.compression.k_rounds) = (k_last, k_last.map_or(0, |_| rounds));
                training.compression.rotate = rotate;
                training.compression.beta = if accumulator { beta } else { 0.0 };
                (training.outer_lr, training.outer_momentum) = (outer_lr, outer_momentum);
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Arm {
    pub name: String,
    pub kind: Kind,
    /// Learning rates to try; the report shows the best.
    pub lrs: Vec<f64>,
    /// Number of runs for each learning rate, with the seeds from the setting's on; 1 if left out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub seeds: Option<NonZeroU8>,
    /// Further settings, as under `[training]` in a run file. They replace those of the series and the algorithm.
    #[serde(default, skip_serializing_if = "is_default")]
    pub training: Table,
}

/// Absences and attacks in a run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Trouble {
    /// Chance that a worker misses a round, in thousandths.
    pub dropout_permille: u32,
    /// Number of attackers, in addition to the honest workers.
    pub attackers: usize,
    pub attack: Option<Attack>,
    pub rule: AggregationRule,
    /// The protocol whose filter follows the rule; the newest if left out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: Option<u16>,
}

impl Trouble {
    pub fn filter(&self, rule: AggregationRule) -> Filter {
        Filter::of(rule, self.protocol.unwrap_or(PROTOCOL))
    }

    pub fn rule_name(&self) -> String {
        let protocol = self.protocol.map(|protocol| format!(" of protocol {protocol}"));
        self.rule.name().to_owned() + &protocol.unwrap_or_default()
    }
}

impl Default for Trouble {
    /// No absences, no attacks, and the aggregation rule that only clips contributions to their median norm.
    fn default() -> Self {
        Self {
            dropout_permille: 0,
            attackers: 0,
            attack: None,
            rule: AggregationRule::MedianNorm,
            protocol: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Task {
    pub setting: Setting,
    pub arm: String,
    pub kind: Kind,
    pub lr: f64,
    /// See [`Arm::training`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub training: Table,
    pub trouble: Trouble,
}

impl Task {
    /// Returns all training settings. A trouble's rule replaces the arm's.
    ///
    /// # Errors
    /// The arm names an unknown setting, or gives a value of the wrong type.
    pub fn training(&self) -> Result<TrainingConfig, ConfigError> {
        let mut training = self.setting.training(self.lr);
        self.kind.choose(&mut training, self.setting.rounds);
        training.rule = self.trouble.rule;
        let mut all = Table::try_from(training).map_err(|error| self.wrong(&error))?;
        lay_over(&mut all, &self.training);
        all.remove(SCALE);
        let mut training: TrainingConfig = all.try_into().map_err(|error| self.wrong(&error))?;
        if self.trouble != Trouble::default() {
            training.rule = self.trouble.rule;
        }
        Ok(training)
    }

    /// Returns the settings for many workers.
    ///
    /// # Errors
    /// See [`Self::training`].
    pub fn many(&self) -> Result<Many, ConfigError> {
        let given = self.training.get(SCALE).cloned().map(Value::try_into).transpose();
        Ok(given.map_err(|error| self.wrong(&error))?.unwrap_or_default())
    }

    fn wrong(&self, error: &dyn Display) -> ConfigError {
        ConfigError {
            field: "series.arms.training",
            found: self.training.to_string().trim().replace('\n', " "),
            bound: format!("settings of [training] ({})", error.to_string().trim()),
            fix: "see the settings in launch/docs/src/settings.md",
        }
    }
}

/// Copies the values of `changes` into `table`, also within nested tables.
pub fn lay_over(table: &mut Table, changes: &Table) {
    for (key, change) in changes {
        match (table.get_mut(key), change) {
            (Some(Value::Table(inner)), Value::Table(changes)) => lay_over(inner, changes),
            _ => drop(table.insert(key.clone(), change.clone())),
        }
    }
}

/// Arms in one setting, with troubles for some of them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Series {
    pub setting: Setting,
    pub arms: Vec<Arm>,
    /// Troubles, each with the name of its arm, which runs with the first seed at its best learning rate.
    #[serde(default)]
    pub troubles: Vec<(String, Trouble)>,
}

impl Series {
    /// Every arm at every learning rate and with each of its seeds, without trouble.
    #[must_use]
    pub fn trials(&self) -> Vec<Task> {
        let mut tasks = Vec::new();
        for arm in &self.arms {
            for lr in &arm.lrs {
                tasks.extend((0..arm.seeds.map_or(1, NonZeroU8::get)).map(|number| Task {
                    setting: Setting {
                        seed: self.setting.seed.wrapping_add(number.into()),
                        ..self.setting.clone()
                    },
                    arm: arm.name.clone(),
                    kind: arm.kind.clone(),
                    lr: *lr,
                    training: arm.training.clone(),
                    trouble: Trouble::default(),
                }));
            }
        }
        tasks
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub series: Vec<Series>,
}

/// Plans by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Preset {
    /// Every arm on a small model, with some troubles: a quarter of an hour on two idle cores.
    Short,
    /// More tokens, learning rates and attacks, then more workers: an hour and a half.
    Long,
    /// A few arms on models of 1M, 5M and 16M parameters: about four hours.
    Sizes,
    /// The same with tokens in proportion to the parameters: many nights.
    Scaling,
}

impl Plan {
    #[must_use]
    pub fn preset(preset: Preset) -> Self {
        let series = match preset {
            Preset::Short => vec![whole(setting("demo", 4, 18), FEW_ROUNDS, 1, FEW_ATTACKS)],
            Preset::Long => vec![
                whole(setting("demo", 4, 60), MANY_ROUNDS, 2, &Attack::BASIC),
                few(setting("demo", 8, 30), FEW_ROUNDS),
            ],
            Preset::Sizes => ["demo", "5m", "16m"]
                .map(|model| few(setting(model, 4, 24), FEW_ROUNDS))
                .to_vec(),
            Preset::Scaling => [("demo", 16), ("5m", 96), ("16m", 292)]
                .map(|(model, rounds)| few(setting(model, 4, rounds), MANY_ROUNDS))
                .to_vec(),
        };
        Self { series }
    }

    /// Checks that every run is possible.
    ///
    /// # Errors
    /// The first wrong setting.
    pub fn check(&self) -> Result<(), ConfigError> {
        let wrong = |field, found: &str, bound: &str, fix| ConfigError {
            field,
            found: found.to_owned(),
            bound: bound.to_owned(),
            fix,
        };
        if self.series.is_empty() {
            return Err(wrong("series", "none", "at least one", "add a [[series]]"));
        }
        for series in &self.series {
            let model = series.setting.model()?;
            if series.setting.workers == 0 || series.setting.workers > MOST_WORKERS {
                let found = series.setting.workers.to_string();
                let bound = format!("1 to {MOST_WORKERS}");
                return Err(wrong(
                    "series.setting.workers",
                    &found,
                    &bound,
                    "they take their turns on this machine",
                ));
            }
            for task in series.trials() {
                task.training()?.validate_with(&model)?;
                task.many()?;
            }
            for (name, _) in &series.troubles {
                if !series.arms.iter().any(|arm| arm.name == *name) {
                    return Err(wrong(
                        "series.troubles",
                        name,
                        "the name of an arm of the series",
                        "see series.arms",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Keeps the arms whose names contain one of `words`, or all if there are no words.
    #[must_use]
    pub fn only(mut self, words: &[String]) -> Self {
        let wanted = |name: &str| words.is_empty() || words.iter().any(|word| name.contains(word.as_str()));
        for series in &mut self.series {
            series.arms.retain(|arm| wanted(&arm.name));
            series.troubles.retain(|(name, _)| wanted(name));
        }
        self
    }
}

fn setting(model: &str, workers: usize, rounds: u64) -> Setting {
    Setting {
        model: model.to_owned(),
        tokenizer: None,
        workers,
        inner_steps: 15,
        batch_sequences: 4,
        seq_len: 128,
        rounds,
        precision: Precision::Fp32,
        seed: 1,
        momentum: Some(0.8),
        linear_decay: None,
        shape: Table::new(),
    }
}

/// The factor by which the accumulator (what a worker has learned but not sent yet) decays in each round, and the outer
/// learning rate, both of sparse arms.
type Knobs = (f64, f64);

/// In a short run the accumulator forgets faster, because everything that it still holds at the end is lost.
const FEW_ROUNDS: Knobs = (0.8, 3.0);

/// In a long run the accumulator keeps more.
const MANY_ROUNDS: Knobs = (0.9, 3.0);

/// Every arm with at most `trials` learning rates, and troubles.
fn whole(setting: Setting, knobs: Knobs, trials: usize, attacks: &[Attack]) -> Series {
    let (muon, adamw) = (OptimizerKind::Muon, OptimizerKind::AdamW);
    // Learning rates, the best ones first. Sparse arms need about twice the rate, because only the largest values of a
    // step arrive. `demo` needs a lower rate than AdamW: a step by the sign moves every parameter by the whole rate, a
    // step of AdamW by 0.2 to 0.4 of it.
    let arm = |name: &str, kind: Kind, lrs: &[f64]| Arm {
        name: name.to_owned(),
        kind,
        lrs: lrs.iter().take(trials).copied().collect(),
        seeds: None,
        training: Table::new(),
    };
    let few = |optimizer, carry| sparse(optimizer, carry, true, 64, knobs);
    let arms = vec![
        arm(EVERY_STEP, Kind::Ddp { optimizer: muon }, &[4e-3]),
        arm("ddp AdamW", Kind::Ddp { optimizer: adamw }, &[2e-3]),
        arm(DENSE, diloco(muon, false), &[4e-3, 8e-3]),
        arm("diloco AdamW fp32", diloco(adamw, false), &[2e-3, 4e-3]),
        arm("diloco AdamW int8", diloco(adamw, true), &[2e-3]),
        arm("demo k=32", Kind::Demo { k: 32 }, &[1e-3]),
        arm(PLAIN, few(muon, false), &[8e-3, 1.6e-2]),
        as_real_runs(&setting),
        arm(THINNING, thinning(knobs), &[8e-3]),
        arm(MORE, sparse(muon, false, true, 256, knobs), &[8e-3, 4e-3]),
        arm("sparse Muon carry k=64", few(muon, true), &[8e-3]),
        arm("sparse AdamW carry k=64", few(adamw, true), &[4e-3]),
        arm("sparse AdamW reset k=64", few(adamw, false), &[2e-3]),
        arm(
            "sparse Muon reset k=64, no accumulator",
            sparse(muon, false, false, 64, knobs),
            &[4e-3],
        ),
    ];
    Series {
        troubles: troubles(setting.workers, attacks),
        setting,
        arms,
    }
}

/// A few arms, to compare numbers of workers and sizes of models.
fn few(setting: Setting, knobs: Knobs) -> Series {
    let kept = [EVERY_STEP, DENSE, PLAIN, REAL, THINNING, MORE];
    let mut series = whole(setting, knobs, 1, &[]);
    series.arms.retain(|arm| kept.contains(&arm.name.as_str()));
    series.troubles.clear();
    series
}

/// The attacks of the short preset.
const FEW_ATTACKS: &[Attack] = &[Attack::SignFlip, Attack::Thousandfold, Attack::UniqueIndex];

/// The arm that runs with troubles.
const PLAIN: &str = "sparse Muon reset k=64";
/// The arm that sends as many values in total as `PLAIN`, but most of them in early rounds.
const THINNING: &str = "sparse Muon reset k=112 to 16";
/// The arm that sends four times as many values as `PLAIN`.
const MORE: &str = "sparse Muon reset k=256";
const REAL: &str = "sparse Muon reset k=64, as real runs";
const EVERY_STEP: &str = "ddp Muon";
const DENSE: &str = "diloco Muon fp32";

fn diloco(optimizer: OptimizerKind, int8: bool) -> Kind {
    Kind::Diloco { optimizer, int8 }
}

pub fn sparse(optimizer: OptimizerKind, carry: bool, accumulator: bool, k: usize, (beta, outer_lr): Knobs) -> Kind {
    Kind::Sparse {
        optimizer,
        carry,
        accumulator,
        k,
        k_last: None,
        beta,
        outer_lr,
        outer_momentum: 0.0,
        rotate: false,
        variant: Variant::default(),
    }
}

/// Returns the arm that sends as many values as `PLAIN`, with the settings that a run file would choose for bytes.
fn as_real_runs(setting: &Setting) -> Arm {
    let mut best = setting.training(8e-3);
    (best.compression.k, best.late) = (64, Some(LateConfig::default()));
    let (outer_lr, beta) = best.best_outer_lr_and_beta(setting.rounds);
    let OptimizerConfig {
        lr,
        weight_decay,
        embedding_eps,
        embedding_lr_ratio,
        ..
    } = best.best_optimizer(ModelConfig::demo().vocab_size);
    let (eps, ratio) = (
        embedding_eps.unwrap_or_default(),
        embedding_lr_ratio.unwrap_or_default(),
    );
    Arm {
        name: REAL.to_owned(),
        kind: sparse(OptimizerKind::Muon, false, true, 64, (beta, outer_lr)),
        lrs: vec![lr],
        seeds: None,
        training: toml::toml! {
            late = {}
            compression = { rotate = true }
            optimizer = { weight_decay = weight_decay, embedding_eps = eps, embedding_lr_ratio = ratio, ramp = {} }
        },
    }
}

/// Sends 64 values of 4096 on average, from 112 in the first round to 16 in the last.
fn thinning(knobs: Knobs) -> Kind {
    let mut kind = sparse(OptimizerKind::Muon, false, true, 112, knobs);
    if let Kind::Sparse { k_last, .. } = &mut kind {
        *k_last = Some(16);
    }
    kind
}

/// Returns the troubles: absences; the rule `Agreement` (which leaves out contributions that point against the sum)
/// without attackers; each attack by a fifth of the workers under that rule; and some attacks under weaker rules.
fn troubles(workers: usize, attacks: &[Attack]) -> Vec<(String, Trouble)> {
    let mut troubles = vec![
        Trouble {
            dropout_permille: 300,
            ..Trouble::default()
        },
        Trouble {
            rule: AggregationRule::Agreement,
            ..Trouble::default()
        },
    ];
    let mut against = |attack, rule| {
        troubles.push(Trouble {
            attackers: workers.div_ceil(4),
            attack: Some(attack),
            rule,
            ..Trouble::default()
        });
    };
    against(Attack::Thousandfold, AggregationRule::Mean);
    for attack in [Attack::SignFlip, Attack::Thousandfold] {
        against(attack, AggregationRule::MedianNorm);
    }
    for attack in attacks {
        against(*attack, AggregationRule::Agreement);
    }
    troubles
        .into_iter()
        .map(|trouble| (PLAIN.to_owned(), trouble))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_preset_is_made_of_valid_settings_and_names_that_exist_once() {
        for preset in [Preset::Short, Preset::Long, Preset::Sizes, Preset::Scaling] {
            let plan = Plan::preset(preset);
            plan.check().unwrap();
            for series in plan.series {
                for arm in &series.arms {
                    assert_eq!(series.arms.iter().filter(|other| other.name == arm.name).count(), 1);
                }
            }
        }
    }

    #[test]
    fn a_plan_can_be_cut_to_some_arms() {
        let plan = Plan::preset(Preset::Short).only(&["diloco".to_owned()]);
        assert_eq!(plan.series[0].arms.len(), 3);
        assert!(plan.series[0].troubles.is_empty());
    }
}
