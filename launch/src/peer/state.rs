//! The state that all parts of a peer use: its command, its directory, its phase, and its shared values.

pub(crate) mod directory;
pub(crate) mod invocation;
pub(super) mod machine;
pub(super) mod phase;
pub(super) mod shared;
pub(super) mod traffic;
