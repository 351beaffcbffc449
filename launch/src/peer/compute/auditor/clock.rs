//! Stops a replay whose verdict would come too late, or is no longer awaited.

use coordinatorless::chain::audits::{AuditTask, trace_request_deadline};
use coordinatorless::config::RunConfig;
use coordinatorless::node::NodeStatus;
use coordinatorless::notice::Notice;

/// An audit may keep a peer from training for this many rounds. A hard case needs six replays.
const MOST_ROUNDS: u64 = 6;
/// A run whose `verdict_rounds` exceed [`MOST_ROUNDS`] by more than this allows as many rounds more.
const SPARE_ROUNDS: u64 = 4;
/// Every audit may take so many seconds, since a busy machine makes short times meaningless.
const LEAST_SECS: f64 = 10.0;

/// A replay knows its pace when it begins this step.
pub const PACED_STEP: u32 = 2;

/// The time that an audit has.
#[derive(Clone, Copy)]
pub struct Allowed {
    /// The records that may still contain the verdict.
    records: u64,
    /// The records until which a match can still confirm the member, because the member still gives its trace.
    confirming_records: u64,
    /// The rounds that the whole audit may take.
    rounds: u64,
    round_secs: f64,
}

impl Allowed {
    /// `config` has the settings of the audited round.
    pub fn of(node: &NodeStatus, config: &RunConfig, task: &AuditTask) -> Self {
        let last = match node.last {
            Some(Notice::Advanced { span, .. }) => span as f64 / 1e6,
            _ => 0.0,
        };
        let rounds = config.verification.verdict_rounds.saturating_sub(SPARE_ROUNDS);
        let deadline = trace_request_deadline(&config.verification, task.work.round);
        Self {
            records: node.chain.audits.records_left(node.chain.view(config), task),
            confirming_records: match task.draw {
                0 => deadline.0.saturating_sub(node.chain.agreed.round.0),
                _ => u64::MAX,
            },
            rounds: rounds.max(MOST_ROUNDS),
            round_secs: last.max(config.timing.train_secs),
        }
    }

    pub fn is_over(&self) -> bool {
        self.records == 0
    }

    /// Whether a first replay would end too late to confirm the member, and leave no time for the probe that an accusation needs.
    pub fn is_futile(&self, spent: f64, needed: f64) -> bool {
        let probe = spent + needed;
        needed > self.confirming_records as f64 * self.round_secs && !self.has_time(spent, needed + probe)
    }

    /// Whether an audit that has `spent` so many seconds can do work that is `needed` for so many more.
    pub fn has_time(&self, spent: f64, needed: f64) -> bool {
        let secs = |rounds: u64| LEAST_SECS.max(rounds as f64 * self.round_secs);
        !self.is_over() && needed <= secs(self.records) && spent + needed <= secs(self.rounds)
    }
}

/// Estimates how long the replay in progress still takes.
#[derive(Default)]
pub struct Clock {
    /// The time at which the second step began. The first one also loads text and kernels.
    warm_at: f64,
    /// The seconds of a step. A further replay begins with the pace of the last one.
    pace: f64,
}

impl Clock {
    /// Returns the seconds that the steps from `step` up to `steps` will take, or 0 if that is not known yet.
    pub fn needed(&mut self, now: f64, step: u32, steps: u64) -> f64 {
        match step {
            0 | 1 => self.warm_at = now,
            _ => self.pace = (now - self.warm_at) / f64::from(step - 1),
        }
        self.pace * steps.saturating_sub(step.into()) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rounds for which `replays` of a round of 64 steps block an auditor that is so many times `slower`.
    fn blocked(slower: f64, replays: u32, records: u64) -> f64 {
        let (mut clock, mut now) = (Clock::default(), 0.0);
        for step in (0..replays).flat_map(|_| 0..64) {
            let records = records.saturating_sub((now / 640.0) as u64);
            let allowed = Allowed {
                records,
                confirming_records: records,
                rounds: MOST_ROUNDS,
                round_secs: 640.0,
            };
            if !allowed.has_time(now, clock.needed(now, step, 64)) {
                break;
            }
            now += 10.0 * slower;
        }
        now / 640.0
    }

    #[test]
    fn no_audit_blocks_a_slow_peer_for_over_six_rounds() {
        assert_eq!(
            [blocked(1.0, 6, 10), blocked(5.0, 1, 10), blocked(1.0, 1, 0)],
            [6.0, 5.0, 0.0]
        );
        assert!(blocked(8.0, 1, 10) < 0.3 && blocked(5.0, 1, 3) < 0.2);
        for slower in 1..=192 {
            assert!(blocked(slower.into(), 6, 10) <= 6.0, "{slower}");
        }
    }

    #[test]
    fn a_replay_that_can_neither_confirm_nor_convict_is_futile() {
        let is_futile = |confirming_records, rounds: f64| {
            let allowed = Allowed {
                records: 16,
                confirming_records,
                rounds: 12,
                round_secs: 600.0,
            };
            allowed.is_futile(0.0, 600.0 * rounds)
        };
        assert_eq!(
            [5.7, 8.0, 8.5, 12.0].map(|rounds| is_futile(8, rounds)),
            [false, false, true, true]
        );
        // A fast auditor that begins late can still convict, and a dispute needs no trace.
        assert!(!is_futile(0, 2.0) && !is_futile(u64::MAX, 10.0));
    }
}
