//! How a member came by its points: the changes of its account with their causes.

use serde::{Deserialize, Serialize};

use super::balances::Balance;
use crate::types::{PeerId, Round};

/// Why a member's points, or its place in the run, changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    Training,
    /// Audits of other members' work.
    Audits,
    /// Ordinary audits of work that awaits a late audit. They earn nothing.
    UnwitnessedAudits,
    /// Points became final.
    Vesting,
    /// The member's points before the first round that the journal tells.
    OpeningBalance,
    /// The member is one of the run's first.
    Founded,
    Joined,
    Left,
    Evicted,
    /// The other members went on without this one, on a new branch.
    CutOff,
    /// An audit has proven that the member's work in `round` was false. `proof` says how, in words for users.
    Convicted {
        round: Round,
        is_banned: bool,
        proof: String,
    },
    /// The member did not show its auditors the training steps of `round`.
    WithheldTrace {
        round: Round,
    },
    /// The member did not show its auditors the other data of `round`.
    WithheldData {
        round: Round,
    },
    /// The validators found the member's work in `round` unclear, as in their last audits of it.
    Unclear {
        round: Round,
    },
    /// The member lost points without a finding: it was away, too few members voted in a dispute over its work, or,
    /// if neither holds, the record shows no reason.
    Unchecked {
        was_away: bool,
        lacked_votes: bool,
    },
    /// The member's points changed by more than its training, its audits and its losses explain.
    Unexplained,
    /// Anything else, in words for users.
    Other(String),
}

impl Cause {
    /// Whether this is a single event, and none of the causes that recur in most rounds.
    fn is_event(&self) -> bool {
        !matches!(
            self,
            Self::Training | Self::Audits | Self::UnwitnessedAudits | Self::Vesting
        )
    }
}

/// A member's contribution to a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    pub member: PeerId,
    pub round: Round,
}

/// What one cause has changed for a member, in one round or in several.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Posting {
    pub from: Round,
    pub to: Round,
    pub cause: Cause,
    /// The number of tokens for [`Cause::Training`], the number of audits for both kinds of audit, else 0.
    pub amount: u64,
    /// Points earned or, if negative, lost. For [`Cause::Vesting`], the points that became final.
    pub points: i128,
    /// The audited work, for [`Cause::UnwitnessedAudits`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub audited: Vec<Work>,
}

impl Posting {
    pub fn new(round: Round, cause: Cause, amount: u64, points: i128) -> Self {
        Self {
            from: round,
            to: round,
            cause,
            amount,
            points,
            audited: Vec::new(),
        }
    }
}

/// A member's postings, oldest first. They add up to the change of its balance. Between two events, each cause has one
/// posting, so a history grows with its events and not with its rounds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct History(pub Vec<Posting>);

impl History {
    /// Returns a history that gives one cause for a whole balance.
    pub fn in_sum(round: Round, cause: Cause, balance: &Balance) -> Self {
        let signed = |points: u128| i128::try_from(points).unwrap_or(i128::MAX);
        let mut history = Self::default();
        history.add(Posting::new(round, cause, 0, signed(balance.points())));
        history.add(Posting::new(round, Cause::Vesting, 0, signed(balance.final_points())));
        history
    }

    /// Adds a posting, unless it is no event and changes nothing.
    pub fn add(&mut self, posting: Posting) {
        if posting.cause.is_event() || posting.amount != 0 || posting.points != 0 {
            self.merge(posting);
        }
    }

    /// Adds the history of later rounds. The result does not depend on how the rounds were grouped.
    pub fn append(&mut self, later: Self) {
        later.0.into_iter().for_each(|posting| self.merge(posting));
    }

    /// Adds a posting to the last one with the same cause. Keeps it apart if there is none, or if an event came after it.
    fn merge(&mut self, posting: Posting) {
        let mut latest = self.0.iter_mut().rev();
        let last = latest.find(|one| one.cause == posting.cause || one.cause.is_event());
        match last.filter(|one| one.cause == posting.cause) {
            Some(last) => {
                last.to = posting.to;
                last.amount = last.amount.saturating_add(posting.amount);
                last.points = last.points.saturating_add(posting.points);
                last.audited.extend(posting.audited);
            }
            None => self.0.push(posting),
        }
    }
}
