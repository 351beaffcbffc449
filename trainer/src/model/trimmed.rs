//! Leaves out the work that no learned token needs.
//!
//! A token is *learned* unless it has the bit [`NO_LOSS`], as questions and padding do. Attention looks only backwards, so
//! the positions after the last learned token change neither loss nor gradient. And only the rows that predict a learned
//! token need logits.

use datasets::NO_LOSS;
use tch::{Device, TchError, Tensor};

use super::{Positions, conversation_starts, inputs_and_targets, token_tensor};

/// A GPU reads multiples of this many positions, because its libraries prepare their kernels anew for each shape.
pub(super) const POSITIONS_ON_GPU: usize = 64;

/// Returns how many positions of `sequences` the model reads on `device`, at least 1.
pub(crate) fn needed_positions(sequences: &[Vec<u32>], device: Device) -> usize {
    let unit = if device.is_cuda() { POSITIONS_ON_GPU } else { 1 };
    let needed = |sequence: &Vec<u32>| {
        let last = sequence.iter().rposition(|token| token & NO_LOSS == 0);
        last.unwrap_or(0).max(1).next_multiple_of(unit).min(sequence.len() - 1)
    };
    sequences.iter().map(needed).fold(1, usize::max)
}

/// Returns the tokens that the model is asked to predict.
pub(crate) fn learned(sequences: &[Vec<u32>]) -> impl Iterator<Item = u32> + '_ {
    let after_first = sequences.iter().flat_map(|sequence| sequence.iter().skip(1));
    after_first.copied().filter(|token| token & NO_LOSS == 0)
}

/// A micro-batch without the positions after its last learned token.
pub(crate) struct Trimmed {
    /// `[batch, seq + 1]`
    tokens: Tensor,
    /// See [`conversation_starts`].
    starts: Option<Tensor>,
    /// The number of learned tokens, or 1 if there is none.
    learned: i64,
    /// The number of sequences, and of the positions in each before it was trimmed.
    pub whole: [usize; 2],
}

/// The tokens that some rows predict.
pub(crate) struct Targets {
    /// `[learned]`. A micro-batch without learned tokens has a single -1.
    pub tokens: Tensor,
    /// The row of each token, or `None` if every row has one.
    rows: Option<Tensor>,
}

impl Trimmed {
    /// Uploads a batch to `device`, and splits it into parts of `micro` sequences. The last part may have fewer.
    pub fn split(batch: &[Vec<u32>], micro: usize, device: Device) -> Vec<Self> {
        let Some(columns) = batch.first().map(Vec::len) else {
            return Vec::new();
        };
        let tokens = token_tensor(batch, columns, device);
        let starts = conversation_starts(batch, columns - 1).map(|starts| token_tensor(&[starts], columns - 1, device));
        let trim = |(number, sequences): (usize, &[Vec<u32>])| {
            let seq = needed_positions(sequences, device);
            let own = |all: &Tensor| all.narrow(0, (number * micro) as i64, sequences.len() as i64);
            Self {
                tokens: own(&tokens).narrow(1, 0, seq as i64 + 1),
                starts: starts.as_ref().map(|starts| own(starts).narrow(1, 0, seq as i64)),
                learned: learned(sequences).count().max(1) as i64,
                whole: [sequences.len(), columns - 1],
            }
        };
        batch.chunks(micro).enumerate().map(trim).collect()
    }

    /// Returns the positions of the model's inputs, on `device`.
    pub fn positions(&self, device: Device) -> Result<Positions, TchError> {
        Positions::of_conversations(self.tokens.size()[1] - 1, self.starts.as_ref(), device)
    }

    /// Returns the model's inputs, `[batch, seq]`, and its targets, both on `device`.
    pub fn on(&self, device: Device) -> Result<(Tensor, Targets), TchError> {
        let (inputs, tokens) = inputs_and_targets(&self.tokens.f_to_device(device)?);
        if tokens.size()[0] == self.learned {
            return Ok((inputs, Targets { tokens, rows: None }));
        }
        // Sorting moves each -1 to the end. Selecting by a mask would make the host wait for a GPU.
        let (tokens, rows) = tokens.f_sort_stable(true, 0, true)?;
        let targets = Targets {
            tokens: tokens.f_narrow(0, 0, self.learned)?,
            rows: Some(rows.f_narrow(0, 0, self.learned)?),
        };
        Ok((inputs, targets))
    }
}

impl Targets {
    /// Returns the rows of `hidden` `[rows, dim]` that predict these tokens. Gradients pass through.
    pub fn select(&self, hidden: Tensor) -> Result<Tensor, TchError> {
        match &self.rows {
            Some(rows) => hidden.f_index_select(0, rows),
            None => Ok(hidden),
        }
    }
}
