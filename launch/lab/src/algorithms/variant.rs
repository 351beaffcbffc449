//! Experiments: variants of the algorithm `sparse` that real runs do not offer.
//!
//! A variant has no format of its own. It passes each chunk through the real sparse codec, with the chunk's own k, and
//! counts those bytes without their headers. The decoded values then enter the sum through the dense codec.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use trainer::codec::{Codec, SparseCodec};
use trainer::model::Layout;

/// Bytes of a contribution that belong to no chunk: the header of its shard and that of its block.
const HEADER_BYTES: usize = 9;
/// Number of values in an int8 accumulator that share a scale.
const INT8_GROUP: usize = 64;

/// Changes to `sparse`. The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Variant {
    /// A worker starts its round from the agreed model minus this factor times its accumulator (SA-PEF, arXiv
    /// 2601.20738).
    pub own_progress: f32,
    /// A worker clears its accumulator wherever the agreed model changed.
    pub clear: bool,
    /// In every so many rounds, a worker also sends the sign of each value in its accumulator. 0 means never.
    pub signs_every: u64,
    /// Values sent per chunk of embeddings and norms; 0 for the usual k. The other chunks make up for the difference.
    pub embedding_k: usize,
    /// Sends the largest values of the whole contribution instead of those of each chunk.
    pub by_energy: bool,
    /// Rounds the accumulator to eight bits after each round.
    pub int8: bool,
}

impl Variant {
    /// Returns the parameters from which a worker starts its round.
    pub fn start(&self, agreed: &[f32], accumulator: &[f32]) -> Vec<f32> {
        let moved = |(agreed, unsent): (&f32, &f32)| agreed - self.own_progress * unsent;
        agreed.iter().zip(accumulator).map(moved).collect()
    }

    /// Returns the values that a worker sends and their number of bytes. `values` holds the worker's decayed
    /// accumulator plus its pseudo-gradient before the call, and the new accumulator after it.
    pub fn send(&self, codec: &SparseCodec, layout: &Layout, values: &mut [f32]) -> Result<(Vec<f32>, usize)> {
        let (mut sent, mut bytes) = (Vec::with_capacity(values.len()), 0);
        let densities = self.densities(codec, layout, values);
        for (chunk, k) in values.chunks_mut(codec.chunk()).zip(densities) {
            let own = codec.for_part(chunk.len())?.with(k, codec.rotation());
            let shards = own.encode_in_place(&vec![0.0; chunk.len()], chunk, 1)?;
            bytes += shards[0].len() - HEADER_BYTES;
            sent.extend(own.to_dense(&shards)?);
        }
        codec.rotation().backward(&mut sent);
        if self.int8 {
            values.chunks_mut(INT8_GROUP).for_each(round_to_int8);
        }
        Ok((sent, bytes))
    }

    /// Returns k for each chunk. Their mean is the codec's k, within rounding.
    fn densities(&self, codec: &SparseCodec, layout: &Layout, values: &[f32]) -> Vec<usize> {
        let chunks = values.len().div_ceil(codec.chunk());
        let all = (chunks * codec.k()).min(values.len());
        if self.by_energy {
            let mut sizes: Vec<f32> = values.iter().map(|value| value.abs()).collect();
            let least = *sizes.select_nth_unstable_by(all - 1, |a, b| b.total_cmp(a)).1;
            let large = |chunk: &[f32]| chunk.iter().filter(|value| value.abs() >= least).count().max(1);
            return values.chunks(codec.chunk()).map(large).collect();
        }
        let mut densities = Vec::new();
        if self.embedding_k > 0 {
            densities.resize(layout.matrices.start.div_ceil(codec.chunk()), self.embedding_k);
        }
        let left = all.saturating_sub(densities.iter().sum());
        densities.resize(chunks, (left / (chunks - densities.len()).max(1)).max(1));
        densities
    }
}

/// Sends the sign of every value in an accumulator, with one scale for each chunk, and moves the agreed parameters by
/// `rate` times the result. Returns the number of bytes.
pub fn send_signs(accumulator: &mut [f32], agreed: &mut [f32], chunk: usize, rate: f32) -> usize {
    for (unsent, agreed) in accumulator.chunks_mut(chunk).zip(agreed.chunks_mut(chunk)) {
        let scale = unsent.iter().map(|value| value.abs()).sum::<f32>() / unsent.len() as f32;
        for (unsent, agreed) in unsent.iter_mut().zip(agreed).filter(|(unsent, _)| **unsent != 0.0) {
            let sent = scale.copysign(*unsent);
            *unsent -= sent;
            *agreed -= rate * sent;
        }
    }
    accumulator.len().div_ceil(8) + accumulator.len().div_ceil(chunk)
}

fn round_to_int8(values: &mut [f32]) {
    let step = values
        .iter()
        .fold(f32::MIN_POSITIVE, |most, value| most.max(value.abs() / 127.0));
    values
        .iter_mut()
        .for_each(|value| *value = (*value / step).round() * step);
}

#[cfg(test)]
mod tests {
    use trainer::codec::Rotation;
    use trainer::config::ModelConfig;
    use trainer::model::init_flat;

    use super::*;

    #[test]
    fn every_variant_keeps_what_it_does_not_send_and_sends_no_more_than_the_codec() {
        let (layout, learned) = (Layout::new(&ModelConfig::demo()), init_flat(&ModelConfig::demo(), 1));
        let codec = SparseCodec::new(layout.total, 4096, 64, 0.9)
            .unwrap()
            .with(64, Rotation::of_round(1, 4096));
        for (text, bound) in [
            ("embedding_k = 256", 1e-5),
            ("by_energy = true", 1e-5),
            ("int8 = true", 1e-2),
        ] {
            let (variant, mut kept): (Variant, _) = (toml::from_str(text).unwrap(), learned.clone());
            let (mut sent, bytes) = variant.send(&codec, &layout, &mut kept).unwrap();
            assert!(
                (0.014..0.0175).contains(&(bytes as f64 / layout.total as f64)),
                "{text}: {bytes}"
            );
            send_signs(&mut kept, &mut sent, 4096, -1.0);
            assert!(
                (0..layout.total).all(|i| (sent[i] + kept[i] - learned[i]).abs() < bound),
                "{text}"
            );
        }
    }
}
