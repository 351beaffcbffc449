//! The forward pass through all blocks, and its buffers.

use std::ops::Range;

use tch::{Kind, TchError, Tensor};

use super::plan::Plan;
use super::products::{Products, matrix_in};
use super::weights::Weights;
use crate::config::ModelConfig;
use crate::kernels::{Gate, Kernels};
use crate::model::{Model, Positions, Stage};

pub(super) type Result<T = ()> = std::result::Result<T, TchError>;

/// The activation of all families that take this pass.
pub(super) const GATE: Gate = Gate::Swiglu;

/// The flat buffers of the forward pass. If a list is shorter than the blocks, they use its buffers in turn.
pub(super) struct Buffers {
    /// The inputs of the blocks and the output of the last one, `[rows, dim]` in fp32.
    inputs: Vec<Tensor>,
    /// The residual stream after each block's attention, `[rows, dim]` in fp32.
    middles: Vec<Tensor>,
    /// The outputs of each block's gate and up projections, `[rows, 2 ffn]`.
    gate_ups: Vec<Tensor>,
    /// `normed` holds the output of a norm; `delta` holds what is added to the residual stream, or a gradient. Both are
    /// `[rows, dim]`.
    normed: Tensor,
    delta: Tensor,
    /// Working space, `[rows, max(width, ffn)]`.
    wide: Tensor,
}

impl Buffers {
    /// Allocates the buffers, with so many `inputs`.
    pub fn new(plan: &Plan, inputs: usize) -> Result<Self> {
        let (dim, ffn) = (plan.config.dim, plan.config.ffn);
        let buffer = |columns, kind| plan.memory().buffer(plan.rows() * columns, kind);
        let several = |count, columns, kind| (0..count).map(|_| buffer(columns, kind)).collect::<Result<_>>();
        Ok(Self {
            inputs: several(inputs, dim, Kind::Float)?,
            middles: several(plan.sets(), dim, Kind::Float)?,
            gate_ups: several(plan.sets(), 2 * ffn, plan.kind)?,
            normed: buffer(dim, plan.kind)?,
            delta: buffer(dim, plan.kind)?,
            wide: buffer(width(&plan.config).max(ffn), plan.kind)?,
        })
    }

    /// Returns the bytes that [`Self::new`] allocates.
    pub fn bytes(plan: &Plan, inputs: usize) -> u128 {
        let (dim, ffn, sets) = (plan.config.dim, plan.config.ffn, plan.sets());
        let narrow = sets * 2 * ffn + 2 * dim + width(&plan.config).max(ffn);
        plan.rows() as u128 * (4 * (inputs + sets) * dim + plan.kind.elt_size_in_bytes() * narrow) as u128
    }
}

fn width(config: &ModelConfig) -> usize {
    config.q_dim() + 2 * config.kv_dim()
}

/// Computes a block's attention, from the block's number, the output of its first product, and the weights of QK-norm.
pub(super) type Attend<'a> = dyn FnMut(usize, &Tensor, Option<&Tensor>) -> Result<Tensor> + 'a;

/// One batch on its way through the model.
pub(super) struct Forward<'a> {
    pub model: &'a Model,
    pub kernels: &'a dyn Kernels,
    pub weights: &'a Weights,
    pub products: &'a Products,
    pub buffers: &'a Buffers,
    /// The rows in work.
    pub rows: usize,
}

impl Forward<'_> {
    /// Runs all blocks on `tokens` `[rows]`, and leaves the last hidden states in [`Self::normed`]. From the last block's
    /// feed-forward layer on, it computes only the `kept` rows, if they are given.
    pub fn run(&mut self, tokens: &Tensor, kept: Option<&Tensor>, attend: &mut Attend<'_>) -> Result {
        let layers = self.weights.blocks.len();
        self.embed(tokens)?;
        self.first_norm(0)?;
        for layer in 0..layers {
            self.attend(layer, attend)?;
            if let Some(kept) = kept.filter(|_| layer + 1 == layers) {
                let [middle, normed] = [self.middle(layer), self.normed()].map(|all| all.f_index_select(0, kept));
                self.rows = kept.numel();
                self.middle(layer).f_copy_(&middle?)?;
                self.normed().f_copy_(&normed?)?;
            }
            self.expand(layer)?;
            self.feed(layer)?;
        }
        Ok(())
    }

    fn embed(&self, tokens: &Tensor) -> Result {
        let (model, table) = (self.model, self.weights.embedding);
        if !model.is_frozen() {
            let table = matrix_in(&model.flat(), table.at, table.shape);
            return table.f_index_select_out(&self.input(0), 0, tokens).map(drop);
        }
        let (weights, positions) = (
            model.weights(&[], Stage::Embedding)?,
            Positions::first(self.rows as i64),
        );
        self.input(0)
            .f_copy_(&model.embed(&weights, &tokens.f_view([1, -1])?, &positions)?)
    }

    /// Writes the output of a block's first norm to [`Self::normed`].
    pub fn first_norm(&self, layer: usize) -> Result {
        let weight = self.vector(&self.weights.blocks[layer].norms[0])?;
        self.kernels
            .rms_norm(&self.input(layer), &weight, self.eps(), &self.normed())
    }

    /// Runs a block's attention. Takes the first norm's output from [`Self::normed`], and leaves that of the second there.
    pub fn attend(&self, layer: usize, attend: &mut Attend<'_>) -> Result {
        let (block, normed, delta) = (&self.weights.blocks[layer], self.normed(), self.delta());
        let qkv = self.wide(block.qkv.matrix.shape[0]);
        self.products.forward(self.model, &block.qkv, &normed, &qkv)?;
        let mixed = attend(layer, &qkv, self.qk_norm(layer)?.as_ref())?;
        self.products.forward(self.model, &block.out, &mixed, &delta)?;
        let (x, weight) = (self.input(layer), self.vector(&block.norms[1])?);
        self.kernels
            .add_rms_norm(&x, &delta, &weight, self.eps(), &self.middle(layer), &normed)
    }

    /// Runs the first half of a feed-forward layer on [`Self::normed`]: the gate and up projections.
    pub fn expand(&self, layer: usize) -> Result {
        let linear = &self.weights.blocks[layer].gate_up;
        self.products
            .forward(self.model, linear, &self.normed(), &self.gate_up(layer))
    }

    /// Runs the second half of a feed-forward layer: the activation and the down projection. Writes the next block's input,
    /// and the next norm's output.
    fn feed(&self, layer: usize) -> Result {
        let (blocks, delta) = (&self.weights.blocks, self.delta());
        let gated = self.wide(blocks[layer].down.matrix.shape[1]);
        self.kernels.gate(GATE, &self.gate_up(layer), &gated)?;
        self.products.forward(self.model, &blocks[layer].down, &gated, &delta)?;
        let next = blocks
            .get(layer + 1)
            .map_or(&self.weights.last_norm, |block| &block.norms[0]);
        let (x, weight) = (self.middle(layer), self.vector(next)?);
        self.kernels
            .add_rms_norm(&x, &delta, &weight, self.eps(), &self.input(layer + 1), &self.normed())
    }
}

// These functions return the weights of norms, and the rows in work of each buffer.
impl Forward<'_> {
    pub fn eps(&self) -> f32 {
        self.model.config().norm_eps as f32
    }

    pub fn vector(&self, range: &Range<usize>) -> Result<Tensor> {
        self.model.vector(range.clone())
    }

    pub fn qk_norm(&self, layer: usize) -> Result<Option<Tensor>> {
        let range = Some(&self.weights.blocks[layer].qk_norm).filter(|range| !range.is_empty());
        range.map(|range| self.vector(range)).transpose()
    }

    /// Returns a buffer as `[rows, dim]`.
    pub fn stream(&self, buffer: &Tensor) -> Tensor {
        matrix_in(buffer, 0, [self.rows as i64, self.weights.embedding.shape[1]])
    }

    pub fn input(&self, layer: usize) -> Tensor {
        self.stream(in_turn(&self.buffers.inputs, layer))
    }

    pub fn middle(&self, layer: usize) -> Tensor {
        self.stream(in_turn(&self.buffers.middles, layer))
    }

    pub fn normed(&self) -> Tensor {
        self.stream(&self.buffers.normed)
    }

    pub fn delta(&self) -> Tensor {
        self.stream(&self.buffers.delta)
    }

    pub fn gate_up(&self, layer: usize) -> Tensor {
        let columns = self.weights.blocks[layer].gate_up.matrix.shape[0];
        matrix_in(in_turn(&self.buffers.gate_ups, layer), 0, [self.rows as i64, columns])
    }

    pub fn wide(&self, columns: i64) -> Tensor {
        matrix_in(&self.buffers.wide, 0, [self.rows as i64, columns])
    }
}

fn in_turn(buffers: &[Tensor], layer: usize) -> &Tensor {
    &buffers[layer % buffers.len()]
}
