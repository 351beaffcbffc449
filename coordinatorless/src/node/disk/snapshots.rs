//! The list of the model's snapshots: those that this peer has, and those that it has taken from other peers.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use crate::store::{Store, StoreError};
use crate::types::*;

/// The name under which the store has the list of snapshots.
const SNAPSHOTS: &str = "snapshots";

/// A snapshot of the agreed model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SnapshotEntry {
    pub branch: Branch,
    pub round: Round,
    /// The model's root, which is also the blob's hash.
    pub model_root: Hash,
    /// Length of the model in bytes.
    pub model_len: u64,
}

pub(in crate::node) fn snapshot_file(folder: &Path, entry: &SnapshotEntry) -> PathBuf {
    folder.join(format!("{}.safetensors", entry.model_root))
}

/// Returns the snapshots in this store, oldest first.
pub fn snapshots(store: &Store) -> Vec<SnapshotEntry> {
    let bytes = store.meta_get(SNAPSHOTS).ok().flatten().unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Replaces the list of snapshots.
pub(in crate::node) fn set_snapshots(store: &Store, entries: &[SnapshotEntry]) -> Result<(), StoreError> {
    store.meta_put(SNAPSHOTS, &serde_json::to_vec(entries).unwrap_or_default())
}

/// Changes the list of snapshots, and returns the new list. Tasks that do so at the same time take turns.
pub(in crate::node) fn change_snapshots(
    store: &Store,
    change: impl FnOnce(&mut Vec<SnapshotEntry>),
) -> Result<Vec<SnapshotEntry>, StoreError> {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let mut all = snapshots(store);
    change(&mut all);
    set_snapshots(store, &all).map(|()| all)
}

/// Lists a snapshot that this peer has fetched, unless it has one that is as new. The peer can then start from it, and serve it.
pub(in crate::node) fn list_fetched(store: &Store, fetched: SnapshotEntry) -> Result<(), StoreError> {
    let list = |all: &mut Vec<SnapshotEntry>| {
        let is_as_new = |entry: &SnapshotEntry| entry.round >= fetched.round && is_certified(store, entry);
        if is_certified(store, &fetched) && !all.iter().any(is_as_new) {
            all.retain(|entry| entry.round < fetched.round);
            all.push(fetched);
        }
    };
    change_snapshots(store, list).map(drop)
}

/// Returns whether the record after the snapshot confirms it: each record contains the root of the model before its
/// round.
pub(in crate::node) fn is_certified(store: &Store, entry: &SnapshotEntry) -> bool {
    match store.record(entry.round.next()) {
        Ok(Some(next)) => next.record.model_root == entry.model_root,
        // The newest round has no successor yet. Then the snapshot must at least be of this peer's branch (its
        // continuation of the run after a split).
        Ok(None) => store
            .record(entry.round)
            .ok()
            .flatten()
            .is_some_and(|own| own.record.slot.branch == entry.branch),
        Err(_) => false,
    }
}
