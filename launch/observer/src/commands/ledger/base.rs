//! Directories whose records begin after round 1, because their peer joined from a state or has pruned.

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::store::Store;
use coordinatorless::types::Round;

use crate::output::{quoted, usage};
use crate::peer_dir::PeerDir;

/// Returns the state before a store's first record, or `None` if that is the record of round 1.
pub(super) fn base_state(store: &Store) -> Result<Option<ChainState>> {
    let base = store.base()?;
    if base == Round(0) {
        return Ok(None);
    }
    let stored = store.state_at_or_below(base)?;
    let (_, bytes) = stored.with_context(|| format!("the state after round {base} is missing"))?;
    Ok(Some(ChainState::from_bytes(&bytes)?))
}

/// Says how a directory gets the records before its first one.
pub(super) fn way_to_all(dir: &PeerDir) -> String {
    format!(
        "`murmur join --archive --dir {}` fetches the earlier records, while a member that keeps them all is running",
        quoted(dir.path())
    )
}

/// Returns the error for a round whose record the directory lacks (exit code 2). The records begin after `base`.
pub fn too_early(dir: &PeerDir, round: Round, base: Round) -> anyhow::Error {
    usage(format!(
        "round {round} is older than this directory's records, which begin with round {}; {}",
        base.next(),
        way_to_all(dir)
    ))
}
