//! The parts that go on after a split, and find back to the others.

pub(super) mod absence;
pub(super) mod other_branches;
pub(super) mod regroup;
pub(super) mod sync;
