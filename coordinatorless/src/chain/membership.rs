//! The members of a run, with their votes and their shares of the work.

pub mod assignment;
pub mod guests;
pub mod members;
pub(crate) mod roster;
pub mod scale;
pub(super) mod stall;
pub mod weights;
