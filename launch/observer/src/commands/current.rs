//! Reads the state after a peer's last record, and finds out whether it is current. Commands that move money need that.

use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::store::Store;

use super::ledger::state_after;
use crate::output::{complain, quoted, usage};
use crate::peer_dir::PeerDir;
use crate::peer_view::PeerView;
use crate::phase::PeerPhase;

/// The usual limit of the wait for a running peer to reach the voters, and to fetch their records.
const PATIENCE: Duration = Duration::from_secs(60);
/// A wait is mentioned once it has lasted so long.
const SILENCE: Duration = Duration::from_secs(2);

/// Returns the state after a peer's last record, and its run's first settings.
pub(super) fn last_state(dir: &PeerDir) -> Result<(ChainState, RunConfig)> {
    let agreed = dir.agreed_config()?;
    let state = match Store::open_read_only(dir.path()).map_err(usage)?.tip()? {
        Some(_) => state_after(dir, None)?,
        None => ChainState::genesis_of(agreed.id(), &agreed.settings),
    };
    Ok((state, agreed.settings))
}

/// Returns `None` if the peer has the run's end, or follows the run now. Otherwise returns why it may lack records, and how it
/// gets them. Waits for a while if the peer runs.
///
/// # Errors
/// The records cannot be read.
pub(super) fn doubt(dir: &PeerDir) -> Result<Option<String>> {
    let (began, mut is_told) = (Instant::now(), false);
    let (path, again) = (quoted(dir.path()), "and repeat this command while it runs");
    loop {
        // This order notices a peer that stops because it has just found the end.
        let (peer, (state, config)) = (PeerView::read(dir), last_state(dir)?);
        if state.has_ended_for_good(&config) || peer.outlook.is_some_and(|outlook| outlook.is_up_to_date) {
            return Ok(None);
        }
        // The voters answer a peer that is no member only after each new record.
        let rounds = if state.is_active(&dir.key()?.id()) { 0 } else { 2 };
        let patience = PATIENCE.max(Duration::from_secs(config.rewards.nominal_round_secs).saturating_mul(rounds));
        let why = match peer.phase {
            PeerPhase::Stopped => format!("it has stopped. Start it with `murmur join --dir {path}`, {again}"),
            PeerPhase::Resting => format!("it rests. Wait until it wakes, {again}"),
            _ if began.elapsed() >= patience => format!(
                "it is behind, or too few voters answer. Repeat this command when `murmur status --dir {path}` says that it is healthy"
            ),
            _ => {
                if began.elapsed() >= SILENCE && !std::mem::replace(&mut is_told, true) {
                    complain("waiting until this peer has the run's newest records");
                }
                std::thread::sleep(Duration::from_millis(250));
                continue;
            }
        };
        let round = state.agreed.round;
        return Ok(Some(format!(
            "the run may have gone on after round {round}, where this peer's records end: {why}"
        )));
    }
}
