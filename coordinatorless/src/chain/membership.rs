//! Who takes part, with how many votes and how much work.

pub mod assignment;
pub mod guests;
pub mod members;
pub mod scale;
pub mod weights;
