//! The table `scale` of an arm's `training`: what a real run does with many members.

use std::num::NonZeroU32;

use anyhow::{Context, Result};
use serde::Deserialize;
use trainer::aggregate::{Filter, Weighted};
use trainer::codec::{AnyCodec, Codec, Slices, SparseCodec};
use trainer::outer_step::OuterStep;
use trainer::scale::SLICES;
use trainer::sums::sum;

/// Settings for many workers. The default changes nothing.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Many {
    /// As `training.scale.outer_noise` of a run.
    pub outer_noise: f64,
    /// As `training.scale.first_momentum` of a run.
    pub first_momentum: f64,
    /// The k with which workers send, as if their lines were too slow for the arm's k.
    k: Option<usize>,
    /// Workers sum by slice, and compress the sums with this k.
    pub sum_k: Option<usize>,
    /// Workers stop after these numbers of steps, in turn, as cards of different speeds do at a deadline.
    steps: Vec<NonZeroU32>,
}

impl Many {
    /// Returns a worker's steps in a round that allows `most`.
    pub fn steps_of(&self, worker: usize, most: u32) -> u32 {
        self.steps
            .iter()
            .cycle()
            .nth(worker)
            .map_or(most, |steps| most.min(steps.get()))
    }

    /// Returns the codec with which workers send.
    pub fn codec(&self, planned: &AnyCodec) -> AnyCodec {
        match (planned, self.k) {
            (AnyCodec::Sparse(codec), Some(k)) => AnyCodec::Sparse(codec.with(k, codec.rotation())),
            _ => planned.clone(),
        }
    }
}

/// Moves the agreed state as a run that sums by slice does, with sums of `sum_k` values a chunk.
pub fn advance_by_slice(
    agreed: &mut [f32],
    (step, filter): (OuterStep, Filter),
    (codec, sum_k, round): (&SparseCodec, usize, u64),
    contributions: &[Weighted<'_, Vec<u8>>],
) -> Result<()> {
    let count = SLICES.min(codec.params().div_ceil(codec.chunk()));
    let slices = Slices::new(codec, count, sum_k, round).context("the model is too large for its slices")?;
    let cut = contributions.iter().map(|one| slices.cut(one.shards));
    let cut: Vec<_> = cut.collect::<Result<_, _>>()?;
    let of_slice = |slice: usize| {
        let pieces = contributions.iter().zip(&cut).map(|(one, pieces)| Weighted {
            tokens: one.tokens,
            shards: &pieces[slice..=slice],
        });
        sum(&slices, slice, &pieces.collect::<Vec<_>>(), filter, 1)
    };
    let sums: Vec<_> = (0..count).map(of_slice).collect::<Result<_, _>>()?;
    let sums: Vec<_> = sums.iter().map(|shards| Some(&shards[..])).collect();
    Ok(step.advance_by_sums(agreed, &slices, &sums, 1)?)
}
