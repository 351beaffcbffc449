//! Reads the tasks whose answers a model writes.

use std::path::Path;

use anyhow::Result;
use clap::Args;
use datasets::prepare::read_test_set;
use datasets::source::Tally;
use datasets::{Label, PrepareError, PrepareOptions, Reading};
use observer::output::{count, usage};
use observer::slots;

use super::gsm8k::{self, Prompting};
use super::sources::Source;
use crate::chat::{ChatArgs, Turn, has_learned_chat};
use crate::model::learned::with_end_tokens;
use crate::model::source::ModelArgs;
use crate::model::vocabulary::Vocabulary;
use crate::peer_files::{held_out_sample, vocabulary};
use crate::scoring::{BEYOND_LIMIT, GenerationTask, HELD_OUT_SEQUENCES, Questions, Scorer};

/// The most tokens in a file of conversations. All of them stay in memory.
const MAX_FILE_TOKENS: usize = 50_000_000;
pub const HEADING: &str = "For answers that the model writes";

#[derive(Debug, Default, Args)]
pub struct ScoringArgs {
    /// Compare each answer with the expected one by its whole text, by its last number, or as JSON [default: as fits each expected answer].
    #[arg(long, value_name = "NAME", value_parser = ["exact", "number", "json"], requires = "tasks", help_heading = HEADING)]
    pub scorer: Option<String>,
    /// Compare the first match of this regular expression, or of its group. An expected answer without a match counts as a whole.
    #[arg(long, value_name = "REGEX", requires = "tasks", conflicts_with = "scorer", help_heading = HEADING)]
    pub pattern: Option<String>,
    /// Cut an answer after this many tokens [default: about twice the longest expected answer; 256 for gsm8k].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1 << 20), requires = "tasks", help_heading = HEADING)]
    pub max_tokens: Option<u32>,
    /// Ask only the first N questions.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), requires = "tasks", help_heading = HEADING)]
    pub limit: Option<u32>,
}

impl ScoringArgs {
    pub fn is_given(&self) -> bool {
        self.scorer.is_some() || self.pattern.is_some() || self.max_tokens.is_some() || self.limit.is_some()
    }

    /// Returns the scorer that the options name.
    pub fn scorer(&self) -> Result<Option<Scorer>> {
        match &self.pattern {
            Some(pattern) => Scorer::pattern(pattern)
                .map(Some)
                .map_err(|error| usage(format!("--pattern: {error}"))),
            None => self.scorer.as_deref().map(str::parse).transpose().map_err(usage),
        }
    }
}

/// A model, and the way in which it is asked.
pub struct Asking<'a> {
    pub model: &'a ModelArgs,
    pub vocabulary: &'a Vocabulary,
    /// The most tokens that the model has learned to read.
    pub context: usize,
    pub chat: &'a ChatArgs,
    pub label: Option<Label>,
    /// Without one, the expected answers choose the scorer.
    pub scorer: Option<Scorer>,
    pub max_tokens: Option<usize>,
    /// The most questions.
    pub limit: usize,
}

pub enum OpenEnded {
    Scored(Box<GenerationTask>),
    /// Sequences with answers that no scorer fits, and the rows that they lack.
    Prose(Vec<Vec<u32>>, Tally),
}

impl Asking<'_> {
    /// # Errors
    /// The source cannot be read, or has no question to ask (exit code 2).
    pub fn read(&self, name: &str, source: &Source) -> Result<OpenEnded> {
        let ((mut sequences, rows, mut unread), vocabulary) = match source {
            Source::Choices(file) | Source::Conversations(file) => {
                let vocabulary = self.chat.for_conversations(self.vocabulary)?;
                (self.conversations(file, &vocabulary)?, vocabulary)
            }
            Source::HeldOut => (
                (self.held_out()?, 0, Tally::default()),
                self.vocabulary.required()?.for_conversations().clone(),
            ),
            Source::Gsm8k { test, train } => return self.gsm8k(test, train).map(Box::new).map(OpenEnded::Scored),
        };
        let turn = turn_for(self.scorer.as_ref(), &vocabulary);
        let turn = if has_learned_chat(self.vocabulary) {
            turn.without_opening()
        } else {
            turn
        };
        let mut questions = Questions::of(&sequences, &vocabulary, turn, self.context);
        if questions.all.is_empty() {
            return Err(usage(format!(
                "--tasks {name}: no conversation has an answer to ask for; `murmur eval` without --tasks measures the loss"
            )));
        }
        let Some(scorer) = self.scorer.clone().or_else(|| questions.scorer()) else {
            keep_first(self.limit, &mut sequences, &mut unread);
            return Ok(OpenEnded::Prose(sequences, unread));
        };
        for _ in questions.all.len() as u64 + questions.left_out.total()..rows {
            unread.add("rows without a conversation");
        }
        questions.left_out = questions.left_out.and(unread);
        let mut task = questions.into_task(scorer, self.context);
        if task.questions.is_empty() {
            return Err(usage(format!(
                "--tasks {name}: no expected answer can be compared {}; choose another --scorer",
                task.scorer.in_words()
            )));
        }
        keep_first(self.limit, &mut task.questions, &mut task.left_out);
        task.max_tokens = self.max_tokens.unwrap_or(task.max_tokens);
        Ok(OpenEnded::Scored(Box::new(task)))
    }

    /// Returns the sequences of a file, the number of rows that they hold, and the other rows.
    fn conversations(&self, file: &Path, vocabulary: &datasets::Vocabulary) -> Result<(Vec<Vec<u32>>, u64, Tally)> {
        let options = PrepareOptions {
            tokenizer: vocabulary.clone(),
            reading: Reading {
                label: self.label,
                ..Reading::default()
            },
            seq_len: self.context,
            ..PrepareOptions::default()
        };
        let (mut sequences, mut tokens) = (Vec::new(), 0);
        let read = read_test_set(&[file.to_owned()], &options, &mut |more: Vec<Vec<u32>>| {
            tokens += more.iter().map(Vec::len).sum::<usize>();
            sequences.extend(more);
            match tokens <= MAX_FILE_TOKENS {
                true => Ok(()),
                false => Err(usage(format!(
                    "--tasks: {} has more than {}; name a file with a part of it",
                    file.display(),
                    count(MAX_FILE_TOKENS as u64, "token")
                ))),
            }
        });
        let (rows, report) =
            read.map_err(|error| error.downcast::<PrepareError>().map_or_else(|other| other, usage))?;
        Ok((sequences, rows, report.skipped))
    }

    fn held_out(&self) -> Result<Vec<Vec<u32>>> {
        if self.chat.chat == Some(false) || self.chat.system.is_some() {
            return Err(usage(
                "--tasks held-out: a run keeps its conversations as tokens, so --chat=false and --system cannot change them; name a file",
            ));
        }
        held_out(self.model, self.vocabulary, HELD_OUT_SEQUENCES)
    }

    fn gsm8k(&self, test: &Path, train: &Path) -> Result<GenerationTask> {
        if self
            .scorer
            .as_ref()
            .is_some_and(|scorer| scorer.to_string() != gsm8k::NAME)
        {
            return Err(usage(
                "--tasks gsm8k: this benchmark has its own scorers; leave out --scorer and --pattern",
            ));
        }
        let chat = self.chat.chat_or(false, self.vocabulary)?;
        let how = Prompting {
            vocabulary: self.vocabulary,
            chat: chat.as_ref(),
            context: self.context,
            max_tokens: self.max_tokens.unwrap_or(gsm8k::MAX_TOKENS),
            limit: self.limit,
        };
        gsm8k::read(test, train, &how)
    }
}

fn keep_first<T>(limit: usize, all: &mut Vec<T>, left_out: &mut Tally) {
    (limit..all.len()).for_each(|_| left_out.add(BEYOND_LIMIT));
    all.truncate(limit);
}

/// Returns the turn of a vocabulary's template. The scorers of release 0.5.0 knew none.
pub fn turn_for(scorer: Option<&Scorer>, vocabulary: &datasets::Vocabulary) -> Turn {
    match scorer {
        Some(Scorer::First(_)) => Turn::default(),
        _ => Turn::of(vocabulary),
    }
}

/// Returns up to `count` held-out sequences of the peer's run, for a model with the vocabulary `of_model`.
///
/// # Errors
/// The arguments name no peer, or the run's tokens mean something else to the model of `--model` (exit code 2).
pub fn held_out(model: &ModelArgs, of_model: &Vocabulary, count: u64) -> Result<Vec<Vec<u32>>> {
    must_name_peer(model)?;
    let dir = slots::find(&model.dir)?;
    if let Some(path) = &model.model {
        let (of_run, of_model) = (vocabulary(&dir, &dir.run_config()?)?, of_model.required()?);
        // A model that has learned conversations is exported with their template.
        if !of_run.encodes_like(of_model) && !with_end_tokens(&dir, &of_run)?.encodes_like(of_model) {
            return Err(usage(format!(
                "{} has another tokenizer than the run in {}, so it cannot read that run's held-out text; name a text with --file",
                path.display(),
                dir.path().display()
            )));
        }
    }
    held_out_sample(&dir, count.max(1))
}

/// Checks that the arguments name the run whose held-out text is meant.
pub fn must_name_peer(model: &ModelArgs) -> Result<()> {
    if model.model.is_some() && model.dir.dir.is_none() {
        return Err(usage(
            "eval --model: give a TEXT, --file or --ids to read, or --dir with a peer's directory for the held-out text of its run",
        ));
    }
    Ok(())
}
