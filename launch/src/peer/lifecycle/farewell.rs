//! Tells the user of a peer that has stopped how to continue, and how to try the model.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Result;
use observer::end::RunEnded;
use observer::output::{Progress, quoted, ruined};
use observer::pay::Pay;
use observer::peer_dir::{PeerDir, free_disk};

use crate::peer::compute::checkpoints::better_model;
use crate::peer::state::invocation::{Invocation, Mode};

/// If a peer fails while its disk has fewer free bytes than this, the full disk counts as the cause.
const NO_DISK: u64 = 64 << 10;

/// # Errors
/// The `outcome` is an error, or the run has ended without a usable model.
pub fn tell(peer: &PeerDir, invocation: &Invocation, outcome: Result<()>) -> Result<()> {
    let folder = peer.path();
    let dir = quoted(folder);
    let again = if invocation.mode == Mode::Cluster || !peer.run_file().is_file() {
        "the same command".to_owned()
    } else if invocation.is_reachable() {
        format!("murmur join --dir {dir}")
    } else {
        format!("murmur train RUN --dir {dir}")
    };
    outcome.map_err(|error| match is_disk_full(&error, folder) {
        true => error.context(format!(
            "the disk of {dir} is full; free some space, then continue with {again}"
        )),
        false => error,
    })?;
    let progress = Progress::new(false);
    let end = RunEnded::read(folder);
    match end {
        // A script must not export an earlier model as the run's result.
        Some(end) if end.model_root.is_none() => anyhow::bail!("{}", end.in_words()),
        Some(end) if end.ruin.is_some() => return Err(ruined(end.in_words())),
        Some(end) => {
            progress.line(&end.in_words());
            if !Pay::read(folder).is_empty() {
                progress.line(&format!(
                    "A sponsor pays for points. To claim your money, or with --all that of all members: murmur payout claim --rpc URL --send --key-file FILE --dir {dir}"
                ));
            }
        }
        None => {
            let repairs = observer::repairs::of_peer(folder)
                .map(|text| text + " ")
                .unwrap_or_default();
            progress.line(&format!("{repairs}Stopped. To continue: {again}"));
        }
    }
    for step in observer::next_steps::for_model(peer, crate::model::learned::has_answers(peer)) {
        progress.line(&step.to_string());
    }
    if let Some(better) = better_model(peer) {
        progress.line(&better);
    }
    Ok(())
}

/// Returns whether a peer ended because the disk of its folder is full.
fn is_disk_full(error: &anyhow::Error, folder: &Path) -> bool {
    let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
    let is_named = causes.any(|cause| matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
    // The blob store does not report a full disk: its task ends, and later requests get no answer. So this checks the free space, too.
    is_named || free_disk(folder).is_ok_and(|free| free < NO_DISK)
}
