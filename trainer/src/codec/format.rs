//! The bytes of a sparse contribution, version 1.
//!
//! Peers agree on the number of parameters, the chunk length and k, so the bytes do not repeat them. A *chunk* is a
//! range of parameters: the k values of largest magnitude in it are sent, all with one magnitude, the scale. A *block*
//! is 64 chunks, the unit of work of a thread. A *shard* is as many whole blocks as surely fit into 4 MiB, the unit
//! that peers fetch. Integers are little-endian.
//!
//! ```text
//! contribution = shard 0 | shard 1 | ...          each a blob of at most 4 MiB, holding whole blocks
//!
//! shard        ┌───────────┬─────────────┬───────┬───────────────────────────┬─────────┬─────────┬───
//!              │ version 1 │ quantizer 1 │ 0 │ 0 │ length of each block, u32 │ block 0 │ block 1 │ ...
//!              └───────────┴─────────────┴───────┴───────────────────────────┴─────────┴─────────┴───
//!                 1 byte      1 byte      2 bytes   4 bytes per block
//!
//! block        ┌────────────────┬──────────────────────┬──────────────────────────────────────┬─────────┐
//! (64 chunks)  │ Rice parameter │ scale code per chunk │ chunk 0: gaps, signs │ chunk 1 │ ... │ 0 bits  │
//!              └────────────────┴──────────────────────┴──────────────────────────────────────┴─────────┘
//!                 1 byte           1 byte per chunk       bits, lowest first in each byte         to a byte
//!
//! chunk        gap 0 | ... | gap n-1 | sign 0 | ... | sign n-1        n = min(k, length); nothing if its code is 0
//! gap          (gap >> p) zeros, a one, the low p bits                positions skipped since the last selected one
//! sign         0 plus, 1 minus
//! ```
//!
//! The Rice parameter `p` is the one of four candidates that needs the fewest bits for its block; of equal ones, the
//! smallest. At k = 64 of 4096, a value takes 7.5 bits for its gap, 1 for its sign and 8/64 for its part of the scale
//! code. With 0.1% for headers, this makes 0.0169 bytes per parameter.
//!
//! Positions are Rice-coded because a better code would save little. A position takes 7.36 bits if all sets of 64 in
//! 4096 are equally likely, and earlier rounds hardly predict it: the members' accumulators soon divide the parameters
//! among them. On a small model, ideal adaptive codes for positions and signs would have saved 3% of a contribution.
//! That does not justify a slower and less strict decoder.

use std::ops::Range;

use super::interface::{CodecError, DecodeError};
use super::rice::{BadEnd, BitReader, BitWriter, RiceCosts, max_gap_bits};

pub(crate) const BLOCK_CHUNKS: usize = 64;

/// Greatest length of a shard, in bytes.
pub const MAX_SHARD_BYTES: usize = 4 << 20;

/// Length of a shard's header, which all codecs write: version, quantizer, two zeros.
pub(super) const HEADER_BYTES: usize = 4;

/// The first bytes of every sparse shard: version 1, quantizer 1, two zeros. The dense codec writes quantizer 2 for
/// `f32` and 3 for int8.
pub(crate) const HEADER: [u8; HEADER_BYTES] = [1, 1, 0, 0];

pub(crate) const LENGTH_BYTES: usize = 4;

/// The division of a model's parameters into chunks, blocks and shards. It follows from three numbers on which all
/// peers agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Geometry {
    pub(crate) params: usize,
    pub(crate) chunk: usize,
    pub(crate) k: usize,
}

impl Geometry {
    /// Checks `params`, `chunk` and `k`, and `beta`, the factor on the accumulator per round.
    pub(crate) fn new(params: usize, chunk: usize, k: usize, beta: f32) -> Result<Self, CodecError> {
        if chunk == 0 || !chunk.is_multiple_of(64) || chunk > 1 << 16 {
            return Err(CodecError::ChunkLength { found: chunk });
        }
        if k == 0 || k > chunk {
            return Err(CodecError::K { chunk, found: k });
        }
        if !(0.0..=1.0).contains(&beta) {
            return Err(CodecError::Beta { found: beta });
        }
        check_params(params)?;
        Ok(Self { params, chunk, k })
    }

    /// Replaces `k`, limited to 1 up to the chunk length.
    pub(crate) fn with_k(self, k: usize) -> Self {
        let k = k.clamp(1, self.chunk);
        Self { k, ..self }
    }

    pub(crate) fn chunks(&self) -> usize {
        self.params.div_ceil(self.chunk)
    }

    /// Returns the range of a chunk's parameters. The last chunk may be shorter than the others.
    pub(crate) fn chunk_params(&self, chunk: usize) -> Range<usize> {
        chunk * self.chunk..((chunk + 1) * self.chunk).min(self.params)
    }

    pub(crate) fn blocks(&self) -> usize {
        self.chunks().div_ceil(BLOCK_CHUNKS)
    }

    pub(crate) fn block_chunks(&self, block: usize) -> Range<usize> {
        block * BLOCK_CHUNKS..((block + 1) * BLOCK_CHUNKS).min(self.chunks())
    }

    /// Returns the range of parameters that a range of blocks covers.
    pub(crate) fn blocks_params(&self, blocks: Range<usize>) -> Range<usize> {
        let params = |block: usize| (block * BLOCK_CHUNKS * self.chunk).min(self.params);
        params(blocks.start)..params(blocks.end)
    }

    /// Returns the greatest possible length of a block with this many chunks, in bytes: Rice parameter, scales, gaps
    /// and signs.
    pub(crate) fn max_block_bytes(&self, chunks: usize) -> usize {
        let bits = max_gap_bits(self.chunk, self.k) + self.k as u64;
        1 + chunks + (chunks as u64 * bits).div_ceil(8) as usize
    }

    pub(crate) fn blocks_per_shard(&self) -> usize {
        (MAX_SHARD_BYTES - HEADER_BYTES) / (LENGTH_BYTES + self.max_block_bytes(BLOCK_CHUNKS))
    }

    pub(crate) fn shards(&self) -> usize {
        self.blocks().div_ceil(self.blocks_per_shard())
    }

    pub(crate) fn shard_blocks(&self, shard: usize) -> Range<usize> {
        let per_shard = self.blocks_per_shard();
        shard * per_shard..((shard + 1) * per_shard).min(self.blocks())
    }

    /// Returns the greatest possible length of a shard.
    pub(crate) fn max_shard_bytes(&self, shard: usize) -> usize {
        let block = |block| LENGTH_BYTES + self.max_block_bytes(self.block_chunks(block).len());
        HEADER_BYTES + self.shard_blocks(shard).map(block).sum::<usize>()
    }
}

impl Geometry {
    /// Builds all shards of a contribution from the bytes of its blocks.
    pub(crate) fn join_shards(&self, blocks: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let shard = |shard| {
            let blocks = &blocks[self.shard_blocks(shard)];
            let bytes = blocks.iter().map(|block| LENGTH_BYTES + block.len()).sum::<usize>();
            let mut out = Vec::with_capacity(HEADER_BYTES + bytes);
            out.extend_from_slice(&HEADER);
            out.extend(blocks.iter().flat_map(|block| (block.len() as u32).to_le_bytes()));
            blocks.iter().for_each(|block| out.extend_from_slice(block));
            out
        };
        (0..self.shards()).map(shard).collect()
    }

    /// Returns the bytes of every block. Checks only headers and lengths, not the content of the blocks.
    pub(crate) fn split_shards<'a>(&self, shards: &'a [impl AsRef<[u8]>]) -> Result<Vec<&'a [u8]>, DecodeError> {
        check_shard_count(self.shards(), shards.len())?;
        let mut blocks = Vec::with_capacity(self.blocks());
        for (shard, bytes) in shards.iter().enumerate() {
            self.split_shard(shard, bytes.as_ref(), &mut blocks)?;
        }
        Ok(blocks)
    }

    fn split_shard<'a>(&self, shard: usize, bytes: &'a [u8], blocks: &mut Vec<&'a [u8]>) -> Result<(), DecodeError> {
        let after_header = after_header(shard, bytes, HEADER)?;
        let numbers = self.shard_blocks(shard);
        let lengths_bytes = LENGTH_BYTES * numbers.len();
        let Some((lengths, mut rest)) = after_header.split_at_checked(lengths_bytes) else {
            let expected = (HEADER_BYTES + lengths_bytes) as u64;
            return Err(DecodeError::ShardLength {
                shard,
                expected,
                found: bytes.len(),
            });
        };
        let (lengths, _) = lengths.as_chunks::<LENGTH_BYTES>();
        let claimed = lengths
            .iter()
            .map(|length| u64::from(u32::from_le_bytes(*length)))
            .sum::<u64>();
        let expected = (HEADER_BYTES + lengths_bytes) as u64 + claimed;
        if expected != bytes.len() as u64 {
            return Err(DecodeError::ShardLength {
                shard,
                expected,
                found: bytes.len(),
            });
        }
        for (block, length) in numbers.zip(lengths) {
            let length = u32::from_le_bytes(*length) as usize;
            let limit = self.max_block_bytes(self.block_chunks(block).len());
            if length > limit {
                return Err(DecodeError::BlockLength {
                    block,
                    limit,
                    found: length,
                });
            }
            let bytes;
            (bytes, rest) = rest.split_at(length);
            blocks.push(bytes);
        }
        Ok(())
    }
}

/// The decoded content of a block. A chunk with scale code 0 has no values; any other has exactly
/// `min(k, chunk length)`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Block {
    /// One scale code per chunk.
    pub(crate) codes: Vec<u8>,
    /// Positions of the sent values within their chunks, in order.
    pub(crate) indices: Vec<u16>,
    /// Signs of the sent values: a set bit means negative. Every chunk with values starts a new word.
    pub(crate) signs: Vec<u64>,
}

/// The content of one chunk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chunk<'a> {
    /// Index of the chunk in the whole model.
    pub(crate) number: usize,
    pub(crate) code: u8,
    pub(crate) indices: &'a [u16],
    pub(crate) signs: &'a [u64],
}

impl Chunk<'_> {
    /// Calls `each` with the position of every value, and whether it is negative.
    #[inline]
    pub(crate) fn for_each(&self, mut each: impl FnMut(usize, bool)) {
        for (indices, signs) in self.indices.chunks(64).zip(self.signs) {
            let mut signs = *signs;
            for index in indices {
                each(usize::from(*index), signs & 1 == 1);
                signs >>= 1;
            }
        }
    }
}

impl Block {
    pub(crate) fn clear(&mut self) {
        self.codes.clear();
        self.indices.clear();
        self.signs.clear();
    }

    /// Appends a chunk. A chunk with code 0 must have no values.
    pub(crate) fn push(&mut self, chunk: Chunk<'_>) {
        self.codes.push(chunk.code);
        self.indices.extend_from_slice(chunk.indices);
        self.signs.extend_from_slice(chunk.signs);
    }

    /// Returns the chunks of this block. `block` is its index in the contribution, from which the chunks' numbers
    /// follow.
    pub(crate) fn chunks(&self, geometry: Geometry, block: usize) -> impl Iterator<Item = Chunk<'_>> {
        let (mut indices, mut signs) = (&self.indices[..], &self.signs[..]);
        geometry
            .block_chunks(block)
            .zip(&self.codes)
            .map(move |(number, code)| {
                let count = if *code == 0 {
                    0
                } else {
                    geometry.k.min(geometry.chunk_params(number).len())
                };
                let chunk_indices;
                let chunk_signs;
                (chunk_indices, indices) = indices.split_at(count);
                (chunk_signs, signs) = signs.split_at(count.div_ceil(64));
                Chunk {
                    number,
                    code: *code,
                    indices: chunk_indices,
                    signs: chunk_signs,
                }
            })
    }
}

/// Encodes and decodes blocks. It reuses its buffers from block to block.
#[derive(Clone, Debug)]
pub struct BlockCoder {
    geometry: Geometry,
    costs: RiceCosts,
    gaps: Vec<u16>,
    indices: Vec<u16>,
    signs: Vec<u64>,
}

impl BlockCoder {
    pub(crate) fn new(geometry: Geometry) -> Self {
        let costs = RiceCosts::new(geometry.chunk, geometry.k);
        Self {
            geometry,
            costs,
            gaps: Vec::new(),
            indices: Vec::new(),
            signs: Vec::new(),
        }
    }

    /// Encodes `content`, the block with index `block`, and appends the bytes to `out`.
    pub(crate) fn pack(&mut self, block: usize, content: &Block, out: &mut Vec<u8>) {
        self.costs.clear();
        self.gaps.clear();
        for chunk in content.chunks(self.geometry, block) {
            let start = self.gaps.len();
            let mut next = 0;
            self.gaps.extend(chunk.indices.iter().map(|index| {
                let gap = u32::from(*index) - next;
                next = u32::from(*index) + 1;
                gap as u16
            }));
            self.costs.add(&self.gaps[start..]);
        }
        let parameter = self.costs.best();
        out.push(parameter as u8);
        out.extend_from_slice(&content.codes);
        let mut writer = BitWriter::new(out);
        let mut gaps = &self.gaps[..];
        for chunk in content.chunks(self.geometry, block) {
            let chunk_gaps;
            (chunk_gaps, gaps) = gaps.split_at(chunk.indices.len());
            for gap in chunk_gaps {
                writer.push_gap(*gap, parameter);
            }
            for (signs, count) in chunk.signs.iter().zip(sign_counts(chunk.indices.len())) {
                writer.push(*signs, count);
            }
        }
        writer.finish();
    }

    /// Decodes the block with index `block`. Calls `visit` with each of its chunks, including those that send nothing
    /// (code 0).
    ///
    /// # Errors
    /// [`BlockCoder::pack`] would not have written these bytes. `visit` may have been called for some chunks before the
    /// error.
    #[inline]
    pub(crate) fn unpack(
        &mut self,
        block: usize,
        bytes: &[u8],
        mut visit: impl FnMut(Chunk<'_>),
    ) -> Result<(), DecodeError> {
        let chunks = self.geometry.block_chunks(block);
        let (parameter, codes, bits) = split_block(block, chunks.len(), bytes)?;
        // No encoder chooses a parameter above 15, so the check at the end would refuse it too. Refusing it here keeps
        // the bit shifts below in bounds.
        if parameter > 15 {
            return Err(DecodeError::RiceParameter {
                block,
                expected: self.costs.best() as u8,
                found: parameter as u8,
            });
        }
        self.costs.clear();
        let mut reader = BitReader::new(bits);
        for (number, code) in chunks.zip(codes) {
            let count = if *code == 0 {
                0
            } else {
                self.geometry.k.min(self.geometry.chunk_params(number).len())
            };
            self.read_chunk(&mut reader, parameter, number, count)?;
            visit(Chunk {
                number,
                code: *code,
                indices: &self.indices,
                signs: &self.signs,
            });
        }
        reader.finish().map_err(|end| match end {
            BadEnd::Short => DecodeError::BlockEndsEarly { block },
            BadEnd::Long => DecodeError::BlockEndsLate { block },
            BadEnd::Padding => DecodeError::Padding { block },
        })?;
        match self.costs.best() {
            best if best == parameter => Ok(()),
            best => Err(DecodeError::RiceParameter {
                block,
                expected: best as u8,
                found: parameter as u8,
            }),
        }
    }

    #[inline]
    fn read_chunk(
        &mut self,
        reader: &mut BitReader<'_>,
        parameter: u32,
        number: usize,
        count: usize,
    ) -> Result<(), DecodeError> {
        let limit = self.geometry.chunk_params(number).len() as u64;
        self.gaps.resize(count, 0);
        self.indices.resize(count, 0);
        let mut next = 0;
        for (gap, index) in self.gaps.iter_mut().zip(&mut self.indices) {
            let read = reader.gap(parameter).unwrap_or(limit);
            // A gap counts the skipped positions, so indices are always sorted and unique. Only the end of the chunk
            // needs a check.
            let position = next + read;
            if position >= limit {
                return Err(DecodeError::IndexOutOfRange { chunk: number, limit });
            }
            (*gap, *index) = (read as u16, position as u16);
            next = position + 1;
        }
        self.costs.add(&self.gaps);
        self.signs.clear();
        self.signs.extend(sign_counts(count).map(|count| reader.take(count)));
        Ok(())
    }
}

/// Returns the number of used bits in each 64-bit word of signs, for a chunk with `count` values.
fn sign_counts(count: usize) -> impl Iterator<Item = u32> {
    (0..count.div_ceil(64)).map(move |word| (count - 64 * word).min(64) as u32)
}

/// Splits a block into its Rice parameter, its scale codes and the bytes with gaps and signs. Fails if the block is too
/// short.
pub(crate) fn split_block(block: usize, chunks: usize, bytes: &[u8]) -> Result<(u32, &[u8], &[u8]), DecodeError> {
    let early = DecodeError::BlockEndsEarly { block };
    let Some((parameter, rest)) = bytes.split_first() else {
        return Err(early);
    };
    match rest.split_at_checked(chunks) {
        Some((codes, bits)) => Ok((u32::from(*parameter), codes, bits)),
        None => Err(early),
    }
}

/// Checks that there are 1 to 2^40 parameters.
pub(super) fn check_params(params: usize) -> Result<(), CodecError> {
    if params == 0 || params as u64 > 1 << 40 {
        return Err(CodecError::Params { found: params });
    }
    Ok(())
}

pub(super) fn check_shard_count(expected: usize, found: usize) -> Result<(), DecodeError> {
    match expected == found {
        true => Ok(()),
        false => Err(DecodeError::ShardCount { expected, found }),
    }
}

/// Checks a shard's header and returns the bytes after it.
pub(super) fn after_header(shard: usize, bytes: &[u8], expected: [u8; HEADER_BYTES]) -> Result<&[u8], DecodeError> {
    bytes.strip_prefix(&expected).ok_or_else(|| DecodeError::Header {
        shard,
        expected,
        found: bytes[..HEADER_BYTES.min(bytes.len())].to_vec(),
    })
}
