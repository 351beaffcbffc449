//! Guides: peers that tell this peer where the members are.
//!
//! A ticket may come from a peer that is about to join, was evicted, or has joined after this peer's last record. Only a
//! link brings the addresses of others. So a peer whose links reach no quorum also keeps links to other peers that it
//! knows, and sends them what it broadcasts.

use std::time::Instant;

use rand::seq::SliceRandom;

use crate::types::PeerId;

/// This many guides are the peers that this peer has heard of last. As many more are drawn from the rest.
const OF_EACH_KIND: usize = 4;
/// Guides are chosen and dialled anew this often, in seconds, because a peer sends the addresses of others only over a new link.
const RENEWAL_SECS: u64 = 15;
/// Seconds without guides before each renewal. After a start, members usually answer within this time.
const PAUSE_SECS: u64 = 2;

#[derive(Default)]
pub(super) struct Guides {
    /// The time since which this peer's links have reached no quorum.
    lost_since: Option<Instant>,
    chosen: Vec<PeerId>,
}

impl Guides {
    /// Returns the guides to which this peer keeps a link now. `known` lists the candidates, the last heard of first.
    pub fn update(&mut self, now: Instant, has_quorum: bool, known: impl FnOnce() -> Vec<PeerId>) -> &[PeerId] {
        self.lost_since = (!has_quorum).then(|| self.lost_since.unwrap_or(now));
        let is_due = |since| now.duration_since(since).as_secs() % RENEWAL_SECS >= PAUSE_SECS;
        if !self.lost_since.is_some_and(is_due) {
            self.chosen.clear();
        } else if self.chosen.is_empty() {
            self.chosen = known();
            if let Some(rest) = self.chosen.get_mut(OF_EACH_KIND..) {
                rest.shuffle(&mut rand::rng());
            }
            self.chosen.truncate(2 * OF_EACH_KIND);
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
    fn guides_stay_until_the_renewal_and_every_known_peer_has_its_turn() {
        let (mut guides, began) = (Guides::default(), Instant::now());
        let known = Vec::from_iter((0..20).map(|id| PeerId([id; 32])));
        let mut at = |secs, has_quorum| {
            let now = began + Duration::from_secs(secs);
            guides.update(now, has_quorum, || known.clone()).to_vec()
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
