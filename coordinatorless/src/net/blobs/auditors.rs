//! Notes the members that have fetched this peer's latest accumulators, and have not asked for its trace yet. They are replaying
//! a round, and can prove that only with this peer's answer (R25).

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::types::{Hash, PeerId};

/// The number of this peer's last accumulators whose auditors it remembers.
const WATCHED: usize = 3;

#[derive(Debug)]
struct Accumulator {
    root: Hash,
    auditors: BTreeSet<PeerId>,
    asked_at: Option<Instant>,
}

/// Clones share their content.
#[derive(Clone, Debug, Default)]
pub(crate) struct Auditors(Arc<Mutex<VecDeque<Accumulator>>>);

impl Auditors {
    fn watched(&self) -> MutexGuard<'_, VecDeque<Accumulator>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn watch(&self, root: Hash) {
        let mut watched = self.watched();
        watched.truncate(WATCHED - 1);
        watched.push_front(Accumulator {
            root,
            auditors: BTreeSet::new(),
            asked_at: None,
        });
    }

    pub(super) fn on_fetch(&self, member: PeerId, blob: Hash) {
        if let Some(accumulator) = self.watched().iter_mut().find(|one| one.root == blob) {
            accumulator.auditors.insert(member);
            accumulator.asked_at = Some(Instant::now());
        }
    }

    pub fn on_answered(&self, member: &PeerId) {
        for accumulator in self.watched().iter_mut() {
            accumulator.auditors.remove(member);
        }
    }

    /// The time of the last request for one of these accumulators.
    pub fn asked_at(&self) -> Option<Instant> {
        self.watched().iter().filter_map(|one| one.asked_at).max()
    }

    pub fn are_replaying(&self) -> bool {
        self.watched().iter().any(|one| !one.auditors.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_auditor_is_awaited_until_it_has_its_answer_or_the_round_is_old() {
        let auditors = Auditors::default();
        let [ann, bob] = [1, 2].map(|byte| PeerId([byte; 32]));
        let root = Hash::of(b"accumulator");
        auditors.watch(root);
        auditors.on_fetch(ann, Hash::of(b"shard"));
        assert!(!auditors.are_replaying());

        auditors.on_fetch(ann, root);
        auditors.on_fetch(bob, root);
        auditors.on_answered(&ann);
        assert!(auditors.are_replaying());
        auditors.on_answered(&bob);
        assert!(!auditors.are_replaying());

        auditors.on_fetch(ann, root);
        (0..3).for_each(|round| auditors.watch(Hash::of(&[round])));
        assert!(!auditors.are_replaying());
    }
}
