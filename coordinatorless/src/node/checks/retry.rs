//! Decides when to ask a silent audited member again, and when its silence counts as a refusal.
//!
//! A member has refused when it was able to answer [`MAX_UNANSWERED`] times in a row and did not, and it has had
//! [`GRACE`] to change its mind or half of the time for the verdict is over.
//!
//! A member whose opening (what it has learned but not published yet) keeps arriving has not refused, however long that
//! takes: the slow line may be the auditor's. If the time for the verdict runs out meanwhile, the audit is dropped. In an
//! open run, a cheat would drip its opening for that reason. There the member is accused instead, and already after
//! [`SLOW_REQUESTS`] if a whole round has passed too, in which its line has carried all updates.
//!
//! A member that is offline, has just come back, or lacks the audited record has not refused. It is asked until only
//! two more records can contain the verdict, or, if all voters audit it, until half of the time is over. If it had at
//! least [`GRACE`] to answer by then, it is accused as well. If rounds are so short that it had less, nobody can tell
//! whether it was offline or only slow, and the audit is dropped.

use std::time::{Duration, Instant};

use crate::chain::trace_proof::{MAX_UNANSWERED, OpeningWindow};
use crate::types::Round;

/// The least time after which an auditor looks how much of an opening has arrived, and asks for the rest.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);
/// In an open run, an opening may take this many requests of [`opening_timeout`] each.
const SLOW_REQUESTS: u32 = 3;
/// A friend's opening has stopped if nothing of it has arrived for this long. A transfer may pause for half of it.
const STOPPED: Duration = Duration::from_secs(30);
/// How long a silent member can still answer before it is accused.
const GRACE: Duration = Duration::from_secs(10);
/// Pause after each of the first requests, since rounds may be short.
pub const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The number of first requests that are each followed by [`FIRST_PAUSE`].
const FIRST_REQUESTS: u32 = 12;
/// Pause after later requests.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause after a request to a member that cannot answer now.
const OFFLINE_PAUSE: Duration = Duration::from_secs(2);

/// How long one request for an opening may take; four times as long if all voters ask for it.
///
/// The member sends its contribution to all others meanwhile. At 20 Mbit/s, each of them delays an opening of 1.7 MB by
/// 0.7 seconds. The time has a limit, since a cheat could otherwise delay its audit until no record can contain it.
pub(in crate::node) fn opening_timeout(members: usize) -> Duration {
    OPENING_TIMEOUT.max(Duration::from_secs(members.min(128) as u64))
}

/// The requests to one member that got no answer.
pub(in crate::node) struct RetryState {
    began: Instant,
    /// The round of the last decided record at the time of the first request.
    record: Round,
    /// The time of the last request.
    requested_at: Instant,
    requests: u32,
    /// Requests in a row that the member was able to answer and did not.
    unanswered: u32,
    /// The time of the first request that `unanswered` counts.
    unanswered_since: Instant,
    /// The time of the first of the last requests that the member was able to answer.
    able_since: Option<Instant>,
    /// The end of the last request during which the opening kept arriving.
    sent_at: Option<Instant>,
}

/// The next step after a member did not open its accumulators.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) enum RetryDecision {
    /// Ask again after this pause.
    Ask(Duration),
    Accuse,
    /// Give up the audit without a verdict: there was so little time that the member may have been unable to answer.
    Drop,
    /// Give up the audit without a verdict: the opening still arrives, but too late for one.
    TooSlow,
}

impl RetryState {
    /// Begins with a first request at `now`. `record` is the round of the last decided record.
    pub fn new(now: Instant, record: Round) -> Self {
        Self {
            began: now,
            record,
            requested_at: now,
            requests: 0,
            unanswered: 0,
            unanswered_since: now,
            able_since: None,
            sent_at: None,
        }
    }

    /// The time since the first request.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The round of the last decided record at the time of the first request.
    pub fn record(&self) -> Round {
        self.record
    }

    /// Sets the time of the next request.
    pub fn ask_at(&mut self, at: Instant) {
        self.requested_at = at;
    }

    /// Notes that the last request got no whole answer. `able`: the member was online and had the audited record.
    pub fn failed(&mut self, able: bool) {
        self.requests = self.requests.saturating_add(1);
        if self.unanswered == 0 {
            self.unanswered_since = self.requested_at;
        }
        self.unanswered = if able { self.unanswered.saturating_add(1) } else { 0 };
        self.able_since = able.then(|| self.able_since.unwrap_or(self.requested_at));
    }

    /// Notes that the opening kept arriving during the request that has just failed.
    pub fn was_sending(&mut self, now: Instant) {
        (self.sent_at, self.unanswered) = (Some(now), 0);
    }

    /// The pause before the next request.
    pub fn pause(&self) -> Duration {
        match self.able_since.is_some() {
            true if self.requests <= FIRST_REQUESTS => FIRST_PAUSE,
            true => PAUSE,
            false => OFFLINE_PAUSE,
        }
    }

    /// Returns whether the member left [`MAX_UNANSWERED`] requests in a row unanswered that it was able to answer.
    pub fn has_refused(&self) -> bool {
        self.unanswered >= MAX_UNANSWERED
    }

    /// Decides for a validator. It asks until the window ends, whatever the member does, so that a member cannot make single
    /// validators give up early. In short rounds, it asks for [`GRACE`].
    pub fn decide_as_validator(&self, now: Instant, record: Round, window: &OpeningWindow) -> RetryDecision {
        match record < window.end || now - self.began < GRACE {
            true => RetryDecision::Ask(self.pause()),
            false => RetryDecision::Accuse,
        }
    }

    /// Decides what to do at `now`. `record` is the round of the last decided record. `bound` is the time limit of one
    /// request if the run is open.
    pub fn decide(
        &self,
        now: Instant,
        record: Round,
        window: &OpeningWindow,
        bound: Option<Duration>,
    ) -> RetryDecision {
        let drips = |bound: Duration| {
            record > self.record.next()
                && self
                    .able_since
                    .is_some_and(|since| now - since >= SLOW_REQUESTS * bound)
        };
        match (self.sent_at, bound) {
            (Some(_), Some(bound)) if drips(bound) => return RetryDecision::Accuse,
            (Some(last), None) if !self.has_refused() || now - last < STOPPED => {
                return match record < window.end {
                    true => RetryDecision::Ask(self.pause()),
                    false => RetryDecision::TooSlow,
                };
            }
            _ => {}
        }
        let late = now - self.unanswered_since >= GRACE || record >= window.half;
        match self.has_refused() && late {
            true => RetryDecision::Accuse,
            false if record < window.end => RetryDecision::Ask(self.pause()),
            false if now - self.began >= GRACE => RetryDecision::Accuse,
            false => RetryDecision::Drop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RetryDecision::{Accuse, Ask, Drop, TooSlow};
    use super::*;

    const WINDOW: OpeningWindow = OpeningWindow {
        half: Round(14),
        end: Round(16),
    };

    /// Returns the decision after these requests, if `record` is the round of the last decided record. Each request has
    /// its time in seconds, whether the member was able to answer, and for how many seconds the auditor waited.
    fn after(requests: &[(u64, bool, u64)], record: u64) -> RetryDecision {
        let began = Instant::now();
        let at = |secs| began + Duration::from_secs(secs);
        let (mut retry, mut now) = (RetryState::new(began, Round(10)), began);
        for (asked, able, waited) in requests {
            retry.ask_at(at(*asked));
            now = at(asked + waited);
            retry.failed(*able);
        }
        retry.decide(now, Round(record), &WINDOW, None)
    }

    /// Returns the decision after requests to an online member. Each has its seconds, and whether the opening kept arriving.
    fn after_sending(requests: &[(u64, bool)], record: u64, is_open: bool) -> RetryDecision {
        let mut now = Instant::now();
        let mut retry = RetryState::new(now, Round(10));
        for (secs, was_sending) in requests {
            retry.ask_at(now);
            now += Duration::from_secs(*secs);
            retry.failed(true);
            if *was_sending {
                retry.was_sending(now);
            }
        }
        retry.decide(now, Round(record), &WINDOW, is_open.then_some(OPENING_TIMEOUT))
    }

    #[test]
    fn a_member_that_could_answer_three_times_and_did_not_has_refused_once_it_is_late() {
        let thrice = [(0, true, 0); 3];
        assert_eq!(after(&thrice, 11), Ask(FIRST_PAUSE), "it may change its mind");
        let often: Vec<_> = (0..13).map(|_| (0, true, 0)).collect();
        assert_eq!(after(&often, 11), Ask(PAUSE));
        assert_eq!(after(&[(0, true, 0), (4, true, 0), (9, true, 1)], 11), Accuse);
        assert_eq!(after(&thrice, 14), Accuse, "rounds are short");
        assert_eq!(after(&thrice[1..], 14), Ask(FIRST_PAUSE), "twice is not enough");
    }

    #[test]
    fn an_opening_arrives_in_time_over_a_line_that_all_members_share() {
        for members in [2, 30, 64, 128] {
            let needed = 1_700_000.0 * members as f64 / 2_500_000.0;
            assert!(opening_timeout(members).as_secs_f64() > needed, "{members}");
        }
        assert_eq!(opening_timeout(100_000), opening_timeout(128), "more keys buy no time");
    }

    #[test]
    fn a_friend_whose_opening_keeps_arriving_is_never_accused() {
        let then = |more: &[_], record| after_sending(&[&[(30, true); 12], more].concat(), record, false);
        assert_eq!(then(&[], 15), Ask(FIRST_PAUSE));
        assert_eq!(then(&[], 16), TooSlow);
        assert_eq!(then(&[(15, false); 2], 16), TooSlow, "its line has paused");
        assert_eq!(then(&[(4, false); 3], 15), Ask(PAUSE), "three dials have failed");
        assert_eq!(then(&[(15, false); 3], 11), Accuse, "it has stopped");
    }

    #[test]
    fn a_validator_reports_a_missing_opening_only_when_the_window_and_the_grace_are_over() {
        let began = Instant::now();
        let mut retry = RetryState::new(began, Round(10));
        (0..3).for_each(|_| retry.failed(true));
        let after = |secs, record| retry.decide_as_validator(began + Duration::from_secs(secs), Round(record), &WINDOW);
        assert_eq!(after(600, 15), Ask(FIRST_PAUSE), "a refusal ends nothing");
        assert_eq!(after(9, 16), Ask(FIRST_PAUSE), "rounds are short");
        assert_eq!(after(10, 16), Accuse);
    }

    #[test]
    fn an_open_run_bounds_the_time_of_an_opening() {
        let (slow, open) = ([(30, true); 3], |requests: &[_], record| {
            after_sending(requests, record, true)
        });
        assert_eq!(open(&slow[..2], 12), Ask(FIRST_PAUSE));
        assert_eq!(open(&slow, 11), Ask(FIRST_PAUSE), "no whole round has passed");
        assert_eq!(open(&slow, 12), Accuse);
        assert_eq!(open(&[(1, true); 90], 12), Accuse, "short requests buy no time");
        assert_eq!(
            open(&[(30, false), (30, true), (30, false)], 12),
            Accuse,
            "nor do pauses"
        );
        assert_eq!(open(&slow[..1], 16), Accuse, "the time for a verdict is over");
    }

    #[test]
    fn an_offline_member_is_asked_until_hardly_a_record_can_contain_the_verdict() {
        let offline = [(0, true, 0), (1, true, 0), (2, false, 3), (600, false, 3)];
        assert_eq!(after(&offline, 15), Ask(OFFLINE_PAUSE));
        assert_eq!(after(&offline, 16), Accuse, "it has opened nothing");
        assert_eq!(after(&offline[..3], 16), Drop, "it had only five seconds");
        let back = [(605, true, 0), (605, true, 0), (606, true, 0)];
        let since = |more: &[_]| [&offline[..], &back, more].concat();
        assert_eq!(after(&since(&[]), 11), Ask(FIRST_PAUSE), "it has just come back");
        assert_eq!(after(&since(&[]), 14), Accuse);
        assert_eq!(after(&since(&[(615, true, 0)]), 11), Accuse);
    }
}
