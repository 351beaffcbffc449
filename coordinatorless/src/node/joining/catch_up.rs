//! Limits the requests for the next record. Every member that has decided a round says so in its heartbeats, and a peer that
//! lacks the record would fetch it from all of them.
//!
//! The limit doubles until the record has arrived, so members that do not answer delay it by a few seconds at most.

use crate::types::{Micros, Round, SECOND};

/// The number of requests that may begin at once.
const FIRST: u64 = 2;
const DOUBLES_EVERY: Micros = SECOND / 2;

#[derive(Default)]
pub(in crate::node) struct CatchUp {
    round: Round,
    /// The time of the first request for this round.
    since: Micros,
    asked: u64,
}

impl CatchUp {
    /// Counts a request for the record of `round`, unless there have been too many.
    pub fn may_ask(&mut self, round: Round, now: Micros) -> bool {
        if round != self.round {
            (self.round, self.since, self.asked) = (round, now, 0);
        }
        let doublings = now.saturating_sub(self.since) / DOUBLES_EVERY;
        let is_allowed = self.asked < FIRST << doublings.min(60);
        self.asked += u64::from(is_allowed);
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_members_are_asked_at_first_and_all_if_none_answers() {
        let mut catch_up = CatchUp::default();
        let mut asked = |round, secs| {
            (0..128)
                .filter(|_| catch_up.may_ask(Round(round), secs * SECOND))
                .count()
        };
        let found = [10, 11, 12, 13, 14, 100_000].map(|secs| asked(5, secs));
        assert_eq!(found, [2, 6, 24, 96, 128, 128]);
        assert_eq!(asked(6, 100_000), 2);
    }
}
