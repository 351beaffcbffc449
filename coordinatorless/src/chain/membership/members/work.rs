//! How the members' work, weights and speeds follow the records (R5, R7).

use super::{MEAN_SPEED, Member, Members};
use crate::chain::membership::assignment::{self, Assignment};
use crate::chain::outcome::Outcome;
use crate::chain::view::RunView;
use crate::types::*;

/// A new member's first quota (batches per round) is at most this many times the mean. Training may be slower than the
/// test's matrix products suggest, and batches that the member cannot do are delayed by a round.
const MAX_FIRST_SPEED: u64 = 8;
/// A new member's first speed follows from its test only if at least this many other members have passed one.
const MIN_MEASURED: usize = 3;

impl Members {
    /// Updates the members that were assigned work: their speeds, and the roots of their accumulators (what they have learned but
    /// not sent yet; R7, R13). The `assignment` was made for the run `base`. Each member remembers its work of `horizon` rounds.
    pub(in crate::chain) fn count_work(
        &mut self,
        record: &Record,
        base: RunView<'_>,
        assignment: &Assignment,
        horizon: u64,
    ) -> Vec<Outcome> {
        let (round, mut outcomes) = (record.slot.round, Vec::new());
        let batch = base.batch_tokens();
        let working = assignment.members.iter().filter_map(|(id, _)| base.members.get(id));
        let fastest = working.map(|member| member.speed).max().unwrap_or(MEAN_SPEED);
        let is_unfinished = |one: &Contribution| one.commit.tokens / batch < assignment.quota(&one.member);
        let has_spare_time = !record.contributions.iter().any(is_unfinished);
        // A hand-over may have ended the training early (R30). A few steps then cost no more speed than a missed round.
        let has_leaver = !base.has_validators && record.changes.iter().any(|one| matches!(one, Change::Leave(..)));
        for (id, _) in &assignment.members {
            let Some(member) = self.get_mut(id) else { continue };
            let counted = record.commit_of(id);
            let tokens = counted.map_or(0, |contribution| contribution.commit.tokens);
            let quota = assignment.quota(id);
            let is_first_work = member.work.iter().all(|(at, _)| *at < member.joined);
            if is_first_work && tokens / batch >= quota {
                member.speed = assignment::speed_on_arrival(member.speed, member.missed_rounds, fastest);
            }
            if has_spare_time && tokens > 0 {
                member.speed = assignment::speed_with_spare_time(member.speed, fastest);
            }
            let speed_after = |done| assignment::speed_after(member.speed, quota, done);
            let least = if has_leaver { speed_after(0) } else { 0 };
            member.speed = speed_after(tokens / batch).max(least);
            member.missed_rounds = match tokens {
                0 => member.missed_rounds.saturating_add(1),
                _ => 0,
            };
            member.work.retain(|(at, _)| at.0 + horizon > round.0);
            if let Some(contribution) = counted {
                member.work.push((round, tokens));
                member.accumulator = contribution.commit.accumulator_after;
                outcomes.push(Outcome::Trained { member: *id, tokens });
            }
        }
        outcomes
    }

    /// Notes which of the members that were active `before` have missed an idle round (R31).
    pub(in crate::chain) fn count_presence(&mut self, record: &Record, before: &Self) {
        for id in before.active() {
            if let Some(member) = self.get_mut(&id) {
                let present = record.commit_of(&id);
                member.missed_rounds = present.map_or(member.missed_rounds.saturating_add(1), |_| 0);
            }
        }
    }

    /// Drops the work of former members that is `horizon` rounds old in the round `now`.
    pub(in crate::chain) fn forget_old_work(&mut self, now: Round, horizon: u64) {
        for member in self.all.iter_mut().filter(|member| !member.is_active()) {
            member.work.retain(|(at, _)| at.0 + horizon > now.0);
        }
    }

    /// Notes that an audit has matched so many tokens of a member. If that is a stranger's first match, its work counts from that
    /// `round` on.
    pub(in crate::chain) fn confirm(&mut self, id: &PeerId, tokens: u64, round: Round) {
        let has_strangers = self.trusted.is_some();
        let Some(member) = self.get_mut(id) else { return };
        if has_strangers && !member.is_confirmed() {
            member.weightless_until = member.weightless_until.max(round.previous());
        }
        member.confirmed_tokens = member.confirmed_tokens.max(tokens);
    }

    /// Takes the weight that a member has earned up to the round `until`. It earns weight again with new work.
    pub(in crate::chain) fn disarm(&mut self, id: &PeerId, until: Round) {
        if let Some(member) = self.get_mut(id) {
            (member.weightless_until, member.genesis_tokens) = (until, 0);
        }
    }

    /// Splits the founder's votes equally among all members (R40).
    pub(in crate::chain) fn share_founding_votes(&mut self) {
        let share = self.iter().map(|one| one.genesis_tokens).sum::<u64>() / self.all.len() as u64;
        self.all.iter_mut().for_each(|one| one.genesis_tokens = share.max(1));
    }

    /// Takes that share from the members for which `loses` holds.
    pub(in crate::chain) fn take_founding_votes(&mut self, loses: impl Fn(&PeerId) -> bool) {
        for member in self.all.iter_mut().filter(|member| loses(&member.id)) {
            member.genesis_tokens = 0;
        }
    }

    /// Gives all members this accumulator. After a rollback, they would otherwise go on sending what they have learned for the
    /// discarded model (R33).
    pub(in crate::chain) fn reset_accumulators(&mut self, zero: Hash) {
        self.all.iter_mut().for_each(|member| member.accumulator = zero);
    }

    /// Keeps the mean speed of the members that share the batches of a round.
    pub(in crate::chain) fn normalise_speeds(&mut self) {
        let trusted = self.trusted.as_ref();
        let shares = |one: &Member| trusted.is_none_or(|all| all.binary_search(&one.id).is_ok());
        assignment::normalise_among(&mut self.all, shares);
    }

    /// Notes the operations per microsecond that a member has shown in an entry test.
    pub(in crate::chain) fn note_speed(&mut self, id: &PeerId, proven: u64) {
        if let Some(member) = self.get_mut(id) {
            member.proven_speed = proven;
        }
    }

    /// Notes the operations per microsecond that a speed test has proven; `None` if the member has failed it.
    pub(in crate::chain) fn end_speed_test(&mut self, id: &PeerId, requested_in: Round, proven: Option<u64>) {
        let first = proven.and_then(|proven| first_speed(&self.all, id, proven));
        let Some(member) = self.get_mut(id) else { return };
        // Only a new member gets its speed from the test. The speed of all others follows from their training.
        if let Some(first) = first.filter(|_| member.joined == requested_in.next()) {
            member.speed = first;
        }
        member.proven_speed = proven.unwrap_or(member.proven_speed);
        member.speed_test_failed = proven.is_none();
    }
}

/// Returns the first [`Member::speed`] of a new member: its measured speed, times the median ratio of `speed` to
/// measured speed among the other members. One member cannot move the median far. `None` if fewer than [`MIN_MEASURED`]
/// others have passed a test.
fn first_speed(members: &[Member], who: &PeerId, proven: u64) -> Option<u64> {
    let measured = members
        .iter()
        .filter(|one| one.is_active() && one.proven_speed > 0 && one.id != *who);
    let given = |one: &Member| u128::from(one.speed) * u128::from(proven) / u128::from(one.proven_speed);
    let mut speeds: Vec<u128> = measured.map(given).collect();
    speeds.sort_unstable();
    let usual = speeds.get(speeds.len() / 2).filter(|_| speeds.len() >= MIN_MEASURED)?;
    let speed = u64::try_from(*usual).unwrap_or(u64::MAX);
    Some(speed.clamp(MEAN_SPEED / 64, MEAN_SPEED * MAX_FIRST_SPEED))
}
