//! One member of a run, and its recent work.

use rkyv::{Archive, Deserialize, Serialize};

use crate::types::*;

/// The speed of an average member. Speeds are relative and have no unit.
pub const MEAN_SPEED: u64 = 1 << 20;
/// The number of past rounds whose work counts as done lately.
const RECENT_ROUNDS: u64 = 4;

/// Whether a member takes part.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberStatus {
    Active,
    /// The member left or was evicted. It keeps its points and may join again. Then its recent work counts for its
    /// weight as before.
    Inactive,
    /// The member was proven to cheat or had three strikes. It never takes part again.
    Banned,
}

/// One member, as the agreed state knows it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Member {
    pub id: PeerId,
    pub vrf_key: [u8; 32],
    pub status: MemberStatus,
    /// The first round in which the member trains; 0 for the first members of the run.
    pub joined: Round,
    /// Gives the first members of a run weight before they have worked: each counts as having trained this many tokens
    /// in every round before round 1. Gathered members count among them (R40). 0 for members that joined later.
    pub genesis_tokens: u64,
    /// Work up to this round gives the member no weight, because it signed two contradicting votes for one slot
    /// (branch, round and view; R22), or because an open run has not confirmed that work (R39). Otherwise 0.
    pub weightless_until: Round,
    /// Tokens that records counted for the member, by round, oldest first. Rounds are dropped once they neither give
    /// weight nor can be audited.
    pub work: Vec<(Round, u64)>,
    /// Tokens of the member's largest round that an audit has confirmed ([`crate::chain::weights`]); 0 before the first. The
    /// first members of a run, and all that an open run trusts, need no audit, and have `u64::MAX`.
    pub confirmed_tokens: u64,
    /// Estimate of how much work the member does in a round, relative to the others. The mean over active members is
    /// [`MEAN_SPEED`].
    pub speed: u64,
    /// Rounds in a row without a counted contribution.
    pub missed_rounds: u32,
    /// Root of the member's accumulator (what it has learned but not sent yet) after its last counted contribution.
    pub accumulator: Hash,
    /// Operations per microsecond that the member proved in the last speed test that it passed; 0 if it has passed
    /// none.
    pub proven_speed: u64,
    /// Whether the member has failed a speed test since it last passed one.
    pub speed_test_failed: bool,
    /// Whether the member has left at its own request, and has not returned.
    pub signed_off: bool,
}

impl Member {
    /// An active member without work, which trains from the round `joined` on.
    pub(super) fn new(id: PeerId, vrf_key: [u8; 32], joined: Round, accumulator: Hash) -> Self {
        Self {
            id,
            vrf_key,
            status: MemberStatus::Active,
            joined,
            genesis_tokens: 0,
            weightless_until: Round(0),
            work: Vec::new(),
            confirmed_tokens: 0,
            speed: MEAN_SPEED,
            missed_rounds: 0,
            signed_off: false,
            accumulator,
            proven_speed: 0,
            speed_test_failed: false,
        }
    }

    pub fn is_active(&self) -> bool {
        self.status == MemberStatus::Active
    }

    pub fn is_banned(&self) -> bool {
        self.status == MemberStatus::Banned
    }

    /// Whether an audit has confirmed any of the member's work, or it is one of the run's first members.
    pub fn is_confirmed(&self) -> bool {
        self.confirmed_tokens > 0
    }

    /// The tokens of the largest round that the chain remembers of the member.
    pub(in crate::chain) fn largest_round(&self) -> Option<u64> {
        self.work.iter().map(|(_, tokens)| *tokens).max()
    }

    /// Whether the member is away at its own request ([`crate::chain::handover`]).
    pub(in crate::chain) fn has_left(&self) -> bool {
        self.status == MemberStatus::Inactive && self.signed_off
    }

    /// Whether the member's work in this round was counted. Always false for old rounds, which are forgotten once they
    /// neither give weight nor can be audited.
    pub fn worked_in(&self, round: Round) -> bool {
        self.work.iter().any(|(at, _)| *at == round)
    }

    /// The tokens of an active member's largest round among the last few up to `now`.
    pub(in crate::chain) fn lately(&self, now: Round) -> Option<u64> {
        let recent = self
            .work
            .iter()
            .rev()
            .take_while(|(at, _)| at.0 + RECENT_ROUNDS > now.0);
        recent.map(|(_, tokens)| *tokens).max().filter(|_| self.is_active())
    }
}
