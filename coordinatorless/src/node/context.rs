//! Types that the parts of the driver (the event loop) share: [`Context`], which all read, and [`Next`], with which a
//! part tells the driver what to do next.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use rand::seq::SliceRandom;

use super::disk::loans::Loans;
use super::exchange::providers::connected_first;
use super::exchange::spreading::Spreading;
use super::slices::pieces::Pieces;
use super::slices::summer::Summer;
use super::steering::Steering;
use super::trainer::{AccumulatorShape, TrainerCommand};
use crate::config::RunConfig;
use crate::net::{Net, NetError};
use crate::notice::Notice;
use crate::protocol::event::Event;
use crate::store::{Store, StoreError};
use crate::types::*;
use crate::wire::Keys;

/// Settings of one peer.
pub struct NodeConfig {
    pub run: Arc<RunConfig>,
    /// The peer's secret key.
    pub secret: [u8; 32],
    /// The address for payments to this peer. An empty text keeps the ledger's address, and
    /// [`NO_PAYOUT_ADDRESS`](crate::config::NO_PAYOUT_ADDRESS) removes it.
    pub payout_address: String,
    /// Length of an accumulator (what a member has learned but not sent yet) in bytes: 4 for each parameter. Auditors
    /// fetch no more than this and the run's sketches.
    pub accumulator_bytes: u64,
    /// Whether auditors can check single leaves (parts of 16 KiB) of an accumulator. If so, they fetch only some leaves
    /// of a long accumulator.
    pub opens_leaves: bool,
    /// Files that new peers fetch by hash: those that describe the run's data set, and the start model if the run has
    /// one.
    pub shared_files: Vec<PathBuf>,
    /// The folder of this peer's snapshots, from which it restores those that the blob store has lost.
    pub snapshots: PathBuf,
    /// Files with this peer's accumulators, named by their BLAKE3 hash, oldest first, each with its branch (the run's
    /// continuation after a split). From them the peer restores accumulators that the blob store has lost, since
    /// auditors ask for them and nobody else has them.
    pub accumulators: Vec<(Branch, PathBuf)>,
    /// The last round in which the peer takes part. It then waits until the other peers have this round's record too,
    /// and stops.
    pub last_round: Option<Round>,
}

impl NodeConfig {
    pub(super) fn accumulator_shape(&self) -> AccumulatorShape {
        AccumulatorShape::new(&self.run, self.accumulator_bytes)
    }

    /// Whether audits check only a sample of each accumulator.
    pub(super) fn samples_accumulators(&self) -> bool {
        self.opens_leaves && self.accumulator_shape().is_sampled()
    }
}

/// Why a node stopped.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("the record store failed: {0}")]
    Store(#[from] StoreError),
    #[error("the network failed: {0}")]
    Net(#[from] NetError),
    #[error("the network stopped; start this peer again")]
    NetEnded,
    #[error("the trainer stopped: {0}")]
    Trainer(String),
    /// Another process uses this peer's key, for example because the peer's directory was copied.
    #[error(
        "another process uses this peer's key, as after its directory was copied, so this one stops. To run both, give this one a key of its own: murmur join --new-key"
    )]
    KeyInUse,
    #[error(
        "this peer is banned: {0}. Nothing that it does counts or is paid any more, so it stops. To go on, join again from another directory, with a new key"
    )]
    Banned(String),
    /// The records on disk contradict each other.
    #[error("the records in this directory contradict each other: {0}")]
    Chain(String),
}

/// Settings, keys, store and network. Every part of the driver reads them, and only the driver itself changes them.
pub(super) struct Context {
    pub config: NodeConfig,
    pub keys: Keys,
    pub store: Arc<Store>,
    pub net: Net,
    /// The members to which this peer keeps a link, as the protocol named them last. In a large run, that may be only
    /// the voters.
    pub members: Vec<PeerId>,
    pub loans: Loans,
    pub steering: Steering,
    pub summer: Option<Arc<dyn Summer>>,
    pub spreading: Spreading,
    pub pieces: Pieces,
}

impl Context {
    /// All peers that may hold a blob: connected ones first, and members before others. Each group is in random order,
    /// so that no peer can choose an id that always comes first.
    pub fn others(&self) -> Vec<PeerId> {
        let (mut all, mut connected) = (self.members.clone(), self.net.connected());
        for group in [&mut all, &mut connected] {
            group.shuffle(&mut rand::rng());
        }
        all.extend(connected);
        connected_first(&self.net, all)
    }
}

/// Runs work that waits for the disk on another thread.
pub(super) async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, NodeError> {
    let done = tokio::task::spawn_blocking(work).await;
    Ok(done.map_err(|error| StoreError::Io(error.into()))??)
}

/// A step that a part of the driver asks the driver to carry out. `T` is the type of the outcome of the part's
/// background tasks.
#[allow(clippy::large_enum_variant)] // made once, carried out at once, never stored
pub(super) enum Next<T> {
    /// Hands an event to the protocol.
    Protocol(Event),
    /// Sends a command to the trainer.
    Trainer(TrainerCommand),
    /// Runs a task in the background and hands its outcome to the part that asked for it.
    Spawn(BoxFuture<'static, T>),
    /// Reports to the user.
    Notify(Notice),
}

impl<T> Next<T> {
    /// Runs `task` in the background.
    pub fn spawn(task: impl Future<Output = T> + Send + 'static) -> Self {
        Self::Spawn(Box::pin(task))
    }

    pub fn warn(text: String) -> Self {
        Self::Notify(Notice::Warning(text))
    }
}
