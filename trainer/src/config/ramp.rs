//! The learning rate rises within each round, and the last step is larger still.
//!
//! Rounds learn more with this ramp (`launch/lab/results/learning.md`). Two reasons are likely, but not confirmed. A
//! fresh optimizer has no momentum, so its first steps follow the noise of single batches. And the last gradients count
//! less than the others, because the momentum is thrown away after them.

use serde::{Deserialize, Serialize};

use super::setting::{positive, settings};

settings! {
    /// The learning rates of a round's steps, as shares of the round's rate.
    #[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
    pub struct RampConfig in "training.optimizer.ramp" {
        /// The share of the first step.
        pub first: f64 = 0.4, within positive(1.0);
        /// Number of steps over which the share rises evenly to 1.
        pub steps: u32 = 14, within 1..;
        /// A further factor for the last step of a round.
        pub last: f64 = 3.0, within 1.0..=16.0;
    }
}

impl RampConfig {
    /// Returns the share of the round's learning rate for a step, counted from 0.
    pub fn ratio(self, step: u32, is_last: bool) -> f64 {
        let left = f64::from(self.steps.saturating_sub(step)) / f64::from(self.steps);
        let share = 1.0 - (1.0 - self.first) * left;
        if is_last { share * self.last } else { share }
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
}
