//! The files that a peer keeps, and their lifetimes.

pub(super) mod loans;
pub(super) mod matches;
pub(super) mod old_snapshots;
pub(super) mod restore;
pub(super) mod retention;
pub(super) mod snapshots;
pub(super) mod storage;
