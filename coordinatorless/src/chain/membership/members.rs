//! The owner of the members: their status (R15, R18), the keys that the run trusts (R39), and their recent work and speeds (R7).

mod work;

use rkyv::{Archive, Deserialize, Serialize};

pub use super::member::{MEAN_SPEED, Member, MemberStatus};
use crate::chain::by_id::ById;
use crate::chain::checks::beacon::VrfKeys;
use crate::chain::money::statement::signing_address;
use crate::config::{GenesisMember, RunConfig};
use crate::types::*;
use crate::wire::Keys;

/// Maximum number of active members of a run.
pub const MAX_MEMBERS: usize = 1024;
/// A member is steady if at most one of this many last rounds did not count its work. A round waits longer for the
/// contributions of steady members than for those of others.
pub(in crate::chain) const STEADY_ROUNDS: u64 = 4;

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

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Members {
    /// The active members and the former ones that the chain remembers, sorted by id.
    all: Vec<Member>,
    has_probation: bool,
    /// The keys that a run with validators trusts, sorted: its founders, its validators and the holders of a pass.
    /// `None` among friends, where nobody is a stranger.
    trusted: Option<Vec<PeerId>>,
    /// Each member's `confirmed_tokens` when the chain last forgot the member.
    once_confirmed: ById<u64>,
}

/// These methods read the members.
impl Members {
    pub fn get(&self, id: &PeerId) -> Option<&Member> {
        let at = self.all.binary_search_by_key(id, |member| member.id).ok()?;
        Some(&self.all[at])
    }

    /// All members that the chain remembers, sorted by id.
    pub fn all(&self) -> &[Member] {
        &self.all
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Member> {
        self.all.iter()
    }

    /// Ids of active members, sorted.
    pub fn active(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.iter().filter(|member| member.is_active()).map(|member| member.id)
    }

    pub fn is_active(&self, id: &PeerId) -> bool {
        self.get(id).is_some_and(Member::is_active)
    }

    pub fn is_banned(&self, id: &PeerId) -> bool {
        self.get(id).is_some_and(Member::is_banned)
    }

    /// Whether the peer `id` left or was evicted so recently that the chain still remembers its work.
    pub fn is_former(&self, id: &PeerId) -> bool {
        self.get(id)
            .is_some_and(|member| member.status == MemberStatus::Inactive)
    }

    /// Whether a member has left at its own request, and the chain still remembers it.
    pub(crate) fn has_left(&self, id: &PeerId) -> bool {
        self.get(id).is_some_and(Member::has_left)
    }

    /// Whether the weight and the work of members are limited until an audit has confirmed their work
    /// ([`crate::chain::weights`]).
    pub fn has_probation(&self) -> bool {
        self.has_probation
    }

    /// Whether the run limits this member because no audit has confirmed its work yet.
    pub fn is_on_probation(&self, id: &PeerId) -> bool {
        self.has_probation && !self.get(id).is_some_and(Member::is_confirmed)
    }

    /// Whether a run with validators demands tests and audits of this key.
    pub fn is_stranger(&self, id: &PeerId) -> bool {
        self.trusted().is_some_and(|trusted| trusted.binary_search(id).is_err())
    }

    pub(in crate::chain) fn trusted(&self) -> Option<&[PeerId]> {
        self.trusted.as_deref()
    }

    /// The tokens of a member's recent counted work, even if they give no weight yet, or none any more. 0 on probation,
    /// since such work may be invented.
    pub fn trusted_tokens(&self, id: &PeerId) -> u64 {
        let member = self.get(id).filter(|_| !self.is_on_probation(id));
        let work = member.into_iter().flat_map(|member| &member.work);
        work.fold(0, |sum, (_, tokens)| sum.saturating_add(*tokens))
    }

    /// The tokens of a key's largest round that an audit has confirmed, even if the chain has forgotten the member.
    pub(in crate::chain) fn confirmed_tokens(&self, id: &PeerId) -> u64 {
        self.get(id)
            .map_or_else(|| self.once_confirmed.of(id), |member| member.confirmed_tokens)
    }

    /// Whether a member's work was counted in all but at most one of the [`STEADY_ROUNDS`] rounds up to `now`. In a younger
    /// run, only the rounds so far count.
    pub fn is_steady(&self, id: &PeerId, now: Round) -> bool {
        let rounds = now.0.saturating_sub(STEADY_ROUNDS) + 1..=now.0;
        let missed = |member: &Member| rounds.filter(|round| !member.worked_in(Round(*round))).count();
        self.get(id).map(missed).is_some_and(|missed| missed <= 1)
    }

    /// The active members that have worked lately, each with the tokens of its largest such round.
    pub(in crate::chain) fn working(&self, now: Round) -> impl Iterator<Item = (&Member, u64)> {
        self.iter().filter_map(move |one| Some((one, one.lately(now)?)))
    }
}

/// These methods change the status of members.
impl Members {
    /// The founders, who share the votes of one round's work by their weights.
    pub(in crate::chain) fn genesis(config: &RunConfig, has_validators: bool) -> Self {
        let total: u128 = config.genesis.iter().map(|founder| u128::from(founder.weight)).sum();
        let round_tokens = u128::from(config.membership.round_batches) * u128::from(config.data.batch_tokens());
        let member = |founder: &GenesisMember| {
            let share = (round_tokens * u128::from(founder.weight) / total.max(1)).max(1);
            Member {
                genesis_tokens: u64::try_from(share).unwrap_or(u64::MAX),
                confirmed_tokens: u64::MAX,
                ..Member::new(
                    founder.id,
                    founder.vrf_key.0,
                    Round(0),
                    config.verification.accumulator_zero,
                )
            }
        };
        Self {
            all: config.genesis.iter().map(member).collect(),
            has_probation: has_validators,
            trusted: has_validators.then(|| config.genesis.iter().map(|founder| founder.id).collect()),
            once_confirmed: ById::default(),
        }
    }

    fn get_mut(&mut self, id: &PeerId) -> Option<&mut Member> {
        let at = self.all.binary_search_by_key(id, |member| member.id).ok()?;
        Some(&mut self.all[at])
    }

    /// Makes a key an active member from the round `from` on. A new member begins with this `accumulator`.
    pub(in crate::chain) fn admit(&mut self, id: PeerId, vrf_key: [u8; 32], from: Round, accumulator: Hash) {
        if let Some(member) = self.get_mut(&id) {
            (member.status, member.vrf_key, member.joined) = (MemberStatus::Active, vrf_key, from);
            (member.missed_rounds, member.signed_off, member.speed) = (0, false, MEAN_SPEED);
            return;
        }
        let member = Member {
            confirmed_tokens: self.once_confirmed.of(&id),
            ..Member::new(id, vrf_key, from, accumulator)
        };
        let at = self.all.partition_point(|other| other.id < id);
        self.all.insert(at, member);
    }

    /// Counts a member as having joined again, so that nobody can use its earlier requests a second time.
    pub(in crate::chain) fn renew(&mut self, id: &PeerId, from: Round) {
        if let Some(member) = self.get_mut(id) {
            member.joined = from;
        }
    }

    pub(in crate::chain) fn deactivate(&mut self, id: &PeerId) {
        // A member that this record bans stays banned, even if the record has its leave request, too.
        if let Some(member) = self.get_mut(id).filter(|member| member.is_active()) {
            member.status = MemberStatus::Inactive;
            member.genesis_tokens = 0;
        }
    }

    /// Removes a member at its own request.
    pub(in crate::chain) fn sign_off(&mut self, id: &PeerId) {
        self.deactivate(id);
        if let Some(member) = self.get_mut(id) {
            member.signed_off = true;
        }
    }

    /// Marks a member as banned, so that it can never take part again.
    pub(in crate::chain) fn ban(&mut self, id: &PeerId) {
        if let Some(member) = self.get_mut(id) {
            member.status = MemberStatus::Banned;
        }
    }

    /// Leaves only the `survivors` of a regroup active (R20).
    pub(in crate::chain) fn regroup(&mut self, survivors: &[PeerId]) {
        for member in self.all.iter_mut().filter(|member| !member.is_banned()) {
            if !survivors.contains(&member.id) {
                (member.status, member.genesis_tokens) = (MemberStatus::Inactive, 0);
                continue;
            }
            if member.has_left() {
                (member.missed_rounds, member.signed_off) = (0, false);
            }
            member.status = MemberStatus::Active;
        }
    }

    /// Removes a former member. If its account stays, so does what audits have confirmed of it.
    pub(in crate::chain) fn forget(&mut self, id: &PeerId, keeps_account: bool) {
        let confirmed = self.confirmed_tokens(id);
        self.all.retain(|member| member.id != *id);
        if !keeps_account {
            self.once_confirmed.remove(id);
        } else if confirmed > 0 {
            self.once_confirmed.insert(*id, confirmed);
        }
    }

    /// Lets a run with validators trust a member from now on. Does nothing among friends.
    pub(in crate::chain) fn trust(&mut self, id: PeerId) {
        let Some(trusted) = &mut self.trusted else { return };
        if let Err(at) = trusted.binary_search(&id) {
            trusted.insert(at, id);
        }
        if let Some(member) = self.get_mut(&id) {
            member.confirmed_tokens = u64::MAX;
        }
    }

    pub(in crate::chain) fn set_probation(&mut self, has_probation: bool) {
        self.has_probation = has_probation;
    }

    #[cfg(test)]
    pub(crate) fn member_mut(&mut self, id: &PeerId) -> &mut Member {
        self.get_mut(id).expect("a member")
    }

    #[cfg(test)]
    pub(crate) fn all_mut(&mut self) -> &mut Vec<Member> {
        &mut self.all
    }
}
