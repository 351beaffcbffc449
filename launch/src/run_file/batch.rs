//! Tells what a step costs, and when the steps of a run are too small for their optimizer.
//!
//! Muon's cost does not depend on the batch, so a larger batch wastes less. But fewer and larger steps learn less from the
//! same tokens (`launch/lab/results/learning.md`), so the founder decides.

use std::sync::Arc;

use observer::output::thousands;
use tch::Device;
use trainer::architecture::Architecture;
use trainer::config::{ModelConfig, OptimizerKind, TrainingConfig};
use trainer::graph::Graph;
use trainer::model::Layout;
use trainer::optimizer::muon_operations;
use trainer::placement::{Frozen, Placement};

use super::RunPlan;
use super::memory::usual_file_bytes;
use crate::model::hub;

/// Muon's share of a step's operations above which the founder is told.
const WASTEFUL: f64 = 0.3;
/// Muon's share with the batch that the advice names.
const ADVISED: f64 = 0.15;

/// All that decides the time and the memory of a step.
#[derive(Clone)]
pub(crate) struct Workload {
    pub model: Architecture,
    pub graph: Option<Arc<Graph>>,
    pub training: TrainingConfig,
    /// The length of the frozen model's files, if there are any and it is known.
    pub frozen_file_bytes: Option<u64>,
}

impl Workload {
    pub fn new(model: Architecture, graph: Option<&Arc<Graph>>, training: &TrainingConfig) -> Self {
        Self {
            model,
            graph: graph.cloned(),
            training: training.clone(),
            frozen_file_bytes: None,
        }
    }

    /// Returns the length of the frozen model's files, or a guess.
    pub fn file_bytes(&self) -> u64 {
        self.frozen_file_bytes.unwrap_or_else(|| usual_file_bytes(&self.model))
    }

    /// Returns the placement that holds the frozen model on a device as its files have it. Without adapters, it is the plain one.
    pub fn packed_on(&self, device: Device) -> Placement {
        let file_bytes = self.file_bytes();
        Placement::from(device).with_frozen(
            self.training
                .lora
                .map_or(Frozen::Expanded, |_| Frozen::Packed { file_bytes }),
        )
    }

    /// Returns the placement that streams the model: from its files if it is frozen, and otherwise from main memory.
    pub fn streamed_to(&self, devices: &[Device]) -> Placement {
        let file_bytes = self.file_bytes();
        Placement::streamed(devices).with_frozen(
            self.training
                .lora
                .map_or(Frozen::Expanded, |_| Frozen::InFiles { file_bytes }),
        )
    }

    pub fn param_count(&self) -> usize {
        crate::model::captured::param_count(&self.model, self.graph.as_ref())
    }

    /// Names the largest preset below this decoder that `fits` with the same settings, in files of the same kind.
    pub fn smaller_model(&self, fits: impl Fn(&Self) -> bool) -> Option<String> {
        let of_preset = |name| {
            let preset = ModelConfig::preset(name)?;
            let share = preset.param_count() as f64 / self.param_count() as f64;
            let work = Self {
                frozen_file_bytes: Some((share * self.file_bytes() as f64) as u64),
                ..Self::new((&preset).into(), None, &self.training)
            };
            (share < 1.0 && self.model.outline().is_none() && fits(&work)).then_some(name)
        };
        let name = ModelConfig::presets().filter_map(|(name, _)| of_preset(name)).last()?;
        Some(format!("The nearest model that fits has the size `{name}`"))
    }

    /// Returns the model's width. A captured model is taken to be as wide as a usual decoder of its size.
    pub fn width(&self) -> f64 {
        match &self.model {
            Architecture::Decoder(config) => config.dim as f64,
            Architecture::Graph(_) => 1.5 * (self.param_count() as f64).cbrt(),
        }
    }

    /// Returns the operations that Muon adds to each step; 0 with another optimizer.
    pub fn muon_operations(&self) -> f64 {
        if self.training.optimizer.kind != OptimizerKind::Muon {
            return 0.0;
        }
        let layout =
            (self.graph.as_deref()).map_or_else(|| self.model.trained_layout(&self.training), Layout::of_graph);
        muon_operations(&layout, self.training.precision)
    }
}

impl RunPlan {
    pub(crate) fn workload(&self) -> Workload {
        let frozen = self.from.as_deref().filter(|_| self.training.lora.is_some());
        let files = frozen.and_then(|from| hub::weights_in(from).ok());
        Workload {
            frozen_file_bytes: files.and_then(|files| files.iter().map(|file| Some(file.metadata().ok()?.len())).sum()),
            ..Workload::new(self.model.clone(), self.graph(), &self.training)
        }
    }

    /// Returns the advice to take a larger batch, if Muon needs a large share of each step.
    pub(crate) fn batch_advice(&self) -> Option<String> {
        let (model, training) = (&self.model, &self.training);
        let muon = self.workload().muon_operations();
        let sequence = model.flops_per_token_at(training.seq_len) as f64 * training.seq_len as f64;
        let share = muon / (muon + sequence * training.batch_sequences as f64);
        // A batch must stay a multiple of the micro-batch and of the number of devices.
        let factor = (muon * (1.0 / ADVISED - 1.0) / sequence / training.batch_sequences as f64).ceil();
        (share > WASTEFUL).then(|| {
            format!(
                "Muon takes about {:.0}% of the operations in a step of {} tokens. With training.batch_sequences = {} it takes about {:.0}%, \
                 but larger steps can learn less from the same text.",
                100.0 * share,
                thousands(training.tokens_per_step()),
                factor as u64 * training.batch_sequences as u64,
                100.0 * ADVISED
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::DEMO_RUN;
    use super::super::tests::parse;

    #[test]
    fn a_batch_that_is_small_for_muon_gets_advice_that_helps() {
        let advice = |sets: &[&str]| parse(DEMO_RUN, sets).unwrap().batch_advice();
        assert_eq!(advice(&[]), None);
        // Per block: four squares of 128 rows at 20 * 128^3 operations, and three wide matrices at 38 * 128^3.
        let small = advice(&["training.batch_sequences=1"]).unwrap();
        assert!(
            small.contains("69% of the operations in a step of 128 tokens"),
            "{small}"
        );
        assert!(small.contains("batch_sequences = 13 "), "{small}");
        assert_eq!(advice(&["training.batch_sequences=13"]), None);
        assert_eq!(
            advice(&["training.batch_sequences=1", "training.optimizer.kind=adamw"]),
            None
        );
    }
}
