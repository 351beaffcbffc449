//! Holds a peer's present phase for all its threads, and publishes it for other processes.

use std::sync::{Mutex, PoisonError};

use observer::peer_dir::PeerDir;
use observer::phase::publish;
use tokio::sync::watch;

use super::invocation::Invocation;
use super::phase::{End, Event, Phase, next};

pub struct Machine {
    pub invocation: Invocation,
    phase: watch::Sender<Phase>,
    /// The directory, once this process has locked it.
    dir: Mutex<Option<PeerDir>>,
}

impl Machine {
    pub fn new(invocation: Invocation) -> Self {
        Self {
            invocation,
            phase: watch::Sender::new(Phase::Opening),
            dir: Mutex::default(),
        }
    }

    /// Publishes all further phases in `dir`.
    pub fn publish_in(&self, dir: &PeerDir) {
        *self.dir.lock().unwrap_or_else(PoisonError::into_inner) = Some(dir.clone());
    }

    /// Takes an event, and returns the phase after it.
    pub fn handle(&self, event: Event) -> Phase {
        let mut after = Phase::Opening;
        let has_changed = self.phase.send_if_modified(|phase| {
            after = next(*phase, event, &self.invocation);
            std::mem::replace(phase, after) != after
        });
        // A process that must end at once does not wait for the disk. Its free lock shows that it has stopped.
        if has_changed && !matches!(after, Phase::Over(End::Aborted(_) | End::Killed(_))) {
            tracing::debug!(?event, phase = ?after, "the phase changes");
            if let Some(dir) = &*self.dir.lock().unwrap_or_else(PoisonError::into_inner) {
                // Another thread may have changed the phase again.
                publish(dir.path(), self.phase().published(), self.invocation.can_rest());
            }
        }
        after
    }

    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Waits for a phase that fulfils the condition.
    pub async fn until(&self, holds: impl Fn(Phase) -> bool) {
        // Waiting cannot fail, because `self` has the sender.
        let _ = self.phase.subscribe().wait_for(|phase| holds(*phase)).await;
    }
}
