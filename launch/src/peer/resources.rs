//! Memory, disk and GPUs.

pub(crate) mod capacity;
pub(crate) mod in_memory;
pub(crate) mod ladder;
mod mounts;
pub(crate) mod place;
pub(crate) mod placed;

pub(crate) use trainer::memory::spare as memory;
