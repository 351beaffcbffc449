//! The backend for processors, which hands the tensors' memory to the passes of [`crate::cpu`].

use std::cell::RefCell;

use tch::{Kind, Tensor};

use super::interface::{AdamWStep, Attention, AttentionShape, Gate, Kernels, NormBackward, Result, SgdScalars};
use super::muon::MuonStep;
use crate::cpu::tiles::Vectors;
use crate::cpu::{Bf16, Buffer, elements, elements_mut, passes, product};

mod attention;
mod optimizers;

use attention::CpuAttention;

/// Evaluates `$body` with the type `$number` of a working precision.
macro_rules! in_precision {
    ($kind:expr, $number:ident => $body:expr) => {
        if $kind == Kind::BFloat16 {
            type $number = Bf16;
            $body
        } else {
            type $number = f32;
            $body
        }
    };
}

pub(crate) struct Cpu {
    /// The instructions for Murmur's own products in Muon's iteration, if the processor has them.
    pub vectors: Option<Vectors>,
    /// The gradient of one matrix in bf16. It grows to the largest, because fresh pages are slow.
    dweight: RefCell<Option<Buffer<Bf16>>>,
}

impl Cpu {
    pub fn new() -> Self {
        Self {
            vectors: Vectors::available().first().copied(),
            dweight: RefCell::new(None),
        }
    }

    /// Returns the bytes that [`Kernels::attention`] allocates.
    pub fn attention_bytes(shape: &AttentionShape) -> u128 {
        in_precision!(shape.kind, N => CpuAttention::<N>::bytes(shape))
    }
}

// SAFETY of all slices below: the tensors of one operation do not overlap, as `interface.rs` demands, and libtorch computes
// nothing while the slices exist.
impl Kernels for Cpu {
    fn rms_norm(&self, x: &Tensor, weight: &Tensor, eps: f32, out: &Tensor) -> Result {
        in_precision!(out.kind(), N => {
            // SAFETY: see above.
            passes::rms_norm::<N>(elements(x), elements(weight), eps, unsafe { elements_mut(out) });
        });
        Ok(())
    }

    fn add_rms_norm(
        &self,
        x: &Tensor,
        delta: &Tensor,
        weight: &Tensor,
        eps: f32,
        sum: &Tensor,
        out: &Tensor,
    ) -> Result {
        in_precision!(out.kind(), N => {
            // SAFETY: see above.
            let (sum, out) = unsafe { (elements_mut(sum), elements_mut(out)) };
            passes::add_rms_norm::<N>(elements(x), elements(delta), elements(weight), eps, sum, out);
        });
        Ok(())
    }

    fn rms_norm_backward(&self, norm: &NormBackward<'_>) -> Result {
        if let Some(normed) = norm.normed {
            self.rms_norm(norm.x, norm.weight, norm.eps, normed)?;
        }
        // The gradient of a frozen weight comes from the same pass as that of the input, and is thrown away.
        let (x, weight, mut unused) = (elements(norm.x), elements(norm.weight), Vec::new());
        let dweight = match norm.dweight {
            // SAFETY: see above.
            Some(dweight) => unsafe { elements_mut(dweight) },
            None => {
                unused.resize(weight.len(), 0.0);
                &mut unused[..]
            }
        };
        in_precision!(norm.dout.kind(), N => {
            // SAFETY: see above.
            let (dx, narrow) = unsafe { (elements_mut(norm.dx), elements_mut(norm.narrow)) };
            passes::rms_norm_backward::<N>(elements(norm.dout), x, weight, norm.eps, dx, narrow, dweight);
        });
        Ok(())
    }

    fn gate(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result {
        in_precision!(out.kind(), N => {
            let pass = match gate {
                Gate::Swiglu => passes::swiglu::<N>,
            };
            // SAFETY: see above.
            pass(elements(gate_up), columns(out), unsafe { elements_mut(out) });
        });
        Ok(())
    }

    fn gate_backward(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result {
        in_precision!(out.kind(), N => {
            let pass = match gate {
                Gate::Swiglu => passes::swiglu_backward::<N>,
            };
            // SAFETY: see above.
            unsafe { pass(elements_mut(gate_up), columns(out), elements_mut(out)) };
        });
        Ok(())
    }

    fn cross_entropy(&self, logits: &Tensor, targets: &Tensor, scale: f32, losses: &Tensor) -> Result {
        let (targets, vocab) = (Vec::<i64>::try_from(targets)?, columns(logits));
        in_precision!(logits.kind(), N => {
            // SAFETY: see above.
            unsafe { passes::cross_entropy::<N>(elements_mut(logits), vocab, &targets, scale, elements_mut(losses)) };
        });
        Ok(())
    }

    fn embedding_backward(&self, dx: &Tensor, tokens: &[i64], table: &Tensor) -> Result {
        // SAFETY: see above.
        passes::scatter_add(elements(dx), tokens, unsafe { elements_mut(table) }, columns(dx));
        Ok(())
    }

    fn weight_gradient(&self, dout: &Tensor, x: &Tensor, out: &Tensor, adds: bool) -> Result {
        if x.kind() == Kind::Float {
            return product(out, &dout.tr(), x, adds);
        }
        let mut kept = self.dweight.borrow_mut();
        kept.take_if(|buffer| buffer.slice().len() < out.numel());
        let buffer = match kept.take() {
            Some(buffer) => kept.insert(buffer),
            None => kept.insert(Buffer::new(out.numel())?),
        };
        product(&buffer.view(&out.size()), &dout.tr(), x, false)?;
        // SAFETY: see above.
        passes::widen(&buffer.slice()[..out.numel()], unsafe { elements_mut(out) }, adds);
        Ok(())
    }

    fn attention(&self, shape: AttentionShape, turns: &Tensor) -> Result<Box<dyn Attention>> {
        Ok(in_precision!(shape.kind, N => Box::new(CpuAttention::<N>::new(shape, turns)?)))
    }

    fn adamw(&self, [params, gradient, mean, square]: [&Tensor; 4], step: &AdamWStep) -> Result {
        // SAFETY: see above.
        let [params, mean, square] = [params, mean, square].map(|tensor| unsafe { elements_mut(tensor) });
        optimizers::adamw(params, elements(gradient), mean, square, step.scalars());
        Ok(())
    }

    fn sgd(&self, [params, gradient, buffer]: [&Tensor; 3], scalars: SgdScalars) -> Result {
        // SAFETY: see above.
        let [params, buffer] = [params, buffer].map(|tensor| unsafe { elements_mut(tensor) });
        optimizers::sgd(params, elements(gradient), buffer, scalars);
        Ok(())
    }

    fn muon(&self, step: &MuonStep<'_>) -> Result {
        in_precision!(step.kind, N => optimizers::muon::<N>(step, self.vectors))
    }
}

fn columns(matrix: &Tensor) -> usize {
    matrix.size()[1] as usize
}
