//! Lets a run follow the number of its members (R34). Each member adds batches to a round, and contributions are made
//! for the run's *size*, so that more members can send smaller ones.
//!
//! The size is the number of members that have worked lately, rounded up to 4, 6, 8, 12, 16, 24 and so on. It rises at
//! once, because a line that is too full stops the run. It falls only when half of the members are gone.

use super::assignment::{Assignment, normalise_among, share_batches};
use super::members::{Member, MemberStatus};
use crate::chain::state::ChainState;
use crate::chain::validators::Validators;
use crate::config::RunConfig;
use crate::types::{PeerId, Round};

/// The size with which every run begins.
pub const FIRST_SIZE: u64 = 4;
/// The number of past rounds whose work counts here.
const RECENT_ROUNDS: u64 = 4;

/// Returns the size of a run that has grown to this many working members.
pub fn size_for(members: u64) -> u64 {
    let power = members.clamp(FIRST_SIZE, 1 << 32).next_power_of_two();
    match power / 4 * 3 {
        between if between >= members.max(FIRST_SIZE) => between,
        _ => power,
    }
}

/// Returns the batches that a member may try after it has `delivered` so many: a quarter more.
pub fn next_quota(delivered: u64) -> u64 {
    delivered.saturating_add(delivered / 4 + 1)
}

impl ChainState {
    /// The batches of every member in the next round (data assignment, R7).
    pub fn assignment(&self, config: &RunConfig) -> Assignment {
        let agreed = &self.agreed;
        let mut quotas = match self.is_idle(config) {
            true => self.active().map(|id| (id, 0)).collect(),
            false => self.next_quotas(config),
        };
        if let Some(validators) = Validators::of(self).filter(|_| !self.is_idle(config)) {
            validators.limit_quotas(config, &mut quotas);
        }
        // Only a run that a library has given more founders can exceed this number.
        quotas.truncate(self.max_commits(config));
        crate::chain::limits::limit_ranges(&mut quotas, &agreed.retry_queue);
        Assignment::new(&quotas, self.agreed.next_batch, &self.agreed.retry_queue)
    }

    /// The active members with recent work, each with the tokens of its largest recent round.
    pub(in crate::chain) fn working(&self) -> impl Iterator<Item = (&Member, u64)> {
        self.agreed
            .members
            .iter()
            .filter_map(|one| Some((one, self.lately(one)?)))
    }

    /// The tokens of an active member's largest recent round.
    pub(in crate::chain) fn lately(&self, member: &Member) -> Option<u64> {
        let work = member.work.iter().rev();
        let recent = work.take_while(|(at, _)| at.0 + RECENT_ROUNDS > self.agreed.round.0);
        let largest = recent.map(|(_, tokens)| *tokens).max();
        largest.filter(|_| member.status == MemberStatus::Active)
    }

    /// Returns the batches that each working one of `members` adds to the next round, sorted by id: a quarter more than it has lately
    /// delivered, up to `member_batches`. Members on probation are left out.
    fn added_batches(&self, first: &RunConfig, members: &[Member], most: u64) -> Vec<(PeerId, u64)> {
        let (trusted, batch) = (
            members.iter().filter(|one| !self.is_on_probation(&one.id)),
            self.batch_tokens(first),
        );
        let added = |one: &Member| Some((one.id, most.min(next_quota(self.lately(one)? / batch))));
        trusted.filter_map(added).collect()
    }

    /// Returns the quotas of the next round, in the order of assignment. An open run's strangers add their batches to those that
    /// its trusted members share (R38).
    fn next_quotas(&self, first: &RunConfig) -> Vec<(PeerId, u64)> {
        let Some(trusted) = self.ledger.trusted() else {
            return self.scaled_quotas(first, &self.agreed.members);
        };
        let active = self
            .agreed
            .members
            .iter()
            .filter(|one| one.status == MemberStatus::Active);
        let (trusted, strangers): (Vec<_>, Vec<_>) = active.partition(|one| trusted.binary_search(&one.id).is_ok());
        let settings = self.typed_settings(first);
        let strangers = self.strangers_quotas(first, strangers, settings.membership.largest_quota(&settings.scale));
        let trusted: Vec<Member> = trusted.into_iter().cloned().collect();
        [self.scaled_quotas(first, &trusted), strangers].concat()
    }

    /// Keeps the mean speed of the members that share the batches of a round.
    pub(in crate::chain) fn normalise_speeds(&mut self) {
        let trusted = self.ledger.trusted();
        let shares = |one: &Member| trusted.as_ref().is_none_or(|all| all.binary_search(&one.id).is_ok());
        normalise_among(&mut self.agreed.members, shares);
    }

    /// Shares the batches of the next round among `members` (R7), in the order of assignment.
    ///
    /// Members on probation get a quarter of all batches, so they add at most a third to those of the others. Invented work
    /// thus cannot outgrow real work, however large `member_batches` is. Every other member gets at least the batches that
    /// it adds: its relative speed cannot recover from missed rounds while all members finish their quotas.
    fn scaled_quotas(&self, first: &RunConfig, members: &[Member]) -> Vec<(PeerId, u64)> {
        let (settings, next) = (self.typed_settings(first), self.agreed.round.next());
        let (mut sizes, most) = (settings.membership.clone(), settings.scale.member_batches);
        let added = self.added_batches(first, members, most.min(sizes.max_quota));
        let trusted: u64 = added.iter().map(|(_, batches)| batches).sum();
        let on_probation = (members.iter().filter_map(|one| self.lately(one)).count() - added.len()) as u64;
        let all = trusted + (on_probation * most).min(trusted / 3);
        sizes.round_batches = sizes.round_batches.max(all);
        let mut quotas = share_batches(&sizes, members, next, self.agreed.has_probation);
        for (id, quota) in &mut quotas {
            let own = added
                .binary_search_by_key(id, |(id, _)| *id)
                .map_or(0, |at| added[at].1);
            *quota = own.max(*quota);
        }
        quotas
    }

    /// Sets the size for the next round.
    pub(in crate::chain) fn update_size(&mut self, first: &RunConfig) {
        let (charter, next) = (self.charter(), self.agreed.round.next());
        let scale = self.typed_settings(first).scale;
        if (scale.line_mbit == 0.0 && scale.slices == 0) || self.is_idle(first) {
            return;
        }
        let (members, size) = (self.working().count() as u64, charter.size(next));
        if members > size || (members > 0 && size_for(2 * members) <= size && size > FIRST_SIZE) {
            let charter = charter.resized(next, size_for(members), oldest_needed(first, next));
            self.ledger.set_charter(&charter);
        }
    }
}

/// The oldest round whose contributions a peer may still apply or audit, with a wide margin.
fn oldest_needed(first: &RunConfig, now: Round) -> Round {
    let kept = first
        .storage
        .snapshot_rounds
        .saturating_add(first.verification.verdict_rounds);
    Round(now.0.saturating_sub(kept.saturating_mul(8)))
}
