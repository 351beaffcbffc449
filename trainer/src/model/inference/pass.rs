//! The interface of all inference passes.
//!
//! Each token of a text has a *slot*, counted from 0, and sees the slots up to its own. Several continuations of one
//! question are one text: each takes the next free slots, and *skips* those of the continuations before it. So the
//! question is read once.

use std::ops::Range;

use tch::{Kind, TchError, Tensor};

use crate::transfer::host_vec;

pub(super) type Result<T> = std::result::Result<T, TchError>;

/// The most logits that are held at once for log probabilities. Peers compute these while they take part in a run, so
/// they must not need more memory than training.
const LOGITS_AT_ONCE: usize = 1 << 24;

/// Returns the number of rows whose logits are held at once.
pub(super) fn rows_at_once(vocab: usize) -> usize {
    (LOGITS_AT_ONCE / vocab).max(1)
}

/// One token to read.
pub(crate) struct Row {
    pub token: u32,
    pub text: usize,
    pub slot: usize,
    /// The earlier slots that the token does not see.
    pub skipped: Range<usize>,
}

impl Row {
    /// Returns the number of tokens that precede this one, which must be less than `max_seq_len`.
    pub fn position(&self) -> usize {
        self.slot - self.skipped.len()
    }
}

/// The tokens of one pass, by ascending text and slot.
#[derive(Default)]
pub(crate) struct Batch {
    pub(super) rows: Vec<Row>,
    /// The rows whose hidden states the pass returns, in this order. A row may occur several times.
    pub wanted: Vec<usize>,
}

impl Batch {
    /// Returns a batch that reads one text, and wants all of its rows.
    pub fn of_text(tokens: &[u32]) -> Self {
        let mut batch = Self::default();
        batch.wanted = batch.push(0, 0, 0..0, tokens).collect();
        batch
    }

    /// Adds tokens to a text from the slot `first` on, and returns their rows.
    pub fn push(&mut self, text: usize, first: usize, skipped: Range<usize>, tokens: &[u32]) -> Range<usize> {
        let rows = (first..).zip(tokens).map(|(slot, &token)| Row {
            token,
            text,
            slot,
            skipped: skipped.clone(),
        });
        self.rows.extend(rows);
        self.rows.len() - tokens.len()..self.rows.len()
    }

    pub fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns the rows of each text that has any.
    pub fn texts(&self) -> impl Iterator<Item = &[Row]> {
        self.rows.chunk_by(|one, next| one.text == next.text)
    }
}

pub(crate) trait Pass {
    /// Allocates a cache for so many texts and slots, which later batches continue. Without a cache, each batch must
    /// have whole texts, numbered without a gap.
    fn allocate_cache(&mut self, texts: usize, slots: usize);

    /// Reads a batch of at least one token. Returns the hidden states of the wanted rows after the last norm,
    /// `[wanted, dim]`. A graph returns logits in their place.
    fn read(&mut self, batch: &Batch) -> Result<Tensor>;

    /// Returns the logits of some rows of the last [`Self::read`], `[rows, vocab]`.
    fn logits(&self, hidden: &Tensor) -> Result<Vec<f32>>;

    /// Returns [`Self::logits`] on the GPU that computes them, or `None` if they are in main memory anyway.
    fn logits_on_gpu(&self, _hidden: &Tensor) -> Result<Option<Tensor>> {
        Ok(None)
    }

    /// Returns the log probability of one target after each row of `hidden`, in nats.
    fn log_probabilities(&self, hidden: &Tensor, targets: &[u32]) -> Result<Vec<f32>>;

    /// Copies the first `len` slots of the first text's cache to the next texts, so that `texts` begin with them.
    fn share_start(&mut self, texts: usize, len: usize) -> Result<()>;

    /// Removes the `dropped` slots from the cache of a text with `len` tokens, and moves the later ones up. Their keys are
    /// rotated to their new positions, so a decoder must have RoPE.
    fn shift(&mut self, text: usize, dropped: Range<usize>, len: usize) -> Result<()>;
}

/// Computes [`Pass::log_probabilities`] with libtorch's operators, from a function that gives the logits of some rows.
pub(crate) fn log_probabilities_by(
    logits: impl Fn(&Tensor) -> Result<Tensor>,
    vocab: usize,
    hidden: &Tensor,
    targets: &[u32],
) -> Result<Vec<f32>> {
    let targets = indices(targets.iter().map(|target| *target as usize))?.f_to_device(hidden.device())?;
    let rows = rows_at_once(vocab) as i64;
    let mut chosen = Vec::new();
    for (hidden, targets) in hidden.f_split(rows, 0)?.iter().zip(targets.f_split(rows, 0)?) {
        let all = logits(hidden)?.f_log_softmax(-1, Kind::Float)?; // [rows, vocab]
        chosen.push(all.f_gather(1, &targets.f_unsqueeze(1)?, false)?);
    }
    Ok(host_vec(&Tensor::f_cat(&chosen, 0)?))
}

/// Returns a flat tensor of i64 in main memory.
pub(super) fn indices(values: impl IntoIterator<Item = usize>) -> Result<Tensor> {
    Tensor::f_from_slice(&Vec::from_iter(values.into_iter().map(|value| value as i64)))
}
