//! Counts what this peer refuses, such as invalid messages. Anybody can send any number of them, so the counts take
//! limited memory, and only few refusals are reported.

use std::collections::BTreeMap;

use crate::types::PeerId;

/// Once there are this many counts, the refusals of all new strangers (peers that are not members) share one count for
/// each kind.
const MAX_STRANGERS: usize = 1024;

/// The number of refusals by peer and kind, since the start.
#[derive(Default)]
pub(in crate::node) struct Refusals {
    counts: BTreeMap<(PeerId, &'static str), u64>,
}

impl Refusals {
    /// Counts a refusal. Returns the peer under which it is counted (the zero id stands for many strangers) and its
    /// count.
    pub fn count(&mut self, from: PeerId, kind: &'static str, is_member: bool) -> (PeerId, u64) {
        let has_place = is_member || self.counts.len() < MAX_STRANGERS || self.counts.contains_key(&(from, kind));
        let from = if has_place { from } else { PeerId::default() };
        let count = self.counts.entry((from, kind)).or_default();
        *count += 1;
        (from, *count)
    }

    /// Returns whether to report the refusal with this number: the first, second, fourth, eighth, and so on.
    pub fn is_reported(count: u64) -> bool {
        count.is_power_of_two()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_up_peers_are_counted_together_in_the_end() {
        let mut refusals = Refusals::default();
        let peer = |i: u32| {
            let mut id = [1; 32];
            id[..4].copy_from_slice(&i.to_le_bytes());
            PeerId(id)
        };
        for i in 0..5000 {
            refusals.count(peer(i), "message", false);
        }
        assert_eq!(refusals.count(peer(0), "message", false), (peer(0), 2));
        assert_eq!(refusals.count(peer(6000), "message", false), (PeerId::default(), 3977));
        assert_eq!(refusals.count(peer(7000), "message", true), (peer(7000), 1), "a member");
        assert_eq!(refusals.counts.len(), MAX_STRANGERS + 2);
    }
}
