//! Sequences of records: branches, their checks, and what remains after pruning.

pub mod branches;
pub(super) mod cache;
pub mod forks;
pub mod notes;
pub mod verify;
