//! The plain backend, which computes with libtorch's operators on any device.

use tch::{Device, Kind, Tensor};

use super::interface::{
    AdamWStep, Attention, AttentionShape, Gate, Kernels, NormBackward, Result, SgdScalars, no_activations,
};
use super::libtorch::{fused_adamw, gradients};
use super::muon::{Batch, MuonStep};
use crate::cpu::product;
use crate::model::{Positions, attend};
use crate::transfer::send;

/// The most logits that the cross-entropy converts to fp32 at once.
const LOGITS_AT_ONCE: i64 = 1 << 24;

pub(crate) struct Plain;

fn write(to: &Tensor, from: &Tensor) -> Result {
    to.shallow_clone().f_copy_(from)
}

fn add(to: &Tensor, from: &Tensor) -> Result {
    to.shallow_clone().f_add_(from).map(drop)
}

fn normalised(x: &Tensor, weight: &Tensor, eps: f32) -> Result<Tensor> {
    x.f_rms_norm(weight.size(), Some(weight), f64::from(eps))
}

fn activated(gate: Gate, x: &Tensor) -> Result<Tensor> {
    match gate {
        Gate::Swiglu => x.f_silu(),
    }
}

/// Returns the same values as the start of an autograd graph.
pub(super) fn leaf(tensor: &Tensor) -> Result<Tensor> {
    tensor.f_detach()?.f_set_requires_grad(true)
}

impl Kernels for Plain {
    fn rms_norm(&self, x: &Tensor, weight: &Tensor, eps: f32, out: &Tensor) -> Result {
        write(out, &normalised(x, weight, eps)?)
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
        self.rms_norm(&x.f_add_out(sum, delta)?, weight, eps, out)
    }

    fn rms_norm_backward(&self, norm: &NormBackward<'_>) -> Result {
        let inputs = [leaf(norm.x)?, leaf(norm.weight)?];
        let out = tch::with_grad(|| normalised(&inputs[0], &inputs[1], norm.eps))?;
        let found = gradients(&out, &norm.dout.f_to_kind(Kind::Float)?, &inputs)?;
        add(norm.dx, &found[0])?;
        write(norm.narrow, norm.dx)?;
        norm.dweight.map_or(Ok(()), |dweight| add(dweight, &found[1]))?;
        norm.normed.map_or(Ok(()), |normed| write(normed, &out.f_detach()?))
    }

    fn gate(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result {
        let halves = gate_up.f_chunk(2, 1)?;
        activated(gate, &halves[0])?.f_mul_out(out, &halves[1]).map(drop)
    }

    fn gate_backward(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result {
        let halves = gate_up.f_chunk(2, 1)?;
        let (input, up) = ([leaf(&halves[0])?], &halves[1]);
        let active = tch::with_grad(|| activated(gate, &input[0]))?;
        write(&halves[0], &gradients(&active, &out.f_mul(up)?, &input)?[0])?;
        let mut active = active.f_detach()?;
        let dup = out.f_mul(&active)?;
        write(out, &active.f_mul_(up)?)?;
        write(up, &dup)
    }

    fn cross_entropy(&self, logits: &Tensor, targets: &Tensor, scale: f32, losses: &Tensor) -> Result {
        let rows = (LOGITS_AT_ONCE / logits.size()[1]).max(1);
        let columns = targets.f_unsqueeze(1)?.f_split(rows, 0)?;
        let pieces = logits.f_split(rows, 0)?.into_iter().zip(losses.f_split(rows, 0)?);
        for ((logits, losses), targets) in pieces.zip(columns) {
            let (counts, targets) = (targets.f_ge(0)?.f_to_kind(Kind::Float)?, targets.f_clamp_min(0)?);
            let mut logarithms = logits.f_log_softmax(1, Kind::Float)?;
            let of_target = logarithms.f_gather(1, &targets, false)?;
            write(&losses, &of_target.f_neg()?.f_mul(&counts)?.f_squeeze_dim(1)?)?;
            let mut gradient = logarithms.f_exp_()?.f_scatter_(1, &targets, &of_target.f_expm1()?)?;
            write(&logits, &gradient.f_mul_(&counts.f_mul_scalar(f64::from(scale))?)?)?;
        }
        Ok(())
    }

    fn embedding_backward(&self, dx: &Tensor, tokens: &[i64], table: &Tensor) -> Result {
        let tokens = send(tokens, dx.device())?;
        table.shallow_clone().f_index_add_(0, &tokens, dx).map(drop)
    }

    fn weight_gradient(&self, dout: &Tensor, x: &Tensor, out: &Tensor, adds: bool) -> Result {
        if x.kind() == Kind::Float {
            return product(out, &dout.tr(), x, adds);
        }
        let narrow = Tensor::f_empty(out.size(), (x.kind(), x.device()))?;
        product(&narrow, &dout.tr(), x, false)?;
        if adds { add(out, &narrow) } else { write(out, &narrow) }
    }

    fn attention(&self, shape: AttentionShape, turns: &Tensor) -> Result<Box<dyn Attention>> {
        Ok(Box::new(PlainAttention {
            shape,
            turns: turns.shallow_clone(),
            positions: Positions::first(0),
            sets: (0..shape.sets).map(|_| None).collect(),
        }))
    }

    fn adamw(&self, tensors: [&Tensor; 4], step: &AdamWStep) -> Result {
        fused_adamw(tensors, step)
    }

    fn sgd(&self, [params, gradient, buffer]: [&Tensor; 3], c: SgdScalars) -> Result {
        let times = |tensor: &Tensor, factor: f32| tensor.f_mul_scalar(f64::from(factor));
        let fresh = times(gradient, c.scale)?.f_add(&times(params, c.decay)?)?;
        add(&buffer.shallow_clone().f_mul_scalar_(f64::from(c.momentum))?, &fresh)?;
        add(params, &times(buffer, -c.lr)?)
    }

    fn muon(&self, step: &MuonStep<'_>) -> Result {
        step.batches.iter().try_for_each(|batch| muon_batch(step, batch))
    }
}

/// Updates the matrices of one batch. The scale enters the weights of the sums, which saves a pass over the gradient. The
/// iteration removes the factor that this leaves on the direction.
pub(super) fn muon_batch(step: &MuonStep<'_>, batch: &Batch) -> Result {
    let fresh = (1.0 - step.momentum) * step.scale;
    let both = step.momentum + fresh;
    let share = fresh / both.max(f64::MIN_POSITIVE);
    let direction = |gradient: Tensor, mut mean: Tensor, out: Tensor| {
        let _ = mean.f_lerp_(&gradient, share)?;
        if step.scale != 1.0 {
            let _ = mean.f_mul_scalar_(both)?;
        }
        mean.f_lerp_scalar_out(&out, &gradient, share).map(drop)
    };
    step.update(batch, direction, |mut params, update, factor| {
        let factor = Tensor::f_full([1], factor, (Kind::Float, params.device()))?;
        params
            .f_mul_scalar_(step.keep())?
            .f_addcmul_(&update, &factor)
            .map(drop)
    })
}

/// Returns the positions of sequences whose conversations have these `starts`, for attention with a mask.
pub(super) fn masked(seq: usize, starts: Option<&[u32]>, device: Device) -> Result<Positions> {
    let on_device = |starts: &[u32]| {
        let starts = Vec::from_iter(starts.iter().map(|start| i64::from(*start)));
        send(&starts, device)?.f_view([-1, seq as i64])
    };
    Positions::of_conversations(seq as i64, starts.map(on_device).transpose()?.as_ref(), device)
}

/// Attention by autograd, with a mask between conversations.
struct PlainAttention {
    shape: AttentionShape,
    turns: Tensor,
    positions: Positions,
    /// The output of each set, and the inputs of its graph: queries, keys, values, and the weights of QK-norm.
    sets: Vec<Option<(Tensor, Vec<Tensor>)>>,
}

impl PlainAttention {
    /// Normalises and rotates queries or keys, `[batch, seq, heads, hd]`.
    fn rotated(&self, x: &Tensor, weight: Option<&Tensor>) -> Result<Tensor> {
        let mut wide = x.f_to_kind(Kind::Float)?;
        if let Some(weight) = weight {
            wide = normalised(&wide, weight, self.shape.eps)?;
        }
        let turns = self.turns.f_narrow(0, 0, self.positions.seq)?.f_unsqueeze(1)?;
        let (cos, sin, halves) = (turns.f_select(3, 0)?, turns.f_select(3, 1)?, wide.f_chunk(2, 3)?);
        let low = halves[0].f_mul(&cos)?.f_sub(&halves[1].f_mul(&sin)?)?;
        let high = halves[1].f_mul(&cos)?.f_add(&halves[0].f_mul(&sin)?)?;
        Tensor::f_cat(&[low, high], 3)?.f_to_kind(x.kind())
    }
}

impl Attention for PlainAttention {
    fn begin(&mut self, _batch: usize, seq: usize, starts: Option<Vec<u32>>) -> Result {
        self.positions = masked(seq, starts.as_deref(), self.shape.device)?;
        Ok(())
    }

    fn forward(&mut self, set: usize, qkv: &Tensor, norms: Option<&Tensor>) -> Result<Tensor> {
        self.sets[set] = None;
        let hd = self.shape.h.hd as i64;
        let mut inputs = Vec::new();
        for part in qkv.f_split_with_sizes(self.shape.widths(), 1)? {
            let copy = Tensor::f_empty(part.size(), (part.kind(), part.device()))?;
            write(&copy, &part)?;
            inputs.push(leaf(&copy.f_view([
                -1,
                self.positions.seq,
                part.size()[1] / hd,
                hd,
            ])?)?);
        }
        for weight in norms.map_or(Ok(Vec::new()), |norms| norms.f_chunk(2, 0))? {
            inputs.push(leaf(&weight)?);
        }
        let out = tch::with_grad(|| -> Result<Tensor> {
            let q = self.rotated(&inputs[0], inputs.get(3))?;
            let k = self.rotated(&inputs[1], inputs.get(4))?;
            Ok(attend([&q, &k, &inputs[2]].map(|x| x.transpose(1, 2)), &self.positions))
        })?;
        self.sets[set] = Some((out, inputs));
        self.output(set)
    }

    fn output(&self, set: usize) -> Result<Tensor> {
        self.sets[set].as_ref().ok_or_else(no_activations)?.0.f_detach()
    }

    fn backward(
        &mut self,
        set: usize,
        dout: &Tensor,
        _norms: Option<&Tensor>,
        dqkv: &Tensor,
        dnorms: Option<&Tensor>,
    ) -> Result {
        let (out, inputs) = self.sets[set].take().ok_or_else(no_activations)?;
        let found = gradients(&out, dout, &inputs)?;
        for (part, found) in dqkv.f_split_with_sizes(self.shape.widths(), 1)?.iter().zip(&found) {
            write(part, &found.f_reshape(part.size())?)?;
        }
        dnorms.map_or(Ok(()), |dnorms| add(dnorms, &Tensor::f_cat(&found[3..], 0)?))
    }
}
