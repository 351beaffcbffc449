//! The hours of a helper that comes for two hours each evening, in rounds of ten minutes.

use crate::types::Round;

const DAY: u64 = 144;
const EVENING: u64 = 12;
/// The round of the day in which the helper switches on.
const BEGINS: u64 = 20;

/// The part of a round for which a peer's computer is on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Whole,
    /// The peer starts within the round, so it can only ask to join.
    Arrives,
    /// It signs off within the round, whose work is lost. Arriving and leaving take one round of its time together.
    Leaves,
    /// The power is cut, and is back for the next round.
    Cut,
    Away,
}

/// Returns a helper's presence in a round. The power is cut on the third evening of each week.
pub(super) fn presence(round: Round) -> Presence {
    match (round.0 % DAY).checked_sub(BEGINS) {
        Some(0) => Presence::Arrives,
        Some(EVENING) => Presence::Leaves,
        Some(6) if round.0 / DAY % 7 == 2 => Presence::Cut,
        Some(1..EVENING) => Presence::Whole,
        _ => Presence::Away,
    }
}
