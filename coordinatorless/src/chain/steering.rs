//! Amendments, and the settings that follow from them.

pub mod amendments;
mod batches;
pub mod charter;
mod decoded;
pub(super) mod enactment;
pub mod sets;
