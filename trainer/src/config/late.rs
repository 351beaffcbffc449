//! The outer learning rate and `beta` change from round to round, until they reach their late values.
//!
//! A member's accumulator holds what it has learned but not sent yet, and fades by the factor `beta` each round. A low
//! `beta` loses much of the member's work. A high one delivers the work late, when the model has already moved on. At
//! first the model changes fast, so lateness costs most. Later it changes slowly, and the loss of work costs most. So
//! `beta` rises during a run. More of the work then arrives, and the outer learning rate falls to make up for that.

use serde::{Deserialize, Serialize};

use super::setting::settings;
use super::{OUTER_RATES, TrainingConfig};

settings! {
    /// The values that `outer_lr` and `compression.beta` reach late in a run. They start from those two settings in round 1.
    #[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
    pub struct LateConfig in "training.late" {
        /// The first round with these values.
        pub round: u64 = 240, within 2.., amended Followed;
        /// The late outer learning rate.
        pub outer_lr: f64 = 2.1, within OUTER_RATES, amended Followed;
        /// The late factor on the accumulator.
        pub beta: f64 = 0.95, within 0.0..1.0, amended Followed;
    }
}

impl TrainingConfig {
    /// Returns the outer learning rate and `beta` of a round, counted from 1.
    ///
    /// The accumulator's memory, `1 / (1 - beta)` rounds, changes by the same amount in each round until `late.round`.
    /// When `beta` is halfway to its late value, so is the rate. All machines get the same bits, because IEEE 754
    /// defines the result of each operation.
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
}

#[cfg(test)]
mod tests {
    use super::*;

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
