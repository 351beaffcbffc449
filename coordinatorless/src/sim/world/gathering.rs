//! A founder that waits for members (R40). Requests to join stand in for the calls of real peers.

use super::{Item, World};
use crate::protocol::State;
use crate::protocol::step::{Heard, Input};
use crate::types::*;

/// A peer is ready for this long after its request.
const FRESH: Micros = 5 * SECOND / 2;

impl World {
    pub(super) fn note_request(&mut self, at: usize, heard: Option<Heard>) {
        let lobby = self.lobby.as_mut().filter(|_| !self.peers[at].joiner);
        if let (Some(lobby), Some(Heard::Joiner(message, join, _))) = (lobby, heard) {
            let request = Change::Join(Box::new(join), message.signer, message.signature);
            lobby.insert(message.signer, (self.now, request));
        }
    }

    /// Ends the founder's wait. It may be down, or may lose its log, so this is repeated each second.
    pub(super) fn start_gathered(&mut self) {
        self.push(self.now + SECOND, Item::Gather);
        let waits = |at: &usize| self.peers[*at].state.as_ref().is_some_and(State::is_waiting);
        if let Some(founder) = (0..self.peers.len()).find(waits) {
            let all = self.lobby.iter().flat_map(|lobby| lobby.values());
            let ready = all.filter(|(at, _)| at + FRESH > self.now);
            let requests = ready.map(|(_, request)| request.clone()).collect();
            self.input(founder, Input::Gathered(requests));
        }
    }
}
