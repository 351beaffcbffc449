//! Lets a run follow the number of its members (R34). Each member adds batches to a round, and contributions are made
//! for the run's *size*, so that more members can send smaller ones.
//!
//! The size is the number of members that have worked lately, rounded up to 4, 6, 8, 12, 16, 24 and so on. It rises at
//! once, because a line that is too full stops the run. It falls only when half of the members are gone.

use super::assignment::{Assignment, quotas};
use super::members::{Member, MemberStatus};
use crate::chain::state::ChainState;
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

impl ChainState {
    /// The batches of every member in the next round (data assignment, R7).
    pub fn assignment(&self, config: &RunConfig) -> Assignment {
        let agreed = &self.agreed;
        let mut quotas = match self.is_idle(config) {
            true => self.active().map(|id| (id, 0)).collect(),
            false => self.scaled_quotas(config),
        };
        if self.rules(config).scales_records() {
            // Only a run that a library has given more founders can exceed this number.
            quotas.truncate(self.max_commits(config));
            crate::chain::limits::limit_ranges(&mut quotas, &agreed.retry_queue);
        }
        Assignment::new(&quotas, self.agreed.next_batch, &self.agreed.retry_queue)
    }

    /// The active members with recent work, each with the tokens of its largest recent round.
    fn working(&self) -> impl Iterator<Item = (&Member, u64)> {
        let active = self.agreed.members.iter();
        active
            .filter(|one| one.status == MemberStatus::Active)
            .filter_map(|member| {
                let recent = member
                    .work
                    .iter()
                    .filter(|(at, _)| at.0 + RECENT_ROUNDS > self.agreed.round.0);
                Some((member, recent.map(|(_, tokens)| *tokens).max()?))
            })
    }

    /// Returns the batches that each working member adds to the next round, sorted by id: a quarter more than it has lately
    /// delivered, up to `member_batches`. Members on probation are left out.
    fn added_batches(&self, first: &RunConfig, most: u64) -> Vec<(PeerId, u64)> {
        let trusted = self.working().filter(|(one, _)| !self.is_on_probation(&one.id));
        let added = |delivered: u64| most.min(delivered.saturating_add(delivered / 4 + 1));
        let batch = self.batch_tokens(first);
        trusted.map(|(one, tokens)| (one.id, added(tokens / batch))).collect()
    }

    /// Returns the quotas of the next round (R7), in the order of assignment.
    ///
    /// Members on probation get a quarter of all batches, so they add at most a third to those of the others. Invented work
    /// thus cannot outgrow real work, however large `member_batches` is. Every other member gets at least the batches that
    /// it adds: its relative speed cannot recover from missed rounds while all members finish their quotas.
    fn scaled_quotas(&self, first: &RunConfig) -> Vec<(PeerId, u64)> {
        let (mut config, next) = (self.quota_settings(first), self.agreed.round.next());
        let most = self.charter().scale(first, next).member_batches;
        let added = self.added_batches(first, most.min(config.membership.max_quota));
        let trusted: u64 = added.iter().map(|(_, batches)| batches).sum();
        let on_probation = (self.working().count() - added.len()) as u64;
        let all = trusted + (on_probation * most).min(trusted / 3);
        if all > config.membership.round_batches {
            config.to_mut().membership.round_batches = all;
        }
        let mut quotas = quotas(&config, &self.agreed.members, next, self.agreed.has_probation);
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
        let scale = charter.scale(first, next);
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
