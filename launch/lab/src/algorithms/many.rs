//! The table `scale` of an arm's `training`: what a real run does with many members, and an experiment with sums by slice.

use anyhow::Result;
use serde::Deserialize;
use trainer::aggregate::Update;
use trainer::codec::{AnyCodec, Codec, SparseCodec};
use trainer::outer_step::mean;

/// Settings for many workers. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Many {
    /// As `training.scale.outer_noise` of a run.
    pub outer_noise: f64,
    /// The k with which workers send, as if their lines were too slow for the arm's k.
    k: Option<usize>,
    /// The sum is compressed again with this k, as if workers summed slices of the model for each other.
    pub sum_k: Option<usize>,
}

impl Many {
    /// Returns the codec with which workers send.
    pub fn codec(&self, planned: &AnyCodec) -> AnyCodec {
        match (planned, self.k) {
            (AnyCodec::Sparse(codec), Some(k)) => AnyCodec::Sparse(codec.with(k, codec.rotation())),
            _ => planned.clone(),
        }
    }
}

/// Returns the mean of a round after a second compression. Workers select the same positions, so the mean gets a rotation
/// of its own. Nobody keeps what is left out, so each chunk is stretched until its product with the mean is the mean's own.
pub fn compressed_again(update: &Update, chunk: usize, k: usize, round: u64) -> Result<Vec<f32>> {
    let mean = mean(update);
    let codec = SparseCodec::new(mean.len(), chunk, k, 0.0)?.rotated(!round);
    let mut left_out = mean.clone();
    codec.encode_in_place(&vec![0.0; mean.len()], &mut left_out, 1)?;
    let mut sent: Vec<f32> = mean.iter().zip(left_out).map(|(all, rest)| all - rest).collect();
    for (sent, mean) in sent.chunks_mut(chunk).zip(mean.chunks(chunk)) {
        let product = |other: &[f32]| mean.iter().zip(other).map(|(a, b)| f64::from(a * b)).sum::<f64>();
        let stretch = (product(mean) / product(sent).max(f64::MIN_POSITIVE)) as f32;
        sent.iter_mut().for_each(|value| *value *= stretch);
    }
    Ok(sent)
}

#[cfg(test)]
mod tests {
    use trainer::aggregate::{Weighted, aggregate};
    use trainer::codec::DenseCodec;
    use trainer::config::{AggregationRule, ModelConfig};
    use trainer::model::init_flat;

    use super::*;

    #[test]
    fn a_second_compression_adds_noise_but_keeps_the_step_along_the_mean() {
        let learned = init_flat(&ModelConfig::demo(), 1);
        let codec = DenseCodec::fp32(learned.len()).unwrap();
        let shards = codec
            .encode_in_place(&vec![0.0; learned.len()], &mut learned.clone(), 1)
            .unwrap();
        let only = Weighted {
            tokens: 1,
            shards: &shards,
        };
        let update = aggregate(&codec, &[only], AggregationRule::Mean, 1).unwrap();
        let sent = compressed_again(&update, 4096, 1024, 1).unwrap();
        let product = |a: &[f32], b: &[f32]| a.iter().zip(b).map(|(a, b)| f64::from(a * b)).sum::<f64>();
        let whole = product(&learned, &learned);
        assert!((product(&sent, &learned) / whole - 1.0).abs() < 1e-3);
        assert!((1.3..1.6).contains(&(product(&sent, &sent) / whole)));
    }
}
