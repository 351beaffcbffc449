//! The verifier of a speed test. It needs the challenge, the commitment (a Merkle root), the seed that selects samples,
//! and the opening (the sampled rows with their Merkle paths), but no tensors.

use std::collections::BTreeMap;

use coordinatorless::types::Hash;
use trainer::config::Precision;

use super::{Challenge, Numbers, ROWS, Sample, factor, first_row, leaf};
use crate::merkle;

/// Number of random vectors in Freivalds' test (see [`super`]). A wrong row passes the test with one vector once in
/// 8191 times.
const VECTORS: usize = 2;

/// The opening does not show that the challenge was computed. Samples count from 0, products from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    #[error("the opening of these samples has {expected} bytes, found {found}")]
    Length { expected: u64, found: u64 },
    /// A number in the opening is too large to be a remainder modulo the challenge's prime.
    #[error("sample {sample}: a number is {found}, expected {expected} at most in magnitude")]
    Number { sample: usize, expected: i32, found: i16 },
    /// The commitment does not cover these rows.
    #[error("sample {sample}: the rows {end} product {product} of side {side} are not those of the commitment")]
    Path {
        sample: usize,
        /// `before` or `after` the product.
        end: &'static str,
        product: usize,
        side: usize,
    },
    /// A row at the end of a link (one or more products) does not follow from the same row at the start of the link,
    /// or it has a pattern that no true result has.
    #[error("sample {sample}: row {row} after product {product} of side {side} is not the true result")]
    Product {
        sample: usize,
        row: usize,
        product: usize,
        side: usize,
    },
}

/// Checks by samples that the peer computed the whole challenge before it published the commitment `root`. `seed`
/// selects the samples, and was unknown until then. Returns the number of operations in the challenge.
///
/// # Errors
/// See [`VerifyError`].
pub fn verify(
    challenge: &Challenge,
    root: &Hash,
    seed: &[u8; 32],
    samples: usize,
    opening: &[u8],
) -> Result<u128, VerifyError> {
    let samples = challenge.samples(root, seed, samples);
    let opened = read_opening(challenge, &samples, opening)?;
    let check = |chain: usize| {
        let test = ChainTest::new(challenge, chain, root, seed);
        let of_chain = samples
            .iter()
            .zip(&opened)
            .enumerate()
            .filter(|(_, (sample, _))| sample.chain == chain);
        let mut seen = BTreeMap::new();
        for (number, (sample, opened)) in of_chain {
            test.check(number, sample, opened, root)?;
            test.check_variety(number, sample, &opened.after, &mut seen)?;
        }
        Ok::<(), VerifyError>(())
    };
    let sampled = |chain: &usize| samples.iter().any(|sample| sample.chain == *chain);
    (0..challenge.chains().len()).filter(sampled).try_for_each(check)?;
    Ok(challenge.flops())
}

/// Checks the samples of one chain.
struct ChainTest<'a> {
    challenge: &'a Challenge,
    number: usize,
    numbers: Numbers,
    factor: Vec<i8>,
    /// Pairs of vectors `r` and `b^depth r` modulo `m` for Freivalds' test (see [`super`]). Empty for precisions that
    /// round sums.
    vectors: Vec<(Vec<i16>, Vec<i16>)>,
}

impl<'a> ChainTest<'a> {
    fn new(challenge: &'a Challenge, number: usize, root: &Hash, seed: &[u8; 32]) -> Self {
        let numbers = Numbers::of(challenge.precision());
        let factor = factor(challenge, number);
        let spec = &challenge.chains()[number];
        let count = if challenge.precision() == Precision::Bf16 {
            0
        } else {
            VECTORS
        };
        let vector = |which: usize| {
            // Like the samples, the vectors depend on the commitment, so the prover cannot prepare for them.
            let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/flops-freivalds");
            hasher
                .update(&challenge.key)
                .update(&root.0)
                .update(seed)
                .update(&[number as u8, which as u8]);
            let mut bytes = vec![0; 4 * spec.side];
            hasher.finalize_xof().fill(&mut bytes);
            let value = |four: &[u8; 4]| numbers.reduce(i64::from(u32::from_le_bytes(*four)));
            let r: Vec<i16> = bytes.as_chunks::<4>().0.iter().map(value).collect();
            let through = (0..spec.depth).fold(r.clone(), |r, _| {
                factor
                    .chunks(spec.side)
                    .map(|row| dot_factor(&numbers, row, &r))
                    .collect()
            });
            (r, through)
        };
        Self {
            challenge,
            number,
            vectors: (0..count).map(vector).collect(),
            numbers,
            factor,
        }
    }

    fn check(&self, number: usize, sample: &Sample, opened: &Opened, root: &Hash) -> Result<(), VerifyError> {
        let spec = &self.challenge.chains()[self.number];
        let (side, product) = (spec.side, (sample.link + 1) * spec.depth);
        let check_path = |end: &End, link: usize, which: &'static str| {
            let index = self.challenge.leaf_index(sample.chain, link, sample.block);
            let leaf = leaf(index, &end.rows);
            match merkle::root_of(leaf, self.challenge.leaves(), index, &end.path) == Some(*root) {
                true => Ok(()),
                false => Err(VerifyError::Path {
                    sample: number,
                    end: which,
                    product,
                    side,
                }),
            }
        };
        check_path(&opened.after, sample.link, "after")?;
        let before = match (&opened.before, sample.link.checked_sub(1)) {
            (Some(end), Some(link)) => {
                check_path(end, link, "before")?;
                end.rows.clone()
            }
            _ => {
                let rows = sample.block * ROWS..(sample.block + 1) * ROWS;
                rows.flat_map(|row| first_row(self.challenge, self.number, row))
                    .collect()
            }
        };
        for (row, (before, after)) in before.chunks(side).zip(opened.after.rows.chunks(side)).enumerate() {
            let again = || (0..spec.depth).fold(before.to_vec(), |row, _| self.numbers.times(&row, &self.factor));
            let holds = self
                .vectors
                .iter()
                .all(|(r, through)| dot(&self.numbers, after, r) == dot(&self.numbers, before, through))
                && (row != sample.row || again() == after);
            if !holds {
                return Err(VerifyError::Product {
                    sample: number,
                    row: sample.block * ROWS + row,
                    product,
                    side,
                });
            }
        }
        Ok(())
    }

    /// Refuses rows that are mostly zero, or multiples of each other. One false link can lead to such rows, and all later
    /// links are then true and cost almost nothing. `seen` has the rows of earlier samples, by link and row.
    fn check_variety<'r>(
        &self,
        number: usize,
        sample: &Sample,
        after: &'r End,
        seen: &mut BTreeMap<(usize, usize), &'r [i16]>,
    ) -> Result<(), VerifyError> {
        let spec = &self.challenge.chains()[self.number];
        for (row, values) in (sample.block * ROWS..).zip(after.rows.chunks(spec.side)) {
            // Two samples may select the same block.
            if seen.contains_key(&(sample.link, row)) {
                continue;
            }
            let zeros = values.iter().filter(|value| **value == 0).count();
            if 2 * zeros > spec.side || seen.values().any(|other| is_multiple(&self.numbers, values, other)) {
                return Err(VerifyError::Product {
                    sample: number,
                    row,
                    product: (sample.link + 1) * spec.depth,
                    side: spec.side,
                });
            }
            seen.insert((sample.link, row), values);
        }
        Ok(())
    }
}

/// Returns whether `a` is a multiple of `b` modulo `numbers.modulus`. `b` must not be all zero.
fn is_multiple(numbers: &Numbers, a: &[i16], b: &[i16]) -> bool {
    let mut pairs = a.iter().zip(b).map(|(a, b)| (i64::from(*a), i64::from(*b)));
    let ratio = pairs.clone().find(|(_, b)| *b != 0);
    ratio.is_some_and(|(over, under)| pairs.all(|(a, b)| numbers.reduce(a * under - b * over) == 0))
}

/// Returns the inner product modulo `numbers.modulus`.
fn dot(numbers: &Numbers, a: &[i16], b: &[i16]) -> i16 {
    numbers.reduce(a.iter().zip(b).map(|(a, b)| i64::from(*a) * i64::from(*b)).sum())
}

/// Returns the inner product of a row of the factor and a vector, modulo `numbers.modulus`.
fn dot_factor(numbers: &Numbers, a: &[i8], b: &[i16]) -> i16 {
    // Cannot overflow: there are at most 4096 terms, each at most 4095.
    let sum: i32 = a.iter().zip(b).map(|(a, b)| i32::from(*a) * i32::from(*b)).sum();
    numbers.reduce(i64::from(sum))
}

/// A block of rows at the start or the end of a link, with its Merkle path.
struct End {
    rows: Vec<i16>,
    path: Vec<Hash>,
}

/// An opened sample.
struct Opened {
    /// `None` for the first link: the verifier computes the rows at its start from the challenge.
    before: Option<End>,
    after: End,
}

/// Returns how many numbers and how many hashes the opening has for the start or the end of a link.
fn end_len(challenge: &Challenge, sample: &Sample, link: usize) -> (usize, usize) {
    let index = challenge.leaf_index(sample.chain, link, sample.block);
    (
        ROWS * challenge.chains[sample.chain].side,
        merkle::path_len(challenge.leaves(), index),
    )
}

/// Reads an opening. The samples follow each other without gaps:
///
/// ```text
/// rows before   ROWS * side i16, little-endian     } missing in a sample of the first link,
/// their path    32 bytes per hash                  } whose first rows follow from the seed
/// rows after    ROWS * side i16
/// their path    32 bytes per hash
/// ```
fn read_opening(challenge: &Challenge, samples: &[Sample], bytes: &[u8]) -> Result<Vec<Opened>, VerifyError> {
    let len = |sample: &Sample, link| {
        let (numbers, hashes) = end_len(challenge, sample, link);
        (2 * numbers + 32 * hashes) as u64
    };
    let before = |sample: &Sample| sample.link.checked_sub(1).map_or(0, |link| len(sample, link));
    let expected = samples
        .iter()
        .map(|sample| before(sample) + len(sample, sample.link))
        .sum();
    let found = bytes.len() as u64;
    if found != expected {
        return Err(VerifyError::Length { expected, found });
    }
    let mut rest = bytes;
    let half = Numbers::of(challenge.precision).half();
    let mut end = |number: usize, sample: &Sample, link: usize| {
        let (numbers, hashes) = end_len(challenge, sample, link);
        let (rows, after) = rest.split_at(2 * numbers);
        let (path, after) = after.split_at(32 * hashes);
        rest = after;
        let rows: Vec<i16> = rows
            .as_chunks::<2>()
            .0
            .iter()
            .map(|two| i16::from_le_bytes(*two))
            .collect();
        if let Some(&found) = rows.iter().find(|row| i32::from(**row).abs() > half) {
            return Err(VerifyError::Number {
                sample: number,
                expected: half,
                found,
            });
        }
        let path = path.as_chunks::<32>().0.iter().map(|hash| Hash(*hash)).collect();
        Ok(End { rows, path })
    };
    let open = |(number, sample): (usize, &Sample)| {
        Ok(Opened {
            before: sample
                .link
                .checked_sub(1)
                .map(|link| end(number, sample, link))
                .transpose()?,
            after: end(number, sample, sample.link)?,
        })
    };
    samples.iter().enumerate().map(open).collect()
}
