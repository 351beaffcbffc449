//! Sums by slice, and their audits.

pub(crate) mod countersignatures;
pub(crate) mod seats;
pub mod slices;
pub(crate) mod sum_audits;
