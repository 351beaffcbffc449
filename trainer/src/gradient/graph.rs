//! Loss and gradient of a [graph](crate::graph), by libtorch's autograd. In bf16, its operations run under autocast.
//!
//! A graph returns the mean loss of one micro-batch, so each micro-batch counts by its number of targets.

use tch::{Kind, TchError, Tensor};

use crate::config::{Precision, TrainingConfig};
use crate::cpu::host_slice_mut;
use crate::device::allow_tf32;
use crate::graph::wire::{Request, receive_exactly, receive_into};
use crate::graph::{Backward, Batch, Interpreter, unpacked};
use crate::model::Model;
use crate::sketch::{InputSums, SUMS_PER_TOKEN, StepSums, weight_sums};

pub(crate) struct OfGraph {
    training: TrainingConfig,
    /// The nodes at which the backward pass is cut. Empty unless the placement recomputes.
    cuts: Vec<usize>,
    /// The gradient of the last batch, `[total]`, fp32, and its sums.
    pub(super) gradient: Tensor,
    pub(super) sums: StepSums,
}

impl OfGraph {
    pub(crate) fn new(model: &Model, training: &TrainingConfig) -> Result<Self, TchError> {
        allow_tf32(training.precision == Precision::Tf32);
        let cuts = |own: &Interpreter| own.graph().segments(training.precision, model.placement()).cuts;
        Ok(Self {
            training: training.clone(),
            cuts: model.interpreter().map(cuts).unwrap_or_default(),
            gradient: model.placement().zeros(model.layout().total, Kind::Float)?,
            sums: StepSums::default(),
        })
    }

    /// Returns the summed loss of `batch` divided by `targets`, and its gradient.
    pub(crate) fn compute(
        &mut self,
        model: &Model,
        batch: &[Vec<u32>],
        targets: f64,
    ) -> Result<(f64, &Tensor), TchError> {
        let batch = &unpacked(batch);
        let loss = match model.interpreter() {
            Some(interpreter) => self.interpret(model, interpreter, batch, targets)?,
            None => self.ask(model, batch, targets)?,
        };
        Ok((loss, &self.gradient))
    }

    fn interpret(
        &mut self,
        model: &Model,
        interpreter: &Interpreter,
        batch: &[Vec<u32>],
        targets: f64,
    ) -> Result<f64, TchError> {
        let (outline, width) = (interpreter.graph().outline(), interpreter.embedded_width());
        let leaves = interpreter.views(&model.flat())?.into_iter();
        let mut backward = Backward {
            interpreter,
            leaves: leaves.map(|leaf| leaf.set_requires_grad(true)).collect(),
            sums: interpreter.views(&self.gradient.f_zero_()?)?,
            cuts: &self.cuts,
            kind: self.training.precision.kind(),
        };
        let mut sums = InputSums::new(width, model.device())?;
        let mut loss = Tensor::f_zeros([], (Kind::Float, model.device()))?;
        for sequences in batch.chunks(outline.micro_batch) {
            let piece = Batch::new(sequences, outline.micro_batch, outline.seq_len);
            let shape = [piece.inputs.len() as i64, width as i64];
            let mut of_tokens = Tensor::new();
            // The mean over no targets is not a number.
            if piece.weight() > 0.0 {
                let share;
                (share, of_tokens) = backward.add(&piece, piece.weight() / targets)?;
                let _ = loss.f_add_(&share)?;
            }
            sums.add(&match of_tokens.defined() {
                true => of_tokens.f_to_kind(Kind::Float)?.f_reshape(shape)?,
                false => Tensor::f_zeros(shape, (Kind::Float, model.device()))?,
            })?;
        }
        self.sums = sums.with_weights(&self.gradient, model.layout(), &[])?.0;
        loss.f_double_value(&[])
    }

    /// Fetches one gradient from the model's sandbox. Whole rounds do not come here: they run inside the sandbox.
    fn ask(&mut self, model: &Model, batch: &[Vec<u32>], targets: f64) -> Result<f64, TchError> {
        let (training, tokens, mut loss) = (Box::new(self.training.clone()), batch.concat(), [0.0]);
        let rows = model.outline().map_or(0, |outline| {
            batch.len().next_multiple_of(outline.micro_batch) * outline.seq_len
        });
        let gradient = host_slice_mut(&mut self.gradient).unwrap_or_default();
        self.sums = model
            .worker()?
            .ask(&Request::Gradient { targets, training }, &tokens, |link| {
                receive_into(link, &mut loss)?;
                receive_into(link, gradient)?;
                Ok(StepSums {
                    inputs: receive_exactly(link, rows * SUMS_PER_TOKEN)?,
                    weights: receive_exactly(link, weight_sums(model.layout()).0)?,
                })
            })?;
        Ok(loss[0])
    }
}
