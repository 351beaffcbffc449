//! Divides a model into slices, which different members sum ([`crate::sums`]).
//!
//! With `n` slices, chunk `j` belongs to slice `j mod n`. So every slice is a sample of all layers, and neighbouring chunks
//! have different summers. A *piece* is one slice of a contribution. Pieces and sums have the bytes of a sparse contribution
//! to a model that consists of the slice's chunks. A piece is always one shard.

use std::ops::Range;

use super::format::{BLOCK_CHUNKS, Block, Chunk, split_block};
use super::interface::{Codec, DecodeError};
use super::quantize::{Quantizer, scale_code, scale_value};
use super::rotation::Rotation;
use super::sparse::{Decoded, SparseCodec};

/// The codecs of one round's slices.
#[derive(Clone, Debug, PartialEq)]
pub struct Slices {
    whole: SparseCodec,
    pieces: Vec<SparseCodec>,
    sums: Vec<SparseCodec>,
}

impl Slices {
    /// Divides the contributions of `whole` into `count` slices, whose sums send `sum_k` values of each chunk. Returns `None`
    /// unless each slice has a chunk, and each piece fits into a shard.
    ///
    /// Members select the same positions, so their mean has heavy tails. Sums therefore have a rotation of their own.
    #[must_use]
    pub fn new(whole: &SparseCodec, count: usize, sum_k: usize, round: u64) -> Option<Self> {
        let geometry = whole.geometry();
        let piece = |slice: usize| {
            let chunks = (slice..geometry.chunks()).step_by(count);
            let codec = whole.for_part(chunks.map(|chunk| geometry.chunk_params(chunk).len()).sum());
            codec.ok().filter(|codec| codec.shard_count() == 1)
        };
        let pieces: Vec<SparseCodec> = (0..count).map(piece).collect::<Option<_>>()?;
        let rotation = Rotation::of_round(!round, whole.chunk());
        (count > 0).then(|| Self {
            whole: whole.clone(),
            sums: pieces.iter().map(|piece| piece.with(sum_k, rotation.clone())).collect(),
            pieces,
        })
    }

    /// The codec of whole contributions.
    #[must_use]
    pub fn whole(&self) -> &SparseCodec {
        &self.whole
    }

    /// The codec of each slice's pieces.
    #[must_use]
    pub fn pieces(&self) -> &[SparseCodec] {
        &self.pieces
    }

    /// The codec of each slice's sum.
    #[must_use]
    pub fn sums(&self) -> &[SparseCodec] {
        &self.sums
    }

    /// Returns the greatest possible length of a sum, in bytes.
    #[must_use]
    pub fn max_sum_bytes(&self) -> u64 {
        self.sums.iter().map(Codec::max_total_bytes).max().unwrap_or(0)
    }

    /// Cuts a contribution into its pieces.
    ///
    /// # Errors
    /// The contribution does not decode.
    pub fn cut(&self, shards: &[impl AsRef<[u8]>]) -> Result<Vec<Vec<u8>>, DecodeError> {
        let (decoded, count) = (self.whole.decode(shards)?, self.pieces.len());
        let mut contents = vec![Vec::new(); count];
        for chunk in decoded.chunks() {
            append(&mut contents[chunk.number % count], chunk);
        }
        let each = self.pieces.iter().zip(contents);
        Ok(each
            .map(|(codec, blocks)| codec.pack_blocks(&blocks).concat())
            .collect())
    }

    /// Undoes [`Self::cut`].
    ///
    /// # Errors
    /// A piece is missing, or does not decode.
    pub fn join(&self, pieces: &[impl AsRef<[u8]>]) -> Result<Vec<Vec<u8>>, DecodeError> {
        super::format::check_shard_count(self.pieces.len(), pieces.len())?;
        let decoded = self.pieces.iter().zip(pieces);
        let decoded: Vec<Decoded> = decoded
            .map(|(codec, piece)| codec.decode(&[piece]))
            .collect::<Result<_, _>>()?;
        let (mut slices, mut blocks): (Vec<_>, _) = (decoded.iter().map(Decoded::chunks).collect(), Vec::new());
        for slice in (0..slices.len()).cycle() {
            let Some(chunk) = slices[slice].next() else { break };
            append(&mut blocks, chunk);
        }
        Ok(self.whole.pack_blocks(&blocks))
    }

    /// Returns the model's parameters that are in this block of any slice.
    pub(crate) fn block_params(&self, blocks: Range<usize>) -> Range<usize> {
        let count = self.pieces.len();
        self.whole.blocks_params(blocks.start * count..blocks.end * count)
    }
}

fn append(blocks: &mut Vec<Block>, chunk: Chunk<'_>) {
    if blocks.last().is_none_or(|last| last.codes.len() == BLOCK_CHUNKS) {
        blocks.push(Block::default());
    }
    blocks.last_mut().into_iter().for_each(|last| last.push(chunk));
}

impl SparseCodec {
    /// Encodes one block of finite values without an accumulator. Nobody keeps what is left out, so each chunk is stretched
    /// until its product with the values is their own: its scale is `|x|^2` by the sum of the selected magnitudes.
    pub(crate) fn encode_stretched(&self, block: usize, values: &mut [f32]) -> Vec<u8> {
        let (mut quantizer, mut content, mut bytes) = (Quantizer::default(), Block::default(), Vec::new());
        self.rotation().forward(values);
        for (number, values) in self.geometry().block_chunks(block).zip(values.chunks(self.chunk())) {
            let mut chunk = quantizer.quantize(number, self.k(), &mut values.to_vec());
            if chunk.code > 0 {
                // The order of both sums is part of the format.
                let squares: f64 = values.iter().map(|value| f64::from(*value) * f64::from(*value)).sum();
                let selected = chunk.indices.iter().map(|index| values[usize::from(*index)]);
                let selected: f64 = selected.map(|value| f64::from(value.abs())).sum();
                chunk.code = scale_code(squares / selected).max(chunk.code);
            }
            content.push(chunk);
        }
        self.reader().pack(block, &content, &mut bytes);
        bytes
    }

    /// Returns the scale code of every chunk.
    pub(crate) fn codes(&self, blocks: &[&[u8]]) -> Result<Vec<u8>, DecodeError> {
        let mut codes = Vec::with_capacity(self.geometry().chunks());
        for (block, bytes) in blocks.iter().enumerate() {
            codes.extend(split_block(block, self.geometry().block_chunks(block).len(), bytes)?.1);
        }
        Ok(codes)
    }

    /// Calls `each` with the number and the values of every chunk of a block, rotated back. `caps` has the highest code
    /// that counts for each chunk.
    pub(crate) fn for_each_chunk(
        &self,
        block: usize,
        bytes: &[u8],
        caps: &[u8],
        mut each: impl FnMut(usize, &[f32]),
    ) -> Result<(), DecodeError> {
        let (rotation, mut values) = (self.rotation(), Vec::new());
        self.reader().unpack(block, bytes, |chunk| {
            values.clear();
            values.resize(self.geometry().chunk_params(chunk.number).len(), 0.0);
            let scale = scale_value(chunk.code.min(caps[chunk.number]));
            chunk.for_each(|index, negative| values[index] = if negative { -scale } else { scale });
            rotation.backward(&mut values);
            each(chunk.number, &values);
        })
    }
}
