//! What all parts of a peer know about it: its command, its directory, its phase, and the values that they share.

pub(crate) mod directory;
pub(crate) mod invocation;
pub(super) mod machine;
pub(super) mod phase;
pub(super) mod shared;
pub(super) mod traffic;
