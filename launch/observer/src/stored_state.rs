//! Reads the chain's state after a peer's last record.

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::store::Store;
use coordinatorless::types::Round;

/// The name under which a store has the state with the roster of round 1.
const GATHERED: &str = "gathered";

/// Stores the state of a run whose founder has gathered members, which no record shows until round 1 is decided.
///
/// # Errors
/// The disk fails.
pub fn keep_gathered(store: &Store, chain: &ChainState) -> Result<()> {
    Ok(store.meta_put(GATHERED, &chain.to_bytes())?)
}

/// Returns the state that has the members which `murmur status` shows: the newest one, or else the gathered one.
///
/// # Errors
/// The store or the state cannot be read.
pub fn present_state(store: &Store) -> Result<Option<ChainState>> {
    if let Some(newest) = newest_state(store)? {
        return Ok(Some(newest));
    }
    let state = store.meta_get(GATHERED)?.map(|bytes| ChainState::from_bytes(&bytes));
    state.transpose().context("the members of round 1 cannot be read")
}

/// Returns the newest state in a peer's store, or `None` if the peer has no record yet.
///
/// # Errors
/// The store or the state cannot be read.
pub fn newest_state(store: &Store) -> Result<Option<ChainState>> {
    let stored = store.state_at_or_below(Round(u64::MAX))?;
    let state = stored.map(|(_, bytes)| ChainState::from_bytes(&bytes));
    state
        .transpose()
        .context("the state after the last record cannot be read")
}
