//! How a hand-written pass uses the memory of each kind of device.

use tch::{Device, Kind, Tensor};

use super::cpu::Cpu;
use super::interface::{AttentionShape, Result};
use crate::device::{attends_in_fp32, is_before_ampere};
use crate::placement::arena_zeros;

/// A buffer of so many bytes in main memory comes from the host arena, whose pages are faster to fill.
const LARGE: usize = 4 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    device: Device,
    /// The most logits that exist at once. Each piece of them reads and writes the head's gradient, so few are best. With
    /// `recompute`, a GPU takes half as many.
    pub logits: usize,
    /// Rows of logits begin at multiples of so many elements. Tensor cores need that, and a vocabulary may be odd.
    pub alignment: usize,
    /// Whether the buffers stay between steps, and the weights in the working precision stay with `recompute` too. Fresh
    /// pages are slow on a CPU. A GPU reuses freed memory at once, and has less of it.
    pub keeps: bool,
}

impl Memory {
    pub fn of(device: Device, kind: Kind) -> Self {
        let (logits, alignment, keeps) = match device {
            Device::Cpu => ((128 << 20) / kind.elt_size_in_bytes(), 1, true),
            _ => (1 << 27, 64, false),
        };
        Self {
            device,
            logits,
            alignment,
            keeps,
        }
    }

    /// Allocates a flat buffer, which a pass must write before it reads.
    pub fn buffer(self, len: usize, kind: Kind) -> Result<Tensor> {
        match self.device {
            Device::Cpu if len * kind.elt_size_in_bytes() >= LARGE => arena_zeros(len, kind),
            device => Tensor::f_empty([len as i64], (kind, device)),
        }
    }

    /// Returns the bytes that attention holds at its peak, with the device's own backend.
    pub fn attention(self, shape: &AttentionShape) -> u128 {
        if self.device == Device::Cpu {
            return Cpu::attention_bytes(shape);
        }
        let ([q, kv, _], element) = (
            shape.widths().map(|n| n as u128),
            shape.kind.elt_size_in_bytes() as u128,
        );
        let own = element * (q + 2 * kv);
        // In fp32, keys and values are repeated for their query heads. In bf16, only their gradients are, and that of
        // the queries is summed in fp32.
        let (kept, gradients) = match (attends_in_fp32(shape.h.hd, shape.kind, self.device), element) {
            (false, _) => (own + element * q, own + 4 * q + u128::from(kv < q) * 2 * element * q),
            (true, 4) if q == kv => (own + 4 * q, own),
            (true, 4) => (own + 4 * 3 * q, own + 4 * 2 * q),
            (true, _) => (own + 4 * 4 * q + element * q, own + 4 * 3 * q),
        };
        let raw = u128::from(shape.has_qk_norm) * element * (q + kv);
        (shape.batch * shape.h.seq) as u128
            * (shape.sets as u128 * (kept + raw + 4 * shape.h.heads as u128) + gradients)
    }

    /// Returns the bytes that the gradient of a matrix with so many elements takes on its way to fp32.
    pub fn narrow_gradient(self, elements: usize, kind: Kind) -> u128 {
        let is_direct = kind == Kind::Float || (self.device.is_cuda() && !is_before_ampere(self.device));
        u128::from(!is_direct) * (elements * kind.elt_size_in_bytes()) as u128
    }
}
