//! The portions of a set, and the order in which a run reads them.
//!
//! A run reads each portion once, as soon as it has arrived and the one before is used up. Without a new portion, the run
//! repeats all that the set has. So a portion changes no position before its arrival.
//!
//! To append a portion that the set has already *cuts the set back*: the run reads that portion again at once, and drops all later ones.

use super::DataSet;

/// The most portions that a run appends to all its sets together. Each about doubles its set.
pub const MAX_PORTIONS: usize = 128;
/// A run with all its portions can still cut its sets back.
pub const MAX_PORTIONS_AND_CUTS: usize = MAX_PORTIONS + 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Portion {
    pub data: DataSet,
    /// The number of sequences in the set's earlier portions.
    pub offset: u64,
    /// The position in the set at which the run first reads this portion.
    pub start: u64,
}

impl Portion {
    /// Returns the position in the set at which the run has read this portion once.
    pub fn end(&self) -> u64 {
        self.start.saturating_add(self.data.sequences)
    }
}

/// The portions of one set. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Portions(Vec<Portion>);

impl Portions {
    pub(super) fn new(data: DataSet) -> Self {
        Self(vec![Portion {
            data,
            offset: 0,
            start: 0,
        }])
    }

    /// Adds a portion that arrives when the set has reached the position `arrival`.
    pub(super) fn append(&mut self, data: DataSet, arrival: u64) {
        let portion = match self.kept().into_iter().find(|one| one.data == data) {
            Some(known) => Portion {
                start: arrival,
                ..known
            },
            None => Portion {
                data,
                offset: self.sequences(),
                start: self.last().end().max(arrival),
            },
        };
        self.0.push(portion);
    }

    /// Returns the portions that no cut has dropped.
    pub fn kept(&self) -> Vec<Portion> {
        let mut kept = Vec::<Portion>::new();
        for portion in &self.0 {
            kept.retain(|earlier| earlier.offset < portion.offset);
            kept.push(*portion);
        }
        kept
    }

    /// Whether the set has this portion, or has dropped it.
    pub fn has_had(&self, data: DataSet) -> bool {
        self.0.iter().any(|one| one.data == data)
    }

    pub fn all(&self) -> &[Portion] {
        &self.0
    }

    pub fn last(&self) -> Portion {
        self.0[self.0.len() - 1]
    }

    pub fn sequences(&self) -> u64 {
        self.last().offset.saturating_add(self.last().data.sequences)
    }

    /// Returns the portion for a position in the set, and the position in that portion. Both count over all epochs.
    pub fn locate(&self, position: u64) -> (Portion, u64) {
        let at = self.0.iter().rposition(|one| one.start <= position).unwrap_or(0);
        let newest = self.0[at];
        if position < newest.end() || newest.offset == 0 {
            return (newest, position - newest.start);
        }
        let sequences = newest.offset.saturating_add(newest.data.sequences);
        let index = position % sequences;
        let repeated = self.0[self.0[..=at].iter().rposition(|one| one.offset <= index).unwrap_or(0)];
        (
            repeated,
            position / sequences * repeated.data.sequences + (index - repeated.offset),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::ops::Range;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::types::Hash;

    fn read(portions: &Portions, positions: Range<u64>) -> BTreeSet<u64> {
        let located = positions.map(|position| portions.locate(position));
        located
            .map(|(one, position)| one.offset + position % one.data.sequences)
            .collect()
    }

    #[test]
    fn a_cut_drops_the_later_portions_from_its_arrival_on() {
        let data = |number| DataSet::new(Hash([number; 32]), 10);
        let mut portions = Portions::new(data(1));
        (2..=4).for_each(|number| portions.append(data(number), 0));
        let before = portions.clone();
        portions.append(data(2), 25);
        portions.append(data(5), 80);
        assert!((0..25).all(|position| before.locate(position) == portions.locate(position)));
        let numbers =
            |positions: Range<u64>| BTreeSet::from_iter(positions.map(|at| portions.locate(at).0.data.manifest.0[0]));
        assert_eq!(numbers(25..80), BTreeSet::from([1, 2]));
        assert_eq!(numbers(80..200), BTreeSet::from([1, 2, 5]));
        assert!(read(&portions, 90..120).into_iter().eq(0..30));
    }

    proptest! {
        #[test]
        fn a_portion_changes_no_earlier_position_and_an_epoch_covers_all(more in vec((1..30_u64, 0..90_u64), 1..6)) {
            let mut portions = Portions::new(DataSet::new(Hash::default(), 7));
            for (sequences, arrival) in more {
                let before = portions.clone();
                portions.append(DataSet::new(Hash([before.all().len() as u8; 32]), sequences), arrival);
                let new = portions.last();
                let all = portions.sequences();
                prop_assert!((0..arrival).all(|position| before.locate(position) == portions.locate(position)));
                prop_assert!(read(&portions, new.start..new.end()).into_iter().eq(new.offset..all));
                prop_assert!(read(&portions, new.end()..new.end() + all).into_iter().eq(0..all));
            }
        }
    }
}
