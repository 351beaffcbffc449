//! The electors' part in the choice of branch (R21, R48). They overrule the voters, because one member may have had all votes at the fork.
//!
//! | rank, lowest first | the branch |
//! |---|---|
//! | [`RECLAIMED`] | contains a reclaim by a majority of the fork's electorate. It counts in any record, since a lone voter can fork before it. |
//! | [`RATIFIED`] | has been attended by more than 2/3 of that electorate, in record number `finality_rounds` or later ones. |
//! | [`UNDISPUTED`] | is ratified, and also reclaimed or final by its voters. An elector that changes sides can help to ratify two branches. |

use std::collections::BTreeSet;

use crate::chain::history::branches::RECLAIMED;
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::types::*;
use crate::voters::Voters;
use crate::wire::{Scheme, Signed};

pub(crate) const RATIFIED: u64 = RECLAIMED + 1;
pub(crate) const UNDISPUTED: u64 = RATIFIED + 1;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Rank {
    /// The number that takes the place of the branch's share of the votes.
    pub weight: u64,
    /// The number of the branch's last reclaim; 0 without one.
    pub reclaims: u32,
}

/// The signed support of a fork's electors for one of its branches.
pub(crate) struct Backing {
    /// `None` in a run without an electorate.
    electors: Option<Voters>,
    attendees: BTreeSet<PeerId>,
    reclaims: u32,
}

impl Backing {
    pub fn new(fork: &ChainState) -> Self {
        Self {
            electors: fork.electors(),
            attendees: BTreeSet::new(),
            reclaims: 0,
        }
    }

    /// Takes the branch's next record. Checks the signatures that it counts, but not the record itself.
    pub fn read(&mut self, fork: &ChainState, config: &RunConfig, decided: &CertifiedRecord, scheme: Scheme) {
        let Some(electors) = &self.electors else { return };
        let record = &decided.record;
        if let Some(number) = fork.backed_reclaim(&decided.regroup, record.parent, scheme) {
            self.reclaims = self.reclaims.max(number);
        }
        if record.slot.round.0.saturating_sub(fork.agreed.round.0) < config.membership.finality_rounds {
            return;
        }
        for one in &record.contributions {
            let is_new = electors.weight_of(&one.member) > 0 && !self.attendees.contains(&one.member);
            if is_new && one.commit.parent == record.parent && Signed::from(one).verify(scheme).is_ok() {
                self.attendees.insert(one.member);
            }
        }
    }

    /// Returns the rank of the branch, if the electors give it one. `is_final`: its voters have made it final.
    pub fn rank(&self, is_final: bool) -> Option<Rank> {
        let electors = self.electors.as_ref()?;
        let is_ratified = electors.quorum(self.attendees.iter().map(|id| electors.weight_of(id)).sum());
        let is_reclaimed = self.reclaims > 0;
        let weight = if is_ratified && (is_final || is_reclaimed) {
            UNDISPUTED
        } else if is_ratified {
            RATIFIED
        } else if is_reclaimed {
            RECLAIMED
        } else {
            return None;
        };
        Some(Rank {
            weight,
            reclaims: self.reclaims,
        })
    }

    /// Whether the branch has the highest rank of its run.
    pub fn is_complete(&self, is_final: bool) -> bool {
        match self.rank(is_final) {
            Some(rank) => rank.weight == UNDISPUTED,
            None => is_final && self.electors.is_none(),
        }
    }
}
