//! Points, and the signed statements by which contracts pay them.

pub mod ledger;
pub(super) mod statement;
pub mod statements;
pub mod vesting;
