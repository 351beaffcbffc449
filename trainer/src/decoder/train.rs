//! Loss and gradient of a decoder, with a backward pass written by hand.
//!
//! **Memory** is known in advance ([`Training::bytes`]). Each block keeps the residual stream before attention and before
//! the feed-forward layer in `f32`. It keeps queries, keys, values, attention's output, and the outputs of the gate and up
//! projections in the working precision. The backward pass computes norms and the gated product again. With `checkpoint`
//! only the input of each block is kept, and the block runs again before its backward pass (arXiv 1604.06174).
//!
//! **Tokens that are not learned**, such as questions and padding, cost less. The pass ends at the last learned token.
//! From the last block's feed-forward layer on, it computes only the rows that predict a learned token. With adapters
//! it still goes back to the input of the first block, because the [sketch](crate::sketch) needs that gradient.
//!
//! The pass never waits for its device.

use std::ops::Range;

use datasets::{NO_LOSS, token_id};
use tch::{Kind, Tensor};

use super::forward::{Buffers, Forward, GATE, Result};
use super::head::{Head, Loss};
use super::plan::Plan;
use super::products::{Gradient, Products, matrix_in};
use super::weights::{Linear, Weights, unsupported};
use crate::kernels::{Attention, Kernels, NormBackward};
use crate::model::{Model, conversation_starts, needed_positions};
use crate::transfer::send;

/// The pass for batches up to one shape.
pub(crate) struct Training {
    plan: Plan,
    kernels: Box<dyn Kernels>,
    weights: Weights,
    room: Option<Room>,
}

/// All memory of the pass.
struct Room {
    buffers: Buffers,
    attention: Box<dyn Attention>,
    head: Head,
    products: Products,
    /// The gradient of the residual stream, and its copy in the working precision.
    dx: [Tensor; 2],
}

impl Room {
    fn new(plan: &Plan, kernels: &dyn Kernels, model: &Model) -> Result<Self> {
        let stream = |kind| plan.memory().buffer(plan.rows() * plan.config.dim, kind);
        Ok(Self {
            buffers: Buffers::new(plan, plan.config.layers + 1)?,
            attention: kernels.attention(plan.attention(), &model.turns().ok_or_else(unsupported)?)?,
            head: Head::new(plan)?,
            products: Products::new(plan)?,
            dx: [stream(Kind::Float)?, stream(plan.kind)?],
        })
    }
}

pub(crate) struct Batch<'a> {
    /// Each has one token more than the model reads.
    pub(crate) sequences: &'a [Vec<u32>],
    /// Factor on the summed loss, for the gradient: one over the number of tokens over which the loss is averaged.
    pub(crate) scale: f32,
    /// Whether this batch overwrites the gradient. Later batches of the same step add to it.
    pub(crate) first: bool,
}

/// The results of a batch, besides the gradient of the parameters.
pub(crate) struct Trained {
    /// The cross-entropy of each learned token, in nats.
    pub losses: Tensor,
    /// The gradient at the input of the first block, `[rows, dim]`, for the positions that the batch needed. The next batch
    /// overwrites it.
    pub input_gradient: Tensor,
}

/// The tokens of a batch, up to the last learned one.
struct Tokens {
    /// `[batch, seq]`
    inputs: Vec<i64>,
    /// The rows that predict a learned token, in ascending order, and these tokens. A batch without any has row 0 with
    /// the target -1, which does not count.
    rows: Vec<i64>,
    targets: Vec<i64>,
}

impl Tokens {
    fn new(sequences: &[Vec<u32>], seq: usize) -> Self {
        let inputs = sequences.iter().flat_map(|sequence| &sequence[..seq]);
        let asked = (0..).zip(sequences.iter().flat_map(|sequence| &sequence[1..=seq]));
        let learned = asked.filter(|(_, token)| *token & NO_LOSS == 0);
        let (mut rows, mut targets): (Vec<_>, Vec<_>) = learned.map(|(row, token)| (row, i64::from(*token))).unzip();
        if rows.is_empty() {
            (rows, targets) = (vec![0], vec![-1]);
        }
        Self {
            inputs: inputs.map(|token| i64::from(token_id(*token))).collect(),
            rows,
            targets,
        }
    }
}

impl Training {
    /// Allocates the buffers for a model whose family [has this pass](crate::config::Family::has_own_pass).
    pub(crate) fn new(model: &Model, plan: Plan, kernels: Box<dyn Kernels>) -> Result<Self> {
        Ok(Self {
            weights: Weights::find(model).ok_or_else(unsupported)?,
            room: Some(Room::new(&plan, &*kernels, model)?),
            plan,
            kernels,
        })
    }

    /// Returns the bytes that the pass holds at its peak. The result cannot overflow for any valid configuration.
    pub(crate) fn bytes(plan: &Plan) -> u128 {
        let dx = plan.rows() as u128 * (plan.config.dim * (4 + plan.kind.elt_size_in_bytes())) as u128;
        Buffers::bytes(plan, plan.config.layers + 1)
            + plan.memory().attention(&plan.attention())
            + Head::bytes(plan)
            + Products::bytes(plan)
            + dx
    }

    /// Writes `scale` times the gradient of the summed cross-entropy of `batch` to `flat`, in the order of the model's
    /// layout. If the batch is not the first, adds it there instead.
    pub(crate) fn run(&mut self, model: &Model, batch: &Batch<'_>, flat: &Tensor) -> Result<Trained> {
        let (_guard, kernels, device) = (tch::no_grad_guard(), &*self.kernels, self.plan.device);
        let room = match self.room.take() {
            Some(room) => self.room.insert(room),
            None => self.room.insert(Room::new(&self.plan, kernels, model)?),
        };
        if batch.first {
            room.products.refresh(model)?;
            clear(model, &self.weights, flat)?;
        }
        let (sequences, seq) = (batch.sequences, needed_positions(batch.sequences, device));
        let (tokens, sets) = (Tokens::new(sequences, seq), self.plan.sets());
        let has_unlearned = tokens.rows.len() < tokens.inputs.len();
        let kept = has_unlearned.then(|| send(&tokens.rows, device)).transpose()?;
        room.attention
            .begin(sequences.len(), seq, conversation_starts(sequences, seq))?;
        let mut pass = Backward {
            forward: Forward {
                model,
                kernels,
                weights: &self.weights,
                products: &room.products,
                buffers: &room.buffers,
                rows: tokens.inputs.len(),
            },
            attention: &mut *room.attention,
            sets,
            dx: &room.dx,
            to: Gradient {
                kernels,
                flat,
                adds: !batch.first,
            },
        };
        let attend = &mut |layer, qkv: &_, norms: Option<&_>| pass.attention.forward(layer % sets, qkv, norms);
        pass.forward
            .run(&send(&tokens.inputs, device)?, kept.as_ref(), attend)?;
        let losses = pass.head(&room.head, &send(&tokens.targets, device)?, batch.scale)?;
        let input_gradient = pass.blocks(&tokens.inputs, kept.as_ref())?;
        Ok(Trained { losses, input_gradient })
    }

    /// Ends a step. A GPU then has the memory of the pass for the optimizer.
    pub(crate) fn rest(&mut self) {
        self.room.take_if(|_| !self.plan.memory().keeps);
    }
}

/// Sets to zero the parts of the gradient to which the backward pass only adds: norms, biases, and an embedding that is not
/// also the head.
fn clear(model: &Model, weights: &Weights, flat: &Tensor) -> Result {
    let embedding = (weights.embedding != weights.head).then(|| weights.embedding.range());
    for range in embedding
        .into_iter()
        .chain([model.layout().norms.clone()])
        .filter(|_| !model.is_frozen())
    {
        let _ = flat.f_narrow(0, range.start as i64, range.len() as i64)?.f_zero_()?;
    }
    Ok(())
}

/// One batch on its way back through the model.
struct Backward<'a> {
    forward: Forward<'a>,
    attention: &'a mut dyn Attention,
    sets: usize,
    dx: &'a [Tensor; 2],
    to: Gradient<'a>,
}

impl Backward<'_> {
    /// Returns the gradient of the residual stream in fp32, and in the working precision.
    fn dx(&self) -> [Tensor; 2] {
        self.dx.each_ref().map(|buffer| self.forward.stream(buffer))
    }

    /// Returns the place for the gradient of a norm or a bias, if it exists and is trained.
    fn place(&self, range: &Range<usize>) -> Option<Tensor> {
        let is_trained = !range.is_empty() && !self.forward.model.is_frozen();
        is_trained.then(|| self.to.flat.narrow(0, range.start as i64, range.len() as i64))
    }

    /// Returns the losses, and writes `scale` times the gradient of their sum at the last norm's input to `dx`.
    fn head(&self, head: &Head, targets: &Tensor, scale: f32) -> Result<Tensor> {
        let (f, matrix) = (&self.forward, self.forward.weights.head);
        let loss = Loss {
            hidden: &f.normed(),
            weight: &f.products.weight(f.model, matrix)?,
            targets,
            scale,
            dhidden: &f.delta(),
        };
        let losses = head.run(f.kernels, loss, &mut |dlogits, hidden, first| {
            let adds = self.to.adds || !first;
            match f.model.is_frozen() {
                true => Ok(()),
                false => Gradient { adds, ..self.to }.of_matrix(matrix, dlogits, hidden),
            }
        })?;
        let _ = f.stream(&self.dx[0]).f_zero_()?;
        self.norm(&f.weights.last_norm, &f.input(f.weights.blocks.len()), None)?;
        Ok(losses)
    }

    /// Runs all blocks backward, from the gradient of the last block's output to the embedding. Returns the gradient there.
    fn blocks(&mut self, tokens: &[i64], kept: Option<&Tensor>) -> Result<Tensor> {
        let layers = self.forward.weights.blocks.len();
        for layer in (0..layers).rev() {
            let is_last = layer + 1 == layers;
            // A single set of activations still holds those of the last block.
            if self.sets < layers && !is_last {
                self.forward.first_norm(layer)?;
                self.forward
                    .attend(layer, &mut |_, qkv, norms| self.attention.forward(0, qkv, norms))?;
                self.forward.expand(layer)?;
            }
            self.feed(layer)?;
            if let Some(kept) = kept.filter(|_| is_last) {
                self.spread(kept, tokens.len())?;
            }
            self.attend(layer)?;
        }
        let ([dx, _], table) = (self.dx(), self.forward.weights.embedding);
        if !self.forward.model.is_frozen() {
            let table = matrix_in(self.to.flat, table.at, table.shape);
            self.forward.kernels.embedding_backward(&dx, tokens, &table)?;
        }
        Ok(dx)
    }

    /// Moves the gradients of the `kept` rows to their places among all `rows`. The others get zeros.
    fn spread(&mut self, kept: &Tensor, rows: usize) -> Result {
        // Both buffers hold the same values, so the gradient in fp32 is enough to fill them.
        let mut own = self.forward.stream(&self.dx[0]).f_empty_like()?;
        own.f_copy_(&self.forward.stream(&self.dx[0]))?;
        self.forward.rows = rows;
        let [mut dx, mut narrow] = self.dx();
        narrow.f_copy_(&dx.f_zero_()?.f_index_copy_(0, kept, &own)?)
    }

    /// Runs the backward pass of a feed-forward layer. Overwrites the outputs of the gate and up projections that the block
    /// kept.
    fn feed(&self, layer: usize) -> Result {
        let (f, [_, dx]) = (&self.forward, self.dx());
        let (block, gate_up) = (&f.weights.blocks[layer], f.gate_up(layer));
        let gated = f.wide(block.down.matrix.shape[1]);
        f.products.input_gradient(f.model, &block.down, &dx, &gated)?;
        f.kernels.gate_backward(GATE, &gate_up, &gated)?;
        f.products.weight_gradients(&block.down, &dx, &gated, self.to)?;
        self.product_and_norm(&block.gate_up, &gate_up, &block.norms[1], &f.middle(layer))
    }

    /// Runs the backward pass of a block's attention.
    fn attend(&mut self, layer: usize) -> Result {
        let (f, [_, dx], set) = (&self.forward, self.dx(), layer % self.sets);
        let block = &f.weights.blocks[layer];
        let (dmixed, dqkv) = (f.wide(block.out.matrix.shape[1]), f.wide(block.qkv.matrix.shape[0]));
        f.products.input_gradient(f.model, &block.out, &dx, &dmixed)?;
        f.products
            .weight_gradients(&block.out, &dx, &self.attention.output(set)?, self.to)?;
        let (norms, dnorms) = (f.qk_norm(layer)?, self.place(&block.qk_norm));
        self.attention
            .backward(set, &dmixed, norms.as_ref(), &dqkv, dnorms.as_ref())?;
        if let Some(mut dbias) = self.place(&block.qkv.bias) {
            let _ = dbias.f_add_(&dqkv.f_sum_dim_intlist(0, false, Kind::Float)?)?;
        }
        self.product_and_norm(&block.qkv, &dqkv, &block.norms[0], &f.input(layer))
    }

    /// Runs the backward pass of a product, and of the norm of `x` before it. That pass gives the product's input again.
    fn product_and_norm(&self, linear: &Linear, dout: &Tensor, norm: &Range<usize>, x: &Tensor) -> Result {
        let (f, normed) = (&self.forward, self.forward.normed());
        f.products.input_gradient(f.model, linear, dout, &f.delta())?;
        self.norm(norm, x, Some(&normed))?;
        f.products.weight_gradients(linear, dout, &normed, self.to)
    }

    /// Runs the backward pass of a norm, with the gradient of its output in `delta`.
    fn norm(&self, weight: &Range<usize>, x: &Tensor, normed: Option<&Tensor>) -> Result {
        let (f, [dx, narrow]) = (&self.forward, &self.dx());
        f.kernels.rms_norm_backward(&NormBackward {
            dout: &f.delta(),
            x,
            weight: &f.vector(weight)?,
            eps: f.eps(),
            dx,
            narrow,
            normed,
            dweight: self.place(weight).as_ref(),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
