//! The functions that pass the results of one part to the others.

pub(super) mod advance;
pub(super) mod gathering;
mod inbox;
mod own_work;
mod queries;
mod slicing;
pub(super) mod standby;
mod voting;
