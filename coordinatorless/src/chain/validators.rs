//! The owner of what only a run with validators has (R43). A few named members keep the records, audit and sign, and all others only train.
//!
//! Each validator has one vote, whatever its work or its hours. The run halts without a quorum, so every record is final at once.
//! Such a run has an entry test for strangers, but no frozen weights or hand-overs.
//!
//! **Only an amendment removes a validator.** It cannot leave, and is neither evicted nor banned, since liars could otherwise wear the
//! quorum down. A conviction takes its unvested points.
//!
//! | file | its rules |
//! |---|---|
//! | `list` | how the list changes |
//! | `escrow`, `budget` | how often a member is audited, and how many batches it gets (R46) |
//! | `openings` | what follows if a member does not open a round (R47) |
//! | `unclear` | what follows if audits of a member keep ending unclear (R48) |
//! | `disputes` | who decides an accusation |

pub(crate) mod budget;
mod disputes;
pub mod escrow;
mod list;
pub(crate) mod openings;
pub(crate) mod unclear;

use rkyv::{Archive, Deserialize, Serialize};

use crate::types::{PeerId, Round};

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Validators {
    /// The voters of the next record, sorted.
    list: Vec<PeerId>,
    plans: Vec<AuditPlan>,
}

/// The audits of one round that can still be audited or penalized.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
struct AuditPlan {
    round: Round,
    /// For each claim of the round, the chance with which each validator replays it.
    chances: Vec<u32>,
    /// One entry for each report that a member has not opened this round.
    unopened: Vec<PeerId>,
}

impl Validators {
    pub(super) fn new(list: &[PeerId]) -> Self {
        let mut validators = Self {
            list: Vec::new(),
            plans: Vec::new(),
        };
        validators.replace(list);
        validators
    }

    /// Takes the list from a run's settings, unless it is empty.
    pub(super) fn replace(&mut self, list: &[PeerId]) {
        if !list.is_empty() {
            self.list = list.to_vec();
            self.list.sort();
        }
    }

    /// The ids, sorted.
    pub fn ids(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.list.iter().copied()
    }

    pub fn count(&self) -> usize {
        self.list.len()
    }

    /// Each validator has one vote.
    pub(super) fn weights(&self) -> Vec<(PeerId, u64)> {
        self.ids().map(|id| (id, 1)).collect()
    }

    /// The fewest validators that decide a record, an amendment or a statement: more than two thirds.
    pub fn quorum(&self) -> usize {
        2 * self.count() / 3 + 1
    }

    /// Returns the validators that are not `is_present`, if the run waits for them.
    pub fn awaited(&self, is_present: impl Fn(&PeerId) -> bool) -> Vec<PeerId> {
        let missing: Vec<PeerId> = self.ids().filter(|id| !is_present(id)).collect();
        match self.count() - missing.len() < self.quorum() {
            true => missing,
            false => Vec::new(),
        }
    }
}
