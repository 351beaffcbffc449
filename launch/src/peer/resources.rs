//! Memory, disk and GPUs.

pub(crate) mod capacity;
pub(crate) mod in_memory;
pub(super) mod ladder;
pub(crate) mod memory;
pub(crate) mod place;
pub(super) mod placed;
