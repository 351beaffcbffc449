//! The owner of the sums by slice (R35): which ones count (R36, R41), and which can still be audited (R37).

pub(crate) mod countersignatures;
mod reports;
pub(crate) mod seats;
pub mod slices;
pub(crate) mod sum_audits;

use rkyv::{Archive, Deserialize, Serialize};

use super::membership::members::Members;
use crate::types::*;

#[derive(Archive, Serialize, Deserialize, Clone, Default, PartialEq, Eq, Debug)]
pub struct Sums {
    rounds: Vec<SummedRound>,
    disputes: Vec<SumDispute>,
    /// For each round that has a dispute or can get one, the fellows that have countersigned its sums, each after its slice (R41).
    countersigners: Vec<(Slot, Vec<(u32, PeerId)>)>,
}

/// A round whose sums can still be accused.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct SummedRound {
    pub slot: Slot,
    /// The slices whose counted sum has not been disputed, each with its summer.
    pub summers: Vec<(u32, PeerId)>,
    /// The members that were found with two commits.
    doubled: Vec<PeerId>,
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct SumDispute {
    pub slot: Slot,
    pub slice: u32,
    pub summer: PeerId,
    /// The round whose record contains the accusation.
    pub since: Round,
    pub votes: Vec<(PeerId, Finding)>,
}

impl Sums {
    pub fn rounds(&self) -> &[SummedRound] {
        &self.rounds
    }

    pub fn disputes(&self) -> &[SumDispute] {
        &self.disputes
    }

    /// Whether a sum can still be accused, or a dispute is open.
    pub fn are_open(&self) -> bool {
        !self.rounds.is_empty() || !self.disputes.is_empty()
    }

    pub fn dispute(&self, slot: Slot, slice: u32) -> Option<&SumDispute> {
        self.disputes.iter().find(|one| (one.slot, one.slice) == (slot, slice))
    }

    /// The summer of a counted sum that can be accused.
    pub fn accusable(&self, slot: Slot, slice: u32) -> Option<PeerId> {
        let round = self.rounds.iter().find(|round| round.slot == slot)?;
        round.summers.iter().find(|(at, _)| *at == slice).map(|(_, id)| *id)
    }

    /// Returns the fellow that has countersigned a counted sum.
    fn countersigner(&self, slot: Slot, slice: u32) -> Option<PeerId> {
        let (_, fellows) = self.countersigners.iter().find(|(of, _)| *of == slot)?;
        fellows.iter().find(|(of, _)| *of == slice).map(|(_, id)| *id)
    }

    /// Ends the audits of banned summers.
    pub(super) fn drop_banned(&mut self, members: &Members) {
        for round in &mut self.rounds {
            round.summers.retain(|(_, id)| !members.is_banned(id));
        }
        self.disputes.retain(|one| !members.is_banned(&one.summer));
    }
}
