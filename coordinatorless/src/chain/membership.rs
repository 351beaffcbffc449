//! The members of a run, with their votes and their shares of the work.

pub mod assignment;
mod caretaker;
pub mod guests;
pub mod members;
pub(crate) mod roster;
pub mod scale;
pub(super) mod stall;
pub mod weights;
