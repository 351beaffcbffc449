//! The operations that each backend implements.
//!
//! Tensors have the *working precision* (fp32 or bf16) unless they are marked fp32. An operation computes in fp32, and
//! rounds when it writes. It writes into the tensors that it is given, which must be dense and must not overlap.
//!
//! Shapes are as in `model.rs`; `width = (heads + 2 kv_heads) hd`, `q_dim = heads hd`.

use std::ops::Range;

use tch::{Device, Kind, TchError, Tensor};

use super::muon::MuonStep;
use crate::cpu::passes::Heads;

pub(super) type Result<T = ()> = std::result::Result<T, TchError>;

pub(crate) trait Kernels: Send {
    /// Applies RMSNorm to each row of `x` (fp32), `[rows, dim]`. `weight` (fp32) is `[dim]`.
    fn rms_norm(&self, x: &Tensor, weight: &Tensor, eps: f32, out: &Tensor) -> Result;

    /// Writes `x + delta` to `sum` (fp32), and its RMSNorm to `out`.
    fn add_rms_norm(&self, x: &Tensor, delta: &Tensor, weight: &Tensor, eps: f32, sum: &Tensor, out: &Tensor)
    -> Result;

    fn rms_norm_backward(&self, norm: &NormBackward<'_>) -> Result;

    /// Writes the gated product to `out`, `[rows, ffn]`. Each row of `gate_up` holds gate, then up.
    fn gate(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result;

    /// Replaces `gate_up` by its gradient, and `out`, which holds the output's gradient, by the output.
    fn gate_backward(&self, gate: Gate, gate_up: &Tensor, out: &Tensor) -> Result;

    /// Turns `logits` `[rows, vocab]` into `scale` times the gradient of their cross-entropy, and writes that of each row
    /// to `losses` (fp32), in nats. Rows with a negative target (i64) do not count. On a GPU, the rows may have gaps.
    fn cross_entropy(&self, logits: &Tensor, targets: &Tensor, scale: f32, losses: &Tensor) -> Result;

    /// Adds row i of `dx` (fp32) to row `tokens[i]` of `table` (fp32).
    fn embedding_backward(&self, dx: &Tensor, tokens: &[i64], table: &Tensor) -> Result;

    /// Writes `dout^T x` to `out` (fp32), or adds it there.
    fn weight_gradient(&self, dout: &Tensor, x: &Tensor, out: &Tensor, adds: bool) -> Result;

    /// Allocates the attention of all blocks. `turns` (fp32) has the cosine and the sine of each angle of the rotary
    /// embedding, `[positions, hd / 2, 2]`.
    fn attention(&self, shape: AttentionShape, turns: &Tensor) -> Result<Box<dyn Attention>>;

    /// Allocates a cache of keys and values for `shape.batch` texts of `shape.h.seq` slots, in `shape.sets` blocks. Returns
    /// `None` if the backend has no such attention for this shape.
    fn cached_attention(&self, _shape: AttentionShape, _turns: &Tensor) -> Result<Option<Box<dyn CachedAttention>>> {
        Ok(None)
    }

    /// Runs a step of AdamW on flat `[params, gradient, mean, square]` (fp32). It may overwrite the gradient.
    fn adamw(&self, tensors: [&Tensor; 4], step: &AdamWStep) -> Result;

    /// Runs a step of SGD on flat `[params, gradient, buffer]` (fp32).
    fn sgd(&self, tensors: [&Tensor; 3], scalars: SgdScalars) -> Result;

    fn muon(&self, step: &MuonStep<'_>) -> Result;
}

/// The activation of a gated feed-forward layer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Gate {
    /// `silu(gate) * up`
    Swiglu,
}

impl Gate {
    pub const ALL: &[Self] = &[Self::Swiglu];

    /// Returns the name of its CUDA kernel.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The arguments of RMSNorm's backward pass.
pub(crate) struct NormBackward<'a> {
    /// The gradient of the output.
    pub dout: &'a Tensor,
    pub x: &'a Tensor,
    pub weight: &'a Tensor,
    pub eps: f32,
    /// The gradient of `x` is added to `dx` (fp32), and the result is copied to `narrow`.
    pub dx: &'a Tensor,
    pub narrow: &'a Tensor,
    /// Gets the norm's output again.
    pub normed: Option<&'a Tensor>,
    /// The gradient of a trained weight is added here (fp32).
    pub dweight: Option<&'a Tensor>,
}

/// The largest batch that an [`Attention`] takes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttentionShape {
    pub h: Heads,
    pub batch: usize,
    /// The number of blocks whose activations are kept at once.
    pub sets: usize,
    pub has_qk_norm: bool,
    pub eps: f32,
    pub kind: Kind,
    pub device: Device,
}

impl AttentionShape {
    /// Returns the elements of a row's queries, keys and values.
    pub fn widths(&self) -> [i64; 3] {
        [self.h.heads, self.h.kv_heads, self.h.kv_heads].map(|heads| (heads * self.h.hd) as i64)
    }
}

/// QK-norm, the rotary embedding, and causal attention with grouped queries. Each backend keeps the activations in a layout
/// of its own.
///
/// `qkv` is the output of a block's first product, `[rows, width]`. `norms` (fp32) has the weights of QK-norm, `[2 hd]`.
pub(crate) trait Attention: Send {
    /// Sets the shape of the next batch. `starts` are its [`conversation_starts`](crate::model::conversation_starts).
    fn begin(&mut self, batch: usize, seq: usize, starts: Option<Vec<u32>>) -> Result;

    /// Returns the output, `[rows, q_dim]`, and keeps the activations in the given set. It may overwrite `qkv`.
    fn forward(&mut self, set: usize, qkv: &Tensor, norms: Option<&Tensor>) -> Result<Tensor>;

    /// Returns the output of a set again, until its backward pass.
    fn output(&self, set: usize) -> Result<Tensor>;

    /// Writes the gradient of `qkv`, which may share its memory with `dout`, and adds that of `norms` to `dnorms`.
    fn backward(
        &mut self,
        set: usize,
        dout: &Tensor,
        norms: Option<&Tensor>,
        dqkv: &Tensor,
        dnorms: Option<&Tensor>,
    ) -> Result;
}

/// The tokens that a batch adds to one text.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    pub text: usize,
    pub slots: Range<usize>,
}

/// The forward pass of [`Attention`] for texts that continue a cache of keys and values.
pub(crate) trait CachedAttention {
    /// Sets the rows of the next batch, by ascending text.
    fn begin(&mut self, readings: &[Reading]) -> Result;

    fn forward(&mut self, block: usize, qkv: &Tensor, norms: Option<&Tensor>) -> Result<Tensor>;

    /// Returns the rotated keys and the values of each block, `[texts, kv_heads, slots, hd]`. Dimension i of a key rotates
    /// with i + hd / 2.
    fn cache(&self) -> Vec<[Tensor; 2]>;
}

/// The error of a backward pass whose forward pass has not run.
pub(super) fn no_activations() -> TchError {
    TchError::Torch("attention has no activations of this block".to_owned())
}

/// The settings of one step of AdamW.
pub(crate) struct AdamWStep {
    /// The number of steps, including this one.
    pub steps: i32,
    /// Factor on the gradient (clipping).
    pub scale: f64,
    pub lr: f64,
    pub beta1: f64,
    pub beta2: f64,
    pub decay: f64,
    pub eps: f64,
}

impl AdamWStep {
    pub(super) fn scalars(&self) -> AdamWScalars {
        AdamWScalars {
            scale: self.scale as f32,
            keep: (1.0 - self.lr * self.decay) as f32,
            fresh1: (1.0 - self.beta1) as f32,
            beta2: self.beta2 as f32,
            fresh2: (1.0 - self.beta2) as f32,
            rate: (self.lr / (1.0 - self.beta1.powi(self.steps))) as f32,
            root: (1.0 / (1.0 - self.beta2.powi(self.steps)).sqrt()) as f32,
            eps: self.eps as f32,
        }
    }
}

/// Constants that the update of every element uses in one step of AdamW.
#[derive(Clone, Copy)]
pub(super) struct AdamWScalars {
    pub scale: f32,
    /// `1 - lr * weight_decay`.
    pub keep: f32,
    /// `1 - beta1`.
    pub fresh1: f32,
    pub beta2: f32,
    /// `1 - beta2`.
    pub fresh2: f32,
    /// `lr / (1 - beta1^t)`.
    pub rate: f32,
    /// `1 / sqrt(1 - beta2^t)`.
    pub root: f32,
    pub eps: f32,
}

/// Constants that the update of every element uses in one step of SGD.
#[derive(Clone, Copy)]
pub(crate) struct SgdScalars {
    pub momentum: f32,
    /// Factor on the gradient (clipping).
    pub scale: f32,
    pub decay: f32,
    pub lr: f32,
}
