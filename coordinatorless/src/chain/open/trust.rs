//! The keys that a run with validators trusts (R39): its founders, and the holders of a pass.
//!
//! A stranger whose round cannot be checked, even with an excuse, loses the result of its test. Otherwise it could invent work,
//! and go away whenever an auditor asks.

use rkyv::{Archive, Deserialize, Serialize};

use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::types::*;

/// The least number of rounds whose work gives weight in an open run.
const OPEN_WINDOW: u64 = 64;

/// Returns the weight window of a run with validators.
pub fn open_window(config: &RunConfig) -> u64 {
    config.membership.weight_window.max(OPEN_WINDOW)
}

/// The data that an open run keeps about its members besides [`Member`].
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Efforts {
    /// The round of the last entry test.
    pub tested_in: Round,
    /// The tokens that each newcomer's last test is worth, sorted by id.
    pub tested: Vec<(PeerId, u64)>,
}

/// Returns a key's number in a list that is sorted by id; 0 if it has none.
pub(in crate::chain) fn number_of(list: &[(PeerId, u64)], id: &PeerId) -> u64 {
    list.binary_search_by_key(id, |(id, _)| *id).map_or(0, |at| list[at].1)
}

impl ChainState {
    /// Whether strangers may join by the entry test in the next round.
    pub fn is_open(&self, first: &RunConfig) -> bool {
        self.typed_settings(first).steering.open
    }

    pub fn has_validators(&self) -> bool {
        self.ledger.has_validators()
    }

    /// Lets a new run with validators trust its founders.
    pub(in crate::chain) fn trust_founders(&mut self, first: &RunConfig) {
        if self.has_validators() {
            self.ledger
                .set_trusted(&first.genesis.iter().map(|founder| founder.id).collect());
            self.agreed.has_probation = true;
        }
    }

    /// Whether an open run demands tests and audits of this key.
    pub fn is_stranger(&self, id: &PeerId) -> bool {
        let trusted = self.ledger.trusted();
        trusted.is_some_and(|trusted| trusted.binary_search(id).is_err())
    }

    /// The number of rounds whose work gives weight.
    pub fn weight_window(&self, config: &RunConfig) -> u64 {
        if self.has_validators() {
            open_window(config)
        } else {
            config.membership.weight_window
        }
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

    pub(super) fn efforts(&self) -> Efforts {
        self.ledger.efforts().unwrap_or_default()
    }

    /// Notes that an audit has matched so many tokens of a member. If that is a stranger's first match, its work votes from that `round` on.
    pub(in crate::chain) fn confirm(&mut self, id: &PeerId, tokens: u64, round: Round) {
        let is_open = self.has_validators();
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
        self.ledger.set_efforts(&efforts);
        if let Some(member) = self.member_mut(id) {
            member.weightless_until = now;
        }
        if self.is_active(id) && self.member(id).is_some_and(|member| member.missed_rounds == 0) {
            self.revoke_claim(id);
        }
    }
}
