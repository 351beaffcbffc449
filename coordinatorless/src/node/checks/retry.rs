//! Decides when to ask a silent audited member again, and when its silence counts as a refusal.
//!
//! A member has refused when it was able to answer [`MAX_UNANSWERED`] times in a row and did not, and it has had
//! [`GRACE`] to change its mind or half of the time for the verdict is over. A member has also refused when it twice
//! began to open its accumulators (to send the auditor what it has learned but not published yet) and did not finish.
//!
//! A member that is offline, has just come back, or lacks the audited record has not refused. It is asked until only
//! two more records can contain the verdict, or, if all voters audit it, until half of the time is over. If it had at
//! least [`GRACE`] to answer by then, it is accused as well. If rounds are so short that it had less, nobody can tell
//! whether it was offline or only slow, and the audit is dropped.

use std::time::{Duration, Instant};

use crate::chain::trace_proof::{MAX_UNANSWERED, OpeningWindow};
use crate::types::Round;

/// The least time that an audited member gets to open an accumulator.
const OPENING_TIMEOUT: Duration = Duration::from_secs(30);
/// A member has refused if it began this many openings in a row and finished none.
const MAX_STALLED: u32 = 2;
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

/// How long an audited member may take to open an accumulator; four times as long if all voters ask for it.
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
    /// Requests in a row that the member was able to answer, but had not answered completely after [`OPENING_TIMEOUT`].
    stalled: u32,
}

/// The next step after a member did not open its accumulators.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::node) enum RetryDecision {
    /// Ask again after this pause.
    Ask(Duration),
    Accuse,
    /// Give up the audit without a verdict: there was so little time that the member may have been unable to answer.
    Drop,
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
            stalled: 0,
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

    /// Notes that the last request got no answer until `now`. `able`: the member was online and had the audited record.
    pub fn failed(&mut self, able: bool, now: Instant) {
        self.requests = self.requests.saturating_add(1);
        if self.unanswered == 0 {
            self.unanswered_since = self.requested_at;
        }
        self.unanswered = if able { self.unanswered.saturating_add(1) } else { 0 };
        let stalled = able && now - self.requested_at >= OPENING_TIMEOUT;
        self.stalled = if stalled { self.stalled.saturating_add(1) } else { 0 };
    }

    /// The pause before the next request.
    pub fn pause(&self) -> Duration {
        match self.unanswered > 0 {
            true if self.requests <= FIRST_REQUESTS => FIRST_PAUSE,
            true => PAUSE,
            false => OFFLINE_PAUSE,
        }
    }

    /// Returns whether the member left [`MAX_UNANSWERED`] requests in a row unanswered that it was able to answer.
    pub fn has_refused(&self) -> bool {
        self.unanswered >= MAX_UNANSWERED
    }

    /// Decides what to do at `now`. `record` is the round of the last decided record.
    pub fn decide(&self, now: Instant, record: Round, window: &OpeningWindow) -> RetryDecision {
        let late = now - self.unanswered_since >= GRACE || record >= window.half;
        match (self.has_refused() && late) || self.stalled >= MAX_STALLED {
            true => RetryDecision::Accuse,
            false if record < window.end => RetryDecision::Ask(self.pause()),
            false if now - self.began >= GRACE => RetryDecision::Accuse,
            false => RetryDecision::Drop,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RetryDecision::{Accuse, Ask, Drop};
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
            retry.failed(*able, now);
        }
        retry.decide(now, Round(record), &WINDOW)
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
    fn a_member_that_twice_does_not_finish_its_answer_has_refused() {
        let endless = [(0, true, 30), (31, true, 30)];
        assert_eq!(after(&endless, 11), Accuse);
        assert_eq!(after(&endless[1..], 11), Ask(FIRST_PAUSE), "the link may have failed");
        assert_eq!(
            after(&[(0, false, 30); 2], 11),
            Ask(OFFLINE_PAUSE),
            "it went offline meanwhile"
        );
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
