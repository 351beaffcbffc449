//! The parts that audit and test other members.

pub(super) mod appeals;
pub(super) mod audits;
pub(super) mod censorship;
pub(super) mod entry_test;
pub(super) mod extra_audits;
pub(super) mod late_audits;
pub(super) mod protest;
pub(super) mod receipts;
pub(super) mod speed_tests;
pub(super) mod test_requests;
