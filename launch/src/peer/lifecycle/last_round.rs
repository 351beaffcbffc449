//! Signs a peer off. In a run with validators, the peer stays until it has opened its last finished round to them.

use std::sync::Arc;
use std::time::Duration;

use coordinatorless::node::{Command, NodeStatus};
use coordinatorless::protocol::UnopenedRound;
use coordinatorless::types::SECOND;
use observer::output::{complain, time};
use observer::signals::StopSignal;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::peer::attendance;
use crate::peer::state::machine::Machine;
use crate::peer::state::phase::{Event, Phase, Reason, Role};
use crate::peer::state::shared::Shared;

/// The stay ends this long after a signal that no user has typed. Services and scripts wait for 90 seconds, and the last save
/// must follow.
const UNATTENDED_STAY: Duration = Duration::from_secs(60);

pub struct LastRound {
    machine: Arc<Machine>,
    status: watch::Receiver<Option<NodeStatus>>,
    node: mpsc::Sender<Command>,
}

impl LastRound {
    pub fn new(shared: &Shared<'_>, node: mpsc::Sender<Command>) -> Self {
        Self {
            machine: shared.machine.clone(),
            status: shared.status.clone(),
            node,
        }
    }

    /// Tells the node to leave, and ends its stay if the user or the time limit demands that. The peer was told to stop at
    /// `stopped_at`.
    pub async fn sign_off(self, mut stopped_at: Instant) {
        // Sending fails only if the node has ended.
        let _ = self.node.send(Command::LeaveWhenOpened).await;
        let Some(unopened) = self.until(|unopened| unopened.is_some()).await else {
            return;
        };
        let is_scheduled = |phase| matches!(phase, Phase::Leaving(_, Reason::Schedule));
        if is_scheduled(self.machine.phase()) {
            let next = match self.machine.phase().role() {
                Role::Standby => "",
                Role::Trainer | Role::Server => ", and rests afterwards",
            };
            complain(&format!("{}{next}", reason_to_stay(unopened)));
            self.machine.until(|phase| !is_scheduled(phase)).await;
            stopped_at = Instant::now();
        }
        if let Phase::Leaving(_, Reason::Stay(signal)) = self.machine.handle(Event::StayBegins) {
            self.stay(unopened, signal, stopped_at).await;
        }
        self.machine.handle(Event::StayEnds);
        let _ = self.node.send(Command::Leave).await;
    }

    async fn stay(&self, unopened: UnopenedRound, signal: StopSignal, stopped_at: Instant) {
        let is_attended = signal == StopSignal::Interrupt && attendance::is_interactive();
        let limit = (!is_attended).then(|| UNATTENDED_STAY.saturating_sub(stopped_at.elapsed()));
        let bound = limit.map_or(String::new(), |limit| {
            format!(", but at most {:.0} s", limit.as_secs_f64())
        });
        complain(&format!(
            "{}{bound}. A second Ctrl-C gives up the points of that round, and signs off in good order",
            reason_to_stay(unopened)
        ));
        tokio::select! {
            _ = self.until(|unopened| unopened.is_none()) => {}
            () = self.machine.until(|phase| !phase.is_staying()) => {}
            () = sleep(limit.unwrap_or(Duration::MAX)) => {}
        }
        // The node itself reports an update that it withdraws.
        if let Some(UnopenedRound {
            round,
            deadline_in: None,
        }) = self.until(|_| true).await
        {
            complain(&format!(
                "the validators may still lack the data of round {round}. That round then earns no points, unless this peer starts again within the next rounds"
            ));
        }
    }

    /// Waits until the node's unopened round fulfils a condition, and returns that round. Returns `None` if the node has ended.
    async fn until(&self, holds: impl Fn(Option<UnopenedRound>) -> bool) -> Option<UnopenedRound> {
        let mut status = self.status.clone();
        let found = status.wait_for(|node| holds(node.as_ref().and_then(|node| node.unopened)));
        found.await.ok()?.as_ref()?.unopened
    }
}

fn reason_to_stay(UnopenedRound { round, deadline_in }: UnopenedRound) -> String {
    let duration = match deadline_in {
        Some(left) => format!(
            "until that round ends, in about {} or less",
            time(left.div_ceil(SECOND).max(1) as f64)
        ),
        None => "while they fetch that data, usually for a few seconds".to_owned(),
    };
    format!("the validators pay for round {round} only if they get its data for audits, so this peer stays {duration}")
}
