//! Points, and the signed statements by which contracts pay them.

pub mod ending;
pub mod handover;
pub mod ledger;
pub(super) mod signing;
pub(super) mod standing;
pub mod statements;
