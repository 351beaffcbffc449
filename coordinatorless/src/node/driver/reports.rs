//! Tells the node's owner what happens.

use std::time::Instant;

use super::{Driver, NodeStatus};
use crate::chain::members::MemberStatus;
use crate::node::context::NodeError;
use crate::notice::Notice;
use crate::protocol::step::Input;

impl Driver {
    pub(super) fn notice(&mut self, notice: Notice) {
        match &notice {
            Notice::Rejected { .. } => {
                if let Notice::Rejected { from, kind, reason, .. } = notice {
                    self.reject(from, kind, reason);
                }
                return;
            }
            Notice::Advanced { .. } => self.last = Some(notice.clone()),
            Notice::Slashed {
                member, round, proof, ..
            } if *member == self.context.keys.id() => self.shutdown.slashed(*round, proof),
            _ => {}
        }
        self.send_notice(notice);
    }

    pub(super) fn send_notice(&mut self, notice: Notice) {
        // If the event log is too slow, this event is lost. The round must not wait for the log.
        if self.notices.try_send(notice).is_err() {
            self.lost_notices += 1;
            if self.lost_notices.is_power_of_two() {
                tracing::warn!(lost = self.lost_notices, "the event log is behind and loses events");
            }
        }
    }

    /// Publishes the status, and checks that this peer may go on.
    pub(super) fn report(&mut self) -> Result<(), NodeError> {
        // If the peer's directory was deleted, its key is lost. Further work would be paid to that lost key.
        self.context.store.must_be_there()?;
        self.keep_connections();
        let alive = self.state.alive(self.now()).into_iter().collect();
        let linked = self.state.tips().filter(|(id, _)| self.context.members.contains(id));
        let run = self.state.chain().view(&self.context.config.run);
        self.naming.renew_offers(run, &self.context.keys);
        self.naming.tick(&self.context.net, self.state.chain(), &alive, linked);
        let me = self.state.chain().member(&self.context.keys.id());
        let is_banned = me.is_some_and(|me| me.status == MemberStatus::Banned);
        self.shutdown.check_ban(Instant::now(), is_banned)?;
        for message in self.context.steering.take_submitted() {
            self.step(Input::Submitted(&message))?;
        }
        self.step(Input::Judged(self.context.steering.last_model()))?;
        let (round, now) = (self.state.chain().agreed.round, self.now());
        self.waits.observe(round, now, &self.state.awaited(now));
        self.straggler.send_replace(self.waits.straggler());
        self.publish_status();
        Ok(())
    }

    pub(super) fn publish_status(&self) {
        let has_ended = self.state.chain().has_ended(&self.context.config.run);
        self.lobby.follow(self.state.is_waiting(), has_ended);
        self.context.steering.show(self.state.open_amendments());
        self.awaited_voters.send_replace(self.state.awaited_voters(self.now()));
        self.lacks_source.send_replace(self.sync.lacks_source());
        let status = NodeStatus {
            chain: self.state.chain().clone(),
            model: self.sync.model(),
            last: self.last.clone(),
            alive: self.state.alive(self.now()),
            weights: self.state.voters().iter().collect(),
            is_up_to_date: self.state.is_up_to_date(self.now()),
            duties: self.state.duties(self.now()),
            unopened: self.unopened_round(),
            traffic: self.context.net.traffic(),
            disk: self.context.net.recent_disk_bytes(),
        };
        self.status.send_replace(Some(status));
    }
}
