//! A peer's life cycle, from its command to its exit.
//!
//! A command describes its start as an [`invocation`]. The [`supervisor`] does the work of each phase, and reports events to
//! the [`machine`]. Only [`phase::next`] decides which phase follows.
//!
//! ```text
//! Opening --> Connecting --> (Downloading) --> Loading --> Running --> (Leaving) --> Over
//!    ^  |                          |                                       |
//!    |  `-------> a rest <---------'                                       |
//!    `--------------'------------------------------------------------------'  a new process
//! ```

mod checks;
pub(crate) mod directory;
mod farewell;
pub(crate) mod invocation;
mod last_copy;
mod last_round;
pub(super) mod machine;
mod migration;
mod needs;
mod parts;
pub(super) mod phase;
pub(crate) mod restart;
mod session;
pub(super) mod shared;
mod signals;
mod summary;
pub(crate) mod supervisor;
mod tasks;
mod traffic;
