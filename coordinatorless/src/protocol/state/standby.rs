//! Standing by: a resting member that holds the run's last votes stays reachable, so that others can wake and work.
//!
//! It serves data, and decides rounds only while another peer wants to train. It signs off once that peer has delivered
//! work, because the peer then has the model, and can inherit the votes.
//!
//! A caretaker holds its rounds back in the same way while no worker is online, and otherwise has no reason to wait for a deadline.

use crate::protocol::State;
use crate::protocol::round::caretaker;
use crate::types::PeerId;

impl State {
    /// Lets this peer stand by, if it `rests`.
    pub(crate) fn standing_by(mut self, rests: bool) -> Self {
        self.ctx.stands_by = rests;
        self.ctx.is_server |= rests;
        self
    }

    /// The other members that are alive and train.
    fn workers(&self) -> impl Iterator<Item = PeerId> {
        let alive = self.peers.alive(&self.ctx, self.ctx.now).into_iter();
        alive.filter(|id| *id != self.ctx.me() && !self.peers.is_server(id))
    }

    /// Whether this peer serves, decides the rounds of a training run alone, and hears no worker.
    pub(in crate::protocol) fn is_lone_caretaker(&self) -> bool {
        let (ctx, chain) = (&self.ctx, &self.ctx.chain);
        ctx.is_server
            && !chain.has_validators()
            && chain.deciders(&ctx.config).holds_last_votes(&ctx.me())
            && self.workers().next().is_none()
    }

    /// Whether this peer stands by or is a caretaker, and no other peer needs a round.
    pub(in crate::protocol) fn is_unwanted(&self) -> bool {
        if self.is_lone_caretaker() {
            return !self.has_news();
        }
        self.ctx.stands_by && !self.pool.has_joiners() && self.workers().next().is_none()
    }

    /// Whether a record without work would have a purpose.
    fn has_news(&self) -> bool {
        self.pool.has_joiners()
            || self.pool.leavers().iter().any(|id| *id != self.ctx.me())
            || self.leaving.has_signatures()
            || self.leaving.is_hurried()
            || self.amendments.enactment(&self.ctx).is_some()
            || caretaker::unconfirmed(&self.ctx).is_some()
    }

    /// Begins to decide the round that this peer has held back, once another peer needs it.
    pub(in crate::protocol) fn release_round(&mut self) {
        if self.is_round_held && !self.is_unwanted() {
            self.is_round_held = false;
            let outputs = self.proposals.start_round(&self.ctx, true);
            self.run_engine(outputs);
        }
    }

    /// Whether this peer stands by, and the run can do without it. It should sign off. After training no votes pass on, so it stays.
    pub(crate) fn is_relieved(&self) -> bool {
        let (ctx, chain) = (&self.ctx, &self.ctx.chain);
        let has_delivered = |id: PeerId| {
            !chain.members.is_on_probation(&id)
                && chain.member(&id).is_some_and(|one| one.worked_in(chain.agreed.round))
        };
        ctx.stands_by
            && !chain.is_trained(&ctx.config)
            && (!chain.deciders(&ctx.config).holds_last_votes(&ctx.me()) || self.workers().any(has_delivered))
    }
}
