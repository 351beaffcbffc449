//! Amendments, and the settings that follow from them.

pub mod amendments;
pub(super) mod batches;
pub mod charter;
mod decoded;
pub mod sets;
