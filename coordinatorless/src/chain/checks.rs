//! Audits and speed tests, and the random numbers that select them.

pub mod audits;
pub mod beacon;
pub(crate) mod leaves;
pub mod lottery;
pub(super) mod open_audits;
pub(super) mod open_tests;
pub mod speed_tests;
pub mod trace_proof;
