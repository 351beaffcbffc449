//! Ends a transfer when its bytes stop arriving, whatever its size.

use std::time::Duration;

use tokio::time::{Instant, timeout};

/// How long a transfer may pause. Wi-Fi and mobile networks pause for up to ten seconds.
pub(super) const PAUSE: Duration = Duration::from_secs(15);
/// The lowest rate at which a transfer continues, in bytes per second: a fifth of what each of 128 members gets from a
/// line of 20 Mbit/s.
pub(super) const SLOWEST: u32 = 4 << 10;

/// The time for which a receiver still waits. Waiting uses it up, and arriving bytes restore it. So a steady transfer
/// never ends early, and a sender that drips bytes cannot keep the receiver waiting.
#[derive(Clone, Debug)]
pub struct Pace {
    left: Duration,
    pause: Duration,
    bytes_per_sec: u32,
}

impl Default for Pace {
    fn default() -> Self {
        Self::new(PAUSE)
    }
}

impl Pace {
    /// Allows pauses of this length, and requires 4 KiB a second on average.
    pub fn new(pause: Duration) -> Self {
        Self::at_least(SLOWEST, pause)
    }

    pub(super) fn at_least(bytes_per_sec: u32, pause: Duration) -> Self {
        Self {
            left: pause,
            pause,
            bytes_per_sec,
        }
    }

    /// Waits for one step of the transfer. Returns `None` if the time is used up. Time between two calls does not
    /// count, so the receiver's own delays do not end a transfer.
    pub async fn wait<T>(&mut self, step: impl Future<Output = T>) -> Option<T> {
        let began = Instant::now();
        let done = timeout(self.left, step).await;
        self.left = self.left.saturating_sub(began.elapsed());
        done.ok()
    }

    /// Notes that this many bytes have arrived.
    pub fn arrived(&mut self, bytes: u64) {
        let earned = Duration::from_secs(bytes) / self.bytes_per_sec;
        self.left = self.left.saturating_add(earned).min(self.pause);
    }
}

/// Returns whether a transfer that has brought `bytes` in this time is fast enough to continue.
pub(crate) fn keeps_pace(bytes: u64, time: Duration) -> bool {
    bytes > 0 && Duration::from_secs(bytes) / SLOWEST >= time
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns after how many seconds a transfer ends whose steps each take `secs` and bring `bytes`.
    async fn ends_after(steps: impl IntoIterator<Item = (u64, u64)>) -> Option<u64> {
        let (mut pace, began) = (Pace::default(), Instant::now());
        for (secs, bytes) in steps {
            match pace.wait(tokio::time::sleep(Duration::from_secs(secs))).await {
                Some(()) => pace.arrived(bytes),
                None => return Some(began.elapsed().as_secs()),
            }
        }
        None
    }

    #[test]
    fn drops_do_not_keep_the_pace() {
        let keeps = |bytes, secs| keeps_pace(bytes, Duration::from_secs(secs));
        assert!(keeps(130_000, 30) && !keeps(16_384, 15) && !keeps(0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_ends_only_when_it_stops_or_drips() {
        assert_eq!(ends_after(vec![(10, 50_000); 1000]).await, None, "slow, with pauses");
        assert_eq!(ends_after(vec![(2, 1); 1000]).await, Some(15), "dripping");
        assert_eq!(
            ends_after([(1, 4 << 30), (99, 1)]).await,
            Some(16),
            "a fast start buys no time"
        );
    }
}
