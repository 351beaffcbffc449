//! The parts of the state that the rules of all owners may read.

use std::sync::Arc;

use super::limits;
use super::membership::batches::Batches;
use super::membership::members::Members;
use super::membership::votes::Votes;
use super::money::ledger::{Ledger, Pay};
use super::position::Position;
use super::steering::charter::Charter;
use crate::config::scale::Slicing;
use crate::config::{RunConfig, TypedSettings};
use crate::types::*;
use crate::voters::Voters;

/// The least number of rounds whose work gives weight in an open run.
const OPEN_WINDOW: u64 = 64;

/// Returns the weight window of a run with validators.
pub fn open_window(config: &RunConfig) -> u64 {
    config.membership.weight_window.max(OPEN_WINDOW)
}

/// A run after one of its records, to be read only. It answers the questions that need more than one owner.
#[derive(Clone, Copy)]
pub struct RunView<'a> {
    /// The settings of `run.toml`, without amendments.
    pub config: &'a RunConfig,
    pub agreed: &'a Position,
    pub charter: &'a Charter,
    pub batches: &'a Batches,
    pub members: &'a Members,
    pub votes: &'a Votes,
    pub ledger: &'a Ledger,
    pub has_validators: bool,
}

impl<'a> RunView<'a> {
    pub fn next_round(self) -> Round {
        self.agreed.round.next()
    }

    /// The settings of the next round.
    pub fn settings(self) -> Arc<TypedSettings> {
        self.charter.typed_settings(self.config, self.next_round())
    }

    /// The tokens in a batch of the next round.
    pub fn batch_tokens(self) -> u64 {
        self.charter.batch_tokens(self.config, self.next_round())
    }

    /// The pay for work in the next round.
    pub fn pay(self) -> Pay<'a> {
        Pay::new(&self.config.rewards)
    }

    /// The keys that an amendment has barred from the run.
    pub fn barred(self) -> Vec<PeerId> {
        self.charter.barred(self.next_round())
    }

    /// Whether strangers may join by the entry test in the next round.
    pub fn is_open(self) -> bool {
        self.settings().steering.open
    }

    /// Whether the model has all its tokens.
    pub fn is_trained(self) -> bool {
        let tokens = self.charter.model_tokens(self.batches.tokens(), self.next_round());
        self.settings().end_tokens.is_some_and(|end| tokens >= end)
    }

    /// Whether the next round has no training.
    pub fn is_idle(self) -> bool {
        self.charter.is_paused(self.next_round()) || self.is_trained()
    }

    /// The last round with counted work, if the run is idle. If that is long past, the round since which the run is idle.
    pub fn idle_after(self) -> Option<Round> {
        let members = self.is_idle().then_some(self.members)?;
        let worked = members.iter().filter_map(|member| Some(member.work.last()?.0)).max();
        worked.or_else(|| self.charter.last_amended())
    }

    /// The round from which the age of work counts. Work does not age in an idle run.
    pub(super) fn last_training_round(self) -> Round {
        self.idle_after().unwrap_or(self.agreed.round)
    }

    /// The slices of the next round, if it sums by slice.
    pub fn slicing(self) -> Option<Slicing> {
        let slicing = self.charter.slicing(self.config, self.next_round());
        slicing.filter(|_| !self.is_idle())
    }

    /// The members that vote on the next record.
    pub fn voters(self) -> Voters {
        self.votes.voters(self.agreed.seed, self.members, self.has_validators)
    }

    pub fn is_validator(self, id: &PeerId) -> bool {
        self.has_validators && self.votes.is_voter(id)
    }

    /// Whether the voters have their votes only because no member has recent work.
    pub fn has_nominal_votes(self) -> bool {
        !self.has_validators && self.votes.are_nominal()
    }

    /// Whether this key may propose an amendment: that of a steward or an established voter.
    pub fn may_propose(self, id: &PeerId) -> bool {
        self.votes.is_established(self.members, id) || self.settings().steering.stewards.contains(id)
    }

    /// Returns the key that may send a roster now: the run's only founder, before the first record.
    pub(crate) fn gatherer(self) -> Option<PeerId> {
        let [founder] = &self.config.genesis[..] else {
            return None;
        };
        (self.agreed.round == Round(0)).then_some(founder.id)
    }

    /// The number of rounds whose work gives weight.
    pub(super) fn weight_window(self) -> u64 {
        if self.has_validators {
            open_window(self.config)
        } else {
            self.config.membership.weight_window
        }
    }

    /// The number of rounds for which a member's work is remembered: as long as it gives weight or can be audited.
    pub(super) fn remembered_rounds(self) -> u64 {
        let weighs = self.config.membership.weight_delay + self.weight_window() + 1;
        weighs.max(self.config.verification.verdict_rounds + 1)
    }

    /// The most shards that a commit to the next round may list.
    pub(super) fn max_shards(self) -> usize {
        limits::max_shards(self.longest_contribution())
    }

    /// The number of commits that fit into the next record.
    pub(super) fn max_commits(self) -> usize {
        limits::max_commits(self.longest_contribution())
    }

    /// The number of joins, leaves and evictions that the next record may have together.
    pub(crate) fn max_changes(self) -> usize {
        limits::max_changes(self.members, self.max_commits())
    }

    /// The number of active members at which the next record admits nobody.
    pub(super) fn max_members(self) -> usize {
        limits::max_members(self.longest_contribution())
    }

    pub(super) fn is_full(self) -> bool {
        self.members.active().count() >= self.max_members()
    }

    /// The number of active members from which on strangers wait in the queue.
    pub fn seats(self) -> usize {
        match self.settings().steering.max_members {
            0 => self.max_members(),
            seats => seats.min(self.max_members()),
        }
    }

    pub fn free_seats(self) -> usize {
        self.seats().saturating_sub(self.members.active().count())
    }

    /// The bytes for whose shards a commit has room. If the run sums by slice, a commit lists only the index of its pieces.
    fn longest_contribution(self) -> u64 {
        match self.charter.slicing(self.config, self.next_round()) {
            Some(_) => 0,
            None => self.charter.max_contribution_bytes(self.config, self.next_round()),
        }
    }
}
