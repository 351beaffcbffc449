//! The trait that all codecs implement, their errors, and the units of values.

use std::ops::Range;

use super::rotation::Rotation;
use crate::parallel::available_threads;

/// Number of fraction bits of a decoded value, which is an integer in units of `2^-32`.
pub const FRACTION_BITS: u32 = 32;

/// The magnitude of every decoded value is below `2^VALUE_BITS` units of `2^-32`.
pub const VALUE_BITS: u32 = 36;

/// Number of fraction bits of a clip factor, which scales down a contribution with a large norm. `2^32` means 1.
pub const CLIP_BITS: u32 = 32;

/// Encodes the pseudo-gradients of one model (the model before a member's training minus the model after it) as
/// contributions, and sums contributions.
///
/// A contribution consists of shards, which peers fetch, and shards consist of blocks, which several threads can
/// process at once. Values are integers in units of `2^-32`, below `2^36` in magnitude.
pub trait Codec: Sync {
    /// Buffers that a thread needs to read blocks.
    type Reader;
    /// The factor on the values of one contribution, in a form that is fast to apply.
    type Factor: Sync;

    fn params(&self) -> usize;
    /// Returns the rotation that the codec applies before it encodes. Decoded values and their sums are still rotated.
    fn rotation(&self) -> Rotation {
        Rotation::default()
    }
    /// Returns the greatest possible length of a contribution, in bytes.
    fn max_total_bytes(&self) -> u64;
    /// Encodes the pseudo-gradient plus the accumulator (what the member has learned but not sent yet), on at most
    /// `threads` threads. The result is the same for any number of threads. Returns the shards. `values` holds the
    /// pseudo-gradient before the call, and the new accumulator after it.
    ///
    /// # Errors
    /// An input has the wrong length, or a value is not finite. `values` is useless then.
    fn encode_in_place(
        &self,
        accumulator: &[f32],
        values: &mut [f32],
        threads: usize,
    ) -> Result<Vec<Vec<u8>>, CodecError>;
    /// Encodes like [`Codec::encode_in_place`], but leaves the pseudo-gradient unchanged.
    fn encode_with(&self, accumulator: &[f32], pseudo_gradient: &[f32], threads: usize) -> Result<Encoded, CodecError> {
        let mut values = pseudo_gradient.to_vec();
        Ok(Encoded {
            shards: self.encode_in_place(accumulator, &mut values, threads)?,
            accumulator: values,
        })
    }
    /// Encodes like [`Codec::encode_with`], on all cores.
    fn encode(&self, accumulator: &[f32], pseudo_gradient: &[f32]) -> Result<Encoded, CodecError> {
        self.encode_with(accumulator, pseudo_gradient, available_threads())
    }
    /// Checks that the bytes decode. Refuses everything that [`Codec::encode_with`] cannot have written.
    fn check<S: AsRef<[u8]>>(&self, shards: &[S]) -> Result<(), DecodeError>;
    /// Decodes a contribution to one rotated value per parameter. Refuses the same bytes as [`Codec::check`].
    fn to_dense<S: AsRef<[u8]>>(&self, shards: &[S]) -> Result<Vec<f32>, DecodeError>;

    /// Number of blocks of a contribution.
    fn blocks(&self) -> usize;
    /// Returns the range of parameters that a range of blocks covers.
    fn blocks_params(&self, blocks: Range<usize>) -> Range<usize>;
    /// Returns the bytes of every block. Checks only headers and lengths, not the content of the blocks.
    fn split<'a, S: AsRef<[u8]>>(&self, shards: &'a [S]) -> Result<Vec<&'a [u8]>, DecodeError>;
    /// Returns the caps of a round: for each chunk, the highest scale that counts. A scale is the magnitude that all
    /// values of a chunk share. The caps follow from the scales and weights of all contributions. The dense codecs have
    /// no caps.
    ///
    /// # Errors
    /// A contribution does not decode. The error holds its index.
    fn caps(&self, _contributions: &[Vec<&[u8]>], _weights: &[u64]) -> Result<Caps, (usize, DecodeError)> {
        Ok(Caps::default())
    }
    /// Returns the exact squared norm of a contribution, in units of `2^-64`. A scale above its cap counts as the cap.
    fn norm_squared(&self, blocks: &[&[u8]], caps: &Caps) -> Result<u128, DecodeError>;
    /// Creates the buffers for one thread.
    fn reader(&self) -> Self::Reader;
    /// Prepares the factor with which [`Codec::add`] turns each value of a contribution into
    /// `floor(value * clip * weight / 2^32)`. `clip` is at most `2^32`; value times weight times the number of peers is
    /// below `2^62`.
    fn factor(&self, clip: u64, weight: u64) -> Self::Factor;
    /// Adds each value of a block, multiplied by `factor`, to the running sum of its parameter.
    fn add(
        &self,
        reader: &mut Self::Reader,
        block: usize,
        bytes: &[u8],
        factor: &Self::Factor,
        caps: &Caps,
        sums: &mut [i64],
    ) -> Result<(), DecodeError>;
    /// Returns the inner product of a block's values, in units of `2^-32`, with the sums of its parameters. Each sum is
    /// first divided by `2^`[`INNER_BITS`] and rounded down. A scale above its cap counts as the cap.
    fn inner(
        &self,
        reader: &mut Self::Reader,
        block: usize,
        bytes: &[u8],
        caps: &Caps,
        sums: &[i64],
    ) -> Result<i128, DecodeError>;
    /// Calls `each` for every value that a block sends, with its index within the block and the value in units of
    /// `2^-32`. A scale above its cap counts as the cap.
    fn for_each_value(
        &self,
        reader: &mut Self::Reader,
        block: usize,
        bytes: &[u8],
        caps: &Caps,
        each: impl FnMut(usize, i64),
    ) -> Result<(), DecodeError>;
}

/// For each chunk, the highest code of a scale ([`super::scale_value`]) that counts. Higher codes count as this one. An
/// empty list limits nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caps(pub(super) Vec<u8>);

/// Number of low bits that [`Codec::inner`] drops from each sum, so that the inner product fits into an `i128`. Sums
/// are below 2^62 in magnitude, so 38 bits remain. Multiplied by values below 2^36 and added up over at most 2^40
/// parameters, they stay below 2^114.
pub const INNER_BITS: u32 = 24;

/// An encoded contribution, and the new accumulator.
#[derive(Clone, Debug, PartialEq)]
pub struct Encoded {
    /// The shards to publish, each of at most [`super::MAX_SHARD_BYTES`] bytes.
    pub shards: Vec<Vec<u8>>,
    /// The values that this contribution leaves unsent, one per parameter. They replace the old accumulator only if the
    /// round counts the contribution.
    pub accumulator: Vec<f32>,
}

/// Why a codec could not be created, or could not encode.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CodecError {
    #[error("chunk length must be a multiple of 64 from 64 to 65536, not {found}")]
    ChunkLength { found: usize },
    #[error("k must be from 1 to the chunk length {chunk}, not {found}")]
    K { chunk: usize, found: usize },
    /// The factor on the accumulator per round is not between 0 and 1.
    #[error("beta must be from 0 to 1, not {found}")]
    Beta { found: f32 },
    /// There are no parameters, or more than 2^40.
    #[error("the number of parameters must be from 1 to 2^40, not {found}")]
    Params { found: usize },
    #[error("{what} has {found} values, the model {expected}")]
    Length {
        what: &'static str,
        expected: usize,
        found: usize,
    },
    /// `beta * accumulator + pseudo-gradient` is not finite.
    #[error("near parameter {index}: accumulator plus pseudo-gradient is {value}")]
    NotFinite { index: usize, value: f32 },
}

/// Why bytes were refused. No honest encoder writes such bytes. Each variant names the first problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("a contribution has {expected} shards here, not {found}")]
    ShardCount { expected: usize, found: usize },
    /// The shard has another version or belongs to another codec.
    #[error("shard {shard} begins with {found:?}, not {expected:?}")]
    Header {
        shard: usize,
        /// Version, quantizer and two zeros.
        expected: [u8; 4],
        /// The first bytes of the shard, at most four.
        found: Vec<u8>,
    },
    /// The shard's length does not match the lengths of its blocks.
    #[error("shard {shard} has {found} bytes, not {expected}")]
    ShardLength {
        shard: usize,
        /// Length of header, block lengths and blocks.
        expected: u64,
        found: usize,
    },
    /// The block is longer than the longest possible encoding of its chunks.
    #[error("block {block} claims {found} bytes, more than {limit}")]
    BlockLength {
        block: usize,
        /// Length of the longest encoding.
        limit: usize,
        found: usize,
    },
    /// The block's bits end before its content.
    #[error("block {block} ends early")]
    BlockEndsEarly { block: usize },
    /// Bytes are left over after the block's content.
    #[error("block {block} has bytes left over")]
    BlockEndsLate { block: usize },
    /// The bits that fill the block's last byte are not zero.
    #[error("the padding of block {block} is not zero")]
    Padding { block: usize },
    /// The position of a sent value is outside its chunk.
    #[error("an index of chunk {chunk} is not below {limit}")]
    IndexOutOfRange { chunk: usize, limit: u64 },
    /// The dense codec does not write this value.
    #[error("parameter {param} is {value}, not a multiple of 2^-32 below 16 in magnitude", value = f32::from_bits(*.bits))]
    Value { param: usize, bits: u32 },
    /// The int8 codec would have chosen another scale for these values.
    #[error("chunk {chunk} has scale code {code} for values of at most {largest} steps")]
    Steps {
        chunk: usize,
        code: u8,
        /// Largest magnitude in the chunk, in steps.
        largest: u8,
    },
    /// Another parameter of the Rice code (`rice.rs`) needs fewer bits for the positions in this block.
    #[error("block {block} has Rice parameter {found}, not {expected}")]
    RiceParameter {
        block: usize,
        /// The best parameter for the gaps between the positions that were read.
        expected: u8,
        found: u8,
    },
}
