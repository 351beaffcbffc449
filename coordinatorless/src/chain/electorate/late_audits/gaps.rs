//! Gaps: sequences of rounds that are not witnessed (R47).

use std::ops::RangeInclusive;

use rkyv::{Archive, Deserialize, Serialize};

use crate::types::Round;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Gap {
    pub first: Round,
    pub last: Round,
    /// The gap's time on a clock that counts only the rounds that age work.
    pub time: u64,
}

impl Gap {
    /// The round of the snapshot from which peers compute the models of this gap.
    pub fn base(&self, spacing: u64) -> Round {
        witnessed_snapshot(self.first, spacing)
    }
}

/// Returns the round of the last snapshot that a record before round `first` certifies. A record names the model before its round.
pub(crate) fn witnessed_snapshot(first: Round, spacing: u64) -> Round {
    Round(first.0.saturating_sub(2) / spacing * spacing)
}

/// Oldest first.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Gaps(pub(super) Vec<Gap>);

impl Gaps {
    pub fn iter(&self) -> impl Iterator<Item = &Gap> {
        self.0.iter()
    }

    pub fn around(&self, round: Round) -> Option<&Gap> {
        let at = self.0.partition_point(|gap| gap.last < round);
        self.0.get(at).filter(|gap| gap.first <= round)
    }

    pub fn contains(&self, round: Round) -> bool {
        self.around(round).is_some()
    }

    /// Returns the parts of the gaps from round `first` to round `last`.
    pub fn within(&self, first: Round, last: Round) -> impl Iterator<Item = RangeInclusive<u64>> {
        let parts = self
            .iter()
            .map(move |gap| gap.first.max(first).0..=gap.last.min(last).0);
        parts.filter(|rounds| !rounds.is_empty())
    }
}
