//! A peer's way into a run: its pass, and its end if the members refuse it.

use std::time::Duration;

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::net::{Access, Admission, Net};
use coordinatorless::node::{Command, NodeError, NodeStatus};
use coordinatorless::pass::Refusal;
use coordinatorless::store::Store;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{PeerId, RunId};
use coordinatorless::wire::Keys;
use observer::output::{describe, quoted, usage};
use observer::passes::{forget_pass, read_pass};
use observer::peer_dir::PeerDir;
use observer::place::why_void;
use observer::stored_state::newest_state;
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
        (true, _) => access(store, run, &dir.run_config()?)?,
        (false, Some(_)) => Access::Closed,
        (false, None) => Access::Public,
    };
    let hosts = ticket.into_iter().flat_map(|ticket| &ticket.peers);
    Ok(Admission::new(access, guest, hosts.map(|peer| peer.id)))
}

/// Returns the peers that the run admits after the last stored record.
///
/// # Errors
/// The store cannot be read.
pub fn access(store: &Store, run: RunId, config: &RunConfig) -> Result<Access> {
    let state = newest_state(store)?.unwrap_or_else(|| ChainState::genesis_of(run, config));
    Ok(state.guest_list(config).into())
}

/// Adds the cause to an error of joining, if a peer of the ticket that the user has just given has refused this peer.
pub fn explain(net: &Net, ticket: Option<&Ticket>, error: anyhow::Error) -> anyhow::Error {
    let is_host = |id: &PeerId| ticket.is_some_and(|ticket| ticket.peers.iter().any(|peer| peer.id == *id));
    let of_hosts = net.refusals().into_iter().filter(|(id, _)| is_host(id));
    match of_hosts.map(|(_, refusal)| refusal).max() {
        Some(refusal) => error_of(refusal, format!("{refusal} (joining failed: {})", describe(&error))),
        None => error,
    }
}

fn error_of(refusal: Refusal, message: String) -> anyhow::Error {
    match refusal {
        Refusal::Removed => NodeError::Banned(message).into(),
        _ => usage(message),
    }
}

/// Stops the node once the members refuse this peer, and fails with the reason.
pub(in crate::peer) async fn leave_if_refused(
    net: Net,
    (dir, run): (PeerDir, RunId),
    config: RunConfig,
    status: watch::Receiver<Option<NodeStatus>>,
    commands: mpsc::Sender<Command>,
) -> Result<()> {
    let (mut secs, mut round, mut invitation) = (0, None, read_pass(&dir, run)?);
    let mut has_warned = false;
    while tokio::time::timeout(Duration::from_secs(1), commands.closed())
        .await
        .is_err()
    {
        let state = status
            .borrow()
            .as_ref()
            .map(|status| (status.chain.clone(), status.is_up_to_date));
        let Some((chain, is_up_to_date)) = state else { continue };
        let void = invitation
            .as_ref()
            .and_then(|one| why_void(one.pass(), &chain, &config, net.id()));
        // A later record may undo the other refusals, or show that this peer has taken its seat in time.
        if let Some(refusal) = void.filter(|refusal| is_up_to_date || *refusal == Refusal::UsedUp) {
            invitation = None;
            if let Err(error) = give_up_pass(&dir, refusal, chain.is_active(&net.id())) {
                let _ = commands.send(Command::Leave).await;
                return Err(error);
            }
        }
        let is_seated = chain.strangers.holds_scarce_place(chain.view(&config), &net.id());
        if invitation.is_some() && is_seated && is_up_to_date && !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                "this peer still has its seat as a stranger, so the run does not take its invitation. Stop it until `murmur status` of another member no longer lists it, and start it again"
            );
        }
        // The weights may be out of date while records arrive. A peer that went on alone makes its own records.
        let has_records =
            round.replace(chain.agreed.round) != Some(chain.agreed.round) && chain.authority.contested().is_none();
        let refusal = verdict(&chain, &config, net.id(), net.refusals(), &net.connected()).filter(|_| !has_records);
        // A public run serves everybody, so only its records tell a peer of its bar.
        let is_barred = is_up_to_date && chain.typed_settings(&config).steering.barred.contains(&net.id());
        let refusal = refusal.or((is_barred && !chain.is_active(&net.id())).then_some(Refusal::Removed));
        secs = refusal.map_or(0, |_| secs + 1);
        if let Some(refusal) = refusal.filter(|_| secs >= REFUSED_SECS) {
            let _ = commands.send(Command::Leave).await;
            return Err(error_of(refusal, refusal.to_string()));
        }
    }
    Ok(())
}

/// Forgets a void pass, and tells the user. The peer goes on as a stranger, unless its user expects a validator's seat.
/// A pass that expires during a stranger's stay ends nothing.
fn give_up_pass(dir: &PeerDir, refusal: Refusal, is_member: bool) -> Result<()> {
    forget_pass(dir)?;
    let reason = format!("this invitation is void, because {}", refusal.reason());
    if dir.own_settings()?.accepts_duties && !(is_member && refusal == Refusal::Expired) {
        return Err(usage(format!(
            "{reason}. Ask its sender for a new line from `murmur invite --owners 1`, and join with that. To train as a stranger meanwhile: murmur join --dir {}",
            quoted(dir.path())
        )));
    }
    tracing::warn!("{reason}. This peer takes part as a stranger, which needs the entry test");
    Ok(())
}

/// Returns the refusal of members with more than a third of the weight, of whom one is honest. A peer that went on
/// alone also counts the weights from before that.
///
/// Returns `None` in a public run, and while a voter among the `connected` peers admits this peer: the weights may be
/// out of date.
fn verdict(
    chain: &ChainState,
    config: &RunConfig,
    me: PeerId,
    mut refusals: Vec<(PeerId, Refusal)>,
    connected: &[PeerId],
) -> Option<Refusal> {
    if refusals.is_empty() {
        return None;
    }
    let own = chain.guest_list(config)?.check_peer(&me);
    let admits = |id: &PeerId| connected.contains(id) && refusals.iter().all(|one| one.0 != *id);
    if own != Err(Refusal::Removed) && chain.votes.weights().iter().any(|(id, _)| admits(id)) {
        return None;
    }
    // If the chain has admitted this peer, a member that asks for a pass only lacks records.
    if own != Err(Refusal::NoPass) {
        refusals.retain(|(_, refusal)| *refusal == Refusal::Removed);
    }
    let earlier = chain.authority.contested().map(|contested| &contested.weights[..]);
    std::iter::once(chain.votes.weights())
        .chain(earlier)
        .find_map(|weights| {
            let refused = |(id, weight): &(PeerId, u64)| Some((*weight, refusals.iter().find(|one| one.0 == *id)?.1));
            let against: u64 = weights.iter().filter_map(refused).map(|(weight, _)| weight).sum();
            let total: u64 = weights.iter().map(|(_, weight)| weight).sum();
            let heaviest = weights.iter().filter_map(refused).max();
            heaviest.filter(|_| against > total / 3).map(|(_, refusal)| refusal)
        })
}
