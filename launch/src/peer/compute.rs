//! The threads that train, audit and evaluate, and what they store.

pub(crate) mod auditor;
pub(crate) mod checkpoints;
pub(super) mod contributions;
mod curve;
pub(super) mod evaluation;
pub mod lottery;
pub(super) mod model;
mod priority;
mod recent;
pub(crate) mod slices;
pub mod speed_test;
mod task_score;
pub(super) mod threads;
pub(crate) mod training;
pub(super) mod turns;
mod update_norm;
mod validation;
pub(super) mod warnings;
