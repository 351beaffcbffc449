//! The released ways to start a peer. They take a [`PeerFile`], and the peer's other settings from its `peer.toml`.

use std::path::Path;

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::net::{Net, NetEvent};
use coordinatorless::store::Store;
use coordinatorless::wire::Keys;
use observer::output::Progress;
use observer::peer_dir::{OwnSettings, PeerDir, PeerFile};
use tokio::sync::mpsc;

use crate::commands::member::{PeerOptions, Schedule, create_from, run_joined};
use crate::peer::{Prepared, RunOptions, run_until_rest};
use crate::run_file::RunPlan;

/// Everything that [`run`] needs to start a peer. The peer's directory already holds the run's configuration and data.
pub struct Start {
    /// The peer's directory.
    pub dir: PeerDir,
    /// The peer's database, which also locks the directory.
    pub store: Store,
    /// The peer's keys.
    pub keys: Keys,
    /// The settings that this peer does not share with others.
    pub local: PeerFile,
    /// The network.
    pub net: Net,
    /// Events of the network.
    pub events: mpsc::Receiver<NetEvent>,
    /// Options for this start only.
    pub options: RunOptions,
}

/// Runs a peer until a signal such as Ctrl-C ends it, its last round is done, or the run has ended.
///
/// # Errors
/// The disk, the network or the model fails; too few members are left to end the run; or the configuration contradicts itself (exit code 2).
pub async fn run(start: Start) -> Result<()> {
    let stored = start.dir.own_settings();
    if stored.is_err() {
        start.net.shutdown().await;
    }
    let prepared = Prepared {
        local: start.local.with(stored?),
        dir: start.dir,
        store: start.store,
        keys: start.keys,
        net: start.net,
        events: start.events,
        options: start.options,
    };
    run_until_rest(prepared, false).await
}

/// Runs a peer whose directory already contains the run's configuration and data.
///
/// # Errors
/// Another process uses the directory (exit code 2), or the peer fails.
pub fn resume(dir: PeerDir, local: PeerFile, options: RunOptions) -> Result<()> {
    let local = local.with(dir.own_settings()?);
    run_joined(dir, local, options, Schedule::Unbroken)
}

/// Creates a run and its founder's directory.
///
/// # Errors
/// The text cannot be used, or this machine cannot hold the run (exit code 2), or the disk fails.
pub fn create_telling(
    plan: &RunPlan,
    dir: Option<&Path>,
    local: &PeerFile,
    progress: Progress,
) -> Result<(PeerDir, RunConfig)> {
    create_from(plan, None, dir, &local.with(OwnSettings::default()), progress)
}

impl PeerOptions {
    /// Returns the settings in `file`, overridden by the options that were given.
    pub fn over(&self, file: PeerFile) -> PeerFile {
        PeerFile::of(self.applied_to(file.with(OwnSettings::default())))
    }
}
