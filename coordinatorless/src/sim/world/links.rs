//! Simulated links: receivers, losses and delays.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt;

use super::{Disk, Item, World};
use crate::chain::ChainState;
use crate::chain::forks::{Parting, StoredChain, find_fork};
use crate::net::FRAME_HEADER;
use crate::protocol::event::Event;
use crate::types::*;
use crate::wire::Signed;

/// Length and hash of the frame that carries a message.
#[derive(Clone, Copy)]
pub(super) struct Frame {
    bytes: u64,
    hash: Hash,
}

/// Maximum number of records that a peer sends in response to one request.
const RECORDS_PER_ANSWER: usize = 256;
/// The time to find the fork between two chains: the last record that both have.
const SEARCH: Micros = SECOND / 10;

impl StoredChain for Disk {
    fn branch(&self) -> Branch {
        let last = self.records.last_key_value();
        last.map_or(0, |(_, decided)| decided.record.slot.branch)
    }

    fn record(&self, round: Round) -> Option<Arc<CertifiedRecord>> {
        self.records.get(&round).cloned()
    }

    fn state_up_to(&self, round: Round) -> Option<ChainState> {
        let (_, state) = self.states.range(..=round).next_back()?;
        Some((**state).clone())
    }
}

impl World {
    /// The receivers of a broadcast: the members that the sender knows, and all running peers that were not among the
    /// first members.
    pub(super) fn receivers(&self, at: usize) -> Vec<usize> {
        let Some(state) = &self.peers[at].state else {
            return Vec::new();
        };
        let members = state.chain().active().filter_map(|id| self.index.get(&id).copied());
        // A peer that wants to join hears messages before it is a member, as a real one does over its links.
        let newcomers = self
            .peers
            .iter()
            .enumerate()
            .filter(|(_, peer)| peer.joiner && peer.state.is_some())
            .map(|(i, _)| i);
        members
            .chain(newcomers)
            .filter(|to| self.peers[*to].keys.id() != self.peers[at].keys.id())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// The frame that carries a message on a real link.
    pub(super) fn frame(&self, at: usize, message: &Signed) -> Frame {
        let frame = message.to_link(self.peers[at].keys.id(), self.genesis.agreed.run);
        Frame {
            bytes: (FRAME_HEADER + frame.len()) as u64,
            hash: Hash::of(&frame),
        }
    }

    /// Adds a sent message to the digest over all messages.
    pub(super) fn hash_message(&mut self, from: usize, to: usize, message: &Hash) {
        let peers = [self.now, from as u64, to as u64].map(u64::to_le_bytes);
        self.messages_digest.update(peers.as_flattened()).update(&message.0);
    }

    pub(super) fn count_message(&mut self, kind: &'static str, bytes: u64) {
        self.messages += 1;
        *self.kinds.entry(kind).or_default() += 1;
        self.bytes += bytes;
    }

    pub(super) fn send(&mut self, at: usize, to: usize, message: Arc<Signed>, frame: Frame) {
        let to = self.receiving_process(to);
        self.hash_message(at, to, &frame.hash);
        self.count_message(message.body.name(), frame.bytes);
        #[cfg(test)]
        if let crate::wire::Body::Proposal(proposal) = &message.body {
            let senders = self.proposal_bytes.entry(proposal.slot).or_default();
            *senders.entry(self.peers[at].keys.id()).or_default() += frame.bytes;
        }
        if self.liars.has(at) {
            let frame = message.to_link(self.peers[at].keys.id(), self.genesis.agreed.run);
            return self.send_frame(at, to, &frame);
        }
        let (now, traffic) = (self.now, self.traffic.as_mut());
        let queued = traffic.map_or(0, |traffic| traffic.send(now, at, frame.bytes));
        let copies = 1 + u32::from(self.rng.random_bool(self.scenario.link.duplicate));
        for _ in 0..copies {
            if let Some(delay) = self.delay(at, to) {
                let (life, from) = (self.peers[to].life, self.peers[at].keys.id());
                self.push(
                    self.now + queued + delay,
                    Item::Deliver {
                        to,
                        life,
                        from,
                        message: message.clone(),
                    },
                );
            }
        }
    }

    /// The delay of a message; `None` if it is lost.
    pub(super) fn delay(&mut self, from: usize, to: usize) -> Option<Micros> {
        let link = &self.scenario.link;
        let lost = self.rng.random_bool(link.loss);
        let jitter = self.rng.random_range(0.0..=link.jitter_ms.max(f64::MIN_POSITIVE));
        let share = ((from * 31 + to * 17) % 97) as f64 / 96.0;
        let delay = ((link.latency_ms + jitter + link.asymmetry_ms * share) * 1000.0) as Micros;
        let faults = &self.peers[from].faults;
        let cut = faults.mute || self.partition[from] != self.partition[to];
        (!lost && !cut && self.peers[to].state.is_some()).then_some(delay.max(1) + faults.disk_delay)
    }

    /// Finds the round after which another peer's records differ from those that peer `at` has stored, and gives the
    /// result to peer `at`.
    pub(super) fn find_fork(&mut self, at: usize, from: PeerId, records: Vec<Arc<CertifiedRecord>>) {
        let event = match find_fork(&self.peers[at].disk, &self.config, records, self.scenario.scheme()) {
            Ok(Parting::At(fork, records)) => Event::ForkFound { from, fork, records },
            Ok(Parting::After(round)) => Event::SameRecords { from, round },
            Ok(Parting::Before) => Event::UnknownRecords { from },
            Err(reason) => return self.checker.on_warning(at, Round(0), &reason),
        };
        let (life, event) = (self.peers[at].life, Box::new(event));
        self.push(self.now + SEARCH, Item::Event { peer: at, life, event });
    }

    pub(super) fn answer_records(&mut self, at: usize, asker: usize, from: Round) {
        let peer = &self.peers[at];
        if peer.state.is_none() {
            return;
        }
        let records: Vec<Arc<CertifiedRecord>> = peer
            .disk
            .records
            .range(from..)
            .take(RECORDS_PER_ANSWER)
            .map(|(_, one)| one.clone())
            .collect();
        let id = peer.keys.id();
        let records = self.liar_records(at, records);
        if let Some(delay) = self.delay(at, asker).filter(|_| !records.is_empty()) {
            let life = self.peers[asker].life;
            let event = Box::new(Event::Records { from: id, records });
            self.push(
                self.now + delay,
                Item::Event {
                    peer: asker,
                    life,
                    event,
                },
            );
        }
    }
}
