//! Fetches the settings, data and records of a run for a new peer, and checks them against its ticket.

use anyhow::{Result, anyhow};
use coordinatorless::config::AgreedConfig;
use coordinatorless::net::{Access, Net};
use coordinatorless::node::join::{self, JoinError};
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{PeerId, Round};
use observer::health;
use observer::output::{Progress, count};
use observer::peer_dir::write_whole;
use tokio::sync::watch;

use super::records::fetch_chain;
use super::start::Fetch;
use super::{admission, arrival, limits, network};
use crate::model::base_model::BaseModel;
use crate::model::captured::must_have_sandbox;
use crate::model::start_model::StartModel;
use crate::peer::meet::Meeting;
use crate::peer::resources::capacity;
use crate::peer::state::directory::{OpenPeer, complete_follow};
use crate::peer::state::machine::Machine;
use crate::peer::state::phase::Event;
use crate::trainer_config::trainer_of;

/// Fills the directory of a new peer. In a cluster, `ticket` has the folder's contacts, and the peer joins with the ticket of
/// a task that answers, or else with the user's.
pub async fn fetch_run(
    peer: &mut OpenPeer,
    net: &Net,
    ticket: &Ticket,
    meeting: Option<&Meeting>,
    machine: &Machine,
) -> Result<()> {
    let chosen = match meeting {
        Some(meeting) => {
            let given = || peer.local.ticket.as_deref()?.parse().ok();
            meeting.await_newest(net, ticket.run, None).await?.or_else(given)
        }
        None => None,
    };
    let ticket = chosen.as_ref().unwrap_or(ticket);
    let name = peer.local.name.clone().unwrap_or_default();
    let (percent, of_start) = watch::channel(None);
    let fetching = fetch_all(peer, net, ticket, machine, percent);
    let fetched = arrival::calling(net, ticket, name, of_start, fetching).await;
    let joined = fetched.and_then(|config| mark_as_joined(peer, &config));
    if joined.is_err()
        && let Some(meeting) = meeting
    {
        meeting.start_again_if_gone(net, ticket).await;
    }
    joined.map_err(|error| admission::explain(net, Some(ticket), error))
}

/// Writes `run.toml` last. Without that file, the next start tries again.
fn mark_as_joined(peer: &mut OpenPeer, config: &AgreedConfig) -> Result<()> {
    complete_follow(&mut peer.local, &peer.dir, &peer.store, &config.settings)?;
    peer.dir.write_own_settings(&peer.local)?;
    write_whole(&peer.dir.run_file(), config.text().as_bytes())
}

/// Converts an error of joining into a message. If no peer of the ticket answers, the message says why, in the words of [`health`].
fn explain_join(error: JoinError, has_relay: bool) -> anyhow::Error {
    match error {
        JoinError::NobodyAnswers { tried, failures, .. } if !failures.is_empty() => anyhow!(
            "cannot connect to the ticket's {}. {} A new ticket (murmur ticket) may name others.",
            count(tried as u64, "peer"),
            health::explain(&failures, has_relay)
        ),
        error => error.into(),
    }
}

async fn fetch_all(
    peer: &OpenPeer,
    net: &Net,
    ticket: &Ticket,
    machine: &Machine,
    percent: watch::Sender<Option<u8>>,
) -> Result<AgreedConfig> {
    let OpenPeer { dir, store, local, .. } = peer;
    let progress = &Progress::new(false);
    let has_relay = local.relay.as_deref() != Some("none");
    let mut peers: Vec<PeerId> = ticket.peers.iter().map(|peer| peer.id).collect();
    let agreed = join::agreed_config(net, ticket, &peers)
        .await
        .map_err(|error| explain_join(error, has_relay))?;
    // The peer that has answered comes first, since the others may be gone.
    let reached = net.reached();
    peers.sort_by_key(|peer| !reached.contains(peer));
    let config = &agreed.settings;
    // A former member of a private run may come without a pass.
    let has_inviters = !config.to_typed().steering.inviters.is_empty();
    if has_inviters {
        net.set_access(Access::Closed);
    }
    progress.line(&format!("The run is called {}.", config.name));
    capacity::must_fit_in_memory(config, None, local)?;
    if !local.is_server() {
        must_have_sandbox(&trainer_of(config)?.0, local)?;
    }
    capacity::must_fit_on_disk(config, 0, dir, local.max_disk)?;
    if let Some(predecessor) = config.predecessor() {
        progress.line(&format!(
            "It succeeds the run {}. A member of that run keeps its key, its --payout-address and its other options only if it joins with --continue OLD_DIR.",
            predecessor.run.short()
        ));
    }
    let start = StartModel::of(config)?;
    let uses_login = local.hub_login == Some(true);
    if !uses_login {
        datasets::source::hub::withhold_token();
    }
    let fetch = start.as_ref().map(|start| Fetch {
        uses_login,
        start,
        net,
        dir,
        peers: &peers,
        progress,
        percent,
    });
    let (mut missing, mut start_bytes) = (Vec::new(), 0);
    if let Some(fetch) = &fetch {
        missing = fetch.missing().await?;
        start_bytes = fetch.lacking_bytes(&missing).await;
    }
    limits::must_allow_model(config, ticket.checkpoint.1, start_bytes, local)?;
    limits::warn_of_shortfalls(config, local)?;
    // With the ticket and all options, `murmur join` continues after a rest or an interruption.
    dir.write_own_settings(local)?;
    machine.handle(Event::Accepted(peer.allowance()));
    network::fetch_data(net, dir, config, local, &peers).await?;
    if let Some((fetch, outline)) = fetch.as_ref().zip(trainer_of(config)?.0.outline()) {
        super::frozen::fetch(fetch, config, outline).await;
    }
    network::fetch_graph(net, dir, config, &peers, progress).await?;
    network::fetch_carried(net, dir, config, &peers).await?;
    super::base_files::fetch(net, &BaseModel::of_run(dir, config), &peers, progress).await?;
    if let Some(fetch) = &fetch {
        // Only the records tell which other new peers may fetch from this one.
        let admit_others = async {
            if has_inviters {
                fetch_chain(net, store, config, ticket, &peers).await?;
                net.set_access(admission::access(store, ticket.run, config)?);
            }
            Ok(())
        };
        fetch.download(missing, admit_others).await?;
    }
    let round = fetch_chain(net, store, config, ticket, &peers).await?;
    // The run may be much further than its ticket.
    limits::must_allow_model(config, round, 0, local)?;
    let base = store.base()?;
    let state = match base {
        Round(0) => String::new(),
        _ => format!(", and the state before them, after round {base}"),
    };
    let records = count(round.0 - base.0, "record");
    if round > Round(0) {
        progress.line(&format!("Fetched and verified {records}{state}."));
    }
    Ok(agreed)
}
