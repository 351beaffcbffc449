//! Tells members how far this peer is on its way into the run, so that a founder can wait for it, and nobody leaves it behind
//! at the end. An open run admits a serving peer only with a pass, so the members' tickets name it for its calls.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coordinatorless::names::Name;
use coordinatorless::net::Net;
use coordinatorless::node::{Arrival, Lobby, NodeStatus, Reception};
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{PeerId, Round};
use observer::output::Progress;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::peer::compute::auditor::Backlog;
use crate::peer::state::machine::Machine;

const CALL_EVERY: Duration = Duration::from_secs(1);
/// A change of this peer's state is told after this time at the latest.
const LOOK_EVERY: Duration = Duration::from_millis(50);

async fn fetching(net: &Net) -> Option<Arrival> {
    let (len, hash) = net.longest_download()?;
    let percent = net.held(hash).await.min(len).saturating_mul(100) / len.max(1);
    Some(Arrival::Fetching(u8::try_from(percent).ok()))
}

/// Calls the peers of a ticket while a new peer fetches the run's files with `work`. Tells the user if the run has ended.
/// `of_start` has the percentage of the start model while it is downloaded, from whichever source.
pub async fn calling<T>(
    net: &Net,
    ticket: &Ticket,
    name: Name,
    of_start: watch::Receiver<Option<u8>>,
    work: impl Future<Output = T>,
) -> T {
    let (net, hosts) = (net.clone(), Vec::from_iter(ticket.peers.iter().map(|peer| peer.id)));
    // The work may keep its thread for long, to check or convert a model. Dropping the set ends the calls.
    let mut calls = JoinSet::<()>::new();
    calls.spawn(async move {
        let (lobby, mut has_told) = (Lobby::default(), false);
        loop {
            let percent = *of_start.borrow();
            let of_blob = fetching(&net).await.filter(|_| percent.is_none());
            let arrival = of_blob.unwrap_or(Arrival::Fetching(percent));
            let answer = lobby.call(&net, hosts.clone(), &name, arrival).await;
            if answer == Some(Reception::Ended) && !std::mem::replace(&mut has_told, true) {
                Progress::new(false)
                    .line("The run has ended, so there is nothing left to train. This peer fetches the final model.");
            }
            sleep(CALL_EVERY).await;
        }
    });
    work.await
}

/// Returns the voters to call. Trusted and heavy ones come first, because their tickets are the ones that get posted.
fn hosts(node: &NodeStatus) -> Vec<PeerId> {
    let mut voters = node.weights.clone();
    voters.sort_by_cached_key(|(id, weight)| (node.chain.members.is_stranger(id), Reverse(*weight)));
    voters.into_iter().map(|(id, _)| id).collect()
}

/// A peer that has the run's files.
pub(in crate::peer) struct Arriving {
    pub net: Net,
    pub lobby: Lobby,
    pub name: Name,
    pub is_server: bool,
    pub status: watch::Receiver<Option<NodeStatus>>,
    /// A peer is ready only after the evaluation of the first model, which would use up the time of the first round.
    pub backlog: Backlog,
}

impl Arriving {
    /// Calls members whenever this peer lacks the run's model, waits for round 1, or serves without being a member. Ends with the node.
    pub async fn run(self, machine: Arc<Machine>) {
        let (mut told, mut told_at) = (Arrival::Done, Instant::now());
        while self.status.has_changed().is_ok() {
            let node = self.status.borrow().clone();
            let has_model = node.as_ref().is_some_and(|node| node.model.is_some());
            self.lobby.set_ready(has_model && self.backlog.is_empty());
            let arrival = match self.arrival(node.as_ref()) {
                _ if machine.phase().is_stopping() => Arrival::Done,
                Arrival::Loading => fetching(&self.net).await.unwrap_or(Arrival::Loading),
                arrival => arrival,
            };
            let is_news = std::mem::discriminant(&arrival) != std::mem::discriminant(&told);
            if is_news || (arrival != Arrival::Done && told_at.elapsed() >= CALL_EVERY) {
                (told, told_at) = (arrival, Instant::now());
                let hosts = node
                    .as_ref()
                    .map_or_else(|| self.net.reached().into_iter().collect(), hosts);
                self.lobby.call(&self.net, hosts, &self.name, arrival).await;
            }
            sleep(LOOK_EVERY).await;
        }
    }

    fn arrival(&self, node: Option<&NodeStatus>) -> Arrival {
        let Some((chain, (model, _))) = node.and_then(|node| Some((&node.chain, node.model?))) else {
            return Arrival::Loading;
        };
        if model.next() < chain.agreed.round {
            Arrival::Loading
        } else if chain.is_active(&self.net.id()) || self.lobby.has_ended() {
            Arrival::Done
        } else if self.is_server {
            Arrival::Serving
        } else if chain.agreed.round > Round(0) {
            Arrival::Done
        } else if self.backlog.is_empty() {
            Arrival::Ready
        } else {
            Arrival::Loading
        }
    }
}
