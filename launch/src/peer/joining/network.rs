//! Connects a peer to its run: turns the user's options into a [`NetConfig`], and downloads what a new member needs.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::net::{Admission, Net, NetConfig, NetEvent, Relay, stored_addresses};
use coordinatorless::node::key_use;
use coordinatorless::store::Store;
use coordinatorless::ticket::{PeerAddr, Ticket};
use coordinatorless::types::{Hash, PeerId, RunId};
use coordinatorless::wire::{Keys, Scheme};
use datasets::manifest::{MAX_BLOCKS, MAX_MANIFEST_BYTES};
use datasets::provenance::MAX_PROVENANCE_BYTES;
use datasets::vocabulary::{MAX_VOCABULARY_BYTES, vocabulary_path};
use datasets::{Manifest, Vocabulary, install_list, install_manifest};
use observer::carried::{self, Carried};
use observer::commands::ledger::state_after;
use observer::output::{Bytes, Progress, complain, usage, without_logins};
use observer::peer_dir::{OwnSettings, PeerDir, write_whole};
use observer::stored_state::newest_state;
use tokio::sync::mpsc;
use trainer::graph::Graph;

use super::download::{Meter, download};
use super::{admission, limits};
use crate::model::captured::read_graph;
use crate::peer::resources::capacity;
use crate::peer::state::directory::OpenPeer;
use crate::trainer_config::trainer_of;

/// How long a starting peer waits for its relay.
const RELAY: Duration = Duration::from_secs(10);

/// Returns the peers to contact first: those of the ticket and of `peer.toml`. The network also remembers the peers
/// that it has met.
fn known(local: &OwnSettings, ticket: Option<&Ticket>) -> Vec<PeerAddr> {
    let from_ticket = ticket.into_iter().flat_map(|ticket| ticket.peers.iter().cloned());
    let from_file = local.known.iter().cloned().map(PeerAddr::from);
    from_ticket.chain(from_file).collect()
}

/// Reads `--relay`.
///
/// # Errors
/// `text` is neither `default`, nor `none`, nor a URL without a login (exit code 2).
pub fn relay(text: Option<&str>) -> Result<Relay> {
    match text.unwrap_or("default") {
        "default" => Ok(Relay::Default),
        "none" => Ok(Relay::None),
        url if without_logins(url) != url => Err(usage(format!(
            "--relay {url}: this URL has a login, and every member and every ticket would get it. Name the relay without one"
        ))),
        url if url.starts_with("https://") || url.starts_with("http://") => Ok(Relay::Url(url.to_owned())),
        other => Err(usage(format!(
            "--relay {other}: expected default, none or a URL such as https://relay.example.org"
        ))),
    }
}

/// Asks the members whether another process uses this peer's key. `chain` is the peer's last stored state.
///
/// # Errors
/// Another process uses the key, or the network cannot be opened.
async fn must_have_own_key(
    dir: &PeerDir,
    keys: &Keys,
    chain: ChainState,
    local: &OwnSettings,
    ticket: Option<&Ticket>,
) -> Result<()> {
    let known = [known(local, ticket), stored_addresses(dir.path())].concat();
    let config = config(dir.path(), chain.agreed.run, keys.secret(), local, &known)?;
    Ok(key_use::must_be_free(config, keys.id(), chain).await?)
}

/// Does the same as [`start`] for a peer that has joined its run. A peer that is not to be reachable listens only on this machine.
///
/// # Errors
/// See [`start`] and [`must_have_own_key`].
pub async fn reconnect(
    peer: &OpenPeer,
    ticket: Option<&Ticket>,
    is_reachable: bool,
) -> Result<(Net, mpsc::Receiver<NetEvent>)> {
    let agreed = peer.dir.agreed_config()?;
    let mut local = peer.local.clone();
    if !is_reachable {
        local.bind = Some(([127, 0, 0, 1], 0).into());
        local.relay = Some("none".to_owned());
        local.dht = None;
    } else if let Some(chain) = newest_state(&peer.store)? {
        limits::warn_of_shortfalls(&chain.settings(&agreed.settings), &local)?;
        // A peer without records has signed nothing yet, so its key cannot be in use elsewhere.
        must_have_own_key(&peer.dir, &peer.keys, chain, &local, ticket).await?;
    }
    start(&peer.dir, &peer.store, &peer.keys, agreed.id(), &local, ticket).await
}

/// Opens the peer's port, through which it connects to others and they to it. Waits for the relay, so that the first
/// ticket names it.
///
/// # Errors
/// The port is in use, or `--relay` is not a URL (exit code 2).
pub async fn start(
    dir: &PeerDir,
    store: &Store,
    keys: &Keys,
    run: RunId,
    local: &OwnSettings,
    ticket: Option<&Ticket>,
) -> Result<(Net, mpsc::Receiver<NetEvent>)> {
    let config = config(dir.path(), run, keys.secret(), local, &known(local, ticket))?;
    let has_relay = config.relay != Relay::None;
    let (net, events) = listen(config, admission::at_start(dir, keys, run, store, ticket)?).await?;
    if let Some(public) = local.public_address.and_then(|address| address.0) {
        net.add_public_address(public).await;
    }
    if has_relay && let Err(why) = net.reach_relay(RELAY).await {
        complain(&format!(
            "the relay cannot be reached ({why}). This peer keeps trying; until then its tickets may work only in its own network. `murmur doctor` with the same --relay names the cause, and `murmur ticket` prints a newer ticket"
        ));
    }
    Ok((net, events))
}

/// Joins the network a second time, with a random key and port, to download data while the peer itself may be
/// running. The network layer stores its files in `folder`.
///
/// # Errors
/// See [`start`].
pub async fn visit(dir: &PeerDir, folder: &Path, run: RunId) -> Result<Net> {
    let local = dir.own_settings()?;
    let known = [known(&local, None), stored_addresses(dir.path())].concat();
    let config = NetConfig {
        bind: local.bind.map(|bind| SocketAddr::new(bind.ip(), 0)),
        ..config(folder, run, rand::random(), &local, &known)?
    };
    let admission = match (is_private(dir)? && dir.path().join("key").is_file()).then(|| dir.key()) {
        Some(Ok(member)) => Admission::of_visitor(run, &member, Keys::new(config.secret, Scheme::Ed25519).id()),
        // A public run needs no credential, which would tell the others who is visiting.
        _ => Admission::default(),
    };
    // Incoming messages are ignored.
    Ok(listen(config, admission).await?.0)
}

/// Whether the run is private after the last record, or at its start if the records cannot be read.
fn is_private(dir: &PeerDir) -> Result<bool> {
    let config = dir.run_config()?;
    Ok(match state_after(dir, None) {
        Ok(state) => state.guest_list(&config).is_some(),
        Err(_) => !config.to_typed().steering.inviters.is_empty(),
    })
}

fn config(dir: &Path, run: RunId, secret: [u8; 32], local: &OwnSettings, known: &[PeerAddr]) -> Result<NetConfig> {
    Ok(NetConfig {
        secret,
        run,
        bind: local.bind,
        relay: relay(local.relay.as_deref())?,
        dht: local.dht.unwrap_or_default().then(Vec::new),
        dir: dir.to_owned(),
        max_upload: local.max_upload.map(|bytes| bytes.0),
        max_download: local.max_download.map(|bytes| bytes.0),
        known: known.iter().filter_map(PeerAddr::to_endpoint).collect(),
    })
}

async fn listen(config: NetConfig, admission: Admission) -> Result<(Net, mpsc::Receiver<NetEvent>)> {
    let bind = config.bind;
    let at = bind.map_or("any port".to_owned(), |bind| bind.to_string());
    Net::start(config, admission)
        .await
        .map_err(|error| usage(format!("cannot listen on {at}: {error}")))
}

/// Downloads the description of the run's text: the manifest, the list of sources, the hash of each block, and the
/// vocabulary. The text itself follows block by block, when it is needed ([`crate::peer::text`]).
///
/// # Errors
/// No peer provides it, the disk fails, or the run needs more than the disk or `--max-disk` allows (exit code 2).
pub async fn fetch_data(
    net: &Net,
    dir: &PeerDir,
    config: &RunConfig,
    local: &OwnSettings,
    providers: &[PeerId],
) -> Result<()> {
    let (data, root) = (dir.data(), config.data.manifest);
    let held = |path, hash: Hash| std::fs::read(path).ok().filter(|bytes| Hash::of(bytes) == hash);
    let manifest = match held(datasets::manifest_path(&data), root) {
        Some(bytes) => Manifest::from_bytes(&bytes)?,
        None => install_manifest(
            &data,
            &root.0,
            &fetch(net, root, MAX_MANIFEST_BYTES as u64, providers).await?,
        )?,
    };
    let text = capacity::text_on_disk(&manifest, dir, local);
    capacity::must_fit_on_disk(config, text, dir, local.max_disk)?;
    let list = Hash(manifest.blocks);
    if held(datasets::list_path(&data), list).is_none() {
        install_list(&data, &manifest, &fetch(net, list, 32 * MAX_BLOCKS, providers).await?)?;
    }
    let (sources, path) = (Hash(manifest.sources), datasets::provenance_path(&data));
    if held(path.clone(), sources).is_none() {
        write_whole(
            &path,
            &fetch(net, sources, MAX_PROVENANCE_BYTES as u64, providers).await?,
        )?;
    }
    if Vocabulary::of_dataset(&data, &manifest.tokenizer).is_err() {
        // The manifest was checked: `tokenizer` is the name of a built-in vocabulary, or else the hash of the
        // vocabulary's file.
        let hash = Hash(*blake3::Hash::from_hex(&manifest.tokenizer)?.as_bytes());
        let bytes = fetch(net, hash, MAX_VOCABULARY_BYTES as u64, providers).await?;
        write_whole(&vocabulary_path(&data), &bytes)?;
        Vocabulary::of_dataset(&data, &manifest.tokenizer).context("the run's vocabulary cannot be used")?;
    }
    Ok(())
}

/// Downloads and checks the graph of a captured model, unless it is here or the run has a built-in model.
///
/// # Errors
/// No peer provides it, or the disk fails. Or the graph is refused (exit code 2).
pub async fn fetch_graph(
    net: &Net,
    dir: &PeerDir,
    config: &RunConfig,
    providers: &[PeerId],
    progress: &Progress,
) -> Result<()> {
    let (model, _) = trainer_of(config)?;
    let Some(outline) = model.outline().filter(|outline| read_graph(dir, outline).is_err()) else {
        return Ok(());
    };
    let refused = |why: &dyn std::fmt::Display| {
        usage(format!(
            "the run's own model is refused, so this run cannot be joined: {why}"
        ))
    };
    let hash = Hash::from_hex(&outline.hash).ok_or_else(|| refused(&"its hash is malformed"))?;
    progress.line(&format!(
        "The run has its own model ({}). It is a list of tensor operations without code, and runs in a sandbox.",
        Bytes(outline.bytes)
    ));
    let mut meter = Meter::new(net.held(hash).await, outline.bytes);
    let bytes = download(net, hash, outline.bytes, providers, |held| meter.show(held, progress)).await?;
    let graph = Graph::from_bytes(bytes.into()).and_then(|graph| graph.of_run(outline));
    write_whole(&dir.start_graph(), graph.map_err(|error| refused(&error))?.bytes())
}

/// Downloads the points that a successor run carries over, unless they are here.
///
/// # Errors
/// No peer provides them, or the disk fails.
pub async fn fetch_carried(net: &Net, dir: &PeerDir, config: &RunConfig, providers: &[PeerId]) -> Result<()> {
    let Some(predecessor) = config.predecessor().filter(|named| Carried::read(dir, named).is_err()) else {
        return Ok(());
    };
    let bytes = fetch(net, predecessor.points, carried::MAX_BYTES, providers).await?;
    write_whole(&Carried::path(dir), &bytes)
}

async fn fetch(net: &Net, hash: Hash, limit: u64, providers: &[PeerId]) -> Result<bytes::Bytes> {
    download(net, hash, limit, providers, |_| ()).await
}
