//! A sketch shows in 512 bytes that a training step had its backward pass.
//!
//! Rounding drives two honest machines apart during a round, until their results differ as much as if one had left out
//! work. But their gradients of one batch still point in similar directions, because the batch determines them. A member
//! that skipped the batch can only guess these directions.
//!
//! A sketch has the signs of sums, in which each term has a fixed pseudo-random sign. If two vectors have the angle `a`,
//! the share `a / pi` of their signs differs (Charikar, "Similarity estimation techniques from rounding algorithms",
//! 2002). So a blind guess gets half of the signs wrong. Each half of a sketch has 1,920 signs:
//!
//! - **Inputs**: the gradient at the input of the first block, scaled to length 1 for each token. The signs follow the
//!   order of the tokens, so a part of the batch that was left out shows in a part of the signs. A step of fewer than
//!   240 tokens leaves some signs unused.
//! - **Weights**: the gradient of the blocks' matrices. The inputs' half can be computed without it.
//!
//! Members store sketches behind their accumulators, as `f32` values ([`Sketch::to_values`]).
//!
//! **Limits.** Sketches were measured with batches of eight sequences. They see less of each sequence in a larger
//! batch, and convict nobody in steps of fewer than about 200 tokens.

use std::cell::OnceCell;

use tch::{TchError, Tensor};

use crate::config::Precision;
use crate::model::Layout;
use crate::transfer::host_vec;

/// Number of `f32` values that store a sketch.
pub const SKETCH_VALUES: usize = 128;
/// Number of sums for each token of a batch.
pub const SUMS_PER_TOKEN: usize = 8;
/// Signs in each value. Every pattern of its 30 lowest bits is a finite `f32`, as accumulators require.
const SIGNS_PER_VALUE: usize = 30;
const HALF: usize = SKETCH_VALUES / 2;
const SIGNS: usize = HALF * SIGNS_PER_VALUE;
/// A batch is compared in up to this many parts.
pub(crate) const PARTS: usize = 8;

/// The sketch of one training step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sketch([u32; SKETCH_VALUES]);

/// The shares of signs in which two sketches differ, from 0 to 1.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Flips {
    /// In the eighth of the batch that differs most.
    pub inputs: f64,
    pub weights: f64,
}

/// The sums of one step, from which its sketch follows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StepSums {
    /// [`SUMS_PER_TOKEN`] sums for each token, in the order of the batch.
    pub inputs: Vec<f32>,
    /// One sum for each sign.
    pub weights: Vec<f32>,
}

/// The [`StepSums::weights`] of each part of a batch. They add up to those of the whole batch.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartSums(pub Vec<Vec<f32>>);

impl StepSums {
    pub fn sketch(&self) -> Sketch {
        let mut inputs = vec![0.0; SIGNS];
        // Signs for the tokens keep a direction that all tokens share from deciding the sum.
        for (i, (sum, sign)) in self
            .inputs
            .iter()
            .zip(signs("tokens", 0, self.inputs.len()))
            .enumerate()
        {
            inputs[i * SIGNS / self.inputs.len()] += sum * sign;
        }
        let mut words = [0; SKETCH_VALUES];
        for (i, sum) in inputs.iter().chain(&self.weights).take(2 * SIGNS).enumerate() {
            words[i / SIGNS_PER_VALUE] |= u32::from(*sum > 0.0) << (i % SIGNS_PER_VALUE);
        }
        Sketch(words)
    }
}

impl Sketch {
    /// Returns the values that store these sketches, followed by zeros for the rest of `steps` steps.
    pub fn to_values(sketches: &[Self], steps: usize) -> Vec<f32> {
        let mut values: Vec<f32> = sketches.iter().flat_map(|one| one.0.map(f32::from_bits)).collect();
        values.resize(steps * SKETCH_VALUES, 0.0);
        values
    }

    /// Reads what [`Self::to_values`] returns. Any values are sketches, because the two highest bits are ignored.
    pub fn from_values(values: &[f32]) -> Vec<Self> {
        let word = |value: f32| value.to_bits() & ((1 << SIGNS_PER_VALUE) - 1);
        values.as_chunks().0.iter().map(|one| Self(one.map(word))).collect()
    }

    /// Returns whether each of the [`StepSums::weights`] is above 0.
    pub fn weight_signs(&self) -> impl Iterator<Item = bool> {
        (SIGNS..2 * SIGNS).map(|i| self.0[i / SIGNS_PER_VALUE] >> (i % SIGNS_PER_VALUE) & 1 == 1)
    }

    pub fn flips(&self, other: &Self) -> Flips {
        let share = |start: usize, len: usize| {
            let each = (start..start + len).map(|i| (self.0[i] ^ other.0[i]).count_ones());
            f64::from(each.sum::<u32>()) / (len * SIGNS_PER_VALUE) as f64
        };
        let part = HALF / PARTS;
        Flips {
            inputs: (0..PARTS).map(|i| share(i * part, part)).fold(0.0, f64::max),
            weights: share(HALF, HALF),
        }
    }
}

/// Collects the sums of the inputs' gradient while the pieces of a batch pass through the model.
pub(crate) struct InputSums {
    /// `[dim, SUMS_PER_TOKEN]`
    signs: Tensor,
    /// [`SUMS_PER_TOKEN`] values for each row. They stay on their devices until the step is over, so that no piece waits.
    pieces: Vec<Tensor>,
    /// The signs of the terms in each of the [`StepSums::weights`], on the gradient's device. They are uploaded once.
    weight_signs: OnceCell<Tensor>,
}

impl InputSums {
    pub(crate) fn new(dim: usize, device: tch::Device) -> Result<Self, TchError> {
        let signs = Tensor::f_from_slice(&signs("inputs", 0, dim * SUMS_PER_TOKEN))?;
        Ok(Self {
            signs: signs.f_view([dim as i64, -1])?.f_to_device(device)?,
            pieces: Vec::new(),
            weight_signs: OnceCell::new(),
        })
    }

    pub(crate) fn clear(&mut self) {
        self.pieces.clear();
    }

    /// Adds the next piece. `gradient` is `[rows, dim]`, in fp32.
    pub(crate) fn add(&mut self, gradient: &Tensor) -> Result<(), TchError> {
        let sums = gradient.f_matmul(&self.signs.f_to_device(gradient.device())?)?;
        // Tokens after the last target have no gradient.
        self.pieces.push(sums.f_div(&row_norms(gradient)?.f_clamp_min(1e-30)?)?);
        Ok(())
    }

    /// Does the same as [`Self::add`] for a piece of `[sequences, positions]` tokens. `gradient` may lack the last
    /// positions of every sequence, whose gradient is then zero.
    pub(crate) fn add_trimmed(
        &mut self,
        gradient: &Tensor,
        [sequences, positions]: [usize; 2],
    ) -> Result<(), TchError> {
        self.add(gradient)?;
        let lacking = positions as i64 - gradient.size()[0] / sequences as i64;
        if let Some(sums) = self.pieces.last_mut().filter(|_| lacking > 0) {
            let by_sequence = sums.f_view([sequences as i64, -1])?;
            *sums = by_sequence.f_constant_pad_nd([0, lacking * SUMS_PER_TOKEN as i64])?;
        }
        Ok(())
    }

    /// Returns the sums of the step that has this flat gradient, and the values of some `further` tensors in fp32.
    pub(crate) fn with_weights(
        &self,
        gradient: &Tensor,
        layout: &Layout,
        further: &[&Tensor],
    ) -> Result<(StepSums, Vec<Vec<f32>>), TchError> {
        let (count, len) = weight_sums(layout);
        let signs = match self.weight_signs.get() {
            Some(kept) => kept,
            None => {
                let made = Tensor::f_from_slice(&signs("weights", 0, len))?.f_to_device(gradient.device())?;
                self.weight_signs.get_or_init(|| made)
            }
        };
        let rows = matrices_in_rows(gradient, layout, len)?;
        let rows = rows.f_narrow(0, 0, count as i64)?;
        // Pieces on the gradient's device come to the host in one copy.
        let flat = |piece: &Tensor| piece.f_to_device(gradient.device())?.f_view([-1]);
        let weights = rows.f_mv(signs)?;
        let parts = self.pieces.iter().chain([&weights]).chain(further.iter().copied());
        let mut inputs = host_vec(&Tensor::f_cat(&parts.map(flat).collect::<Result<Vec<_>, _>>()?, 0)?);
        let mut last = |len: usize| inputs.split_off(inputs.len() - len);
        let mut values = Vec::from_iter(further.iter().rev().map(|tensor| last(tensor.numel())));
        values.reverse();
        let weights = last(count);
        Ok((StepSums { inputs, weights }, values))
    }
}

/// Returns the number of [`StepSums::weights`], and of the terms in each.
pub(crate) fn weight_sums(layout: &Layout) -> (usize, usize) {
    // With an odd length, the signs fall on each row of a matrix differently. Equal signs for all rows would let a
    // member compute the sums without the gradient.
    let len = ((layout.matrices.len() / SIGNS).max(1) - 1) | 1;
    ((layout.matrices.len() / len).min(SIGNS), len)
}

/// Noise that an auditor adds to each gradient of a round, to learn how far rounding can move that round.
///
/// Another order of sums would not do: a CPU cannot round as TF32 does, and some machines have only one order.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Jitter {
    /// Selects the noise.
    pub seed: u64,
    /// The number of replays with jitter that the auditor has done for this round. Later ones get more noise.
    pub number: u32,
}

impl Jitter {
    /// The noise follows the size of the gradient in rows of this many values.
    const ROW: usize = 1021;

    /// Returns the size of the noise relative to the gradient. It moves rounds at least as far as other kernels do
    /// (`launch/lab/results/audits.md`).
    ///
    /// A small difference may grow along one direction alone, so its final size is a matter of luck. The precisions with
    /// small differences therefore get a wide margin, which doubles with each replay.
    fn size(self, precision: Precision) -> f64 {
        let first = match precision {
            Precision::Fp32 => -16.0,
            Precision::Tf32 => -9.0,
            Precision::Bf16 => -7.0,
        };
        (first + f64::from(self.number)).min(-7.0).exp2()
    }

    /// Adds the noise of a step to the flat gradient, without temporary memory of its size.
    pub(crate) fn add(
        self,
        gradient: &Tensor,
        layout: &Layout,
        precision: Precision,
        step: u32,
    ) -> Result<(), TchError> {
        let len = Self::ROW.min(layout.matrices.len());
        let mut rows = matrices_in_rows(gradient, layout, len)?;
        let signs = signs(&format!("jitter {} {step}", self.number), self.seed, len);
        let noise = Tensor::f_from_slice(&signs)?.f_mul_scalar(self.size(precision) / (len as f64).sqrt())?;
        let sizes = row_norms(&rows)?;
        rows.f_addcmul_(&sizes, &noise.f_to_device(gradient.device())?)
            .map(drop)
    }
}

/// Returns the blocks' matrices in a flat tensor as rows of `len` values, without a rest that fills no row.
fn matrices_in_rows(flat: &Tensor, layout: &Layout, len: usize) -> Result<Tensor, TchError> {
    let (start, rows) = (layout.matrices.start, layout.matrices.len() / len);
    let whole = flat.f_detach()?.f_narrow(0, start as i64, (rows * len) as i64)?;
    whole.f_view([rows as i64, len as i64])
}

/// `[rows, columns]` to `[rows, 1]`
fn row_norms(rows: &Tensor) -> Result<Tensor, TchError> {
    rows.f_norm_scalaropt_dim(2, [1], true)
}

/// Returns `count` pseudo-random values 1 or -1, the same on every machine.
fn signs(purpose: &str, seed: u64, count: usize) -> Vec<f32> {
    let mut bytes = vec![0; count.div_ceil(8)];
    let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/sketch");
    hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    let sign = |i: usize| if bytes[i / 8] >> (i % 8) & 1 == 1 { 1.0 } else { -1.0 };
    (0..count).map(sign).collect()
}
