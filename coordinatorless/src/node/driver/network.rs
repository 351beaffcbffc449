//! Takes messages and requests from the network, and chooses the links to keep.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Driver, TaskOutcome};
use crate::net::{NetEvent, Request, Response};
use crate::node::context::NodeError;
use crate::node::exchange::refusals::Refusals;
use crate::notice::Notice;
use crate::protocol::event::Event;
use crate::types::*;
use crate::wire::{Body, Scheme, Signed, WireError};

/// A stranger's link is closed after this many invalid messages. An honest peer sends none.
const MAX_INVALID: u64 = 8;
/// A leaving peer stays this long after it has sent its trace, so that the auditor gets it.
const TRACE_DELIVERY: Duration = Duration::from_millis(500);

impl Driver {
    pub(super) fn on_net_event(&mut self, event: NetEvent) -> Result<(), NodeError> {
        match event {
            NetEvent::Frame { from, bytes } => self.on_frame(from, bytes),
            NetEvent::Connected(_) | NetEvent::Disconnected(_) => Ok(()),
            NetEvent::Request { from, request, reply } => {
                self.linger.on_request(Instant::now());
                self.answer(from, request, reply);
                Ok(())
            }
            NetEvent::Rejected { from, kind, reason } => {
                self.reject(from, kind, reason);
                Ok(())
            }
        }
    }

    fn answer(&mut self, from: PeerId, request: Request, reply: oneshot::Sender<Response>) {
        let chain = self.state.chain();
        let response = match request {
            // Only members audit, and one that signs off may still finish an audit. All other peers get no answer.
            Request::Trace(_) if !chain.is_active(&from) && !chain.members.has_left(&from) => Response::Unknown,
            Request::Speed { .. } if !chain.is_active(&from) => Response::Unknown,
            Request::Heartbeat(member) => match self.state.newest_heartbeat(self.now(), &member) {
                Some(heartbeat) => Response::Heartbeat(heartbeat.to_frame()),
                None => Response::Unknown,
            },
            Request::Trace(ask) => {
                let answered = self.audits.respond(&self.context, chain, from, &ask, reply);
                let auditors = self.context.net.auditors().clone();
                self.tasks.spawn(async move {
                    answered.await;
                    tokio::time::sleep(TRACE_DELIVERY).await;
                    auditors.on_answered(&from);
                    TaskOutcome::Nothing
                });
                return;
            }
            Request::Speed {
                branch,
                requested_in,
                member,
            } => self.speed_tests.answer(chain, branch, requested_in, member),
            request => return self.reader.answer(&self.context, chain, from, request, reply),
        };
        let _gone = reply.send(response);
    }

    /// Counts a refusal of something that `from` sent, and reports it now and then. Returns the count for this sender
    /// and kind.
    pub(super) fn reject(&mut self, from: PeerId, kind: &'static str, reason: String) -> u64 {
        let is_member = self.state.chain().is_active(&from);
        let (from, count) = self.refusals.count(from, kind, is_member);
        if Refusals::is_reported(count) {
            self.send_notice(Notice::Rejected {
                from,
                kind,
                reason,
                count,
            });
        }
        count
    }

    fn on_frame(&mut self, from: PeerId, bytes: Bytes) -> Result<(), NodeError> {
        if self.context.spreading.hear(from, &bytes) {
            return Ok(());
        }
        let run = self.state.chain().agreed.run;
        let message = match self.repeats.open(&bytes, from, run) {
            Ok(message) => message,
            // A later release of the same protocol may send further kinds of message.
            Err(WireError::Kind { .. }) => return Ok(()),
            Err(error) => {
                if self.reject(from, "message", error.to_string()) >= MAX_INVALID {
                    self.context.net.turn_away(from);
                }
                return Ok(());
            }
        };
        if self.has_expired_pass(&message) {
            return Ok(());
        }
        // The protocol keeps no heartbeats of former members.
        if let Body::Heartbeat(heartbeat) = &message.body
            && heartbeat.tip == self.state.chain().agreed.record
        {
            self.note_that_has_end(message.signer)?;
        }
        self.handle(Event::Message { from, message })
    }

    /// Whether this is a request to join an open run with a pass that has expired by this peer's clock. A private run refuses
    /// such a pass at its door.
    fn has_expired_pass(&self, message: &Signed) -> bool {
        let Body::Join(join) = &message.body else { return false };
        let is_expired = join.guest.as_ref().is_some_and(|guest| guest.pass.has_expired());
        is_expired && self.state.chain().view(&self.context.config.run).is_open()
    }

    /// Handles a request to join. If it is valid, keeps a link to the peer that wants to join. Also passes the peer's
    /// first request on to the other members, which the peer may be unable to reach.
    pub(super) fn hear_joiner(&mut self, message: &Signed, join: Join, is_direct: bool) {
        let (config, chain) = (&self.context.config.run, self.state.chain());
        let change = Change::Join(Box::new(join), message.signer, message.signature);
        if !chain.rules(config, Scheme::Ed25519).is_from_candidate(&change) {
            return;
        }
        self.lobby.on_request(&message.signer, change);
        let before = self.joiners.ids();
        let is_new = self.joiners.heard(message.signer, Instant::now());
        if is_new && is_direct {
            self.context.net.announce(message.to_frame().into());
        }
        // Peers repeat their requests, and liars may do so hundreds of times a second.
        if self.joiners.ids() != before {
            self.keep_connections();
        }
    }

    /// Keeps links to the members that the protocol named last, to peers that want to join, and to bootstrap peers.
    pub(super) fn keep_connections(&mut self) {
        self.joiners.forget_silent(Instant::now());
        let guests = self.state.chain().guest_list(&self.context.config.run);
        self.context.net.set_access(guests.into());
        let members: Vec<PeerId> = self.state.chain().active().collect();
        let others = [self.joiners.ids(), self.bootstrap_peers()].concat();
        self.context.net.set_peers(&members, &self.context.members, &others);
        let chain = self.state.chain();
        let is_confirmed_worker = |id: &PeerId| chain.has_validators() && !chain.members.is_on_probation(id);
        let established = members
            .into_iter()
            .filter(|id| chain.is_established(id) || is_confirmed_worker(id));
        self.context.net.set_established(established.collect());
    }

    /// Returns the bootstrap peers. There are none while this peer and its links reach a quorum.
    fn bootstrap_peers(&mut self) -> Vec<PeerId> {
        let (net, neighbors, voters) = (&self.context.net, &self.context.members, self.state.voters());
        let linked = net.connected().into_iter().chain([net.id()]);
        let has_quorum = voters.quorum(linked.map(|id| voters.weight_of(&id)).sum());
        let candidates = || net.trusted().filter(|id| !neighbors.contains(id)).collect();
        self.bootstrap.update(Instant::now(), has_quorum, candidates).to_vec()
    }
}
