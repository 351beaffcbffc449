//! The window of TCP with Cubic (RFC 9438), in packets. A connection follows it while it competes for a line.

use std::time::Instant;

use super::AFTER_LOSS;

/// Packets by which the window grows with the cube of the seconds.
const C: f64 = 0.4;
/// Packets in a round trip with which the window grows as fast as Reno's.
const LIKE_RENO: f64 = 3.0 * (1.0 - AFTER_LOSS) / (1.0 + AFTER_LOSS);

/// Cubic would need a minute to win its share from a rival that has the whole line. So the window first grows by this share
/// in each round trip, until it has met this many losses. The rival meets them too, and two of them halve its window.
const CATCH_UP_LOSSES: u8 = 3;
const CATCH_UP_GROWTH: f64 = 0.5;

/// The growth since the last loss.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cubic {
    began: Instant,
    /// The window near which growth is slow, and the seconds until it is reached.
    plateau: f64,
    secs_to_plateau: f64,
    /// The losses until the window stops to catch up.
    catching_up: u8,
}

impl Cubic {
    pub fn new(now: Instant, window: f64) -> Self {
        Self {
            began: now,
            plateau: window,
            secs_to_plateau: 0.0,
            catching_up: 0,
        }
    }

    /// Begins with a window that has yielded to a rival.
    pub fn catching_up(now: Instant, window: f64) -> Self {
        Self {
            catching_up: CATCH_UP_LOSSES,
            ..Self::new(now, window)
        }
    }

    /// Returns whether a packet was sent after the last reaction to a loss, so that its loss is news.
    pub fn covers(&self, sent: Instant) -> bool {
        sent > self.began
    }

    /// Returns the window after a loss.
    pub fn on_loss(&mut self, now: Instant, window: f64) -> f64 {
        self.catching_up = self.catching_up.saturating_sub(1);
        if self.catching_up > 0 {
            self.began = now;
            return window;
        }
        // A window that did not reach its plateau makes room for a newcomer ("fast convergence").
        let share = if window < self.plateau {
            (1.0 + AFTER_LOSS) / 2.0
        } else {
            1.0
        };
        (self.began, self.plateau) = (now, share * window);
        self.secs_to_plateau = ((share - AFTER_LOSS) * window / C).cbrt();
        AFTER_LOSS * window
    }

    /// Returns the window after so many packets were acknowledged.
    pub fn on_ack(&self, now: Instant, window: f64, packets: f64) -> f64 {
        if self.catching_up > 0 {
            return window + CATCH_UP_GROWTH * packets;
        }
        let secs = now.saturating_duration_since(self.began).as_secs_f64() - self.secs_to_plateau;
        let goal = self.plateau + C * secs.powi(3);
        window + packets * (goal - window).min(window / 2.0).max(LIKE_RENO) / window
    }
}
