//! Runs a peer from its start to its end. Its parts work at the same time: `model`, `training` and `auditor` are
//! threads that compute, the node is an asynchronous task, and the reporter has a thread of its own. `lifecycle` starts and
//! stops them.
//!
//! ```text
//!            TrainerCommand: train, apply, audit       messages, blobs, records
//!   model <------------------------------------- node <-----------------------> other peers
//!    |  |   TrainerEvent: shards, roots, verdicts  |  (the protocol; no tensors)
//!    |  |                                          | notices, status
//!    |  `--> training (steps, speed tests)         |
//!    v                                             v
//!   auditor (and evaluations)  --evals-->   reporter: events.jsonl, status.json, a line a round
//! ```

pub(crate) mod accumulators;
pub(crate) mod archive;
pub(crate) mod attendance;
pub(crate) mod compute;
pub mod context;
mod copying;
pub(crate) mod data;
pub(crate) mod divergence;
pub(crate) mod duty;
pub(crate) mod joining;
mod learning;
pub(crate) mod lifecycle;
pub(crate) mod meet;
mod remedy;
mod reporter;
pub(crate) mod resources;
pub mod round_start;
pub(crate) mod seating;
mod serving;
pub mod settings;
pub(crate) mod state;
pub(crate) mod steering;
mod unpaid;
pub(crate) mod waiting;

pub use self::compute::lottery;
pub use self::compute::speed_test;
pub use self::data::{mirrors, text};
