//! The parts that vote on amendments.

pub(super) mod amendments;
pub(super) mod consent;
