//! The owner of what only a run among friends has: votes by recent work (R5), and the time in which a minority has gone on alone (R21).
//!
//! | file | its rules |
//! |---|---|
//! | `votes` | the weights of the next round |
//! | `stall` | when the weights freeze |
//! | `amendments` | what the voters may amend, and with which majority |
//! | `caretaker` | who keeps the votes while no worker is online |

mod amendments;
pub(crate) mod caretaker;
pub(crate) mod stall;
mod votes;

use rkyv::{Archive, Deserialize, Serialize};

use super::view::RunView;
use crate::types::*;

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Friends {
    contested: Option<Contested>,
    stall: Option<Stall>,
    /// The weights with which the last pause has ended.
    resumed_weights: Vec<(PeerId, u64)>,
}

/// A time in which members with at most half of the weight went on alone (R21). The others may have continued
/// elsewhere.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Contested {
    /// The first round of this time. Points earned from here on are contested.
    pub from: Round,
    /// The first round of the branch that members with at most half of the weight began last. Later than `from` if they
    /// went on alone several times.
    pub since: Round,
    /// The weights when this time began.
    pub weights: Vec<(PeerId, u64)>,
}

impl Contested {
    /// Whether the present members had more than half of the weight when this time began.
    pub(super) fn has_majority(&self, is_present: impl Fn(&PeerId) -> bool) -> bool {
        let total: u64 = self.weights.iter().map(|(_, weight)| weight).sum();
        let present = self.weights.iter().filter(|(id, _)| is_present(id));
        present.map(|(_, weight)| weight).sum::<u64>().saturating_mul(2) > total
    }
}

/// The weights that stay while most voters deliver nothing.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
struct Stall {
    /// The round whose record froze the weights.
    since: Round,
    /// The round whose record thaws them, unless the run is idle by then.
    until: Round,
    weights: Vec<(PeerId, u64)>,
}

impl Friends {
    pub fn contested(&self) -> Option<&Contested> {
        self.contested.as_ref()
    }

    /// Begins or prolongs a contested time, if the `survivors` of a regroup after `fork` have at most half of the weight.
    pub(super) fn regroup(&mut self, fork: RunView<'_>, survivors: &[PeerId]) {
        let (voters, round) = (fork.voters(), fork.next_round());
        let weight: u64 = survivors.iter().map(|id| voters.weight_of(id)).sum();
        if weight.saturating_mul(2) <= voters.total() {
            let contested = self.contested.get_or_insert_with(|| Contested {
                from: round,
                since: round,
                weights: fork.votes.weights().to_vec(),
            });
            contested.since = round;
        }
    }

    /// Ends a contested time (in which a minority went on alone) once this branch is final: at least `finality_rounds`
    /// have passed, and members that held more than half of the weight at the beginning of this time work here. No
    /// other branch can replace it then (R21).
    pub(super) fn end_contested_time(&mut self, run: RunView<'_>, record: &Record) {
        self.contested.take_if(|contested| {
            let length = record.slot.round.next().0.saturating_sub(contested.since.0);
            let works = |id: &PeerId| record.commit_of(id).is_some();
            length >= run.config.membership.finality_rounds && contested.has_majority(works)
        });
    }

    /// Keeps the weights with which a pause ends.
    pub(super) fn resume(&mut self, weights: Vec<(PeerId, u64)>) {
        self.resumed_weights = weights;
    }
}
