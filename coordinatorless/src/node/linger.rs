//! Decides how long a peer stays after its run has ended (R31), so that others can fetch the last records and the model.

use std::time::{Duration, Instant};

/// The peer stays this long after the last request or transfer, if all members have the last record.
const SHORT: Duration = Duration::from_secs(3);
/// The peer stays this long after the last request or transfer, if a member may lack the last record.
const LONG: Duration = Duration::from_secs(20);
/// A member that was started after the end stays this long, because it may serve another member that has missed the end.
const RESTARTED: Duration = Duration::from_secs(60);
/// The peer stays no longer than this, whatever others request. A model of 4 GB takes half of it at 20 Mbit/s.
const LONGEST: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Linger {
    /// The time at which this peer had the end, and that of the last request or transfer since.
    times: Option<(Instant, Instant)>,
    /// Bytes of blobs sent and received at the last look.
    traffic: (u64, u64),
    /// Whether the last attempt to load the model found no source.
    pub lacks_model: bool,
    is_restarted: bool,
}

impl Linger {
    /// `is_restarted`: this peer has an account, and had the end before its start.
    pub fn new(is_restarted: bool) -> Self {
        Self {
            is_restarted,
            ..Self::default()
        }
    }

    /// Notes that another peer has asked for something.
    pub fn on_request(&mut self, now: Instant) {
        self.times = self.times.map(|(ended, _)| (ended, now));
    }

    /// Forgets the end, because this peer has changed to a branch that has not ended, or computes its model.
    pub fn reset(&mut self) {
        self.times = None;
    }

    /// Returns whether a peer that has the end stops now. `traffic` are the bytes of blobs that it has sent and received.
    pub fn is_due(&mut self, now: Instant, traffic: (u64, u64), all_have_it: impl FnOnce() -> bool) -> bool {
        let (ended, busy) = self.times.get_or_insert((now, now));
        if std::mem::replace(&mut self.traffic, traffic) != traffic {
            *busy = now;
        }
        let (quiet, long) = (now - *busy, if self.is_restarted { RESTARTED } else { LONG });
        now - *ended > LONGEST || quiet > long || (quiet > SHORT && !self.lacks_model && all_have_it())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_stays_while_others_fetch_from_it_but_not_for_ever() {
        let began = Instant::now();
        let at = |secs| began + Duration::from_secs(secs);
        let stops_at = |all_have_it: bool, busy_until: u64| {
            let mut linger = Linger::default();
            (0..).find(|secs| linger.is_due(at(*secs), (busy_until.min(*secs), 0), || all_have_it))
        };
        assert_eq!(stops_at(true, 0), Some(4));
        assert_eq!(stops_at(false, 0), Some(21));
        assert_eq!(stops_at(false, 1600), Some(1621));
        assert_eq!(stops_at(true, u64::MAX), Some(3601));

        let mut linger = Linger::default();
        assert!(!linger.is_due(at(0), (0, 0), || false));
        linger.on_request(at(15));
        assert!(!linger.is_due(at(30), (0, 0), || false));
        linger.reset();
        assert!(!linger.is_due(at(100), (0, 0), || true));

        let mut linger = Linger::new(true);
        assert_eq!((0..).find(|secs| linger.is_due(at(*secs), (0, 0), || false)), Some(61));
    }
}
