//! Lists of values that are sorted by peer, so that equal contents have equal bytes.

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use crate::types::PeerId;

/// Returns a key's number in a list that is sorted by id; 0 if it has none.
pub(super) fn number_of(list: &[(PeerId, u64)], id: &PeerId) -> u64 {
    list.binary_search_by_key(id, |(id, _)| *id).map_or(0, |at| list[at].1)
}

/// At most one value for each peer.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ById<T>(Vec<(PeerId, T)>);

impl<T: Copy + Default> ById<T> {
    fn search(&self, id: &PeerId) -> Result<usize, usize> {
        self.0.binary_search_by_key(id, |(id, _)| *id)
    }

    /// Returns a peer's value, or the default if it has none.
    pub fn of(&self, id: &PeerId) -> T {
        self.search(id).map(|at| self.0[at].1).unwrap_or_default()
    }

    pub fn iter(&self) -> impl Iterator<Item = (PeerId, T)> {
        self.0.iter().copied()
    }

    pub fn insert(&mut self, id: PeerId, value: T) {
        match self.search(&id) {
            Ok(at) => self.0[at].1 = value,
            Err(at) => self.0.insert(at, (id, value)),
        }
    }

    pub fn remove(&mut self, id: &PeerId) {
        if let Ok(at) = self.search(id) {
            self.0.remove(at);
        }
    }
}

/// A peer that has several values keeps the last one.
impl<T> FromIterator<(PeerId, T)> for ById<T> {
    fn from_iter<I: IntoIterator<Item = (PeerId, T)>>(values: I) -> Self {
        let mut sorted = BTreeMap::new();
        sorted.extend(values);
        Self(sorted.into_iter().collect())
    }
}
