//! A gathered start (R40): the founder admits members before round 1.
//!
//! A waiting founder decides nothing, so no round passes. When it starts, it sends a [`Roster`] with the requests of the
//! ready peers. The roster acts as record 0: it turns the genesis into the state from which round 1 is assigned, and its hash
//! is the parent of that round's commits. So no commit counts under another roster than the one that it was trained for.
//!
//! The first record contains the roster. The founder alone certifies that record, as in every run, so the roster needs no
//! other proof. From then on, the gathered members vote as if they had founded the run, unless round 1 has counted none of
//! their work.

use crate::chain::position::Position;
use crate::chain::violation::{RuleViolation, require};
pub use crate::types::admission::Roster;
use crate::types::*;
use crate::wire::Canonical;

/// The most members in a roster. Their requests fit into one message, even with passes.
pub const MAX_GATHERED: usize = 48;

impl Roster {
    /// The requests as the changes of a record.
    pub fn changes(&self) -> Vec<Change> {
        let change = |(join, id, signature)| Change::Join(Box::new(join), id, signature);
        self.joins.iter().cloned().map(change).collect()
    }

    pub fn hash(&self) -> Hash {
        Hash::derive("murmur/v1/roster", &self.to_canonical())
    }
}

/// Checks that the next record has the roster that has made the state at `agreed`, and no other.
pub(in crate::chain) fn check(agreed: &Position, roster: Option<&Roster>) -> Result<(), RuleViolation> {
    let is_expected = roster.map(Roster::hash) == agreed.is_gathered().then_some(agreed.record);
    require(is_expected, "lacks the run's roster, or has another one")
}
