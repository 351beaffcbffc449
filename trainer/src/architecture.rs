//! The seam between a model and the rest of Murmur. Callers ask an [`Architecture`] for layout, operations and memory, and
//! need not know which kind of model it is.

use crate::config::{ConfigError, InnerState, ModelConfig, OptimizerKind, Precision, TrainingConfig, require};
use crate::graph::Outline;
use crate::memory::{MemoryEstimate, on_gpu};
use crate::model::Layout;
use crate::optimizer::Optimizer;
use crate::outer_step::with_momentum;
use crate::placement::Placement;

/// The design of a model.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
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

    /// Returns the decoder's shape, or a graph's [stand-in](Outline::stand_in).
    pub fn shape(&self) -> ModelConfig {
        match self {
            Self::Decoder(config) => config.clone(),
            Self::Graph(outline) => outline.stand_in(),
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

    /// See [`on_gpu`].
    pub fn on_gpu(&self, training: &TrainingConfig, placement: &Placement) -> u64 {
        match self {
            Self::Decoder(config) => on_gpu(config, training, placement),
            Self::Graph(_) => self.memory(training).total() - self.beside_device(),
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
