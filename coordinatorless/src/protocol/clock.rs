//! A monotonic clock for the state machine, on top of a machine's clock that may jump.
//!
//! The machine's clock jumps when a process is stopped for a minute, when a virtual machine sleeps for a night, or when
//! somebody sets the time. After a jump ahead, every deadline would have passed, and every member would seem to have
//! been silent for hours, while in fact this peer was not listening. After a jump back, every timer would be hours
//! away. So this clock moves by at most `LEAP` from one reading to the next, and never back.

use super::TICK;
use crate::types::*;

/// The most by which this clock advances between two readings. A running process reads it more often than that, since
/// it sends a heartbeat each second. A member seems gone only after a longer silence, so a single leap is harmless.
const LEAP: Micros = 2 * TICK;

/// After a longer gap between two readings, the other members may have gone on without this peer.
const SLEEP: Micros = 5 * TICK;

#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// The machine's time at the last reading.
    raw: Micros,
    /// The state machine's time at the last reading.
    now: Micros,
}

impl Clock {
    /// Creates a clock that begins at `now`, while the machine's clock shows `raw`.
    pub fn new(raw: Micros, now: Micros) -> Self {
        Self { raw, now }
    }

    /// The state machine's time while the machine's clock shows `raw`.
    pub fn at(&self, raw: Micros) -> Micros {
        self.now + raw.saturating_sub(self.raw).min(LEAP)
    }

    /// Whether the machine has slept since the last reading, if its clock now shows `raw`.
    pub(crate) fn has_slept(&self, raw: Micros) -> bool {
        raw.saturating_sub(self.raw) > SLEEP
    }

    /// The state machine's time while the machine's clock shows `raw`. The next step is measured from this reading.
    pub fn read(&mut self, raw: Micros) -> Micros {
        (self.now, self.raw) = (self.at(raw), raw);
        self.now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_passes_by_small_steps_whatever_the_machine_shows() {
        let mut clock = Clock::new(5 * SECOND, 1);
        assert_eq!(clock.read(6 * SECOND), SECOND + 1);
        // The machine's clock jumps hours ahead, then hours back.
        assert_eq!(clock.read(9999 * SECOND), SECOND + 1 + LEAP);
        assert_eq!(clock.read(3 * SECOND), SECOND + 1 + LEAP);
        assert_eq!(clock.at(4 * SECOND), 2 * SECOND + 1 + LEAP);
        assert_eq!(clock.read(4 * SECOND), 2 * SECOND + 1 + LEAP);
    }
}
