//! The work for sums by slice.

pub(super) mod pieces;
pub(super) mod summer;
pub(super) mod sums;
