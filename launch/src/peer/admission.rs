//! A peer's way into a private run: its pass, and its end if the members refuse it.

use std::time::Duration;

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::net::{Access, Admission, Net};
use coordinatorless::node::{Command, NodeError, NodeStatus};
use coordinatorless::pass::Refusal;
use coordinatorless::store::Store;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{PeerId, Round, RunId};
use coordinatorless::wire::Keys;
use observer::output::usage;
use observer::passes::read_pass;
use observer::peer_dir::PeerDir;
use tokio::sync::{mpsc, watch};

/// The members must refuse a peer for this many seconds in a row. They may lack a record for a moment.
const REFUSED_SECS: u32 = 5;

/// Returns the settings with which a peer's network starts. They follow from its last stored state, so that a private
/// run is closed before the node runs.
///
/// # Errors
/// The store or the file with the pass cannot be read.
pub fn at_start(dir: &PeerDir, keys: &Keys, run: RunId, store: &Store, ticket: Option<&Ticket>) -> Result<Admission> {
    let guest = read_pass(dir, run)?.map(|invitation| invitation.accept(run, keys));
    let access = match (dir.run_file().is_file(), &guest) {
        (true, _) => {
            let config = dir.run_config()?;
            let stored = store.state_at_or_below(Round(u64::MAX))?;
            let state = stored.and_then(|(_, bytes)| ChainState::from_bytes(&bytes).ok());
            let state = state.unwrap_or_else(|| ChainState::genesis_of(run, &config));
            state.guest_list(&config).into()
        }
        (false, Some(_)) => Access::Closed,
        (false, None) => Access::Public,
    };
    let hosts = ticket.into_iter().flat_map(|ticket| &ticket.peers);
    Ok(Admission::new(access, guest, hosts.map(|peer| peer.id)))
}

/// Replaces an error of joining by its cause, if a member has refused this peer.
pub fn explain(net: &Net, error: anyhow::Error) -> anyhow::Error {
    let refusal = net.refusals().into_iter().map(|(_, refusal)| refusal).max();
    refusal.map_or(error, error_of)
}

fn error_of(refusal: Refusal) -> anyhow::Error {
    match refusal {
        Refusal::Removed => NodeError::Banned(refusal.to_string()).into(),
        _ => usage(refusal),
    }
}

/// Stops the node once the members refuse this peer, and returns the reason. Returns `None` if the node has stopped.
pub(super) async fn leave_if_refused(
    net: Net,
    config: RunConfig,
    status: watch::Receiver<Option<NodeStatus>>,
    commands: mpsc::Sender<Command>,
) -> Option<anyhow::Error> {
    let mut secs = 0;
    while tokio::time::timeout(Duration::from_secs(1), commands.closed())
        .await
        .is_err()
    {
        let chain = status.borrow().as_ref().map(|status| status.chain.clone());
        let refusal = chain.and_then(|chain| verdict(&chain, &config, net.id(), net.refusals()));
        secs = refusal.map_or(0, |_| secs + 1);
        if let Some(refusal) = refusal.filter(|_| secs >= REFUSED_SECS) {
            let _ = commands.send(Command::Leave).await;
            return Some(error_of(refusal));
        }
    }
    None
}

/// Returns the refusal of members with more than a third of the weight, of whom one is honest. A peer that went on
/// alone also counts the weights from before that.
fn verdict(
    chain: &ChainState,
    config: &RunConfig,
    me: PeerId,
    mut refusals: Vec<(PeerId, Refusal)>,
) -> Option<Refusal> {
    // If the chain has admitted this peer, a member that asks for a pass only lacks records.
    if !refusals.is_empty() && !chain.needs_pass(config, &me) {
        refusals.retain(|(_, refusal)| *refusal == Refusal::Removed);
    }
    let earlier = chain.agreed.contested.as_ref().map(|contested| &contested.weights);
    std::iter::once(&chain.agreed.weights)
        .chain(earlier)
        .find_map(|weights| {
            let refused = |(id, weight): &(PeerId, u64)| Some((*weight, refusals.iter().find(|one| one.0 == *id)?.1));
            let against: u64 = weights.iter().filter_map(refused).map(|(weight, _)| weight).sum();
            let total: u64 = weights.iter().map(|(_, weight)| weight).sum();
            let heaviest = weights.iter().filter_map(refused).max();
            heaviest.filter(|_| against > total / 3).map(|(_, refusal)| refusal)
        })
}
