//! Peers that want to join (R18). Until they are members, this peer keeps a link to each of them and sends them what it
//! broadcasts to the members.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::types::PeerId;

/// Maximum number of joining peers to which this peer keeps a link.
const MAX_JOINERS: usize = 32;
/// This peer gives up its link to a joining peer that has been silent for this long.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Joining peers, each with the time of its last valid request. Anybody can create any number of keys. So when all
/// places are taken, the peer heard longest ago loses its place: a peer that really wants to join repeats its request
/// each second.
#[derive(Default)]
pub(in crate::node) struct Joiners(BTreeMap<PeerId, Instant>);

impl Joiners {
    /// Notes a valid request to join. Returns whether the peer is new and took no other peer's place.
    pub fn heard(&mut self, peer: PeerId, now: Instant) -> bool {
        self.forget_silent(now);
        let is_new = !self.0.contains_key(&peer);
        let is_full = is_new && self.0.len() >= MAX_JOINERS;
        if is_full && let Some(oldest) = self.0.iter().min_by_key(|(_, at)| **at).map(|(id, _)| *id) {
            self.0.remove(&oldest);
        }
        self.0.insert(peer, now);
        is_new && !is_full
    }

    pub fn forget_silent(&mut self, now: Instant) {
        self.0.retain(|_, at| now.duration_since(*at) < TIMEOUT);
    }

    pub fn ids(&self) -> Vec<PeerId> {
        self.0.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newcomer_gets_a_place_however_many_there_are() {
        let (mut joiners, began) = (Joiners::default(), Instant::now());
        let at = |millis| began + Duration::from_millis(millis);
        for i in 0..32 {
            assert!(joiners.heard(PeerId([i; 32]), at(i.into())));
        }
        assert!(!joiners.heard(PeerId([0; 32]), at(100)), "it is known");
        let newcomer = PeerId([99; 32]);
        assert!(!joiners.heard(newcomer, at(101)), "another one had to go");
        let ids = joiners.ids();
        assert_eq!(ids.len(), MAX_JOINERS);
        assert!(ids.contains(&newcomer) && ids.contains(&PeerId([0; 32])));
        assert!(!ids.contains(&PeerId([1; 32])), "heard longest ago");
        joiners.forget_silent(at(100) + TIMEOUT);
        assert_eq!(joiners.ids(), [newcomer]);
    }
}
