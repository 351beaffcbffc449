//! The settings of a recipe with validators.

use observer::output::{count, time};

use super::Recipe;
use crate::forecast::opened_bytes;
use crate::forecast::rounds::GOOD_SHARE;
use crate::run_file::{LONG_VERDICT_ROUNDS, choose, vesting_with_validators};

impl Recipe {
    pub fn limit_members(&mut self, most: usize) {
        let why = "The validators can audit and carry so many; further applicants wait in a queue.";
        self.plan.choices.add("max_members", &most, why);
    }

    /// Chooses the budget and the escrow of the validators' audits, once the time for a verdict is known.
    pub(super) fn choose_for_validators(&mut self) {
        let (plan, expected) = (&mut self.plan, &self.wish.expected);
        let Some(validators) = expected.validators else { return };
        // `must_work` explains settings that are not valid.
        let opened = opened_bytes(plan, expected.members, validators).unwrap_or(0.0);
        let opening_secs = expected.line.upload_secs(opened);
        if opening_secs > self.rounds.train_secs {
            let secs = (opening_secs / GOOD_SHARE).ceil();
            choose! { plan: timing.collect_secs = secs, "Covers the time in which a member opens its round to the validators."; }
        }
        let round_secs = self.rounds.round_secs() + (opening_secs - self.rounds.busy_secs).max(0.0);
        // The run file may leave the time for a verdict to Murmur, which never takes more than the long one.
        let verdict_rounds = plan.shared.verification.verdict_rounds.max(LONG_VERDICT_ROUNDS);
        let vesting = vesting_with_validators(round_secs, verdict_rounds);
        choose! { plan:
            rewards.vesting_rounds = vesting,
                format!("Points become final after {}, so that a member still has some to lose after its night.", time(vesting as f64 * round_secs));
        }
        let steps = self.rounds.work.steps;
        let why = format!(
            "Each validator replays up to half of a round's {}; members get no more than that covers.",
            count(steps, "step")
        );
        plan.choices.add("audit_steps", &steps.div_ceil(2), why);
    }
}
