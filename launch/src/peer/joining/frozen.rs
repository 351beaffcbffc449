//! Makes the graph of a captured model from its skeleton and the Hub's files, which spares the other peers' upload.

use std::fs;

use anyhow::{Result, ensure};
use coordinatorless::config::RunConfig;
use coordinatorless::types::Hash;
use observer::peer_dir::write_whole;
use trainer::graph::Outline;

use super::download::download;
use super::start::Fetch;
use crate::model::start_model::frozen::{Frozen, skeleton_path};
use crate::model::start_model::{place, skeleton};
use crate::peer::resources::capacity::must_fit_downloads;

/// Writes the graph if the run names its frozen weights. After a failure, the caller fetches it from the peers.
pub async fn fetch(start: &Fetch<'_>, config: &RunConfig, outline: &Outline) {
    let Some((frozen, files)) = Frozen::of(config, start.start).filter(|_| !start.dir.start_graph().exists()) else {
        return;
    };
    let fetch = Fetch {
        start: &files,
        percent: start.percent.clone(),
        ..*start
    };
    if let Err(error) = assemble(&fetch, config, &frozen, outline).await {
        start
            .progress
            .line(&format!("The frozen weights come from the other peers: {error:#}."));
    }
    fetch.discard();
}

async fn assemble(fetch: &Fetch<'_>, config: &RunConfig, frozen: &Frozen, outline: &Outline) -> Result<()> {
    // Later members may know only this peer, so it keeps the skeleton in any case.
    let bytes = download(fetch.net, frozen.skeleton, frozen.skeleton_bytes, fetch.peers, drop).await?;
    let path = skeleton_path(fetch.dir);
    place(&path, || fs::write(&path, &bytes))?;
    let mut missing = fetch.missing().await?;
    must_fit_downloads(config, fetch.lacking_bytes(&missing).await, fetch.dir)?;
    fetch.try_hub(&mut missing).await?;
    ensure!(missing.is_empty(), "this peer cannot get them from the Hub");
    let graph = skeleton::fill(&bytes, &fetch.start.paths(fetch.dir), outline.bytes)?;
    ensure!(
        Hash::from_hex(&outline.hash) == Some(Hash::of(&graph)),
        "the Hub's files do not give the run's model"
    );
    write_whole(&fetch.dir.start_graph(), &graph)
}
