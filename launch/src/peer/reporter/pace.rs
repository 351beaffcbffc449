//! Judges whether the run still advances, for the peer's health. A round may take long on a slow line, so the run has
//! stalled only if no data move either.

use std::time::Instant;

use coordinatorless::config::TimingConfig;
use coordinatorless::node::NodeStatus;
use coordinatorless::types::{Hash, Round};
use observer::health::Cause;
use observer::output::time;

use super::conditions::{Condition, Kind};

/// Members wait for a slow exchange for up to this many planned rounds.
const SLOW_ROUNDS: f64 = 8.0;
/// Seconds that are added to every limit. Data that moved within this time count as still moving.
const GRACE_SECS: f64 = 30.0;

/// A peer's view of the run at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Signs {
    /// Round and root of this peer's model, unless it is being loaded.
    pub model: Option<(Round, Hash)>,
    /// Bytes of updates and models that this peer has sent and received.
    pub traffic: (u64, u64),
    /// The share of the votes that answers.
    pub votes: f64,
}

impl Signs {
    pub fn of(node: &NodeStatus, traffic: (u64, u64)) -> Self {
        let all: u64 = node.weights.iter().map(|(_, weight)| weight).sum();
        let alive = node.weights.iter().filter(|(id, _)| node.alive.contains(id));
        Self {
            model: node.model,
            traffic,
            votes: alive.map(|(_, weight)| weight).sum::<u64>() as f64 / all.max(1) as f64,
        }
    }
}

pub struct Pace {
    /// Seconds after which a round without trouble has ended.
    planned_secs: f64,
    /// Seconds that the last round took.
    last_secs: f64,
    model: Option<(Round, Hash)>,
    traffic: (u64, u64),
    /// When the model last changed, when data last moved, and when enough votes for a decision last answered.
    advanced_at: Instant,
    moved_at: Instant,
    quorum_at: Instant,
}

fn planned_secs(timing: &TimingConfig) -> f64 {
    timing.collect_secs + timing.fetch_secs + timing.view_timeout_secs
}

impl Pace {
    /// Takes new deadlines.
    pub fn plan(&mut self, timing: &TimingConfig) {
        self.planned_secs = planned_secs(timing);
    }

    pub fn new(timing: &TimingConfig, now: Instant) -> Self {
        Self {
            planned_secs: planned_secs(timing),
            last_secs: 0.0,
            model: None,
            traffic: (0, 0),
            advanced_at: now,
            moved_at: now,
            quorum_at: now,
        }
    }

    pub fn observe(&mut self, signs: Signs, now: Instant) {
        if std::mem::replace(&mut self.model, signs.model) != signs.model {
            self.last_secs = (now - std::mem::replace(&mut self.advanced_at, now)).as_secs_f64();
        }
        if std::mem::replace(&mut self.traffic, signs.traffic) != signs.traffic {
            self.moved_at = now;
        }
        if 3.0 * signs.votes > 2.0 {
            self.quorum_at = now;
        }
    }

    /// Returns when data last moved. Heartbeats may be late on a full line, but data show that the line works.
    pub fn moved_at(&self) -> Instant {
        self.moved_at
    }

    /// Returns whether the members that answer have had too few votes for a decision for a while.
    pub fn lacks_votes(&self, now: Instant) -> bool {
        (now - self.quorum_at).as_secs_f64() >= GRACE_SECS
    }

    /// Returns a condition if the round takes long, or if the run has stalled.
    pub fn judge(&self, signs: Signs, now: Instant) -> Option<Condition> {
        let since = |at: Instant| (now - at).as_secs_f64();
        let (waited, still) = (since(self.advanced_at), since(self.moved_at.max(self.advanced_at)));
        if waited < self.planned_secs + GRACE_SECS {
            return None;
        }
        let cause = if still < GRACE_SECS {
            return Some(Kind::SlowRound.harmless("This takes long, but data still move."));
        } else if self.lacks_votes(now) {
            format!(
                "Members with only {:.0}% of the votes answer, and a round needs more than two thirds. Keep this peer running, and ask the others to start theirs.",
                100.0 * signs.votes
            )
        } else if self.model.is_none() {
            return Some(
                Kind::BuildsModel.with(Cause::Starting, "Starting: this peer builds the run's current model."),
            );
        } else if still >= (SLOW_ROUNDS * self.planned_secs).max(2.0 * self.last_secs) + GRACE_SECS {
            "Enough members answer, but no data move. Look for warnings in the log, or start this peer again."
                .to_owned()
        } else {
            return None;
        };
        let text = format!("The run has stalled: no round has ended for {}. {cause}", time(waited));
        Some(Kind::Stalled.with(Cause::Stalled, text))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use observer::health::Diagnosis;

    use super::super::conditions::Conditions;
    use super::*;

    /// Judges a healthy peer of a run with rounds of 93 seconds, which sees these signs in each second.
    fn after(secs: u64, signs_at: impl Fn(u64) -> Signs) -> Diagnosis {
        let began = Instant::now();
        let at = |second| began + Duration::from_secs(second);
        let mut pace = Pace::new(&TimingConfig::default(), began);
        (0..=secs).for_each(|second| pace.observe(signs_at(second), at(second)));
        let found = pace.judge(signs_at(secs), at(secs));
        Conditions::from_iter(found.into_iter().chain([Kind::Healthy.harmless("Healthy.")])).diagnosis()
    }

    fn signs(round: u64, traffic: (u64, u64), votes: f64) -> Signs {
        let model = Some((Round(round), Hash::default()));
        Signs { model, traffic, votes }
    }

    #[test]
    fn a_run_without_rounds_has_stalled_and_missing_votes_are_named() {
        let halted = after(130, |_| signs(1, (0, 0), 2.0 / 3.0));
        assert_eq!(halted.cause, Cause::Stalled);
        assert!(
            halted.text.contains("for 2.2 minutes") && halted.text.contains("67%"),
            "{halted:?}"
        );
        let stuck = |_| signs(1, (0, 0), 1.0);
        assert_eq!(after(700, stuck).cause, Cause::Healthy, "others may still exchange");
        assert!(after(800, stuck).text.starts_with("The run has stalled"));
        assert_eq!(after(9000, |second| signs(second / 90, (0, 0), 1.0)).text, "Healthy.");
    }

    #[test]
    fn a_long_exchange_is_no_stall_even_if_heartbeats_are_lost() {
        for (up, down) in [(1, 0), (0, 1)] {
            let health = after(9000, |second| signs(1, (up * second, down * second), 0.25));
            assert_eq!(health.cause, Cause::Healthy);
            assert!(health.text.contains("data still move"), "{health:?}");
        }
    }

    #[test]
    fn a_peer_without_a_model_is_starting() {
        let loading = |_| Signs {
            model: None,
            ..signs(0, (0, 0), 1.0)
        };
        assert_eq!(after(9000, loading).cause, Cause::Starting);
    }
}
