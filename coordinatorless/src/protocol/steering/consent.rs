//! The rule by which a peer follows the votes of stewards (R32).
//!
//! Stewards have no power in the chain. A peer votes yes if more than half of the keys that it follows have done so,
//! and its user has had time to object. So a few stewards can repair a run while its members sleep, a third of the
//! weight can stop them, and more than two thirds can act without them.

use std::collections::BTreeMap;

use super::amendments::OpenAmendment;
use crate::types::*;

/// The times since which a peer would follow open amendments. The wait begins again when the peer does.
#[derive(Debug, Default)]
pub struct Consent {
    since: BTreeMap<Hash, Micros>,
}

impl Consent {
    /// Returns the amendments for which a peer will vote by following the keys `followed`, each with the time of its
    /// vote. A ballot that the peer has already cast is final; the caller checks that.
    pub fn plan(
        &mut self,
        now: Micros,
        open: &[OpenAmendment],
        followed: &[PeerId],
        wait: Micros,
    ) -> BTreeMap<Hash, Micros> {
        let is_followed = |open: &&OpenAmendment| {
            let yes = followed.iter().filter(|id| open.ballots.get(id) == Some(&true));
            2 * yes.count() > followed.len() && !open.amendment.needs_votes_by_hand()
        };
        let before = std::mem::take(&mut self.since);
        let each = open.iter().filter(is_followed).map(|open| {
            let since = before.get(&open.id).copied().unwrap_or(now);
            self.since.insert(open.id, since);
            (
                open.id,
                if open.amendment.only_pauses() {
                    since
                } else {
                    since + wait
                },
            )
        });
        each.collect()
    }
}
