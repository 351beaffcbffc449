//! The keys that an open run trusts, and the votes of all others (R39).
//!
//! **Only confirmed work votes.** A stranger's work gives weight from its first matched round on. Only voters audit, so new keys
//! cannot vouch for each other. Invented work is found within a few rounds, and weight comes from [`OPEN_WINDOW`] rounds, so
//! a key that invents work never has much. No cap lowers a weight, because that would raise the shares of liars.
//!
//! **The votes of all other work are lent to the trusted keys.** In a crowd, liars are confirmed first: they have more keys than
//! cards, vouch for any of them, and then train for those that vote. Among the first voters, they would have twice their share of
//! the hardware. With this *loan*, their votes count against the work of the whole crowd. The loan shrinks as the work from before
//! the first matches leaves the window. It lifts no key above a quarter of the votes, so the run survives each trusted key, and
//! the loan needs several of them to have its full effect. Two of them may hold half of the votes.
//!
//! **Hiding costs the votes.** A stranger whose round cannot be checked, even with an excuse, loses its weight, and the result of
//! its test. Otherwise it could invent work, and go away whenever an auditor asks.
//!
//! **Audits count as work.** Otherwise voters that audit would lose weight to those that do not, and to members without a vote.
//! Audits only fill a member's rounds up to its largest one, because liars can vouch for each other without a replay.
//!
//! These rules stay if an amendment closes the run again, because its strangers stay too. New keys then need a pass.

use std::cmp::Reverse;

use rkyv::{Archive, Deserialize, Serialize};

use crate::chain::membership::members::Member;
use crate::chain::membership::weights::{MAX_VOTERS, Weights, weigh, weigh_confirmed};
use crate::chain::state::ChainState;
use crate::chain::validators::Validators;
use crate::config::RunConfig;
use crate::types::*;

/// The least number of rounds whose work gives weight in an open run.
const OPEN_WINDOW: u64 = 64;

/// The data that an open run keeps about its members besides [`Member`].
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Efforts {
    /// The round of the last entry test.
    pub tested_in: Round,
    /// The tokens that each newcomer's last test is worth, sorted by id.
    pub tested: Vec<(PeerId, u64)>,
    /// The tokens that each member has replayed in recent audits, sorted by id. They fade over the weight window.
    audited: Vec<(PeerId, u64)>,
    /// The tokens that juries have replayed to clear each voter's accusations, sorted by id. Its budget for audits pays them off.
    pub owed: Vec<(PeerId, u64)>,
}

/// Adds to a key's number in a list that is sorted by id.
pub(super) fn add_to(list: &mut Vec<(PeerId, u64)>, id: PeerId, number: u64) {
    match list.binary_search_by_key(&id, |(id, _)| *id) {
        Ok(at) => list[at].1 = list[at].1.saturating_add(number),
        Err(at) => list.insert(at, (id, number)),
    }
}

/// Returns a key's number in a list that is sorted by id; 0 if it has none.
pub(super) fn number_of(list: &[(PeerId, u64)], id: &PeerId) -> u64 {
    list.binary_search_by_key(id, |(id, _)| *id).map_or(0, |at| list[at].1)
}

impl ChainState {
    /// Whether strangers may join by the entry test in the next round.
    pub fn is_open(&self, first: &RunConfig) -> bool {
        self.typed_settings(first).steering.open
    }

    /// Whether the run is open, or has been.
    pub fn has_open_rules(&self) -> bool {
        self.ledger.has_trusted()
    }

    /// Whether an open run demands tests and audits of this key.
    pub fn is_stranger(&self, id: &PeerId) -> bool {
        let trusted = self.ledger.trusted();
        trusted.is_some_and(|trusted| trusted.binary_search(id).is_err())
    }

    /// The number of rounds whose work gives weight.
    pub fn weight_window(&self, config: &RunConfig) -> u64 {
        let least = if self.has_open_rules() { OPEN_WINDOW } else { 0 };
        config.membership.weight_window.max(least)
    }

    /// Begins the rules of an open run, if its settings have just opened it. It trusts its founders, its guests, and all that have worked,
    /// except members on probation and those of which the electorate knows no work.
    pub(in crate::chain) fn follow_opening(&mut self, first: &RunConfig) {
        let is_due = self.is_open(first) || Validators::exist(self);
        if !self.rules(first).can_open() || !is_due || self.has_open_rules() {
            return;
        }
        let lacks_witnesses = |id: &PeerId| self.has_electorate() && self.last_attended_by(id).is_none();
        let is_unconfirmed =
            |id: &PeerId| (self.member(id).is_some() && self.is_on_probation(id)) || lacks_witnesses(id);
        let worked = (self.ledger.members()).filter(|account| account.tokens > 0 && !is_unconfirmed(&account.id));
        let mut trusted: Vec<PeerId> = (worked.map(|account| account.id))
            .chain(first.genesis.iter().map(|founder| founder.id))
            .chain(self.ledger.guests().into_iter().flatten().map(|(guest, _)| guest))
            .collect();
        trusted.sort();
        trusted.dedup();
        for member in &mut self.agreed.members {
            if trusted.binary_search(&member.id).is_ok() {
                member.confirmed_tokens = u64::MAX;
            }
        }
        self.ledger.set_trusted(&trusted);
        self.agreed.has_probation = true;
    }

    /// Lets an open run trust a member from now on. Does nothing in other runs.
    pub(in crate::chain) fn trust(&mut self, id: PeerId) {
        let Some(mut trusted) = self.ledger.trusted() else {
            return;
        };
        if let Err(at) = trusted.binary_search(&id) {
            trusted.insert(at, id);
            self.ledger.set_trusted(&trusted);
        }
        if let Some(member) = self.member_mut(&id) {
            member.confirmed_tokens = u64::MAX;
        }
    }

    /// Returns the weights that these members have in `round`.
    pub(in crate::chain) fn weights_of(&self, config: &RunConfig, members: &[Member], round: Round) -> Weights {
        let Some(mut trustees) = self.ledger.trusted() else {
            return weigh(config, self.rules(config), members, round, self.agreed.has_probation);
        };
        // A key that is away could otherwise block a paused run with votes that it has not earned.
        trustees.retain(|id| self.is_active(id));
        self.confirmed_weights(config, members, round, &trustees)
    }

    fn confirmed_weights(&self, config: &RunConfig, members: &[Member], round: Round, trustees: &[PeerId]) -> Weights {
        let (audits, window) = (self.efforts().audited, self.weight_window(config));
        weigh_confirmed(config, window, members, round, |id| number_of(&audits, id), trustees)
    }

    /// Returns the next round's voters with the weights that they have without a loan. Duties that load a line follow these.
    pub(in crate::chain) fn own_weights(&self, config: &RunConfig) -> Vec<(PeerId, u64)> {
        let mut weights = self.agreed.weights.clone();
        if self.has_open_rules() && !Validators::exist(self) {
            let own = self.confirmed_weights(config, &self.agreed.members, self.agreed.round.next(), &[]);
            // Summers choose whose work counts, so a small member must not hold their seats either.
            let own = self.anchor_votes(config, own.voters);
            for (id, weight) in &mut weights {
                *weight = number_of(&own, id).max(1);
            }
        }
        weights
    }

    pub(super) fn efforts(&self) -> Efforts {
        self.ledger.efforts().unwrap_or_default()
    }

    /// Counts a paid audit of so many tokens as work.
    pub(in crate::chain) fn credit_audit(&mut self, auditor: PeerId, tokens: u64) {
        if !self.has_open_rules() {
            return;
        }
        let mut efforts = self.efforts();
        add_to(&mut efforts.audited, auditor, tokens);
        self.ledger.set_efforts(&efforts);
    }

    /// Notes that an audit has matched so many tokens of a member. If that is a stranger's first match, its work votes from that `round` on.
    pub(in crate::chain) fn confirm(&mut self, id: &PeerId, tokens: u64, round: Round) {
        let is_open = self.has_open_rules();
        let Some(member) = self.member_mut(id) else { return };
        if is_open && !member.is_confirmed() {
            member.weightless_until = member.weightless_until.max(round.previous());
        }
        member.confirmed_tokens = member.confirmed_tokens.max(tokens);
    }

    /// Takes a stranger's weight and the result of its test, because one of its rounds is in doubt, or its accusation was false.
    pub(in crate::chain) fn doubt(&mut self, id: &PeerId, now: Round) {
        if !self.is_stranger(id) {
            return;
        }
        let mut efforts = self.efforts();
        efforts.tested.retain(|(other, _)| other != id);
        efforts.audited.retain(|(other, _)| other != id);
        self.ledger.set_efforts(&efforts);
        if let Some(member) = self.member_mut(id) {
            member.weightless_until = now;
        }
        if self.is_active(id) && self.member(id).is_some_and(|member| member.missed_rounds == 0) {
            self.revoke_claim(id);
        }
    }

    /// Lets the audits fade by one round of training.
    pub(in crate::chain) fn fade_audits(&mut self, config: &RunConfig) {
        let Some(mut efforts) = self.ledger.efforts() else {
            return;
        };
        let window = self.weight_window(config);
        efforts.audited.retain_mut(|(id, tokens)| {
            *tokens -= tokens.div_ceil(window);
            *tokens > 0 && self.member(id).is_some()
        });
        efforts
            .owed
            .retain(|(id, tokens)| *tokens > 0 && self.member(id).is_some());
        self.ledger.set_efforts(&efforts);
    }

    /// Returns weights for these members, when no voter is left. In an open run they follow the last test, because keys cost nothing.
    pub(in crate::chain) fn last_resort_weights(&self, members: Vec<PeerId>) -> Vec<(PeerId, u64)> {
        let tested = self.efforts().tested;
        let weigh = |id| {
            (
                id,
                number_of(&tested, &id).max(self.waived_tokens(&id)).clamp(1, 1 << 24),
            )
        };
        let mut weights: Vec<(PeerId, u64)> = members.into_iter().map(weigh).collect();
        weights.sort_by_key(|(_, weight)| Reverse(*weight));
        weights.truncate(MAX_VOTERS);
        weights.sort();
        weights
    }
}
