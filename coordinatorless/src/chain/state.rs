//! The agreed state after a record: members, voting weights, data stream, open audits and points.

use std::sync::Arc;

use rkyv::{Archive, Deserialize, Serialize};

use super::checks::open_audits::{AuditableRound, Dispute};
use super::checks::open_tests::SpeedTest;
use super::history::released::Released;
use super::membership::members::{MEAN_SPEED, Member, MemberStatus};
use super::membership::weights::{MAX_VOTERS, Weights, weigh};
use super::money::ledger::Ledger;
use super::money::statements::Statements;
use crate::config::{PROTOCOL, RunConfig};
use crate::types::*;
use crate::voters::Voters;
use crate::wire::{Canonical, WireError};

/// A member is steady if at most one of this many last rounds did not count its work. A round waits longer for the
/// contributions of steady members than for those of others.
pub(super) const STEADY_ROUNDS: u64 = 4;
/// Maximum number of views (attempts to agree) of a round for which a state stores the proposers.
const REMEMBERED_VIEWS: View = 16;

/// The agreed state after a record, without the ledger of points. Its hash is the `state_root` of the next record.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Agreed {
    pub run: RunId,
    pub branch: Branch,
    /// The last decided round.
    pub round: Round,
    /// Hash of the last decided record.
    pub record: Hash,
    /// The seed: random bytes that follow from the last decided record (R23).
    pub seed: [u8; 32],
    /// Position in the data stream of the first batch that has not been assigned yet.
    pub next_batch: BatchIndex,
    /// Batches to be assigned again, sorted.
    pub retry_queue: Vec<DataRange>,
    /// Tokens of all contributions that records have counted so far, and those in a predecessor's model.
    pub tokens: u64,
    /// Members, sorted by id.
    pub members: Vec<Member>,
    /// Voting weights for the next round, sorted by id. If no member has recent counted work, the last weights stay
    /// (R5).
    pub weights: Vec<(PeerId, u64)>,
    /// Whether the weight and the work of members are limited until an audit has confirmed their work
    /// ([`super::weights`]).
    pub has_probation: bool,
    /// Members that recently failed as proposers, each with the last round in which it comes last in the order of
    /// proposers (R10).
    pub failed_proposers: Vec<(PeerId, Round)>,
    /// Proposers of the first views: those of the last decided round, then those of the next round.
    pub proposers: [Vec<PeerId>; 2],
    /// Rounds that can still be audited, oldest first (R24).
    pub auditable_rounds: Vec<AuditableRound>,
    /// Open disputes over audited rounds, sorted (R27).
    pub disputes: Vec<Dispute>,
    /// Open speed tests, sorted by member.
    pub speed_tests: Vec<SpeedTest>,
    /// Set while other members may have continued the run elsewhere. Points earned in this time are contested: their
    /// payout is not final (R21).
    pub contested: Option<Contested>,
    /// Statements of the ledger, which voters sign for contracts.
    pub statements: Statements,
}

/// A time in which members with at most half of the weight went on alone (R21). The others may have continued
/// elsewhere.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Contested {
    /// The first round of this time. Points earned from here on are contested.
    pub from: Round,
    /// The first round of the branch that members with at most half of the weight began last. Later than `from` if they
    /// went on alone several times.
    pub since: Round,
    /// The weights when this time began.
    pub weights: Vec<(PeerId, u64)>,
}

impl Contested {
    /// Whether the present members had more than half of the weight when this time began.
    pub(super) fn has_majority(&self, is_present: impl Fn(&PeerId) -> bool) -> bool {
        let total: u64 = self.weights.iter().map(|(_, weight)| weight).sum();
        let present = self.weights.iter().filter(|(id, _)| is_present(id));
        present.map(|(_, weight)| weight).sum::<u64>().saturating_mul(2) > total
    }
}

/// The agreed state after a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChainState {
    /// The agreed state without the points.
    pub agreed: Agreed,
    /// The points of all peers.
    pub ledger: Ledger,
    /// The state after the last certified record, if this state begins a branch (a separate continuation of the run
    /// after a split) that has no record of its own yet; otherwise `None`. The store does not contain this field: a
    /// restarted peer computes it again from the regroup statements in its log.
    pub fork: Option<Arc<ChainState>>,
    /// The stored form of this state, if no record of this protocol has migrated the run yet (R44).
    pub released: Option<Arc<Released>>,
}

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

/// The parent of a run's first record, unless a roster comes between them.
pub(super) fn genesis_record(run: RunId) -> Hash {
    Hash::derive("murmur/v1/genesis", &run.0)
}

impl ChainState {
    /// The state before round 1 of a new run with these settings.
    pub fn genesis(config: &RunConfig) -> Self {
        Self::genesis_of(config.id(), config)
    }

    /// The state before round 1 of the run with this id.
    pub fn genesis_of(run: RunId, config: &RunConfig) -> Self {
        if config.protocol < PROTOCOL {
            return Self::released_genesis(run, config);
        }
        let total: u128 = config
            .genesis
            .iter()
            .map(|member| u128::from(member.weight))
            .sum::<u128>()
            .max(1);
        let round_tokens = u128::from(config.membership.round_batches) * u128::from(config.data.batch_tokens());
        let mut ledger = Ledger::default();
        let members = config.genesis.iter().map(|member| {
            let account = ledger.open(member.id);
            (account.address, account.signer) = (member.payout_address.clone(), member.signer);
            let share = (round_tokens * u128::from(member.weight) / total).max(1);
            Member {
                id: member.id,
                vrf_key: member.vrf_key.0,
                status: MemberStatus::Active,
                joined: Round(0),
                genesis_tokens: u64::try_from(share).unwrap_or(u64::MAX),
                weightless_until: Round(0),
                work: Vec::new(),
                confirmed_tokens: u64::MAX,
                speed: MEAN_SPEED,
                missed_rounds: 0,
                accumulator: config.verification.accumulator_zero,
                proven_speed: 0,
                speed_test_failed: false,
            }
        });
        let members = members.collect();
        let agreed = Agreed {
            run,
            branch: 0,
            round: Round(0),
            record: genesis_record(run),
            seed: blake3::derive_key("murmur/v1/genesis-seed", &run.0),
            next_batch: 0,
            retry_queue: Vec::new(),
            tokens: config.inherited_tokens(),
            members,
            weights: Vec::new(),
            has_probation: false,
            failed_proposers: Vec::new(),
            proposers: [Vec::new(), Vec::new()],
            auditable_rounds: Vec::new(),
            disputes: Vec::new(),
            speed_tests: Vec::new(),
            contested: None,
            statements: Statements::default(),
        };
        let mut state = Self {
            agreed,
            ledger,
            fork: None,
            released: None,
        };
        state.ledger.set_protocol(&PROTOCOL);
        state.ledger.list_validators(&config.to_typed().steering.validators);
        state.trust_founders(config);
        state.update_voters(config);

        state.agreed.statements.voters = state.deciders().signers();
        state
    }

    /// Encodes the state for the store of records: the length of the agreed part, this part, then the ledger.
    pub fn to_bytes(&self) -> Vec<u8> {
        if let Some(released) = &self.released {
            return released.to_bytes();
        }
        let agreed = self.agreed.to_canonical();
        let mut bytes = (agreed.len() as u64).to_le_bytes().to_vec();
        bytes.extend(agreed);
        bytes.extend(self.ledger.to_canonical());
        bytes
    }

    /// Reads what [`ChainState::to_bytes`] or a release wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, WireError> {
        match Self::decode(bytes) {
            Ok(state) if state.ledger.protocol() == Some(PROTOCOL) => Ok(state),
            Ok(state) if state.ledger.protocol().is_some() => Err(WireError::Invalid),
            _ => Self::from_released_bytes(bytes).map_err(|_| WireError::Invalid),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (length, rest) = bytes.split_first_chunk::<8>().ok_or(WireError::Invalid)?;
        let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_| WireError::Invalid)?;
        let (agreed, ledger) = rest.split_at_checked(length).ok_or(WireError::Invalid)?;
        let ledger = Ledger::from_canonical(ledger)?;
        ledger.check_parts()?;
        Ok(Self {
            agreed: Agreed::from_canonical(agreed)?,
            ledger,
            fork: None,
            released: None,
        })
    }

    /// The hashes of the two parts of this state as it is stored: the agreed part, and the ledger.
    pub fn stored_roots(&self) -> [Hash; 2] {
        match &self.released {
            Some(released) => released.roots(),
            None => [self.state_root(), self.ledger.root()],
        }
    }

    /// Whether a record names this state as the one before it.
    pub(crate) fn is_named_by(&self, record: &Record) -> bool {
        let named = [record.state_root, record.ledger_root];
        named == [self.state_root(), self.ledger.root()] || named == self.stored_roots()
    }

    /// The hash of the agreed state, which the next record contains as its `state_root`.
    pub fn state_root(&self) -> Hash {
        Hash::of(&self.agreed.to_canonical())
    }

    /// The state after the last certified record. If members lose their quorum and continue on a new branch (regroup,
    /// R20), the branch begins from this state, even if an earlier regroup began a branch on which nothing was decided
    /// yet.
    pub fn certified(&self) -> &Self {
        self.fork.as_deref().unwrap_or(self)
    }

    pub fn member(&self, id: &PeerId) -> Option<&Member> {
        self.agreed
            .members
            .binary_search_by_key(id, |member| member.id)
            .ok()
            .map(|at| &self.agreed.members[at])
    }

    pub(super) fn member_mut(&mut self, id: &PeerId) -> Option<&mut Member> {
        let at = self.agreed.members.binary_search_by_key(id, |member| member.id).ok()?;
        Some(&mut self.agreed.members[at])
    }

    /// Ids of active members, sorted.
    pub fn active(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.agreed
            .members
            .iter()
            .filter(|member| member.status == MemberStatus::Active)
            .map(|member| member.id)
    }

    /// The members that vote on the next record.
    pub fn voters(&self) -> Voters {
        let unreliable = self
            .agreed
            .members
            .iter()
            // A validator may be busy with audits. If it came last for that, a liar that audits nothing would propose every record.
            .filter(|member| member.missed_rounds > 0 && !self.ledger.has_validators())
            .map(|member| member.id);
        let last = self
            .agreed
            .failed_proposers
            .iter()
            .map(|(id, _)| *id)
            .chain(unreliable)
            .collect();
        Voters::new(self.agreed.weights.clone(), self.agreed.seed, last)
    }

    /// Whether the peer `id` is an active member.
    pub fn is_active(&self, id: &PeerId) -> bool {
        self.member(id)
            .is_some_and(|member| member.status == MemberStatus::Active)
    }

    /// Whether the peer `id` left or was evicted so recently that the chain still remembers its work.
    pub fn is_former_member(&self, id: &PeerId) -> bool {
        self.member(id)
            .is_some_and(|member| member.status == MemberStatus::Inactive)
    }

    /// Whether the run limits this member because no audit has confirmed its work yet ([`super::weights`]).
    pub fn is_on_probation(&self, id: &PeerId) -> bool {
        self.agreed.has_probation && !self.member(id).is_some_and(Member::is_confirmed)
    }

    /// Whether a member votes and is not on probation. Anybody can become a member at no cost, so peers rely on
    /// established members wherever a single member could do harm.
    pub fn is_established(&self, id: &PeerId) -> bool {
        let votes = self.agreed.weights.binary_search_by_key(id, |(id, _)| *id).is_ok();
        votes && !self.is_on_probation(id)
    }

    /// The tokens of a member's recent counted work, even if they give no weight yet, or none any more. 0 on probation,
    /// since such work may be invented.
    pub fn trusted_tokens(&self, id: &PeerId) -> u64 {
        let member = self.member(id).filter(|_| !self.is_on_probation(id));
        let work = member.into_iter().flat_map(|member| &member.work);
        work.fold(0, |sum, (_, tokens)| sum.saturating_add(*tokens))
    }

    /// Whether a member's work was counted in all but at most one of the last [`STEADY_ROUNDS`] rounds. In a younger
    /// run, only the rounds so far count.
    pub fn is_steady(&self, id: &PeerId) -> bool {
        let last = self.agreed.round.0;
        let mut rounds = last.saturating_sub(STEADY_ROUNDS) + 1..=last;
        let missed = |member: &Member| rounds.by_ref().filter(|round| !member.worked_in(Round(*round))).count();
        self.member(id).map(missed).is_some_and(|missed| missed <= 1)
    }

    /// A member's work in the next round. `until` is the time at which training stops.
    pub fn training_task(&self, config: &RunConfig, member: &PeerId, until: Micros) -> TrainingTask {
        let zero = config.verification.accumulator_zero;
        TrainingTask {
            branch: self.agreed.branch,
            round: self.agreed.round.next(),
            parent: self.agreed.record,
            batches: self.assignment(config).of(member).to_vec(),
            tokens_seen: self.model_tokens(),
            seed: self.agreed.seed,
            accumulator: self.member(member).map_or(zero, |member| member.accumulator),
            until,
        }
    }

    /// Run, branch and the round to be decided next.
    pub fn next_slot(&self) -> Slot {
        Slot {
            run: self.agreed.run,
            branch: self.agreed.branch,
            round: self.agreed.round.next(),
            view: 0,
        }
    }

    /// Sets weights and proposers for the next round.
    pub(super) fn update_voters(&mut self, config: &RunConfig) {
        match self.ledger.validators() {
            Some(list) => self.agreed.weights = list.into_iter().map(|id| (id, 1)).collect(),
            None => self.weigh_work(config),
        }
        let (voters, round) = (self.voters(), self.agreed.round.next());
        let views = REMEMBERED_VIEWS.min(u32::try_from(self.agreed.weights.len()).unwrap_or(REMEMBERED_VIEWS));
        let order = (0..views).map(|view| voters.proposer(round, view)).collect();
        let before = std::mem::replace(&mut self.agreed.proposers[1], order);
        self.agreed.proposers[0] = before;
    }

    /// Returns the weights that these members have by their work in `round`.
    pub(super) fn weights_of(&self, config: &RunConfig, members: &[Member], round: Round) -> Weights {
        weigh(config, members, round, self.agreed.has_probation)
    }

    /// Sets the weights that follow from recent work (R5).
    fn weigh_work(&mut self, config: &RunConfig) {
        let agreed = &self.agreed;
        // Work does not age in an idle run.
        let last = self.idle_after(config).unwrap_or(agreed.round);
        let fresh = self.weights_of(config, &agreed.members, last.next());
        self.agreed.has_probation = fresh.has_probation;
        // After a pause, all votes would otherwise go to those who are first to deliver.
        let settling = config.membership.weight_delay + config.membership.weight_window;
        let is_recent = |resumed: &Round| last.0 < resumed.0.saturating_add(settling) && !self.is_idle(config);
        let just_resumed = self.charter().resumed_in().filter(is_recent);
        if let Some(resumed) = just_resumed {
            // A member that restarts meanwhile gets its weight back, unless a penalty has taken it.
            let mut frozen = self.ledger.frozen_weights().unwrap_or_default();
            frozen.retain(|(id, _)| self.member(id).is_none_or(|one| one.weightless_until <= resumed));
            self.ledger.set_frozen_weights(&frozen);
            self.agreed.weights = frozen;
        }
        if let Some(frozen) = self.stalled_weights(|member| member.status == MemberStatus::Active) {
            self.agreed.weights = frozen;
        } else if fresh.voters.is_empty() || just_resumed.is_some() {
            // There is too little recent work: the last weights stay (R5), except those of members that left.
            let mut active: Vec<PeerId> = self.active().collect();
            self.agreed.weights.retain(|(id, _)| active.contains(id));
            if self.agreed.weights.is_empty() {
                // Keys cost nothing, so only the members with the best evidence of work get a vote.
                let evidence = |id: &PeerId| (!self.is_on_probation(id), self.trusted_tokens(id) > 0);
                let best = active.iter().map(evidence).max();
                active.retain(|id| Some(evidence(id)) == best);
                self.agreed.weights = active.into_iter().take(MAX_VOTERS).map(|id| (id, 1)).collect();
            }
        } else {
            self.agreed.weights = fresh.voters;
        }
    }

    /// Returns the state from which the `survivors`, the members that continue after the quorum was lost, start the new
    /// branch `branch` (R20). All other members become inactive and lose their votes.
    pub fn regrouped(&self, config: &RunConfig, branch: Branch, survivors: &[PeerId]) -> Self {
        let mut next = self.certified().clone();
        next.fork = Some(Arc::new(next.clone()));
        next.released = None;
        for member in next
            .agreed
            .members
            .iter_mut()
            .filter(|member| member.status != MemberStatus::Banned)
        {
            if survivors.contains(&member.id) {
                if member.has_left() {
                    member.missed_rounds = 0;
                }
                member.status = MemberStatus::Active;
            } else {
                member.status = MemberStatus::Inactive;
                member.genesis_tokens = 0;
            }
        }
        next.agreed.branch = branch;
        let voters = self.certified().voters();
        let weight: u64 = survivors.iter().map(|id| voters.weight_of(id)).sum();
        if weight.saturating_mul(2) <= voters.total() {
            let round = next.agreed.round.next();
            let contested = next.agreed.contested.get_or_insert_with(|| Contested {
                from: round,
                since: round,
                weights: self.certified().agreed.weights.clone(),
            });
            contested.since = round;
        }
        // Disputes and speed tests end with the old branch, since their signed messages are valid only there. Its rounds
        // still take the matches that auditors have found, but no new dispute.
        for open in &mut next.agreed.auditable_rounds {
            open.settled = open.work.iter().map(|claim| claim.member).collect();
        }
        next.agreed.disputes.clear();
        next.agreed.speed_tests.clear();
        next.update_voters(config);
        next
    }
}
