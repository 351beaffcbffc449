//! Compares new models of different sizes by a published scaling law (arXiv 2404.10102).
//!
//! The law was fitted neither to Muon nor to Murmur's presets. So it only ranks models, and no command prints its loss.

use trainer::config::{Family, ModelConfig};

use crate::run_file::{LARGE_MODEL, RunPlan};

/// The loss is the floor, plus a factor over a power of the parameters, plus a factor over a power of the tokens.
const FLOOR: f64 = 1.8172;
const OF_SIZE: (f64, f64) = (482.01, 0.3478);
const OF_TOKENS: (f64, f64) = (2085.43, 0.3658);
/// Models whose parameters differ by less than this share have the same size.
const SAME_SIZE: f64 = 0.05;
/// These presets have about the size of another one that learns more.
const OUTDONE: [&str; 2] = ["demo", "gpt2"];

/// Returns the loss after so many tokens on one computer.
pub fn loss(params: usize, tokens: f64) -> f64 {
    FLOOR + OF_SIZE.0 / (params as f64).powf(OF_SIZE.1) + OF_TOKENS.0 / tokens.powf(OF_TOKENS.1)
}

/// Returns the tokens with which one computer reaches a loss. They are infinite if the model is too small for it.
pub fn tokens_for(params: usize, wanted: f64) -> f64 {
    let rest = (wanted - loss(params, f64::INFINITY)).max(0.0);
    (OF_TOKENS.0 / rest).powf(1.0 / OF_TOKENS.1)
}

/// Returns whether the run trains a built-in model from random weights, so that a preset could take its place.
pub fn is_new(plan: &RunPlan) -> bool {
    plan.from.is_none() && plan.graph().is_none() && plan.tokens_to_come() == plan.planned_tokens()
}

/// Returns whether the law holds for the run.
pub fn is_ranked(plan: &RunPlan) -> bool {
    is_new(plan) && plan.param_count() >= LARGE_MODEL
}

pub fn is_same_size(params: usize, other: usize) -> bool {
    (params as f64 / other as f64 - 1.0).abs() < SAME_SIZE
}

/// A preset that Murmur may propose.
#[derive(Clone)]
pub struct Preset {
    pub name: &'static str,
    shape: ModelConfig,
}

impl Preset {
    /// Lists the presets that the law ranks, the smallest first.
    pub fn ranked() -> impl Iterator<Item = Self> {
        Self::all().filter(|preset| preset.shape.param_count() >= LARGE_MODEL)
    }

    /// Lists the other presets, the smallest first.
    pub fn small() -> impl Iterator<Item = Self> {
        Self::all().filter(|preset| preset.shape.param_count() < LARGE_MODEL)
    }

    fn all() -> impl Iterator<Item = Self> {
        let names = ModelConfig::presets().map(|(name, _)| name);
        names
            .filter(|name| !OUTDONE.contains(name))
            .filter_map(|name| ModelConfig::preset(name).map(|shape| Self { name, shape }))
    }

    /// Returns the model that `murmur init` makes of this preset.
    pub fn model(&self, vocab_size: usize) -> ModelConfig {
        with_qk_norm(&self.shape, vocab_size)
    }
}

/// Returns a preset's sizes with this vocabulary, and with QK-norm if its family allows that.
pub fn with_qk_norm(preset: &ModelConfig, vocab_size: usize) -> ModelConfig {
    ModelConfig {
        family: if preset.family.has_rope() {
            Family::Qwen3
        } else {
            preset.family
        },
        vocab_size,
        ..preset.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_law_prefers_about_20_tokens_for_each_parameter() {
        let with_equal_work = |params: f64| loss(params as usize, 20e18 / params);
        let usual = with_equal_work(1e9);
        assert!(usual < with_equal_work(0.5e9) && usual < with_equal_work(2e9));
        assert!((tokens_for(1_000_000_000, usual) / 20e9 - 1.0).abs() < 1e-9);
        assert_eq!(tokens_for(50_000_000, usual), f64::INFINITY);
    }
}
