//! The handles that the parts of a running peer have in common.

use std::sync::Arc;

use coordinatorless::net::Net;
use coordinatorless::node::{Lobby, NodeStatus};
use tokio::sync::watch;

use super::directory::OpenPeer;
use super::machine::Machine;
use super::phase::Role;
use crate::peer::context::RunContext;
use crate::peer::divergence::Losses;
use crate::peer::unpaid::Unpaid;

pub struct Shared<'a> {
    pub peer: &'a OpenPeer,
    pub machine: &'a Arc<Machine>,
    pub role: Role,
    pub net: Net,
    /// Everything that the run's configuration determines: the model's shape, the codec, the text.
    pub context: Arc<RunContext>,
    pub lobby: Lobby,
    /// The measurements by which the peer judges whether the model is ruined.
    pub losses: Losses,
    /// The work that no record has paid yet.
    pub unpaid: Unpaid,
    pub status: watch::Receiver<Option<NodeStatus>>,
}

impl Shared<'_> {
    pub fn trains(&self) -> bool {
        self.role == Role::Trainer
    }

    pub fn is_stopping(&self) -> bool {
        self.machine.phase().is_stopping()
    }
}
