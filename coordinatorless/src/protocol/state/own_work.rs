//! This peer's own part in a round: its training, its commit, its audits, and leaving.

use crate::protocol::event::Effect;
use crate::protocol::round::idle;
use crate::protocol::{State, wal};
use crate::types::*;
use crate::wire::Body;

impl State {
    /// Sends the commit (the signed description of this peer's contribution) if local training has finished, or starts
    /// training if it has not begun. Does nothing while this peer only observes (restart, R19), or if the branch
    /// recovers a proposal from before the split: then the work of this round is already done (regroup, R20).
    pub(in crate::protocol) fn continue_training(&mut self) {
        let trains = !self.ctx.leaving && !self.ctx.is_finished() && self.ctx.is_member(&self.ctx.me());
        if trains && !self.ctx.observing && !self.ctx.is_waiting && !self.regrouping.is_recovering() {
            self.publish_commit();
            let is_behind = self.audits.is_behind(&self.ctx, &self.peers);
            self.training.had_backlog |= is_behind;
            let is_free = !self.ctx.is_server && !is_behind;
            // A run with validators never forks, so a member that has followed it loses no work while they are away.
            let has_followed = self.ctx.chain.agreed.round > Round(0) && !self.absence.is_returning();
            let is_current = has_followed && self.ctx.chain.has_validators();
            let will_count = || is_current || self.awaited_voters(self.ctx.now).is_empty();
            let is_wanted = self.logged_commit().is_none() && !self.leaving.holds_training();
            if is_wanted && is_free && will_count() {
                self.training.train(&self.ctx, &mut self.out);
            }
        }
    }

    /// The commit that this peer has signed for the round in progress, if it logs its commits.
    fn logged_commit(&self) -> Option<&Commit> {
        self.logged_commits.iter().find(|commit| commit.slot == self.ctx.slot())
    }

    /// Signs and sends the commit for this peer's own contribution, once the contribution is ready (R8).
    fn publish_commit(&mut self) {
        let member = self.ctx.me();
        let commit = match self.ctx.is_idle() {
            true => {
                let is_busy = self.audits.is_busy()
                    || self.absence.is_returning()
                    || self.sum_checks.is_busy(&self.ctx)
                    || idle::awaits_delivery(&self.ctx, self.pool.own_verdicts(&self.ctx));
                idle::commit(&self.ctx, is_busy)
            }
            false => self
                .logged_commit()
                .cloned()
                .or_else(|| self.training.commit(&self.ctx)),
        };
        let Some(commit) = commit.filter(|_| !self.contributions.has_commit_of(&member)) else {
            return;
        };
        let message = self.ctx.keys.sign(&Body::Commit(commit.clone()));
        let blob = commit.blob;
        let contribution = Contribution {
            member,
            commit,
            signature: message.signature,
        };
        let (chain, config) = (&self.ctx.chain, &self.ctx.config);
        if let Err(violation) = chain
            .rules(config, self.ctx.scheme)
            .check_commit(&self.ctx.assignment, &contribution)
        {
            let warning = format!("this peer's own contribution breaks a rule and was not sent: {violation}");
            return self.out.warn(warning);
        }
        // With validators, the round may wait for longer than this peer runs, and its work must not be lost or done twice.
        let outlasts_restart = self.ctx.is_sliced() || (self.ctx.chain.has_validators() && !self.ctx.is_idle());
        if outlasts_restart && self.logged_commit().is_none() {
            self.out.push(Effect::Persist(wal::commit(&contribution.commit)));
            self.logged_commits.push(contribution.commit.clone());
        }
        self.contributions.add(&self.ctx, contribution);
        self.ctx.pass_commit_on(&message, &mut self.out);
        self.ctx.send(message, &mut self.out);
        if self.ctx.is_idle() || self.ctx.is_sliced() {
            self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
            self.fetch_pieces(Some(&member));
        }
        self.on_blob(blob);
    }

    pub(in crate::protocol) fn send_due_verdicts(&mut self) {
        for verdict in self.audits.take_due(&self.ctx) {
            let message = self.ctx.keys.sign(&verdict.body());
            self.pool.on_verdict(&self.ctx, message, &mut self.out);
        }
    }

    pub(in crate::protocol) fn order_audits(&mut self) {
        self.send_due_verdicts();
        if !self.ctx.is_server && !self.absence.is_returning() {
            self.audits.start_new(&self.ctx, &mut self.out);
        }
        self.check_sums();
    }

    pub(in crate::protocol) fn leave(&mut self) {
        self.ctx.leaving = true;
        self.audits.on_leave(&self.ctx);
        self.send_due_verdicts();
        self.ask_to_leave();
        let leavers = self.pool.leavers();
        self.leaving
            .update(&self.ctx, &self.peers, &self.contributions, &leavers, &mut self.out);
    }

    fn ask_to_leave(&mut self) {
        if self.ctx.is_member(&self.ctx.me()) {
            let slot = self.ctx.slot();
            let request = self.ctx.sign_and_send(Body::Leave(Leave { slot }), &mut self.out);
            // This peer may stay for long enough to propose the record with its own request.
            self.pool.on_request(&self.ctx, request, &mut self.out);
        }
    }

    /// Takes the next step of a hand-over, if one is needed (R30).
    pub(in crate::protocol) fn hand_over(&mut self) {
        if self.ctx.leaving || self.ctx.is_through() {
            self.ask_to_leave();
        }
        let leavers = self.pool.leavers();
        self.leaving
            .update(&self.ctx, &self.peers, &self.contributions, &leavers, &mut self.out);
        if self.leaving.is_hurried() {
            self.training.finish(&self.ctx, &mut self.out);
        }
        if self.leaving.is_proposal_overdue(&self.ctx, &self.contributions) {
            let outputs = self.proposals.skip_first_proposer(&self.ctx);
            self.run_engine(outputs);
        }
    }
}
