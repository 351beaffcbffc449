//! Keeps the starts of a small model's last rounds for audits. Rebuilding one from the last snapshot can take as long as
//! the replay, and all members wait for an auditor whose training is late.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use coordinatorless::types::Hash;

use crate::peer::round_start::RoundStart;

/// The starts of the audited round and of the next one, and of three more while the member's accumulators arrive.
const KEPT: usize = 5;
/// A tiny model's rounds can be far shorter than an audit, so up to this many of its starts share the same memory.
const MOST_KEPT: usize = 64;
/// The most values of one start, so that all together take at most 42 MB.
const MOST_VALUES: usize = 1 << 21;

/// Each start has the hash of the record that led to it.
#[derive(Default)]
pub struct RecentStarts(VecDeque<(Hash, Arc<RoundStart>)>);

impl RecentStarts {
    pub fn add(&mut self, record: Hash, agreed: &[f32], optimizer: &[f32]) {
        let values = agreed.len() + optimizer.len();
        if values <= MOST_VALUES {
            self.0.truncate(MOST_KEPT - 1);
            while self.values() + values > KEPT * MOST_VALUES {
                self.0.pop_back();
            }
            let (agreed, optimizer) = (agreed.to_vec(), optimizer.to_vec());
            self.0.push_front((record, Arc::new(RoundStart { agreed, optimizer })));
        }
    }

    fn values(&self) -> usize {
        self.0
            .iter()
            .map(|(_, start)| start.agreed.len() + start.optimizer.len())
            .sum()
    }

    /// Returns a weak reference, so that audits that wait take no further memory.
    pub fn after(&self, record: Hash) -> Weak<RoundStart> {
        let found = self.0.iter().find(|(hash, _)| *hash == record);
        found.map_or_else(Weak::new, |(_, start)| Arc::downgrade(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_found_by_its_record_until_64_newer_ones_have_come() {
        let mut recent = RecentStarts::default();
        for round in 1..=64 {
            recent.add(Hash([round; 32]), &[round.into()], &[-f32::from(round)]);
        }
        let values = |start: &Weak<RoundStart>| start.upgrade().map(|start| [start.agreed[0], start.optimizer[0]]);
        let waiting = [1, 2, 99].map(|round| recent.after(Hash([round; 32])));
        assert_eq!(
            waiting.each_ref().map(values),
            [Some([1.0, -1.0]), Some([2.0, -2.0]), None]
        );
        recent.add(Hash([65; 32]), &[65.0], &[]);
        assert_eq!(waiting.each_ref().map(values), [None, Some([2.0, -2.0]), None]);
    }

    #[test]
    fn five_starts_of_the_largest_small_model_are_kept() {
        let mut recent = RecentStarts::default();
        for round in 1..=6 {
            recent.add(Hash([round; 32]), &vec![0.0; MOST_VALUES], &[]);
        }
        assert_eq!(
            [1, 2].map(|round| recent.after(Hash([round; 32])).strong_count()),
            [0, 1]
        );
    }

    #[test]
    fn a_large_model_is_not_copied() {
        let mut recent = RecentStarts::default();
        recent.add(Hash::default(), &vec![0.0; MOST_VALUES], &[0.0]);
        assert!(recent.after(Hash::default()).upgrade().is_none());
    }
}
