//! Makes a peer leave its run when a signal says so or a rest is due, and counts its traffic for that.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use coordinatorless::net::Net;
use coordinatorless::node::Command;
use observer::events::now;
use observer::output::{complain, exit};
use observer::peer_dir::{OwnSettings, PeerDir};
use observer::rest::{Traffic, due};
use observer::signals::Signals;
use tokio::sync::mpsc;

use super::data::ranges;
use super::standby;

/// The seconds of traffic that a crash may leave uncounted.
pub(super) const STORE_SECS: u64 = 5;

/// The error with which a peer stops for a rest.
#[derive(Debug)]
pub struct RestIsDue;

impl fmt::Display for RestIsDue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this peer has signed off for a rest")
    }
}

impl std::error::Error for RestIsDue {}

pub struct Leaving {
    dir: PeerDir,
    net: Net,
    /// `None` for a peer that cannot rest.
    local: Option<OwnSettings>,
    /// The traffic of all starts.
    traffic: Mutex<Traffic>,
    has_signal: AtomicBool,
    is_rest_due: AtomicBool,
}

impl Leaving {
    pub fn new(dir: &PeerDir, net: &Net, local: Option<OwnSettings>) -> Arc<Self> {
        Arc::new(Self {
            traffic: Mutex::new(Traffic::read(dir.path())),
            dir: dir.clone(),
            net: net.clone(),
            local,
            has_signal: AtomicBool::new(false),
            is_rest_due: AtomicBool::new(false),
        })
    }

    pub fn has_begun(&self) -> bool {
        self.has_signal.load(Ordering::Relaxed) || self.is_for_rest()
    }

    pub fn is_for_rest(&self) -> bool {
        self.is_rest_due.load(Ordering::Relaxed) && !self.has_signal.load(Ordering::Relaxed)
    }

    /// Whether the peer starts again after its node has stopped. One that stands by stops by itself when it is relieved.
    pub fn starts_again(&self) -> bool {
        let stands_by = self.local.as_ref().is_some_and(|local| local.stands_by);
        self.is_for_rest() || (stands_by && !self.has_begun())
    }

    /// Sends the command to leave when it is due. At the second signal, ends the process at once.
    pub async fn listen(self: Arc<Self>, commands: mpsc::Sender<Command>) {
        let by_signal = async {
            let mut signals = Signals::listen();
            signals.first().await;
            self.has_signal.store(true, Ordering::Relaxed);
            complain("saving and leaving. A second Ctrl-C stops at once, which counts as a crash and may cost points");
            let _ = commands.send(Command::Leave).await;
            signals.next().await;
            exit(130)
        };
        let for_rest = async {
            for secs in 0.. {
                let this = self.clone();
                let is_due = tokio::task::spawn_blocking(move || this.count_traffic(secs % STORE_SECS == 0)).await;
                if is_due.unwrap_or(false) && !self.is_rest_due.swap(true, Ordering::Relaxed) {
                    let _ = commands.send(Command::Leave).await;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let ((), ()) = tokio::join!(by_signal, for_rest);
    }

    /// Adds the traffic since the last call, and writes the totals if it `stores`. Returns whether a rest is due, or
    /// whether a peer that stands by must stop that.
    pub fn count_traffic(&self, stores: bool) -> bool {
        let traffic = &mut *self.traffic.lock().unwrap_or_else(PoisonError::into_inner);
        add_traffic(traffic, &self.net);
        if stores
            && traffic.total > 0
            && let Err(error) = traffic.write(self.dir.path())
        {
            tracing::debug!("{error:#}");
        }
        self.local.as_ref().is_some_and(|local| match local.stands_by {
            true => standby::allowing_rest(self.dir.path(), local, traffic).is_none(),
            false => due(self.dir.path(), local, traffic, now()).is_some(),
        })
    }
}

/// Adds the bytes that this peer has sent and received since the last call.
pub(super) fn add_traffic(traffic: &mut Traffic, net: &Net) {
    traffic.add(now(), net.take_traffic() + ranges::RECEIVED.swap(0, Ordering::Relaxed));
}
