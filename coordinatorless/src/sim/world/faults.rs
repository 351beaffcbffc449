//! Carries out the faults of a scenario, and passes messages and decisions to the checker.

use std::collections::BTreeSet;

use super::{Item, World};
use crate::protocol::event::Event;
use crate::sim::fault::FaultKind;
use crate::types::*;
use crate::wire::{Body, Signed};

/// The time between a member's request to leave and the end of its process. The other members receive the request in
/// this time.
const LEAVE_DELAY: Micros = SECOND;

/// The faults of one peer.
#[derive(Default)]
pub(super) struct ActiveFaults {
    /// The process is paused until this time.
    paused_until: Micros,
    /// Messages that the peer sends are lost.
    pub mute: bool,
    /// The duration of one write to the peer's log.
    pub write_time: Micros,
    /// The duration of all writes to the log in response to the last event. Messages that follow these writes leave
    /// later by this time.
    pub disk_delay: Micros,
    /// If set, the power fails at the next write to the log, and comes back after this time.
    power_loss: Option<Micros>,
    /// The peer's clock if it differs from simulated time: the simulated and the local time of its last change, and its
    /// rate since then.
    clock: Option<(Micros, Micros, f64)>,
}

impl ActiveFaults {
    /// The time on the peer's clock.
    pub fn local(&self, now: Micros) -> Micros {
        self.clock.map_or(now, |(since, local, rate)| {
            local + (now.saturating_sub(since) as f64 * rate) as Micros
        })
    }

    pub fn is_paused(&self, now: Micros) -> bool {
        self.paused_until > now
    }

    /// Sets the clock ahead by `secs`, or back if `secs` is negative, but never below 1.
    fn jump(&mut self, now: Micros, secs: f64) {
        let (local, far) = (self.local(now), (secs.abs() * 1e6) as Micros);
        let local = if secs < 0.0 {
            local.saturating_sub(far).max(1)
        } else {
            local + far
        };
        self.clock = Some((now, local, self.rate()));
    }

    fn rate(&self) -> f64 {
        self.clock.map_or(1.0, |(_, _, rate)| rate)
    }
}

impl World {
    /// The time that a peer's state machine sees. Clocks of liars are always right.
    pub(super) fn local(&self, peer: usize) -> Micros {
        let one = &self.peers[peer];
        if self.liars.has(peer) {
            return self.now;
        }
        one.clock.at(one.faults.local(self.now))
    }

    /// The simulated time at which a peer's state machine will see the time `at`.
    pub(super) fn global(&self, peer: usize, at: Micros) -> Micros {
        let left = at.saturating_sub(self.local(peer));
        let rate = self.peers[peer].faults.rate();
        self.now + (left as f64 / rate) as Micros
    }

    pub(super) fn fault(&mut self, which: usize) {
        self.faults_left -= 1;
        self.checker.on_fault();
        let fault = self.scenario.faults[which].clone();
        let (now, micros) = (self.now, (fault.secs * 1e6) as Micros);
        if fault.kind == FaultKind::Heal {
            self.partition.fill(0);
            self.peers.iter_mut().for_each(|peer| peer.faults.mute = false);
            return;
        }
        for peer in fault.peers {
            let faults = &mut self.peers[peer].faults;
            match fault.kind {
                FaultKind::Crash => self.crash(peer),
                FaultKind::Restart | FaultKind::Join => self.restart(peer, true),
                FaultKind::RestartWithoutWal => self.restart(peer, false),
                FaultKind::PowerLoss => faults.power_loss = Some(micros),
                FaultKind::Pause => faults.paused_until = faults.paused_until.max(now + micros),
                FaultKind::SlowDisk => faults.write_time = micros,
                FaultKind::ClockJump if !self.liars.has(peer) => faults.jump(now, fault.secs),
                FaultKind::Drift if !self.liars.has(peer) => {
                    faults.clock = Some((now, faults.local(now), fault.rate.clamp(0.1, 10.0)));
                }
                FaultKind::Drift | FaultKind::ClockJump | FaultKind::Heal => {}
                FaultKind::DuplicateKey => self.start_duplicate(peer),
                FaultKind::Mute => faults.mute = true,
                FaultKind::Partition => self.partition[peer] = 1 + which,
                FaultKind::Leave => {
                    let life = self.peers[peer].life;
                    self.event(peer, life, Event::Leave);
                    self.push(now + LEAVE_DELAY, Item::Exit { peer, life });
                }
            }
        }
    }

    /// If the peer that this item concerns is paused, returns the end of the pause.
    pub(super) fn paused(&self, item: &Item) -> Option<Micros> {
        let peer = match item {
            Item::Deliver { to, .. } | Item::Note { to, .. } => *to,
            Item::Timer { peer, .. }
            | Item::TrainingDone { peer, .. }
            | Item::Fetched { peer, .. }
            | Item::Pulled { peer, .. }
            | Item::Piece { peer, .. }
            | Item::Tested { peer, .. }
            | Item::AskRecords { peer, .. }
            | Item::RequestOpening { peer, .. }
            | Item::RequestTrace { peer, .. }
            | Item::Event { peer, .. } => *peer,
            Item::Fault(_)
            | Item::PowerOn(_)
            | Item::MeasureLiveness
            | Item::Flow
            | Item::StartIfKeyIsFree(_)
            | Item::StartUnlessHeard { .. }
            | Item::Steer
            | Item::Gather
            | Item::Exit { .. } => return None,
        };
        Some(self.peers[peer].faults.paused_until).filter(|until| *until > self.now)
    }

    /// If a power loss is due, crashes the peer in the middle of this write to the log, and returns true.
    pub(super) fn loses_power(&mut self, peer: usize) -> bool {
        let Some(secs) = self.peers[peer].faults.power_loss.take() else {
            return false;
        };
        self.crash(peer);
        self.without_power += 1;
        self.push(self.now + secs.max(1), Item::PowerOn(peer));
        true
    }

    pub(super) fn power_on(&mut self, peer: usize) {
        self.without_power -= 1;
        self.restart(peer, true);
    }

    /// Checks a message that leaves a peer.
    pub(super) fn check_sent(&mut self, at: usize, message: &Signed) {
        let peer = &self.peers[at];
        if let Body::Proposal(proposal) = &message.body {
            self.checker.on_proposed(&proposal.record);
        }
        if message.signer == peer.keys.id() {
            if let Body::Vote(vote) = &message.body {
                let (view, kind, record) = (vote.slot.view, vote.kind, vote.record);
                tracing::trace!(secs = self.now as f64 / 1e6, peer = at, view, ?kind, ?record, "votes");
            }
            if let Body::Regroup(Regroup {
                attempt,
                survivors,
                polka,
                ..
            }) = &message.body
            {
                let polka = polka.as_ref().map(|polka| (polka.view, polka.record));
                tracing::trace!(
                    secs = self.now as f64 / 1e6,
                    peer = at,
                    attempt,
                    ?survivors,
                    ?polka,
                    "regroups"
                );
            }
            let disk = &peer.disk;
            self.checker
                .on_signed(at, message, disk.wal.len(), |blob| disk.blobs.contains(blob));
        }
    }

    /// Checks that records soon count the work of all peers that can reach peer `at`. They have more than half of the
    /// weight on its branch, since they decide records. Runs with liars are left out, because liars could delay this.
    /// So are the applicants that have a place in a full run's queue.
    pub(super) fn check_counted_soon(&mut self, at: usize, decided: &CertifiedRecord) {
        // Idle rounds are too short to measure a wait by them.
        let is_idle = self.chain(at).is_some_and(|chain| chain.is_idle(&self.config));
        if !self.checker.is_new(decided.record.slot)
            || self.liars.peers().next().is_some()
            || is_idle
            || self.users.hinders_work()
        {
            return;
        }
        let (now, all) = (self.now, self.scenario.peers);
        let is_queued = |other: usize| {
            let id = self.peers[other].keys.id();
            self.chain(at)
                .is_some_and(|chain| chain.strangers.place_in_queue(&id).is_some())
        };
        let is_reached = |other: &usize| {
            let peer = &self.peers[*other];
            let works = peer.state.is_some() && !peer.faults.mute && !peer.faults.is_paused(now);
            works && self.partition[*other] == self.partition[at] && !self.is_faulty(*other) && !is_queued(*other)
        };
        let reached: BTreeSet<usize> = (0..all).filter(is_reached).collect();
        let members = decided.record.contributions.iter().map(|one| one.member);
        let counted = members.filter_map(|id| self.index.get(&id).copied()).collect();
        if reached.contains(&at) {
            self.checker.check_counted_soon(decided.record.slot, &reached, &counted);
        }
    }

    /// Checks that honest voters with more than a third of the weight have every contribution or sum that a decided record
    /// counts (voting, R11).
    pub(super) fn check_holders(&mut self, at: usize, decided: &CertifiedRecord) {
        let slot = decided.record.slot;
        // The first record of a branch (continuation of the run after a split) is left out, because no stored state
        // names its voters.
        if !self.checker.is_new(slot) || !decided.regroup.is_empty() || self.liars.has(at) {
            return;
        }
        let voters = match self.peers[at].disk.states.get(&slot.round.previous()) {
            Some(state) if state.agreed.branch == slot.branch => state.voters(),
            None if slot.round == Round(1) => crate::chain::ChainState::genesis(&self.config).voters(),
            _ => return,
        };
        let holding = |blob: &Hash| -> u64 {
            let honest = self.peers.iter().enumerate().filter(|(at, _)| !self.is_faulty(*at));
            honest
                .filter(|(_, peer)| peer.disk.blobs.contains(blob))
                .map(|(_, peer)| voters.weight_of(&peer.keys.id()))
                .sum()
        };
        let update = decided.record.update();
        let work = update.iter().filter(|one| !one.commit.is_empty());
        let least = work.map(|one| holding(&one.commit.blob)).min();
        if let Some(least) = least {
            self.checker.check_holders(at, slot.round, least, voters.total());
        }
    }
}
