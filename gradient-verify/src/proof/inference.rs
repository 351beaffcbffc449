//! Proof of an inference: a model wrote this text from this prompt with these settings.
//!
//! [`Inference::check`] reads the whole text once with the same model and checks two things:
//!
//! 1. **Hidden states.** The proof has a [`fingerprint`](crate::proof::fingerprint), a short digest, of the hidden
//!    states of every 32 tokens. Another model, a lower precision or another prompt gives other fingerprints. Other
//!    hardware gives nearly the same.
//! 2. **Tokens.** Each token must be the one that the model's logits and the seed select, up to rounding
//!    ([`trainer::generate::SamplingCheck`]). At temperature 0 that is the most likely token.
//!
//! The caller must check that the proof names the right model ([`crate::proof::Identity`]).
//!
//! The statement in a proof file:
//!
//! ```text
//! bytes
//!  8       temperature f64
//!  8       top-p f64
//!  8       repetition penalty f64
//!  8       seed u64
//!  4       top-k u32
//!  4       model width u32
//!  4+4n    prompt: its number of tokens n, then the tokens
//!  4+4n    answer: likewise
//!  ...     fingerprints, up to 258 bytes each
//! ```
//!
//! One fingerprint covers up to 32 positions of the prompt or of the answer, never of both. The model does not read the
//! last token of the answer, so the fingerprints cover `prompt + answer - 1` positions.
//!
//! **Limits.** The proof does not show when the text was computed, or what else the prover computed. The prover chooses
//! the seed, unless it was agreed before; by trying many seeds it can pick the text it likes best among honest texts.

use std::ops::Range;

use trainer::config::Precision;
use trainer::eval::EvalError;
use trainer::generate::{GenerateError, GenerateOptions, SamplingCheck, check_options, generate_watched, prefill};
use trainer::model::Model;

use crate::bytes::{DecodeError, Reader, Writer};
use crate::proof::fingerprint::{Distance, Fingerprint, FingerprintError, TOKENS, TOP};

/// The largest number of tokens in a prompt, and in an answer.
pub const MAX_TOKENS: usize = 1 << 20;
/// The largest model width that [`trainer::config::ModelConfig`] allows.
const MAX_DIM: usize = 32_768;
/// Number of positions whose logits are computed at a time. The logits of a long text over a large vocabulary would not
/// fit into memory.
const SCORES_AT_ONCE: usize = 64;

#[derive(Debug, Clone, PartialEq)]
pub struct Inference {
    /// The sampling settings. Here `max_tokens` is the exact length of the answer, not a limit.
    pub options: GenerateOptions,
    /// At least one token.
    pub prompt: Vec<u32>,
    /// At least one token.
    pub answer: Vec<u32>,
    /// The model's width: the number of values in a hidden state.
    dim: usize,
    /// One fingerprint for each range of positions that [`spans`] returns.
    fingerprints: Vec<Fingerprint>,
}

/// Why a proof cannot be made or checked with this model.
#[derive(Debug, thiserror::Error)]
pub enum InferenceError {
    #[error(transparent)]
    Generate(#[from] GenerateError),
    #[error(transparent)]
    Eval(#[from] EvalError),
    #[error(transparent)]
    Fingerprint(#[from] FingerprintError),
    #[error(
        "the prompt has {prompt} tokens and the answer {answer}: this model can prove an answer of at least 1 token, and at most {most} tokens in all, as many as it reads at once"
    )]
    Length { prompt: usize, answer: usize, most: usize },
    #[error("the fingerprints are of a model of width {found}; this one's is {expected}")]
    Width { expected: usize, found: usize },
    #[error(transparent)]
    Captured(#[from] trainer::model::IsCaptured),
}

/// Splits the positions of the tokens into ranges: first those of the prompt, then those of the answer. Each range gets
/// one fingerprint, a short digest of the hidden states at its positions.
fn spans(prompt: usize, answer: usize) -> Vec<Range<usize>> {
    let split = |from: usize, to: usize| (from..to).step_by(TOKENS).map(move |at| at..to.min(at + TOKENS));
    split(0, prompt).chain(split(prompt, prompt + answer - 1)).collect()
}

fn check_length(model: &Model, prompt: usize, answer: usize) -> Result<(), InferenceError> {
    // The model does not read the last token.
    let most = (model.context() + 1).min(MAX_TOKENS);
    if answer == 0 || prompt.saturating_add(answer) > most {
        return Err(InferenceError::Length { prompt, answer, most });
    }
    Ok(())
}

impl Inference {
    /// Continues `prompt` as [`trainer::generate::generate`] does, and takes the fingerprints of the hidden states.
    ///
    /// # Errors
    /// The model cannot continue the prompt, or cannot read the whole text at once.
    pub fn prove(
        model: &mut Model,
        params: &[f32],
        prompt: &[u32],
        options: &GenerateOptions,
        on_token: &mut dyn FnMut(u32) -> bool,
    ) -> Result<Self, InferenceError> {
        Self::prove_in(model, params, prompt, options, Precision::Fp32, on_token)
    }

    /// Like [`prove`](Self::prove), in any precision. Only fp32 gives a valid proof. Measurements use the other
    /// precisions to imitate cheats.
    pub(super) fn prove_in(
        model: &mut Model,
        params: &[f32],
        prompt: &[u32],
        options: &GenerateOptions,
        precision: Precision,
        on_token: &mut dyn FnMut(u32) -> bool,
    ) -> Result<Self, InferenceError> {
        check_length(model, prompt.len(), options.max_tokens)?;
        let mut hidden = Vec::new();
        let mut keep = |rows: &[f32]| hidden.extend_from_slice(rows);
        let answer = generate_watched(model, params, prompt, options, precision, on_token, &mut keep)?;
        Self::from_hidden(options, prompt, &answer, &hidden, model.decoder()?.dim)
    }

    /// Makes a proof of an answer that the model has written with its current parameters, by reading the text again.
    ///
    /// # Errors
    /// The model cannot read the whole text at once.
    pub fn of_text(
        model: &Model,
        prompt: &[u32],
        answer: &[u32],
        options: &GenerateOptions,
    ) -> Result<Self, InferenceError> {
        check_length(model, prompt.len(), answer.len())?;
        let text = [prompt, &answer[..answer.len() - 1]].concat();
        let hidden = prefill(model, &text, Precision::Fp32, 1)?.hidden();
        Self::from_hidden(options, prompt, answer, &hidden, model.decoder()?.dim)
    }

    /// Makes a proof from the hidden states of all positions (`[positions, dim]`).
    pub(super) fn from_hidden(
        options: &GenerateOptions,
        prompt: &[u32],
        answer: &[u32],
        hidden: &[f32],
        dim: usize,
    ) -> Result<Self, InferenceError> {
        let fingerprints = spans(prompt.len(), answer.len())
            .into_iter()
            .map(|span| Fingerprint::of(&hidden[span.start * dim..span.end * dim]))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            options: GenerateOptions {
                max_tokens: answer.len(),
                ..options.clone()
            },
            prompt: prompt.to_vec(),
            answer: answer.to_vec(),
            dim,
            fingerprints,
        })
    }

    /// Reads the whole text with the parameters that `model` holds, and compares fingerprints and tokens within
    /// `bounds`.
    ///
    /// # Errors
    /// The proof does not fit this model: a token lies outside the vocabulary, the text is too long, or the width
    /// differs. Or the model computes values that are not finite.
    pub fn check(&self, model: &Model, bounds: &Bounds) -> Result<Report, InferenceError> {
        self.check_with_copies(model, bounds, 1)
    }

    /// Like [`check`](Self::check), but reads `copies` of the text in one batch. Results then differ slightly, because
    /// matrix products of another shape round differently.
    pub(super) fn check_with_copies(
        &self,
        model: &Model,
        bounds: &Bounds,
        copies: usize,
    ) -> Result<Report, InferenceError> {
        let (prompt, dim) = (self.prompt.len(), model.decoder()?.dim);
        check_length(model, prompt, self.answer.len())?;
        if self.dim != dim {
            return Err(InferenceError::Width {
                expected: dim,
                found: self.dim,
            });
        }
        let text = [&self.prompt[..], &self.answer[..self.answer.len() - 1]].concat();
        let read = prefill(model, &text, Precision::Fp32, copies)?;
        let hidden = read.hidden();
        let mut report = Report::new(bounds);
        for (span, fingerprint) in spans(prompt, self.answer.len()).into_iter().zip(&self.fingerprints) {
            let distance = fingerprint.distance(&hidden[span.start * dim..span.end * dim])?;
            report.add_span(span, prompt, distance);
        }
        let mut check = SamplingCheck::new(&self.prompt, &self.options)?;
        // The logits at the prompt's last position select the answer's first token.
        let positions = prompt - 1..text.len();
        for from in positions.clone().step_by(SCORES_AT_ONCE) {
            let to = positions.end.min(from + SCORES_AT_ONCE);
            for (position, scores) in (from..to).zip(read.scores(from..to)) {
                let token = position + 1 - prompt;
                report.add_token(token, check.check_next(scores, self.answer[token])?);
            }
        }
        Ok(report)
    }

    /// Returns the size of all fingerprints in bytes.
    #[must_use]
    pub fn fingerprint_bytes(&self) -> usize {
        let size = |fingerprint: &Fingerprint| 2 + 2 * fingerprint.len();
        self.fingerprints.iter().map(size).sum()
    }

    pub(crate) fn write(&self, out: &mut Writer) {
        out.f64(self.options.temperature);
        out.f64(self.options.top_p);
        out.f64(self.options.repetition_penalty);
        out.u64(self.options.seed);
        out.u32(self.options.top_k as u32);
        out.u32(self.dim as u32);
        out.tokens(&self.prompt);
        out.tokens(&self.answer);
        for fingerprint in &self.fingerprints {
            fingerprint.write(out);
        }
    }

    pub(crate) fn read(bytes: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut options = GenerateOptions {
            temperature: bytes.f64("the temperature")?,
            top_p: bytes.f64("top-p")?,
            repetition_penalty: bytes.f64("the repetition penalty")?,
            seed: bytes.u64("the seed")?,
            top_k: bytes.u32("top-k")? as usize,
            max_tokens: 0,
        };
        check_options(&options).map_err(|error| DecodeError::Invalid {
            what: "the settings",
            why: error.to_string(),
        })?;
        let dim = bytes.count("the width", 1, MAX_DIM)?;
        let prompt = bytes.tokens("the prompt", 1, MAX_TOKENS)?;
        let answer = bytes.tokens("the answer", 1, MAX_TOKENS)?;
        options.max_tokens = answer.len();
        let fingerprints = spans(prompt.len(), answer.len())
            .into_iter()
            .map(|span| Fingerprint::read(bytes, TOP.min(span.len() * dim)))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            options,
            prompt,
            answer,
            dim,
            fingerprints,
        })
    }
}

/// The largest differences that a check allows between the machine that wrote a text and the machine that checks it.
/// `launch/lab/results/proofs.md` has the measurements behind these limits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Bounds {
    /// Share of the values in one fingerprint that differ in sign, or by a factor of two or more.
    pub exponents: f64,
    /// Mean difference within one fingerprint, in units of the last bit of a bfloat16.
    pub mean: f64,
    /// Median difference within one fingerprint, in units of the last bit of a bfloat16.
    pub median: f64,
    /// Mean difference over all fingerprints, in units of the last bit of a bfloat16. This bound is tighter than
    /// `mean`, because the mean of more values varies less.
    pub overall: f64,
    /// The largest slack of a token. Slack is the change of the model's logits that the token needs to be selected.
    pub slack: f64,
}

impl Default for Bounds {
    /// The bounds if prover and checker both compute in fp32. Even then, a few of the 128 values in a fingerprint may
    /// be rounded to neighbouring bfloat16 numbers. In measurements, `overall` was at least 0.13 for all cheats that
    /// change the hidden states, and below 0.001 for honest machines.
    fn default() -> Self {
        Self {
            exponents: 0.04,
            mean: 0.1,
            median: 0.0,
            overall: 0.03,
            slack: 1e-3,
        }
    }
}

impl Bounds {
    /// Returns whether the distance of one fingerprint is within the bounds.
    #[must_use]
    pub fn allow(&self, distance: &Distance) -> bool {
        let exponents = distance.exponents as f64 <= self.exponents * distance.compared as f64;
        exponents && distance.mean <= self.mean && distance.median <= self.median
    }
}

/// The result of checking one fingerprint.
#[derive(Debug, Clone, PartialEq)]
pub struct Span {
    /// The positions in the whole text, from 0.
    pub positions: Range<usize>,
    pub of_prompt: bool,
    pub distance: Distance,
    /// Whether the distance is within the bounds.
    pub holds: bool,
}

/// The result of checking an inference.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    bounds: Bounds,
    pub spans: Vec<Span>,
    /// The largest slack of a token ([`Bounds::slack`]), and the index of that token in the answer.
    pub slack: (f64, usize),
    /// The index of the first token in the answer whose slack is beyond the bound.
    pub token: Option<usize>,
    /// The number of tokens whose slack is beyond the bound.
    pub tokens_off: usize,
    /// The number of tokens checked.
    pub tokens: usize,
}

impl Report {
    fn new(bounds: &Bounds) -> Self {
        Self {
            bounds: *bounds,
            spans: Vec::new(),
            slack: (0.0, 0),
            token: None,
            tokens_off: 0,
            tokens: 0,
        }
    }

    fn add_span(&mut self, positions: Range<usize>, prompt: usize, distance: Distance) {
        self.spans.push(Span {
            of_prompt: positions.start < prompt,
            holds: self.bounds.allow(&distance),
            positions,
            distance,
        });
    }

    fn add_token(&mut self, number: usize, slack: f64) {
        self.tokens += 1;
        if slack > self.slack.0 {
            self.slack = (slack, number);
        }
        if slack > self.bounds.slack {
            self.tokens_off += 1;
            self.token.get_or_insert(number);
        }
    }

    /// Returns the mean difference over all fingerprints, in units of the last bit of a bfloat16.
    #[must_use]
    pub fn overall(&self) -> f64 {
        let near = |span: &Span| (span.distance.compared - span.distance.exponents) as f64;
        let count: f64 = self.spans.iter().map(near).sum();
        let sum: f64 = self.spans.iter().map(|span| near(span) * span.distance.mean).sum();
        if count > 0.0 { sum / count } else { f64::INFINITY }
    }

    /// Returns the largest value of each number in [`Distance`], over all fingerprints.
    #[must_use]
    pub fn worst(&self) -> Distance {
        let none = Distance {
            compared: 0,
            exponents: 0,
            mean: 0.0,
            median: 0.0,
        };
        self.spans.iter().fold(none, |worst, span| Distance {
            compared: worst.compared.max(span.distance.compared),
            exponents: worst.exponents.max(span.distance.exponents),
            mean: worst.mean.max(span.distance.mean),
            median: worst.median.max(span.distance.median),
        })
    }

    /// Returns the number of fingerprints out of bounds.
    #[must_use]
    pub fn spans_off(&self) -> usize {
        self.spans.iter().filter(|span| !span.holds).count()
    }

    #[must_use]
    pub fn holds(&self) -> bool {
        self.spans_off() == 0 && self.token.is_none() && self.overall() <= self.bounds.overall
    }

    /// Describes the result in one or two sentences for users.
    #[must_use]
    pub fn explain(&self) -> String {
        if self.holds() {
            return format!(
                "this model computed all {} fingerprints, and it selects all {} tokens",
                self.spans.len(),
                self.tokens
            );
        }
        let mut reasons = Vec::new();
        reasons.extend(self.explain_fingerprints());
        if let Some(token) = self.token {
            let which = match self.tokens_off {
                1 => "is not the one".to_owned(),
                off => format!("and {} more are not the ones", off - 1),
            };
            reasons.push(format!(
                "token {} of the answer {which} that the model selects with these settings",
                token + 1
            ));
        }
        reasons.join("; ")
    }

    /// Describes the fingerprints that are out of bounds, if there are any.
    fn explain_fingerprints(&self) -> Option<String> {
        let off = self.spans_off();
        if off == 0 && self.overall() <= self.bounds.overall {
            return None;
        }
        let exponents: usize = self.spans.iter().map(|span| span.distance.exponents).sum();
        let compared: usize = self.spans.iter().map(|span| span.distance.compared).sum();
        let share = exponents as f64 / compared.max(1) as f64;
        let first = self.spans.iter().find(|span| !span.holds);
        let whole = first.is_none_or(|span| span.positions.start == 0);
        let likely = if let (Some(span), false) = (first, whole) {
            format!(
                "they are right up to token {} of the text and wrong from there on",
                span.positions.start
            )
        } else if share > 0.25 {
            "another model, or another prompt, computed it".to_owned()
        } else {
            "a similar model computed it, or this model with a lower precision or rounded weights".to_owned()
        };
        Some(format!(
            "{off} of {} fingerprints are out of bounds ({:.0}% of the exponents differ, the rest by {:.2} units on average, {} allowed): {likely}",
            self.spans.len(),
            100.0 * share,
            self.overall(),
            self.bounds.overall
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_cover_every_position_that_was_read() {
        assert_eq!(spans(1, 2), [0..1, 1..2]);
        assert_eq!(spans(40, 34), [0..32, 32..40, 40..72, 72..73]);
        assert_eq!(spans(32, 33), [0..32, 32..64]);
    }
}
