//! Standing by: a resting member that holds the run's last votes stays reachable, so that others can wake and work.
//!
//! It serves data, and decides rounds only while another peer wants to train. It signs off once that peer has delivered
//! work, because the peer then has the model, and can inherit the votes.
//!
//! With validators, a member stands by if its rest has begun while its finished update waited for their quorum. It offers that
//! update until a record ends the round, and then signs off like any leaver (R47).
//!
//! A caretaker holds its rounds back in the same way while no worker is online, and otherwise has no reason to wait for a deadline.

use crate::chain::ChainState;
use crate::protocol::round::caretaker;
use crate::protocol::{State, wal};
use crate::types::{Commit, PeerId, Round};

/// Whether the entries of a write-ahead log have an update for the round that the validators of `chain` must still end.
pub fn has_undecided_update(chain: &ChainState, entries: &[Vec<u8>]) -> bool {
    chain.has_validators() && newest_round(&wal::read(entries).commits) == Some(chain.agreed.round.next())
}

fn newest_round(commits: &[Commit]) -> Option<Round> {
    commits.iter().map(|commit| commit.slot.round).max()
}

impl State {
    /// Lets this peer stand by, if it `rests`. Call this before [`Self::with_accumulators`], which may drop the commit that
    /// [`has_undecided_update`] has found. The peer would otherwise stop at once, and stand by again and again.
    pub(crate) fn standing_by(mut self, rests: bool) -> Self {
        let logged = newest_round(&self.logged_commits);
        self.ctx.offered_round = logged.filter(|_| rests && self.ctx.chain.has_validators());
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
        let is_last_voter = self.ctx.stands_by && !self.ctx.chain.has_validators();
        is_last_voter && !self.pool.has_joiners() && self.workers().next().is_none()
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

    /// Whether this peer stands by, and the run can do without it. It should sign off. After training no votes pass on, so the last
    /// voter stays.
    pub(crate) fn is_relieved(&self) -> bool {
        let (ctx, chain) = (&self.ctx, &self.ctx.chain);
        if chain.has_validators() {
            return ctx.has_nothing_to_offer();
        }
        let has_delivered = |id: PeerId| {
            !chain.members.is_on_probation(&id)
                && chain.member(&id).is_some_and(|one| one.worked_in(chain.agreed.round))
        };
        // A record can give returning members their votes before this peer hears them. A stop at that moment would skip the hand-over.
        ctx.stands_by
            && self.peers.has_quorum(ctx)
            && !chain.is_trained(&ctx.config)
            && (!chain.deciders(&ctx.config).holds_last_votes(&ctx.me()) || self.workers().any(has_delivered))
    }
}
