//! Notices that the run goes on without this peer's work, because its model lags behind the records.
//!
//! The node reports a missed round only once it has applied that round, so a peer on a slow line hears of few. The records
//! are small, and arrive in time.

use coordinatorless::node::NodeStatus;
use coordinatorless::types::PeerId;
use observer::health::Cause;
use observer::output::count;

use super::conditions::{Condition, Kind};

/// Rounds without counted work after which the lag is a problem.
const MISSED_ROUNDS: u64 = 3;
/// A peer whose work has not counted since its start is catching up, until it has seen the run advance so many times.
const STARTING_ADVANCES: u64 = 20;

/// A peer's view of its own work at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The round of the last record.
    decided: u64,
    /// The last round that has counted this peer's work.
    counted: u64,
    lags: bool,
}

impl Position {
    pub fn of(node: &NodeStatus, me: &PeerId) -> Self {
        let decided = node.chain.agreed.round;
        let work = node.chain.member(me).and_then(|member| member.work.last());
        Self {
            decided: decided.0,
            counted: work.map_or(0, |(round, _)| round.0),
            lags: node.model.is_none_or(|(round, _)| round < decided),
        }
    }
}

#[derive(Default)]
pub struct Lag {
    /// Whether a round has counted this peer's work since its start.
    has_worked: bool,
    streak: Option<Streak>,
}

/// The rounds since this peer's work last counted, or since work is expected of it.
struct Streak {
    after: u64,
    decided: u64,
    advances: u64,
    /// The observations with a lag, less those without one. Every model lags for a moment after each record.
    lagging: i64,
}

impl Lag {
    /// Notes that no work is expected of this peer at present.
    pub fn excuse(&mut self) {
        self.streak = None;
    }

    /// Takes an observation, and returns a condition if a lag keeps this peer's work from counting.
    pub fn judge(&mut self, now: Position) -> Option<Condition> {
        if self.streak.take_if(|streak| now.counted > streak.after).is_some() {
            self.has_worked = true;
        }
        // A switch to another branch may lead to an earlier round.
        self.streak.take_if(|streak| now.decided < streak.decided);
        let streak = self.streak.get_or_insert(Streak {
            after: now.decided,
            decided: now.decided,
            advances: 0,
            lagging: 0,
        });
        streak.advances += u64::from(now.decided > streak.decided);
        streak.decided = now.decided;
        streak.lagging += if now.lags { 1 } else { -1 };
        let missed = now.decided - streak.after;
        let has_waited = self.has_worked || streak.advances >= STARTING_ADVANCES;
        (has_waited && missed >= MISSED_ROUNDS && streak.lagging > 0).then(|| {
            let text = format!(
                "Your work did not count in the last {}: this peer gets and applies the others' updates too late to train. If that lasts, this network's download is too slow for this run, --max-download is too low, or this computer is busy.",
                count(missed, "round")
            );
            Kind::NotCounted.with(Cause::NotCounted, text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first round with a complaint. Work counts until round `counts_until`, and the model lags in `lagging` of
    /// each round's four observations.
    fn first_complaint(counts_until: u64, lagging: u64) -> Option<u64> {
        let mut lag = Lag::default();
        let mut positions = (400..800).map(|tick| Position {
            decided: tick / 4,
            counted: counts_until.min(tick / 4),
            lags: tick % 4 < lagging,
        });
        positions.find(|now| lag.judge(*now).is_some()).map(|now| now.decided)
    }

    #[test]
    fn a_model_that_lags_is_reported_once_work_has_stopped_counting() {
        assert_eq!(first_complaint(110, 4), Some(113));
        assert_eq!(first_complaint(u64::MAX, 4), None, "the work counts");
        assert_eq!(first_complaint(110, 1), None, "the cause is another one");
        assert_eq!(
            first_complaint(50, 4),
            Some(120),
            "a peer that starts has time to catch up"
        );
    }
}
