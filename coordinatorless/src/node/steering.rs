//! The link between a node and its owner for amendments (R32).

use std::collections::{HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::chain::ChainState;
use crate::chain::charter::Charter;
use crate::protocol::OpenAmendment;
use crate::types::*;
use crate::wire::Signed;

/// The number of branches whose charters stay known.
const BRANCHES: usize = 8;

/// The charters of the branches that a peer has been on lately. A task names its branch and round, so it gets the right
/// settings even if the peer changes its branch meanwhile. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct Charters(Arc<Mutex<VecDeque<BranchCharter>>>);

type BranchCharter = (Branch, Arc<Charter>);

impl Charters {
    /// Takes the newest state of a branch. The node calls this before the trainer gets work that follows the state.
    pub fn note(&self, state: &ChainState) {
        let (mut all, branch) = (lock(&self.0), state.agreed.branch);
        all.retain(|(other, _)| *other != branch);
        all.truncate(BRANCHES - 1);
        all.push_front((branch, state.charter.clone()));
    }

    /// Returns the charter of a branch. An unknown branch precedes the present one or has no record yet, so the present
    /// one's charter holds for it.
    pub fn of(&self, branch: Branch) -> Arc<Charter> {
        let known = lock(&self.0).iter().find(|(other, _)| *other == branch).cloned();
        known.map_or_else(|| self.present(), |(_, charter)| charter)
    }

    /// Returns the charter of the present branch.
    pub fn present(&self) -> Arc<Charter> {
        let first = lock(&self.0).front().map(|(_, charter)| charter.clone());
        first.unwrap_or_default()
    }
}

/// The owner's access to a node's amendments. The node looks at it twice a second. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct Steering {
    charters: Charters,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Debug, Default)]
struct Shared {
    submitted: Vec<Signed>,
    open: Vec<OpenAmendment>,
    models: HashSet<Hash>,
    last_model: Option<Hash>,
}

impl Steering {
    pub fn new(charters: Charters) -> Self {
        Self {
            charters,
            ..Self::default()
        }
    }

    pub fn charters(&self) -> &Charters {
        &self.charters
    }

    /// Gives the node amendments and ballots to send, in place of those that it has not taken yet.
    pub fn submit(&self, messages: Vec<Signed>) {
        lock(&self.shared).submitted = messages;
    }

    /// The amendments that may still pass.
    pub fn open(&self) -> Vec<OpenAmendment> {
        lock(&self.shared).open.clone()
    }

    /// Names the models that the node must not delete, because an amendment may restore them.
    pub fn keep_models(&self, roots: HashSet<Hash>) {
        lock(&self.shared).models = roots;
    }

    /// Makes the node slow the end of the run down, unless the last model has this root. The owner gains time to judge that
    /// model, and to propose a rollback. With `None`, any model will do.
    pub fn end_only_with(&self, root: Option<Hash>) {
        lock(&self.shared).last_model = root;
    }

    pub(super) fn last_model(&self) -> Option<Hash> {
        lock(&self.shared).last_model
    }

    pub(super) fn kept_models(&self) -> HashSet<Hash> {
        lock(&self.shared).models.clone()
    }

    pub(super) fn take_submitted(&self) -> Vec<Signed> {
        std::mem::take(&mut lock(&self.shared).submitted)
    }

    pub(super) fn show(&self, open: Vec<OpenAmendment>) {
        lock(&self.shared).open = open;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
