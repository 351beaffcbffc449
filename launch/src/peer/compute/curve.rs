//! Spreads evaluations over a run whose end is known, so that even a short one shows a curve.

use std::time::Duration;

use super::evaluation::Budget;

/// A peer evaluates a model in each of so many equal parts of a run.
const PARTS: f64 = 8.0;

/// A *progress* is the share of the run that is done, from 0 to 1.
#[derive(Default)]
pub struct Curve {
    /// The progress at this peer's first round since its start.
    first: Option<f64>,
    /// The part of the run with this peer's last evaluation.
    measured: f64,
}

impl Curve {
    /// Returns whether the run has entered a further part, and a peer that has been `running` for so long can afford its point.
    pub fn is_due(&mut self, progress: f64, budget: &Budget, running: Duration) -> bool {
        let first = *self.first.get_or_insert(progress);
        // A rollback returns to an earlier part.
        self.measured = self.measured.min(part(progress));
        progress < 1.0
            && part(progress) > self.measured
            && budget.allows_point(running, (progress - first).max(0.0) / (1.0 - first).max(f64::EPSILON))
    }

    pub fn on_evaluated(&mut self, progress: f64) {
        self.measured = part(progress);
    }
}

fn part(progress: f64) -> f64 {
    (progress * PARTS).floor()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUNDS: u32 = 200;
    const ROUND: Duration = Duration::from_secs(2);

    /// Returns the rounds that a peer evaluates, if each evaluation takes so long.
    fn evaluated(time: Duration) -> Vec<u32> {
        let (budget, mut curve) = (Budget::default(), Curve::default());
        let mut rounds = Vec::new();
        for round in 0..=ROUNDS {
            let progress = f64::from(round) / f64::from(ROUNDS);
            if curve.is_due(progress, &budget, round * ROUND) || [0, 1, ROUNDS].contains(&round) {
                curve.on_evaluated(progress);
                budget.spend(time);
                rounds.push(round);
            }
        }
        rounds
    }

    #[test]
    fn a_short_run_gets_a_point_in_each_part() {
        assert_eq!(
            evaluated(Duration::from_millis(1500)),
            [0, 1, 25, 50, 75, 100, 125, 150, 175, 200]
        );
    }

    #[test]
    fn slow_evaluations_give_fewer_points_that_are_spread_and_take_a_twentieth() {
        let time = Duration::from_secs(3);
        let rounds = evaluated(time);
        assert!(time * rounds.len() as u32 <= ROUNDS * ROUND / 20, "{rounds:?}");
        assert!(rounds.windows(2).all(|pair| pair[1] - pair[0] < 70), "{rounds:?}");
    }
}
