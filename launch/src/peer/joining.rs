//! Reaching a run, and fetching what a new peer needs.

pub(crate) mod admission;
pub(crate) mod arrival;
pub(super) mod download;
pub(crate) mod network;
