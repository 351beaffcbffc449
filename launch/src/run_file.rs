//! Turns RUN.toml, which a person writes to create a run, into the [`RunConfig`] that all peers share.
//!
//! That takes three steps. `parsed` reads the file and its `--set key=value` options into the struct of `settings`. `loaded`
//! opens the model and the tokenizer. `chooser` then fits the settings that the file leaves open, such as
//! `timing.collect_secs`. All relations between settings are checked here, before anything is written.

mod batch;
mod bounds;
mod captured;
mod choices;
mod chooser;
mod end;
mod fine_tuning;
mod inherited;
mod kind;
mod kind_settings;
mod loaded;
mod memory;
mod model;
mod notice;
mod parsed;
#[cfg(test)]
mod pinned;
#[cfg(test)]
mod reference;
pub(crate) mod scale;
mod seed;
mod sets;
mod settings;
mod stewards;
mod stored;
mod stream;
mod table;
mod validators;
mod variants;
mod words;
mod written;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use coordinatorless::chain::audits::SKETCHED_STEPS;
use coordinatorless::config::scale::{SCALE, ScaleConfig};
use coordinatorless::config::steering::keys;
use coordinatorless::config::{
    DataConfig, END_TOKENS, GenesisMember, PREDECESSOR, PROTOCOL, Predecessor, RunConfig, VerificationConfig,
};
use coordinatorless::economics::{Assumptions, Economics};
use coordinatorless::internal::sample_size;
use coordinatorless::types::{Hash, MAX_STEPS};
use datasets::{PrepareOptions, Reading, Vocabulary};
use observer::output::{Bytes, thousands, usage};
use serde::Serialize;
use toml::{Table, Value};
use trainer::architecture::Architecture;
use trainer::codec::{ACCUMULATOR_LEAF, AnyCodec, accumulator_zero_root};
use trainer::config::{LoraConfig, TrainingConfig};
use trainer::graph::Graph;
use trainer::sketch::SKETCH_VALUES;

pub(crate) use self::batch::Workload;
pub use self::bounds::StepBounds;
pub(crate) use self::bounds::audit_bounds;
use self::choices::differing;
pub(crate) use self::choices::{Choices, choose};
pub(crate) use self::chooser::{AMPLE_VESTING, LONG_VERDICT_ROUNDS, REPLAY_ROUNDS, replay_rounds};
pub(crate) use self::fine_tuning::{FineTuning, two_digits};
pub(crate) use self::inherited::Inherited;
pub(crate) use self::kind::vesting_with_validators;
pub(crate) use self::kind_settings::KindOptions;
use self::loaded::RunModel;
pub(crate) use self::memory::memory_for_audits;
pub use self::memory::memory_of;
pub(crate) use self::memory::within_main_memory;
pub use self::model::vocabulary;
pub(crate) use self::model::{QWEN_TOKENIZER_FORCED, forces_other_tokenizer};
use self::parsed::RunFile;
pub(crate) use self::sets::whole_weights;
pub use self::sets::{PlannedSet, PlannedSets};
pub(crate) use self::settings::{default_first_bytes, default_held_out};
use self::stewards::Stewards;
pub(crate) use self::stream::{PlannedText, is_on_hub, share_of};
use self::table::{DEMO, Given, path_in};
use self::validators::Validated;
pub(crate) use self::variants::Variants;
pub(crate) use self::written::typed_separator;
pub(crate) use self::written::typed_value;
use crate::trainer_config::{SEED_KEY, START_KEY, planned_trainer_of, seed_of, stored_tables};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Text {
    /// Shakespeare's plays, downloaded once.
    Demo,
    /// Files and folders.
    Paths(Vec<PathBuf>),
}

const AMONG_TRUSTED: &str = "Audits catch false work, but a cheat could profit by returning as a new member.";
const AUDITS_OF_VALIDATORS: &str = "False work does not pay, apart from small savings: the validators audit a member more often the fewer points it has to lose, and its steps grow with those points.";

/// From this many parameters on, a model needs a real tokenizer, a long context and much text.
pub(crate) const LARGE_MODEL: usize = 50_000_000;
/// The learning rate at which a model of bytes first learns conversations. `launch/lab/results/recipes.md` compares it.
const FIRST_CHAT_RATE: f64 = 1e-3;

/// A checked run file with all defaults. Only the settings that follow from the prepared text are missing.
#[derive(Clone, Debug, PartialEq)]
pub struct RunPlan {
    pub name: String,
    /// The settings of the notice that the file names, with their values in TOML.
    notice: Vec<(String, String)>,
    pub text: Text,
    pub tokenizer: Vocabulary,
    /// URLs of web servers with a copy of the text, from which members can fetch it.
    pub mirrors: Vec<String>,
    /// Whether members fetch the text from its source, and how much of it the founder reads before round 1.
    pub(crate) streams: bool,
    stream_first_bytes: u64,
    stream_block_bytes: Option<Bytes>,
    /// Thousandths of the text kept for evaluation.
    pub held_out_permille: u32,
    /// How documents are taken from the files.
    pub reading: Reading,
    /// Whether adapters may be trained although they cannot teach the model to stop.
    pub(crate) accepts_untrained_end: bool,
    pub model: Architecture,
    graph: Option<Arc<Graph>>,
    /// Model to start from; without one, the first parameters are random.
    pub from: Option<PathBuf>,
    /// The folder that the run file names, if `from` is the graph that Murmur has captured from it.
    pub(crate) original: Option<PathBuf>,
    /// `None` if the run starts from random parameters, or from a predecessor, whose settings it keeps.
    pub(crate) fine_tuning: Option<FineTuning>,
    seed: Option<u64>,
    pub training: TrainingConfig,
    /// Whether the founders are inviters, which makes the run private.
    pub is_private: bool,
    /// Whether strangers join by an entry test. The founders are then inviters too.
    pub(crate) is_open: bool,
    /// The source and the reason of each setting.
    pub(crate) choices: Choices,
    /// The table `[plan]`, which only forecasts read.
    pub(crate) expected: Table,
    /// The table `[training.scale]`.
    pub(crate) scale: ScaleConfig,
    /// The run file's `training.end_tokens`, if it has one. `Some(None)`: the run does not end.
    end: Option<Option<u64>>,
    /// The run that this one continues.
    predecessor: Option<Predecessor>,
    stewards: Stewards,
    /// `None` in a run without validators.
    validated: Option<Validated>,
    /// The table `[data]`.
    further: PlannedSets,
    /// The table `[economics]`: the assumptions with which `murmur new` checks that cheating does not pay. The
    /// configuration that peers share does not contain them.
    assumed: Assumptions,
    pub(crate) shared: Shared,
}

/// Tables of the run file that [`RunConfig`] takes unchanged.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Shared {
    pub timing: coordinatorless::config::TimingConfig,
    pub membership: coordinatorless::config::MembershipConfig,
    pub verification: coordinatorless::config::VerificationConfig,
    pub rewards: coordinatorless::config::RewardConfig,
    pub storage: coordinatorless::config::StorageConfig,
}

/// The run file of `murmur demo`.
pub const DEMO_RUN: &str = include_str!("../runs/demo.toml");
/// The run files that `murmur` contains, by their names.
const EXAMPLES: [(&str, &str); 2] = [("small", include_str!("../runs/small.toml")), ("demo", DEMO_RUN)];

/// The most bytes of a run file.
const MAX_RUN_FILE: u64 = 4 << 20;

/// Returns the text of the run file at the path `run`, or of the built-in example with this name.
///
/// # Errors
/// There is no such file or example (exit code 2).
pub fn run_text(run: &Path) -> Result<String> {
    let example = EXAMPLES.iter().find(|(name, _)| run == Path::new(name));
    let read = std::fs::File::open(run).and_then(|file| {
        let mut bytes = Vec::new();
        file.take(MAX_RUN_FILE + 1).read_to_end(&mut bytes).map(|_| bytes)
    });
    match (read, example) {
        (Ok(bytes), _) if bytes.len() as u64 > MAX_RUN_FILE => Err(usage(format!(
            "{} has more than {} MiB, so it is no run file. If it is your text, `murmur init --text FILE` writes a run file for it",
            run.display(),
            MAX_RUN_FILE >> 20
        ))),
        (Ok(bytes), _) => {
            written::decoded(&bytes).map_err(|why| usage(format!("the run file {}: {why}", run.display())))
        }
        (Err(_), Some((_, text))) => Ok((*text).to_owned()),
        (Err(error), None) => Err(usage(format!(
            "cannot read the run file {}: {error}; give its path, or the name of an example: {}",
            run.display(),
            EXAMPLES.map(|(name, _)| name).join(" or ")
        ))),
    }
}

/// Refuses an empty run file, unless `sets` name a text or a model. The shell leaves such a file if `murmur init` fails.
///
/// # Errors
/// The run would be the demo's, which nobody has asked for (exit code 2).
pub(crate) fn must_describe_a_run(run: &Path, sets: &[String]) -> Result<()> {
    let names_subject = |set: &String| ["text", "model"].iter().any(|key| set.trim_start().starts_with(key));
    match run.is_file() && run_text(run)?.trim().is_empty() && !sets.iter().any(names_subject) {
        true => Err(usage(format!(
            "the run file {} is empty. If `murmur init` was to write it, that command has failed; do what its message says, and run it again",
            run.display()
        ))),
        false => Ok(()),
    }
}

impl RunPlan {
    /// Reads RUN.toml, then applies the `--set key=value` options in `sets`. Paths in the file are relative to the
    /// file.
    ///
    /// # Errors
    /// One message (exit code 2) that names the value, its bound and the fix.
    pub fn load(path: &Path, sets: &[String]) -> Result<Self> {
        Self::load_with(path, sets, KindOptions::default(), None)
    }

    /// Does the same as [`Self::load`] with a command's `options`, also for a successor with its `inherited` settings.
    pub(crate) fn load_with(
        path: &Path,
        sets: &[String],
        options: KindOptions,
        inherited: Option<&Inherited>,
    ) -> Result<Self> {
        let text = run_text(path)?;
        let folder = path.parent().unwrap_or(Path::new("."));
        Self::parse_with(&text, sets, folder, options, inherited).with_context(|| format!("in {}", path.display()))
    }

    /// Does the same as [`Self::load`] with the file's text. Relative paths start from `folder`.
    pub fn parse(text: &str, sets: &[String], folder: &Path) -> Result<Self> {
        Self::parse_with(text, sets, folder, KindOptions::default(), None)
    }

    fn parse_with(
        text: &str,
        sets: &[String],
        folder: &Path,
        options: KindOptions,
        inherited: Option<&Inherited>,
    ) -> Result<Self> {
        let file = RunFile::parse(Given::read(text, folder)?.with(sets)?, options, inherited)?;
        let model = RunModel::load(&file, inherited)?;
        Self::choose(file, model, inherited.map(|inherited| inherited.predecessor))
    }

    /// Adds the stewards of `--steward` to those of the run file. They replace those of a predecessor.
    ///
    /// # Errors
    /// A key is no id, or the run has validators (exit code 2).
    pub(crate) fn add_stewards(&mut self, keys: &[String]) -> Result<()> {
        if !keys.is_empty() && self.choices.inherits(stewards::STEWARDS) {
            self.stewards.clear();
        }
        keys.iter().try_for_each(|key| self.stewards.add(key, "--steward"))?;
        self.must_suit_kind()
    }

    /// Turns self-repair off, unless the run file asks for it. It would change the settings of an experiment.
    pub(crate) fn keep_given_settings(&mut self) {
        if self.stewards.self_repair != Some(true) {
            self.stewards.self_repair = Some(false);
            self.choices.add(
                "self_repair",
                &false,
                "`murmur train` keeps the settings that it was given.",
            );
        }
    }

    /// Chooses the settings that a run file leaves open, and checks them all.
    fn choose(file: RunFile, model: RunModel, predecessor: Option<Predecessor>) -> Result<Self> {
        let (settings, kind) = (file.settings, file.kind);
        let mut training = settings.training;
        if model.original.is_some() {
            // The captured graph has the adapters.
            training.lora = None;
        }
        let mut plan = Self {
            name: settings.name,
            notice: notice::settings(settings.notice, settings.notice_link),
            text: text_of(&settings.text, &file.folder),
            tokenizer: model.tokenizer,
            mirrors: settings.mirrors,
            streams: settings.stream,
            stream_first_bytes: settings.stream_first_bytes.0,
            stream_block_bytes: settings.stream_block_bytes,
            held_out_permille: settings.held_out_permille,
            accepts_untrained_end: settings.accept_untrained_end,
            reading: Reading {
                column: settings.column,
                label: settings.label,
                separator: settings.separator.map_or(Reading::default().separator, Into::into),
            },
            model: model.shape,
            graph: model.graph,
            from: model.from,
            original: model.original,
            fine_tuning: model.fine_tuning,
            seed: settings.seed,
            training,
            is_private: false,
            is_open: false,
            choices: file.choices,
            expected: settings.plan,
            scale: settings.scale,
            end: settings.end,
            predecessor,
            stewards: Stewards::default(),
            validated: None,
            further: settings.data.starting_from(&file.folder),
            assumed: settings.economics,
            shared: Shared {
                timing: settings.timing,
                membership: settings.membership,
                verification: settings.verification,
                rewards: settings.rewards,
                storage: settings.storage,
            },
        };
        plan.choose_settings(kind.validated.is_some())?;
        // The bounds are checked before the run gets its kind, so that no message blames the kind for them.
        plan.drafted_mix()?;
        plan.stewards = file.stewards;
        plan.with_kind(kind)
    }

    /// Returns the graph of a captured model.
    pub fn graph(&self) -> Option<&Arc<Graph>> {
        self.graph.as_ref()
    }

    /// Returns the size of the adapters, if the run trains only those.
    pub(crate) fn adapters(&self) -> Option<LoraConfig> {
        captured::adapters(&self.training, self.graph.as_deref())
    }

    /// Returns the learning rate for conversations, if the model has yet to learn the byte that ends an answer.
    pub(crate) fn first_chat_rate(&self) -> Option<f64> {
        (self.tokenizer == Vocabulary::bytes() && self.adapters().is_none()).then_some(FIRST_CHAT_RATE)
    }

    /// Returns the size of the model, whether the run trains all of it or only adapters.
    pub(crate) fn param_count(&self) -> usize {
        crate::model::captured::param_count(&self.model, self.graph())
    }

    /// Returns the data sets besides the first one, and the stages.
    pub fn further(&self) -> &PlannedSets {
        &self.further
    }

    /// Returns the settings for preparing the text.
    pub fn prepare_options(&self) -> PrepareOptions {
        PrepareOptions {
            tokenizer: self.tokenizer.clone(),
            seq_len: self.training.seq_len,
            held_out_permille: self.held_out_permille,
            reading: self.reading.clone(),
            packing: crate::model::captured::packing(self.graph().is_some()),
            ..PrepareOptions::default()
        }
    }

    /// Returns the configuration with stand-ins for the values that are known only when the text is prepared, and for
    /// `verification.accumulator_zero`, which takes seconds to compute for a large model.
    ///
    /// # Errors
    /// See [`Self::agree`].
    pub fn draft(&self) -> Result<RunConfig> {
        let stand_in = GenesisMember {
            id: Default::default(),
            vrf_key: Hash::default(),
            signer: Default::default(),
            weight: 1,
            payout_address: String::new(),
        };
        let start = (self.from.is_some() || self.predecessor.is_some()).then(Hash::default);
        self.configure(Hash::default(), 1, start, vec![stand_in])
    }

    /// Returns the checked configuration that all peers will share. `manifest` is the hash of the data's manifest,
    /// `sequences` the number of training sequences, `start` the hash of the model that the run starts from (`None`:
    /// random parameters), and `genesis` the first members.
    ///
    /// # Errors
    /// A value out of bounds (exit code 2).
    pub fn agree(
        &self,
        manifest: Hash,
        sequences: u64,
        start: Option<Hash>,
        genesis: Vec<GenesisMember>,
    ) -> Result<RunConfig> {
        let mut config = self.configure(manifest, sequences, start, genesis)?;
        let (model, training) = (&self.model, &self.training);
        let sketches = steps_to_sketch(training, &config.verification) as usize * SKETCH_VALUES;
        let kept = model.trained_layout(training).total + model.carried(training) + sketches;
        config.verification.accumulator_zero = Hash(accumulator_zero_root(kept));
        Ok(config)
    }

    /// Does the same as [`Self::agree`], but leaves out `verification.accumulator_zero`.
    fn configure(
        &self,
        manifest: Hash,
        sequences: u64,
        start: Option<Hash>,
        mut genesis: Vec<GenesisMember>,
    ) -> Result<RunConfig> {
        genesis.sort();
        let tables = stored_tables(&self.model, &self.training);
        let (mut model, mut training) = tables.context("the settings cannot be written as TOML")?;
        let sketched = steps_to_sketch(&self.training, &self.shared.verification);
        training.extend((sketched > 0).then(|| (SKETCHED_STEPS.to_owned(), integer(sketched))));
        training.extend(self.end_tokens().map(|end| (END_TOKENS.to_owned(), integer(end))));
        training.extend(self.seed.map(|seed| (SEED_KEY.to_owned(), integer(seed))));
        if self.scale != ScaleConfig::default() {
            training.insert(SCALE.to_owned(), Value::try_from(self.scale)?);
        }
        if let Some(predecessor) = self.predecessor {
            training.insert(PREDECESSOR.to_owned(), Value::try_from(predecessor)?);
        }
        let founder = genesis.first().map(|founder| founder.id);
        self.stewards.store(&mut training, founder);
        model.extend(start.map(|root| (START_KEY.to_owned(), Value::String(root.to_string()))));
        let shared = self.shared.clone();
        let mut config = RunConfig {
            protocol: PROTOCOL,
            name: self.name.clone(),
            nonce: Hash(rand::random()).short(),
            data: DataConfig {
                manifest,
                sequences,
                // These numbers fit into 32 bits: the trainer's check allows at most 2^20 for `seq_len` and 65536 for
                // `batch_sequences`.
                seq_len: u32::try_from(self.training.seq_len).unwrap_or(u32::MAX),
                batch_sequences: u32::try_from(self.training.batch_sequences).unwrap_or(u32::MAX),
                tokenizer: self.tokenizer.name().to_owned(),
                mirrors: self.mirrors.clone(),
            },
            timing: shared.timing,
            membership: shared.membership,
            verification: shared.verification,
            rewards: shared.rewards,
            storage: shared.storage,
            model,
            training,
            genesis,
        };
        if self.is_private || self.is_open {
            config.invite_by_founders();
        }
        if self.is_open {
            config = config
                .with(&[(keys::OPEN.to_owned(), true.to_string())])
                .map_err(usage)?;
        }
        if !self.notice.is_empty() {
            config = config.with(&self.notice).map_err(usage)?;
        }
        if let Some(validated) = self.validated {
            config = validated.store(&config)?;
        }
        config.validate().map_err(usage)?;
        Ok(config)
    }
}

impl RunPlan {
    /// Describes the size of the model and the cost of training it in one line.
    pub fn size(&self) -> String {
        let model = &self.model;
        let groups = model
            .outline()
            .map(|outline| format!(" {}", crate::model::captured::describe(outline)));
        let params = self.param_count() as u64;
        let flops = model.flops_per_token_at(self.training.seq_len) as f64;
        format!(
            "The model has {} parameters. Training needs about {} of memory on a CPU, and {:.1} million operations per token.{}",
            thousands(params),
            Bytes(memory_of(model, &self.training)),
            flops / 1e6,
            groups.unwrap_or_default()
        )
    }

    /// Works out what cheating costs and earns in this run.
    pub fn economics(&self) -> Economics {
        Economics::of(&self.shared.verification, &self.shared.rewards, self.assumed)
    }

    /// Returns the [`audited_leaves`] of this run, if it has so many `verdict_rounds`.
    pub(crate) fn leaves_with(&self, verdict_rounds: u64) -> Result<Option<usize>> {
        audited_leaves(&self.model, &self.training, verdict_rounds)
    }

    /// Returns the most batches that a member gets in a round.
    fn largest_quota(&self) -> u64 {
        self.shared.membership.largest_quota(&self.scale)
    }

    /// Checks that cheating does not pay (rule R28 in `coordinatorless/README.md`). Returns the result as a sentence
    /// for the user, with a warning if it has a loophole.
    ///
    /// # Errors
    /// Cheating pays, and `allow_unsafe` is not set (exit code 2).
    pub fn check_economics(&self, allow_unsafe: bool) -> Result<String> {
        if self.validated.is_some() {
            return Ok(AUDITS_OF_VALIDATORS.to_owned());
        }
        let economics = self.economics();
        match economics.objection() {
            None => {
                let loophole = economics.loophole(self.largest_quota());
                let warning = loophole.map(|one| format!("\nWarning: some cheating pays in this run: {one}."));
                Ok(AMONG_TRUSTED.to_owned() + &warning.unwrap_or_default())
            }
            Some(objection) if allow_unsafe => Ok(format!("Cheating pays in this run: {objection}.")),
            Some(objection) => Err(usage(format!(
                "cheating would pay in this run: {objection}. To prevent it, {}. If you trust everybody who will join, add --unsafe-economics",
                economics.remedy()
            ))),
        }
    }

    /// Checks that `config` has the name, the model and the training settings of this plan. Settings that the run file
    /// leaves to Murmur may differ, because another version may have chosen them.
    ///
    /// # Errors
    /// The name, the model or the training differs (exit code 2).
    pub fn must_fit(&self, config: &RunConfig) -> Result<()> {
        let (model, training) = planned_trainer_of(config)?;
        let founder = config.genesis.first().map(|founder| founder.id);
        // Another version may estimate the costs of the same graph differently.
        let is_same_model = match (&self.graph, model.outline()) {
            (Some(own), Some(stored)) => {
                // Another version of transformers may give another graph. So did the releases up to protocol 16 for some
                // modules, and those up to 18 for the models of transformers.
                let same_since = if own.config().is_some() { 19 } else { 17 };
                let may_differ = own.is_published() || config.protocol < same_since;
                captured::is_same(own.outline(), stored, may_differ)
            }
            _ => self.model == model,
        };
        let of_training = differing("training.", &self.training, &training)?;
        let of_scale = differing("training.scale.", &self.scale, &config.to_typed().scale)?;
        let same = [
            ("name", self.name == config.name),
            ("seed", self.seed == seed_of(config)),
            ("[model]", is_same_model),
            ("choice of stewards", self.stewards.fit(&config.training, founder)),
            (
                "self_repair",
                self.stewards.fit_repair(config.to_typed().steering.self_repair),
            ),
            (
                "choice of validators",
                self.validated.is_none_or(|wish| wish.fits(config)),
            ),
            ("[data]", self.further.fits(config)),
            ("[training]", of_training.iter().all(|key| self.is_tuned(key))),
            ("[training.scale]", !of_scale.iter().any(|key| self.choices.names(key))),
            (
                "training.end_tokens",
                self.end.is_none_or(|end| end == config.end_tokens()),
            ),
        ];
        self.must_admit_alike(config)?;
        match same.iter().find(|(_, same)| !same) {
            Some((what, _)) => Err(usage(format!(
                "its {what} differs from the run file; choose another --dir, or use the run file from which it was created"
            ))),
            None => Ok(()),
        }
    }
}

/// Returns how many leaves audits check of each accumulator (what a member has learned but not sent yet), in a run created
/// with this protocol. `None` stands for all.
///
/// # Errors
/// See [`codec_of`].
pub(crate) fn audited_leaves(
    model: &Architecture,
    training: &TrainingConfig,
    verdict_rounds: u64,
) -> Result<Option<usize>> {
    let has_leaves = matches!(codec_of(model, training)?, AnyCodec::Sparse(codec) if codec.chunk() == ACCUMULATOR_LEAF);
    let params = model.trained_layout(training).total;
    Ok(sample_size(verdict_rounds, params.div_ceil(ACCUMULATOR_LEAF) as u64).filter(|_| has_leaves))
}

/// Returns for how many steps the members of a new run store sketches: all, if the run has audits and the sparse codec.
/// With other codecs, an accumulator is all zeros and need not be sent, so sketches cannot travel with it.
fn steps_to_sketch(training: &TrainingConfig, verification: &VerificationConfig) -> u64 {
    match verification.audit_permille > 0 && training.compression.codec().is_sparse() {
        true => u64::from(training.max_inner_steps).min(MAX_STEPS),
        false => 0,
    }
}

/// Returns the codec, which compresses a run's contributions (members' updates).
///
/// # Errors
/// The codec refuses the settings (exit code 2).
pub fn codec_of(model: &Architecture, training: &TrainingConfig) -> Result<AnyCodec> {
    AnyCodec::new(model.trained_layout(training).total, &training.compression).map_err(|error| {
        usage(format!(
            "[training.compression]: {error}; leave it out for the defaults"
        ))
    })
}

fn integer(value: u64) -> Value {
    Value::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

fn text_of(text: &[String], folder: &Path) -> Text {
    match text {
        [demo] if demo == DEMO => Text::Demo,
        paths => Text::Paths(paths.iter().map(|path| path_in(folder, path)).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trainer_config::{start_root, trainer_of};
    use observer::output::exit_code;

    pub(super) fn parse(text: &str, sets: &[&str]) -> Result<RunPlan> {
        let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
        RunPlan::parse(text, &sets, Path::new("/runs"))
    }

    pub(super) fn refused(text: &str, sets: &[&str]) -> String {
        let error = parse(text, sets).unwrap_err();
        assert_eq!(exit_code(&error), 2, "{error:#}");
        format!("{error:#}")
    }

    #[test]
    fn an_empty_file_is_the_demos_run() {
        let plan = parse("", &[]).unwrap();
        assert_eq!((plan.text, plan.tokenizer), (Text::Demo, Vocabulary::bytes()));
        assert_eq!(plan.model, Architecture::Decoder(trainer::config::ModelConfig::demo()));
    }

    #[test]
    fn values_follow_from_others_unless_they_are_given() {
        let plan = parse("[timing]\ntrain_secs = 8.0\n[training]\nmax_inner_steps = 20", &[]).unwrap();
        assert_eq!(plan.shared.timing.collect_secs, 10.0);
        assert_eq!(plan.shared.membership.max_quota, 20);
        let plan = parse(
            "[timing]\ntrain_secs = 8",
            &["timing.collect_secs=9.5", "membership.max_quota=5"],
        )
        .unwrap();
        assert_eq!(
            (plan.shared.timing.collect_secs, plan.shared.membership.max_quota),
            (9.5, 5)
        );
        let gpt2 = parse("tokenizer = \"gpt2\"", &[]).unwrap();
        assert_eq!(gpt2.model.vocab_size(), 50_257);
    }

    #[test]
    fn a_bad_value_gets_one_message_with_value_bound_and_fix() {
        for (text, sets, words) in [
            (
                "",
                &["training.optimizer.lr=7"][..],
                &["training.optimizer.lr", "7", "at most 1"][..],
            ),
            ("", &["training.optimizer.lr=abc"], &["lr", "abc", "expected a number"]),
            ("", &["trainign.lr=1"], &["trainign", "expected one of", "training"]),
            ("", &["training"], &["--set training", "key=value"]),
            ("", &["name.x=1", "name.y=2", "name=[3]"], &["name", "string"]),
            ("model = \"huge\"", &[], &["huge", "demo", "135m", "8b"]),
            (
                "[model]\nvocab_size = 100",
                &[],
                &["vocab_size = 100", "at least 256", "leave it out"],
            ),
            ("tokenizer = \"words\"", &[], &["words", "bytes", "gpt2"]),
            ("text = []", &[], &["text", "demo"]),
            ("", &["timing.train_secs=-1"], &["timing.train_secs", "-1"]),
            ("", &["membership.max_quota=99999"], &["max_quota", "max_inner_steps"]),
            ("", &["membership.round_batches=0"], &["round_batches = 0", "1 to 2^32"]),
            ("", &["held_out_permille=0"], &["held_out_permille = 0", "1 to 500"]),
            ("name = [", &[], &["TOML"]),
        ] {
            let message = refused(text, sets);
            assert!(
                words.iter().all(|word| message.contains(word)),
                "{words:?} in: {message}"
            );
        }
    }

    #[test]
    fn the_runs_that_ship_do_not_pay_cheats() {
        let demo = include_str!("../runs/demo.toml");
        // `murmur demo --cheat` also runs with this setting.
        let caught = ["verification.audit_permille=400"];
        for (text, sets) in [
            ("", &[][..]),
            (demo, &[]),
            (demo, &caught),
            (include_str!("../runs/small.toml"), &[]),
        ] {
            let plan = parse(text, sets).unwrap();
            assert_eq!(plan.check_economics(false).unwrap(), AMONG_TRUSTED);
            let numbers = plan.economics().to_string();
            assert!(numbers.contains("is caught within"), "{numbers}");
        }
    }

    #[test]
    fn loopholes_are_closed_by_default_and_give_a_warning_otherwise() {
        let long = ["training.max_inner_steps=200", "membership.round_batches=2000"];
        let said = |more: &[&str]| {
            let plan = parse("", &[&long[..], more].concat()).unwrap();
            (plan.shared.rewards.vesting_rounds, plan.check_economics(false).unwrap())
        };
        // `200 / 0.064493 = 3101.1`
        let (vesting, warning) = said(&[]);
        assert!(vesting == 3102 && !warning.contains("mostly sleep"), "{warning}");
        assert_eq!(said(&["membership.round_batches=60"]).0, 1500);
        // The second file would be refused with a longer wait, because of wrong audits.
        for set in ["rewards.vesting_rounds=1500", "economics.false_positives=0.001"] {
            let (vesting, warning) = said(&[set]);
            assert!(
                vesting == 1500 && warning.contains("mostly sleep"),
                "{vesting}: {warning}"
            );
            assert_eq!(warning.contains("vesting_rounds = 3102"), set.starts_with("rewards"));
        }
        let short = |set| said(&["membership.round_batches=60", set]).1;
        assert_eq!(short("training.precision=fp32"), AMONG_TRUSTED);
        assert_eq!(short("training.precision=bf16"), AMONG_TRUSTED);
    }

    #[test]
    fn a_run_that_pays_cheats_is_refused_with_the_numbers_unless_that_is_wanted() {
        let plan = parse("", &["rewards.vesting_rounds=32"]).unwrap();
        let error = plan.check_economics(false).unwrap_err();
        assert_eq!(exit_code(&error), 2);
        let message = error.to_string();
        for words in [
            "hides its data from auditors",
            "keeps 37.5% of what it claims",
            "honest work earns 20.0%",
            "set verification.audit_permille = 180, or rewards.vesting_rounds = 43.",
            "--unsafe-economics",
        ] {
            assert!(message.contains(words), "{words:?} in: {message}");
        }
        assert!(plan.check_economics(true).unwrap().starts_with("Cheating pays"));
        let trusting = parse("", &["rewards.vesting_rounds=32", "economics.cost_share=0.02"]).unwrap();
        assert!(trusting.check_economics(false).is_ok(), "with cheap work, honesty pays");
        assert!(refused("", &["economics.cost_share=1.5"]).contains("economics.cost_share = 1.5: 0 to 0.99"));
        let unchecked = parse("", &["verification.audit_permille=0"]).unwrap();
        assert!(
            unchecked
                .check_economics(false)
                .unwrap_err()
                .to_string()
                .contains("no work is audited")
        );
    }

    #[test]
    fn what_was_agreed_reads_back_as_the_same_trainer() {
        let plan = parse("", &[]).unwrap();
        let member = GenesisMember {
            id: Default::default(),
            vrf_key: Hash::default(),
            signer: Default::default(),
            weight: 1,
            payout_address: String::new(),
        };
        let config = plan
            .agree(Hash::of(b"m"), 10, Some(Hash::of(b"start")), vec![member])
            .unwrap();
        let bytes = config.to_canonical_toml();
        let again = RunConfig::from_agreed(bytes.as_bytes(), Some(config.id())).unwrap();
        assert_eq!(trainer_of(&again).unwrap(), (plan.model.clone(), plan.training));
        assert_eq!(start_root(&again).unwrap(), Some(Hash::of(b"start")));
    }
}
