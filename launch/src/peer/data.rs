//! The run's text.

pub(crate) mod batches;
mod copies;
pub mod mirrors;
pub(super) mod ranges;
pub(crate) mod sets;
pub(crate) mod source;
pub mod text;
