//! The parts that lead from training to a decided record.

pub(super) mod caretaker;
pub(super) mod contributions;
pub(super) mod deadline;
mod delivery;
pub(crate) mod departure;
pub(crate) mod forwarding;
pub(super) mod idle;
pub(super) mod leaving;
pub(super) mod lost_log;
pub(super) mod peers;
pub(super) mod pool;
pub(super) mod proposals;
pub(super) mod workers;
