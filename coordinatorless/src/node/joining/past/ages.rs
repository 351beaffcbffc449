//! The numbers of records that a peer needs, and keeps.

use crate::chain::ChainState;
use crate::config::RunConfig;
use crate::node::model_sync::max_records_after_snapshot;
use crate::protocol::history_window;
use crate::types::Round;

/// A peer joins from a state only if that saves this many records.
pub(super) const YOUNG_ROUNDS: u64 = 1024;
const WEEK_SECS: u64 = 7 * 24 * 3600;

/// Returns the number of last records that a peer needs: those that the protocol and audits look back on, and those
/// since the snapshot before the oldest of them.
pub fn lookback(config: &RunConfig) -> u64 {
    history_window(config).saturating_add(max_records_after_snapshot(config.storage.snapshot_rounds))
}

/// Returns the number of last records that a pruning peer keeps: those of a week, but at least 1,024 more than it needs.
pub fn kept_rounds(config: &RunConfig) -> u64 {
    let week = WEEK_SECS / config.rewards.nominal_round_secs.max(1);
    week.max(lookback(config).saturating_add(YOUNG_ROUNDS))
}

/// Returns the latest base that a peer in this state may have. A contested branch may be replaced from its fork on
/// (R21), so the records around the fork must stay.
pub(super) fn latest_base(config: &RunConfig, state: &ChainState) -> Round {
    let before = |from: Round| Round(from.previous().0.saturating_sub(lookback(config)));
    let contested = state.authority.contested();
    contested.map_or(state.agreed.round, |contested| before(contested.from))
}
