//! Old snapshots, to which a run can go back (R33).
//!
//! The last two snapshots reach back about an hour, but a fault may show only after days. So a peer also keeps its last
//! two snapshots at multiples of `snapshot_rounds * 4^level`. Its id selects one level, and one holder is enough for a
//! rollback. With the default settings, the five levels together reach back three weeks at least.

use super::snapshots::SnapshotEntry;
use crate::store::{Store, StoreError};
use crate::types::*;

/// The name under which the store has the list.
const OLD_SNAPSHOTS: &str = "old_snapshots";
const LEVELS: u32 = 5;
/// Number of snapshots of one level.
const KEPT: usize = 2;
/// A peer keeps all levels of a model with at most this many bytes.
const SMALL_MODEL: u64 = 50_000_000;

/// Returns the old snapshots in this store, oldest first.
pub fn old_snapshots(store: &Store) -> Vec<SnapshotEntry> {
    let bytes = store.meta_get(OLD_SNAPSHOTS).ok().flatten().unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Returns the most old snapshots that a peer keeps of a model with this many bytes, besides its newest ones.
pub fn max_old_snapshots(model_len: u64) -> u64 {
    KEPT as u64 * if model_len <= SMALL_MODEL { LEVELS.into() } else { 1 }
}

/// Takes the newest snapshot of the peer `me`, and returns the old snapshots that must stay.
pub(in crate::node) fn add(
    store: &Store,
    me: &PeerId,
    spacing: u64,
    new: SnapshotEntry,
) -> Result<Vec<SnapshotEntry>, StoreError> {
    let before = old_snapshots(store);
    let has_work = store
        .record(new.round)?
        .is_some_and(|decided| decided.record.work().next().is_some());
    let after = with(before.clone(), me, spacing, new, has_work);
    if after != before {
        store.meta_put(OLD_SNAPSHOTS, &serde_json::to_vec(&after).unwrap_or_default())?;
    }
    Ok(after)
}

fn with(
    mut all: Vec<SnapshotEntry>,
    me: &PeerId,
    spacing: u64,
    new: SnapshotEntry,
    has_work: bool,
) -> Vec<SnapshotEntry> {
    // Later snapshots belong to a branch that this peer has left.
    all.retain(|entry| entry.round < new.round);
    // A model that no longer changes, as in a pause or after it has diverged, must not displace the earlier ones.
    if all.iter().any(|entry| entry.model_root == new.model_root) {
        return all;
    }
    all.push(new);
    let own = 1 + u32::from(me.0[0]) % LEVELS;
    let levels = (1..=LEVELS).filter(|level| *level == own || new.model_len <= SMALL_MODEL);
    let of_level = |level: u32| {
        let each = all.iter().rev().map(|entry| entry.round);
        each.filter(move |round| round.0.is_multiple_of(spacing << (2 * level)))
            .take(KEPT)
    };
    // While a run trains, the newest entries are the peer's ordinary snapshots. A pause adds its own model to them.
    let newest = all
        .iter()
        .rev()
        .take(KEPT + usize::from(!has_work))
        .map(|entry| entry.round);
    let kept: Vec<Round> = levels.flat_map(of_level).chain(newest).collect();
    all.retain(|entry| kept.contains(&entry.round));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rounds that a peer keeps after round 100,000, if the model stops changing in round `stuck`.
    fn kept(first_byte: u8, model_len: u64, stuck: u64) -> Vec<u64> {
        let entry = |round: u64| SnapshotEntry {
            branch: 0,
            round: Round(round),
            model_root: Hash::of(&round.min(stuck).to_le_bytes()),
            model_len,
        };
        let rounds = (32..=100_000).step_by(32);
        let all = rounds.fold(Vec::new(), |all, round| {
            with(all, &PeerId([first_byte; 32]), 32, entry(round), round <= stuck)
        });
        assert!(all.len() as u64 <= max_old_snapshots(model_len) + 3);
        all.iter().map(|entry| entry.round.0).collect()
    }

    #[test]
    fn peers_share_the_levels_of_a_large_model_and_keep_all_of_a_small_one() {
        assert_eq!(kept(0, 4 << 30, u64::MAX), [99_840, 99_968, 100_000]);
        assert_eq!(kept(4, 4 << 30, u64::MAX), [65_536, 98_304, 99_968, 100_000]);
        let all = [65_536, 90_112, 96_256, 98_304, 99_328, 99_840, 99_968, 100_000];
        assert_eq!(kept(0, 1 << 20, u64::MAX), all);
    }

    #[test]
    fn a_model_that_has_stopped_changing_leaves_the_last_good_one_in_place() {
        assert_eq!(kept(0, 4 << 30, 1000), [896, 960, 992, 1024]);
    }
}
