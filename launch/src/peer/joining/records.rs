//! Fetches the run's records: all of them for a new peer, and those that a returning member has missed.

use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::config::{AgreedConfig, RunConfig};
use coordinatorless::net::Net;
use coordinatorless::node::join;
use coordinatorless::store::Store;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{PeerId, Round};
use observer::output::{Progress, count, thousands};
use observer::peer_dir::PeerDir;

use super::admission;
use crate::peer::meet::Meeting;
use crate::peer::state::directory::OpenPeer;

/// Brings a member to the branch and the state from which its node can continue. `ticket` is one that the user has just given.
pub async fn catch_up(peer: &OpenPeer, net: &Net, ticket: Option<&Ticket>, meeting: Option<&Meeting>) -> Result<()> {
    let agreed = peer.dir.agreed_config()?;
    if let Some(meeting) = meeting {
        follow_newest(meeting, net, &peer.store, &agreed).await?;
    }
    let explain = |error| admission::explain(net, ticket, error);
    let skipped = join::after_absence(net, &peer.store, &agreed, ticket).await;
    if skipped.map_err(|error| explain(error.into()))?.is_some() {
        Progress::new(false).line(&format!(
            "The members have deleted the records that this peer missed, so it goes on from their state after round {}. It keeps its key and its points.",
            peer.store.base()?
        ));
    } else if let Some(ticket) = ticket {
        follow_ticket(net, &peer.store, &peer.dir, ticket)
            .await
            .map_err(explain)?;
    }
    Ok(())
}

/// Waits until the newest records of a shared folder can be had. If the other tasks have regrouped meanwhile, fetches their
/// branch before the node runs: several peers that return at once could outvote that branch, and its rounds would be lost.
async fn follow_newest(meeting: &Meeting, net: &Net, store: &Store, agreed: &AgreedConfig) -> Result<()> {
    let (branch, round) = store.tip()?.map_or((0, Round(0)), |(branch, round, _)| (branch, round));
    let newest = meeting.await_newest(net, agreed.id(), Some(round)).await?;
    let Some(ticket) = newest.filter(|ticket| ticket.checkpoint.0 != branch && ticket.checkpoint.1 > round) else {
        return Ok(());
    };
    let peers: Vec<PeerId> = ticket.peers.iter().map(|peer| peer.id).collect();
    match fetch_chain(net, store, &agreed.settings, &ticket, &peers).await {
        Ok(round) => {
            let line = format!("The other tasks have regrouped. This peer follows their branch, in round {round}.");
            Progress::new(false).line(&line);
            Ok(())
        }
        Err(error) => {
            meeting.start_again_if_gone(net, &ticket).await;
            Err(admission::explain(net, Some(&ticket), error))
        }
    }
}

/// Moves this peer to the branch that a new ticket names, if its records are from another one. (A branch is a separate
/// continuation of the run after a split.) The user asked for this with the ticket, so the peer moves even if the run's
/// rules would keep it on its own branch.
async fn follow_ticket(net: &Net, store: &Store, dir: &PeerDir, ticket: &Ticket) -> Result<()> {
    if !join::is_other_branch(store, ticket)? {
        return Ok(());
    }
    let peers: Vec<PeerId> = ticket.peers.iter().map(|peer| peer.id).collect();
    // Asks the ticket's peers first, so that this peer gives up its records only if somebody answers.
    let config = join::run_config(net, ticket, &peers).await?;
    let round = fetch_chain(net, store, &config, ticket, &peers).await?;
    Progress::new(false).line(&format!(
        "The ticket is from another branch than the records in {}, so this peer has changed to that branch, in round {round}.",
        dir.path().display()
    ));
    Ok(())
}

/// Time between two lines about the progress of fetching the records.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Fetches and checks the records, and tells the user how far that is.
pub async fn fetch_chain(
    net: &Net,
    store: &Store,
    config: &RunConfig,
    ticket: &Ticket,
    peers: &[PeerId],
) -> Result<Round> {
    let mut told = Instant::now();
    let mut tell = |done: Round, all: Round| {
        if told.elapsed() >= PROGRESS_EVERY && done < all {
            told = Instant::now();
            let (done, all) = (thousands(done.0), count(all.0, "record"));
            Progress::new(false).line(&format!("Verified {done} of {all}."));
        }
    };
    Ok(join::chain_with_progress(net, store, config, ticket, peers, &mut tell).await?)
}
