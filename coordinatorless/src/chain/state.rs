//! The agreed state after a record, and the questions about it that most callers ask.

use std::borrow::Cow;
use std::sync::Arc;

use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use super::authority::Authority;
use super::checks::audits::Audits;
use super::checks::speed_tests::SpeedTests;
use super::deciders::Deciders;
use super::friends::Friends;
use super::history::released::Released;
use super::membership::assignment::{Assignment, TrainingTask};
use super::membership::batches::Batches;
use super::membership::guests::{GuestList, Guests};
use super::membership::members::{Member, Members};
use super::membership::votes::Votes;
use super::money::ledger::Ledger;
use super::money::statements::Statements;
use super::money::statements::ending::Phase;
use super::open::Strangers;
use super::position::Position;
use super::quotas;
use super::steering::amendments::Amendment;
use super::steering::charter::Charter;
use super::steering::enactment;
use super::sums::Sums;
use super::sums::seats::Seats;
use super::validators::Validators;
use super::view::RunView;
use crate::config::{RunConfig, TypedSettings};
use crate::types::*;
use crate::voters::Voters;
use crate::wire::Canonical;

/// The agreed state after a record. [The module](crate::chain) lists its owners.
///
/// Its canonical bytes leave out the ledger, which has a root of its own. The frozen crate writes the same layout for a stored run
/// (`released/src/chain/export.rs`).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ChainState {
    pub agreed: Position,
    pub charter: Arc<Charter>,
    pub batches: Batches,
    pub members: Members,
    pub guests: Guests,
    pub strangers: Strangers,
    pub votes: Votes,
    pub authority: Authority,
    pub audits: Audits,
    pub sums: Sums,
    pub speed_tests: SpeedTests,
    pub statements: Statements,
    #[rkyv(with = Skip)]
    pub ledger: Ledger,
    /// The state after the last certified record, if this state begins a branch (a separate continuation of the run
    /// after a split) that has no record of its own yet; otherwise `None`. The store does not contain this field: a
    /// restarted peer computes it again from the regroup statements in its log.
    #[rkyv(with = Skip)]
    pub fork: Option<Arc<ChainState>>,
    /// The stored form of this state, if no record of this protocol has migrated the run yet (R42).
    #[rkyv(with = Skip)]
    pub released: Option<Arc<Released>>,
}

/// The owners that a [`RunView`] leaves out, so that they can change while they read it.
pub(super) struct Owners<'a> {
    pub strangers: &'a mut Strangers,
    pub authority: &'a mut Authority,
    pub audits: &'a mut Audits,
    pub sums: &'a mut Sums,
    pub speed_tests: &'a mut SpeedTests,
    pub statements: &'a mut Statements,
}

/// Borrows only the fields of a state that its view has.
macro_rules! view {
    ($state:expr, $config:expr) => {
        RunView {
            config: $config,
            agreed: &$state.agreed,
            charter: &$state.charter,
            batches: &$state.batches,
            members: &$state.members,
            votes: &$state.votes,
            ledger: &$state.ledger,
            has_validators: $state.authority.validators().is_some(),
        }
    };
}

/// `config` is always the settings of `run.toml`, without amendments.
impl ChainState {
    pub fn view<'a>(&'a self, config: &'a RunConfig) -> RunView<'a> {
        view!(self, config)
    }

    pub(super) fn split<'a>(&'a mut self, config: &'a RunConfig) -> (RunView<'a>, Owners<'a>) {
        let run = view!(self, config);
        let owners = Owners {
            strangers: &mut self.strangers,
            authority: &mut self.authority,
            audits: &mut self.audits,
            sums: &mut self.sums,
            speed_tests: &mut self.speed_tests,
            statements: &mut self.statements,
        };
        (run, owners)
    }

    pub fn deciders<'a>(&'a self, config: &'a RunConfig) -> Deciders<'a> {
        Deciders {
            run: self.view(config),
            authority: &self.authority,
        }
    }

    /// The hash of the state without its ledger, which the next record contains as its `state_root`.
    pub fn state_root(&self) -> Hash {
        Hash::of(&self.to_canonical())
    }

    /// The state after the last certified record. If members lose their quorum and continue on a new branch (regroup,
    /// R20), the branch begins from this state, even if an earlier regroup began a branch on which nothing was decided
    /// yet.
    pub fn certified(&self) -> &Self {
        self.fork.as_deref().unwrap_or(self)
    }

    /// Run, branch and the round to be decided next.
    pub fn next_slot(&self) -> Slot {
        self.agreed.next_slot()
    }

    pub fn member(&self, id: &PeerId) -> Option<&Member> {
        self.members.get(id)
    }

    /// Ids of active members, sorted.
    pub fn active(&self) -> impl Iterator<Item = PeerId> + '_ {
        self.members.active()
    }

    pub fn is_active(&self, id: &PeerId) -> bool {
        self.members.is_active(id)
    }

    /// The members that vote on the next record.
    pub fn voters(&self) -> Voters {
        self.votes
            .voters(self.agreed.seed, &self.members, self.has_validators())
    }

    /// Whether a member votes and is not on probation.
    pub fn is_established(&self, id: &PeerId) -> bool {
        self.votes.is_established(&self.members, id)
    }

    pub fn validators(&self) -> Option<&Validators> {
        self.authority.validators()
    }

    pub fn has_validators(&self) -> bool {
        self.validators().is_some()
    }

    pub fn is_validator(&self, id: &PeerId) -> bool {
        self.has_validators() && self.votes.is_voter(id)
    }

    /// Returns the settings of the next round.
    pub fn settings<'a>(&self, config: &'a RunConfig) -> Cow<'a, RunConfig> {
        match self.charter.passed().is_empty() {
            true => Cow::Borrowed(config),
            false => Cow::Owned(self.charter.settings(config, self.agreed.round.next())),
        }
    }

    /// Returns the settings of the next round in their types.
    pub fn typed_settings(&self, config: &RunConfig) -> Arc<TypedSettings> {
        self.view(config).settings()
    }

    /// The tokens from which the model has learned: all that were counted, without those that rollbacks have discarded.
    pub fn model_tokens(&self) -> u64 {
        self.charter
            .model_tokens(self.batches.tokens(), self.agreed.round.next())
    }

    /// Whether an amendment has paused the run.
    pub fn is_paused(&self) -> bool {
        self.charter.is_paused(self.agreed.round.next())
    }

    /// Whether the next round has no training.
    pub fn is_idle(&self, config: &RunConfig) -> bool {
        self.view(config).is_idle()
    }

    /// Whether the model has all its tokens.
    pub fn is_trained(&self, config: &RunConfig) -> bool {
        self.view(config).is_trained()
    }

    /// Whether no record follows this state.
    pub fn has_ended(&self, config: &RunConfig) -> bool {
        self.statements.has_ended(self.view(config))
    }

    /// Whether the run has ended with an accepted last statement. No other branch replaces such an end.
    pub fn has_ended_for_good(&self, config: &RunConfig) -> bool {
        self.has_ended(config) && self.authority.contested().is_none()
    }

    pub fn phase(&self, config: &RunConfig) -> Phase {
        self.statements.phase(self.deciders(config), self.audits.are_open())
    }

    /// The guest list for the next round; `None` in a public run.
    pub fn guest_list(&self, config: &RunConfig) -> Option<GuestList> {
        self.guests.list(self.view(config))
    }

    /// The batches of every member in the next round (data assignment, R7).
    pub fn assignment(&self, config: &RunConfig) -> Assignment {
        quotas::assignment(self.view(config), &self.strangers, &self.authority)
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

    /// The summers of the next round.
    pub(crate) fn summers(&self, config: &RunConfig) -> Seats {
        self.sums.summers(self.view(config), &self.authority)
    }

    /// Checks that an amendment is open: the next record or a later one may contain it. Returns the settings that it
    /// would give.
    ///
    /// # Errors
    /// The reason why it cannot pass, in words for users.
    pub fn check_amendment(&self, config: &RunConfig, amendment: &Amendment) -> Result<RunConfig, String> {
        // The check of a record lacks this condition, so that stored records stay valid.
        if amendment.is_for_other_branch(self.agreed.branch) {
            return Err("it is a rollback for another branch of the run".to_owned());
        }
        enactment::check_open(self.deciders(config), &self.statements, amendment)
    }

    /// Sets weights and proposers for the next round.
    pub(super) fn update_voters(&mut self, config: &RunConfig) {
        let mut by_work = Vec::new();
        if !self.has_validators() {
            let fresh = Friends::weigh_work(self.view(config), self.members.all());
            self.members.set_probation(fresh.has_probation);
            by_work = fresh.voters;
        }
        let (run, owners) = self.split(config);
        let weights = match owners.authority {
            Authority::Friends(friends) => friends.next_weights(run, by_work),
            Authority::Validators(validators) => validators.weights(),
        };
        self.votes.set_weights(weights);
        let voters = self.voters();
        self.votes.note_proposers(&self.agreed, &voters);
    }

    /// Returns the state from which the `survivors`, the members that continue after the quorum was lost, start the new
    /// branch `branch` (R20). All other members become inactive and lose their votes.
    pub fn regrouped(&self, config: &RunConfig, branch: Branch, survivors: &[PeerId]) -> Self {
        let fork = self.certified();
        let mut next = Self {
            fork: Some(Arc::new(fork.clone())),
            released: None,
            ..fork.clone()
        };
        next.agreed.branch = branch;
        next.members.regroup(survivors);
        if let Authority::Friends(friends) = &mut next.authority {
            friends.regroup(fork.view(config), survivors);
        }
        // Disputes, audits of sums and speed tests end with the old branch, since their signed messages are valid only there.
        next.audits.regroup();
        next.sums = Sums::default();
        next.speed_tests.cancel();
        next.update_voters(config);
        next
    }
}
