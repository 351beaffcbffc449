//! Decides when this peer stops: when its user says so, when its last round is done, or when it is banned.

use std::time::{Duration, Instant};

use super::context::NodeError;
use crate::types::Round;

/// How long the peer continues after the user stops it, to send its last messages.
const LEAVE_DELAY: Duration = Duration::from_millis(500);
/// The longest time for which the peer continues after the user stops it, for a hand-over.
const MAX_HAND_OVER: Duration = Duration::from_secs(45);
/// That time if finished updates had to arrive first. Services, `murmur work` and the Python package wait for 90 seconds.
const MAX_WITH_UPDATES: Duration = Duration::from_secs(75);
/// The longest time for which a peer that could leave stays to apply the records that it has stored.
const MAX_MODEL_DELAY: Duration = Duration::from_secs(8);
/// The shortest time for which the peer continues after the last round, so that the others hear that it has this
/// round's record.
const FINISH_DELAY: Duration = Duration::from_secs(3);
/// The longest time for which the peer continues after the last round. It waits for peers that lack the newest record,
/// and applies later records.
const MAX_FINISH_DELAY: Duration = Duration::from_secs(20);
/// How long a banned peer continues. Liars may have banned it while it could reach no honest member. If it reaches
/// honest members in this time, it may change to their branch (their continuation of the run), on which it is not
/// banned.
const BAN_GRACE: Duration = Duration::from_secs(30);

/// The reasons to stop, each with the time since when it holds.
#[derive(Default)]
pub(super) struct Shutdown {
    leaving_at: Option<Instant>,
    /// Whether the peer leaves even if the validators lack the opening of its last round.
    pub is_hurried: bool,
    /// Whether the peer waits for its hand-over.
    is_waiting: bool,
    /// Whether the peer has waited for finished updates.
    has_awaited_updates: bool,
    /// Since when only the model keeps the peer from leaving.
    awaits_model_since: Option<Instant>,
    finished_at: Option<Instant>,
    banned_at: Option<Instant>,
    /// Round and proof of the ban, if this peer saw the record that bans it.
    banned_for: Option<(Round, &'static str)>,
}

impl Shutdown {
    /// Notes that the user wants to stop. Returns whether this is the first time.
    pub fn leave(&mut self, now: Instant) -> bool {
        let is_news = self.leaving_at.is_none();
        self.leaving_at.get_or_insert(now);
        is_news
    }

    pub fn is_leaving(&self) -> bool {
        self.leaving_at.is_some()
    }

    /// Notes that finished updates are on their way, which prolongs the stay. Returns a text for the user the first time.
    pub fn await_updates(&mut self, now: Instant) -> Option<String> {
        if now - self.leaving_at? <= LEAVE_DELAY || self.has_awaited_updates {
            return None;
        }
        self.has_awaited_updates = true;
        self.is_waiting = true;
        Some(format!(
            "waiting until the updates of this round have arrived, so that they count; stopping takes at most {} s",
            MAX_WITH_UPDATES.as_secs()
        ))
    }

    /// Notes whether the others need this peer for a hand-over (R30). Returns a text for the user when the peer begins to
    /// wait, and when it gives up.
    pub fn hand_over(&mut self, now: Instant, is_needed: bool) -> Option<String> {
        let limit = if self.has_awaited_updates {
            MAX_WITH_UPDATES
        } else {
            MAX_HAND_OVER
        };
        let (since, secs) = (now - self.leaving_at?, limit.as_secs());
        let was_waiting = self.is_waiting;
        self.is_waiting = is_needed && since > LEAVE_DELAY && since <= limit;
        match (was_waiting, self.is_waiting) {
            (false, true) => Some(format!(
                "waiting until the other members have taken over this peer's signing power, because payouts would stop without it; this takes at most {secs} s"
            )),
            (true, false) if is_needed => Some(format!(
                "the other members have not taken over this peer's signing power within {secs} s, so payouts may pause; start this peer again to resume them"
            )),
            _ => None,
        }
    }

    /// Notes why this peer was banned and lost its points.
    pub fn slashed(&mut self, round: Round, proof: &'static str) {
        self.banned_for = Some((round, proof));
    }

    /// Returns whether to stop. `finished`: the last round's record is decided and applied to the model.
    /// `is_settled`: the newest record is applied too, and the other peers have it.
    pub fn is_due(&mut self, now: Instant, finished: bool, is_settled: impl FnOnce() -> bool) -> bool {
        if self.leaving_at.is_some_and(|at| now - at > LEAVE_DELAY) && !self.is_waiting {
            return true;
        }
        if !finished {
            return false;
        }
        let since = now - *self.finished_at.get_or_insert(now);
        since > MAX_FINISH_DELAY || (since > FINISH_DELAY && is_settled())
    }

    /// Returns whether a leaving peer that nobody needs any more stays, because its model `is_behind` its records. A successor
    /// begins with the model after the last record.
    pub fn awaits_model(&mut self, now: Instant, is_behind: bool) -> bool {
        self.is_leaving() && is_behind && now - *self.awaits_model_since.get_or_insert(now) <= MAX_MODEL_DELAY
    }

    /// Returns an error if this peer has been banned for longer than [`BAN_GRACE`]. Its work does not count any more
    /// and would only waste its owner's electricity.
    pub fn check_ban(&mut self, now: Instant, is_banned: bool) -> Result<(), NodeError> {
        if !is_banned {
            self.banned_at = None;
            return Ok(());
        }
        if now - *self.banned_at.get_or_insert(now) < BAN_GRACE {
            return Ok(());
        }
        Err(NodeError::Banned(match self.banned_for {
            Some((round, proof)) => format!("in round {round}, {proof}"),
            None => "the records in this directory say so".to_owned(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    #[test]
    fn a_leaving_peer_applies_its_last_records_but_does_not_wait_for_ever() {
        let (mut shutdown, began) = (Shutdown::default(), Instant::now());
        assert!(!shutdown.awaits_model(began, true), "it is not leaving");
        shutdown.leave(began);
        // A hand-over ends with a record, so the time counts from then.
        let relieved = began + MAX_HAND_OVER;
        assert!(shutdown.awaits_model(relieved, true));
        assert!(!shutdown.awaits_model(relieved + seconds(1), false));
        assert!(shutdown.awaits_model(relieved + MAX_MODEL_DELAY, true));
        assert!(!shutdown.awaits_model(relieved + MAX_MODEL_DELAY + seconds(1), true));
    }

    #[test]
    fn a_peer_waits_for_the_others_after_its_last_round_but_not_forever() {
        let (mut shutdown, began) = (Shutdown::default(), Instant::now());
        assert!(!shutdown.is_due(began, false, || true), "the last round is not done");
        assert!(!shutdown.is_due(began, true, || true));
        assert!(!shutdown.is_due(began + seconds(4), true, || false));
        assert!(shutdown.is_due(began + seconds(4), true, || true));
        assert!(shutdown.is_due(began + seconds(21), true, || false));
    }

    #[test]
    fn a_peer_that_leaves_stops_a_moment_later() {
        let (mut shutdown, began) = (Shutdown::default(), Instant::now());
        assert!(shutdown.leave(began));
        assert!(!shutdown.leave(began + seconds(1)), "it is leaving already");
        assert!(!shutdown.is_due(began, false, || false));
        assert!(shutdown.is_due(began + seconds(2), false, || false));
    }

    #[test]
    fn a_peer_waits_for_its_hand_over_and_says_so_but_not_forever() {
        for (is_needed, secs) in [(false, 3), (true, 46)] {
            let (mut shutdown, began) = (Shutdown::default(), Instant::now());
            shutdown.leave(began);
            let said = shutdown.hand_over(began + seconds(1), true);
            assert!(said.is_some_and(|text| text.starts_with("waiting until")));
            assert_eq!(shutdown.hand_over(began + seconds(2), true), None);
            assert!(!shutdown.is_due(began + seconds(2), false, || false));
            let said = shutdown.hand_over(began + seconds(secs), is_needed);
            assert_eq!(said.is_some_and(|text| text.contains("may pause")), is_needed);
            assert!(shutdown.is_due(began + seconds(secs), false, || false));
        }
    }

    #[test]
    fn a_peer_that_delivers_updates_stays_longer_but_stops_before_a_service_is_killed() {
        let (mut shutdown, began) = (Shutdown::default(), Instant::now());
        shutdown.leave(began);
        assert!(shutdown.await_updates(began + seconds(1)).is_some());
        assert_eq!(shutdown.await_updates(began + seconds(2)), None);
        for (secs, is_due) in [(2, false), (70, false), (80, true)] {
            shutdown.hand_over(began + seconds(secs), true);
            assert_eq!(shutdown.is_due(began + seconds(secs), false, || false), is_due);
        }
    }

    #[test]
    fn a_banned_peer_stops_unless_another_branch_clears_it_in_time() {
        let (mut shutdown, began) = (Shutdown::default(), Instant::now());
        shutdown.slashed(Round(7), "its work was false");
        assert!(shutdown.check_ban(began, true).is_ok());
        assert!(shutdown.check_ban(began + seconds(29), false).is_ok());
        assert!(
            shutdown.check_ban(began + seconds(31), true).is_ok(),
            "the time starts anew"
        );
        let error = shutdown.check_ban(began + seconds(61), true).err();
        let text = error.map(|error| error.to_string()).unwrap_or_default();
        assert!(text.contains("in round 7, its work was false"), "{text}");
    }
}
