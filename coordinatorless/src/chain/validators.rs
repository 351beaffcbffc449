//! Runs with validators (R52): a few named members keep the records, audit and sign, and all others only train.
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
//! | `escrow` | how often a member is audited, and how many batches it gets |
//! | `openings` | what follows if a member does not open a round |
//! | `disputes` | who decides an accusation |

pub(crate) mod budget;
mod disputes;
pub(super) mod escrow;
mod list;
mod openings;

use super::state::ChainState;
use crate::types::PeerId;

/// The validators after one state of the chain. They are the voters of the next record.
#[derive(Clone, Copy)]
pub struct Validators<'a>(&'a ChainState);

impl<'a> Validators<'a> {
    /// Returns `None` in a run without validators.
    pub fn of(chain: &'a ChainState) -> Option<Self> {
        chain.ledger.has_validators().then_some(Self(chain))
    }

    /// Whether the run has validators.
    pub fn exist(chain: &ChainState) -> bool {
        chain.ledger.has_validators()
    }

    /// Whether the run has validators, and this key is one.
    pub fn include(chain: &ChainState, id: &PeerId) -> bool {
        Validators::of(chain).is_some_and(|all| all.ids().any(|one| one == *id))
    }

    /// The ids, sorted.
    pub fn ids(self) -> impl Iterator<Item = PeerId> + 'a {
        self.0.agreed.weights.iter().map(|(id, _)| *id)
    }

    pub fn count(self) -> usize {
        self.0.agreed.weights.len()
    }

    /// The fewest validators that decide a record, an amendment or a statement: more than two thirds.
    pub fn quorum(self) -> usize {
        2 * self.count() / 3 + 1
    }

    /// Returns the validators that are not `is_present`, if the run waits for them.
    pub fn awaited(self, is_present: impl Fn(&PeerId) -> bool) -> Vec<PeerId> {
        let missing: Vec<PeerId> = self.ids().filter(|id| !is_present(id)).collect();
        match self.count() - missing.len() < self.quorum() {
            true => missing,
            false => Vec::new(),
        }
    }

    pub(super) fn chain(self) -> &'a ChainState {
        self.0
    }
}
