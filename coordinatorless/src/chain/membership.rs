//! The members of a run, with their votes and their shares of the work.

pub(crate) mod admission;
pub mod assignment;
pub(super) mod batches;
pub mod guests;
mod member;
pub mod members;
pub(crate) mod roster;
pub mod scale;
pub(super) mod votes;
pub mod weights;
