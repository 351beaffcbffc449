//! Delays the sign-off of a peer that alone has a part of the text, until the other members have copied that part.

use std::sync::Arc;
use std::time::Duration;

use coordinatorless::node::NodeStatus;
use observer::output::{complain, count};
use observer::signals::StopSignal;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::peer::context::RunContext;
use crate::peer::state::invocation::Mode;
use crate::peer::state::machine::Machine;
use crate::peer::state::phase::{Event, Phase, Reason};
use crate::peer::state::shared::Shared;
use crate::peer::{attendance, copying};

/// The longest stay after the SIGINT of a script.
const SCRIPT_STAY: Duration = Duration::from_secs(45);
/// The longest stay after other signals. A service manager kills the peer after 90 seconds, of which signing off may take 75.
const SERVICE_STAY: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub struct LastCopy {
    machine: Arc<Machine>,
    context: Arc<RunContext>,
    status: watch::Receiver<Option<NodeStatus>>,
}

impl LastCopy {
    pub fn new(shared: &Shared<'_>) -> Self {
        Self {
            machine: shared.machine.clone(),
            context: shared.context.clone(),
            status: shared.status.clone(),
        }
    }

    /// Returns when a peer that was told to stop may sign off. A peer that goes to rest does so at once, because it returns by itself.
    pub async fn hand_over(&self) {
        let Phase::Leaving(_, Reason::Signal(signal)) = self.machine.phase() else {
            return;
        };
        let was_shared = copying::copies(&self.context).is_some_and(|copies| copies.only_here == 0);
        if was_shared || self.machine.invocation.mode != Mode::Member {
            return;
        }
        let limit = longest_stay(signal);
        tokio::select! {
            () = self.stay(limit) => {}
            () = sleep(limit.unwrap_or(Duration::MAX)) => {
                if self.machine.phase().is_staying() {
                    complain("the others have not copied all of the text in time, so this peer signs off; start it again to let them finish");
                }
            }
        }
        self.machine.handle(Event::StayEnds);
    }

    async fn stay(&self, limit: Option<Duration>) {
        let blocks = self.awaited_blocks().await;
        if blocks == 0 {
            return;
        }
        self.machine.handle(Event::StayBegins);
        let bound = limit.map_or(String::new(), |limit| format!(", but at most {} s", limit.as_secs()));
        complain(&format!(
            "only this computer has {} of the text, so the peer goes on until the others have copied them{bound}. With a second Ctrl-C it signs off in good order, and the others cannot train on that part until it returns",
            count(blocks, "block")
        ));
        let copied = async {
            while self.awaited_blocks().await > 0 {
                sleep(LOOK_EVERY).await;
            }
        };
        tokio::select! {
            () = copied => {}
            () = self.machine.until(|phase| !phase.is_staying()) => {}
        }
    }

    /// Returns the number of blocks that the run needs, that only this peer has, and that a peer which is online can take.
    async fn awaited_blocks(&self) -> u64 {
        let config = &self.context.config;
        let is_needed =
            self.status.borrow().as_ref().is_some_and(|node| {
                !node.chain.is_trained(config) && node.chain.settings(config).data.mirrors.is_empty()
            });
        match is_needed {
            true => copying::awaited_blocks(&self.context).await,
            false => 0,
        }
    }
}

/// Returns `None` if a user at a terminal can end the stay.
fn longest_stay(signal: StopSignal) -> Option<Duration> {
    match signal {
        StopSignal::Interrupt if attendance::is_interactive() => None,
        StopSignal::Interrupt => Some(SCRIPT_STAY),
        _ => Some(SERVICE_STAY),
    }
}
