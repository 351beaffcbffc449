//! The parts that sum by slice.

pub(crate) mod jobs;
mod opinions;
pub(super) mod sum_checks;
pub(super) mod sum_reports;
pub(super) mod summing;
pub(super) mod sums;
