//! The members of a run: their recent work, and their quotas of work (R7, R15).

use rkyv::{Archive, Deserialize, Serialize};

use super::beacon::VrfKeys;
use super::statements::signing_address;
use crate::config::{GenesisMember, RunConfig};
use crate::types::*;
use crate::wire::Keys;

/// Whether a member takes part.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberStatus {
    Active,
    /// The member left or was evicted. It keeps its points and may join again. Then its recent work counts for its
    /// weight as before.
    Inactive,
    /// The member was proven to cheat or had three strikes. It never takes part again.
    Banned,
}

/// One member, as the agreed state knows it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Member {
    pub id: PeerId,
    pub vrf_key: [u8; 32],
    pub status: MemberStatus,
    /// The first round in which the member trains; 0 for the first members of the run.
    pub joined: Round,
    /// Gives the first members of a run weight before they have worked: each counts as having trained this many tokens
    /// in every round before round 1. 0 for members that joined later.
    pub genesis_tokens: u64,
    /// Work up to this round gives the member no weight, because it signed two contradicting votes for one slot
    /// (branch, round and view; R22). 0 if it never did.
    pub weightless_until: Round,
    /// Tokens that records counted for the member, by round, oldest first. Rounds are dropped once they neither give
    /// weight nor can be audited.
    pub work: Vec<(Round, u64)>,
    /// Tokens of the member's largest round that an audit has confirmed ([`super::weights`]); 0 before the first. The
    /// first members of a run need no audit, and have `u64::MAX`.
    pub confirmed_tokens: u64,
    /// Estimate of how much work the member does in a round, relative to the others. The mean over active members is
    /// [`MEAN_SPEED`].
    pub speed: u64,
    /// Rounds in a row without a counted contribution.
    pub missed_rounds: u32,
    /// Root of the member's accumulator (what it has learned but not sent yet) after its last counted contribution.
    pub accumulator: Hash,
    /// Operations per microsecond that the member proved in the last speed test that it passed; 0 if it has passed
    /// none.
    pub proven_speed: u64,
    /// Whether the member has failed a speed test since it last passed one.
    pub speed_test_failed: bool,
}

impl Member {
    /// Whether an audit has confirmed any of the member's work, or it is one of the run's first members.
    pub fn is_confirmed(&self) -> bool {
        self.confirmed_tokens > 0
    }

    /// Whether the member's work in this round was counted. Always false for old rounds, which are forgotten once they
    /// neither give weight nor can be audited.
    pub fn worked_in(&self, round: Round) -> bool {
        self.work.iter().any(|(at, _)| *at == round)
    }
}

/// Describes a peer as one of the first members of a run, with weight 1 and without a payout address.
pub fn founder(keys: &Keys) -> GenesisMember {
    GenesisMember {
        id: keys.id(),
        vrf_key: Hash(VrfKeys::derive(keys).public()),
        signer: signing_address(keys),
        weight: 1,
        payout_address: String::new(),
    }
}

/// The speed of an average member. Speeds are relative and have no unit.
pub const MEAN_SPEED: u64 = 1 << 20;
/// Maximum number of active members of a run.
pub const MAX_MEMBERS: usize = 1024;

/// The number of batches for each member that trains in `round`, in the order of assignment. Members that missed the
/// fewest rounds come first, so they get the batches that others did not deliver in earlier rounds.
/// `has_probation` says whether the run limits members without confirmed work ([`super::weights`]).
pub fn quotas(config: &RunConfig, members: &[Member], round: Round, has_probation: bool) -> Vec<(PeerId, u64)> {
    let mut ready: Vec<&Member> = members
        .iter()
        .filter(|member| member.status == MemberStatus::Active && member.joined <= round)
        .collect();
    ready.sort_by_key(|member| (member.missed_rounds, member.id));
    let mut speeds: Vec<(&Member, u128)> = ready.into_iter().map(|member| (member, member.speed.into())).collect();
    // Joining costs nothing. So all members without counted work together get at most the share of one member of
    // average speed.
    let is_new = |member: &Member| member.work.is_empty() && member.joined > Round(0);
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
    let batches = u128::from(config.membership.round_batches);
    speeds
        .into_iter()
        .map(|(member, speed)| {
            let share = (batches * speed + total / 2) / total;
            let share = u64::try_from(share).unwrap_or(u64::MAX);
            (member.id, share.clamp(1, config.membership.max_quota))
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

/// Scales the speeds of active members so that their mean is [`MEAN_SPEED`].
pub fn normalise_speeds(members: &mut [Member]) {
    let active = || |member: &&mut Member| member.status == MemberStatus::Active;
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
}
