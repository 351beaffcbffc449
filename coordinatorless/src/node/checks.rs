//! The data of audits and speed tests.

pub(super) mod audits;
pub(super) mod entry_test;
mod opener;
pub(super) mod openings;
mod retry;
pub(super) mod speed_tests;
pub(super) mod uploads;
