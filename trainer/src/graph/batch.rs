//! The inputs of a graph's loss.

use datasets::{NO_LOSS, STARTS, conversations};

/// The target that PyTorch's losses ignore.
const IGNORED: i64 = -100;

/// Gives each conversation a sequence of its own, with the same length. A graph's attention cannot be masked.
pub(crate) fn unpacked(sequences: &[Vec<u32>]) -> Vec<Vec<u32>> {
    let mut rows = Vec::with_capacity(sequences.len());
    for sequence in sequences {
        for conversation in conversations(sequence) {
            let mut row = conversation.to_vec();
            row[0] &= !STARTS;
            row.resize(sequence.len(), NO_LOSS);
            rows.push(row);
        }
    }
    rows
}

/// One micro-batch. Each vector is `[micro_batch, seq_len]`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    pub inputs: Vec<i64>,
    /// The token after each input, or -100 if the model is not trained to predict it.
    pub targets: Vec<i64>,
    /// Uniform numbers in `[0, 1)`. They follow from the tokens of their sequence, so an auditor gets the same.
    pub noise: Vec<f32>,
}

impl Batch {
    /// Takes sequences of 2 to `seq_len + 1` tokens. Fills the rest of the shape with zeros that have no target.
    pub fn new(sequences: &[Vec<u32>], micro_batch: usize, seq_len: usize) -> Self {
        let mut batch = Self::default();
        for row in 0..micro_batch {
            let tokens = sequences.get(row).map_or(&[][..], Vec::as_slice);
            let at = |position: usize| tokens.get(position).copied().unwrap_or(NO_LOSS);
            let target = |token: u32| if token & NO_LOSS == 0 { token.into() } else { IGNORED };
            batch.inputs.extend((0..seq_len).map(|i| i64::from(at(i) & !NO_LOSS)));
            batch.targets.extend((1..=seq_len).map(|i| target(at(i))));
            let mut words = vec![0_u32; seq_len];
            let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/graph-noise");
            hasher.update(bytemuck::cast_slice(tokens));
            hasher.finalize_xof().fill(bytemuck::cast_slice_mut(&mut words));
            batch
                .noise
                .extend(words.iter().map(|word| (word >> 8) as f32 / (1 << 24) as f32));
        }
        batch
    }

    /// Returns the number of targets, by which the batch's loss is weighted.
    pub(crate) fn weight(&self) -> f64 {
        self.targets.iter().filter(|target| **target != IGNORED).count() as f64
    }
}
