//! The cosines between all pairs of a round's contributions, from one decoding pass.
//!
//! The values of a block are sorted by position, and only values at the same position are multiplied. Sparse
//! contributions share few positions, so this is cheap: at k = 64, a value of 64 honest members meets one other.
//!
//! Liars can all send the same positions. So with more than [`EXACT`] contributions, only a sample of the positions
//! counts, and in a large model a value costs at most 32 multiplications on average. The sample follows from a hash of
//! all contributions. A liar that adapts its contribution to the sample thereby draws another one. Trying many does not
//! help it with the sparse codec, whose caps spread a contribution over all chunks. With a dense codec, a lie at a few
//! positions can escape the sample.
//!
//! A thread holds four bytes for each ordered pair (4 MiB for 1,024 contributions), and the sampled values of one block.

use std::ops::Range;

use crate::codec::{Caps, Codec, DecodeError};
use crate::parallel::{run, split};

/// The cosine of equal directions.
pub(super) const ONE: i64 = 1 << 30;

/// Most contributions that are compared at every position.
const EXACT: usize = 64;

/// Fewest positions of a sample. A smaller model is compared at every position.
const SMALLEST_SAMPLE: usize = 1 << 20;

/// The memory that the threads may take together for the values of their blocks. One thread always runs.
const ENTRY_BYTES: usize = 512 << 20;

/// The index of a contribution that does not decode, and the reason.
type Undecodable = (usize, DecodeError);

/// A symmetric matrix of cosines, in units of `1 / ONE`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Cosines {
    rows: Vec<Vec<i32>>,
    /// Number of positions that were compared.
    positions: usize,
}

impl Cosines {
    /// Compares contributions, given as their blocks and their norms. One without a norm has the cosine zero with
    /// all others.
    pub(super) fn of<C: Codec>(
        codec: &C,
        contributions: &[Vec<&[u8]>],
        norms: &[u64],
        caps: &Caps,
        threads: usize,
    ) -> Result<Self, Undecodable> {
        let sample = Sample::of(contributions, codec.params(), threads);
        let pass = &Pass {
            codec,
            contributions,
            norms,
            caps,
            sample,
        };
        let threads = threads.min(ENTRY_BYTES / pass.bytes_of_thread()).max(1);
        let jobs = split(codec.blocks(), threads).map(|blocks| move || pass.products(blocks));
        let mut all = vec![0; row_start(contributions.len())];
        for products in run(jobs.collect()) {
            all.iter_mut().zip(products?).for_each(|(all, part)| *all += part);
        }
        let cosine = |a: usize, b: usize| {
            let product = |a: usize, b: usize| all[row_start(a.max(b)) + a.min(b)] as f64;
            // Every processor rounds these operations alike.
            let lengths = (product(a, a) * product(b, b)).sqrt().max(1.0);
            let cosine = if a == b { 1.0 } else { product(a, b) / lengths };
            (cosine * ONE as f64) as i32
        };
        let members = 0..contributions.len();
        let row = |a| members.clone().map(|b| cosine(a, b)).collect();
        Ok(Self {
            rows: members.clone().map(row).collect(),
            positions: codec.params() >> sample.shift,
        })
    }

    /// Returns the cosines of one contribution with all, itself included.
    pub(super) fn row(&self, member: usize) -> impl Iterator<Item = i64> + Clone {
        self.rows[member].iter().map(|cosine| i64::from(*cosine))
    }

    /// Returns the standard deviation of the cosine between two random directions.
    pub(super) fn chance(&self) -> i64 {
        ONE / self.positions.isqrt().max(1) as i64
    }
}

/// Returns where a row begins in the lower triangle of a matrix, diagonal included.
fn row_start(row: usize) -> usize {
    row * (row + 1) / 2
}

/// The positions that count: one of each `2^shift` consecutive ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    /// At most 8, so that a byte is enough for a draw.
    shift: u32,
    seed: [u8; 32],
}

impl Sample {
    fn of(contributions: &[Vec<&[u8]>], params: usize, threads: usize) -> Self {
        let wanted = contributions.len().div_ceil(EXACT).next_power_of_two();
        let shift = wanted.min(params / SMALLEST_SAMPLE).clamp(1, 256).ilog2();
        let seed = match shift {
            0 => [0; 32],
            _ => hash_of_all(contributions, threads),
        };
        Self { shift, seed }
    }

    /// Returns, for each group of positions in a block of `len` parameters, the position within it that counts.
    fn draws(&self, block: usize, len: usize) -> Vec<u8> {
        let mut draws = vec![0; len.div_ceil(1 << self.shift)];
        if self.shift > 0 {
            let mut hasher = blake3::Hasher::new_keyed(&self.seed);
            hasher.update(&(block as u64).to_le_bytes());
            hasher.finalize_xof().fill(&mut draws);
            draws.iter_mut().for_each(|draw| *draw >>= 8 - self.shift);
        }
        draws
    }
}

/// Returns a hash that depends on every byte of the contributions, and not on their order.
fn hash_of_all(contributions: &[Vec<&[u8]>], threads: usize) -> [u8; 32] {
    fn hash<T: AsRef<[u8]>>(parts: &[T]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/compared positions");
        for part in parts {
            hasher.update(part.as_ref());
        }
        *hasher.finalize().as_bytes()
    }
    let hash_each = |range: Range<usize>| -> Vec<_> { contributions[range].iter().map(|one| hash(one)).collect() };
    let jobs = split(contributions.len(), threads).map(|range| move || hash_each(range));
    let mut hashes = run(jobs.collect()).concat();
    hashes.sort_unstable();
    hash(&hashes)
}

/// A sampled value of a contribution.
#[derive(Clone, Copy, Default)]
struct Entry {
    /// The group of positions, counted within the block.
    group: u32,
    member: u32,
    /// The value over the contribution's norm, in units of `1 / ONE`.
    value: i32,
}

struct Pass<'a, C> {
    codec: &'a C,
    contributions: &'a [Vec<&'a [u8]>],
    norms: &'a [u64],
    caps: &'a Caps,
    sample: Sample,
}

impl<C: Codec> Pass<'_, C> {
    /// Estimates the memory for two copies of a block's sampled values. An encoded value takes about a byte or more.
    fn bytes_of_thread(&self) -> usize {
        let encoded = (self.codec.max_total_bytes() as usize).div_ceil(self.codec.blocks());
        let values = encoded.min(self.codec.blocks_params(0..1).len()) * self.contributions.len();
        (2 * size_of::<Entry>() * (values >> self.sample.shift)).max(1)
    }

    /// Returns the lower triangle of the inner products over some blocks. A norm is rounded down by less than half, so
    /// the entries of a contribution have a length below `2 * ONE`, and every sum of products stays below 2^62.
    fn products(&self, blocks: Range<usize>) -> Result<Vec<i64>, Undecodable> {
        let mut products = vec![0; row_start(self.contributions.len())];
        let (mut reader, mut entries, mut sorted) = (self.codec.reader(), Vec::new(), Vec::new());
        for block in blocks {
            let draws = self
                .sample
                .draws(block, self.codec.blocks_params(block..block + 1).len());
            self.read(&mut reader, block, &draws, &mut entries)?;
            sort_by_group(&entries, draws.len(), &mut sorted);
            for group in sorted.chunk_by(|a, b| a.group == b.group) {
                for (at, entry) in group.iter().enumerate() {
                    let row = &mut products[row_start(entry.member as usize)..];
                    for other in &group[..=at] {
                        row[other.member as usize] += i64::from(entry.value) * i64::from(other.value);
                    }
                }
            }
        }
        Ok(products)
    }

    /// Replaces `entries` with the sampled values of a block, in the order of the contributions.
    fn read(
        &self,
        reader: &mut C::Reader,
        block: usize,
        draws: &[u8],
        entries: &mut Vec<Entry>,
    ) -> Result<(), Undecodable> {
        entries.clear();
        let shift = self.sample.shift;
        for (member, (blocks, norm)) in self.contributions.iter().zip(self.norms).enumerate() {
            // No value exceeds the norm, so its product with this factor is at most 2^62.
            let factor = (ONE << 32).checked_div(*norm as i64).unwrap_or(0);
            let keep = |index: usize, value: i64| {
                let group = index >> shift;
                if (group << shift) + usize::from(draws[group]) == index {
                    entries.push(Entry {
                        group: group as u32,
                        member: member as u32,
                        value: (value * factor / (1 << 32)) as i32,
                    });
                }
            };
            let read = self.codec.for_each_value(reader, block, blocks[block], self.caps, keep);
            read.map_err(|error| (member, error))?;
        }
        Ok(())
    }
}

/// Sorts by counting. Entries of one group keep their order.
fn sort_by_group(entries: &[Entry], groups: usize, sorted: &mut Vec<Entry>) {
    let mut next = vec![0usize; groups];
    entries.iter().for_each(|entry| next[entry.group as usize] += 1);
    let mut start = 0;
    for next in &mut next {
        start += std::mem::replace(next, start);
    }
    sorted.resize(entries.len(), Entry::default());
    for entry in entries {
        let next = &mut next[entry.group as usize];
        sorted[*next] = *entry;
        *next += 1;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::codec::reference::heavy_tailed;
    use crate::codec::{DenseCodec, SparseCodec};

    fn cosines_are_those_of_the_decoded_vectors<C: Codec>(codec: &C) {
        let (common, zeros) = (heavy_tailed(codec.params(), 1), vec![0.0; codec.params()]);
        let encode = |(seed, share): (u64, f32)| {
            let own = heavy_tailed(codec.params(), seed);
            let mixed: Vec<f32> = own.iter().zip(&common).map(|(a, b)| a + share * b).collect();
            codec.encode(&zeros, &mixed).unwrap().shards
        };
        let shards = [(2, 1.0), (3, 3.0), (4, -2.0)].map(encode);
        let (blocks, caps) = (shards.each_ref().map(|one| codec.split(one).unwrap()), Caps::default());
        let norm = |blocks: &Vec<&[u8]>| codec.norm_squared(blocks, &caps).unwrap().isqrt() as u64;
        let cosines = Cosines::of(codec, &blocks, &blocks.each_ref().map(norm), &caps, 2).unwrap();
        let dense = shards.each_ref().map(|one| codec.to_dense(one).unwrap());
        let dot = |a: usize, b: usize| -> f64 { dense[a].iter().zip(&dense[b]).map(|(a, b)| f64::from(a * b)).sum() };
        for a in 0..3 {
            for (b, found) in cosines.row(a).enumerate() {
                let expected = dot(a, b) / (dot(a, a) * dot(b, b)).sqrt();
                assert!(expected.abs() > 0.1, "{expected}");
                assert!((found as f64 / ONE as f64 - expected).abs() < 1e-5, "{a} and {b}");
            }
        }
    }

    #[test]
    fn every_codec_gives_the_cosines_of_what_it_decodes() {
        const PARAMS: usize = 64 * 4096 + 5000;
        cosines_are_those_of_the_decoded_vectors(&SparseCodec::new(PARAMS, 4096, 64, 0.0).unwrap());
        cosines_are_those_of_the_decoded_vectors(&DenseCodec::int8(PARAMS).unwrap());
    }

    #[test]
    fn the_sample_shrinks_with_many_contributions_to_a_large_model() {
        let shift = |members: usize, params| Sample::of(&vec![Vec::new(); members], params, 1).shift;
        let large = [3, 64, 65, 128, 1024].map(|members| shift(members, 1 << 30));
        assert_eq!(large, [0, 0, 1, 1, 4]);
        assert_eq!([shift(1024, 120_000), shift(1024, 5_000_000)], [0, 2]);
    }

    #[test]
    fn one_changed_byte_draws_another_sample_and_another_order_does_not() {
        let mut bytes: Vec<[u8; 2]> = (0..200).map(|member| [member, 0]).collect();
        let draws = |bytes: &[[u8; 2]], threads| {
            let blocks: Vec<Vec<&[u8]>> = bytes.iter().map(|one| one.chunks(1).collect()).collect();
            Sample::of(&blocks, 1 << 30, threads).draws(7, 4000)
        };
        let first = draws(&bytes, 1);
        bytes.reverse();
        assert_eq!(draws(&bytes, 3), first);
        bytes[150][1] = 1;
        let same = draws(&bytes, 1).iter().zip(&first).filter(|(a, b)| a == b).count();
        assert!((200..300).contains(&same), "{same} of 1000 draws among four positions");
    }
}
