//! The run's text.

pub(crate) mod batches;
pub mod mirrors;
pub(crate) mod sets;
pub mod text;
