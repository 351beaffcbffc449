//! The deciders of a run make its final decisions: they sign statements (R30), and pass amendments (R32).
//!
//! The rules for statements and amendments ask this type, and never which kind of run they are in.

use std::collections::BTreeSet;

use super::authority::Authority;
use super::friends::Friends;
use super::money::statement::{Signer, as_signers};
use super::steering::amendments::Amendment;
use super::view::RunView;
use crate::config::TypedSettings;
use crate::types::PeerId;

/// The members that decide after one state of the chain.
#[derive(Clone, Copy)]
pub struct Deciders<'a> {
    pub(super) run: RunView<'a>,
    pub(super) authority: &'a Authority,
}

impl Deciders<'_> {
    /// The signers that a new statement names.
    pub(crate) fn signers(self) -> Vec<Signer> {
        as_signers(self.run.ledger, self.run.votes.weights())
    }

    /// Whether a member has more than a third of the weight, or would have after joining again.
    pub fn is_heavy(self, id: &PeerId) -> bool {
        match self.authority {
            Authority::Friends(friends) => {
                let all = friends.weights_among(self.run, |member| member.id == *id || member.is_active());
                let total: u64 = all.iter().map(|(_, weight)| weight).sum();
                all.iter().any(|(other, weight)| other == id && 3 * weight > total)
            }
            Authority::Validators(validators) => validators.count() < 3 && self.run.is_validator(id),
        }
    }

    /// Whether a member decides the rounds of a training run alone, and could pass its votes to any peer that wakes.
    /// A validator cannot.
    pub fn holds_last_votes(self, id: &PeerId) -> bool {
        let voters = self.run.voters();
        let may_pass_on = !self.run.is_idle() && !self.run.has_validators;
        may_pass_on && voters.quorum(voters.weight_of(id))
    }

    /// The voters whose ballots count in the next record, with their weights, sorted. In an idle run among friends, those that have
    /// left count too. Otherwise the last peer online would own a paused run.
    pub fn weights(self) -> Vec<(PeerId, u64)> {
        match self.authority {
            Authority::Friends(friends) => friends.voters_with_leavers(self.run),
            Authority::Validators(_) => self.run.votes.weights().to_vec(),
        }
    }

    /// The groups that must each pass an amendment. The voters are one, and each new validator is a group of its own (R43).
    pub fn groups(self, amendment: &Amendment) -> Vec<Vec<(PeerId, u64)>> {
        let nominees = self
            .authority
            .validators()
            .into_iter()
            .flat_map(|all| all.nominees(amendment));
        std::iter::once(self.weights())
            .chain(nominees.map(|id| vec![(id, 1)]))
            .collect()
    }

    /// The share of each group that the ballots for an amendment must exceed, as numerator and denominator.
    pub fn majority(self) -> (u64, u64) {
        match self.authority {
            Authority::Friends(_) => Friends::majority(self.run),
            Authority::Validators(_) => (2, 3),
        }
    }

    /// Whether the members for which `says_yes` holds have the weight to pass an amendment.
    pub fn has_enough_ballots(self, amendment: &Amendment, says_yes: impl Fn(&PeerId) -> bool) -> bool {
        let (part, of) = self.majority();
        self.groups(amendment).iter().all(|group| {
            let weight = |(_, weight): &(PeerId, u64)| u128::from(*weight);
            let total: u128 = group.iter().map(weight).sum();
            let yes: u128 = group.iter().filter(|(id, _)| says_yes(id)).map(weight).sum();
            yes * u128::from(of) > total * u128::from(part)
        })
    }

    /// Returns the voters for which `says_yes` holds, if their ballots pass an open amendment in the
    /// next record.
    pub(crate) fn passing_voters(
        self,
        amendment: &Amendment,
        says_yes: impl Fn(&PeerId) -> bool,
    ) -> Option<Vec<PeerId>> {
        if amendment.earliest > self.run.next_round() || !self.has_enough_ballots(amendment, &says_yes) {
            return None;
        }
        let counted = self.groups(amendment).into_iter().flatten();
        let agreeing: BTreeSet<PeerId> = counted.map(|(id, _)| id).filter(says_yes).collect();
        Some(agreeing.into_iter().collect())
    }

    /// Refuses an amendment that the deciders must not pass now. `amended` are the settings that it would give.
    pub(super) fn check_amendment(self, amendment: &Amendment, amended: &TypedSettings) -> Result<(), String> {
        match self.authority {
            Authority::Friends(friends) => friends.check_amendment(self.run, amendment, amended),
            Authority::Validators(validators) => validators.check_amendment(self.run, amendment, amended),
        }
    }
}
