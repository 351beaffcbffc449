//! The encodings of numbers in model files.
//!
//! They are floats of several widths, and GGUF's blocks of small integers `q` with a common scale (ggml,
//! `ggml-common.h`). The formulas below give the value of each `q`; `d` and `m` are 16-bit floats. A nibble is half a
//! byte. In blocks of 32 values, the low nibbles hold the first half of the values, the high nibbles the second:
//!
//! ```text
//! q4_0   32 values  18 bytes   d | 16 nibble pairs                        (q - 8) d
//! q4_1   32 values  20 bytes   d | m | 16 nibble pairs                    q d + m
//! q5_0   32 values  22 bytes   d | 32 top bits | 16 nibble pairs          (q - 16) d
//! q5_1   32 values  24 bytes   d | m | 32 top bits | 16 nibble pairs      q d + m
//! q8_0   32 values  34 bytes   d | 32 signed bytes                        q d
//! ```
//!
//! The K-quants have blocks of 256 values, in which groups of 16 or 32 have a small `scale` and `min` of their own.
//! The numbers in this table are bytes:
//!
//! ```text
//! q2_k   84   16 of scales and mins | 64 of two bits | d | m              q scale d - min m
//! q3_k  110   32 of top bits | 64 of two bits | 12 of scales | d          (q - 4) (scale - 32) d
//! q4_k  144   d | m | 12 of scales and mins | 128 of nibbles              q scale d - min m
//! q5_k  176   as q4_k, with 32 of top bits before the nibbles             q scale d - min m
//! q6_k  210   128 of nibbles | 64 of two top bits | 16 signed scales | d  (q - 32) scale d
//! ```

/// A supported number encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    F32,
    F16,
    /// The upper half of a single-precision float.
    Bf16,
    /// 4 bits, centred at zero.
    Q4_0,
    /// 4 bits above a minimum.
    Q4_1,
    Q5_0,
    Q5_1,
    /// 8 bits, centred at zero.
    Q8_0,
    /// The K-quants of 2 to 6 bits, with two levels of scales.
    Q2K,
    Q3K,
    Q4K,
    Q5K,
    Q6K,
}

impl Encoding {
    /// Returns the number of values in one block, and the number of its bytes. Each tensor consists of whole blocks.
    pub(crate) fn block(self) -> (usize, usize) {
        match self {
            Self::F32 => (1, 4),
            Self::F16 | Self::Bf16 => (1, 2),
            Self::Q4_0 => (32, 18),
            Self::Q4_1 => (32, 20),
            Self::Q5_0 => (32, 22),
            Self::Q5_1 => (32, 24),
            Self::Q8_0 => (32, 34),
            Self::Q2K => (256, 84),
            Self::Q3K => (256, 110),
            Self::Q4K => (256, 144),
            Self::Q5K => (256, 176),
            Self::Q6K => (256, 210),
        }
    }

    /// Returns the bytes of the whole blocks that so many values fill.
    pub(crate) fn bytes_of(self, values: usize) -> usize {
        let (in_block, bytes) = self.block();
        values / in_block * bytes
    }

    /// Returns whether all values of whole blocks are finite, without decoding them. Only a block's floats can be infinite.
    pub(crate) fn is_finite(self, bytes: &[u8]) -> bool {
        let scales: &[usize] = match self {
            Self::F32 => return all_finite::<4>(bytes, 0x7f80),
            Self::Bf16 => return all_finite::<2>(bytes, 0x7f80),
            Self::F16 => return all_finite::<2>(bytes, 0x7c00),
            Self::Q4_0 | Self::Q5_0 | Self::Q8_0 => &[0],
            Self::Q4_1 | Self::Q5_1 | Self::Q4K | Self::Q5K => &[0, 2],
            Self::Q2K => &[80, 82],
            Self::Q3K => &[108],
            Self::Q6K => &[208],
        };
        let mut blocks = bytes.chunks_exact(self.block().1);
        blocks.all(|block| scales.iter().all(|at| all_finite::<2>(&block[*at..][..2], 0x7c00)))
    }

    /// Appends the values of whole blocks to `out`.
    pub(crate) fn decode(self, bytes: &[u8], out: &mut Vec<f32>) {
        let ((values, block), first) = (self.block(), out.len());
        debug_assert!(bytes.len().is_multiple_of(block));
        out.resize(first + bytes.len() / block * values, 0.0);
        self.decode_into(bytes, &mut out[first..]);
    }

    /// Writes the values of whole blocks to the start of `out`. All of it is inlined, so that it takes the vectors of
    /// its caller.
    #[inline(always)]
    pub(crate) fn decode_into(self, bytes: &[u8], out: &mut [f32]) {
        /// Runs a statement for each block and its values. With constant sizes, the compiler converts several values at once.
        macro_rules! each {
            ($block:ident: $bytes:literal, $values:ident: $len:literal, $decode:expr) => {{
                debug_assert_eq!(self.block(), ($len, $bytes));
                let blocks = bytes.as_chunks::<$bytes>().0.iter();
                for ($block, $values) in blocks.zip(out.as_chunks_mut::<$len>().0) {
                    $decode;
                }
            }};
        }
        match self {
            Self::F32 => each!(b: 4, to: 1, to[0] = f32::from_le_bytes(*b)),
            Self::F16 => each!(b: 2, to: 1, to[0] = half(b)),
            Self::Bf16 => each!(b: 2, to: 1, to[0] = f32::from_bits(u32::from(word(b)) << 16)),
            Self::Q4_0 => each!(b: 18, to: 32, centred(&fields::<32>(&b[2..], 4, 16), 8.0, half(b), to)),
            Self::Q4_1 => each!(b: 20, to: 32, above_minimum(fields(&b[4..], 4, 16), b, to)),
            Self::Q5_0 => each!(b: 22, to: 32, centred(&five_bits(&b[2..]), 16.0, half(b), to)),
            Self::Q5_1 => each!(b: 24, to: 32, above_minimum(five_bits(&b[4..]), b, to)),
            Self::Q8_0 => each!(b: 34, to: 32, q8_0(b, to)),
            Self::Q2K => each!(b: 84, to: 256, q2_k(b, to)),
            Self::Q3K => each!(b: 110, to: 256, q3_k(b, to)),
            Self::Q4K => each!(b: 144, to: 256, with_minima(b, fields(&b[16..], 4, 32), to)),
            Self::Q5K => each!(b: 176, to: 256, q5_k(b, to)),
            Self::Q6K => each!(b: 210, to: 256, q6_k(b, to)),
        }
    }
}

/// Returns whether floats of `BYTES` bytes are finite. `exponent` masks the exponent in their upper 16 bits.
fn all_finite<const BYTES: usize>(bytes: &[u8], exponent: u16) -> bool {
    let floats = bytes.as_chunks::<BYTES>().0.iter();
    let exponents = floats.map(|float| (word(&float[BYTES - 2..]) & exponent) as i16);
    // Unlike a search, the maximum runs at the speed of memory.
    exponents.fold(0, i16::max) != exponent as i16
}

/// Hides from the compiler where integers come from. It then converts neighbours together, which is several times as fast
/// as its own choice: the same place in several blocks.
#[inline(always)]
fn in_memory<const N: usize>(q: &[u8; N]) -> [u8; N] {
    *std::hint::black_box(q)
}

/// Writes `(q - centre) step` for each integer.
#[inline(always)]
fn centred<const N: usize>(q: &[u8; N], centre: f32, step: f32, out: &mut [f32; N]) {
    for (out, q) in out.iter_mut().zip(&in_memory(q)) {
        *out = (f32::from(*q) - centre) * step;
    }
}

/// Writes `q step + least` for each integer.
#[inline(always)]
fn stepped<const N: usize>(q: &[u8; N], step: f32, least: f32, out: &mut [f32; N]) {
    for (out, q) in out.iter_mut().zip(&in_memory(q)) {
        *out = f32::from(*q) * step + least;
    }
}

/// Writes `q d + m` for each integer of a block that begins with `d` and `m`.
#[inline(always)]
fn above_minimum(q: [u8; 32], block: &[u8], out: &mut [f32; 32]) {
    stepped(&q, half(block), half(&block[2..]), out);
}

/// Returns the first `N` fields of `bits` bits. GGUF packs fields into rows of `row` bytes: it fills the lowest bits of
/// all bytes of a row, then their next bits, and so on.
#[inline(always)]
fn fields<const N: usize>(bytes: &[u8], bits: usize, row: usize) -> [u8; N] {
    let layers = 8 / bits;
    let mut fields = [0; N];
    for (layer, fields) in fields.chunks_exact_mut(row).enumerate() {
        let shift = layer % layers * bits;
        for (field, byte) in fields.iter_mut().zip(&bytes[layer / layers * row..][..row]) {
            *field = (byte >> shift) & ((1 << bits) - 1);
        }
    }
    fields
}

/// Puts `high` above the `bits` of `low`.
#[inline(always)]
fn joined<const N: usize>(mut low: [u8; N], bits: usize, high: [u8; N]) -> [u8; N] {
    for (low, high) in low.iter_mut().zip(&in_memory(&high)) {
        *low |= high << bits;
    }
    low
}

/// Returns the 32 integers of `q5_0` or `q5_1`. `bytes` begins with their top bits.
#[inline(always)]
fn five_bits(bytes: &[u8]) -> [u8; 32] {
    let top = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
    let mut q = fields::<32>(&bytes[4..], 4, 16);
    for (at, q) in q.iter_mut().enumerate() {
        *q |= if top & (1 << at) == 0 { 0 } else { 16 };
    }
    q
}

#[inline(always)]
fn q8_0(block: &[u8; 34], out: &mut [f32; 32]) {
    let d = half(block);
    for (out, q) in out.iter_mut().zip(&block[2..]) {
        *out = f32::from(*q as i8) * d;
    }
}

/// Returns the integers of each group of a K-quant, with the place of their values.
#[inline(always)]
fn groups<'a, const N: usize>(
    q: &'a [u8; 256],
    out: &'a mut [f32; 256],
) -> impl Iterator<Item = (&'a [u8; N], &'a mut [f32; N])> {
    q.as_chunks().0.iter().zip(out.as_chunks_mut().0)
}

#[inline(always)]
fn q2_k(block: &[u8], out: &mut [f32; 256]) {
    let (d, m) = (half(&block[80..]), half(&block[82..]));
    for ((q, out), packed) in groups::<16>(&fields(&block[16..], 2, 32), out).zip(block) {
        stepped(q, d * f32::from(packed & 15), -(m * f32::from(packed >> 4)), out);
    }
}

#[inline(always)]
fn q3_k(block: &[u8], out: &mut [f32; 256]) {
    let d = half(&block[108..]);
    let scales = joined::<16>(fields(&block[96..], 4, 8), 4, fields(&block[104..], 2, 4));
    let q = joined(fields(&block[32..], 2, 32), 2, fields(block, 1, 32));
    for ((q, out), scale) in groups::<16>(&q, out).zip(&scales) {
        centred(q, 4.0, d * (f32::from(*scale) - 32.0), out);
    }
}

/// Decodes a block of `q4_k` or `q5_k`, whose integers are `q`. Scales and minima have six bits. Those of the first
/// four groups have a byte each, whose two spare bits are the top bits of the last four groups.
#[inline(always)]
fn with_minima(block: &[u8], q: [u8; 256], out: &mut [f32; 256]) {
    let (d, m, packed) = (half(block), half(&block[2..]), &block[4..16]);
    for (group, (q, out)) in groups::<32>(&q, out).enumerate() {
        let six_bits = |shift: usize| match group {
            0..4 => packed[group + shift] & 63,
            _ => ((packed[group + 4] >> shift) & 15) | ((packed[group - 4 + shift] >> 6) << 4),
        };
        stepped(q, d * f32::from(six_bits(0)), -(m * f32::from(six_bits(4))), out);
    }
}

#[inline(always)]
fn q5_k(block: &[u8], out: &mut [f32; 256]) {
    let q = joined(fields(&block[48..], 4, 32), 4, fields(&block[16..], 1, 32));
    with_minima(block, q, out);
}

#[inline(always)]
fn q6_k(block: &[u8], out: &mut [f32; 256]) {
    let d = half(&block[208..]);
    let q = joined(fields(block, 4, 64), 4, fields(&block[128..], 2, 32));
    for ((q, out), scale) in groups::<16>(&q, out).zip(&block[192..]) {
        centred(q, 32.0, d * f32::from(*scale as i8), out);
    }
}

/// Reads the first two bytes, little-endian.
#[inline(always)]
fn word(bytes: &[u8]) -> u16 {
    u16::from_le_bytes([bytes[0], bytes[1]])
}

/// Reads the first two bytes as a half-precision float.
#[inline(always)]
fn half(bytes: &[u8]) -> f32 {
    // Unlike `to_f32`, this does not ask for the processor's features at each value.
    half::f16::from_bits(word(bytes)).to_f32_const()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(encoding: Encoding, bytes: &[u8]) -> Vec<f32> {
        let mut out = Vec::new();
        encoding.decode(bytes, &mut out);
        out
    }

    #[test]
    fn half_precision_is_read_exactly() {
        for (bits, value) in [
            (0x3c00_u16, 1.0),
            (0xc000, -2.0),
            (0x3555, 0.333_251_95),
            (0x7bff, 65504.0),
            (0x0001, 5.960_464_5e-8),
            (0x03ff, 6.097_555e-5),
            (0x8000, -0.0),
            (0xfc00, f32::NEG_INFINITY),
        ] {
            assert_eq!(decoded(Encoding::F16, &bits.to_le_bytes()), [value], "{bits:#06x}");
        }
        assert!(decoded(Encoding::F16, &0x7e00_u16.to_le_bytes())[0].is_nan());
        assert_eq!(decoded(Encoding::Bf16, &[0x80, 0xbf]), [-1.0]);
    }

    #[test]
    fn every_finite_half_has_the_bits_that_libtorch_gives_it() {
        let finite = (0..=u16::MAX).filter(|bits| bits >> 10 & 31 != 31);
        let bytes: Vec<u8> = finite.flat_map(u16::to_le_bytes).collect();
        let theirs = tch::Tensor::from_data_size(&bytes, &[bytes.len() as i64 / 2], tch::Kind::Half);
        let bits = |values: Vec<f32>| Vec::from_iter(values.into_iter().map(f32::to_bits));
        assert!(bits(decoded(Encoding::F16, &bytes)) == bits(crate::transfer::host_vec(&theirs)));
    }

    #[test]
    fn low_nibbles_are_the_first_half_of_a_block() {
        let mut block = vec![0x00, 0x40]; // d = 2
        block.extend((0..16).map(|i| i | (15 - i) << 4));
        let found = decoded(Encoding::Q4_0, &block);
        let expected: Vec<f32> = (0..16).chain((0..16).rev()).map(|q| 2.0 * (q as f32 - 8.0)).collect();
        assert_eq!(found, expected);
        let mut block = vec![0x00, 0x40, 0x00, 0x3c]; // d = 2, m = 1
        block.extend([0x21; 16]);
        let found = decoded(Encoding::Q4_1, &block);
        assert_eq!((found[0], found[15], found[16], found[31]), (3.0, 3.0, 5.0, 5.0));
    }

    #[test]
    fn eight_bits_are_signed() {
        let mut block = vec![0x00, 0x38]; // d = 0.5
        block.extend((0..32_u8).map(|i| i.wrapping_sub(16)));
        let found = decoded(Encoding::Q8_0, &block);
        assert_eq!((found[0], found[16], found[31]), (-8.0, 0.0, 7.5));
    }

    #[test]
    fn six_bits_are_put_together_from_nibble_and_top() {
        let mut block = vec![0; 210];
        block[64 + 32 + 5] = 0x30; // value 229 = 128 + 3 * 32 + 5 has the low bits 3
        block[128 + 32 + 5] = 0b1000_0000; // value 229 has the top bits 2
        block[192..208].fill(1);
        block[192 + 14] = 0xfe; // its scale is -2
        block[208..].copy_from_slice(&[0x00, 0x3c]); // d = 1
        let found = decoded(Encoding::Q6K, &block);
        assert_eq!(found[229], -2.0 * (f32::from(3_u8 | 2 << 4) - 32.0));
        assert_eq!((found[0], found[228]), (-32.0, 64.0));
    }

    /// The digests are of the values that `dequantize` of the Python package `gguf` gives for the same bytes.
    #[test]
    fn quantized_blocks_have_the_values_that_the_formats_own_library_reads() {
        for (encoding, expected) in [
            (Encoding::Q5_0, 0x8b41_8400),
            (Encoding::Q5_1, 0xd86a_6e00),
            (Encoding::Q2K, 0x89f7_7980),
            (Encoding::Q3K, 0x333c_e000),
            (Encoding::Q4K, 0x8a2d_4c80),
            (Encoding::Q5K, 0xbbf1_5bd0),
            (Encoding::Q6K, 0x6a4c_ed00),
        ] {
            let bytes = (0..encoding.block().1).map(|i| ((7 * i * i + 37 * i + 11) % 251) as u8);
            // Adding zero turns -0.0 into 0.0.
            let add = |digest: u32, value: f32| digest.wrapping_mul(31).wrapping_add((value + 0.0).to_bits());
            let values = decoded(encoding, &Vec::from_iter(bytes));
            assert_eq!(values.into_iter().fold(0, add), expected, "{encoding:?}");
        }
    }
}
