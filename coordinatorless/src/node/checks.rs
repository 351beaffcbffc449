//! The data of audits and speed tests.

pub(super) mod audits;
pub(super) mod entry_test;
pub(super) mod openings;
pub(super) mod retry;
pub(super) mod speed_tests;
