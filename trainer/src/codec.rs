//! Codecs: turn a pseudo-gradient (the model before a member's training minus the model after it) into the bytes of a
//! contribution, and the bytes of many contributions into one integer sum.
//!
//! A run chooses one of three ([`AnyCodec`]). [`sparse`] sends the sign of the few largest values; [`dense`] sends
//! every value, as it is or in eight bits. All of them implement the trait [`Codec`], through which
//! [`crate::aggregate`] uses them.
//!
//! An accumulator holds what a member has learned but the sparse codec has not sent yet. The functions at the end of
//! this file turn an accumulator into bytes, and return its hash, the root. A member names that root in its commit, the
//! signed description of its contribution.
//!
//! Every encoding is canonical: one content has one sequence of bytes, and decoders accept nothing else. Two peers that
//! decode the same contribution therefore agree on its values, and an author cannot hide data in it.

use std::borrow::Cow;
use std::ops::Range;

use crate::config::{CodecKind, CompressionConfig, TrainingConfig};

mod dense;
mod format;
mod interface;
mod quantize;
pub mod reference;
mod rice;
mod rotation;
mod slices;
mod sparse;

pub use dense::DenseCodec;
pub use format::MAX_SHARD_BYTES;
pub use interface::{CLIP_BITS, Codec, CodecError, DecodeError, Encoded};
pub(crate) use interface::{Caps, FRACTION_BITS, INNER_BITS, VALUE_BITS};
pub use quantize::scale_value;
pub use rotation::Rotation;
pub use slices::Slices;
pub(crate) use sparse::weighted_median;
pub use sparse::{Decoded, SparseCodec};

use format::BlockCoder;
use sparse::ScaleTable;

/// The codec of a run.
#[derive(Clone, Debug, PartialEq)]
pub enum AnyCodec {
    Sparse(SparseCodec),
    Dense(DenseCodec),
}

/// The [`Codec::Reader`] of [`AnyCodec`].
pub enum AnyReader {
    Sparse(BlockCoder),
    Dense,
}

/// The [`Codec::Factor`] of [`AnyCodec`].
pub enum AnyFactor {
    Sparse(Box<ScaleTable>),
    Dense(dense::Factor),
}

impl AnyCodec {
    /// Creates the codec that a run's settings choose, for a model of `params` parameters. If k, the number of values
    /// sent per chunk, changes during the run, this codec has the largest k.
    pub fn new(params: usize, config: &CompressionConfig) -> Result<Self, CodecError> {
        Ok(match config.codec() {
            CodecKind::Dense => Self::Dense(DenseCodec::fp32(params)?),
            CodecKind::Int8 => Self::Dense(DenseCodec::int8(params)?),
            CodecKind::Sparse => {
                let CompressionConfig { chunk, beta, .. } = *config;
                Self::Sparse(SparseCodec::new(params, chunk, config.most_k(), beta as f32)?)
            }
        })
    }

    /// Returns the codec for round `round`, counted from 1. A sparse codec has the round's rotation, its `beta`, and
    /// its k: the number of values sent per chunk.
    #[must_use]
    pub fn in_round(&self, training: &TrainingConfig, round: u64) -> Cow<'_, Self> {
        let Self::Sparse(codec) = self else {
            return Cow::Borrowed(self);
        };
        let (config, (_, beta)) = (&training.compression, training.outer_lr_and_beta(round));
        let rotation = config.rotate.then(|| Rotation::of_round(round, codec.chunk()));
        let codec = codec.with(config.k_of(round), rotation.unwrap_or_default());
        Cow::Owned(Self::Sparse(codec.with_beta(beta as f32)))
    }
}

/// Calls a method of the chosen codec.
macro_rules! either {
    ($self:ident, $codec:ident => $call:expr) => {
        match $self {
            AnyCodec::Sparse($codec) => $call,
            AnyCodec::Dense($codec) => $call,
        }
    };
}

impl Codec for AnyCodec {
    type Reader = AnyReader;
    type Factor = AnyFactor;

    fn params(&self) -> usize {
        either!(self, codec => Codec::params(codec))
    }

    fn rotation(&self) -> Rotation {
        either!(self, codec => Codec::rotation(codec))
    }

    fn max_total_bytes(&self) -> u64 {
        either!(self, codec => Codec::max_total_bytes(codec))
    }

    fn encode_in_place(
        &self,
        accumulator: &[f32],
        values: &mut [f32],
        threads: usize,
    ) -> Result<Vec<Vec<u8>>, CodecError> {
        either!(self, codec => Codec::encode_in_place(codec, accumulator, values, threads))
    }

    fn check<S: AsRef<[u8]>>(&self, shards: &[S]) -> Result<(), DecodeError> {
        either!(self, codec => Codec::check(codec, shards))
    }

    fn to_dense<S: AsRef<[u8]>>(&self, shards: &[S]) -> Result<Vec<f32>, DecodeError> {
        either!(self, codec => Codec::to_dense(codec, shards))
    }

    fn blocks(&self) -> usize {
        either!(self, codec => Codec::blocks(codec))
    }

    fn blocks_params(&self, blocks: Range<usize>) -> Range<usize> {
        either!(self, codec => Codec::blocks_params(codec, blocks))
    }

    fn split<'a, S: AsRef<[u8]>>(&self, shards: &'a [S]) -> Result<Vec<&'a [u8]>, DecodeError> {
        either!(self, codec => Codec::split(codec, shards))
    }

    fn caps(&self, contributions: &[Vec<&[u8]>], weights: &[u64]) -> Result<Caps, (usize, DecodeError)> {
        either!(self, codec => Codec::caps(codec, contributions, weights))
    }

    fn norm_squared(&self, blocks: &[&[u8]], caps: &Caps) -> Result<u128, DecodeError> {
        either!(self, codec => Codec::norm_squared(codec, blocks, caps))
    }

    fn reader(&self) -> AnyReader {
        match self {
            Self::Sparse(codec) => AnyReader::Sparse(codec.reader()),
            Self::Dense(_) => AnyReader::Dense,
        }
    }

    fn factor(&self, clip: u64, weight: u64) -> AnyFactor {
        match self {
            Self::Sparse(codec) => AnyFactor::Sparse(Box::new(codec.factor(clip, weight))),
            Self::Dense(codec) => AnyFactor::Dense(codec.factor(clip, weight)),
        }
    }

    fn add(
        &self,
        reader: &mut AnyReader,
        block: usize,
        bytes: &[u8],
        factor: &AnyFactor,
        caps: &Caps,
        sums: &mut [i64],
    ) -> Result<(), DecodeError> {
        match (self, reader, factor) {
            (Self::Sparse(codec), AnyReader::Sparse(reader), AnyFactor::Sparse(factor)) => {
                codec.add(reader, block, bytes, factor, caps, sums)
            }
            (Self::Dense(codec), AnyReader::Dense, AnyFactor::Dense(factor)) => {
                codec.add(&mut (), block, bytes, factor, caps, sums)
            }
            _ => unreachable!("reader and factor come from the codec that reads"),
        }
    }

    fn inner(
        &self,
        reader: &mut AnyReader,
        block: usize,
        bytes: &[u8],
        caps: &Caps,
        sums: &[i64],
    ) -> Result<i128, DecodeError> {
        match (self, reader) {
            (Self::Sparse(codec), AnyReader::Sparse(reader)) => codec.inner(reader, block, bytes, caps, sums),
            (Self::Dense(codec), AnyReader::Dense) => codec.inner(&mut (), block, bytes, caps, sums),
            _ => unreachable!("the reader comes from the codec that reads"),
        }
    }

    fn for_each_value(
        &self,
        reader: &mut AnyReader,
        block: usize,
        bytes: &[u8],
        caps: &Caps,
        each: impl FnMut(usize, i64),
    ) -> Result<(), DecodeError> {
        match (self, reader) {
            (Self::Sparse(codec), AnyReader::Sparse(reader)) => codec.for_each_value(reader, block, bytes, caps, each),
            (Self::Dense(codec), AnyReader::Dense) => codec.for_each_value(&mut (), block, bytes, caps, each),
            _ => unreachable!("the reader comes from the codec that reads"),
        }
    }
}

/// Number of accumulator values in a leaf, the smallest part of an accumulator that a member can show to an auditor
/// together with a proof. A leaf has 16 KiB, the unit in which peers verify a file while they fetch it.
pub const ACCUMULATOR_LEAF: usize = 4096;

/// Returns the root of an accumulator: the BLAKE3 hash of its values as little-endian `f32`, in order.
///
/// BLAKE3 hashes its input as a tree. So a member can prove a single leaf of [`ACCUMULATOR_LEAF`] values against this
/// root without showing the others. Peers can also fetch the whole accumulator by its root. The hash covers the bits:
/// -0.0 differs from 0.0.
#[must_use]
pub fn accumulator_root(values: &[f32]) -> [u8; 32] {
    *blake3::hash(accumulator_as_bytes(values)).as_bytes()
}

/// Returns an accumulator's values as little-endian `f32`, in order.
#[must_use]
pub fn accumulator_as_bytes(values: &[f32]) -> &[u8] {
    bytemuck::cast_slice(values)
}

/// Reads an accumulator from the bytes that [`accumulator_as_bytes`] returns. Returns `None` if their number or their
/// address is not a multiple of 4.
#[must_use]
pub fn accumulator_from_bytes(bytes: &[u8]) -> Option<&[f32]> {
    bytemuck::try_cast_slice(bytes).ok()
}

/// Returns the root of an accumulator of `params` zeros. New members start with such an accumulator, and so do members
/// that have lost theirs.
#[must_use]
pub fn accumulator_zero_root(params: usize) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    let zeros = [0u8; ACCUMULATOR_LEAF * 4];
    let mut left = params * 4;
    while left > 0 {
        let now = left.min(zeros.len());
        hasher.update(&zeros[..now]);
        left -= now;
    }
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_root_is_the_hash_of_the_bytes_whatever_the_length() {
        for len in [0usize, 1, 4095, 4096, 4097, 10_000] {
            let values: Vec<f32> = (0..len).map(|i| i as f32 * 0.5 - 3.0).collect();
            let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
            assert_eq!(accumulator_root(&values), *blake3::hash(&bytes).as_bytes());
            assert_eq!(accumulator_zero_root(len), accumulator_root(&vec![0.0; len]));
        }
    }

    #[test]
    fn a_single_bit_changes_the_root() {
        assert_ne!(accumulator_root(&[0.0, 1.0]), accumulator_root(&[-0.0, 1.0]));
    }
}
