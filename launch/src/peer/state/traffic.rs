//! Counts a peer's traffic, and tells its life cycle how much work the user's limits allow.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coordinatorless::net::Net;
use observer::events::now;
use observer::peer_dir::{OwnSettings, PeerDir};
use observer::rest::{Traffic, due};

use super::machine::Machine;
use super::phase::{Allowance, Event, Phase};

/// The time whose traffic a crash may leave uncounted.
const STORE_EVERY: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_secs(1);
/// The downloads of a new peer fill the line, so it counts more often.
const DOWNLOAD_TICK: Duration = Duration::from_millis(50);

/// Returns the allowance at this moment.
pub fn allowance(dir: &PeerDir, local: &OwnSettings, traffic: &Traffic) -> Allowance {
    let limit = local.traffic_limit();
    let now = now();
    if limit
        .bytes
        .is_some_and(|most| traffic.within(limit.period, now) >= most)
    {
        Allowance::Offline
    } else if due(dir.path(), local, traffic, now).is_some() {
        Allowance::Rest
    } else {
        Allowance::Work
    }
}

pub struct TrafficMeter {
    dir: PeerDir,
    local: OwnSettings,
    net: Net,
    /// The traffic of all starts.
    traffic: Mutex<Traffic>,
}

impl TrafficMeter {
    pub fn new(dir: &PeerDir, local: &OwnSettings, net: &Net) -> Self {
        Self {
            dir: dir.clone(),
            local: local.clone(),
            net: net.clone(),
            traffic: Mutex::new(Traffic::read(dir.path())),
        }
    }

    /// Sends a tick at regular times, and at the beginning of each phase. Never returns.
    pub async fn run(self: Arc<Self>, machine: Arc<Machine>) {
        let mut stored_at = Instant::now();
        loop {
            let phase = machine.phase();
            let stores = stored_at.elapsed() >= STORE_EVERY;
            if stores {
                stored_at = Instant::now();
            }
            let meter = self.clone();
            let receiver = machine.clone();
            let _ = tokio::task::spawn_blocking(move || meter.tick(&receiver, stores)).await;
            let pause = match phase {
                Phase::Downloading(_) => DOWNLOAD_TICK,
                _ => TICK,
            };
            let _ = tokio::time::timeout(pause, machine.until(|present| present != phase)).await;
        }
    }

    fn tick(&self, machine: &Machine, stores: bool) {
        let allowance = allowance(&self.dir, &self.local, &self.count());
        machine.handle(Event::Tick(allowance));
        if stores {
            self.store();
        }
    }

    /// Writes the totals. Logs a failure; the peer continues.
    pub fn store(&self) {
        let traffic = self.count();
        if traffic.total > 0
            && let Err(error) = traffic.write(self.dir.path())
        {
            tracing::debug!("{error:#}");
        }
    }

    /// Adds the bytes that this peer has sent and received since the last call, and returns the totals.
    fn count(&self) -> MutexGuard<'_, Traffic> {
        let mut traffic = self.traffic.lock().unwrap_or_else(PoisonError::into_inner);
        traffic.add(now(), self.net.take_traffic());
        traffic
    }
}
