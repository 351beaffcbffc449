//! Loss and gradient one block at a time, for every device, family and precision (`recompute = true`).
//!
//! The forward pass keeps only the input of each block. The backward pass runs each block again, the last one first,
//! and lets autograd differentiate this block alone (activation checkpointing, arXiv 1604.06174). So activations,
//! weights in bfloat16 and autograd's own gradients exist for one block at a time. The operations and their precisions
//! are those of [`super::autograd`].

use tch::{Kind, TchError, Tensor, no_grad};

use super::autograd::cross_entropy;
use crate::config::Precision;
use crate::device::allow_tf32;
use crate::model::{Model, Stage, inputs_and_targets};

/// Computes gradients of one model.
pub(crate) struct Blockwise {
    kind: Kind,
    /// The gradient of the last batch, `[total]`, fp32.
    gradient: Tensor,
}

impl Blockwise {
    /// Does the same as [`Autograd::new`](super::autograd::Autograd::new).
    pub(crate) fn new(model: &Model, precision: Precision) -> Result<Self, TchError> {
        allow_tf32(precision == Precision::Tf32);
        Ok(Self {
            kind: precision.kind(),
            gradient: model.flat().f_empty_like()?,
        })
    }

    /// Returns the same as [`Autograd::compute`](super::autograd::Autograd::compute).
    pub(crate) fn compute(
        &mut self,
        model: &Model,
        batch: &[Tensor],
        targets: f64,
    ) -> Result<(f64, &Tensor), TchError> {
        let pieces = model.flat().f_split_with_sizes(model.splits(), 0)?;
        let pass = Pass {
            model,
            kind: self.kind,
            pieces: pieces
                .iter()
                .map(|piece| piece.detach().set_requires_grad(true))
                .collect(),
            gradients: self.gradient.f_zero_()?.f_split_with_sizes(model.splits(), 0)?,
        };
        let mut loss = Tensor::f_zeros([], (Kind::Float, model.device()))?;
        for tokens in batch {
            let _ = loss.f_add_(&pass.run(tokens, 1.0 / targets)?)?;
        }
        Ok((loss.f_double_value(&[])? / targets, &self.gradient))
    }
}

/// The parameters and their gradient during one step, both in the pieces of [`Model::splits`].
struct Pass<'a> {
    model: &'a Model,
    kind: Kind,
    pieces: Vec<Tensor>,
    gradients: Vec<Tensor>,
}

impl Pass<'_> {
    /// Returns the summed loss of `tokens` `[batch, seq + 1]`, and adds `scale` times its gradient.
    fn run(&self, tokens: &Tensor, scale: f64) -> Result<Tensor, TchError> {
        let (model, pieces) = (self.model, &self.pieces);
        let (tokens, targets) = inputs_and_targets(tokens);
        let block = |number, x: &Tensor| model.block(pieces, number, x, 0..tokens.size()[1], None, self.kind);
        let embedded = model.embed(pieces, &tokens, 0); // [rows, dim]
        // One tensor holds all inputs. Single ones would lie between the blocks' temporaries and fragment the memory.
        let layers = model.config().layers;
        let shape = [layers as i64 + 1, embedded.size()[0], embedded.size()[1]];
        let inputs = Tensor::f_empty(shape, (Kind::Float, model.device()))?;
        let input = |number: usize| inputs.get(number as i64).detach();
        input(0).f_copy_(&embedded.detach())?;
        for number in 0..layers {
            no_grad(|| input(number + 1).f_copy_(&block(number, &input(number))))?;
        }
        let (loss, mut dx) = self.loss(&input(layers).set_requires_grad(true), &targets, scale)?;
        for number in (0..layers).rev() {
            let x = input(number).set_requires_grad(true);
            dx = self.backward(Stage::Block(number), &x, &block(number, &x), &dx)?;
        }
        if !model.has_adapters() {
            // Tokens have no gradient, so the embedding's output stands in for its input.
            let _ = self.backward(Stage::Embedding, &embedded, &embedded, &dx)?;
        }
        Ok(loss)
    }

    /// Returns the summed loss and the gradient of `x`, which is the output of the last block.
    fn loss(&self, x: &Tensor, targets: &Tensor, scale: f64) -> Result<(Tensor, Tensor), TchError> {
        let hidden = self.model.last_norm(&self.pieces, x, self.kind);
        let head = self.model.head(&self.pieces).detach().f_to_kind(self.kind)?;
        let (loss, dhidden, dhead) = cross_entropy(&hidden.detach(), &head, targets, scale)?;
        self.add(Stage::Head, &[dhead.f_view([-1])?])?;
        Ok((loss, self.backward(Stage::LastNorm, x, &hidden, &dhidden)?))
    }

    /// Differentiates a stage with the input `x` and the output `y`. Adds the gradients of its parameters, and returns
    /// the gradient of `x`.
    fn backward(&self, stage: Stage, x: &Tensor, y: &Tensor, dy: &Tensor) -> Result<Tensor, TchError> {
        // `tch` starts a backward pass only at a scalar. The gradient of `end` with respect to `y` is `dy`.
        let end = y.f_mul(dy)?.f_sum(Kind::Float)?;
        let mut inputs = vec![x];
        inputs.extend(self.model.pieces_of(stage).into_iter().map(|i| &self.pieces[i]));
        let mut gradients = Tensor::f_run_backward(&[&end], &inputs, false, false)?;
        self.add(stage, &gradients[1..])?;
        Ok(gradients.swap_remove(0))
    }

    fn add(&self, stage: Stage, gradients: &[Tensor]) -> Result<(), TchError> {
        let mut pairs = self.model.pieces_of(stage).into_iter().zip(gradients);
        pairs.try_for_each(|(i, gradient)| self.gradients[i].shallow_clone().f_add_(gradient).map(drop))
    }
}
