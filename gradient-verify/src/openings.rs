//! Openings: the bytes with which an audited member shows its accumulators. An accumulator is what the member has
//! learned but not sent yet.
//!
//! The member's commit (its signed description of the round) names the accumulators before and after the round by their
//! BLAKE3 hashes. Such a hash covers the `f32` values in little-endian order, and behind them the round's sketches
//! ([`trainer::sketch`]) if the run has any. So an accumulator is an ordinary blob that any peer can fetch by its hash.
//!
//! **Small models.** The member shows the whole accumulator ([`Opening`]).
//!
//! **Large models.** The member shows 32 or 100 *leaves*: pieces of [`ACCUMULATOR_LEAF`] values (16 KiB), each with the
//! hashes that prove its place in the accumulator ([`open_leaves`]). BLAKE3 hashes its input as a Merkle tree: each
//! node is the hash of the two nodes below it. Each leaf needs two hashes, 64 bytes, for each level of this tree. The
//! format is that of `bao`, which peers also use to transfer blobs. A record that follows the member's commit
//! selects the leaves, so the member does not know them
//! when it commits. If a share `f` of the leaves is
//! false, `n` leaves miss it with probability `(1-f)^n`: 100 leaves miss a false tenth less than once in 30,000 audits,
//! and 32 leaves once in 30.
//!
//! For 16 million parameters, 100 leaves take 1.7 MB instead of 64 MB and are checked in 0.04 s on one core. Each
//! doubling of the model adds 64 bytes per leaf.

use std::io::Cursor;

use bao_tree::io::BaoContentItem;
use bao_tree::io::outboard::PreOrderMemOutboard;
use bao_tree::io::sync::{DecodeResponseIter, encode_ranges_validated};
use bao_tree::{BaoTree, BlockSize, ChunkNum, ChunkRanges};
use coordinatorless::types::Hash;
use trainer::codec::ACCUMULATOR_LEAF;

const VALUE_BYTES: usize = size_of::<f32>();
const LEAF_BYTES: u64 = 4 * ACCUMULATOR_LEAF as u64;
/// Binary logarithm of the number of BLAKE3 chunks (1024 bytes each) in a leaf.
const LEAF_LOG: u8 = 4;
const LEAF_CHUNKS: u64 = 1 << LEAF_LOG;

/// Returns the bytes of an accumulator. Their BLAKE3 hash is [`trainer::codec::accumulator_root`].
#[must_use]
pub fn accumulator_bytes(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

/// One of the two accumulators of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    /// The accumulator at the start of the round.
    Before,
    /// The accumulator at the end of the round.
    After,
}

impl std::fmt::Display for Which {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Which::Before => "before",
            Which::After => "after",
        })
    }
}

/// Why the bytes of an accumulator, or of some of its leaves, were refused.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum OpeningError {
    /// The bytes are not the accumulator that the commit names. This accuses nobody, since anyone may have sent the
    /// bytes.
    #[error("the accumulator {which} the round hashes to {found}, the commit names {expected}")]
    Root { which: Which, expected: Hash, found: Hash },
    /// The bytes do not prove that the leaves belong to the accumulator that the commit names. This accuses nobody,
    /// since anyone may have sent the bytes.
    #[error("the leaves of the accumulator {which} the round are not proven: {why}")]
    Proof { which: Which, why: String },
    /// The commit names an accumulator that does not have one value for each parameter of the model.
    #[error("the accumulator {which} the round has {found} bytes, this model's have {expected}")]
    Length {
        which: Which,
        expected: usize,
        found: usize,
    },
    /// The commit names an accumulator with an infinite value or NaN. Honest members never publish one.
    #[error("value {index} of the accumulator {which} the round is {found}, expected a finite number")]
    NotFinite {
        which: Which,
        /// The parameter that the value belongs to.
        index: usize,
        found: f32,
    },
}

/// A whole accumulator that was checked: it has the hash that the commit names, the model's length, and only finite
/// values.
#[derive(Clone, Copy, Debug)]
pub struct Opening<'a> {
    values: &'a [[u8; VALUE_BYTES]],
}

impl<'a> Opening<'a> {
    /// Checks `bytes` against the hash in the commit and a model of `params` parameters. Allocates nothing.
    ///
    /// # Errors
    /// The hash is checked first. So after any error but [`OpeningError::Root`], it is certain that the commit names
    /// these bytes.
    pub fn open(which: Which, bytes: &'a [u8], root: &Hash, params: usize) -> Result<Self, OpeningError> {
        let hash = Hash::of(bytes);
        if hash != *root {
            return Err(OpeningError::Root {
                which,
                expected: *root,
                found: hash,
            });
        }
        let expected = params.saturating_mul(VALUE_BYTES);
        if bytes.len() != expected {
            return Err(OpeningError::Length {
                which,
                expected,
                found: bytes.len(),
            });
        }
        let opening = Self {
            values: bytes.as_chunks().0,
        };
        match opening.values().enumerate().find(|(_, value)| !value.is_finite()) {
            Some((index, found)) => Err(OpeningError::NotFinite { which, index, found }),
            None => Ok(opening),
        }
    }

    /// Returns the values in the model's order.
    pub fn values(&self) -> impl Iterator<Item = f32> + 'a {
        self.values.iter().map(|bytes| f32::from_le_bytes(*bytes))
    }
}

/// Returns the number of leaves in an accumulator of `params` values.
#[must_use]
pub fn leaf_count(params: usize) -> u64 {
    (params as u64).div_ceil(ACCUMULATOR_LEAF as u64)
}

fn tree(bytes: u64) -> BaoTree {
    BaoTree::new(bytes, BlockSize::from_chunk_log(LEAF_LOG))
}

fn ranges(leaves: &[u64]) -> ChunkRanges {
    leaves.iter().fold(ChunkRanges::empty(), |all, leaf| {
        let from = leaf.saturating_mul(LEAF_CHUNKS);
        all | ChunkRanges::from(ChunkNum(from)..ChunkNum(from.saturating_add(LEAF_CHUNKS)))
    })
}

/// Returns the bytes with which a member shows some leaves of its accumulator: the accumulator's length, then hashes
/// and leaves from the root of the tree down.
///
/// # Errors
/// A leaf lies beyond the accumulator's end.
pub fn prove_leaves(accumulator: &[u8], leaves: &[u64]) -> std::io::Result<Vec<u8>> {
    let outboard = PreOrderMemOutboard::create(accumulator, BlockSize::from_chunk_log(LEAF_LOG));
    let mut proof = (accumulator.len() as u64).to_le_bytes().to_vec();
    encode_ranges_validated(accumulator, &outboard, &ranges(leaves), &mut proof).map_err(std::io::Error::other)?;
    Ok(proof)
}

/// Checks an opening of `leaves` (in ascending order) against the accumulator's hash, and returns their values in
/// order. Memory is never allocated for a length that the opening only claims.
///
/// # Errors
/// [`OpeningError::Proof`] accuses nobody, since anyone may have sent the bytes. [`OpeningError::NotFinite`] accuses
/// the member, since the hashes prove that its commit covers the value.
pub fn open_leaves(
    which: Which,
    proof: &[u8],
    root: &Hash,
    params: usize,
    leaves: &[u64],
) -> Result<Vec<f32>, OpeningError> {
    let refuse = |why: String| OpeningError::Proof { which, why };
    let bytes = 4 * params as u64;
    let (length, encoded) = proof
        .split_first_chunk::<8>()
        .ok_or_else(|| refuse(format!("it has {} bytes, expected at least 8", proof.len())))?;
    let claimed = u64::from_le_bytes(*length);
    if claimed != bytes {
        return Err(refuse(format!(
            "it opens an accumulator of {claimed} bytes, but this model's have {bytes}"
        )));
    }
    let ordered = leaves.windows(2).all(|pair| pair[0] < pair[1]);
    if !ordered || leaves.last().is_none_or(|last| *last >= leaf_count(params)) {
        return Err(refuse(
            "the leaves are out of order, or beyond the accumulator's end".to_owned(),
        ));
    }
    let asked = ranges(leaves);
    let mut rest = Cursor::new(encoded);
    let mut values = Vec::with_capacity(leaves.len() * ACCUMULATOR_LEAF);
    let items = DecodeResponseIter::new(root.0.into(), tree(bytes), &mut rest, &asked);
    for item in items {
        match item.map_err(|error| refuse(error.to_string()))? {
            BaoContentItem::Parent(_) => {}
            BaoContentItem::Leaf(leaf) => {
                let numbers = leaf.data.as_chunks::<4>().0;
                values.extend(numbers.iter().map(|bytes| f32::from_le_bytes(*bytes)));
            }
        }
    }
    let left = encoded.len() as u64 - rest.position();
    let expected: u64 = leaves
        .iter()
        .map(|leaf| LEAF_BYTES.min(bytes - leaf * LEAF_BYTES) / 4)
        .sum();
    if left > 0 || values.len() as u64 != expected {
        return Err(refuse(format!(
            "it has {} values and {left} bytes after them, expected {expected} and none",
            values.len()
        )));
    }
    match values.iter().position(|value| !value.is_finite()) {
        Some(at) => Err(OpeningError::NotFinite {
            which,
            index: leaves[at / ACCUMULATOR_LEAF] as usize * ACCUMULATOR_LEAF + at % ACCUMULATOR_LEAF,
            found: values[at],
        }),
        None => Ok(values),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use trainer::codec::{accumulator_root, accumulator_zero_root};

    use super::*;

    fn open(bytes: &[u8], params: usize) -> Result<Vec<f32>, OpeningError> {
        Opening::open(Which::After, bytes, &Hash::of(bytes), params).map(|opening| opening.values().collect())
    }

    #[test]
    fn an_accumulator_opens_to_the_values_it_was_made_of() {
        let values = [0.0, -0.0, 1.5, -3e38, f32::MIN_POSITIVE / 2.0];
        assert_eq!(open(&accumulator_bytes(&values), 5).unwrap(), values);
    }

    #[test]
    fn an_accumulator_opens_to_the_hash_of_the_trainer() {
        let values: Vec<f32> = (0..10_000).map(|i| i as f32).collect();
        let root = Hash(accumulator_root(&values));
        assert!(Opening::open(Which::Before, &accumulator_bytes(&values), &root, 10_000).is_ok());
        let root = Hash(accumulator_zero_root(10_000));
        assert!(Opening::open(Which::Before, &[0; 40_000], &root, 10_000).is_ok());
    }

    #[test]
    fn other_bytes_than_those_committed_to_are_refused_before_anything_else() {
        let root = Hash::of(&accumulator_bytes(&[1.0, 2.0]));
        let result = Opening::open(Which::Before, &[1, 2, 3], &root, 2);
        assert!(
            matches!(
                result,
                Err(OpeningError::Root {
                    which: Which::Before,
                    ..
                })
            ),
            "{result:?}"
        );
    }

    #[test]
    fn a_wrong_length_is_refused_even_if_committed_to() {
        for bytes in [0, 1, 7, 9, 12] {
            let expected = OpeningError::Length {
                which: Which::After,
                expected: 8,
                found: bytes,
            };
            assert_eq!(open(&vec![0; bytes], 2), Err(expected));
        }
    }

    #[test]
    fn a_value_that_is_not_finite_is_refused_even_if_committed_to() {
        for value in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
            let result = open(&accumulator_bytes(&[0.0, value, 1.0]), 3);
            assert!(
                matches!(result, Err(OpeningError::NotFinite { index: 1, .. })),
                "{result:?}"
            );
        }
    }

    fn values(params: usize) -> Vec<f32> {
        (0..params).map(|i| (i as f32).sin()).collect()
    }

    fn opened(params: usize, leaves: &[u64], change: impl Fn(&mut Vec<u8>)) -> Result<Vec<f32>, OpeningError> {
        let values = values(params);
        let mut proof = prove_leaves(&accumulator_bytes(&values), leaves).unwrap();
        change(&mut proof);
        open_leaves(Which::After, &proof, &Hash(accumulator_root(&values)), params, leaves)
    }

    #[test]
    fn leaves_open_to_the_committed_values_and_so_does_a_short_last_leaf() {
        for params in [1, 4096, 4097, 8192, 50_000, 123_457] {
            let all = values(params);
            let count = leaf_count(params);
            let some: Vec<u64> = (0..count).filter(|leaf| leaf % 3 == 0 || *leaf + 1 == count).collect();
            let expected: Vec<f32> = some
                .iter()
                .flat_map(|leaf| all.chunks(ACCUMULATOR_LEAF).nth(*leaf as usize).unwrap())
                .copied()
                .collect();
            assert_eq!(opened(params, &some, |_| ()).unwrap(), expected, "{params}");
        }
    }

    #[test]
    fn a_proof_with_any_byte_changed_cut_or_lengthened_is_refused_and_accuses_nobody() {
        let leaves = [0, 5, 12];
        let length = prove_leaves(&accumulator_bytes(&values(50_000)), &leaves)
            .unwrap()
            .len();
        for at in (0..length).step_by(97).chain(0..9).chain([length - 1]) {
            let error = opened(50_000, &leaves, |proof| proof[at] ^= 1).unwrap_err();
            assert!(matches!(error, OpeningError::Proof { .. }), "{at}: {error}");
        }
        for kept in [0, 7, 8, 100, length - 1] {
            assert!(opened(50_000, &leaves, |proof| proof.truncate(kept)).is_err(), "{kept}");
        }
        let error = opened(50_000, &leaves, |proof| proof.push(0)).unwrap_err();
        assert!(error.to_string().contains("1 bytes after them"), "{error}");
    }

    #[test]
    fn other_leaves_than_those_asked_for_are_refused() {
        let (params, all) = (50_000, values(50_000));
        let root = Hash(accumulator_root(&all));
        let proof = prove_leaves(&accumulator_bytes(&all), &[3, 4]).unwrap();
        for asked in [&[4, 5][..], &[3], &[3, 4, 6], &[4, 3], &[3, 3], &[99], &[]] {
            let result = open_leaves(Which::Before, &proof, &root, params, asked);
            assert!(
                matches!(result, Err(OpeningError::Proof { .. })),
                "{asked:?}: {result:?}"
            );
        }
        let other = Hash(accumulator_root(&all[1..]));
        assert!(open_leaves(Which::Before, &proof, &other, params, &[3, 4]).is_err());
        assert!(open_leaves(Which::Before, &proof, &root, params + 1, &[3, 4]).is_err());
    }

    #[test]
    fn a_value_that_is_not_finite_is_named_by_its_parameter() {
        let mut all = values(50_000);
        all[5 * ACCUMULATOR_LEAF + 7] = f32::NAN;
        let bytes = accumulator_bytes(&all);
        let proof = prove_leaves(&bytes, &[2, 5]).unwrap();
        let result = open_leaves(Which::Before, &proof, &Hash::of(&bytes), 50_000, &[2, 5]);
        assert!(
            matches!(result, Err(OpeningError::NotFinite { index, .. }) if index == 5 * ACCUMULATOR_LEAF + 7),
            "{result:?}"
        );
    }

    #[test]
    fn a_hundred_leaves_cost_little_whatever_the_model() {
        // This accumulator has 3907 leaves, in a tree of twelve levels.
        let params = 16_000_000;
        let all = values(params);
        let bytes = accumulator_bytes(&all);
        let leaves: Vec<u64> = (0..100).map(|i| i * 39).collect();
        let began = std::time::Instant::now();
        let proof = prove_leaves(&bytes, &leaves).unwrap();
        let proving = began.elapsed();
        let began = std::time::Instant::now();
        let found = open_leaves(Which::After, &proof, &Hash::of(&bytes), params, &leaves).unwrap();
        let opening = began.elapsed();
        assert_eq!(found.len(), 100 * ACCUMULATOR_LEAF);
        println!(
            "100 of {} leaves: {} bytes, of which {} hashes and length; proven in {proving:?} (all hashed), opened in {opening:?}",
            leaf_count(params),
            proof.len(),
            proof.len() - 100 * LEAF_BYTES as usize
        );
        // Each leaf adds at most 64 bytes per level.
        assert!(
            proof.len() <= 8 + 100 * (LEAF_BYTES as usize + 12 * 64),
            "{}",
            proof.len()
        );
    }
}
