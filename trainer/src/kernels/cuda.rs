//! The backend for NVIDIA's GPUs. It has a fused kernel for all that lies between the matrix products. The products and
//! attention itself are libtorch's.
//!
//! Each `.cu` file of the folder has one operation with its backward pass. This file and `attention.rs` choose their grids.
//! No grid depends on the card, so neither does the order of a sum.

use tch::{Device, Kind, Tensor};

use super::interface::{
    AdamWStep, Attention, AttentionShape, CachedAttention, Gate, Kernels, NormBackward, Result, SgdScalars,
};
use super::muon::MuonStep;
use super::plain::Plain;
use crate::config::ModelConfig;
use crate::device::{attends_in_fp32, is_before_ampere};
use crate::transfer::send;

mod attention;
mod compile;
mod launch;
mod sums;

use attention::{CudaAttention, CudaCache};
pub use compile::compile;
pub(crate) use launch::Module;
use launch::{Grid, MOST_THREADS, PACK, WARP, launch};
use sums::{SUMMING_THREADS, add_parts, parts_of};

pub(crate) struct Cuda(pub Module);

impl Cuda {
    /// Returns whether the kernels take a model of these sizes. One block holds a row of the residual stream, and one warp
    /// a head.
    pub fn takes(config: &ModelConfig) -> bool {
        config.dim as i64 <= MOST_THREADS * PACK && config.head_dim() as i64 <= 2 * WARP * PACK
    }

    /// Returns whether there is a [`CachedAttention`] for heads of this width. It needs FlashAttention.
    pub fn caches(hd: usize, kind: Kind, device: Device) -> bool {
        hd.is_multiple_of(8) && !attends_in_fp32(hd, kind, device)
    }
}

impl Kernels for Cuda {
    fn rms_norm(&self, x: &Tensor, weight: &Tensor, eps: f32, out: &Tensor) -> Result {
        let none: Option<&Tensor> = None;
        launch!(self.0, rms_norm, Grid::by_rows(x)?, x, none, weight, none, out, eps)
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
        launch!(self.0, rms_norm, Grid::by_rows(x)?, x, delta, weight, sum, out, eps)
    }

    fn rms_norm_backward(&self, norm: &NormBackward<'_>) -> Result {
        let &NormBackward {
            dout,
            x,
            weight,
            eps,
            dx,
            narrow,
            normed,
            dweight,
        } = norm;
        let grid = Grid::by_rows(x)?.with_at_most(SUMMING_THREADS);
        let parts = parts_of(dweight, grid.count())?;
        launch!(
            self.0,
            rms_norm_backward,
            grid,
            dout,
            x,
            weight,
            dx,
            narrow,
            normed,
            parts.as_ref(),
            eps
        )?;
        add_parts(self.0, parts, dweight)
    }

    fn gate(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result {
        self.0.launch(&gate.name(), Grid::by_packs(out), &[&gate_up, &out])
    }

    fn gate_backward(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result {
        let name = gate.name() + "_backward";
        self.0.launch(&name, Grid::by_packs(out), &[&gate_up, &out])
    }

    fn cross_entropy(&self, logits: &Tensor, targets: &Tensor, scale: f32, losses: &Tensor) -> Result {
        launch!(
            self.0,
            cross_entropy,
            Grid::by_long_rows(logits)?,
            logits,
            targets,
            losses,
            scale
        )
    }

    fn embedding_backward(&self, dx: &Tensor, tokens: &[i64], table: &Tensor) -> Result {
        let mut order = Vec::from_iter(0..tokens.len() as i64);
        order.sort_by_key(|row| tokens[*row as usize]);
        let (tokens, order) = (send(tokens, dx.device())?, send(&order, dx.device())?);
        launch!(
            self.0,
            embedding_backward,
            Grid::by_packs(dx),
            dx,
            &tokens,
            &order,
            table
        )
    }

    fn weight_gradient(&self, dout: &Tensor, x: &Tensor, out: &Tensor, adds: bool) -> Result {
        // From compute capability 8.0 on, cuBLAS writes the sums of a product in bf16 as they are, in fp32.
        match (x.kind() == Kind::Float || is_before_ampere(x.device()), adds) {
            (true, _) => Plain.weight_gradient(dout, x, out, adds),
            (false, true) => out.f_addmm_dtype_out(out, &dout.tr(), x, Kind::Float).map(drop),
            (false, false) => dout.tr().f_mm_dtype_out(out, x, Kind::Float).map(drop),
        }
    }

    fn attention(&self, shape: AttentionShape, turns: &Tensor) -> Result<Box<dyn Attention>> {
        Ok(Box::new(CudaAttention::new(self.0, shape, turns)?))
    }

    fn cached_attention(&self, shape: AttentionShape, turns: &Tensor) -> Result<Option<Box<dyn CachedAttention>>> {
        match Self::caches(shape.h.hd, shape.kind, shape.device) {
            true => Ok(Some(Box::new(CudaCache::new(self.0, shape, turns)?))),
            false => Ok(None),
        }
    }

    fn adamw(&self, [params, gradient, mean, square]: [&Tensor; 4], step: &AdamWStep) -> Result {
        let c = step.scalars();
        let scalars = [c.scale, c.keep, c.fresh1, c.beta2, c.fresh2, c.rate, c.root, c.eps];
        launch!(
            self.0,
            adamw,
            Grid::by_packs(params),
            params,
            gradient,
            mean,
            square,
            scalars
        )
    }

    fn sgd(&self, [params, gradient, buffer]: [&Tensor; 3], c: SgdScalars) -> Result {
        let scalars = [c.momentum, c.scale, c.decay, c.lr];
        launch!(self.0, sgd, Grid::by_packs(params), params, gradient, buffer, scalars)
    }

    fn muon(&self, step: &MuonStep<'_>) -> Result {
        let [scale, momentum, keep] = [step.scale, step.momentum, step.keep()].map(|scalar| scalar as f32);
        let in_rows = |stack: Tensor| stack.f_view([stack.size()[0], -1]);
        let direction = |gradient, mean, out| {
            let (gradient, mean, out) = (&in_rows(gradient)?, &in_rows(mean)?, &in_rows(out)?);
            launch!(
                self.0,
                nesterov,
                Grid::by_packs(mean),
                gradient,
                mean,
                out,
                scale,
                momentum
            )
        };
        let apply = |params, update, factor| {
            let (params, update) = (&in_rows(params)?, &in_rows(update)?);
            launch!(
                self.0,
                decay_and_add,
                Grid::by_packs(params),
                params,
                update,
                keep,
                factor as f32
            )
        };
        step.batches
            .iter()
            .try_for_each(|batch| step.update(batch, direction, apply))
    }
}
