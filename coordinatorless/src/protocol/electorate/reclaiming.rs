//! This peer's part in a reclaim ([`crate::chain::electorate::reclaim`], R48).
//!
//! Only the user can order one, because a peer cannot tell a censor from its own bad connection. While the order stands, the peer
//! attends no round, and sends its mandate to the leader every second.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::chain::ChainState;
use crate::chain::branches::check_proof;
use crate::chain::electorate::reclaim::Mandate;
use crate::protocol::branches::regroup::Regrouping;
use crate::protocol::event::Effect;
use crate::protocol::{State, wal};
use crate::types::*;
use crate::wire::{Body, Signed};

/// Orders and mandates count for this long after their last repetition.
const LIFETIME: Micros = 10 * SECOND;
/// A leader that lacks the newest model tries to get it for this long, and for the time of a round, after its last progress.
const PATIENCE: Micros = 30 * SECOND;
/// A cheat can serve its updates slowly, so the leader waits at most this many times as long in all.
const MAX_WAITS: u64 = 16;

#[derive(Default)]
pub(in crate::protocol) struct Reclaiming {
    /// The user's order, and its time.
    order: Option<(Mandate, Micros)>,
    /// The mandates that electors have sent to this peer, with their times.
    mandates: BTreeMap<PeerId, (wal::Statement, Micros)>,
    /// The last round of this chain whose model this process has had.
    derived: Round,
    /// The time at which this process got that model.
    derived_at: Micros,
    /// The time since which a leader with enough mandates has waited for the newest model.
    waits_since: Option<Micros>,
    /// Whether the driver is reading the state at the fork.
    awaits_fork: bool,
    /// Whether this peer has left records since it asked for that state.
    is_fork_stale: bool,
}

impl Reclaiming {
    pub fn on_applied(&mut self, round: Round, now: Micros) {
        if round > self.derived {
            self.derived = round;
            self.derived_at = now;
        }
    }

    pub fn on_rollback(&mut self, fork: Round) {
        self.derived = self.derived.min(fork);
        self.is_fork_stale = true;
    }
}

impl State {
    /// Takes an order of this peer's user.
    pub(in crate::protocol) fn on_own_mandate(&mut self, order: Mandate) {
        if order.leader.is_some() {
            // A repetition does not show that the user has seen a later warning.
            if self
                .electorate
                .reclaiming
                .order
                .replace((order, self.ctx.now))
                .is_none()
            {
                self.consent_to_release();
            }
        } else {
            let mut logbook = self.ctx.logbook.clone();
            logbook.waive_exclusion(self.ctx.time_of_day());
            self.electorate.protest.waive();
            self.keep_logbook(logbook);
        }
    }

    pub(in crate::protocol) fn on_mandate(&mut self, message: &Signed) {
        if let Body::Regroup(statement) = &message.body
            && self.ctx.chain.is_elector(&message.signer)
            && Mandate::of(statement).is_some_and(|one| one.reclaims == self.ctx.chain.reclaims())
        {
            let mandate = (message.signer, statement.clone(), message.signature);
            self.electorate
                .reclaiming
                .mandates
                .insert(message.signer, (mandate, self.ctx.now));
        }
    }

    /// The leader that this peer's user has named, until the run is reclaimed.
    pub(in crate::protocol) fn wanted_leader(&self) -> Option<PeerId> {
        let (order, _) = self.electorate.reclaiming.order?;
        if order.reclaims == self.ctx.chain.reclaims() {
            order.leader
        } else {
            None
        }
    }

    /// Whether this peer leads a reclaim that has no record yet, and so no standing. It takes no other records while the order stands.
    pub(in crate::protocol) fn begins_reclaim(&self) -> bool {
        let chain = &self.ctx.chain;
        self.electorate.reclaiming.order.is_some() && chain.reclaims() > chain.certified().reclaims()
    }

    /// Sends this peer's mandate. A leader with enough of them asks for the state at its fork. Called once a second.
    pub(in crate::protocol) fn continue_reclaim(&mut self) {
        let now = self.ctx.now;
        self.electorate.reclaiming.order.take_if(|(_, at)| *at + LIFETIME < now);
        self.electorate
            .reclaiming
            .mandates
            .retain(|_, (_, at)| *at + LIFETIME >= now);
        let Some(leader) = self.wanted_leader() else { return };
        let chain = self.ctx.chain.clone();
        let Ok(mandate) = chain.sign_mandate(&self.ctx.config, &self.ctx.keys, Some(leader)) else {
            return;
        };
        if leader != self.ctx.me() {
            return self.out.push(Effect::Send(leader, mandate));
        }
        self.on_mandate(&mandate);
        if self.electorate.reclaiming.awaits_fork || !chain.is_majority(&self.mandates_at(&chain)) {
            self.electorate.reclaiming.waits_since = None;
            return;
        }
        let timing = &self.ctx.settings.timing;
        let patience = PATIENCE.max(micros(timing.collect_secs + timing.fetch_secs));
        let since = *self.electorate.reclaiming.waits_since.get_or_insert(now);
        let due = (since.max(self.electorate.reclaiming.derived_at) + patience).min(since + MAX_WAITS * patience);
        if self.ctx.model.is_some() || now >= due {
            self.electorate.reclaiming.waits_since = None;
            self.electorate.reclaiming.awaits_fork = true;
            self.electorate.reclaiming.is_fork_stale = false;
            let worked_on = chain.last_attended_by(&leader).unwrap_or_default().previous();
            self.out.order_state(self.electorate.reclaiming.derived.max(worked_on));
        }
    }

    fn mandates_at(&self, fork: &ChainState) -> Vec<wal::Statement> {
        let all = self.electorate.reclaiming.mandates.values().map(|(mandate, _)| mandate);
        all.filter(|one| fork.takes_mandate(self.ctx.me(), one))
            .cloned()
            .collect()
    }

    /// Begins the leader's branch at `fork`, if the mandates allow it.
    pub(in crate::protocol) fn on_fork_recalled(&mut self, fork: Option<Arc<ChainState>>) {
        self.electorate.reclaiming.awaits_fork = false;
        let me = self.ctx.me();
        let Some(fork) = fork else { return };
        if self.electorate.reclaiming.is_fork_stale || self.wanted_leader() != Some(me) {
            return;
        }
        let statement = fork.leader_statement(me);
        let signature = self.ctx.keys.sign(&Body::Regroup(statement.clone())).signature;
        let proof = [vec![(me, statement, signature)], self.mandates_at(&fork)].concat();
        let Ok((start, _)) = check_proof(&fork, &self.ctx.config, &proof, self.ctx.scheme) else {
            tracing::warn!(
                "this peer cannot lead the reclaim yet, because other electors have worked on a newer model than it has. Wait, or name the member that was online last"
            );
            return;
        };
        if fork.agreed.round < self.ctx.chain.agreed.round {
            self.roll_back(fork, start.agreed.branch);
        }
        self.regrouping = Regrouping::default();
        self.begin_branch(start, proof, None);
    }
}
