//! Stores the verdicts of this peer's recent audits that have matched, so that a restart need not repeat them. A peer that
//! stops also stores the matches that other auditors have left with it.

use crate::store::{Store, StoreError};
use crate::types::{Round, SignedVerdict, Verdict};
use crate::wire::Canonical;

/// Name of the verdicts in the store.
const KEY: &str = "matches";
/// Name of the other auditors' verdicts in the store.
const POOLED: &str = "pooled_matches";

fn read_list<List: Canonical + Default>(store: &Store, key: &str) -> Result<List, StoreError> {
    let bytes = store.meta_get(key)?;
    Ok(bytes
        .and_then(|bytes| List::from_canonical(&bytes).ok())
        .unwrap_or_default())
}

pub(in crate::node) fn read(store: &Store) -> Result<Vec<Verdict>, StoreError> {
    read_list(store, KEY)
}

/// Returns the verdicts of [`write_pooled`]. They may be outdated, so the protocol checks them again.
pub(in crate::node) fn read_pooled(store: &Store) -> Result<Vec<SignedVerdict>, StoreError> {
    read_list(store, POOLED)
}

pub(in crate::node) fn write_pooled(store: &Store, verdicts: &Vec<SignedVerdict>) -> Result<(), StoreError> {
    if verdicts.is_empty() {
        return Ok(());
    }
    store.meta_put(POOLED, &verdicts.to_canonical())
}

pub(in crate::node) fn write(store: &Store, verdicts: &Vec<Verdict>) -> Result<(), StoreError> {
    store.meta_put(KEY, &verdicts.to_canonical())
}

/// Forgets the verdicts on rounds after `fork`. This must come before other records take their place.
pub(in crate::node) fn roll_back(store: &Store, fork: Round) -> Result<(), StoreError> {
    let mut verdicts = read(store)?;
    verdicts.retain(|verdict| verdict.slot.round <= fork);
    write(store, &verdicts)
}
