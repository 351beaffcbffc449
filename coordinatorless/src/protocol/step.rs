//! Everything that goes into the state machine, and everything that comes out.

use std::sync::Arc;

use super::checks::audits::AuditStage;
use super::event::{Effect, Event};
use super::slices::jobs::{Done, Job};
use crate::chain::lottery::Proof;
use crate::chain::open::places::SignedApplication;
use crate::types::{Change, Hash, Join, Micros, PeerId, Round, Slot};
use crate::wire::Signed;

#[allow(clippy::large_enum_variant)] // made once, handled at once, never stored
pub(crate) enum Input<'a> {
    /// Begins the round after the last decided record.
    Start,
    Event(Event),
    /// An amendment or a ballot of this peer's user.
    Submitted(&'a Signed),
    /// The root of the only last model with which this peer's owner is content; `None` for any model.
    Judged(Option<Hash>),
    Done(Done),
    Tested(TestResult),
    /// The audit of a member's round, with this `draw`, has ended without a verdict.
    AuditDropped((Slot, PeerId, u8)),
    /// Such an audit has reached another stage.
    AuditMoved((Slot, PeerId, u8), AuditStage),
    /// A waiting founder begins round 1 with the peers that have made these requests to join.
    Gathered(Vec<Change>),
}

/// The results of one input. A driver takes them in the order of the fields.
#[derive(Default)]
pub(crate) struct Outputs {
    pub heard: Option<Heard>,
    pub effects: Vec<Effect>,
    pub jobs: Vec<Job>,
    pub tests: Vec<TestTask>,
}

/// A computation for an open run's entry test.
pub(crate) enum TestTask {
    /// Take the test of this round until this time.
    Play {
        round: Round,
        challenge: [u8; 32],
        until: Micros,
    },
    /// Recompute the proof of an application for this challenge.
    Check([u8; 32], Box<SignedApplication>),
}

/// The result of a [`TestTask`], after its challenge.
#[allow(clippy::large_enum_variant)] // made once, handled at once, never stored
pub(crate) enum TestResult {
    Played([u8; 32], Option<Proof>),
    Checked([u8; 32], Box<SignedApplication>, bool),
}

/// A message that concerns the driver itself.
pub(crate) enum Heard {
    /// A message with a name.
    Name(Arc<Signed>),
    /// A request to join, and whether its signer has delivered it.
    Joiner(Arc<Signed>, Join, bool),
}
