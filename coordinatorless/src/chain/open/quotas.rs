//! The batches of strangers (R38), which follow their test, their waiver or their recent work.

use super::{Strangers, seasoned_tokens};
use crate::chain::membership::members::{Member, STEADY_ROUNDS};
use crate::chain::membership::scale::next_quota;
use crate::chain::view::RunView;
use crate::types::*;

/// Unconfirmed members share a quarter of the batches only if the others deliver at least this many full quotas.
const GROWN: u64 = 16;

impl Strangers {
    /// Returns the batches of the active strangers in the next round, in the order of assignment.
    pub(in crate::chain) fn quotas(&self, run: RunView<'_>) -> Vec<(PeerId, u64)> {
        let (settings, batch, is_test) = (run.settings(), run.batch_tokens(), self.is_test(run));
        let (now, most) = (run.agreed.round, settings.membership.largest_quota(&settings.scale));
        let quota = |member: &Member| {
            let waived = self.waived.of(&member.id);
            let allowed = match seasoned_tokens(run, member) {
                Some(tokens) => tokens,
                None if is_test && waived == 0 => return None,
                None => self.tested.of(&member.id),
            };
            let grown = member.largest_round().map_or(most, |tokens| next_quota(tokens / batch));
            // A round waits only briefly for a member that keeps missing, so a slow one would otherwise never count.
            let halvings = member.missed_rounds.saturating_sub(1);
            let batches = (allowed / batch).min(grown).max(waived / batch).min(most);
            // A member that keeps missing rounds may have a slow line, so its last counted round limits it until it is steady.
            let keeps_missing = member.joined.0 + STEADY_ROUNDS <= now.0 && recent_breaks(member) > 1;
            let managed = (member.work.last())
                .filter(|(at, _)| keeps_missing && *at >= member.joined && !run.members.is_steady(&member.id, now))
                .map_or(most, |(_, tokens)| tokens / batch);
            Some(batches.min(managed).checked_shr(halvings).unwrap_or(0).max(1))
        };
        let is_stranger = |one: &&Member| one.is_active() && run.members.is_stranger(&one.id);
        let mut strangers: Vec<&Member> = run.members.iter().filter(is_stranger).collect();
        strangers.sort_by_key(|member| (member.missed_rounds, member.id));
        let mut quotas: Vec<(PeerId, u64)> = (strangers.into_iter())
            .filter_map(|member| Some((member.id, quota(member)?)))
            .collect();
        if let Some(limit) = unconfirmed_limit(run, batch, most) {
            let unconfirmed = quotas.iter_mut().filter(|(id, _)| run.members.is_on_probation(id));
            let unconfirmed: Vec<&mut u64> = unconfirmed.map(|(_, quota)| quota).collect();
            let total = unconfirmed.iter().map(|quota| **quota).sum::<u64>().max(limit);
            for quota in unconfirmed {
                *quota = (*quota * limit / total).max(1);
            }
        }
        quotas
    }
}

/// The number of times that a member's work has resumed after missed rounds, among its last few counted rounds.
fn recent_breaks(member: &Member) -> usize {
    let pairs = member.work.windows(2).rev().take(STEADY_ROUNDS as usize);
    pairs.filter(|pair| pair[0].0.next() < pair[1].0).count()
}

/// The batches that all unconfirmed members share: a third of those of the others. `None` while they do most of the work
/// or the run is small, because the limit would leave a young run's machines idle.
fn unconfirmed_limit(run: RunView<'_>, batch: u64, most: u64) -> Option<u64> {
    let delivered = |is_confirmed: bool| -> u64 {
        let group = run
            .members
            .working(run.agreed.round)
            .filter(|(one, _)| one.is_confirmed() == is_confirmed);
        group.map(|(_, tokens)| tokens / batch).sum()
    };
    let confirmed = delivered(true);
    (confirmed >= delivered(false).max(GROWN * most)).then_some(confirmed / 3)
}
