//! Finds out whether a long queue is this peer's own, or is kept up by other traffic on the line (*rivals*).
//!
//! The test is that of Copa's competitive mode: back off, and watch the queue. If this peer's connections halve their
//! windows, a round trip that consists of their own queue halves too. The queue of other traffic stays.
//!
//! Competing fills the queue, so a false alarm harms the household. These causes of a long round trip are ruled out:
//!
//! | cause | sign |
//! |---|---|
//! | a longer route | the test finds the shortest round trip since the rise, while TCP's queue never rests |
//! | a connection that begins | the queue is younger than [`LASTING`] |
//! | other peers on the line | they pause at the same time, or their queue is shorter than [`RIVALS_QUEUE`] |
//!
//! A connection that begins behind a full queue sees only the part by which that queue swings, which is 30% with Cubic.

use std::time::{Duration, Instant};

/// A connection begins to compete behind this queue.
const RIVALS_QUEUE: Duration = Duration::from_millis(120);
/// It stops once the queue is shorter than this.
const LEAST_QUEUE: Duration = Duration::from_millis(30);
const LASTING: Duration = Duration::from_millis(1500);
/// The share of its window that a connection keeps during the test.
pub(super) const WHILE_TESTING: f64 = 0.5;
/// The share of the round trip that must outlast the test for a connection to begin to compete, and to go on. This peer
/// then has at most 40% of the line, and 80%.
const TO_BEGIN: f64 = 0.8;
const TO_GO_ON: f64 = 0.6;
/// Two measurements of an empty queue differ by less than this on most lines, and on nearly all.
const SAME: Duration = Duration::from_millis(3);
const JITTER: Duration = Duration::from_millis(10);
/// TCP's queue may pass for a longer route once, but hardly so many times in a row.
const LONGER_ROUTES: u8 = 3;

#[derive(Clone, Debug)]
pub(super) struct Rivals {
    /// The shortest round trip of this route. It does not expire, since rivals may keep their queue for hours.
    distance: Duration,
    /// The time since which every packet has met [`RIVALS_QUEUE`], and the shortest round trip of these packets.
    queued: Option<(Instant, Duration)>,
    test: Option<Test>,
    /// The number of tests in a row that have found a longer route.
    longer_routes: u8,
    are_present: bool,
}

/// The round trips of a test.
#[derive(Clone, Copy, Debug)]
struct Test {
    before: Duration,
    /// The shortest one during the test.
    during: Duration,
    /// The test finds this one if there is no queue but this peer's own.
    floor: Duration,
}

impl Rivals {
    pub fn new() -> Self {
        Self {
            distance: Duration::MAX,
            queued: None,
            test: None,
            longer_routes: 0,
            are_present: false,
        }
    }

    pub fn are_present(&self) -> bool {
        self.are_present
    }

    pub fn observe(&mut self, now: Instant, rtt: Duration) {
        self.distance = self.distance.min(rtt);
        let (since, floor) = self.queued.unwrap_or((now, rtt));
        self.queued = (self.queue(rtt) > RIVALS_QUEUE).then_some((since, floor.min(rtt)));
        if let Some(test) = &mut self.test {
            test.during = test.during.min(rtt);
        }
    }

    /// Begins a test if the queue is long, and returns whether it does. `rtt` is the last round trip of a busy connection.
    pub fn begin_test(&mut self, now: Instant, rtt: Option<Duration>) -> bool {
        let lasting = self
            .queued
            .filter(|(since, _)| now.saturating_duration_since(*since) >= LASTING);
        let (least, floor) = match self.are_present {
            true => (LEAST_QUEUE, Some(self.distance)),
            false => (RIVALS_QUEUE, lasting.map(|(_, floor)| floor)),
        };
        let before = rtt.filter(|rtt| self.queue(*rtt) > least);
        self.test = before.zip(floor).map(|(before, floor)| Test {
            before,
            during: before,
            floor,
        });
        self.are_present &= self.test.is_some();
        self.test.is_some()
    }

    /// Ends a test, if one is under way.
    pub fn conclude(&mut self) {
        let Some(Test { before, during, floor }) = self.test.take() else {
            return;
        };
        if self.are_present {
            // A round trip far below the floor only shows that the known distance has included a rival's queue.
            self.are_present = during > before.mul_f64(TO_GO_ON) && during.abs_diff(floor) >= SAME;
        } else if during.abs_diff(floor) < JITTER {
            self.longer_routes += 1;
            if self.longer_routes == LONGER_ROUTES {
                *self = Self::new();
            }
        } else {
            self.longer_routes = 0;
            self.are_present = during > before.mul_f64(TO_BEGIN) && self.queue(during) > RIVALS_QUEUE;
        }
    }

    fn queue(&self, rtt: Duration) -> Duration {
        rtt.saturating_sub(self.distance)
    }
}
