//! Runs one peer: connects the protocol ([`crate::protocol`]) to a clock, a disk and a network, and gives the trainer
//! its work.
//!
//! One task, the *driver*, owns the protocol's state. It waits for the next event (a message, a timer, an answer of the
//! trainer, a finished background task, a user's command), hands it to [`crate::protocol::State`], and carries
//! out, in order, the effects that it returns. It waits for the disk only to store votes and records, which agreement
//! needs before this peer sends anything. Background tasks do all other reading and writing.
//!
//! - `driver`: the event loop.
//! - `context`: what the driver's parts share.
//! - `trainer`: commands to the trainer and its answers.
//! - `audits`: requests between auditors and audited members. `retry`: when a member's silence counts as a refusal.
//! - `opener`: fetches an audited member's accumulators. `uploads`: whether auditors still fetch this peer's.
//! - `openings`: the parts of this peer's large accumulators that auditors may ask for.
//! - `speed_tests`: the data with which members prove their results in speed tests.
//! - `entry_test`: the computations of an open run's entry test.
//! - `fetch`: contributions fetched from others. `providers`: which peers to ask first. `spreading`: shards that
//!   neighbours pass on.
//! - `sums`: sums by slice, and their audits. `pieces`: their inputs. `summer`: the trainer's part.
//! - `model_sync`: keeps the trainer's model up to date with the decided records. `snapshots`: the list of snapshots.
//! - `steering`: amendments and ballots of this peer's user. `old_snapshots`: the models kept for a rollback.
//! - `forks`: after a split of the run, the search for the last record that both branches (continuations) share.
//! - `storage`: the data kept for other peers. `retention`: for how long. `loans`: the data kept for the trainer.
//! - `serve`: answers to other peers' requests. `restore`: chain and files after a restart.
//! - `joiners`: peers that want to join. `bootstrap`: peers from which this peer learns the members' addresses.
//! - `lobby`: peers on their way, for which a founder waits, or a peer stays after the end.
//! - `refusals`: counts of the messages that this peer refused.
//! - `repeats`: messages that have been verified before. `catch_up`: how many peers are asked for the next record.
//! - `naming`: the members' names. `straggler`: the member that rounds wait for.
//! - `shutdown`: when this peer stops. `linger`: how long it stays after the run's end. `latecomers`: the members for which a validator stays longer.
//! - [`key_use`]: checks before the start that no other process uses this peer's key.
//! - [`past`]: joining from a certified state, and pruning.
//! - [`join`]: fetches and checks the chain before a new peer starts (joining, rule R18 in the README).

mod checks;
mod context;
mod disk;
mod driver;
mod exchange;
mod joining;
mod latecomers;
mod linger;
mod model_sync;
mod naming;
mod shutdown;
mod slices;
mod steering;
mod straggler;
mod trainer;

pub use checks::entry_test::Lottery;
pub use checks::openings::read_sample;
pub use context::{NodeConfig, NodeError};
pub use disk::old_snapshots::{max_old_snapshots, old_snapshots};
pub use disk::snapshots::snapshots;
pub use disk::storage::ACCUMULATOR_BRANCHES;
pub use driver::{Command, Node, NodeOptions, NodeStatus};
pub use exchange::fetch::transfer_timeout;
pub use joining::lobby::{Arrival, Caller, Lobby, Reception};
pub use joining::{join, key_use, past};
pub use latecomers::Awaited;
pub use model_sync::{fetch_restored, max_records_after_snapshot, model_outline, read_record};
pub use naming::Naming;
pub use slices::summer::{SumError, Summer};
pub use steering::{Charters, Steering};
pub use straggler::Straggler;
pub use trainer::*;

pub use crate::spread::MAX_SHARD;
