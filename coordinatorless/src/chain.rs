//! The chain of records, one for each round, and the state that all peers agree on after each record. Everything here
//! is a pure function of the chain: a voter, a peer that catches up, a joiner and `murmur ledger verify` all call the
//! same code.
//!
//! Read [`ChainState`] first, then [`ChainState::apply`], which checks a record against every rule and returns the
//! state after the record.

pub mod amendments;
pub mod assignment;
pub mod audits;
pub mod beacon;
pub mod branches;
pub mod charter;
pub mod ending;
pub mod forks;
pub mod guests;
pub mod handover;
pub mod ledger;
pub(crate) mod limits;
pub mod members;
pub mod notes;
pub mod rules;
pub mod scale;
pub(crate) mod seats;
pub mod sets;
pub mod slices;
pub mod speed_tests;
pub mod statements;
pub(crate) mod sum_audits;
pub mod trace_proof;
pub mod verify;
pub mod weights;

mod amended;
mod apply;
mod batches;
pub(crate) mod border;
mod cache;
mod open_audits;
mod open_tests;
mod signing;
mod state;
mod violation;

pub use apply::{Draft, subject};
pub use border::{annex, signatures};
pub use cache::{NextState, StateCache};
pub use limits::max_members;
pub use state::{Agreed, ChainState, Contested, TrainingTask};
pub use violation::RuleViolation;

#[cfg(test)]
pub(crate) mod tests;
