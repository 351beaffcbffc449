//! The settings that suit a run, and those that change from round to round. `launch/lab/results/learning.md` has the
//! measurements.
//!
//! A member's accumulator holds what it has learned but not sent yet, and fades by the factor `beta` each round. A low
//! `beta` loses much of the member's work. A high one delivers the work late, when the model has already moved on. At
//! first the model changes fast, so lateness costs most. Later it changes slowly, and the loss of work costs most. So
//! `beta` rises during a run. More of the work then arrives, and the outer learning rate falls to make up for that.

use serde::{Deserialize, Serialize};

use super::{ConfigError, InnerState, ModelConfig, OptimizerConfig, OptimizerKind, TrainingConfig, require};

/// From this many rounds on, a run counts as long.
const LONG_RUN: u64 = 240;

/// The values that `outer_lr` and `compression.beta` reach late in a run. They start from those two settings in round 1.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LateConfig {
    /// The first round with these values. Bound: at least 2.
    pub round: u64,
    /// Bound: 0.0001 to 16.
    pub outer_lr: f64,
    /// Bound: 0 to below 1.
    pub beta: f64,
}

impl Default for LateConfig {
    fn default() -> Self {
        Self {
            round: LONG_RUN,
            outer_lr: 2.1,
            beta: 0.95,
        }
    }
}

impl LateConfig {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let fix = "leave it out for the default";
        require(self.round >= 2, "training.late.round", self.round, "at least 2", fix)?;
        let rate = (1e-4..=16.0).contains(&self.outer_lr);
        require(rate, "training.late.outer_lr", self.outer_lr, "0.0001 to 16", fix)?;
        let beta = (0.0..1.0).contains(&self.beta);
        require(beta, "training.late.beta", self.beta, "0 to below 1", fix)
    }
}

/// The course of the learning rate within a round, as shares of the round's rate.
///
/// A fresh optimizer has no momentum, so its first steps follow the noise of single batches. And the last gradients of a
/// round move the model in fewer steps than the others, because the momentum is then thrown away. Small first steps and
/// a large last one make up for both.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RampConfig {
    /// The share of the first step. Bound: above 0, at most 1.
    pub first: f64,
    /// Number of steps over which the share rises evenly to 1. Bound: at least 1.
    pub steps: u32,
    /// A further factor for the last step of a round. Bound: 1 to 16.
    pub last: f64,
}

impl Default for RampConfig {
    fn default() -> Self {
        Self {
            first: 0.4,
            steps: 14,
            last: 3.0,
        }
    }
}

impl RampConfig {
    /// Returns the share of the round's learning rate for a step, counted from 0.
    pub(crate) fn ratio(self, step: u32, is_last: bool) -> f64 {
        let left = f64::from(self.steps.saturating_sub(step)) / f64::from(self.steps);
        let share = 1.0 - (1.0 - self.first) * left;
        if is_last { share * self.last } else { share }
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        let Self { first, steps, last } = *self;
        let fix = "leave it out for the default";
        let is_share = first > 0.0 && first <= 1.0;
        require(
            is_share,
            "training.optimizer.ramp.first",
            first,
            "above 0, at most 1",
            fix,
        )?;
        require(steps >= 1, "training.optimizer.ramp.steps", steps, "at least 1", fix)?;
        require(
            (1.0..=16.0).contains(&last),
            "training.optimizer.ramp.last",
            last,
            "1 to 16",
            fix,
        )
    }
}

impl TrainingConfig {
    /// Returns the outer learning rate and `beta` of a round, counted from 1.
    ///
    /// The accumulator's memory, `1 / (1 - beta)` rounds, changes by the same amount in each round until `late.round`.
    /// The rate covers the same share of its way as `beta`. All machines get the same bits, because IEEE 754 defines
    /// the result of each operation.
    pub fn outer_lr_and_beta(&self, round: u64) -> (f64, f64) {
        let (outer_lr, beta) = (self.outer_lr, self.compression.beta);
        let Some(late) = self.late else {
            return (outer_lr, beta);
        };
        let round = round.max(1).min(late.round);
        let behind = round.saturating_sub(1) as f64 * (1.0 - beta);
        let ahead = (late.round - round) as f64 * (1.0 - late.beta);
        let share = behind / (behind + ahead);
        let between = |first: f64, last: f64| (1.0 - share) * first + share * last;
        (between(outer_lr, late.outer_lr), between(beta, late.beta))
    }

    /// Returns the optimizer with the settings that suit the sparse codec, if the optimizer starts afresh in each round.
    /// It has a ramp, and less weight decay than usual, because the outer step multiplies the decay.
    ///
    /// AdamW divides each gradient by its recent size, and a fresh optimizer knows only the gradients of this round. A
    /// token that does not occur in the round has a tiny gradient, which always makes the token less likely. With the
    /// usual eps, AdamW turns that gradient into full steps. So rare tokens drift away, and their drift uses up the bytes
    /// of a contribution. A token of average frequency has a gradient of about `1 / sqrt(tokens_per_step * vocab_size)`.
    /// With an eps of 3.5 times that, rare tokens move in proportion to their gradient. A higher rate makes up for the
    /// smaller steps.
    pub fn best_optimizer(&self, model: &ModelConfig) -> OptimizerConfig {
        let mut best = self.optimizer.clone();
        if self.compression.algorithm == "sparse" && best.state == InnerState::Reset && best.kind != OptimizerKind::Sgd
        {
            best.embedding_eps = Some((12.5 / (self.tokens_per_step() as f64 * model.vocab_size as f64)).sqrt());
            best.embedding_lr_ratio = Some(3.0);
            best.weight_decay = 0.03;
            best.ramp = Some(RampConfig::default());
        }
        best
    }

    /// Returns the first `outer_lr` and `beta` that suit the sparse codec in a run of so many rounds. Without `late`
    /// they never change, so a long run takes smaller steps and remembers longer from the start.
    pub fn best_outer_lr_and_beta(&self, rounds: u64) -> (f64, f64) {
        let compression = &self.compression;
        // The rates with rotation are for sending a sixteenth of the values. Fewer values carry less, and need more.
        let density = compression.k_of(rounds / 2) as f64 / compression.chunk as f64;
        let scaled = |rate: f64| (10.0 * rate * (16.0 * density).powf(-0.3)).round().clamp(10.0, 160.0) / 10.0;
        match (compression.rotate, self.late, rounds >= LONG_RUN) {
            (true, Some(_), _) => (scaled(4.6), 0.5),
            (true, None, false) => (scaled(4.0), 0.6),
            (true, None, true) => (scaled(2.0), 0.85),
            (false, Some(_), _) | (false, None, false) => (3.0, 0.9),
            (false, None, true) => (2.0, 0.95),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ramp_rises_to_one_and_ends_with_a_large_step() {
        let ramp = RampConfig {
            first: 0.25,
            steps: 2,
            last: 4.0,
        };
        assert_eq!(
            [0, 1, 2, u32::MAX].map(|step| ramp.ratio(step, false)),
            [0.25, 0.625, 1.0, 1.0]
        );
        assert_eq!([0, 9].map(|step| ramp.ratio(step, true)), [1.0, 4.0]);
    }

    #[test]
    fn the_memory_grows_evenly_and_the_rate_follows_beta() {
        let mut training = TrainingConfig::default();
        (training.outer_lr, training.compression.beta) = (7.0, 0.5);
        assert_eq!(training.outer_lr_and_beta(100), (7.0, 0.5));
        training.late = Some(LateConfig {
            round: 19,
            outer_lr: 2.5,
            beta: 0.95,
        });
        for round in 1..=19 {
            let (outer_lr, beta) = training.outer_lr_and_beta(round);
            assert!((1.0 / (1.0 - beta) - (round + 1) as f64).abs() < 1e-9, "{round}");
            assert!((outer_lr - (12.0 - 10.0 * beta)).abs() < 1e-9, "{round}");
        }
        assert_eq!(training.outer_lr_and_beta(0), (7.0, 0.5));
        assert_eq!(training.outer_lr_and_beta(u64::MAX), (2.5, 0.95));
    }
}
