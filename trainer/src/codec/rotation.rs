//! Rotates each chunk before the sparse codec selects its largest values, with another rotation in each round.
//!
//! Without a rotation, a parameter moves only when its unsent change has grown to one of the largest in its chunk, which
//! takes tens of rounds. Until then, members learn the same change again and again, and the model overshoots. With a
//! rotation, every sent value is a mix of all parameters of its chunk. So each round sends a share of every change, with
//! some noise, in the same number of bytes. `launch/lab/results/learning.md` has the measurements.
//!
//! The rotation is a randomized Hadamard transform (as in DRIVE, arXiv 2105.08339): it flips random signs, then takes
//! sums and differences of pairs. Every processor rounds these operations alike. All members use the same rotation, so
//! peers sum contributions as they are, and rotate only the sum back.

use crate::cpu::vectorised;

/// The rotation of one round. It keeps lengths and angles. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rotation {
    /// 1 or -1 for each value of a chunk.
    signs: Vec<f32>,
}

impl Rotation {
    /// Returns the rotation of a round, for chunks of `chunk` values.
    pub fn of_round(round: u64, chunk: usize) -> Self {
        let mut bytes = vec![0; chunk];
        let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/rotation");
        hasher.update(&round.to_le_bytes()).finalize_xof().fill(&mut bytes);
        let signs = bytes.iter().map(|byte| if byte & 1 == 0 { 1.0 } else { -1.0 });
        Self { signs: signs.collect() }
    }

    /// Rotates consecutive chunks. The last one may be short.
    pub fn forward(&self, values: &mut [f32]) {
        self.for_each_chunk(values, |chunk, spare| {
            flip(chunk, &self.signs);
            hadamard(chunk, spare);
        });
    }

    /// Undoes [`Self::forward`], within [`Self::rounding`].
    pub fn backward(&self, values: &mut [f32]) {
        self.for_each_chunk(values, |chunk, spare| {
            hadamard(chunk, spare);
            flip(chunk, &self.signs);
        });
    }

    /// Returns the most by which a value of this chunk can change if the chunk is rotated there and back. Each of at most
    /// 32 passes errs by `2^-24` of the chunk's length; the bound is twice their sum.
    pub fn rounding(&self, chunk: &[f32]) -> f64 {
        let squares = chunk
            .iter()
            .take(self.signs.len())
            .map(|value| f64::from(*value).powi(2));
        squares.sum::<f64>().sqrt() / f64::from(1 << 18)
    }

    fn for_each_chunk(&self, values: &mut [f32], each: impl Fn(&mut [f32], &mut [f32])) {
        if !self.signs.is_empty() {
            let mut spare = vec![0.0; self.signs.len()];
            values
                .chunks_mut(self.signs.len())
                .for_each(|chunk| each(chunk, &mut spare));
        }
    }
}

vectorised! {
    fn flip(values: &mut [f32], signs: &[f32]) {
        values.iter_mut().zip(signs).for_each(|(value, sign)| *value *= sign);
    }
}

vectorised! {
    /// Runs the Walsh-Hadamard transform, which is its own inverse. Its factor `1 / sqrt(len)` is exact only if `len` is
    /// a power of four, so other lengths are cut into such pieces, the longest first.
    fn hadamard(values: &mut [f32], spare: &mut [f32]) {
        let mut rest = values;
        while !rest.is_empty() {
            let exponent = rest.len().ilog2() / 2;
            let (piece, after) = rest.split_at_mut(4_usize.pow(exponent));
            let (spare, factor) = (&mut spare[..piece.len()], 1.0 / (1 << exponent) as f32);
            let (mut from, mut to) = (piece, spare);
            for pass in 0..exponent {
                butterflies(from, to, if pass == 0 { factor } else { 1.0 });
                std::mem::swap(&mut from, &mut to);
            }
            if exponent % 2 == 1 {
                to.copy_from_slice(from);
            }
            rest = after;
        }
    }
}

/// Runs two levels of the transform on `factor` times `from`. A level writes the sums and differences of the two halves,
/// interleaved. In this form (Pease, 1968) all passes are alike, and the compiler vectorises them.
#[inline(always)]
fn butterflies(from: &[f32], to: &mut [f32], factor: f32) {
    let quarter = |index: usize| from[index * (from.len() / 4)..][..from.len() / 4].iter();
    let fours = quarter(0).zip(quarter(1)).zip(quarter(2)).zip(quarter(3));
    for ((((a, b), c), d), to) in fours.zip(to.as_chunks_mut().0) {
        let (a, b, c, d) = (a * factor, b * factor, c * factor, d * factor);
        let (a, b, c, d) = (a + c, b + d, a - c, b - d);
        *to = [a + b, a - b, c + d, c - d];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_transform_is_the_product_with_the_hadamard_matrix() {
        let values: Vec<f32> = (0..256).map(|i| (i * i % 23) as f32).collect();
        let entry = |row: usize, column: usize| (-1.0_f32).powi((row & column).count_ones() as i32) / 16.0;
        let expected: Vec<f32> = (0..256)
            .map(|row| (0..256).map(|i| entry(row, i) * values[i]).sum())
            .collect();
        let mut found = values;
        hadamard(&mut found, &mut [0.0; 256]);
        assert_eq!(found, expected);
    }

    /// All peers must round alike, so the order of the additions is part of the protocol.
    #[test]
    fn the_transform_has_the_bits_of_one_level_after_the_other() {
        for exponent in 0..=7 {
            let len = 4_usize.pow(exponent);
            let mut found: Vec<f32> = (0..len).map(|i| (i as f32 + 0.5).tan().powi(3)).collect();
            let mut expected: Vec<f32> = found.iter().map(|value| value / (1 << exponent) as f32).collect();
            for _ in 0..2 * exponent {
                let (first, second) = expected.split_at(len / 2);
                expected = first.iter().zip(second).flat_map(|(a, b)| [a + b, a - b]).collect();
            }
            hadamard(&mut found, &mut vec![0.0; len]);
            assert_eq!(found, expected, "{len} values");
        }
    }

    #[test]
    fn chunks_of_any_length_come_back_within_the_stated_rounding() {
        let rotation = Rotation::of_round(7, 4096);
        assert_ne!(rotation, Rotation::of_round(8, 4096));
        for len in [5, 64, 192, 2048, 4095, 4096] {
            let values: Vec<f32> = (0..len).map(|i| (i as f32).tan().powi(3)).collect();
            let mut found = values.clone();
            rotation.forward(&mut found);
            assert_ne!(found, values);
            rotation.backward(&mut found);
            let bound = rotation.rounding(&values);
            assert!(
                found.iter().zip(&values).all(|(a, b)| f64::from(a - b).abs() <= bound),
                "{len}"
            );
        }
    }
}
