//! Measures the text for `murmur init`: first by a survey, and then by preparing it as the run will.

use std::path::PathBuf;

use anyhow::Result;
use coordinatorless::config::mix::MAIN;
use datasets::intake::{Cost, Demand, Intake, SMALL_BYTES};
use datasets::source::{Found, Tally, hub};
use datasets::{Part, PrepareError, PrepareOptions, SourceError, Survey};
use observer::output::{Bytes, count, usage};
use observer::peer_dir::OwnSettings;

use crate::forecast::text::{SURVEYED, is_remote, manifest_in};
use crate::prepared_ahead::Prepared;
use crate::run_file::{Choices, RunPlan, is_on_hub};

/// A text of up to so many bytes is prepared, and `murmur new` takes the result.
pub const PREPARED: u64 = SMALL_BYTES;
/// A run of at least so many tokens streams a large remote text.
const STREAMED_TOKENS: u64 = 500_000_000;
/// Contexts for conversations are multiples of this.
pub const SHORTEST_CONTEXT: usize = 128;
/// The least context for conversations that are mixed with other text.
const MIXED_CONTEXT: usize = 1024;
/// A text must fill this many sequences, so that one of them is held out.
const FEWEST_SEQUENCES: u64 = 16;
/// The run holds out this many sequences if it can.
const HELD_OUT: u64 = 200;
/// The kind under which the reader counts conversations that do not fit.
const TOO_LONG: &str = "conversations longer than seq_len";

#[derive(Clone, Default)]
pub struct TextFacts {
    sources: Vec<PathBuf>,
    /// The files, unless the text is a prepared folder or cannot be listed.
    found: Option<Found>,
    pub tokens: Option<u64>,
    /// The tokens that are read of a large remote text before round 1, and what that costs.
    first_tokens: Option<u64>,
    pub cost: Option<Cost>,
    /// The context, if the model or the text decides it, with the reason.
    pub context: Option<(usize, &'static str)>,
    /// The share that is held out of the prepared text.
    held_out_permille: Option<u32>,
    pub survey: Survey,
    /// The tally counts what the reader has left out: in the whole text if it has read all, or else in the sample.
    pub skipped: Tally,
    pub is_exact: bool,
    /// Why the size is unknown.
    pub unread: Option<String>,
}

impl TextFacts {
    /// Describes a text of which only the size and the context are known.
    pub fn of_size(tokens: Option<u64>, context: usize) -> Self {
        Self {
            tokens,
            context: Some((context, "The run has this context.")),
            ..Self::default()
        }
    }

    /// Returns the size and the context, without the files and the sample.
    pub fn outline(&self) -> Self {
        Self {
            tokens: self.tokens,
            context: self.context,
            ..Self::default()
        }
    }

    /// Lists the files of a text.
    ///
    /// # Errors
    /// Files on this machine cannot be listed (exit code 2).
    pub fn list(sources: Vec<PathBuf>) -> Result<Self> {
        let mut facts = Self::default();
        if let Some(manifest) = manifest_in(&sources) {
            (facts.tokens, facts.is_exact) = (Some(manifest.tokens(Part::Train)), true);
            facts.context = Some((manifest.seq_len, "The text was prepared with this context."));
        } else {
            match datasets::source::list(&sources) {
                Ok(found) => facts.found = Some(found),
                Err(error @ SourceError::NotText { .. }) => return Err(usage(error)),
                Err(error) if is_remote(&sources) => facts.unread = Some(error.to_string()),
                Err(error) => return Err(usage(error)),
            }
        }
        Ok(Self { sources, ..facts })
    }

    /// Reads about `most` bytes, and finds the size of the text and the context that its conversations need. The context of
    /// `options` is the longest that the model allows.
    ///
    /// # Errors
    /// The text cannot be used, or is too short (exit code 2).
    pub fn survey(&mut self, options: &PrepareOptions, most: u64) -> Result<()> {
        if let Some(found) = &self.found {
            match Survey::of(&found.files, options, most) {
                Ok(Some(survey)) => self.take(survey, options.seq_len),
                Ok(None) => self.unread = Some("it is a pipe, or its server names no size".to_owned()),
                Err(PrepareError::Source(error @ SourceError::Remote { .. })) => self.unread = Some(error.to_string()),
                Err(error) => return Err(usage(format!("the text cannot be used: {error}"))),
            }
        }
        let context = self
            .context
            .map_or(SHORTEST_CONTEXT.min(options.seq_len), |(context, _)| context);
        let least = FEWEST_SEQUENCES * context as u64;
        let Some(tokens) = self.tokens.filter(|tokens| *tokens < least) else {
            return Ok(());
        };
        let skipped = (!self.skipped.is_empty()).then(|| format!(" (left out: {})", self.skipped));
        Err(usage(format!(
            "--text: it gives {} in sequences of {context}{}, and a run needs at least {least}; add more text",
            count(tokens, "token"),
            skipped.unwrap_or_default()
        )))
    }

    fn take(&mut self, survey: Survey, longest: usize) {
        self.context = self.context.or_else(|| context_for(&survey, longest));
        self.tokens = Some(survey.tokens(self.context.map_or(longest, |(context, _)| context)));
        let of_files = self.found.as_ref().map(|found| found.skipped.clone());
        self.skipped = of_files.unwrap_or_default().and(survey.skipped.clone());
        self.survey = survey;
    }

    pub fn held_out_permille(&self, context: usize) -> Option<u32> {
        let wanted = |tokens: u64| (1000 * HELD_OUT * context as u64).div_ceil(tokens.max(1)).clamp(1, 50) as u32;
        self.held_out_permille.or(self.first_tokens.or(self.tokens).map(wanted))
    }

    /// Writes the commits of a large remote text into the run `file`, and streams the text if the plan needs much of it.
    pub fn choose_files(&mut self, plan: &RunPlan, file: &mut Choices) -> Result<()> {
        if self.is_exact && is_on_hub(&self.sources) {
            tracing::info!("the text is small enough to be shuffled as a whole, so it needs no streaming");
        }
        let is_open = is_remote(&self.sources) && self.tokens.is_some() && !self.is_exact;
        let Some(found) = self.found.as_ref().filter(|_| is_open) else {
            return Ok(());
        };
        let choose = |streams| {
            let mut plan = plan.clone();
            plan.streams = streams;
            let demand = Demand {
                tokens: plan.planned_tokens(),
                ..plan.demand(MAIN, &OwnSettings::default())
            };
            Intake::choose(found.clone(), Some(&self.survey), &plan.prepare_options(), demand)
        };
        let mut intake = choose(false)?;
        // A short run would see too few blocks of a text without a shuffle.
        if intake.cost.download.max(intake.cost.kept) > SMALL_BYTES && plan.planned_tokens() >= Some(STREAMED_TOKENS) {
            match choose(true) {
                Ok(streamed) => {
                    intake = streamed;
                    file.add(
                        "stream",
                        &true,
                        "Members fetch the text from its source, and training begins early.",
                    );
                    file.add(
                        "stream_block_bytes",
                        &intake.block_download,
                        "A member fetches about so much for each block. Only `plan` uses this.",
                    );
                }
                Err(error) => tracing::warn!("the text is not streamed, so the founder has to serve it: {error}"),
            }
        }
        file.add(
            "text",
            &hub::at_commits(&self.sources, &found.files),
            "At its present commit.",
        );
        (self.first_tokens, self.cost) = (intake.tokens, intake.tokens.map(|_| intake.cost));
        Ok(())
    }

    /// Prepares a text that is not too large, which fixes its size and its `context`. Returns whether the survey has missed
    /// many conversations that are too long.
    ///
    /// # Errors
    /// The text cannot be used (exit code 2).
    pub fn prepare(&mut self, options: &PrepareOptions, context: (usize, &'static str)) -> Result<bool> {
        let Some(found) = self.found.as_ref().filter(|_| self.tokens.is_some()) else {
            return Ok(false);
        };
        let bytes = found
            .files
            .iter()
            .map(|file| file.bytes.unwrap_or(u64::MAX))
            .fold(0, u64::saturating_add);
        if bytes > PREPARED {
            return Ok(false);
        } else if bytes > SURVEYED {
            tracing::info!(
                "reading all of the text ({}); `murmur new` will take the result",
                Bytes(bytes)
            );
        }
        let Some(Prepared { manifest, report, .. }) = Prepared::make(&self.sources, &found.files, options)? else {
            return Ok(false);
        };
        let too_long = report.skipped.0.get(TOO_LONG).copied().unwrap_or(0);
        (self.tokens, self.context) = (Some(manifest.tokens(Part::Train)), Some(context));
        (self.held_out_permille, self.skipped, self.is_exact) = (Some(options.held_out_permille), report.skipped, true);
        Ok(!self.survey.is_whole && 50 * too_long > manifest.documents)
    }
}

/// Returns the context that holds 99% of the conversations, or the longest below it that leaves enough sequences.
fn context_for(survey: &Survey, longest: usize) -> Option<(usize, &'static str)> {
    let least = if survey.has_plain_text() { MIXED_CONTEXT } else { 0 };
    let fitted = |tokens: usize| tokens.next_multiple_of(SHORTEST_CONTEXT).max(least).min(longest);
    let mut contexts = Vec::from_iter(survey.conversations().map(fitted));
    contexts.sort_unstable();
    contexts.truncate(contexts.len() * 99 / 100 + 1);
    contexts.dedup();
    let wanted = *contexts.last()?;
    let has_enough = |context: &&usize| survey.tokens(**context) >= FEWEST_SEQUENCES * **context as u64;
    Some(match contexts.iter().rfind(has_enough) {
        Some(&context) if context < wanted => (
            context,
            "A longer context would leave too few sequences; longer conversations are left out.",
        ),
        _ if wanted == longest => (
            wanted,
            "The longest context for this model; longer conversations are left out.",
        ),
        _ => (
            wanted,
            "At least 99% of the conversations fit; longer ones are left out.",
        ),
    })
}
