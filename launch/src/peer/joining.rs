//! Reaching a run, and fetching what a new peer needs.

pub(crate) mod admission;
pub(crate) mod arrival;
mod base_files;
pub(super) mod download;
pub(super) mod first_join;
mod frozen;
mod hub;
pub(crate) mod limits;
pub(crate) mod network;
pub(super) mod records;
pub(crate) mod start;
