//! Fits k and the outer rate to the number of members. `launch/lab/results/learning.md` has the measurements.
//!
//! **k.** Every member receives every contribution, so k falls until all of them fit a member's line.
//!
//! **The outer rate.** A contribution of k signs carries the share `e` of a chunk's energy, and the rest of it is noise.
//! The mean of `n` contributions is less noisy, so it bears a larger step: in proportion to `n e / (n e + noise)`. A
//! smaller k also delivers less of what a member has learned, namely `e / (1 - beta (1 - e))`, and the rate makes up for
//! that. A run's `outer_lr` is the rate for four members that send with the run's k.
//!
//! All machines get the same bits, because IEEE 754 defines the result of each operation, square roots included.

use crate::codec::{AnyCodec, Codec, SparseCodec};

/// The number of slices of a model that has as many chunks ([`crate::sums`]).
pub const SLICES: usize = 32;
/// The number of members for which a run's settings hold. Fewer members change nothing.
const PLANNED_MEMBERS: u64 = 4;
/// k falls at most to this part of a chunk: 16 of 4096. With less, more members no longer learn more.
const LEAST_DENSITY: usize = 256;

/// Returns the codec with the largest k at which the contributions of the other members take at most `bytes`, or as much
/// as they take with four members. Only the sparse codec changes.
#[must_use]
pub fn codec_for(planned: &AnyCodec, members: u64, bytes: u64) -> AnyCodec {
    let AnyCodec::Sparse(codec) = planned else {
        return planned.clone();
    };
    let with = |k: usize| codec.with(k, codec.rotation());
    let bytes = bytes.max((PLANNED_MEMBERS - 1) * codec.max_total_bytes());
    let fits = |k: &usize| with(*k).max_total_bytes().saturating_mul(members.saturating_sub(1)) <= bytes;
    let (mut least, mut most) = ((codec.chunk() / LEAST_DENSITY).clamp(1, codec.k()), codec.k());
    while least < most {
        let middle = (least + most).div_ceil(2);
        (least, most) = if fits(&middle) {
            (middle, most)
        } else {
            (least, middle - 1)
        };
    }
    AnyCodec::Sparse(with(least))
}

/// Returns the k with which `members` send if they sum by slice ([`crate::sums`]), unless the run names one: 64 of 4096.
/// A summer fetches its slice from all members, so k falls from 256 members on.
#[must_use]
pub fn sliced_k(chunk: usize, members: u64) -> usize {
    (chunk / (members / 4).clamp(64, LEAST_DENSITY as u64) as usize).max(1)
}

/// Returns the k of a slice's sum, unless the run names one: 1024 of 4096.
#[must_use]
pub fn sum_k(chunk: usize) -> usize {
    chunk / 4
}

/// Returns the factor on the outer rate for contributions of so many `tokens` each, which the codec `used` has encoded
/// instead of the run's `planned` one. Unequal contributions count as fewer, since the large ones decide the mean.
#[must_use]
pub fn outer_factor(planned: &AnyCodec, used: &AnyCodec, tokens: &[u64], noise: f64) -> f64 {
    let (AnyCodec::Sparse(planned), AnyCodec::Sparse(used)) = (planned, used) else {
        return 1.0;
    };
    let sum = |of: fn(f64) -> f64| tokens.iter().fold(0.0, |sum, tokens| sum + of(*tokens as f64));
    let (total, squares) = (sum(|tokens| tokens), sum(|tokens| tokens * tokens));
    let members = (total * total / squares.max(1.0)).max(PLANNED_MEMBERS as f64);
    rate(used, members, noise) / rate(planned, PLANNED_MEMBERS as f64, noise)
}

/// Returns the best outer rate, up to a constant factor.
fn rate(codec: &SparseCodec, members: f64, noise: f64) -> f64 {
    let (energy, beta) = (energy(codec), f64::from(codec.beta()));
    let delivered = energy / (1.0 - beta * (1.0 - energy));
    members * energy / (members * energy + noise) / delivered
}

/// Returns the share of a rotated chunk's energy that its k signs carry. The formula fits Gaussian values.
fn energy(codec: &SparseCodec) -> f64 {
    let density = codec.k() as f64 / codec.chunk() as f64;
    (2.55 * (density * density.sqrt()).sqrt()).min(0.7)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::codec::DenseCodec;
    use crate::config::ModelConfig;
    use crate::model::init_flat;

    const BILLION: usize = 1_000_000_000;

    fn sparse(params: usize, k: usize) -> AnyCodec {
        AnyCodec::Sparse(SparseCodec::new(params, 4096, k, 0.5).unwrap().rotated(7))
    }

    #[test]
    fn k_falls_until_the_exchange_fits_the_line() {
        let (planned, line) = (sparse(BILLION, 256), 300_000_000);
        assert_eq!(codec_for(&planned, 4, 1), planned);
        assert_eq!(codec_for(&planned, 6, line), planned);
        for members in [8, 16, 32, 48] {
            let AnyCodec::Sparse(codec) = codec_for(&planned, members, line) else {
                panic!("another codec");
            };
            let traffic = |k| sparse(BILLION, k).max_total_bytes() * (members - 1);
            assert!(traffic(codec.k()) <= line && traffic(codec.k() + 1) > line, "{members}");
        }
        assert_eq!(codec_for(&planned, u64::MAX, line), sparse(BILLION, 16));
        assert_eq!(codec_for(&sparse(BILLION, 8), 1000, line), sparse(BILLION, 8));
        let dense = AnyCodec::Dense(DenseCodec::fp32(4096).unwrap());
        assert_eq!(codec_for(&dense, 1000, 1), dense);
    }

    #[test]
    fn the_outer_rate_rises_with_equal_contributions_and_with_a_smaller_k() {
        let (planned, small) = (sparse(4096, 256), sparse(4096, 16));
        let factor = |used, tokens: &[u64]| outer_factor(&planned, used, tokens, 0.6);
        for few in [&[][..], &[0], &[9], &[9; 4], &[900, 1, 1, 1, 1, 1, 1]] {
            assert_eq!(factor(&planned, few), 1.0, "{few:?}");
        }
        assert_eq!(outer_factor(&planned, &planned, &[9; 64], 0.0), 1.0);
        let all = [16, 64, 1024].map(|members| factor(&planned, &vec![u64::MAX; members]));
        assert!(
            1.25 < all[0] && all[0] < all[1] && all[1] < all[2] && all[2] < 1.5,
            "{all:?}"
        );
        assert!(factor(&small, &[9; 64]) > 3.0 * factor(&small, &[9; 4]));
        assert!(factor(&small, &[9; 64]) > 5.0 * all[1]);
    }

    #[test]
    fn the_formula_gives_the_energy_that_the_codec_sends() {
        let values = init_flat(&ModelConfig::demo(), 1);
        let squares = |values: &[f32]| values.iter().map(|value| f64::from(value * value)).sum::<f64>();
        for k in [16, 64, 256] {
            let codec = SparseCodec::new(values.len(), 4096, k, 0.5).unwrap().rotated(1);
            let mut unsent = values.clone();
            codec.encode_in_place(&vec![0.0; values.len()], &mut unsent, 1).unwrap();
            let sent = 1.0 - squares(&unsent) / squares(&values);
            assert!((energy(&codec) / sent - 1.0).abs() < 0.1, "k = {k}: {sent}");
        }
    }
}
