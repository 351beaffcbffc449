//! The owner of the votes on the next record: the voters' weights (R5, R43), and the order of proposers (R10).
//!
//! The run's [`Authority`](crate::chain::Authority) chooses the weights.

use rkyv::{Archive, Deserialize, Serialize};

use super::members::Members;
use crate::chain::by_id::number_of;
use crate::chain::position::Position;
use crate::types::*;
use crate::voters::Voters;

/// A member that failed as proposer comes last in the order of proposers for this many rounds (R10).
const DEMOTED_ROUNDS: u64 = 2;
/// Maximum number of views (attempts to agree) of a round for which a state stores the proposers.
const REMEMBERED_VIEWS: View = 16;
/// The weight of a voter that has no recent work.
pub(in crate::chain) const NOMINAL_WEIGHT: u64 = 1;

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Votes {
    weights: Vec<(PeerId, u64)>,
    /// Members that recently failed as proposers, each with the last round in which it comes last in the order of
    /// proposers.
    failed_proposers: Vec<(PeerId, Round)>,
    /// Proposers of the first views: those of the last decided round, then those of the next round.
    proposers: [Vec<PeerId>; 2],
}

impl Votes {
    /// Voting weights for the next round, sorted by id.
    pub fn weights(&self) -> &[(PeerId, u64)] {
        &self.weights
    }

    pub fn is_voter(&self, id: &PeerId) -> bool {
        number_of(&self.weights, id) > 0
    }

    /// Whether a member votes and is not on probation. Anybody can become a member at no cost, so peers rely on
    /// established members wherever a single member could do harm.
    pub fn is_established(&self, members: &Members, id: &PeerId) -> bool {
        self.is_voter(id) && !members.is_on_probation(id)
    }

    pub(in crate::chain) fn are_nominal(&self) -> bool {
        self.weights.iter().all(|(_, weight)| *weight == NOMINAL_WEIGHT)
    }

    /// Returns the voters, in the order of proposers that this `seed` draws.
    pub(in crate::chain) fn voters(&self, seed: [u8; 32], members: &Members, are_validators: bool) -> Voters {
        // A validator may be busy with audits. If it came last for that, a liar that audits nothing would propose every record.
        let unreliable = members
            .iter()
            .filter(|member| member.missed_rounds > 0 && !are_validators);
        let failed = self.failed_proposers.iter().map(|(id, _)| *id);
        let last = failed.chain(unreliable.map(|member| member.id)).collect();
        Voters::new(self.weights.clone(), seed, last)
    }

    /// Lets the members that failed as proposers in the parent's round come last in the order of proposers.
    pub(in crate::chain) fn demote_failed_proposers(&mut self, record: &Record) {
        let round = record.slot.round;
        let failed = self.proposers[0].iter().take(record.parent_view as usize);
        self.failed_proposers.retain(|(_, until)| *until > round);
        self.failed_proposers
            .extend(failed.map(|id| (*id, Round(round.0 + DEMOTED_ROUNDS))));
        self.failed_proposers.sort();
        self.failed_proposers.dedup();
    }

    pub(in crate::chain) fn set_weights(&mut self, weights: Vec<(PeerId, u64)>) {
        self.weights = weights;
    }

    /// Notes the proposers of the round after `agreed`.
    pub(in crate::chain) fn note_proposers(&mut self, agreed: &Position, voters: &Voters) {
        let views = REMEMBERED_VIEWS.min(u32::try_from(self.weights.len()).unwrap_or(REMEMBERED_VIEWS));
        let order = (0..views).map(|view| voters.proposer(agreed.round.next(), view));
        self.proposers[0] = std::mem::replace(&mut self.proposers[1], order.collect());
    }

    #[cfg(test)]
    pub(crate) fn weights_mut(&mut self) -> &mut Vec<(PeerId, u64)> {
        &mut self.weights
    }
}
