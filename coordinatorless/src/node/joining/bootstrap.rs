//! Bootstrap peers: known peers from which this peer learns the members' addresses.
//!
//! A peer learns addresses only over links, and normally opens links only to members. But a ticket may name no member: its
//! peer may be about to join, or evicted. So a peer whose links reach no quorum also opens links to other peers that it
//! knows, and sends them its broadcasts.

use std::time::Instant;

use rand::seq::SliceRandom;

use crate::types::PeerId;

/// Number of bootstrap peers that are chosen because their addresses are the newest, such as those of a new ticket.
const NEWEST: usize = 4;
/// Number of further bootstrap peers, which are chosen at random.
const RANDOM: usize = 4;
/// Seconds after which the links to bootstrap peers are opened again. A peer sends the addresses of others only over a new link.
const RENEWAL_SECS: u64 = 15;
/// Seconds without bootstrap peers before each renewal. After a start, members usually answer within this time.
const PAUSE_SECS: u64 = 2;

#[derive(Default)]
pub(in crate::node) struct Bootstrap {
    /// The time since which this peer's links have reached no quorum.
    lost_since: Option<Instant>,
    chosen: Vec<PeerId>,
}

impl Bootstrap {
    /// Returns the present bootstrap peers. `candidates` lists the peers to choose from, with the newest addresses first.
    pub fn update(&mut self, now: Instant, has_quorum: bool, candidates: impl FnOnce() -> Vec<PeerId>) -> &[PeerId] {
        self.lost_since = (!has_quorum).then(|| self.lost_since.unwrap_or(now));
        let is_due = |since| now.duration_since(since).as_secs() % RENEWAL_SECS >= PAUSE_SECS;
        if !self.lost_since.is_some_and(is_due) {
            self.chosen.clear();
        } else if self.chosen.is_empty() {
            self.chosen = candidates();
            if let Some(rest) = self.chosen.get_mut(NEWEST..) {
                rest.shuffle(&mut rand::rng());
            }
            self.chosen.truncate(NEWEST + RANDOM);
        }
        &self.chosen
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;

    #[test]
    fn bootstrap_peers_stay_until_the_renewal_and_every_known_peer_has_its_turn() {
        let (mut bootstrap, began) = (Bootstrap::default(), Instant::now());
        let known = Vec::from_iter((0..20).map(|id| PeerId([id; 32])));
        let mut at = |secs, has_quorum| {
            let now = began + Duration::from_secs(secs);
            bootstrap.update(now, has_quorum, || known.clone()).to_vec()
        };
        let mut tried = BTreeSet::new();
        for renewal in (0..3000).step_by(15) {
            assert_eq!(at(renewal, false), []);
            let chosen = at(renewal + 2, false);
            assert_eq!((&chosen[..4], chosen.len()), (&known[..4], 8));
            assert_eq!(at(renewal + 14, false), chosen);
            tried.extend(chosen);
        }
        assert_eq!(Vec::from_iter(tried), known);
        assert_eq!(at(2999, true), []);
        assert_eq!(at(3005, false), [], "the pause begins again");
    }
}
