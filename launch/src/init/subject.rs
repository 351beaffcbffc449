//! The model, the tokenizer and the text of a recipe: all that has to be read from files or servers.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use datasets::{Manifest, PrepareOptions, Vocabulary};
use observer::folders::cache_home;
use observer::output::{count, usage};
use toml::Table;
use tracing::subscriber::{NoSubscriber, with_default};
use trainer::architecture::Architecture;
use trainer::checkpoint::is_captured;
use trainer::checkpoint::sample::WeightSample;
use trainer::config::{LoraConfig, ModelConfig};

use super::size::must_fit_somewhere;
use super::text::{SHORTEST_CONTEXT, TextFacts};
use super::wish::{Length, Wish};
use crate::forecast::card::HOME_MEMORY;
use crate::forecast::rounds::{TUNING_ROUNDS, fewest_rounds};
use crate::forecast::sizes::with_qk_norm;
use crate::forecast::text::{MOST_EPOCHS, manifest_in};
use crate::model::capturing::{self, Shape};
use crate::model::hub;
use crate::run_file::{Choices, LARGE_MODEL, RunPlan, vocabulary};

/// Fine-tuning reads its text this many times.
pub const TUNING_EPOCHS: u64 = 2;
/// The context of a large model on GPUs, and that of other runs.
const CONTEXTS: [usize; 2] = [2048, 256];
/// Conversations get at most this context.
const LONGEST_CONTEXT: usize = 8192;
/// The most tokens that a captured model computes at once, on a GPU and on a CPU. It holds all their logits.
const CAPTURED_TOKENS: [usize; 2] = [1024, 256];
/// Tensor cores multiply fastest if the sides of a matrix are multiples of this.
const PADDING: usize = 128;
/// Stands in until the context is chosen, since the default may exceed the model's.
const ANY_CONTEXT: &str = "training.seq_len=2";
const AS_ASKED: &str = "As you asked.";
const FREE_CONTEXT: &str = "The context, as long as the cards and the run's length allow.";

#[derive(Clone)]
pub struct Subject {
    /// The run of a file that names only text, tokenizer and model. Its choices are that file.
    pub plan: RunPlan,
    pub text: TextFacts,
}

impl Subject {
    /// Opens the model, and reads about `most` bytes of the text. The text is listed first, and a model that is not built in
    /// is captured last, so that most mistakes show before the slow steps.
    ///
    /// # Errors
    /// The model or the text cannot be read, or the text is too short (exit code 2).
    pub fn open(wish: &Wish, most: u64) -> Result<Self> {
        let is_demo = wish.text == ["demo"];
        let named = wish
            .text
            .iter()
            .map(|path| if is_demo { Ok(path.clone()) } else { place(path) });
        let named = named.collect::<Result<Vec<_>>>()?;
        let sources = match is_demo {
            true => datasets::demo::iambic(&cache_home())?,
            false => named.iter().map(PathBuf::from).collect(),
        };
        let mut file = Choices::default();
        file.add("name", &name_of(wish), "After the model and the text; members see it.");
        choose_kind(wish, &mut file);
        file.add("text", &named, AS_ASKED);
        file.add("column", &wish.column, AS_ASKED);
        file.add("label", &wish.label, AS_ASKED);
        let is_preset = choose_model(wish, manifest_in(&sources).as_ref(), &mut file)?;
        let mut text = TextFacts::list(sources)?;
        if let (Some(why), Length::Usual, false) = (&text.unread, wish.length, is_preset) {
            return Err(usage(format!("--text: {why}")));
        }
        let admit = |model: &ModelConfig| must_fit_somewhere(model, wish.lora, wish.expected.cards.as_ref());
        let folder = (!is_preset).then(|| {
            hub::fetched(
                wish.model.as_ref(),
                hub::is_model_file,
                "--model",
                wish.trusts_code,
                &admit,
            )
        });
        let mut sets = Vec::from_iter(wish.lora.then(|| "training.lora={}".to_owned()));
        let mut plan = match folder.transpose()? {
            Some(source) if capturing::is_needed(&source, wish.lora) => {
                let shape = capture(wish, &source, &mut text, most)?;
                sets.push(format!("training.seq_len={}", shape.seq_len));
                sets.push(format!("training.micro_batch={}", shape.micro_batch));
                sets.push(format!("training.batch_sequences={}", shape.micro_batch));
                RunPlan::parse(&file.to_string(), &sets, Path::new("."))?
            }
            folder => {
                sets.extend((!folder.as_deref().is_some_and(is_captured)).then(|| ANY_CONTEXT.to_owned()));
                let mut plan = RunPlan::parse(&file.to_string(), &sets, Path::new("."))?;
                if let Some(context) = extended_context(&plan, &text, most)
                    && let Architecture::Decoder(model) = &mut plan.model
                {
                    let why = "Longer than the model has learned so far, so that the conversations fit.";
                    file.add("model.max_seq_len", &context, why);
                    model.max_seq_len = context;
                }
                // Without the weights, the learning rate would be a guess.
                let sample = folder.as_deref().map(WeightSample::read).transpose();
                sample.map_err(|error| usage(format!("--model: {error}")))?;
                let captured = plan.graph().map(|graph| graph.outline().seq_len);
                text.context = text
                    .context
                    .or(captured.map(|context| (context, "The model was captured with this context.")));
                let seq_len = captured.unwrap_or(longest_context(&plan));
                text.survey(
                    &PrepareOptions {
                        seq_len,
                        ..plan.prepare_options()
                    },
                    most,
                )?;
                plan
            }
        };
        plan.choices = file;
        Ok(Self { plan, text })
    }

    /// Returns a subject that is good only for forecasts: a new model, and the size of a text. Reads neither text nor tokenizer.
    pub fn unread(model: &ModelConfig, wish: &Wish, text: &TextFacts) -> Result<Self> {
        let mut file = Choices::default();
        choose_kind(wish, &mut file);
        for (key, value) in shape(model, model.vocab_size)? {
            file.add(&format!("model.{key}"), &value, AS_ASKED);
        }
        // The file's vocabulary is larger than its tokenizer, which would give a warning.
        let mut plan = with_default(NoSubscriber::new(), || {
            RunPlan::parse(&file.to_string(), &[ANY_CONTEXT.to_owned()], Path::new("."))
        })?;
        plan.choices = file;
        Ok(Self {
            plan,
            text: text.outline(),
        })
    }

    /// Prepares the text for a plan; see [`TextFacts::prepare`].
    pub fn prepare(&mut self, plan: &RunPlan) -> Result<bool> {
        let why = self.text.context.map_or(FREE_CONTEXT, |(_, why)| why);
        let misses_many = self
            .text
            .prepare(&plan.prepare_options(), (plan.training.seq_len, why))?;
        self.text.choose_files(plan, &mut self.plan.choices)?;
        let chosen = self.plan.choices.chosen().find(|(key, ..)| *key == "text");
        if let Some((named, tokens)) = chosen.map(|(_, named, _)| named.clone()).zip(self.text.tokens) {
            let about = if self.text.is_exact { "It has" } else { "About" };
            self.plan
                .choices
                .add("text", &named, format!("{about} {}.", count(tokens, "token")));
        }
        Ok(misses_many)
    }

    /// Returns the tokens of the longest run that the text allows, if its size is known.
    pub fn most_tokens(&self) -> Option<u64> {
        self.text.tokens.map(|text| text.saturating_mul(MOST_EPOCHS))
    }

    /// Returns the context and its reason.
    pub fn context(&self, is_large_run: bool, member_tokens: u64) -> (usize, &'static str) {
        let free = free_context(is_large_run, member_tokens / fewest_rounds(&self.plan));
        self.text
            .context
            .unwrap_or((longest_context(&self.plan).min(free), FREE_CONTEXT))
    }
}

/// Returns the context to which a trained model of bytes must grow to hold the conversations of `text`. Pretraining gives such
/// a model a context of about fifty words.
fn extended_context(plan: &RunPlan, text: &TextFacts, most: u64) -> Option<usize> {
    let can_grow = plan.from.is_some() && plan.model.decoder().is_ok_and(|model| model.family.has_rope());
    if !can_grow || plan.tokenizer != Vocabulary::bytes() {
        return None;
    }
    let options = PrepareOptions {
        seq_len: CONTEXTS[0],
        ..plan.prepare_options()
    };
    let mut text = text.clone();
    // The survey with the final context reports any error.
    text.survey(&options, most).ok()?;
    let (context, _) = text.context?;
    (context > plan.model.context()).then_some(context)
}

fn longest_context(plan: &RunPlan) -> usize {
    let of_model = plan.from.as_ref().map(|_| plan.model.context());
    of_model.map_or(LONGEST_CONTEXT, |most| most.min(LONGEST_CONTEXT))
}

/// Returns the context for plain text. A member with few tokens in a round gets a shorter one, so that the round still has
/// fifteen steps.
fn free_context(is_large_run: bool, round_tokens: u64) -> usize {
    let step = (round_tokens / 15).max(SHORTEST_CONTEXT as u64);
    (1 << step.ilog2()).min(CONTEXTS[usize::from(!is_large_run)])
}

/// Surveys the text, and captures the model in `source` with the shape that suits it.
fn capture(wish: &Wish, source: &Path, text: &mut TextFacts, most: u64) -> Result<Shape> {
    let longest = capturing::longest_context(source).map_or(LONGEST_CONTEXT, |most| most.min(LONGEST_CONTEXT));
    let mut options = PrepareOptions {
        tokenizer: match &wish.tokenizer {
            Some(name) => vocabulary(name, Path::new("."), "--tokenizer")?,
            None => vocabulary(&source.to_string_lossy(), Path::new("."), "--model")?,
        },
        seq_len: longest,
        packing: crate::model::captured::packing(true),
        ..PrepareOptions::default()
    };
    options.reading.column.clone_from(&wish.column);
    options.reading.label = wish.label;
    text.survey(&options, most)?;
    let tokens = match wish.length {
        Length::Tokens(tokens) => tokens,
        _ => text.tokens.map_or(u64::MAX, |text| text.saturating_mul(TUNING_EPOCHS)),
    };
    let round_tokens = tokens / wish.expected.members as u64 / TUNING_ROUNDS;
    let files = hub::weights_in(source).unwrap_or_default();
    let bytes: u64 = files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    // A CPU holds about four times the bytes of a model in bf16.
    let is_for_gpus = wish
        .expected
        .cards
        .as_ref()
        .map_or(wish.has_gpu || 4 * bytes > HOME_MEMORY, |cards| {
            !cards.strongest().is_cpu()
        });
    let most_tokens = CAPTURED_TOKENS[usize::from(!is_for_gpus)];
    let (seq_len, _) = *text.context.get_or_insert((
        free_context(is_for_gpus, round_tokens).min(longest).min(most_tokens),
        FREE_CONTEXT,
    ));
    let at_once = (round_tokens / 15).min(most_tokens as u64) as usize;
    let shape = Shape {
        seq_len,
        micro_batch: (at_once / seq_len).max(1),
        lora: wish.lora.then(LoraConfig::default),
    };
    capturing::captured(source, shape, wish.trusts_code).map_err(|error| usage(format!("--model: {error}")))?;
    Ok(shape)
}

/// Returns a name such as `SmolLM2-135M on chats`.
fn name_of(wish: &Wish) -> String {
    let short = |place: &str, is_text: bool| {
        let on_hub = place
            .strip_prefix("hf://")
            .map(|rest| rest.trim_start_matches("datasets/"));
        let absolute = std::path::absolute(datasets::source::hub::name_of(place)).unwrap_or_default();
        let last = absolute.file_name().unwrap_or_default().to_string_lossy();
        let name = on_hub.and_then(|rest| rest.split('/').nth(1)).unwrap_or(&last);
        let name = name
            .split(|letter| letter == '@' || (is_text && letter == '.'))
            .find(|part| !part.is_empty());
        String::from_iter(
            name.unwrap_or_default()
                .trim_end_matches(".gguf")
                .chars()
                .filter(|letter| !letter.is_control())
                .take(30),
        )
    };
    let text = match &wish.text[..] {
        [demo] if demo == "demo" => "Shakespeare".to_owned(),
        all => all.first().map(|first| short(first, true)).unwrap_or_default(),
    };
    format!("{} on {text}", short(&wish.model, false))
}

/// Adds the settings that say who may join, and who decides.
fn choose_kind(wish: &Wish, file: &mut Choices) {
    if wish.expected.validators.is_some() {
        let why = "The founder is the first validator, and names the others once they have joined.";
        file.add("validators", &["self"], why);
        let why = "The ticket may be posted: strangers are tested and audited, and get no vote.";
        file.add("open", &wish.is_open, why);
    }
}

/// Adds the model and the tokenizer to a run file. Returns whether the model is a preset.
fn choose_model(wish: &Wish, prepared: Option<&Manifest>, file: &mut Choices) -> Result<bool> {
    let is_built_in = |name: &str| Vocabulary::named(name).is_some();
    let tokenizer = wish.tokenizer.as_ref().map(|name| {
        if is_built_in(name) {
            Ok(name.clone())
        } else {
            place(name)
        }
    });
    let mut tokenizer = tokenizer.transpose()?;
    let (named, folder) = (ModelConfig::preset(&wish.model.to_lowercase()), Path::new(&wish.model));
    let is_preset = named.is_some();
    match named {
        Some(_) if wish.names_model && (folder.join("config.json").exists() || is_captured(folder)) => {
            return Err(usage(format!(
                "--model {0}: this is both a preset with random weights, and a folder with a model. Write ./{0} for the folder, or run this command in another folder for the preset",
                wish.model
            )));
        }
        Some(_) if wish.lora => {
            return Err(usage(
                "--lora: adapters need a trained model, and a preset has random weights; give --model hf://ORG/NAME, or leave --lora out",
            ));
        }
        Some(preset) => {
            let usual = if preset.param_count() < LARGE_MODEL {
                "bytes"
            } else {
                "gpt2"
            };
            let name = prepared.map_or(usual, |text| &text.tokenizer);
            if tokenizer.is_none() && !is_built_in(name) {
                return Err(usage(
                    "--text: it was prepared with a tokenizer from a file; name that with --tokenizer",
                ));
            }
            let name = tokenizer.get_or_insert_with(|| name.to_owned());
            for (key, value) in shape(&preset, vocabulary(name, Path::new("."), "--tokenizer")?.size())? {
                let why = match key.as_str() {
                    "family" if preset.family.has_rope() => "Llama with QK-norm, which learns more from the same text.",
                    "vocab_size" => "The tokenizer's size, padded for fast products.",
                    _ => &format!("As in the preset {}.", wish.model.to_lowercase()),
                };
                file.add(&format!("model.{key}"), &value, why);
            }
        }
        None if wish.model.contains("://") || Path::new(&wish.model).exists() => {
            file.add("model.from", &place(&wish.model)?, "The run starts from these weights.");
        }
        None => {
            let presets: Vec<&str> = ModelConfig::presets().map(|(name, _)| name).collect();
            return Err(usage(format!(
                "--model {}: there is no such preset, file or folder. Write hf://ORG/NAME for a model on the Hub, or name a preset: {}",
                wish.model,
                presets.join(", ")
            )));
        }
    }
    let why = match tokenizer.as_deref() {
        _ if wish.tokenizer.is_some() => AS_ASKED,
        Some("bytes") => "A larger vocabulary would take most of a small model.",
        _ => "It suits English; --tokenizer names another.",
    };
    file.add("tokenizer", &tokenizer, why);
    Ok(is_preset)
}

/// Returns the table `[model]` with a preset's sizes, QK-norm and a padded vocabulary. It leaves out the preset's
/// context and wavelengths, which suit only the published model.
fn shape(preset: &ModelConfig, tokens: usize) -> Result<Table> {
    let mut table = Table::try_from(with_qk_norm(preset, tokens.next_multiple_of(PADDING)))?;
    table.retain(|key, _| !["max_seq_len", "rope_theta", "rope_scaling", "norm_eps"].contains(&key));
    Ok(table)
}

/// Makes a path absolute, since the run file may be saved anywhere. URLs stay as they are.
fn place(path: &str) -> Result<String> {
    if path.contains("://") {
        return Ok(path.to_owned());
    }
    let absolute = std::path::absolute(path).with_context(|| format!("cannot find {path}"))?;
    Ok(absolute.to_string_lossy().into_owned())
}
