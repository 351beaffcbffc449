//! Assigns batches to members (R7): first the requeued ones, which other members did not deliver in earlier rounds,
//! then the next ones of a single stream. A member's speed sets its number of batches (its quota). Everyone computes
//! the same assignment.

use super::member::{MEAN_SPEED, Member, MemberStatus};
use crate::config::MembershipConfig;
use crate::fault_injection::{Bug, planted};
use crate::types::*;

/// Number of failed attempts after which a range of batches is dropped (R7). An attempt fails if the member with this
/// range delivers nothing in the round, perhaps because the data crashes it.
pub const MAX_FAILED_ATTEMPTS: u8 = 3;

/// A member's work in one round. Every peer computes the same task from the chain, except for `until` (R7).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrainingTask {
    pub branch: Branch,
    pub round: Round,
    /// Hash of the record before this round. Training starts from the model after that record.
    pub parent: Hash,
    /// The batches, in the order to be trained.
    pub batches: Vec<DataRange>,
    /// Tokens of all members in the model before this round. The learning-rate schedule depends on them.
    pub tokens_seen: u64,
    /// The seed: random bytes that follow from the record before this round.
    pub seed: [u8; 32],
    /// Root of the member's accumulator (what it has learned but not sent yet) after its last counted contribution.
    pub accumulator: Hash,
    /// The time at which training stops, on this peer's clock.
    pub until: Micros,
}

/// The batches of every member in one round, and the position in the data stream after them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Batches of each member, in the order of training.
    pub members: Vec<(PeerId, Vec<DataRange>)>,
    /// Position in the stream of the first batch that has not been assigned yet.
    pub next_batch: BatchIndex,
    /// Requeued batches that are still not assigned, sorted.
    pub retry_queue: Vec<DataRange>,
    /// Each member's index in `members`, sorted by id.
    index: Vec<(PeerId, usize)>,
}

impl Assignment {
    /// Assigns each member as many batches as `quotas` says, first from `retry_queue`, then from the stream at
    /// `next_batch`.
    pub fn new(quotas: &[(PeerId, u64)], mut next_batch: BatchIndex, retry_queue: &[DataRange]) -> Self {
        let mut retry_queue: std::collections::VecDeque<DataRange> = retry_queue.iter().copied().collect();
        let mut members = Vec::with_capacity(quotas.len());
        for (id, quota) in quotas {
            let (mut left, mut ranges) = (*quota, Vec::new());
            while left > 0
                && let Some(range) = retry_queue.pop_front()
            {
                let (taken, rest) = split(range, left);
                left -= taken.len;
                ranges.push(taken);
                if let Some(rest) = rest {
                    retry_queue.push_front(rest);
                }
            }
            if left > 0 {
                ranges.push(DataRange {
                    start: next_batch,
                    len: left,
                    failed_attempts: 0,
                });
                next_batch += left;
            }
            members.push((*id, ranges));
        }
        let mut index: Vec<(PeerId, usize)> = members.iter().enumerate().map(|(at, (id, _))| (*id, at)).collect();
        index.sort_unstable();
        Self {
            members,
            next_batch,
            retry_queue: retry_queue.into(),
            index,
        }
    }

    /// The batches of a member.
    pub fn of(&self, member: &PeerId) -> &[DataRange] {
        let found = self.index.binary_search_by_key(member, |(id, _)| *id).ok();
        found
            .and_then(|at| self.members.get(self.index[at].1))
            .map_or(&[], |(_, ranges)| ranges)
    }

    /// The number of a member's batches.
    pub fn quota(&self, member: &PeerId) -> u64 {
        self.of(member).iter().map(|range| range.len).sum()
    }

    /// Returns the [unfinished batches](Self::unfinished_batches) of a record with these `contributions`, which must be sorted by
    /// member. A batch has `batch` tokens.
    pub(in crate::chain) fn uncounted(
        &self,
        contributions: &[Contribution],
        batch: u64,
    ) -> (Vec<DataRange>, Vec<DataRange>) {
        self.unfinished_batches(|id| {
            let at = contributions.binary_search_by_key(id, |one| one.member);
            at.map_or(0, |at| contributions[at].commit.tokens / batch)
        })
    }

    /// Returns the batches that no counted contribution covers, sorted, as `(requeued, dropped)`: those to be assigned
    /// again, and those to be given up. `done` gives the number of batches that a member completed, from the start of
    /// its assignment. If a member completed none, each of its ranges has one more failed attempt. If it completed
    /// some, the number of failed attempts stays the same for the rest.
    pub fn unfinished_batches(&self, done: impl Fn(&PeerId) -> u64) -> (Vec<DataRange>, Vec<DataRange>) {
        let (mut requeued, mut dropped) = (Vec::new(), Vec::new());
        for (id, ranges) in &self.members {
            let mut skip = done(id);
            let silent = skip == 0;
            for range in ranges {
                let used = if planted(Bug::CountTwice) {
                    0
                } else {
                    skip.min(range.len)
                };
                skip -= used;
                if used == range.len {
                    continue;
                }
                let failed_attempts = range.failed_attempts.saturating_add(u8::from(silent));
                let rest = DataRange {
                    start: range.start + used,
                    len: range.len - used,
                    failed_attempts,
                };
                if failed_attempts >= MAX_FAILED_ATTEMPTS {
                    dropped.push(rest)
                } else {
                    requeued.push(rest)
                }
            }
        }
        requeued.sort();
        dropped.sort();
        (requeued, dropped)
    }
}

fn split(range: DataRange, at_most: u64) -> (DataRange, Option<DataRange>) {
    if range.len <= at_most {
        return (range, None);
    }
    let taken = DataRange { len: at_most, ..range };
    (
        taken,
        Some(DataRange {
            start: range.start + at_most,
            len: range.len - at_most,
            ..range
        }),
    )
}

/// The number of batches for each member that trains in `round`, in the order of assignment. Members that missed the
/// fewest rounds come first, so they get the batches that others did not deliver in earlier rounds.
/// `has_probation` says whether the run limits members without confirmed work ([`crate::chain::weights`]).
pub(crate) fn share_batches(
    sizes: &MembershipConfig,
    members: &[Member],
    round: Round,
    has_probation: bool,
) -> Vec<(PeerId, u64)> {
    let mut ready: Vec<&Member> = members
        .iter()
        .filter(|member| member.status == MemberStatus::Active && member.joined <= round)
        .collect();
    ready.sort_by_key(|member| (member.missed_rounds, member.id));
    let mut speeds: Vec<(&Member, u128)> = ready.into_iter().map(|member| (member, member.speed.into())).collect();
    // Joining costs nothing. So all members without counted work together get at most the share of one member of
    // average speed. In round 1, the founder has chosen all members.
    let is_new = |member: &Member| member.work.is_empty() && member.joined > Round(0) && round > Round(1);
    limit_group(&mut speeds, is_new, MEAN_SPEED.into());
    if has_probation {
        // Invented work costs nothing either. So all members without confirmed work together get a quarter of the
        // batches, or as many as the fastest of them would get alone.
        let group = |is_confirmed: bool| {
            let group = speeds
                .iter()
                .filter(move |(member, _)| member.is_confirmed() == is_confirmed);
            group.map(|(_, speed)| *speed)
        };
        let limit = group(false).fold(group(true).sum::<u128>() / 3, u128::max);
        limit_group(&mut speeds, |member| !member.is_confirmed(), limit);
    }
    let total = speeds.iter().map(|(_, speed)| speed).sum::<u128>().max(1);
    let batches = u128::from(sizes.round_batches);
    speeds
        .into_iter()
        .map(|(member, speed)| {
            let share = (batches * speed + total / 2) / total;
            let share = u64::try_from(share).unwrap_or(u64::MAX);
            (member.id, share.clamp(1, sizes.max_quota))
        })
        .collect()
}

/// Scales the speeds of a group of members by one factor, so that their sum is at most `limit`.
fn limit_group(speeds: &mut [(&Member, u128)], belongs: impl Fn(&Member) -> bool, limit: u128) {
    let group: Vec<_> = speeds.iter_mut().filter(|(member, _)| belongs(member)).collect();
    let total: u128 = group.iter().map(|(_, speed)| speed).sum();
    if total > limit {
        group.into_iter().for_each(|(_, speed)| *speed = *speed * limit / total);
    }
}

/// Returns a member's speed after a round in which `done` of `quota` batches were counted. A member that does all its
/// batches gets more next time. A member that runs out of time gets about as many as it did. A member that delivers
/// nothing gets half (R15), so that a dead peer soon costs nothing.
pub fn speed_after(speed: u64, quota: u64, done: u64) -> u64 {
    let next = if done >= quota {
        speed + speed / 8
    } else if done > 0 {
        u64::try_from(u128::from(speed) * u128::from(2 * done + 1) / u128::from(2 * quota)).unwrap_or(speed)
    } else {
        speed / 2
    };
    next.clamp(MEAN_SPEED / 1024, MEAN_SPEED * 1024)
}

/// Returns the speed of a member that has `missed` its first rounds after joining, and then does all its batches. It was
/// catching up, not slow, so the halvings are undone, up to the speed of the `fastest` member. A member with recent work
/// keeps its halvings, because it may have a slow line.
pub(in crate::chain) fn speed_on_arrival(speed: u64, missed: u32, fastest: u64) -> u64 {
    let restored = speed.saturating_mul(2_u64.saturating_pow(missed));
    restored.min(fastest).max(speed)
}

/// Returns a member's speed after a round in which all members that delivered have finished. They all gain alike then, so a
/// member that an outage has set back gains an eighth more, up to the speed of the `fastest`.
pub(in crate::chain) fn speed_with_spare_time(speed: u64, fastest: u64) -> u64 {
    (speed + speed / 8).min(fastest).max(speed)
}

/// Scales the speeds of active members so that their mean is [`MEAN_SPEED`].
pub fn normalise_speeds(members: &mut [Member]) {
    normalise_among(members, |_| true);
}

/// Scales the speeds of those active members whose quotas follow their speeds.
pub(in crate::chain) fn normalise_among(members: &mut [Member], follows_speed: impl Fn(&Member) -> bool) {
    let active = || |member: &&mut Member| member.status == MemberStatus::Active && follows_speed(member);
    let (count, total) = members
        .iter_mut()
        .filter(active())
        .fold((0u128, 0u128), |(n, t), m| (n + 1, t + u128::from(m.speed)));
    if count == 0 || total == 0 {
        return;
    }
    for member in members.iter_mut().filter(active()) {
        let scaled = u128::from(member.speed) * u128::from(MEAN_SPEED) * count / total;
        member.speed = u64::try_from(scaled).unwrap_or(MEAN_SPEED).max(MEAN_SPEED / 1024);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_member_that_delivers_nothing_soon_gets_little() {
        let mut speed = MEAN_SPEED;
        for _ in 0..4 {
            speed = speed_after(speed, 15, 0);
        }
        assert_eq!(speed, MEAN_SPEED / 16);
        assert!(speed_after(MEAN_SPEED, 10, 10) > MEAN_SPEED);
        let half = speed_after(MEAN_SPEED, 10, 5);
        assert!(half > MEAN_SPEED / 2 && half < MEAN_SPEED * 6 / 10);
    }

    #[test]
    fn the_quota_of_a_slow_member_settles_on_what_it_can_do() {
        // The average member gets 40 batches. This member can do 10.
        let mut speed = MEAN_SPEED;
        let given = |speed: u64| (speed * 40 / MEAN_SPEED).max(1);
        let mut last = Vec::new();
        for round in 0..24 {
            let quota = given(speed);
            speed = speed_after(speed, quota, quota.min(10));
            if round >= 8 {
                last.push(given(speed));
            }
        }
        assert!(last.iter().all(|quota| (9..=13).contains(quota)), "{last:?}");
    }

    fn peer(n: u8) -> PeerId {
        PeerId([n; 32])
    }

    fn batches<'a>(ranges: impl IntoIterator<Item = &'a DataRange>) -> Vec<u64> {
        let mut all: Vec<u64> = ranges.into_iter().flat_map(|r| r.start..r.start + r.len).collect();
        all.sort();
        all
    }

    #[test]
    fn requeued_batches_are_assigned_first() {
        let retry_queue = [DataRange {
            start: 3,
            len: 2,
            failed_attempts: 1,
        }];
        let assignment = Assignment::new(&[(peer(1), 3), (peer(2), 2)], 100, &retry_queue);
        assert_eq!(batches(assignment.of(&peer(1))), [3, 4, 100]);
        assert_eq!(batches(assignment.of(&peer(2))), [101, 102]);
        assert_eq!((assignment.next_batch, assignment.retry_queue.len()), (103, 0));
    }

    #[test]
    fn a_range_is_dropped_after_three_failed_attempts() {
        let mut retry_queue = vec![DataRange {
            start: 0,
            len: 4,
            failed_attempts: 0,
        }];
        for round in 1..=3 {
            let assignment = Assignment::new(&[(peer(1), 4)], 50, &retry_queue);
            let (requeued, dropped) = assignment.unfinished_batches(|_| 0);
            assert_eq!(dropped.len(), usize::from(round == 3));
            retry_queue = requeued;
        }
        assert!(retry_queue.is_empty());
    }

    proptest! {
        /// Every batch below `next_batch` is in exactly one place: done, still in the queue, requeued, or dropped.
        #[test]
        fn every_batch_is_done_once_queued_or_dropped(
            quotas in proptest::collection::vec(1u64..20, 1..6),
            done in proptest::collection::vec(0u64..25, 6),
            lens in proptest::collection::vec(1u64..9, 0..5),
        ) {
            let mut start = 0;
            let retry_queue: Vec<_> = lens.iter().map(|len| {
                let range = DataRange { start, len: *len, failed_attempts: 0 };
                start += len;
                range
            }).collect();
            let quotas: Vec<_> = quotas.iter().enumerate().map(|(i, q)| (peer(i as u8), *q)).collect();
            let assignment = Assignment::new(&quotas, start, &retry_queue);
            let did = |id: &PeerId| done[id.0[0] as usize].min(assignment.quota(id));
            let (requeued, dropped) = assignment.unfinished_batches(did);
            let mut seen = batches(assignment.retry_queue.iter().chain(&requeued).chain(&dropped));
            for (id, ranges) in &assignment.members {
                let mine: Vec<u64> = ranges.iter().flat_map(|r| r.start..r.start + r.len).collect();
                seen.extend(mine.into_iter().take(did(id) as usize));
            }
            seen.sort();
            prop_assert_eq!(seen, (0..assignment.next_batch).collect::<Vec<_>>());
        }
    }
}
