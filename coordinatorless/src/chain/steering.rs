//! Amendments, and the settings that follow from them.

pub(super) mod amended;
pub mod amendments;
pub(super) mod batches;
pub mod charter;
pub mod sets;
