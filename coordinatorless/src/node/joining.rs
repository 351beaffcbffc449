//! Entering a run, and catching up with it.

pub(super) mod bootstrap;
pub(super) mod catch_up;
pub(super) mod forks;
pub mod join;
pub(super) mod joiners;
pub mod key_use;
pub(super) mod lobby;
pub mod past;
