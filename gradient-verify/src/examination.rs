//! A whole audit: replays a member's round, weighs the difference against the round's noise, and gives the verdict.

use coordinatorless::chain::audits::AuditTask;
use coordinatorless::types::{Finding, Verdict};
use trainer::sketch::Jitter;

use crate::noise::{Gap, NoiseMemory, Outcome, Weighed, weigh};
use crate::omissions::Sketches;
use crate::replay::{AuditedRound, ReplayError, Replayed};
use crate::verdict::{Replay, about, explain, nanos, percent};

/// The auditor's settings and memory for one audit.
pub struct Examiner<'a, E> {
    /// The run's `verification.max_distance`.
    pub bound: f64,
    /// The number of sketches behind each accumulator; 0 in a run without sketches.
    pub sketched_steps: usize,
    /// Selects the jitter. It should be random, so that the voters in a dispute measure independently.
    pub seed: u64,
    pub memory: &'a mut NoiseMemory,
    /// Returns [`Audit::params`](crate::Audit::params) again. A replay frees them, since a large model has no room
    /// for a copy.
    pub params: &'a mut dyn FnMut() -> Result<Vec<f32>, E>,
}

/// The result of [`AuditedRound::examine`].
#[derive(Clone, Debug, PartialEq)]
pub struct Examination {
    /// The first replay.
    pub replay: Replay,
    /// The gap between the member's round and that replay.
    pub gap: Gap,
    pub weighed: Weighed,
}

impl AuditedRound<'_> {
    /// Audits this round.
    ///
    /// # Errors
    /// A [`ReplayError`], or an error of [`Examiner::params`].
    pub fn examine<E: From<ReplayError>>(self, examiner: Examiner<'_, E>) -> Result<Examination, E> {
        let (round, is_dispute) = (self.audit.order.work.round.0, self.audit.order.draw > 0);
        let mut replayed = Replayed::of(self, examiner.sketched_steps)?;
        let (gap, steps) = (replayed.gap.clone(), replayed.replay.steps);
        let mut weighed = if replayed.replay.selection_ok {
            // The accuser has measured this very round. The noise of another must not refute it.
            let known = examiner.memory.recall(round, steps).filter(|_| !is_dispute);
            weigh(&gap, examiner.bound, known.as_ref(), &mut |number| {
                let seed = examiner.seed;
                Ok::<_, E>(replayed.probe((examiner.params)()?, Jitter { seed, number })?)
            })?
        } else {
            Weighed::plainly(Outcome::Mismatch)
        };
        if weighed.needs_parts(&gap, is_dispute) {
            let parts = replayed.in_parts((examiner.params)()?)?;
            let (member, probes) = (&replayed.claimed, &replayed.probed);
            weighed.settle(&Sketches { member, probes }, &parts);
        }
        examiner.memory.keep(round, steps, &weighed);
        Ok(Examination {
            replay: replayed.replay,
            gap,
            weighed,
        })
    }
}

impl Examination {
    /// Returns the verdict, or `None` if the round is too noisy for one.
    #[must_use]
    pub fn verdict(&self, order: &AuditTask) -> Option<Verdict> {
        let finding = match self.weighed.outcome {
            Outcome::Match => Finding::Match,
            Outcome::TooNoisy if order.draw > 0 => Finding::Match,
            Outcome::TooNoisy => return None,
            Outcome::Unclear => Finding::Unclear,
            Outcome::Mismatch => Finding::Mismatch,
        };
        Some(about(order, finding, nanos(self.replay.distance)))
    }

    /// Returns the steps, counted from 0, whose sketches differ by more than rounding explains.
    #[must_use]
    pub fn false_steps(&self) -> Vec<usize> {
        match (self.weighed.outcome, &self.weighed.missing) {
            (Outcome::Mismatch, Some(missing)) => (0..missing.len()).filter(|at| missing[*at] > 0.0).collect(),
            (Outcome::Mismatch, None) => self.gap.false_steps(&self.weighed.noise.clone().unwrap_or_default()),
            _ => Vec::new(),
        }
    }

    /// Returns the outcome as one sentence: the member, its claim, the replay's result, and the conclusion.
    #[must_use]
    pub fn explain(&self, order: &AuditTask, bound: f64) -> String {
        let (replay, false_steps) = (&self.replay, self.false_steps());
        let is_plain = self.weighed.noise.is_none() && self.weighed.missing.is_none();
        if self.weighed.outcome == Outcome::Unclear && is_plain {
            return format!(
                "peer {} sent the right result for round {}, but its steps have other gradients than the replay's, so the audit is unclear",
                order.contribution.member.short(),
                order.work.round,
            );
        }
        if !replay.selection_ok || (is_plain && false_steps.is_empty()) {
            return explain(order, replay, bound);
        }
        let noise = self.weighed.noise.as_ref();
        let noise = noise.map(|noise| format!(" (rounding alone moves it by {})", percent(noise.whole)));
        let steps = false_steps.first().map(|first| {
            let (count, first) = (false_steps.len(), first + 1);
            format!(", and other gradients in {count} of the steps, first in step {first}")
        });
        let follows = match self.weighed.outcome {
            Outcome::Match => "it did the work it claimed",
            Outcome::TooNoisy => "rounding moves this round too far to judge it, so nobody is accused or confirmed",
            Outcome::Unclear => "that is too far for a match and too near for a mismatch, so the audit is unclear",
            Outcome::Mismatch => "it did not do the work it claimed",
        };
        format!(
            "peer {} claimed {} step{} in round {}; replaying them gives a pseudo-gradient that differs by {}{}{}: {follows}",
            order.contribution.member.short(),
            replay.steps,
            if replay.steps == 1 { "" } else { "s" },
            order.work.round,
            percent(replay.distance),
            noise.unwrap_or_default(),
            steps.unwrap_or_default(),
        )
    }
}
