//! Weights that keep the [encoding](crate::encoding) of their file on any device, until they are expanded. A CPU uses the plain
//! decoder for that, and a GPU libtorch's operators.
//!
//! Every quantized value is `q step + least`, with one `step` and one `least` for each group of integers `q`. The product is exact
//! in fp32, so all devices get the values of [`Encoding::decode`], whether or not they fuse it with the sum.

use std::ops::Range;

use tch::{Device, Kind, TchError, Tensor};

use crate::cpu::{Bf16, Number, run};
use crate::encoding::Encoding;
use crate::placement::arena_zeros;

pub(crate) mod product;

type Result<T> = std::result::Result<T, TchError>;

/// The values that are expanded at once. On a CPU, their temporary copies should stay in the cache.
const AT_ONCE_ON_CPU: usize = 1 << 15;
pub(crate) const AT_ONCE_ON_GPU: usize = 1 << 25;

/// Whole blocks of one encoding.
pub(crate) struct Packed {
    pub encoding: Encoding,
    /// `[bytes]`, u8.
    pub bytes: Tensor,
}

impl Packed {
    /// Lets `fill` write the bytes of `len` values, at least one block, into main memory.
    pub fn read(encoding: Encoding, len: usize, fill: impl FnOnce(&mut [u8]) -> Result<()>) -> Result<Self> {
        let bytes = arena_zeros(encoding.bytes_of(len).max(1), Kind::Uint8)?;
        // SAFETY: the tensor is new, dense, not empty and in main memory, and nothing else uses it during this call.
        fill(unsafe { std::slice::from_raw_parts_mut(bytes.data_ptr().cast(), bytes.numel()) })?;
        Ok(Self { encoding, bytes })
    }

    /// Wraps bytes in main memory without a copy.
    ///
    /// # Safety
    /// The bytes must outlive the result and all views of it, and nothing may write through these.
    pub unsafe fn borrowing(encoding: Encoding, bytes: &[u8]) -> Result<Self> {
        // SAFETY: the tensor covers exactly `bytes`, and the caller promises the rest.
        let bytes =
            unsafe { Tensor::f_from_blob(bytes.as_ptr(), &[bytes.len() as i64], &[1], Kind::Uint8, Device::Cpu) }?;
        Ok(Self { encoding, bytes })
    }

    /// Returns the number of values.
    pub fn len(&self) -> usize {
        let (values, bytes) = self.encoding.block();
        self.bytes.numel() / bytes * values
    }

    pub fn with_bytes(&self, bytes: Tensor) -> Self {
        Self {
            encoding: self.encoding,
            bytes,
        }
    }

    /// Copies the bytes to `device`, unless they are there.
    pub fn on(&self, device: Device) -> Result<Self> {
        Ok(self.with_bytes(self.bytes.f_to_device(device)?))
    }

    /// Returns views of up to `most` values each, which must be whole blocks.
    pub fn split(&self, most: usize) -> Result<Vec<Self>> {
        let parts = self.bytes.f_split(self.encoding.bytes_of(most) as i64, 0)?;
        Ok(parts.into_iter().map(|bytes| self.with_bytes(bytes)).collect())
    }

    /// Returns a view of the values, unless they are quantized.
    pub fn floats(&self) -> Option<Tensor> {
        let kind = match self.encoding {
            Encoding::F32 => Kind::Float,
            Encoding::F16 => Kind::Half,
            Encoding::Bf16 => Kind::BFloat16,
            _ => return None,
        };
        Some(self.bytes.view_dtype(kind))
    }

    /// Writes the values to the flat tensor `out`, which is on the same device, in fp32 or bf16.
    pub fn expand_into(&self, out: &Tensor) -> Result<()> {
        if let Some(floats) = self.floats() {
            return out.shallow_clone().f_copy_(&floats);
        }
        match (out.device(), out.kind()) {
            (Device::Cpu, Kind::Float) => self.decode_into::<f32>(out),
            (Device::Cpu, _) => self.decode_into::<Bf16>(out),
            _ => self.compute_into(out)?,
        }
        Ok(())
    }

    fn decode_into<N: Number>(&self, out: &Tensor) {
        let is_dense = |tensor: &Tensor| tensor.device() == Device::Cpu && tensor.is_contiguous();
        assert!(is_dense(&self.bytes) && is_dense(out) && out.kind() == N::KIND && out.numel() == self.len());
        // SAFETY: both tensors are dense, in main memory and of these types and lengths (checked above). They are not empty,
        // share no memory, and no operator runs on them during this call.
        let (bytes, out) = unsafe {
            (
                std::slice::from_raw_parts(self.bytes.data_ptr().cast::<u8>(), self.bytes.numel()),
                std::slice::from_raw_parts_mut(out.data_ptr().cast::<N>(), out.numel()),
            )
        };
        let encoding = self.encoding;
        let parts = bytes
            .chunks(encoding.bytes_of(AT_ONCE_ON_CPU))
            .zip(out.chunks_mut(AT_ONCE_ON_CPU));
        let jobs = parts.map(|(bytes, out)| {
            move || {
                let mut values = Vec::with_capacity(out.len());
                encoding.decode(bytes, &mut values);
                out.iter_mut()
                    .zip(values)
                    .for_each(|(out, value)| *out = N::narrow(value));
            }
        });
        run(jobs.collect());
    }

    fn compute_into(&self, out: &Tensor) -> Result<()> {
        for (part, out) in self
            .split(AT_ONCE_ON_GPU)?
            .iter()
            .zip(out.f_split(AT_ONCE_ON_GPU as i64, 0)?)
        {
            let blocks = Blocks(part.bytes.f_view([-1, self.encoding.block().1 as i64])?);
            let [q, step, least] = blocks.terms(self.encoding)?;
            let (count, groups) = step.size2()?;
            let [q, step, least, out] = [q, step, least, out].map(|term| term.view([count, groups, -1]));
            let _ = least.f_addcmul_out(&out, &q, &step)?;
        }
        Ok(())
    }
}

/// Quantized blocks, `[blocks, bytes]`. Ranges and positions count the bytes within a block.
struct Blocks(Tensor);

impl Blocks {
    /// Returns `q` `[blocks, values]`, and `step` and `least` `[blocks, groups]`.
    fn terms(&self, encoding: Encoding) -> Result<[Tensor; 3]> {
        match encoding {
            Encoding::Q4_0 => centred(self.fields(2..18, 4, 16)?, self.half(0)?, 8.0),
            Encoding::Q4_1 => Ok([self.fields(4..20, 4, 16)?, self.half(0)?, self.half(2)?]),
            Encoding::Q5_0 => centred(self.five_bits(2)?, self.half(0)?, 16.0),
            Encoding::Q5_1 => Ok([self.five_bits(4)?, self.half(0)?, self.half(2)?]),
            Encoding::Q8_0 => centred(self.signed(2..34)?, self.half(0)?, 0.0),
            Encoding::Q2K => self.with_minima(self.fields(16..80, 2, 32)?, &self.fields(0..16, 4, 16)?, 80),
            Encoding::Q3K => {
                let q = joined(self.fields(32..96, 2, 32)?, 2, self.fields(0..32, 1, 32)?)?;
                let scales = joined(self.fields(96..104, 4, 8)?, 4, self.fields(104..108, 2, 4)?)?;
                centred(q, scales.f_sub_scalar(32.0)?.f_mul(&self.half(108)?)?, 4.0)
            }
            Encoding::Q4K => self.with_minima(self.fields(16..144, 4, 32)?, &self.six_bit_scales()?, 0),
            Encoding::Q5K => {
                let q = joined(self.fields(48..176, 4, 32)?, 4, self.fields(16..48, 1, 32)?)?;
                self.with_minima(q, &self.six_bit_scales()?, 0)
            }
            Encoding::Q6K => {
                let q = joined(self.fields(0..128, 4, 64)?, 4, self.fields(128..192, 2, 32)?)?;
                centred(q, self.signed(192..208)?.f_mul(&self.half(208)?)?, 32.0)
            }
            Encoding::F32 | Encoding::F16 | Encoding::Bf16 => Err(TchError::Kind("floats have no blocks".to_owned())),
        }
    }

    fn bytes(&self, range: Range<i64>) -> Result<Tensor> {
        self.0.f_narrow(1, range.start, range.end - range.start)
    }

    fn signed(&self, range: Range<i64>) -> Result<Tensor> {
        self.bytes(range)?.f_view_dtype(Kind::Int8)
    }

    fn half(&self, at: i64) -> Result<Tensor> {
        self.bytes(at..at + 2)?.f_view_dtype(Kind::Half)?.f_to_kind(Kind::Float)
    }

    /// Unpacks fields of so many `bits`. They fill the lowest bits of a `row` of bytes, then its next bits, and so on.
    fn fields(&self, range: Range<i64>, bits: i64, row: i64) -> Result<Tensor> {
        let shifts = Tensor::f_arange_start_step(0, 8, bits, (Kind::Uint8, self.0.device()))?.f_view([-1, 1])?;
        let rows = self.bytes(range)?.f_unflatten(1, [-1, 1, row])?;
        let mut shifted = rows.f_bitwise_right_shift(&shifts)?; // [blocks, rows, 8 / bits, row]
        shifted.f_bitwise_and_((1_i64 << bits) - 1)?.f_flatten(1, 3)
    }

    /// Returns the integers of `q5_0` or `q5_1`, whose top bits begin at the byte `at`.
    fn five_bits(&self, at: i64) -> Result<Tensor> {
        joined(self.fields(at + 4..at + 20, 4, 16)?, 4, self.fields(at..at + 4, 1, 1)?)
    }

    /// Returns the eight scales and then the eight minima of `q4_k` or `q5_k`.
    fn six_bit_scales(&self) -> Result<Tensor> {
        let whole = self.bytes(4..12)?;
        let first = whole.f_bitwise_and(63)?;
        let last = joined(
            self.fields(12..16, 4, 4)?,
            4,
            whole.f_bitwise_right_shift_tensor_scalar(6)?,
        )?;
        Tensor::f_cat(&[first.f_view([-1, 2, 4])?, last.f_view([-1, 2, 4])?], 2)?.f_flatten(1, 2)
    }

    /// Returns the terms of a K-quant whose `d` and `m` begin at the byte `at`.
    fn with_minima(&self, q: Tensor, scales_and_minima: &Tensor, at: i64) -> Result<[Tensor; 3]> {
        let halves = scales_and_minima.f_chunk(2, 1)?;
        let step = halves[0].f_mul(&self.half(at)?)?;
        let least = halves[1].f_mul(&self.half(at + 2)?.f_neg()?)?;
        Ok([q, step, least])
    }
}

/// Returns the terms of `(q - centre) step`.
fn centred(q: Tensor, step: Tensor, centre: f64) -> Result<[Tensor; 3]> {
    let least = step.f_mul_scalar(-centre)?;
    Ok([q, step, least])
}

/// Puts `high` above the `bits` of `low`.
fn joined(mut low: Tensor, bits: i64, mut high: Tensor) -> Result<Tensor> {
    low.f_add_(&high.f_mul_scalar_(1_i64 << bits)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::host_vec;

    #[test]
    fn the_operators_give_the_values_of_the_plain_decoder() {
        use Encoding::*;
        for encoding in [Q4_0, Q4_1, Q5_0, Q5_1, Q8_0, Q2K, Q3K, Q4K, Q5K, Q6K] {
            let len = AT_ONCE_ON_CPU + 256;
            let mut expected = Vec::new();
            let packed = Packed::read(encoding, len, |bytes| {
                blake3::Hasher::new().finalize_xof().fill(bytes);
                encoding.decode(bytes, &mut expected);
                Ok(())
            });
            let packed = packed.unwrap();
            let ways = [Packed::expand_into, Packed::compute_into];
            for (expand, kind) in ways
                .into_iter()
                .flat_map(|way| [(way, Kind::Float), (way, Kind::BFloat16)])
            {
                let out = Tensor::zeros([len as i64], (kind, Device::Cpu));
                expand(&packed, &out).unwrap();
                let rounded = host_vec(&Tensor::from_slice(&expected).to_kind(kind));
                let mut pairs = rounded.into_iter().zip(host_vec(&out));
                let wrong = pairs.find(|(expected, found)| expected.is_finite() && expected != found);
                assert_eq!(wrong, None, "{encoding:?} in {kind:?}");
            }
        }
    }
}
