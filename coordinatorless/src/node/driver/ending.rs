//! Decides when the event loop ends.

use std::time::{Duration, Instant};

use super::{Command, Driver};
use crate::chain::members::MemberStatus;
use crate::node::context::NodeError;
use crate::node::disk::matches;
use crate::node::latecomers::entitled;
use crate::node::linger::Demand;
use crate::notice::Notice;
use crate::pass::unix_time;
use crate::protocol::UnopenedRound;
use crate::protocol::event::{Event, Timer};
use crate::types::PeerId;

/// How long a peer waits for its connections to close after the run's end. All peers stop at once then, and a goodbye to one
/// that has just gone would wait three seconds for its answer.
const LAST_GOODBYE: Duration = Duration::from_millis(500);

impl Driver {
    pub(super) async fn close_net(&mut self) {
        let net = self.context.net.clone();
        match self.linger.has_begun() && net.flush_blobs().await.is_ok() {
            // iroh logs an error if its endpoint is dropped half closed, which also happens when the runtime ends.
            true if tokio::time::timeout(LAST_GOODBYE, net.shutdown()).await.is_err() => std::mem::forget(net),
            true => {}
            false => net.shutdown().await,
        }
    }

    /// Stores the matches that other auditors have left with this peer. A full disk must not make the stop fail.
    pub(super) fn keep_pooled_matches(&mut self) {
        if let Err(error) = matches::write_pooled(&self.context.store, &self.state.pooled_matches()) {
            self.notice(Notice::Warning(format!(
                "this peer cannot store the other members' last audits, which may then earn no points: {error}"
            )));
        }
    }

    pub(super) fn unopened_round(&self) -> Option<UnopenedRound> {
        self.state
            .unopened_round(self.now(), self.uploads.are_running(Instant::now()))
    }

    pub(super) fn is_over(&mut self) -> bool {
        let (wall, net) = (Instant::now(), &self.context.net);
        self.uploads
            .observe(wall, net.auditors().asked_at(), net.blob_traffic().0);
        if let Some(text) = self
            .state
            .awaits_updates()
            .then(|| self.shutdown.await_updates(wall))
            .flatten()
        {
            self.notice(Notice::Warning(text));
        }
        if let Some(text) = self.shutdown.hand_over(wall, self.state.is_handing_over()) {
            self.notice(Notice::Warning(text));
        }
        let (state, now, round) = (&self.state, self.now(), self.tip().1);
        let finished = state.is_finished() && self.has_last_model();
        let is_settled = || {
            let alive = state.alive(now);
            let others_have_it = state.tips().all(|(id, tip)| tip >= round || !alive.contains(&id));
            others_have_it && self.sync.is_at(round) && self.storage.is_idle()
        };
        let is_audited = self.context.net.auditors().are_replaying();
        // A peer that still downloads its first model would wait in vain.
        let is_behind = self.sync.model().is_some() && !self.sync.is_at(round);
        let is_due = self.shutdown.is_due(wall, finished, is_settled)
            && !self.state.awaits_audits(now, is_audited)
            && (self.shutdown.is_hurried || self.unopened_round().is_none())
            && !self.shutdown.awaits_model(wall, is_behind);
        if is_due && let Some(round) = self.state.withdrawn_round() {
            self.notice(Notice::Warning(format!(
                "this peer signs off before round {round} has ended, so its update earns points only if this peer is back before the validators end that round; all earlier work counts"
            )));
        } else if is_due && let Some(round) = self.state.lost_update() {
            self.notice(Notice::Warning(format!(
                "this peer's finished update of round {round} has not reached the other members in time, so it is lost, and earns no points; all earlier work counts"
            )));
        }
        if is_due && self.state.deserts_signers() {
            let text = "the other members have too little signing power for payouts without this peer; start it again to resume them";
            self.notice(Notice::Warning(text.to_owned()));
        }
        is_due
    }

    /// Whether this peer has the model of its last round, or the final model if the run has ended. The newest model is not
    /// needed, because the others may decide records faster than this peer applies them.
    fn has_last_model(&self) -> bool {
        let (config, tip) = (&self.context.config, self.tip().1);
        let last = match self.state.chain().has_ended(&config.run) {
            true => tip,
            false => config.last_round.unwrap_or(tip),
        };
        self.sync.has_reached(last) && self.storage.has_listed(last)
    }

    /// Whether the run has ended and nobody needs this peer any more, or the members that could end it stay away (R31).
    pub(super) fn is_past_the_end(&mut self) -> Result<bool, NodeError> {
        self.await_latecomers()?;
        let (state, chain, round) = (&self.state, self.state.chain(), self.tip().1);
        let is_done = (self.sync.is_at(round) && self.storage.is_idle()) || self.linger.lacks_model;
        if !is_done || !chain.has_ended(&self.context.config.run) {
            self.linger.reset();
            return Ok(is_done && state.is_stranded(self.now()));
        }
        let all_have_it = || {
            let members = chain
                .members
                .all()
                .iter()
                .filter(|one| one.status != MemberStatus::Banned);
            state.tips().filter(|(_, tip)| *tip >= round).count() >= members.count()
        };
        let (net, is_latecomer) = (&self.context.net, chain.ledger.get(&state.id()).is_none());
        let is_host = self.linger.is_restarted && self.lobby.stays_after_restart();
        let demand = Demand {
            traffic: net.served() + net.blob_traffic().1,
            has_callers: self.lobby.has_callers(),
            is_dispensable: !is_host && (is_latecomer || all_have_it()),
            is_open: chain.has_validators(),
        };
        if !self.linger.has_begun() {
            // The others stay until they hear that this peer has the end.
            self.handle(Event::Timer(Timer::Heartbeat))?;
        }
        let is_due = self.linger.is_due(Instant::now(), demand);
        let awaited = self
            .latecomers
            .awaited(unix_time())
            .filter(|_| !self.linger.lacks_model);
        if is_due || awaited.is_none() {
            self.lobby.serve(awaited);
        }
        Ok(is_due && awaited.is_none())
    }

    /// Lets a validator that has just got the end wait for the members that lack it.
    fn await_latecomers(&mut self) -> Result<(), NodeError> {
        let (state, chain, config) = (&self.state, self.state.chain(), &self.context.config.run);
        if !chain.is_validator(&state.id()) || !chain.has_ended(config) {
            return Ok(());
        }
        let has_end = |id: &PeerId| {
            state
                .tips()
                .any(|(other, tip)| other == *id && tip >= chain.agreed.round)
        };
        let missing = || {
            Vec::from_iter(
                entitled(chain, config, state.id())
                    .into_iter()
                    .filter(|id| !has_end(id)),
            )
        };
        Ok(self.latecomers.begin(&self.context.store, unix_time(), missing)?)
    }

    /// Takes note of a peer that has this peer's last record.
    pub(super) fn note_that_has_end(&mut self, id: PeerId) -> Result<(), NodeError> {
        if self.latecomers.strike(&self.context.store, id)? {
            // The member may still need the model, so the usual stay begins again.
            self.linger.reset();
        }
        Ok(())
    }

    /// Tells the other members that this peer leaves, and stops once they can do without it.
    pub(super) fn leave(&mut self, command: Command) -> Result<(), NodeError> {
        self.shutdown.is_hurried |= matches!(command, Command::Leave);
        if !self.shutdown.leave(Instant::now()) {
            return Ok(());
        }
        self.trainer.stop.up_to(self.training.0);
        self.handle(Event::Leave)
    }
}
