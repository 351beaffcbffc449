//! The inputs and outputs of the state machine: [`Event`], [`Effect`], [`Timer`].

use std::sync::Arc;

use crate::agreement::AgreementTimer;
use crate::chain::audits::AuditTask;
use crate::chain::forks::Fork;
use crate::chain::speed_tests::{self, SpeedTest};
use crate::chain::{ChainState, TrainingTask};
use crate::notice::Notice;
use crate::types::*;
use crate::wire::Signed;

/// Something that happened to this peer.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // made once, handled at once, never stored
pub enum Event {
    /// A message arrived, and its signature was verified ([`Signed::from_link`]). `from` is the peer that delivered it,
    /// not necessarily its signer.
    Message { from: PeerId, message: Arc<Signed> },
    /// A timer set by [`Effect::SetTimer`] is due.
    Timer(Timer),
    /// A training task that [`Effect::Train`] started has ended without being stopped.
    Trained {
        /// Branch and round of the task.
        branch: Branch,
        round: Round,
        /// The encoded result. This peer already stores and serves its shards. `None`: training failed.
        update: Option<EncodedUpdate>,
    },
    /// This peer holds all shards of this blob (the data of a contribution), and they decode.
    BlobHeld { blob: Hash },
    /// The fetched blob is of no use: it does not decode, or is longer than its commit says.
    BlobBad { blob: Hash, reason: String },
    /// The model after `round` on `branch` is computed. Round 0 is the genesis model.
    Applied {
        branch: Branch,
        round: Round,
        model_root: Hash,
    },
    /// An audit ordered by [`Effect::Audit`] is done.
    Audited(Verdict),
    /// The computation of this peer's own speed test is done ([`Effect::Speed`]).
    SpeedAnswered(SpeedAnswer),
    /// The opening that [`Effect::CheckSpeed`] requested was checked, or this peer's own opening is ready
    /// ([`Effect::OpenSpeed`]).
    SpeedChecked {
        key: speed_tests::Key,
        outcome: Result<(), String>,
    },
    /// Another peer sent decided records: consecutive ones, oldest first.
    Records {
        from: PeerId,
        records: Vec<Arc<CertifiedRecord>>,
    },
    /// The answer to [`Effect::FindFork`]: the other peer's `records` leave this peer's chain at `fork`.
    ForkFound {
        from: PeerId,
        fork: Fork,
        records: Vec<Arc<CertifiedRecord>>,
    },
    /// The answer to [`Effect::FindFork`] if this peer already has all records that the other peer sent. `round` is the
    /// round of the last of them.
    SameRecords { from: PeerId, round: Round },
    /// The answer to [`Effect::FindFork`] if the chains part earlier: the first record that the other peer sent does
    /// not follow any record of this peer.
    UnknownRecords { from: PeerId },
    /// The user wants to leave the run.
    Leave,
}

/// The encoded result of training for one round, with the values for its commit. The result does not depend on the
/// branch. If a new branch (a separate continuation of the run after a split) assigns the same work, this peer can use
/// the result there, too.
#[derive(Clone, Debug)]
pub struct EncodedUpdate {
    /// Hashes of the shards, in order.
    pub shards: Vec<Hash>,
    /// Bytes of all shards.
    pub len: u64,
    /// Tokens trained on.
    pub tokens: u64,
    /// Mean loss in millionths of a nat per token.
    pub loss_micros: u64,
    /// The Merkle root of the trace (loss and gradient norm of each training step).
    pub trace_root: Hash,
    pub accumulator_before: Hash,
    pub accumulator_after: Hash,
}

/// A speed test that this peer must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpeedTask {
    pub branch: Branch,
    /// The round whose record requested the test.
    pub requested_in: Round,
    /// The seed that determines the computation.
    pub seed: [u8; 32],
    /// The time by which the other members must have received this peer's result, on the state machine's clock.
    pub until: Micros,
}

/// The result of this peer's speed test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpeedAnswer {
    pub branch: Branch,
    /// The round whose record requested the test.
    pub requested_in: Round,
    /// The chains of matrix products that this peer computed.
    pub chains: Vec<SpeedChain>,
    /// The Merkle root over the results of `chains`.
    pub root: Hash,
}

/// An opening of another member's speed test (the proof of selected results), to be fetched and checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpeedCheck {
    pub branch: Branch,
    /// The test, with the member's claim and the seed that selects the rows to open.
    pub test: SpeedTest,
    /// Peers to ask, in this order. If the tested member is among them, it comes last.
    pub providers: Vec<PeerId>,
}

/// A task for the driver, which runs this state machine on the network or in the simulator. The driver carries out
/// effects in order. After an [`Effect::Persist`], nothing may leave this peer before the entry is on disk.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant)] // made once, carried out at once, never stored
pub enum Effect {
    /// Append this entry to the write-ahead log and sync it.
    Persist(Vec<u8>),
    /// Empty the write-ahead log.
    ClearWal,
    /// Store a decided record, with the state after it and its entry in the journal.
    Store {
        decided: Arc<CertifiedRecord>,
        state: Arc<ChainState>,
        /// The state that the record was applied to.
        before: Arc<ChainState>,
        /// The notices that applying the record gave.
        notices: Vec<Notice>,
    },
    /// Send a message to every member.
    Broadcast(Signed),
    /// Send a message to these peers.
    Multicast { to: Arc<[PeerId]>, message: Signed },
    /// Send a message to one peer.
    Send(PeerId, Signed),
    /// Set a timer, and give [`Event::Timer`] at this time. If the timer is already set, the new time replaces the old
    /// one.
    SetTimer(Timer, Micros),
    /// Forget a timer.
    CancelTimer(Timer),
    /// Train and encode the result, then give [`Event::Trained`]. A new task comes only after the last one has ended or
    /// was stopped.
    Train(TrainingTask),
    /// Stop training for this round. Its result is not wanted any more.
    StopTraining(Round),
    /// End the running training after its present step, as if its time were over. Its result is still wanted.
    FinishTraining,
    /// Fetch the shards of a contribution and check that they decode, then give [`Event::BlobHeld`] or
    /// [`Event::BlobBad`]. The state machine repeats this effect, with all providers known by then, until it gets one
    /// of these events. The first provider is the member itself.
    Fetch {
        member: PeerId,
        commit: Commit,
        providers: Vec<PeerId>,
    },
    /// Apply the record's contributions to the model, after fetching the missing ones, then give [`Event::Applied`].
    /// Write a snapshot every `storage.snapshot_rounds` rounds.
    Apply(Arc<CertifiedRecord>),
    /// Go back to the model after `round`, then give [`Event::Applied`] for it. Delete all later records: this peer
    /// changes to `branch`.
    Rollback { branch: Branch, round: Round },
    /// Get the agreed model of this round, because this peer's own differs (R14), then give [`Event::Applied`].
    Resync {
        round: Round,
        model_root: Hash,
        providers: Vec<PeerId>,
    },
    /// Audit a member's round, then give [`Event::Audited`]. The audit replays the round (trains it again), or only
    /// asks for the member's trace.
    Audit(AuditTask),
    /// Do the computation of a speed test before all other work, then give [`Event::SpeedAnswered`].
    Speed(SpeedTask),
    /// Open the selected rows of this peer's own claim (prove these results of its speed test) and serve the opening,
    /// then give [`Event::SpeedChecked`].
    OpenSpeed(Box<SpeedTest>),
    /// Fetch and check another member's opening, then give [`Event::SpeedChecked`]. The state machine repeats this
    /// effect until an opening is correct or the test is over.
    CheckSpeed(Box<SpeedCheck>),
    /// Ask a peer for decided records from this round on, then give [`Event::Records`].
    AskRecords { peer: PeerId, from: Round },
    /// Look up in the store where these records of another peer leave this peer's chain, then give
    /// [`Event::ForkFound`], [`Event::SameRecords`] or [`Event::UnknownRecords`]. While a search runs, further ones may
    /// be dropped.
    FindFork {
        from: PeerId,
        records: Vec<Arc<CertifiedRecord>>,
    },
    /// Keep connections to these members.
    Members(Vec<PeerId>),
    /// Report this to the user.
    Notice(Notice),
}

/// The timers of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Timer {
    /// Sends heartbeats and repeats messages, every second.
    Tick,
    /// Ends the wait for contributions. The proposer then proposes a record with those that are available (R10).
    Collect,
    /// Sends the delayed heartbeat, which reports several new contributions at once.
    Heartbeat,
    /// A timeout of the agreement engine.
    Agreement(AgreementTimer),
}
