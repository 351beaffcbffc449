//! Judges the state in which a peer's node has stopped.

use anyhow::{Result, anyhow};
use coordinatorless::chain::ChainState;
use coordinatorless::node::NodeStatus;
use coordinatorless::store::Store;
use coordinatorless::types::{Hash, Round};
use observer::end::RunEnded;
use observer::events::{Entry, Event, EventLog};
use observer::output::{describe, exit_code, quoted, ruined};

use super::needs;
use crate::peer::remedy;
use crate::peer::reporter::ASK_THE_OTHERS;
use crate::peer::state::phase::{Outcome, Role};
use crate::peer::state::shared::Shared;

/// The result of a peer's work, with the log that still lacks its last line.
pub struct Summary {
    pub result: Result<()>,
    progress: Outcome,
    log: Option<EventLog>,
}

impl Summary {
    /// Sums up a start that has stopped before its node ran.
    pub fn early(result: Result<()>) -> Self {
        Self {
            result,
            progress: Outcome::Unfinished,
            log: None,
        }
    }

    /// Adds the node's last status to the `result` of all tasks, and records the end of the run.
    ///
    /// # Errors
    /// The disk fails.
    pub fn of(shared: &Shared<'_>, mut result: Result<()>, mut log: EventLog) -> Result<Self> {
        let config = &shared.context.config;
        let mut progress = Outcome::Unfinished;
        let last = shared.status.borrow().clone();
        if let Some(last) = last {
            needs::warn(shared, &last);
            let ruin = shared
                .trains()
                .then(|| shared.losses.ruin_of_last(&shared.context, &last));
            let mut ruin = ruin.flatten();
            let model = newest_model(&last, &shared.peer.store);
            let reached = last.model.zip(shared.machine.invocation.last_round);
            let end = RunEnded::of(&last.chain, config, &shared.peer.keys.id(), model);
            if let Some(mut end) = end {
                end.ruin = ruin.take();
                // A validator that has served on has logged the end already.
                let is_logged = RunEnded::read(shared.peer.dir.path()).is_some();
                end.write(shared.peer.dir.path())?;
                if !is_logged {
                    log.log(Entry::RunEnded(end))?;
                }
                progress = if shared.peer.local.is_server() {
                    Outcome::Serving
                } else {
                    Outcome::RunEnded
                };
            } else if reached.is_some_and(|((round, _), wanted)| round.0 >= wanted) {
                progress = Outcome::LastRound;
            }
            // A user who stops the peer, or lets it rest, has not asked for a result.
            if !shared.is_stopping() && shared.role != Role::Standby {
                if !progress.has_run_ended() {
                    result = result.and(must_not_be_stranded(shared, &last.chain));
                }
                result = result.and(must_have_usable_model(shared, &last.chain, ruin));
            }
        }
        Ok(Self {
            result,
            progress,
            log: Some(log),
        })
    }

    /// Whether the node has run and stopped in good order. It has then closed the network.
    pub fn is_orderly(&self) -> bool {
        self.result.is_ok() && self.log.is_some()
    }

    pub fn outcome(&self) -> Outcome {
        match &self.result {
            Ok(()) => self.progress,
            Err(error) => Outcome::Failed(exit_code(error)),
        }
    }

    /// Logs that the peer has stopped for good, and returns the result.
    pub fn log_stop(self) -> Result<()> {
        let reason = match &self.result {
            Err(error) => describe(error),
            Ok(()) if self.progress.has_run_ended() => "the run has ended".to_owned(),
            Ok(()) => "left in good order".to_owned(),
        };
        if let Some(mut log) = self.log {
            log.log(Entry::Event(Event::Stopped { reason }))?;
        }
        self.result
    }
}

fn must_have_usable_model(shared: &Shared<'_>, chain: &ChainState, ruin: Option<String>) -> Result<()> {
    let advice =
        "Go back to an earlier model with a lower learning rate (see `murmur propose --help`), or begin a new run.";
    let pause = remedy::pause_in_words(chain, &shared.context.config, &quoted(shared.peer.dir.path()));
    let problem = pause.or(ruin.map(|ruin| format!("{ruin} {advice}")));
    problem.map(ruined).map_or(Ok(()), Err)
}

/// Without a signal, its last round or the end, only a lack of members stops the node of a trained run.
fn must_not_be_stranded(shared: &Shared<'_>, chain: &ChainState) -> Result<()> {
    let config = &shared.context.config;
    let stays = |trained: Round| shared.machine.invocation.last_round.is_none_or(|last| last > trained.0);
    if chain.is_trained(config) && chain.view(config).idle_after().is_some_and(stays) {
        return Err(anyhow!(
            "training is complete, but too few members have answered to make the points final. {ASK_THE_OTHERS}"
        ));
    }
    Ok(())
}

/// Returns the peer's model, with the last round after which it still holds. A peer that leaves may stop before it has applied
/// the closing records, which change no parameter.
fn newest_model(last: &NodeStatus, records: &Store) -> Option<(Round, Hash)> {
    let ((round, root), tip) = (last.model?, last.chain.agreed.round);
    let is_unchanged = records
        .record(tip)
        .ok()
        .flatten()
        .is_some_and(|decided| decided.record.model_root == root);
    Some((if is_unchanged { tip } else { round }, root))
}
