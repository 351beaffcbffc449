//! The learning rate of a run that starts from a trained model. `launch/lab/results/recipes.md` has the measurements.
//!
//! AdamW moves each weight by about the learning rate, whatever the weight's size. The matrices of published models
//! differ tenfold in size, so the rate is a share of that size. Small batches are noisier, and get a lower rate. So
//! do long rounds, because the outer step multiplies all that a round has moved.

use std::path::Path;

use trainer::checkpoint::sample::WeightSample;
use trainer::config::{LoraConfig, TrainingConfig};

/// The rate as a share of the matrices' root mean square, for rounds of 15 steps with the larger of [`BATCHES`].
const RATE: f64 = 0.0024;
/// Between these tokens in a step, the rate grows with their square root.
const BATCHES: [f64; 2] = [1024.0, 131_072.0];
/// Adapters with `alpha = 16` take this many times the rate, up to [`MOST_RATE`].
const LORA_FACTOR: f64 = 25.0;
const MOST_RATE: f64 = 1.2e-3;
/// The size of Llama's and Qwen's matrices. `murmur plan` assumes it for a folder without weights.
const USUAL_RMS: f64 = 0.02;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct FineTuning {
    /// The root mean square of the model's matrices.
    pub rms: f64,
    adapters: Option<LoraConfig>,
}

impl FineTuning {
    /// Returns `None` if the run trains the model in `from` in full, and its weights are still random.
    pub(super) fn of(from: &Path, adapters: Option<LoraConfig>) -> Option<Self> {
        // The import of the whole model reports files that cannot be read.
        let Ok(sample) = WeightSample::read(from) else {
            return Some(Self {
                rms: USUAL_RMS,
                adapters,
            });
        };
        let sample = sample.filter(|sample| sample.is_trained || adapters.is_some())?;
        Some(Self {
            rms: sample.rms,
            adapters,
        })
    }

    /// Returns the peak learning rate that suits the adapters, and the batch and the steps of `training`.
    pub fn rate(self, training: &TrainingConfig) -> f64 {
        let batch =
            (training.seq_len as f64 * training.batch_sequences as f64).clamp(BATCHES[0], BATCHES[1]) / BATCHES[1];
        let steps = f64::from(training.max_inner_steps.max(5)) / 15.0;
        let adapters = self
            .adapters
            .map_or(1.0, |lora| LORA_FACTOR * (16.0 / f64::from(lora.alpha)).sqrt());
        // Outer momentum applies each update many times.
        let rate = RATE * self.rms * (batch / steps).sqrt() * adapters * (1.0 - training.outer_momentum);
        two_digits(if rate > 0.0 { rate.min(MOST_RATE) } else { MOST_RATE })
    }
}

/// Rounds to two significant digits.
pub(crate) fn two_digits(value: f64) -> f64 {
    format!("{value:.1e}").parse().unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use trainer::checkpoint::export_hf;
    use trainer::config::{ModelConfig, OptimizerKind};
    use trainer::model::{Layout, init_flat};

    use super::*;
    use crate::run_file::RunPlan;
    use crate::run_file::tests::parse;

    /// Plans a run from a model whose matrices are `scale` times the initial ones. All rows share a part of size `shared`.
    fn plan(scale: f32, shared: f32, sets: &[&str]) -> RunPlan {
        let (folder, config) = (tempfile::tempdir().unwrap(), ModelConfig::demo());
        let weight = |(at, initial): (usize, &f32)| match *initial {
            1.0 => 1.0,
            initial => scale * (initial + shared * (at % 2) as f32),
        };
        let params: Vec<f32> = init_flat(&config, 1).iter().enumerate().map(weight).collect();
        let path = folder.path().join("model");
        export_hf(
            &path,
            &config,
            &Layout::new(&config),
            &params,
            datasets::Vocabulary::bytes().files(),
        )
        .unwrap();
        parse(&format!("model.from = {path:?}"), sets).unwrap()
    }

    #[test]
    fn the_rate_follows_the_size_of_the_weights_and_of_the_batch() {
        let TrainingConfig {
            optimizer, schedule, ..
        } = plan(10.0, 0.01, &["training.schedule.total_tokens=30k"]).training;
        assert_eq!(
            (optimizer.kind, optimizer.weight_decay, schedule.warmup_tokens),
            (OptimizerKind::AdamW, 0.0, 0)
        );
        assert!((2e-5..5e-5).contains(&optimizer.lr), "{optimizer:?}");
        for (scale, set, factor) in [
            (1.0, "name=small", 0.1),
            (10.0, "training.batch_sequences=32", 2.0),
            (10.0, "training.max_inner_steps=60", 0.5),
            (1.0, "training.lora.rank=8", 2.5),
        ] {
            let rate = plan(scale, 0.01, &[set]).training.optimizer.lr;
            assert!((rate / optimizer.lr / factor - 1.0).abs() < 0.1, "{set}: {rate}");
        }
    }

    #[test]
    fn random_weights_get_the_settings_of_a_new_model() {
        assert_eq!(plan(1.0, 0.0, &[]).training, parse("", &[]).unwrap().training);
    }

    #[test]
    fn named_values_stay_and_a_run_with_the_released_defaults_goes_on() {
        let released = [
            "training.optimizer={ kind = 'muon', lr = 0.003, weight_decay = 0.03 }",
            "training.schedule.warmup_tokens=61440",
        ];
        let (stored, new) = (plan(1.0, 0.01, &released), parse("", &[]).unwrap().training);
        assert_eq!(
            (&stored.training.optimizer, &stored.training.schedule),
            (&new.optimizer, &new.schedule)
        );
        let stored = stored.draft().unwrap();
        plan(1.0, 0.01, &[]).must_fit(&stored).unwrap();
        assert!(
            plan(1.0, 0.01, &["training.optimizer.lr=1e-4"])
                .must_fit(&stored)
                .is_err()
        );
    }
}
