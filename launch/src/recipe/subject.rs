//! The model, the tokenizer and the text of a recipe: all that has to be read from files or servers.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use datasets::{Manifest, Vocabulary};
use observer::folders::cache_home;
use observer::output::{count, describe, usage};
use toml::Table;
use trainer::checkpoint::sample::WeightSample;
use trainer::config::{Family, ModelConfig};

use super::wish::Wish;
use crate::forecast::rounds::fewest_rounds;
use crate::forecast::text::{is_remote, manifest_in, survey};
use crate::run_file::{Choices, LARGE_MODEL, RunPlan, Text, vocabulary};

/// The context of a large model on GPUs, that of other runs, and the shortest.
const CONTEXTS: [usize; 3] = [2048, 256, 128];
/// Conversations get at most this context.
const LONGEST_CONTEXT: usize = 8192;
/// A text must fill this many sequences, so that one of them is held out.
const FEWEST_SEQUENCES: u64 = 16;
/// Tensor cores multiply fastest if the sides of a matrix are multiples of this.
const PADDING: usize = 128;
const AS_ASKED: &str = "As you asked.";

#[derive(Clone)]
pub struct Subject {
    /// The run of a file that names only text, tokenizer and model. Its choices are that file.
    pub plan: RunPlan,
    pub text_tokens: Option<u64>,
    /// The context, if the model or the text decides it, with the reason.
    pub fixed_context: Option<(usize, &'static str)>,
    pub warning: Option<String>,
}

impl Subject {
    /// # Errors
    /// The model or the text cannot be read, or the text is too short (exit code 2).
    pub fn open(wish: &Wish) -> Result<Self> {
        let is_demo = wish.text == ["demo"];
        let text = wish
            .text
            .iter()
            .map(|path| if is_demo { Ok(path.clone()) } else { place(path) });
        let text = text.collect::<Result<Vec<_>>>()?;
        let prepared = manifest_in(&Vec::from_iter(text.iter().map(PathBuf::from)));
        let mut file = Choices::default();
        let why = "The ticket may be posted: strangers are tested and audited before they vote.";
        file.add("open", &wish.is_open.then_some(true), why);
        file.add("text", &text, AS_ASKED);
        file.add("column", &wish.column, AS_ASKED);
        choose_model(wish, prepared.as_ref(), &mut file)?;
        let mut sets = Vec::from_iter(wish.lora.then(|| "training.lora={}".to_owned()));
        if !trainer::checkpoint::is_captured(Path::new(&wish.model)) {
            // The default may exceed the model's context.
            sets.push("training.seq_len=2".to_owned());
        }
        let mut plan = RunPlan::parse(&file.to_string(), &sets, Path::new("."))?;
        plan.choices = file;
        if let Some(from) = &plan.from {
            // Without the weights, the learning rate would be a guess.
            WeightSample::read(from).map_err(|error| usage(format!("--model: {error}")))?;
        }
        let captured = plan
            .graph()
            .map(|graph| (graph.outline().seq_len, "The model was captured with this context."));
        let fixed_context = prepared
            .map(|text| (text.seq_len, "The text was prepared with this context."))
            .or(captured);
        let mut subject = Self {
            plan,
            text_tokens: None,
            fixed_context,
            warning: None,
        };
        subject.read_text()?;
        if let Some(tokens) = subject.text_tokens {
            let size = format!("About {}.", count(tokens, "token"));
            subject.plan.choices.add("text", &text, size);
        }
        Ok(subject)
    }

    /// Finds the size of the text, and the context that its conversations need.
    fn read_text(&mut self) -> Result<()> {
        let sources = match &self.plan.text {
            Text::Demo => datasets::demo::iambic(&cache_home())?,
            Text::Paths(paths) => paths.clone(),
        };
        let (mut options, longest) = (self.plan.prepare_options(), self.longest_context());
        if is_remote(&sources) && matches!(self.plan.tokenizer.chat_template(), Ok(Some(_))) {
            let why = "The text is not downloaded yet. If it has longer conversations, they are left out.";
            self.fixed_context.get_or_insert((CONTEXTS[0].min(longest), why));
        }
        options.seq_len = self
            .fixed_context
            .map_or(CONTEXTS[2].min(longest), |(context, _)| context);
        let mut found = match survey(&sources, &options) {
            Ok(Some(found)) => found,
            Err(error) if !is_remote(&sources) => return Err(error),
            unknown => {
                let why = unknown
                    .err()
                    .map(|error| format!(" ({})", describe(&error)))
                    .unwrap_or_default();
                self.warning = Some(format!(
                    "The size of the text is unknown{why}. Check its name, and that it has at least a quarter of the run's tokens."
                ));
                return Ok(());
            }
        };
        found.conversations.sort_unstable();
        let most = found.conversations.get(found.conversations.len() * 99 / 100);
        if let Some(&tokens) = most.filter(|_| self.fixed_context.is_none()) {
            let for_text = usize::from(found.has_plain_text) * CONTEXTS[0] / 2;
            options.seq_len = tokens.next_multiple_of(CONTEXTS[2]).max(for_text).min(longest);
            let why = match tokens <= longest {
                true => "99% of the first conversations fit; longer ones are left out.",
                false => "The longest context for this model; longer conversations are left out.",
            };
            self.fixed_context = Some((options.seq_len, why));
            found = survey(&sources, &options)?.unwrap_or(found);
        }
        let least = FEWEST_SEQUENCES * options.seq_len as u64;
        if found.tokens < least {
            return Err(usage(format!(
                "--text: it gives {} in sequences of {}, and a run needs at least {least}; add more text",
                count(found.tokens, "token"),
                options.seq_len
            )));
        }
        self.text_tokens = Some(found.tokens);
        Ok(())
    }

    fn longest_context(&self) -> usize {
        self.plan
            .from
            .as_ref()
            .map_or(LONGEST_CONTEXT, |_| self.plan.model.max_seq_len.min(LONGEST_CONTEXT))
    }

    /// Returns the context and its reason. A member with few tokens gets a shorter one, so that its rounds still have
    /// fifteen steps.
    pub fn context(&self, is_large_run: bool, member_tokens: u64) -> (usize, &'static str) {
        let [long, usual, shortest] = CONTEXTS;
        let step = (member_tokens / fewest_rounds(&self.plan) / 15).max(shortest as u64);
        let free = (1 << step.ilog2()).min(if is_large_run { long } else { usual });
        let why = "The context, as long as the cards and the run's length allow.";
        self.fixed_context.unwrap_or((self.longest_context().min(free), why))
    }
}

/// Adds the model and the tokenizer to a run file.
fn choose_model(wish: &Wish, prepared: Option<&Manifest>, file: &mut Choices) -> Result<()> {
    let is_built_in = |name: &str| Vocabulary::named(name).is_some();
    let tokenizer = wish.tokenizer.as_ref().map(|name| {
        if is_built_in(name) {
            Ok(name.clone())
        } else {
            place(name)
        }
    });
    let mut tokenizer = tokenizer.transpose()?;
    match ModelConfig::preset(&wish.model.to_lowercase()) {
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
    Ok(())
}

/// Returns the table `[model]` with a preset's sizes, QK-norm and a padded vocabulary. It leaves out the preset's
/// context and wavelengths, which suit only the published model.
fn shape(preset: &ModelConfig, tokens: usize) -> Result<Table> {
    let mut table = Table::try_from(ModelConfig {
        family: if preset.family.has_rope() {
            Family::Qwen3
        } else {
            preset.family
        },
        vocab_size: tokens.next_multiple_of(PADDING),
        ..preset.clone()
    })?;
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
