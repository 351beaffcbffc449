//! The run's text.

pub(crate) mod batches;
mod copies;
pub mod mirrors;
pub(crate) mod sets;
pub mod text;
