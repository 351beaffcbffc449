//! The seam between a model and the rest of Murmur. Callers ask an [`Architecture`] for layout, operations and memory, and
//! need not know which kind of model it is.

use crate::config::{ConfigError, InnerState, ModelConfig, OptimizerKind, Precision, TrainingConfig, require};
use crate::graph::{Graph, Outline};
use crate::memory::{MemoryEstimate, on_gpu};
use crate::model::{IsCaptured, Layout};
use crate::optimizer::{Optimizer, PIECE, muon_bytes_of_graph};
use crate::outer_step::with_momentum;
use crate::placement::Placement;

/// The design of a model.
#[derive(Clone, Debug, PartialEq)]
pub enum Architecture {
    /// A model of a built-in [`Family`](crate::config::Family).
    Decoder(ModelConfig),
    /// A captured PyTorch module.
    Graph(Outline),
}

impl From<&ModelConfig> for Architecture {
    fn from(config: &ModelConfig) -> Self {
        Self::Decoder(config.clone())
    }
}

impl Architecture {
    pub fn outline(&self) -> Option<&Outline> {
        match self {
            Self::Decoder(_) => None,
            Self::Graph(outline) => Some(outline),
        }
    }

    /// Returns the shape of a decoder.
    ///
    /// # Errors
    /// The model is a graph.
    pub fn decoder(&self) -> Result<&ModelConfig, IsCaptured> {
        match self {
            Self::Decoder(config) => Ok(config),
            Self::Graph(_) => Err(IsCaptured),
        }
    }

    pub fn vocab_size(&self) -> usize {
        match self {
            Self::Decoder(config) => config.vocab_size,
            Self::Graph(outline) => outline.vocab_size,
        }
    }

    /// Returns the most tokens that the model reads at once.
    pub fn context(&self) -> usize {
        match self {
            Self::Decoder(config) => config.max_seq_len,
            Self::Graph(outline) => outline.seq_len,
        }
    }

    pub fn param_count(&self) -> usize {
        match self {
            Self::Decoder(config) => config.param_count(),
            Self::Graph(outline) => outline.param_count(),
        }
    }

    pub fn flops_per_token_at(&self, seq_len: usize) -> u64 {
        match self {
            Self::Decoder(config) => config.flops_per_token_at(seq_len),
            Self::Graph(outline) => outline.flops_per_token,
        }
    }

    /// Returns the layout of the whole model in snapshots.
    pub fn layout(&self) -> Layout {
        match self {
            Self::Decoder(config) => Layout::new(config),
            Self::Graph(outline) => Layout::of_outline(outline),
        }
    }

    /// See [`Layout::trained`].
    pub fn trained_layout(&self, training: &TrainingConfig) -> Layout {
        match self {
            Self::Decoder(config) => Layout::trained(config, training),
            Self::Graph(_) => self.layout(),
        }
    }

    /// See [`agreed_layout`](crate::outer_step::agreed_layout).
    pub fn agreed_layout(&self, training: &TrainingConfig) -> Layout {
        with_momentum(self.trained_layout(training), training)
    }

    /// See [`TrainingConfig::carried`].
    pub fn carried(&self, training: &TrainingConfig) -> usize {
        match training.optimizer.state {
            InnerState::Reset => 0,
            InnerState::Carry => Optimizer::state_len(&training.optimizer, &self.trained_layout(training)),
        }
    }

    /// Returns the settings with the precision whose bounds audits of this model need ([`Outline::audited_precision`]).
    pub fn as_audited(&self, training: &TrainingConfig) -> TrainingConfig {
        let own = training.precision;
        TrainingConfig {
            precision: self.outline().map_or(own, |outline| outline.audited_precision(own)),
            ..training.clone()
        }
    }

    /// Estimates the memory to train on a CPU.
    pub fn memory(&self, training: &TrainingConfig) -> MemoryEstimate {
        let outline = match self {
            Self::Decoder(config) => return MemoryEstimate::of_training(config, training),
            Self::Graph(outline) => outline,
        };
        let (all, matrices) = (4 * outline.param_count() as u64, 4 * outline.matrices as u64);
        // Autocast keeps a copy of the weights for the backward pass.
        let converted = u64::from(training.precision == Precision::Bf16) * all / 2;
        MemoryEstimate {
            parameters: all + outline.bytes,
            gradient: all,
            state: match training.optimizer.kind {
                OptimizerKind::AdamW => 2 * all,
                OptimizerKind::Sgd => all,
                OptimizerKind::Muon => 2 * all - matrices,
            },
            activations: outline.working_bytes + converted,
            temporary: self.beside_device(),
        }
    }

    /// Returns the bytes of main memory that a graph needs on any device: peer and sandbox each hold its file, the peer holds
    /// the parameters, and the sandbox has libtorch.
    pub fn beside_device(&self) -> u64 {
        self.outline().map_or(0, |outline| {
            2 * outline.bytes + 4 * outline.param_count() as u64 + (200 << 20)
        })
    }

    /// See [`on_gpu`]. For a graph, [`Graph::on_gpu`] is closer.
    pub fn on_gpu(&self, training: &TrainingConfig, placement: &Placement) -> u64 {
        match self {
            Self::Decoder(config) => on_gpu(config, training, placement),
            Self::Graph(outline) => outline_on_gpu(outline, training, placement),
        }
    }

    /// Checks the model, the training settings, and that they suit each other.
    pub fn validate(&self, training: &TrainingConfig) -> Result<(), ConfigError> {
        match self {
            Self::Decoder(config) => training.validate_with(config),
            Self::Graph(outline) => {
                let why = outline.validate().err().map(|error| error.to_string());
                let found = why.clone().unwrap_or_default();
                require(
                    why.is_none(),
                    "model.graph",
                    found,
                    "within its bounds",
                    "capture the model again",
                )?;
                outline.must_suit(training)
            }
        }
    }
}

impl Graph {
    /// Estimates the bytes of the tensors that training holds on a GPU. The settings must be valid.
    /// `launch/tests/gpu/graph.rs` compares this estimate with the simulated GPU.
    pub fn on_gpu(&self, training: &TrainingConfig, placement: &Placement) -> u64 {
        let layout = Layout::of_graph(self);
        let optimizer = match training.optimizer.kind {
            OptimizerKind::Muon => muon_bytes_of_graph(&layout, training.precision, placement),
            OptimizerKind::Sgd if !placement.is_streamed() => 3 * 4 * layout.total.min(PIECE) as u64,
            _ => 0,
        };
        let pass = self.segments(training.precision, placement).peak as u64;
        lasting(self.outline(), training, placement).saturating_add(pass.max(optimizer))
    }
}

/// Guesses [`Graph::on_gpu`] for a peer that does not have the graph yet. The largest segment is taken to be the loss, with
/// three copies of the logits, and the gradient of the head.
fn outline_on_gpu(outline: &Outline, training: &TrainingConfig, placement: &Placement) -> u64 {
    let whole = Architecture::Graph(outline.clone()).memory(training).activations;
    let logits = (outline.micro_batch * outline.seq_len * outline.vocab_size) as u64;
    let pass = match placement.recomputes() {
        true => whole.min(4 * (3 * logits + outline.embeddings as u64)),
        false => whole,
    };
    lasting(outline, training, placement) + pass
}

/// Returns the bytes of a graph's parameters, constants, gradient and optimizer state on the GPU.
fn lasting(outline: &Outline, training: &TrainingConfig, placement: &Placement) -> u64 {
    let all = Architecture::Graph(outline.clone()).memory(training);
    u64::from(!placement.is_streamed()) * (all.parameters + all.gradient + all.state)
}
