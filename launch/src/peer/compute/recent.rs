//! Keeps the starts of a small model's last rounds for audits. Rebuilding one from the last snapshot can take as long as
//! the replay, and all members wait for an auditor whose training is late.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use coordinatorless::types::Hash;

use crate::peer::round_start::RoundStart;

/// The starts of the audited round and of the next one, and of three more while the member's accumulators arrive.
const KEPT: usize = 5;
/// The most values of one start, so that all together take at most 42 MB.
const MOST_VALUES: usize = 1 << 21;

/// Each start has the hash of the record that led to it.
#[derive(Default)]
pub struct RecentStarts(VecDeque<(Hash, Arc<RoundStart>)>);

impl RecentStarts {
    pub fn add(&mut self, record: Hash, agreed: &[f32], optimizer: &[f32]) {
        if agreed.len() + optimizer.len() <= MOST_VALUES {
            self.0.truncate(KEPT - 1);
            let (agreed, optimizer) = (agreed.to_vec(), optimizer.to_vec());
            self.0.push_front((record, Arc::new(RoundStart { agreed, optimizer })));
        }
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
    fn a_start_is_found_by_its_record_until_five_newer_ones_have_come() {
        let mut recent = RecentStarts::default();
        for round in 1..=5 {
            recent.add(Hash([round; 32]), &[round.into()], &[-f32::from(round)]);
        }
        let values = |start: &Weak<RoundStart>| start.upgrade().map(|start| [start.agreed[0], start.optimizer[0]]);
        let waiting = [1, 2, 9].map(|round| recent.after(Hash([round; 32])));
        assert_eq!(
            waiting.each_ref().map(values),
            [Some([1.0, -1.0]), Some([2.0, -2.0]), None]
        );
        recent.add(Hash([6; 32]), &[6.0], &[]);
        assert_eq!(waiting.each_ref().map(values), [None, Some([2.0, -2.0]), None]);
    }

    #[test]
    fn a_large_model_is_not_copied() {
        let mut recent = RecentStarts::default();
        recent.add(Hash::default(), &vec![0.0; MOST_VALUES], &[0.0]);
        assert!(recent.after(Hash::default()).upgrade().is_none());
    }
}
