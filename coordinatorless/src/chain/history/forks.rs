//! Chooses between two branches (separate continuations of the run after a split) when their peers meet (choice of
//! branch, R21). Finds the fork, the last record that both branches have, and decides which branch continues.
//!
//! Every peer prefers the branch with the greater [`Standing`], even if it worked on the other one before. So all peers
//! that meet end on one branch, and no peer is locked out of a run because it was alone for a while.
//!
//! - **A branch becomes final by the voting weight of its members.** It is final once record number `finality_rounds`
//!   after the fork, or any later one, counts contributions of members that held more than half of the weight at the
//!   fork. A branch without any regroup (the decision of some members to continue without a quorum) is final after
//!   `finality_rounds` records, because members with more than 2/3 of the weight decided each of them. Two branches can
//!   both be final only if some members worked on both.
//! - **Every other branch yields** to a final one. Members of the branch that yields keep their keys, and have the
//!   points and the membership that they had at the fork.
//! - **Between two branches that are not final**, one that began without a regroup wins. Otherwise the branch wins that
//!   members with more weight began, or with more recent work if none of them had weight; then the one with more
//!   records, counted up to `finality_rounds`; then the one with the smaller hash of its first record.

//!
//! # Attacks with old keys
//! An attacker may get the keys of former members. With them it can sign a false branch that begins at an old record,
//! when they were still members. If these members held at most half of the weight at the fork, no peer leaves a final
//! branch for the false one. If they held more than half, the false branch replaces a branch that is not final at this
//! fork, such as one of a minority that went on alone and that the others never joined again. The false branch does not
//! replace a branch on which a majority worked, or one without a regroup. Those are final, so their peers report the
//! false branch and stay. A peer that joins for the first time is protected by its ticket, which names a recent record.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::branches::{branch_base, branch_start};
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::types::*;
use crate::wire::{Scheme, Signed};

/// The rank of a branch when it meets another one at a fork. The branch with the greater standing continues. The fields
/// are compared in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Standing {
    /// Whether the branch is final: it has `finality_rounds` records and no regroup, or record number `finality_rounds`
    /// after the fork, or any later one, counts contributions of members that had more than half of the weight at the
    /// fork.
    pub is_final: bool,
    /// The share of the voting weight that the branch's members had at the fork, in thousandths;
    /// [`CERTIFIED`](crate::chain::branches::CERTIFIED) if it began without a regroup.
    pub weight: u64,
    /// If the branch's members had no weight at the fork, the tokens of their recent work. So a key that has never
    /// worked cannot replace the branch of a former member.
    pub tokens: u64,
    /// The number of records since the fork, at most `finality_rounds`. So of two long branches, neither is preferred
    /// for its length.
    pub length: u64,
    /// The hash of the branch's first record. The smaller hash wins.
    pub first: Reverse<Hash>,
}

impl Standing {
    /// Returns the standing of the branch that `records` form after `fork`. The records must be in order, oldest first.
    /// Their certificates are not checked here.
    ///
    /// # Errors
    /// The regroup that began the branch is not valid.
    pub fn of(
        fork: &ChainState,
        config: &RunConfig,
        records: impl IntoIterator<Item = impl Borrow<CertifiedRecord>>,
        scheme: Scheme,
    ) -> Result<Self, String> {
        // A branch without records yields to every other branch, so it has the lowest standing.
        let mut standing = Self {
            is_final: false,
            weight: 0,
            tokens: 0,
            length: 0,
            first: Reverse(Hash([255; 32])),
        };
        let (voters, enough) = (fork.voters(), config.membership.finality_rounds);
        let mut is_unbroken = true;
        for decided in records {
            let decided = decided.borrow();
            is_unbroken &= decided.regroup.is_empty();
            if standing.length == 0 {
                let (_, weight) = branch_start(fork, config, decided, scheme)?;
                (standing.weight, standing.first) = (weight, Reverse(decided.record.hash()));
                if weight == 0 {
                    let tokens = decided.regroup.iter().map(|(id, _, _)| fork.members.trusted_tokens(id));
                    standing.tokens = tokens.fold(0, u64::saturating_add);
                }
            }
            standing.length = (standing.length + 1).min(enough);
            let members = decided.record.contributions.iter().map(|one| &one.member);
            let at_work: u64 = members.map(|id| voters.weight_of(id)).sum();
            standing.is_final |=
                standing.length >= enough && (is_unbroken || at_work.saturating_mul(2) > voters.total());
            if standing.is_final {
                break; // later records change nothing
            }
        }
        Ok(standing)
    }
}

/// Whether a record is late enough to make its branch final, and counts signed contributions of members that held more
/// than half of the weight at `fork`. Two such records in a row prove that the branch is final, if the hashes of parents
/// lead from the records back to `fork`. The caller checks these hashes, and no other signatures.
pub fn has_majority(fork: &ChainState, config: &RunConfig, record: &Record, scheme: Scheme) -> bool {
    let earliest = fork.agreed.round.0.saturating_add(config.membership.finality_rounds);
    if record.slot.round.0 < earliest {
        return false;
    }
    let voters = fork.voters();
    let is_here = |one: &&Contribution| {
        let Commit { slot, parent, .. } = &one.commit;
        (slot.run, slot.round, *parent) == (record.slot.run, record.slot.round, record.parent)
            && voters.weight_of(&one.member) > 0
    };
    let here: BTreeMap<PeerId, &Contribution> = record
        .contributions
        .iter()
        .filter(is_here)
        .map(|one| (one.member, one))
        .collect();
    let weight: u64 = here.keys().map(|id| voters.weight_of(id)).sum();
    weight.saturating_mul(2) > voters.total() && here.values().all(|one| Signed::from(*one).verify(scheme).is_ok())
}

/// The place where another peer's chain of records leaves this peer's chain.
#[derive(Clone, Debug)]
pub struct Fork {
    /// The state after the last record that both peers have.
    pub state: Arc<ChainState>,
    /// The branch on which this peer was when the fork was found.
    pub branch: Branch,
    /// The standing of this peer's own records after the fork.
    pub own: Standing,
}

/// A peer's stored records and states, in which [`find_fork`] searches.
pub trait StoredChain {
    /// The current branch.
    fn branch(&self) -> Branch;
    fn record(&self, round: Round) -> Option<Arc<CertifiedRecord>>;
    /// The latest stored state that is not after `round`. `None` if there is none: then the search starts from the
    /// genesis.
    fn state_up_to(&self, round: Round) -> Option<ChainState>;
    /// The state before round 1.
    fn genesis(&self, config: &RunConfig) -> ChainState {
        ChainState::genesis(config)
    }
}

/// The result of [`find_fork`].
pub enum Parting {
    /// The two chains part at this fork. The records are those of the other peer after it.
    At(Fork, Vec<Arc<CertifiedRecord>>),
    /// This peer already has all records that the other peer sent. The last of them is the record of this round.
    After(Round),
    /// The chains part earlier: the first record that the other peer sent does not follow any record of this peer.
    Before,
}

/// Finds where another peer's records leave a stored chain. Computes the state at the fork from the last stored state
/// before it, which may take seconds.
///
/// # Errors
/// A stored record breaks a rule.
pub fn find_fork(
    chain: &impl StoredChain,
    config: &RunConfig,
    records: Vec<Arc<CertifiedRecord>>,
    scheme: Scheme,
) -> Result<Parting, String> {
    let last = records.last().map_or(Round(0), |decided| decided.record.slot.round);
    let is_known = |theirs: &Arc<CertifiedRecord>| {
        let own = chain.record(theirs.record.slot.round);
        own.is_some_and(|own| own.record == theirs.record)
    };
    let new: Vec<Arc<CertifiedRecord>> = records.into_iter().skip_while(is_known).collect();
    let Some(first) = new.first() else {
        return Ok(Parting::After(last));
    };
    let genesis = chain.genesis(config);
    let fork = first.record.slot.round.previous();
    let parent = match chain.record(fork) {
        Some(parent) => parent.record.hash(),
        None if fork == Round(0) => genesis.agreed.record,
        None => return Ok(Parting::Before),
    };
    if parent != first.record.parent {
        return Ok(Parting::Before);
    }
    let mut state = chain.state_up_to(fork).unwrap_or(genesis);
    while state.agreed.round < fork {
        let round = state.agreed.round.next();
        let decided = chain
            .record(round)
            .ok_or_else(|| format!("record {round} is missing"))?;
        let base = branch_base(&state, config, &decided, scheme)?;
        let next = base.apply(config, &decided.record, scheme);
        state = next.map_err(|violation| format!("record {round}: {violation}"))?.0;
    }
    let own = (fork.next().0..).map_while(|round| chain.record(Round(round)));
    let fork = Fork {
        own: Standing::of(&state, config, own, scheme)?,
        branch: chain.branch(),
        state: Arc::new(state),
    };
    Ok(Parting::At(fork, new))
}
