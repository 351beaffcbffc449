//! How far honest machines differ, by precision, by the length of a round and by the size of the model.

use coordinatorless::types::{Finding, Trace, Verdict};
use trainer::config::{Precision, TrainingConfig};

/// Above this many parameters, honest traces in fp32 differ by more than a thousandth after a few steps.
const SMALL_MODEL: usize = 2_000_000;

/// Returns `verification.max_distance` and `trace_bound` for rounds of up to `steps` steps, from the measurements in
/// `launch/lab/results/audits.md`.
///
/// The first holds honest rounds of 15 steps; beyond it, an auditor measures the round's noise. The second must hold
/// most rounds of the run's length, because a record takes only traces within it as proof of an audit.
pub(crate) fn audit_bounds(training: &TrainingConfig, params: usize, steps: f64) -> (f64, f64) {
    let ramp = if training.optimizer.ramp.is_some() { 2.0 } else { 1.0 };
    let (bound, by_length) = match training.precision {
        Precision::Fp32 if params > SMALL_MODEL => (0.01, [0.03, 0.1, 0.15]),
        Precision::Fp32 => (0.01, [1e-3, 1e-3, 0.15]),
        Precision::Tf32 => (0.02 * ramp, [0.04, 0.15, 0.8]),
        Precision::Bf16 => (0.12 * ramp, [0.3, 0.8, 0.8]),
    };
    (bound, by_length[usize::from(steps > 15.0) + usize::from(steps > 60.0)])
}

/// Finds the step in which a member's trace leaves an auditor's.
///
/// The run's `trace_bound` holds for its longest rounds, and would call the early steps of false work equal. So each
/// step has the bound of a round that ends with it.
#[derive(Clone, Copy)]
pub struct StepBounds<'a> {
    pub training: &'a TrainingConfig,
    /// The model's number of parameters.
    pub params: usize,
    pub trace_bound: f64,
}

impl StepBounds<'_> {
    /// Returns the first step that differs, counted from 0, or `None` if the traces agree. For work that `matches` its
    /// replay, they agree if the run accepts them.
    #[must_use]
    pub fn first_difference(&self, replayed: &Trace, claimed: &Trace, matches: bool) -> Option<usize> {
        if matches {
            replayed.first_difference_by(claimed, |_| self.trace_bound)?;
        }
        let bound = |step: usize| {
            audit_bounds(self.training, self.params, step as f64 + 1.0)
                .1
                .min(self.trace_bound)
        };
        replayed.first_difference_by(claimed, bound)
    }

    /// Returns the first step in which the two traces of a verdict differ.
    #[must_use]
    pub fn of_verdict(&self, verdict: &Verdict) -> Option<usize> {
        let proof = verdict.replay_proof.as_ref()?;
        self.first_difference(&proof.trace, &proof.member_trace, verdict.finding == Finding::Match)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_traces_of_a_large_model_may_differ_as_much_as_honest_ones_do() {
        let training = TrainingConfig::default();
        let trace = |norm: f64| Trace::of([(2.0, norm); 4]);
        let difference = |params: usize, norm: f64| {
            let (_, trace_bound) = audit_bounds(&training, params, 4.0);
            trace(1.0).first_difference_by(&trace(norm), |_| trace_bound)
        };
        assert_eq!(difference(16_000_000, 1.0057), None);
        assert_eq!(difference(16_000_000, 1.1), Some(0));
        assert_eq!(difference(900_000, 1.0057), Some(0));
    }

    #[test]
    fn a_low_loss_has_as_much_room_for_rounding_as_that_of_a_pretraining_run() {
        let training = TrainingConfig {
            precision: Precision::Bf16,
            ..TrainingConfig::default()
        };
        let (_, trace_bound) = audit_bounds(&training, 900_000, 4.0);
        let agree = |replayed: f32, claimed: f32| {
            let [replayed, claimed] = [replayed, claimed].map(|loss| Trace::of([(loss, 1.0); 4]));
            replayed.first_difference_by(&claimed, |_| trace_bound).is_none()
        };
        for loss in [0.0, 0.01, 0.3, 2.9] {
            assert!(agree(loss, loss + 0.004), "{loss}");
            assert!(!agree(loss, loss + 0.02), "{loss}");
        }
        assert!(agree(10.0, 10.02) && !agree(10.0, 10.04));
    }

    #[test]
    fn the_bound_of_long_rounds_does_not_hide_an_early_difference() {
        let training = TrainingConfig::default();
        let bounds = StepBounds {
            training: &training,
            params: 900_000,
            trace_bound: audit_bounds(&training, 900_000, 1000.0).1,
        };
        let trace = |norms: [f64; 6]| Trace::of(norms.map(|norm| (2.0, norm)));
        let replayed = trace([1.0; 6]);
        // Other batches can give nearly the same loss and norm, in some steps or in all.
        for other in [[1.0, 1.02, 0.97, 1.3, 1.4, 1.3], [1.0, 1.02, 0.97, 1.05, 1.1, 0.9]] {
            assert_eq!(bounds.first_difference(&replayed, &trace(other), false), Some(1));
        }
        let rounded = trace([1.0, 1.002, 1.004, 1.003, 1.0, 1.0]);
        assert_eq!(bounds.first_difference(&replayed, &rounded, true), None);
        assert_eq!(bounds.first_difference(&replayed, &replayed, false), None);
    }
}
