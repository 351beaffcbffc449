//! Computes the loss of a batch and its gradient. Llama and Qwen models use the hand-written pass of `decoder.rs`. GPT-2 and
//! models that a GPU does not hold as numbers use libtorch's autograd: on the whole model, or with `recompute` on one
//! block at a time.
//!
//! A batch may pass through the model in pieces of `micro_batch` sequences. Each piece adds its share of the gradient,
//! so the result is the gradient of the step's mean loss, within rounding.
//!
//! The mean is over the tokens that the model is trained to predict; see [`datasets::NO_LOSS`]. Only those get logits.
//! The conversations of a packed sequence attend only to themselves; see [`datasets::STARTS`].

use tch::{Kind, TchError, Tensor};

use crate::backend;
use crate::config::{ModelConfig, Precision, TrainingConfig};
use crate::decoder::{Batch, Plan, Training};
use crate::device::allow_tf32;
use crate::kernels::{norm_of, norm_of_parts, partial_norms};
use crate::model::{Model, Trimmed, learned};
use crate::placement::{Frozen, Placement};
use crate::sketch::{InputSums, StepSums};
use crate::transfer::host_vec;

mod autograd;
mod blockwise;
mod graph;
#[cfg(test)]
mod masks;
mod ring;

pub(crate) use autograd::{BYTES_ON_GPU as LOGITS_ON_GPU, BYTES_ON_HOST as LOGITS_ON_HOST};
pub(crate) use blockwise::streamed_together;

use autograd::Autograd;
use blockwise::Blockwise;
use graph::OfGraph;

/// Computes gradients of batches of one shape.
pub struct Gradients {
    /// Number of sequences that go through the model at once.
    micro: usize,
    path: Path,
    loss: Loss,
}

enum Path {
    Own(Box<OwnPath>),
    Autograd(Autograd),
    Blockwise(Blockwise),
    Graph(Box<OfGraph>),
}

/// The pass written by hand, and the gradient of all parameters.
struct OwnPath {
    pass: Training,
    flat: Tensor,
    sums: InputSums,
}

/// The loss of the last batch.
enum Loss {
    Mean(f64),
    /// The losses of each piece's tokens, which are still on their device, and the divisor of their sum.
    OfTokens(Vec<Tensor>, f64),
}

impl Loss {
    fn tensors(&self) -> &[Tensor] {
        match self {
            Self::Mean(_) => &[],
            Self::OfTokens(pieces, _) => pieces,
        }
    }

    /// Returns the mean, from the values of [`Self::tensors`].
    fn mean(&self, values: &[Vec<f32>]) -> f64 {
        let sum = |piece: &Vec<f32>| piece.iter().map(|loss| f64::from(*loss)).sum::<f64>();
        match self {
            Self::Mean(mean) => *mean,
            Self::OfTokens(_, targets) => values.iter().map(sum).fold(0.0, |all, piece| all + piece) / targets,
        }
    }
}

/// The figures of a step that the host needs.
pub(crate) struct Figures {
    /// The mean loss in nats per token.
    pub loss: f64,
    /// The gradient's L2 norm.
    pub norm: f64,
    pub sums: StepSums,
}

/// Returns the plan of the hand-written pass, if a decoder takes it in this placement. The pass would expand a packed head
/// whole, for which a GPU that needs packed weights has no room.
pub(crate) fn own_pass(config: &ModelConfig, training: &TrainingConfig, placement: &Placement) -> Option<Plan> {
    let (training, device) = (placement.limit(training), placement.device());
    let is_held = !placement.is_streamed() && (placement.frozen() == Frozen::Expanded || !device.is_cuda());
    // Equal micro-batches need the least memory, and the placement's limit need not divide the batch.
    let pieces = training.batch_sequences.div_ceil(training.sequences_at_once());
    (config.family.has_own_pass() && is_held).then(|| Plan {
        config: config.clone(),
        lora: training.lora,
        device,
        kind: training.precision.kind(),
        batch: training.batch_sequences.div_ceil(pieces),
        seq: training.seq_len,
        checkpoint: training.recompute,
    })
}

impl Gradients {
    /// Allocates the buffers for batches of the shape that `training` sets. [`crate::memory`] estimates their size.
    ///
    /// It also allows or forbids TF32 on CUDA devices. That setting holds for the whole process, so the last call decides.
    ///
    /// # Errors
    /// There is too little memory.
    pub fn new(model: &Model, training: &TrainingConfig) -> Result<Self, TchError> {
        let (micro, path) = if let Some(outline) = model.outline() {
            (
                outline.micro_batch,
                Path::Graph(Box::new(OfGraph::new(model, training)?)),
            )
        } else if let Some(plan) = own_pass(model.config(), training, model.placement()) {
            (
                plan.batch,
                Path::Own(Box::new(OwnPath::new(model, plan, training.precision)?)),
            )
        } else {
            let training = &model.placement().limit(training);
            let share = training.batch_sequences.div_ceil(model.placement().devices().len());
            let path = match training.recompute || model.placement().recomputes() {
                true => Path::Blockwise(Blockwise::new(model, training.precision)?),
                false => Path::Autograd(Autograd::new(model, training.precision)?),
            };
            (training.sequences_at_once().min(share), path)
        };
        Ok(Self {
            micro,
            path,
            loss: Loss::Mean(0.0),
        })
    }

    /// Returns the mean loss in nats per token, and its gradient in the order of [`Layout`](crate::model::Layout), in
    /// the same memory as the parameters. The caller must have checked the shape and the tokens of `batch`.
    pub fn compute(&mut self, model: &Model, batch: &[Vec<u32>]) -> Result<(f64, &Tensor), TchError> {
        self.compute_share(model, batch, targets_of(batch))?;
        let values = Vec::from_iter(self.loss.tensors().iter().map(host_vec));
        Ok((self.loss.mean(&values), self.last()))
    }

    /// Computes the gradient of one device's part of a batch. Divides the summed loss and gradient by `targets`, the mean
    /// number of predicted tokens in a part, so that the mean over all parts is the result of the whole batch.
    pub(crate) fn compute_share(&mut self, model: &Model, batch: &[Vec<u32>], targets: f64) -> Result<(), TchError> {
        let trimmed = || Trimmed::split(batch, self.micro, model.device());
        self.loss = match &mut self.path {
            Path::Own(own) => Loss::OfTokens(own.compute(model, batch, self.micro, targets)?, targets),
            Path::Blockwise(blocks) => Loss::Mean(blocks.compute(model, &trimmed(), targets)?.0),
            Path::Autograd(autograd) => Loss::Mean(autograd.compute(model, &trimmed(), targets)?.0),
            Path::Graph(graph) => Loss::Mean(graph.compute(model, batch, targets)?.0),
        };
        Ok(())
    }

    /// Returns the sums for the [sketch](crate::sketch) of the gradient that was computed last.
    pub fn sums(&self, model: &Model) -> Result<StepSums, TchError> {
        Ok(self.figures(model)?.sums)
    }

    /// Returns the figures of the gradient that was computed last. They come from a GPU in one copy.
    pub(crate) fn figures(&self, model: &Model) -> Result<Figures, TchError> {
        let inputs = match &self.path {
            Path::Own(own) => &own.sums,
            Path::Blockwise(blocks) => &blocks.sums,
            Path::Autograd(autograd) => &autograd.sums,
            Path::Graph(graph) => {
                let (loss, norm, sums) = (self.loss.mean(&[]), norm_of(self.last())?, graph.sums.clone());
                return Ok(Figures { loss, norm, sums });
            }
        };
        let norms = partial_norms(self.last())?;
        let further = Vec::from_iter([&norms].into_iter().chain(self.loss.tensors()));
        let (sums, values) = inputs.with_weights(self.last(), model.layout(), &further)?;
        Ok(Figures {
            loss: self.loss.mean(&values[1..]),
            norm: norm_of_parts(&values[0]),
            sums,
        })
    }

    /// Returns the gradient that was computed last.
    pub(crate) fn last(&self) -> &Tensor {
        match &self.path {
            Path::Own(own) => &own.flat,
            Path::Blockwise(blocks) => &blocks.gradient,
            Path::Autograd(autograd) => &autograd.gradient,
            Path::Graph(graph) => &graph.gradient,
        }
    }
}

/// Returns the number of tokens in `batch` that the model is trained to predict, at least 1.
pub(crate) fn targets_of(batch: &[Vec<u32>]) -> f64 {
    learned(batch).count().max(1) as f64
}

impl OwnPath {
    fn new(model: &Model, plan: Plan, precision: Precision) -> Result<Self, TchError> {
        let kernels = backend::for_decoder(model, plan.kind)?;
        allow_tf32(precision == Precision::Tf32);
        Ok(Self {
            // The model knows whether it has adapters, whatever the settings say.
            pass: Training::new(
                model,
                Plan {
                    lora: model.lora(),
                    ..plan
                },
                kernels,
            )?,
            flat: model.placement().zeros(model.layout().total, Kind::Float)?,
            sums: InputSums::new(model.config().dim, model.device())?,
        })
    }

    /// Returns the losses of each piece's tokens.
    fn compute(
        &mut self,
        model: &Model,
        batch: &[Vec<u32>],
        micro: usize,
        targets: f64,
    ) -> Result<Vec<Tensor>, TchError> {
        let mut losses = Vec::new();
        self.sums.clear();
        for (i, sequences) in batch.chunks(micro).enumerate() {
            let piece = Batch {
                sequences,
                scale: 1.0 / targets as f32,
                first: i == 0,
            };
            let trained = self.pass.run(model, &piece, &self.flat)?;
            self.sums
                .add_trimmed(&trained.input_gradient, [sequences.len(), sequences[0].len() - 1])?;
            losses.push(trained.losses);
        }
        self.pass.rest();
        Ok(losses)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use datasets::NO_LOSS;
    use tch::Device;

    use super::*;
    use crate::config::Family;
    use crate::model::init_flat;

    #[test]
    fn pieces_by_autograd_add_up_to_the_whole_and_equal_the_cpu_pass() {
        let config = ModelConfig {
            vocab_size: 64,
            dim: 32,
            layers: 2,
            ..ModelConfig::demo()
        };
        let mut model = Model::new(&config, Device::Cpu).unwrap();
        model.load_flat(&init_flat(&config, 1)).unwrap();
        // Each sequence starts with some tokens that the model is not trained to predict: none in the first one, then
        // 4, 8 and 12.
        let token = |i: u32, j: u32| ((i * 31 + j * j * (i + 3)) % 64) | if j < 4 * i { NO_LOSS } else { 0 };
        let batch: Vec<Vec<u32>> = (0..4).map(|i| (0..17).map(|j| token(i, j)).collect()).collect();
        let training = TrainingConfig {
            seq_len: 16,
            batch_sequences: 4,
            micro_batch: Some(2),
            ..TrainingConfig::default()
        };
        let by_autograd = |batch: &[Vec<u32>], micro| {
            let mut autograd = Autograd::new(&model, Precision::Fp32).unwrap();
            let (loss, gradient) = autograd
                .compute(&model, &Trimmed::split(batch, micro, Device::Cpu), targets_of(batch))
                .unwrap();
            (loss, host_vec(gradient))
        };
        let (whole, expected) = by_autograd(&batch, 4);
        let (pieces, summed) = by_autograd(&batch, 2);
        let mut cpu_path = Gradients::new(&model, &training).unwrap();
        let (on_cpu, flat) = cpu_path.compute(&model, &batch).unwrap();
        let limit = crate::placement::Placement::from(Device::Cpu).with_limits(3, false);
        let mut limited = Model::new(&config, limit).unwrap();
        limited.load_flat(&init_flat(&config, 1)).unwrap();
        let at_once = TrainingConfig {
            micro_batch: None,
            ..training
        };
        let mut uneven = Gradients::new(&limited, &at_once).unwrap();
        let uneven = uneven
            .compute(&limited, &batch)
            .map(|(loss, flat)| (loss, host_vec(flat)));
        for (loss, flat) in [(pieces, summed), (on_cpu, host_vec(flat)), uneven.unwrap()] {
            assert!((loss - whole).abs() < 1e-6 * whole, "{loss} {whole}");
            let largest = flat
                .iter()
                .zip(&expected)
                .map(|(a, b)| (a - b).abs())
                .fold(0.0, f32::max);
            assert!(largest < 1e-6, "{largest}");
        }
    }

    #[test]
    fn block_by_block_gives_the_gradient_of_the_whole_graph_for_every_family() {
        let batch: Vec<Vec<u32>> = (0..4)
            .map(|i| (0..17).map(|j| (i * 31 + j * j) % 64).collect())
            .collect();
        let batch = Trimmed::split(&batch, 2, Device::Cpu);
        for family in [Family::Llama, Family::Qwen2, Family::Qwen3, Family::Gpt2] {
            for (tied_embeddings, precision) in [
                (true, Precision::Fp32),
                (false, Precision::Fp32),
                (true, Precision::Bf16),
            ] {
                let config = ModelConfig {
                    family,
                    tied_embeddings,
                    dim: 32,
                    layers: 3,
                    ffn: 48,
                    ..ModelConfig::demo()
                };
                let mut model = Model::new(&config, Device::Cpu).unwrap();
                let mut whole = Autograd::new(&model, precision).unwrap();
                let mut blocks = Blockwise::new(&model, precision).unwrap();
                // The second step must not see the gradient of the first.
                for seed in [1, 2] {
                    model.load_flat(&init_flat(&config, seed)).unwrap();
                    let (loss, expected) = whole.compute(&model, &batch, 64.0).unwrap();
                    let (found_loss, found) = blocks.compute(&model, &batch, 64.0).unwrap();
                    let apart = ((found - expected).norm() / expected.norm()).double_value(&[]);
                    assert!(
                        apart < 1e-6 && (found_loss - loss).abs() < 1e-5,
                        "{family:?} {precision:?}: {apart:e}"
                    );
                }
            }
        }
    }
}
