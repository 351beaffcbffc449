//! Reaching a run, and fetching what a new peer needs.

pub(crate) mod admission;
pub(crate) mod arrival;
pub(super) mod download;
mod hub;
pub(crate) mod limits;
pub(crate) mod network;
pub(crate) mod start;
