//! A peer's life cycle, from its command to its exit.
//!
//! A command describes its start as an [`invocation`](super::state::invocation). The [`supervisor`] does the work of each phase, and reports events to
//! the [`machine`](super::state::machine). Only [`phase::next`](super::state::phase::next) decides which phase follows.
//!
//! ```text
//! Opening --> Connecting --> (Downloading) --> Loading --> Running --> (Leaving) --> Over
//!    ^  |                          |                                       |
//!    |  `-------> a rest <---------'                                       |
//!    `--------------'------------------------------------------------------'  a new process
//! ```

mod checks;
mod farewell;
mod last_copy;
mod last_round;
mod migration;
mod needs;
mod parts;
pub(crate) mod restart;
pub(crate) mod session;
mod signals;
mod summary;
pub(crate) mod supervisor;
mod tasks;
