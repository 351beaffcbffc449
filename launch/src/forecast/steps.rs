//! The steps that each card takes in a round, and the time for which the others wait for it.

use coordinatorless::config::RunConfig;
use serde::Serialize;

use super::expected::Machine;

/// The setting that ends a member's training in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    TrainSecs,
    MaxInnerSteps,
    RoundBatches,
    MemberBatches,
}

/// One card's work in a round.
#[derive(Clone, Debug, Serialize)]
pub struct CardSteps {
    pub card: String,
    pub steps: u64,
    pub step_secs: f64,
    pub limited_by: Limit,
}

/// The work of all cards, from fast to slow.
#[derive(Clone, Debug, Serialize)]
pub struct Steps(Vec<CardSteps>);

impl Steps {
    /// Shares a round of `batches` by speed. A member finishes the step that it has begun, but begins none that would end
    /// later than halfway between `train_secs` and `collect_secs`.
    pub(super) fn of(config: &RunConfig, batches: u64, members: usize, machine: &Machine) -> Self {
        let (timing, added) = (&config.timing, config.to_typed().scale.member_batches);
        let tokens = u64::from(config.data.batch_sequences) * u64::from(config.data.seq_len);
        let source = match batches > config.membership.round_batches {
            true => Limit::MemberBatches,
            false => Limit::RoundBatches,
        };
        let cards = machine.cards().map(|(card, pace)| {
            let (step_secs, latest) = (pace.step_secs(tokens), timing.train_secs.midpoint(timing.collect_secs));
            let speed = machine.pace.token_secs / pace.token_secs / machine.mean_speed();
            let share = (speed * batches as f64 / members as f64).round() as u64;
            let limits = [
                (
                    (timing.train_secs / step_secs).ceil().min(latest / step_secs) as u64,
                    Limit::TrainSecs,
                ),
                (config.membership.max_quota, Limit::MaxInnerSteps),
                (share.max(added), source),
            ];
            let (steps, limited_by) = limits.into_iter().min_by_key(|(steps, _)| *steps).unwrap_or(limits[0]);
            CardSteps {
                card: card.spelled(),
                steps: steps.max(1),
                step_secs,
                limited_by,
            }
        });
        Self(cards.collect())
    }

    pub(super) fn all(&self) -> &[CardSteps] {
        &self.0
    }

    pub fn fastest(&self) -> &CardSteps {
        &self.0[0]
    }

    pub fn slowest(&self) -> &CardSteps {
        &self.0[self.0.len() - 1]
    }

    /// Lists the steps of each card.
    pub(super) fn each(&self) -> impl Iterator<Item = f64> {
        self.0.iter().map(|card| card.steps as f64)
    }

    pub(super) fn mean(&self) -> f64 {
        self.each().sum::<f64>() / self.0.len() as f64
    }

    /// Returns the mean time of training. Each card counts by its speed.
    pub(super) fn mean_secs(&self) -> f64 {
        self.mean() * self.0.len() as f64 / self.0.iter().map(|card| 1.0 / card.step_secs).sum::<f64>()
    }

    pub(super) fn longest_secs(&self) -> f64 {
        self.0
            .iter()
            .map(|card| card.steps as f64 * card.step_secs)
            .fold(0.0, f64::max)
    }

    /// Returns the rounds that an audit keeps its auditor from delivering anything, on average. A slow card needs several
    /// rounds to replay a fast one. Auditors are drawn by their work.
    pub(super) fn rounds_missed_by_audit(&self, round_secs: f64) -> f64 {
        let missed = |auditor: &CardSteps| {
            let replays = self
                .0
                .iter()
                .map(|member| (member.steps as f64 * auditor.step_secs / round_secs).floor());
            auditor.steps as f64 * replays.sum::<f64>()
        };
        self.0.iter().map(missed).sum::<f64>() / (self.mean() * self.0.len().pow(2) as f64)
    }
}
