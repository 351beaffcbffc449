//! Contributions, messages and requests between peers.

pub(super) mod fetch;
pub(super) mod providers;
pub(super) mod refusals;
pub(super) mod repeats;
pub(super) mod serve;
pub(super) mod spreading;
