//! Outcomes: an owner of the state returns one when its rules concern another owner's part.

use std::ops::Range;

use crate::types::*;

/// A result of an owner's rules. [`ChainState::apply`](super::ChainState::apply) passes it on to the owners that it concerns.
///
/// A `round` is that of the work in question, and a `why` gives the reason in words for users.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    /// Only users need to know of this fault of a peer.
    Rejected {
        from: PeerId,
        kind: &'static str,
        reason: String,
    },
    /// The record counts a member's work.
    Trained {
        member: PeerId,
        tokens: u64,
    },
    /// An auditor has earned the bounty for so many tokens.
    Audited {
        auditor: PeerId,
        tokens: u64,
    },
    /// An audit has matched a member's work. A reliable auditor's match proves the member at once.
    Matched {
        member: PeerId,
        is_reliable: bool,
    },
    /// That match also backs the member's votes, and its claim to a waiver.
    Confirmed {
        member: PeerId,
        round: Round,
        tokens: u64,
    },
    /// One of a member's rounds is in doubt, or its accusation was false. Only a stranger loses anything by that.
    Doubted(PeerId),
    /// A member loses the points of a round, and no notice says so.
    Voided {
        member: PeerId,
        round: Round,
    },
    /// A member has not shown its work, or its work is unclear. It loses points.
    Unpaid {
        member: PeerId,
        round: Round,
        finding: Finding,
        loss: Loss,
    },
    /// A member has failed in a way that does not prove cheating.
    Strike {
        member: PeerId,
        round: Round,
        why: &'static str,
    },
    Convicted {
        member: PeerId,
        round: Round,
        why: &'static str,
    },
    /// A member's work so far gives no weight any more.
    Disarmed(PeerId),
    /// A stranger has won a place in the entry test.
    Admitted(PeerId, Join),
    Evicted(PeerId),
    /// An entry test has shown so many operations per microsecond.
    Measured {
        member: PeerId,
        speed: u64,
    },
    /// A speed test is over. It has proven so many operations per microsecond, or has failed.
    SpeedTested {
        member: PeerId,
        requested_in: Round,
        proven: Option<u64>,
    },
}

/// The points that [`Outcome::Unpaid`] takes.
#[derive(Clone, Debug)]
pub(super) enum Loss {
    Round,
    /// Those of the round, and of these later ones.
    RoundAnd(Range<u64>),
    /// A multiple of the round's claim of so many tokens.
    Penalty(u64),
    /// The pay for so many tokens, and at least that of the round.
    Tokens(u64),
}
