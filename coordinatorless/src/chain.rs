//! The chain of records, one for each round, and the state that all peers agree on after each record. Everything here
//! is a pure function of the chain: a voter, a peer that catches up, a joiner and `murmur ledger verify` all call the
//! same code.
//!
//! Each part of a [`ChainState`] has an *owner*, a type with private fields. An owner reads the run through a [`RunView`], changes
//! only itself, and returns *outcomes*, such as a conviction. [`ChainState::apply`] lets the owners check a record, calls them in
//! the order of the rules, and passes their outcomes on. No owner knows [`ChainState`].
//!
//! | owner | its state | its rules |
//! |---|---|---|
//! | [`Position`] | the last record and its seed | R23 |
//! | [`Charter`](charter::Charter) | passed amendments, and the run's sizes | R32, R33, R34 |
//! | [`Batches`] | the place in the text, and the counted tokens | R7 |
//! | [`Members`](members::Members) | status, recent work, speeds and trust | R7, R15, R18, R39 |
//! | [`Guests`](guests::Guests) | the seats of passes | R16 |
//! | [`Strangers`] | entry tests, waivers and the queue | R38, R39 |
//! | [`Votes`] | weights, and the order of proposers | R5, R10 |
//! | [`Friends`] | frozen weights, and a contested time | R5, R21 |
//! | [`Validators`] | their list, and the chances of their audits | R43, R46, R47 |
//! | [`Audits`](audits::Audits) | auditable rounds, disputes and excuses | R24 to R27 |
//! | [`Sums`] | audits of sums | R35, R36, R37, R41 |
//! | [`SpeedTests`](speed_tests::SpeedTests) | open speed tests | R7, R29 |
//! | [`Ledger`](ledger::Ledger) | accounts and points | R6, R29 |
//! | [`Statements`](statements::Statements) | signers, the open statement, and the end | R30, R31, R45 |

pub(crate) mod limits;
pub mod rules;

mod apply;
mod authority;

mod by_id;
mod checks;
mod deciders;
pub(crate) mod friends;
mod gathering;
mod genesis;
mod history;
mod membership;
mod money;
pub(crate) mod open;
mod outcome;
mod position;
mod quotas;
mod record;
mod state;
mod steering;
mod stored;
pub(crate) mod sums;
pub(crate) mod validators;
pub(crate) mod view;
mod violation;

pub use apply::Draft;
pub use authority::Authority;

pub(crate) use checks::leaves;
pub use checks::{audits, beacon, lottery, speed_tests, trace_proof};
pub use deciders::Deciders;
pub use friends::{Contested, Friends};
pub use history::cache::{NextState, StateCache};
pub use history::{branches, forks, journal, migration, verify};
pub use limits::max_members;
pub use membership::assignment::TrainingTask;
pub use membership::batches::Batches;
pub use membership::votes::Votes;
pub(crate) use membership::{admission, roster};
pub use membership::{assignment, guests, members, scale, weights};
pub use money::statements::{ending, handover};
pub use money::{ledger, statements, vesting};
pub use open::Strangers;
pub use position::Position;
pub use state::ChainState;
pub use steering::{amendments, charter, sets};
pub use sums::{Sums, slices};
pub use validators::{Validators, escrow};
pub use view::RunView;
pub use violation::RuleViolation;

#[cfg(test)]
pub(crate) mod tests;
