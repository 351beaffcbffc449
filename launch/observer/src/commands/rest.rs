//! `murmur rest`, and the process that stands in for a resting peer.
//!
//! A peer that must rest signs off, and replaces its process by the small program `murmur`. That frees all its memory, also
//! on the GPU, and the process id stays for service managers. After the rest, this program becomes `murmur join` again.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use coordinatorless::store::Store;

use crate::events::{Diagnosed, Status, StatusFile, now};
use crate::health::{Cause, Diagnosis};
use crate::output::{Progress, quoted, time, usage};
use crate::peer_dir::{DirArg, PeerDir};
use crate::peer_view::PeerView;
use crate::phase::{PeerPhase, publish};
use crate::rest::{Traffic, due, request};
use crate::signals::Signals;
use crate::stored_state::newest_state;
use crate::typed;

/// The first word of the command line of a resting peer. `join --dir DIR` follows.
pub const RESTING: &str = "--resting";
const LONGEST_DAYS: f64 = 365.0;

#[derive(Debug, Args)]
pub struct RestArgs {
    /// How long the peer rests, such as 2h or 1h30m; 0 ends a rest.
    time: String,
    #[command(flatten)]
    dir: DirArg,
}

/// # Errors
/// The peer is not running, or cannot rest (exit code 2).
pub fn run(args: &RestArgs) -> Result<()> {
    // Any number but 0 needs a unit.
    let secs = typed::seconds(&args.time, 1e18)
        .ok()
        .filter(|secs| (0.0..=LONGEST_DAYS * 86_400.0).contains(secs));
    let wrong = || {
        usage(format!(
            "{:?}: expected a time with its unit, up to {LONGEST_DAYS} days, such as 2h or 30min; 0 ends a rest",
            args.time
        ))
    };
    let (secs, dir) = (secs.ok_or_else(wrong)?, args.dir.find());
    let dir = dir.or_else(|error| args.dir.or_joining(error))?;
    let peer = PeerView::read(&dir);
    if secs > 0.0 && peer.phase == PeerPhase::Stopped {
        return Err(usage(format!(
            "the peer in {} is not running, so it needs no rest",
            dir.path().display()
        )));
    }
    let is_validator = || {
        let (chain, me) = (newest_state(&Store::open_read_only(dir.path())?)?, dir.key()?.id());
        anyhow::Ok(chain.is_some_and(|chain| chain.is_validator(&me)))
    };
    // A peer that is still joining has no records.
    if secs > 0.0 && is_validator().unwrap_or(false) {
        return Err(usage(
            "this peer is a validator, so the run needs its votes and audits at all times. To rest, first replace it with murmur propose --set validators=ID,ID,ID,ID",
        ));
    }
    if secs > 0.0 && !peer.can_rest {
        return Err(usage(
            "this peer cannot rest: it was started by `murmur train` or with --meet. Stop it, and start it again later",
        ));
    }
    request(dir.path(), now() + secs)?;
    match due(dir.path(), &dir.own_settings()?, &peer.traffic, now()) {
        _ if secs > 0.0 => println!(
            "The peer signs off, rests for {}, and then goes on by itself.",
            time(secs)
        ),
        Some(text) => println!("{text}"),
        None => println!("The rest is over."),
    }
    Ok(())
}

/// Waits while the peer of the command `join --dir DIR` must rest. Returns `false` if the user has stopped it.
///
/// # Errors
/// Another process has the directory, or the disk fails.
pub fn wait(command: &[OsString]) -> Result<bool> {
    let dir = PeerDir::new(Path::new(
        command.get(2).ok_or_else(|| usage("expected join --dir DIR"))?,
    ));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut signals = Signals::listen();
        let _lock = Store::open(dir.path())?;
publish(dir.path(), PeerPhase::Resting, true);
        tokio::select! {
            rested = rest(&dir) => rested.map(|()| true),
            _ = signals.first() => {
publish(dir.path(), PeerPhase::Stopped, true);
                Progress::new(false).line(&format!("Stopped. To continue: murmur join --dir {}", quoted(dir.path())));
                Ok(false)
            }
        }
    })
}

async fn rest(dir: &PeerDir) -> Result<()> {
    let (local, traffic, mut file) = (dir.own_settings()?, Traffic::read(dir.path()), StatusFile::default());
    let mut show = |cause, text| {
        let Some(mut status) = Status::read(dir.path()) else {
            return Ok(());
        };
        status.stand_still();
        (status.pid, status.updated) = (std::process::id(), now());
        file.update(dir.path(), Diagnosed::new(status, Some(Diagnosis { cause, text })))
    };
    let reason = || due(dir.path(), &local, &traffic, now());
    reason().inspect(|text| Progress::new(false).line(text));
    while let Some(text) = reason() {
        show(Cause::Resting, text)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Progress::new(false).line("The rest is over.");
    publish(dir.path(), PeerPhase::Restarting, true);
    show(Cause::Starting, "Starting: the rest is over.".to_owned())
}
