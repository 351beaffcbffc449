//! A gathered start (R40): the founder holds round 1 back, and then begins it with a roster.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::chain::roster::Roster;
use crate::protocol::context::Context;
use crate::protocol::event::Effect;
use crate::protocol::{State, wal};
use crate::types::admission::RosterMessage;
use crate::types::*;
use crate::wire::{Body, Signed};

/// The most peers to which the founder sends its roster again in a second.
const REPEATED: usize = 8;

#[derive(Default)]
pub(in crate::protocol) struct Gathering {
    /// The roster of round 1, until that round is decided.
    pub roster: Option<Roster>,
    /// The peers whose heartbeats show that they lack it.
    lacking: BTreeSet<PeerId>,
}

impl Gathering {
    pub fn new(roster: Option<Roster>) -> Self {
        Self {
            roster,
            ..Self::default()
        }
    }
}

impl State {
    /// Lets a founder wait for [`Input::Gathered`](crate::protocol::step::Input), unless it has begun round 1 already.
    pub(crate) fn waiting(mut self, waits: bool) -> Self {
        let has_begun = self.ctx.chain.agreed.is_gathered() || self.proposals.has_log();
        self.ctx.is_waiting = waits && self.is_gatherer() && !has_begun;
        self
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.ctx.is_waiting
    }

    fn is_gatherer(&self) -> bool {
        self.ctx.view().gatherer() == Some(self.ctx.me())
    }

    /// Ends the founder's wait. `requests` are those of the ready peers.
    pub(in crate::protocol) fn on_gathered(&mut self, requests: Vec<Change>) {
        if !std::mem::take(&mut self.ctx.is_waiting) {
            return;
        }
        let roster = Roster::new(&self.ctx.chain, &self.ctx.config, &self.ctx.keys, requests);
        let message = signed(&self.ctx, &roster);
        self.out.push(Effect::Persist(wal::roster(&roster)));
        self.out.push(Effect::Broadcast(message));
        // These requests may be hours old. Living peers repeat theirs.
        self.pool.forget_requests();
        self.on_roster(self.ctx.me(), roster);
    }

    /// Begins round 1 again with the members of a roster, if the founder itself has delivered it.
    pub(in crate::protocol) fn on_roster(&mut self, from: PeerId, roster: Roster) {
        let ctx = &mut self.ctx;
        if ctx.view().gatherer() != Some(from) || self.gathering.roster.as_ref() == Some(&roster) {
            return;
        }
        ctx.chain = match roster.start(ctx.slot().run, &ctx.config, ctx.scheme) {
            Ok(gathered) => Arc::new(gathered),
            Err(violation) => return self.out.reject(from, "roster", violation.to_string()),
        };
        self.gathering = Gathering::new(Some(roster));
        self.peers.expect_all(&self.ctx);
        self.training.take_spent(self.ctx.now);
        self.connect(&self.ctx.chain.clone());
        self.start_round(!self.ctx.observing);
        self.send_heartbeat();
    }

    /// Returns whether a heartbeat is about round 1 under another roster, or under none. Its bitmaps mean other members then.
    pub(in crate::protocol) fn has_other_roster(&mut self, from: PeerId, heartbeat: &Heartbeat) -> bool {
        let chain = &self.ctx.chain;
        let differs = heartbeat.tip_round == Round(0) && heartbeat.tip != chain.agreed.record;
        let differs = differs && chain.view(&self.ctx.config).gatherer().is_some();
        if differs && self.is_gatherer() && self.gathering.lacking.len() < REPEATED {
            self.gathering.lacking.insert(from);
        }
        differs
    }

    pub(in crate::protocol) fn repeat_roster(&mut self) {
        let lacking = std::mem::take(&mut self.gathering.lacking);
        if let Some(roster) = self.gathering.roster.as_ref().filter(|_| !lacking.is_empty()) {
            let message = signed(&self.ctx, roster);
            let to = lacking.into_iter().collect();
            self.out.push(Effect::Multicast { to, message });
        }
    }
}

fn signed(ctx: &Context, roster: &Roster) -> Signed {
    let (run, roster) = (ctx.slot().run, roster.clone());
    ctx.keys.sign(&Body::Roster(RosterMessage { run, roster }))
}
