//! Loss and gradient of a Llama or Qwen3 decoder on a CPU, with a backward pass written by hand.
//!
//! libtorch's autograd computes the same from [`Model::logits`]; tests compare the two. The hand-written pass is faster
//! for three reasons. Matrix products write into buffers that already exist. The work between two products is a single
//! pass over memory ([`crate::cpu`]). The gradient of each weight goes directly to its place in the flat vector, which
//! holds the gradients of all parameters.
//!
//! **Memory** is known in advance ([`CpuBackward::bytes`]). Each block keeps the residual stream before attention and
//! before the feed-forward layer in `f32`. It keeps queries, keys, values, attention's output, and the outputs of the
//! gate and up projections in the working precision. The backward pass computes norms and the gated product again. With
//! `checkpoint` (the setting `recompute`) only the input of each block is kept, and the block runs again before its
//! backward pass (arXiv 1604.06174).
//!
//! **bf16**: products and attention use bfloat16, with a copy of the weights that is made once per step. Parameters,
//! residual stream, norms, softmax, loss and gradients stay in `f32`, as under PyTorch's autocast.
//!
//! Shapes are as in `model.rs`; `width = (heads + 2 kv_heads) hd`, `q_dim = heads hd`.

use std::ops::Range;

use tch::{Device, TchError, Tensor};

use crate::config::ModelConfig;
use crate::cpu::attention::{Attention, Qkv, heads_to_rows, rows_to_heads};
use crate::cpu::passes::{self, Heads, join_heads, split_heads};
use crate::cpu::{Buffer, Number, product, qk_norm};
use crate::model::{Layout, Model};

mod head;

pub(crate) use head::Head;
use head::Loss;

/// A matrix in the flat vector: its start and `[rows, columns]`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Matrix {
    at: usize,
    shape: [i64; 2],
}

impl Matrix {
    fn len(&self) -> usize {
        (self.shape[0] * self.shape[1]) as usize
    }

    fn range(&self) -> Range<usize> {
        self.at..self.at + self.len()
    }
}

/// Positions of one decoder block's parameters in the flat vector.
#[derive(Debug, Clone, PartialEq)]
struct BlockWeights {
    norms: [Range<usize>; 2],
    /// The weights of the norms on queries and on keys, side by side. Empty without QK-norm.
    qk_norm: Range<usize>,
    qkv: Matrix,
    out: Matrix,
    gate_up: Matrix,
    down: Matrix,
}

#[derive(Debug, Clone, Copy)]
struct Sizes {
    h: Heads,
    batch: usize,
    rows: usize,
    dim: usize,
    ffn: usize,
    eps: f32,
    /// Elements of a row that QK-norm reads; 0 without QK-norm.
    raw_qk: usize,
}

impl Sizes {
    fn new(config: &ModelConfig, batch: usize, seq: usize) -> Self {
        let h = Heads {
            seq,
            heads: config.heads,
            kv_heads: config.kv_heads,
            hd: config.head_dim(),
        };
        Self {
            h,
            batch,
            rows: batch * seq,
            dim: config.dim,
            ffn: config.ffn,
            eps: config.norm_eps as f32,
            raw_qk: usize::from(config.family.facts().has_qk_norm) * qk_norm::raw_width(h),
        }
    }

    fn q_dim(&self) -> usize {
        self.h.heads * self.h.hd
    }

    fn shape(&self, columns: usize) -> [i64; 2] {
        [self.rows as i64, columns as i64]
    }
}

/// Activations that a block keeps for its backward pass, besides its input.
struct Activations<N> {
    /// Queries, keys and values, ordered by head. Queries and keys already have their rotary embedding.
    qkv: Qkv<N>,
    /// Queries and keys before QK-norm, `[rows, raw_qk]`.
    raw_qk: Buffer<f32>,
    /// Logarithms of the softmax sums, `[batch, heads, seq]`.
    lse: Buffer<f32>,
    /// Attention's output, `[rows, q_dim]`.
    mixed: Buffer<N>,
    /// The residual stream after attention, `[rows, dim]`.
    middle: Buffer<f32>,
    /// Outputs of the feed-forward layer's gate and up projections, `[rows, 2 ffn]`.
    gate_up: Buffer<N>,
}

impl<N: Number> Activations<N> {
    fn new(s: &Sizes) -> Result<Self, TchError> {
        Ok(Self {
            qkv: Qkv::new(s.h, s.batch)?,
            raw_qk: Buffer::new(s.rows * s.raw_qk)?,
            lse: Buffer::new(s.rows * s.h.heads)?,
            mixed: Buffer::new(s.rows * s.q_dim())?,
            middle: Buffer::new(s.rows * s.dim)?,
            gate_up: Buffer::new(s.rows * 2 * s.ffn)?,
        })
    }

    fn bytes(s: &Sizes) -> u128 {
        let narrow = s.h.width() + s.q_dim() + 2 * s.ffn;
        s.rows as u128 * (narrow * size_of::<N>() + 4 * (s.h.heads + s.dim + s.raw_qk)) as u128
    }
}

/// Buffers and sizes for batches of one shape.
pub(crate) struct CpuBackward<N> {
    s: Sizes,
    blocks: Vec<BlockWeights>,
    last_norm: Range<usize>,
    embedding: Matrix,
    head: Matrix,
    tables: [Vec<f32>; 2],
    /// The inputs of all blocks and the output of the last block, `[rows, dim]`.
    inputs: Vec<Buffer<f32>>,
    /// One set per block. With `checkpoint` there is a single set, which all blocks use in turn.
    activations: Vec<Activations<N>>,
    attention: Attention<N>,
    loss: Head<N>,
    /// The weights in the working precision. Empty in fp32.
    weights: Buffer<N>,
    /// The gradient of one weight matrix, before it is written to the flat gradient. Empty in fp32.
    dweight: Buffer<N>,
    /// `normed` holds the output of a norm; `delta` holds what is added to the residual stream, or a gradient. Both are
    /// `[rows, dim]`.
    normed: Buffer<N>,
    delta: Buffer<N>,
    /// Working space for intermediate results, `[rows, max(width, ffn)]`.
    wide: Buffer<N>,
    /// Attention's output or its gradient, ordered by head: `[batch, heads, seq, hd]`.
    mixed: Buffer<N>,
    dqkv: Qkv<N>,
    mean: Buffer<f32>,
    /// The gradient of the residual stream, and its copy in the working precision.
    dx: Buffer<f32>,
    dx_narrow: Buffer<N>,
}

pub(crate) struct Batch<'a> {
    /// Input tokens, and in `targets` the token after each of them. Both are `[batch, seq]`.
    pub(crate) inputs: &'a [i64],
    pub(crate) targets: &'a [i64],
    /// Factor on the summed loss, for the gradient: one over the number of tokens over which the loss is averaged.
    pub(crate) scale: f32,
    /// Whether this batch overwrites the gradient. Later batches of the same step add to it.
    pub(crate) first: bool,
}

impl<N: Number> CpuBackward<N> {
    /// Returns whether this pass supports the model: it must be on a CPU, and have the parameters of a Llama decoder
    /// and no others, except those of QK-norm.
    pub(crate) fn supports(model: &Model) -> bool {
        let has_pass = model.device() == Device::Cpu && model.config().family.facts().has_cpu_backward;
        has_pass && find_weights(model.config(), model.layout()).is_some()
    }

    /// Allocates the buffers for batches of `batch` sequences of `seq` tokens, for a model that [`Self::supports`]
    /// accepts.
    pub(crate) fn new(model: &Model, batch: usize, seq: usize, checkpoint: bool) -> Result<Self, TchError> {
        let (config, layout) = (model.config(), model.layout());
        let s = Sizes::new(config, batch, seq);
        let refused = || TchError::Shape("the hand-written pass does not support this model".to_owned());
        let (blocks, last_norm, [embedding, head]) = find_weights(config, layout).ok_or_else(refused)?;
        let tables = model.rope_tables().ok_or_else(refused)?;
        let narrow = N::KIND != tch::Kind::Float;
        let largest = blocks
            .iter()
            .flat_map(|b| [b.qkv, b.out, b.gate_up, b.down])
            .map(|m| m.len());
        let largest = largest.chain([head.len()]).max().unwrap_or(0);
        let sets = if checkpoint { 1 } else { config.layers };
        let dim = s.rows * s.dim;
        Ok(Self {
            blocks,
            last_norm,
            embedding,
            head,
            tables,
            inputs: (0..=config.layers)
                .map(|_| Buffer::new(dim))
                .collect::<Result<_, _>>()?,
            activations: (0..sets).map(|_| Activations::new(&s)).collect::<Result<_, _>>()?,
            attention: Attention::new(s.h, batch)?,
            loss: Head::new(s.rows, config.vocab_size)?,
            weights: Buffer::new(if narrow { layout.total } else { 0 })?,
            dweight: Buffer::new(if narrow { largest } else { 0 })?,
            normed: Buffer::new(dim)?,
            delta: Buffer::new(dim)?,
            wide: Buffer::new(s.rows * s.h.width().max(s.ffn))?,
            mixed: Buffer::new(s.rows * s.q_dim())?,
            dqkv: Qkv::new(s.h, batch)?,
            mean: Buffer::new(s.rows * s.h.heads)?,
            dx: Buffer::new(dim)?,
            dx_narrow: Buffer::new(dim)?,
            s,
        })
    }

    /// Returns the bytes that [`Self::new`] allocates. The result cannot overflow for any valid configuration.
    pub(crate) fn bytes(config: &ModelConfig, batch: usize, seq: usize, checkpoint: bool) -> u128 {
        let s = Sizes::new(config, batch, seq);
        let (element, rows) = (size_of::<N>(), s.rows as u128);
        let sets = if checkpoint { 1 } else { config.layers as u128 };
        let copies = match N::KIND {
            tch::Kind::Float => 0,
            _ => {
                let largest = config.vocab_size.max(s.h.width()).max(2 * s.ffn) * s.dim;
                element as u128 * (config.param_count() + largest) as u128
            }
        };
        let streams = s.dim * (4 * (config.layers + 2) + 3 * element);
        let rest = element * (s.h.width().max(s.ffn) + s.q_dim() + s.h.width()) + 4 * s.h.heads;
        sets * Activations::<N>::bytes(&s)
            + Attention::<N>::bytes(s.h, batch)
            + Head::<N>::bytes(s.rows, config.vocab_size)
            + copies
            + rows * (streams + rest) as u128
    }

    /// Returns the summed cross-entropy of `batch` in nats. Writes `scale` times the gradient of this sum to
    /// `gradient`, in the order of [`Layout`]. If the batch is not the first, adds it there instead.
    pub(crate) fn run(
        &mut self,
        model: &Model,
        batch: &Batch<'_>,
        gradient: &mut Buffer<f32>,
    ) -> Result<f64, TchError> {
        tch::no_grad(|| {
            if batch.first {
                if N::KIND != tch::Kind::Float {
                    model.with_flat(|flat| passes::narrow(flat, self.weights.slice_mut()));
                }
                self.clear(gradient);
            }
            self.forward(model, batch.inputs)?;
            let loss = self.head(model, batch, gradient)?;
            self.backward(model, batch, gradient)?;
            Ok(loss)
        })
    }

    /// Returns the gradient at the input of the first block, `[rows, dim]`, for the last batch.
    pub(crate) fn input_gradient(&self) -> Tensor {
        self.dx.view(&self.s.shape(self.s.dim))
    }

    /// Sets to zero the parts of the gradient to which the backward pass only adds: norms, and an embedding that is not
    /// also the head.
    fn clear(&self, gradient: &mut Buffer<f32>) {
        let norms = self.blocks.iter().flat_map(|block| block.norms.clone());
        let qk_norms = self.blocks.iter().map(|block| block.qk_norm.clone());
        for range in norms.chain(qk_norms).chain([self.last_norm.clone()]) {
            gradient.slice_mut()[range].fill(0.0);
        }
        if self.embedding != self.head {
            passes::zero(&mut gradient.slice_mut()[self.embedding.range()]);
        }
    }

    /// Runs all blocks and leaves the last hidden states in `normed`.
    fn forward(&mut self, model: &Model, tokens: &[i64]) -> Result<(), TchError> {
        model.with_flat(|flat| {
            passes::gather(
                &flat[self.embedding.range()],
                tokens,
                self.inputs[0].slice_mut(),
                self.s.dim,
            );
            let weight = &flat[self.blocks[0].norms[0].clone()];
            passes::rms_norm(self.inputs[0].slice(), weight, self.s.eps, self.normed.slice_mut());
        });
        for layer in 0..self.blocks.len() {
            self.attend(model, layer)?;
            self.feed(model, layer)?;
        }
        Ok(())
    }

    /// Runs a block's attention and the first product of its feed-forward layer. Takes the first norm's output from
    /// `normed`.
    fn attend(&mut self, model: &Model, layer: usize) -> Result<(), TchError> {
        let (s, block) = (self.s, self.blocks[layer].clone());
        let slot = layer % self.activations.len();
        let (dim, width) = (s.shape(s.dim), s.h.width());
        let w_qkv = self.weight(model, block.qkv);
        product(
            &self.wide.view(&s.shape(width)),
            &self.normed.view(&dim),
            &w_qkv.tr(),
            false,
        )?;

        let activations = &mut self.activations[slot];
        let Qkv { q, k, v } = &mut activations.qkv;
        let [cos, sin] = &self.tables;
        let rows = &mut self.wide.slice_mut()[..s.rows * width];
        if !block.qk_norm.is_empty() {
            let raw = activations.raw_qk.slice_mut();
            model.with_flat(|flat| qk_norm::forward(s.h, &flat[block.qk_norm.clone()], s.eps, rows, raw));
        }
        split_heads(s.h, rows, cos, sin, [q.slice_mut(), k.slice_mut(), v.slice_mut()]);
        self.attention
            .forward(&activations.qkv, &mut self.mixed, activations.lse.slice_mut())?;
        heads_to_rows(s.h, self.mixed.slice(), activations.mixed.slice_mut());

        let w_out = self.weight(model, block.out);
        let activations = &mut self.activations[slot];
        product(
            &self.delta.view(&dim),
            &activations.mixed.view(&s.shape(s.q_dim())),
            &w_out.tr(),
            false,
        )?;
        model.with_flat(|flat| {
            let (x, weight) = (self.inputs[layer].slice(), &flat[block.norms[1].clone()]);
            let (sum, out) = (activations.middle.slice_mut(), self.normed.slice_mut());
            passes::add_rms_norm(x, self.delta.slice(), weight, s.eps, sum, out);
        });
        let w_gate_up = self.weight(model, block.gate_up);
        let gate_up = self.activations[slot].gate_up.view(&s.shape(2 * s.ffn));
        product(&gate_up, &self.normed.view(&dim), &w_gate_up.tr(), false)
    }

    /// Runs the second half of a feed-forward layer: the activation and the down projection. Writes the next block's
    /// input to `self.inputs`, and the next norm's output to `self.normed`.
    fn feed(&mut self, model: &Model, layer: usize) -> Result<(), TchError> {
        let (s, slot) = (self.s, layer % self.activations.len());
        let w_down = self.weight(model, self.blocks[layer].down);
        let next = self
            .blocks
            .get(layer + 1)
            .map_or(&self.last_norm, |block| &block.norms[0]);
        let activations = &self.activations[slot];
        passes::swiglu(
            activations.gate_up.slice(),
            s.ffn,
            &mut self.wide.slice_mut()[..s.rows * s.ffn],
        );
        let gated = self.wide.view(&s.shape(s.ffn));
        product(&self.delta.view(&s.shape(s.dim)), &gated, &w_down.tr(), false)?;
        model.with_flat(|flat| {
            let (sum, out) = (self.inputs[layer + 1].slice_mut(), self.normed.slice_mut());
            passes::add_rms_norm(
                activations.middle.slice(),
                self.delta.slice(),
                &flat[next.clone()],
                s.eps,
                sum,
                out,
            );
        });
        Ok(())
    }

    /// Computes the loss, and writes its gradient with respect to the last norm's input to `dx`.
    fn head(&mut self, model: &Model, batch: &Batch<'_>, gradient: &mut Buffer<f32>) -> Result<f64, TchError> {
        let (s, head) = (self.s, self.head);
        let weight = self.weight(model, head);
        let (dweight, narrow) = (&mut self.dweight, N::KIND != tch::Kind::Float);
        let loss = self.loss.run(
            Loss {
                hidden: &self.normed.view(&s.shape(s.dim)),
                weight: &weight,
                targets: batch.targets,
                scale: batch.scale,
                dhidden: &self.delta.view(&s.shape(s.dim)),
            },
            &mut |dlogits, hidden, first| {
                let add = !(batch.first && first);
                weight_gradient(dweight, narrow, gradient, head, dlogits, hidden, add)
            },
        )?;
        passes::zero(self.dx.slice_mut());
        let last = self.blocks.len();
        self.norm_back(model, &self.last_norm.clone(), From::Input(last), gradient);
        Ok(loss)
    }

    /// Runs all blocks backward, from the gradient of the last block's output in `dx` to the embedding.
    fn backward(&mut self, model: &Model, batch: &Batch<'_>, gradient: &mut Buffer<f32>) -> Result<(), TchError> {
        let add = !batch.first;
        for layer in (0..self.blocks.len()).rev() {
            if self.activations.len() < self.blocks.len() {
                self.norm_again(model, layer, 0);
                self.attend(model, layer)?;
            }
            self.feed_back(model, layer, add, gradient)?;
            self.attend_back(model, layer, add, gradient)?;
        }
        let table = &mut gradient.slice_mut()[self.embedding.range()];
        passes::scatter_add(self.dx.slice(), batch.inputs, table, self.s.dim);
        Ok(())
    }

    /// Runs the backward pass of a feed-forward layer. Overwrites the outputs of the gate and up projections that the
    /// block kept.
    fn feed_back(
        &mut self,
        model: &Model,
        layer: usize,
        add: bool,
        gradient: &mut Buffer<f32>,
    ) -> Result<(), TchError> {
        let (s, block) = (self.s, self.blocks[layer].clone());
        let (dim, slot) = (s.shape(s.dim), layer % self.activations.len());
        let dx = self.dx_narrow.view(&dim);
        let gated = self.wide.view(&s.shape(s.ffn));
        product(&gated, &dx, &self.weight(model, block.down), false)?;
        let gates = self.activations[slot].gate_up.slice_mut();
        passes::swiglu_backward(gates, s.ffn, &mut self.wide.slice_mut()[..s.rows * s.ffn]);
        self.weight_gradient(gradient, block.down, &dx, &gated, add)?;

        self.norm_again(model, layer, 1);
        let dgates = self.activations[slot].gate_up.view(&s.shape(2 * s.ffn));
        self.weight_gradient(gradient, block.gate_up, &dgates, &self.normed.view(&dim), add)?;
        product(
            &self.delta.view(&dim),
            &dgates,
            &self.weight(model, block.gate_up),
            false,
        )?;
        self.norm_back(model, &block.norms[1], From::Middle(slot), gradient);
        Ok(())
    }

    /// Runs the backward pass of a block's attention.
    fn attend_back(
        &mut self,
        model: &Model,
        layer: usize,
        add: bool,
        gradient: &mut Buffer<f32>,
    ) -> Result<(), TchError> {
        let (s, block) = (self.s, self.blocks[layer].clone());
        let (dim, slot) = (s.shape(s.dim), layer % self.activations.len());
        let (q_dim, width) = (s.shape(s.q_dim()), s.h.width());
        let dx = self.dx_narrow.view(&dim);
        self.weight_gradient(
            gradient,
            block.out,
            &dx,
            &self.activations[slot].mixed.view(&q_dim),
            add,
        )?;
        product(&self.wide.view(&q_dim), &dx, &self.weight(model, block.out), false)?;

        let activations = &self.activations[slot];
        let dmixed = &self.wide.slice()[..s.rows * s.q_dim()];
        rows_to_heads(
            s.h,
            dmixed,
            activations.mixed.slice(),
            self.mixed.slice_mut(),
            self.mean.slice_mut(),
        );
        let figures = (activations.lse.slice(), self.mean.slice());
        self.attention
            .backward(&activations.qkv, &self.mixed, figures, &mut self.dqkv)?;
        let Qkv { q, k, v } = &self.dqkv;
        let [cos, sin] = &self.tables;
        let rows = &mut self.wide.slice_mut()[..s.rows * width];
        join_heads(s.h, [q.slice(), k.slice(), v.slice()], cos, sin, rows);
        if !block.qk_norm.is_empty() {
            let (raw, dweights) = (
                activations.raw_qk.slice(),
                &mut gradient.slice_mut()[block.qk_norm.clone()],
            );
            model.with_flat(|flat| qk_norm::backward(s.h, &flat[block.qk_norm.clone()], s.eps, raw, rows, dweights));
        }

        self.norm_again(model, layer, 0);
        let drows = self.wide.view(&s.shape(width));
        self.weight_gradient(gradient, block.qkv, &drows, &self.normed.view(&dim), add)?;
        product(&self.delta.view(&dim), &drows, &self.weight(model, block.qkv), false)?;
        self.norm_back(model, &block.norms[0], From::Input(layer), gradient);
        Ok(())
    }

    /// Computes the output of a block's first norm (`which` is 0) or second norm again, into `normed`.
    fn norm_again(&mut self, model: &Model, layer: usize, which: usize) {
        let x = match which {
            0 => &self.inputs[layer],
            _ => &self.activations[layer % self.activations.len()].middle,
        };
        let weight = self.blocks[layer].norms[which].clone();
        model.with_flat(|flat| passes::rms_norm(x.slice(), &flat[weight], self.s.eps, self.normed.slice_mut()));
    }

    /// Runs the backward pass of a norm, with the gradient of its output in `delta`. Adds the gradient of its input to
    /// `dx`, copies `dx` to `dx_narrow`, and adds the gradient of its weight to `gradient`.
    fn norm_back(&mut self, model: &Model, weight: &Range<usize>, x: From, gradient: &mut Buffer<f32>) {
        let x = match x {
            From::Input(layer) => &self.inputs[layer],
            From::Middle(slot) => &self.activations[slot].middle,
        };
        let dweight = &mut gradient.slice_mut()[weight.clone()];
        model.with_flat(|flat| {
            let (dx, narrow) = (self.dx.slice_mut(), self.dx_narrow.slice_mut());
            let weight = &flat[weight.clone()];
            passes::rms_norm_backward(self.delta.slice(), x.slice(), weight, self.s.eps, dx, narrow, dweight);
        });
    }

    fn weight(&self, model: &Model, matrix: Matrix) -> Tensor {
        if N::KIND == tch::Kind::Float {
            let flat = model.flat();
            return flat.narrow(0, matrix.at as i64, matrix.len() as i64).view(matrix.shape);
        }
        self.weights.view_at(matrix.at, &matrix.shape)
    }

    /// Writes the gradient of a weight matrix, `dout^T x`, to its place in `gradient`, or adds it there if `add`.
    fn weight_gradient(
        &mut self,
        gradient: &mut Buffer<f32>,
        matrix: Matrix,
        dout: &Tensor,
        x: &Tensor,
        add: bool,
    ) -> Result<(), TchError> {
        let narrow = N::KIND != tch::Kind::Float;
        weight_gradient(&mut self.dweight, narrow, gradient, matrix, dout, x, add)
    }
}

/// The buffer that holds the input of a norm.
enum From {
    /// The input of a block, or the output of the last block, by index into `inputs`.
    Input(usize),
    /// The residual stream between attention and feed-forward, by index into `activations`.
    Middle(usize),
}

/// Writes `dout^T x` to the place of `matrix` in the flat gradient, or adds it there if `add`. In bf16 (`narrow`) the
/// product is first written to `product_buffer`.
fn weight_gradient<N: Number>(
    product_buffer: &mut Buffer<N>,
    narrow: bool,
    gradient: &mut Buffer<f32>,
    matrix: Matrix,
    dout: &Tensor,
    x: &Tensor,
    add: bool,
) -> Result<(), TchError> {
    if !narrow {
        return product(&gradient.view_at(matrix.at, &matrix.shape), &dout.tr(), x, add);
    }
    product(&product_buffer.view(&matrix.shape), &dout.tr(), x, false)?;
    let (from, to) = (
        &product_buffer.slice()[..matrix.len()],
        &mut gradient.slice_mut()[matrix.range()],
    );
    passes::widen(from, to, add);
    Ok(())
}

/// Finds the blocks' parameters, the last norm, the embedding and the head. Returns `None` if the model has other
/// parameters, or if matrices that one product covers (queries, keys and values; gate and up) do not lie side by side.
fn find_weights(config: &ModelConfig, layout: &Layout) -> Option<(Vec<BlockWeights>, Range<usize>, [Matrix; 2])> {
    let range = |name: &str| layout.get(name).map(|entry| entry.offset..entry.offset + entry.len);
    let matrix = |names: &[String]| {
        let parts = names.iter().map(|name| layout.get(name)).collect::<Option<Vec<_>>>()?;
        let adjacent = parts
            .windows(2)
            .all(|pair| pair[0].offset + pair[0].len == pair[1].offset);
        let [_, columns] = parts.first()?.shape[..] else {
            return None;
        };
        let rows: usize = parts.iter().map(|part| part.shape[0]).sum();
        adjacent.then_some(Matrix {
            at: parts[0].offset,
            shape: [rows as i64, columns as i64],
        })
    };
    let block = |layer: usize| {
        let name = |part: &str| format!("model.layers.{layer}.{part}.weight");
        let matrix = |parts: &[&str]| matrix(&parts.iter().map(|part| name(part)).collect::<Vec<_>>());
        Some(BlockWeights {
            norms: [
                range(&name("input_layernorm"))?,
                range(&name("post_attention_layernorm"))?,
            ],
            qk_norm: match range(&name("self_attn.q_norm")).zip(range(&name("self_attn.k_norm"))) {
                Some((queries, keys)) if queries.end == keys.start => queries.start..keys.end,
                _ => 0..0,
            },
            qkv: matrix(&["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"])?,
            out: matrix(&["self_attn.o_proj"])?,
            gate_up: matrix(&["mlp.gate_proj", "mlp.up_proj"])?,
            down: matrix(&["mlp.down_proj"])?,
        })
    };
    let blocks: Vec<BlockWeights> = (0..config.layers).map(block).collect::<Option<_>>()?;
    let embedding = matrix(&["model.embed_tokens.weight".to_owned()])?;
    let head = match config.tied_embeddings {
        true => embedding,
        false => matrix(&["lm_head.weight".to_owned()])?,
    };
    let last_norm = range("model.norm.weight")?;
    // All parameters must be covered. An unknown bias or norm would otherwise get no gradient.
    let per_block =
        |b: &BlockWeights| b.norms.iter().map(ExactSizeIterator::len).sum::<usize>() + b.qkv.len() + b.out.len();
    let known: usize = blocks
        .iter()
        .map(|b| per_block(b) + b.qk_norm.len() + b.gate_up.len() + b.down.len())
        .sum();
    let known = known + last_norm.len() + embedding.len() + if config.tied_embeddings { 0 } else { head.len() };
    (known == layout.total).then_some((blocks, last_norm, [embedding, head]))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::Family;
    use crate::cpu::{Bf16, host_vec};
    use crate::model::init_flat;

    const SEQ: usize = 150; // more than the 128 queries that attention processes at once

    fn config(heads: usize, kv_heads: usize, tied_embeddings: bool) -> ModelConfig {
        ModelConfig {
            vocab_size: 61,
            dim: 48,
            layers: 3,
            heads,
            kv_heads,
            ffn: 88, // not a multiple of the 16 lanes into which sums are divided
            tied_embeddings,
            ..ModelConfig::demo()
        }
    }

    fn model(config: &ModelConfig) -> Model {
        let mut model = Model::new(config, Device::Cpu).unwrap();
        // Larger weights than initial ones, and norms other than one, make attention and the norms' weights matter.
        let flat: Vec<f32> = init_flat(config, 5)
            .iter()
            .enumerate()
            .map(|(i, &x)| if x == 1.0 { 0.8 + 0.1 * (i % 7) as f32 } else { 5.0 * x })
            .collect();
        model.load_flat(&flat).unwrap();
        model
    }

    fn tokens(batch: usize) -> Vec<i64> {
        (0..batch * (SEQ + 1))
            .map(|i| (i * i * 7 + i / 5) as i64 % 61)
            .collect()
    }

    /// Returns mean loss and gradient, from `micro` sequences at a time.
    fn by_cpu_pass<N: Number>(model: &Model, tokens: &[i64], micro: usize, checkpoint: bool) -> (f64, Vec<f32>) {
        let mut pass = CpuBackward::<N>::new(model, micro, SEQ, checkpoint).unwrap();
        let mut gradient = Buffer::<f32>::new(model.layout().total).unwrap();
        gradient.slice_mut().fill(7.0); // old values must not matter
        let rows = tokens.len() / (SEQ + 1) * SEQ;
        let mut loss = 0.0;
        for (i, part) in tokens.chunks(micro * (SEQ + 1)).enumerate() {
            let inputs: Vec<i64> = part.chunks(SEQ + 1).flat_map(|s| &s[..SEQ]).copied().collect();
            let targets: Vec<i64> = part.chunks(SEQ + 1).flat_map(|s| &s[1..]).copied().collect();
            let batch = Batch {
                inputs: &inputs,
                targets: &targets,
                scale: 1.0 / rows as f32,
                first: i == 0,
            };
            loss += pass.run(model, &batch, &mut gradient).unwrap();
        }
        (loss / rows as f64, gradient.slice().to_vec())
    }

    fn by_autograd(model: &Model, tokens: &[i64]) -> (f64, Vec<f32>) {
        let tokens = Tensor::from_slice(tokens).view([-1, SEQ as i64 + 1]);
        let (loss, gradient) = model.loss_and_gradient(&tokens).unwrap();
        (loss.double_value(&[]), host_vec(&gradient))
    }

    /// Compares each tensor's gradient by its relative L2 distance.
    fn assert_near(model: &Model, found: &[f32], expected: &[f32], bound: f64, what: &str) {
        for entry in &model.layout().entries {
            let part = |flat: &[f32]| flat[entry.offset..entry.offset + entry.len].to_vec();
            let (found, expected) = (part(found), part(expected));
            let norm = |x: &mut dyn Iterator<Item = f32>| x.map(|x| f64::from(x).powi(2)).sum::<f64>().sqrt();
            let distance = norm(&mut found.iter().zip(&expected).map(|(a, b)| a - b));
            let length = norm(&mut expected.iter().copied());
            assert!(
                length > 0.0 && distance <= bound * length,
                "{what}, {}: {distance:e} of {length:e}",
                entry.name
            );
        }
    }

    #[test]
    fn the_gradient_equals_autograds_with_grouped_and_ungrouped_queries_tied_and_untied() {
        for (heads, kv_heads, tied) in [(4, 4, false), (4, 2, true), (6, 1, false), (2, 2, true)] {
            let model = model(&config(heads, kv_heads, tied));
            let (loss, expected) = by_autograd(&model, &tokens(3));
            let (found_loss, found) = by_cpu_pass::<f32>(&model, &tokens(3), 3, false);
            assert!((found_loss - loss).abs() < 2e-6 * loss, "{found_loss} {loss}");
            assert_near(
                &model,
                &found,
                &expected,
                1e-5,
                &format!("{heads} heads, {kv_heads} shared"),
            );
        }
    }

    #[test]
    fn qk_norm_has_autograds_gradient_in_pieces_recomputed_and_in_bf16() {
        let model = model(&ModelConfig {
            family: Family::Qwen3,
            head_dim: Some(20),
            ..config(4, 2, true)
        });
        let (loss, expected) = by_autograd(&model, &tokens(4));
        for (micro, checkpoint) in [(4, false), (2, true)] {
            let (found_loss, found) = by_cpu_pass::<f32>(&model, &tokens(4), micro, checkpoint);
            assert!((found_loss - loss).abs() < 2e-6 * loss, "{found_loss} {loss}");
            assert_near(&model, &found, &expected, 1e-5, "QK-norm");
        }
        let (_, found) = by_cpu_pass::<Bf16>(&model, &tokens(4), 4, false);
        assert_near(&model, &found, &expected, 6e-2, "QK-norm in bf16");
    }

    #[test]
    fn families_with_biases_are_left_to_autograd() {
        for (family, supported) in [
            (Family::Llama, true),
            (Family::Qwen2, false),
            (Family::Qwen3, true),
            (Family::Gpt2, false),
        ] {
            let config = ModelConfig {
                family,
                ..config(4, 4, true)
            };
            let model = Model::new(&config, Device::Cpu).unwrap();
            assert_eq!(CpuBackward::<f32>::supports(&model), supported, "{family:?}");
        }
    }

    #[test]
    fn heads_of_another_width_than_their_share_are_covered() {
        let config = ModelConfig {
            head_dim: Some(20),
            ..config(4, 2, true)
        };
        let model = model(&config);
        let (_, expected) = by_autograd(&model, &tokens(2));
        let (_, found) = by_cpu_pass::<f32>(&model, &tokens(2), 2, false);
        assert_near(&model, &found, &expected, 1e-5, "heads of 20");
    }

    #[test]
    fn a_batch_in_pieces_has_the_gradient_of_the_whole() {
        let model = model(&config(4, 2, true));
        let (loss, expected) = by_cpu_pass::<f32>(&model, &tokens(6), 6, false);
        let (found_loss, found) = by_cpu_pass::<f32>(&model, &tokens(6), 2, false);
        assert!((found_loss - loss).abs() < 1e-6 * loss);
        assert_near(&model, &found, &expected, 3e-6, "three pieces of two");
    }

    #[test]
    fn blocks_that_run_again_give_the_same_bits() {
        let model = model(&config(4, 2, false));
        assert_eq!(
            by_cpu_pass::<f32>(&model, &tokens(2), 2, true),
            by_cpu_pass::<f32>(&model, &tokens(2), 2, false)
        );
        assert_eq!(
            by_cpu_pass::<Bf16>(&model, &tokens(2), 2, true),
            by_cpu_pass::<Bf16>(&model, &tokens(2), 2, false)
        );
    }

    #[test]
    fn bfloat16_stays_near_single_precision() {
        let model = model(&config(4, 2, true));
        let (loss, expected) = by_cpu_pass::<f32>(&model, &tokens(3), 3, false);
        let (found_loss, found) = by_cpu_pass::<Bf16>(&model, &tokens(3), 3, false);
        assert!((found_loss - loss).abs() < 5e-3 * loss, "{found_loss} {loss}");
        assert_near(&model, &found, &expected, 4e-2, "bf16");
    }
}
