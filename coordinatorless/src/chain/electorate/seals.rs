//! The electorate's part in statements (R30, R46).
//!
//! Statements name the electors as their next signers, except a few that have long been away. The signers may still be out of date, so a statement ends the run, or does with
//! fewer signatures, only once it is *sealed*: more than 2/3 of the electorate have signed it, or have attended a round in which they
//! could.
//!
//! A member can work on two branches, one after the other. Its [`Locks`] keep it from backing two statements with one number, or
//! two ends. A lone cheat could use that to stop all payouts: it shows each signer another history, and so locks each one to another
//! statement. So a signer gives up a statement that it has not seen accepted, once a quorum has made another history final.
//!
//! The lock on an end cannot be released like that. One visit seals, so the cheat may hold a sealed end that no honest peer has seen.
//! A peer gives it up only after it has run for one allowed absence, in which any honest peer with that end could show it, and after a reclaim.
//! Its own user must order that too: those that have seen an end leave, and after their lapse a cheat may have a majority of the rest.

use rkyv::{Archive, Deserialize, Serialize};

use super::{MEMORY_SECS, Worker};
use crate::chain::membership::members::Member;
use crate::chain::money::ending::Phase;
use crate::chain::money::statements::Signer;
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::evm::Word;
use crate::types::*;
use crate::wire::Canonical;

/// The number of its last signed statements that a peer remembers. It signs no older one.
const REMEMBERED_STATEMENTS: usize = 8;
/// A statement leaves out at most one in this many parts of the electorate. Cheats with a third then stay far from half of the signers.
const LEFT_OUT_PARTS: u64 = 10;

/// The statements that one peer has backed, on any branch. They must be on its disk before it sends a signature or a commit.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Locks {
    /// The number and the digest of each statement, oldest first.
    statements: Vec<(u64, Word)>,
    /// The number of statements that this peer has seen accepted or given up, on any branch.
    closed_statements: u64,
    end: Option<EndLock>,
}

/// A peer's consent to end the run.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
struct EndLock {
    /// The hash of the last points.
    points: Hash,
    /// The number of the run's reclaims when the peer last backed these points.
    reclaims: u32,
    conflict: Option<Conflict>,
}

/// The peer's chain has other last points than it has backed.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Conflict {
    /// The time for which the peer has run since. Unlike the time of day, that cannot jump.
    online_time: Micros,
    /// Whether the peer's user has ordered a reclaim since.
    is_reclaim_ordered: bool,
}

impl Locks {
    /// Notes that this peer's user has ordered a reclaim. That counts only after the user has been warned of a conflict.
    pub fn note_reclaim_order(&mut self) {
        if let Some(conflict) = self.end.as_mut().and_then(|lock| lock.conflict.as_mut()) {
            conflict.is_reclaim_ordered = true;
        }
    }

    /// Gives up an end that has been in conflict with the chain for the allowed `absence`, if the user has ordered that, and the run has
    /// been reclaimed. The peer has run with the conflict for the time `elapsed` since the last call.
    pub fn reconsider_end(&mut self, chain: &ChainState, config: &RunConfig, elapsed: Micros, absence: Micros) {
        let Some((lock, points)) = self.end.as_mut().zip(chain.end_to_seal(config)) else {
            return;
        };
        if lock.points == points {
            lock.reclaims = lock.reclaims.max(chain.reclaims());
            lock.conflict = None;
            return;
        }
        let conflict = lock.conflict.get_or_insert_default();
        conflict.online_time = conflict.online_time.saturating_add(elapsed);
        if conflict.is_reclaim_ordered && conflict.online_time >= absence && chain.reclaims() > lock.reclaims {
            self.end = None;
            // Commits without signatures would replace the signers, which no contract can follow.
            self.statements.retain(|(number, _)| *number < self.closed_statements);
        }
    }

    /// Commits the peer `me` to the open statement, if that can be signed and contradicts no earlier one.
    pub fn follow(&mut self, chain: &ChainState, config: &RunConfig, me: &PeerId) {
        let closed_here = chain.ledger.shared_electorate().closed_statements;
        self.closed_statements = self.closed_statements.max(closed_here);
        let Some((number, digest)) = chain.statement_to_seal() else {
            return;
        };
        if chain.is_active(me) || chain.agreed.statements.is_signer(me) {
            let lock = chain.end_to_seal(config).map(|points| EndLock {
                points,
                reclaims: chain.reclaims(),
                conflict: None,
            });
            self.end = self.end.or(lock);
        }
        let is_asked = chain.agreed.statements.voters.iter().any(|signer| signer.member == *me);
        if is_asked && number == self.closed_statements && chain.is_statement_ratified(config) {
            self.statements.pop_if(|(locked, _)| *locked == number);
        }
        if is_asked && self.statements.last().is_none_or(|(last, _)| *last < number) {
            if self.statements.len() >= REMEMBERED_STATEMENTS {
                self.statements.remove(0);
            }
            self.statements.push((number, digest));
        }
    }

    /// Whether this peer may sign the open statement.
    pub fn allow_signature(&self, chain: &ChainState, config: &RunConfig) -> bool {
        let open = chain.statement_to_seal();
        open.is_none_or(|open| self.statements.contains(&open)) && self.allow_commit(chain, config)
    }

    /// Whether this peer has backed other last points than those of the chain's open statement.
    pub fn backs_other_end(&self, chain: &ChainState, config: &RunConfig) -> bool {
        self.end.is_some() && !self.allow_commit(chain, config)
    }

    /// Whether this peer runs in order to give up those points, as its user has ordered.
    pub fn awaits_release(&self, chain: &ChainState, config: &RunConfig) -> bool {
        let conflict = self.end.and_then(|lock| lock.conflict);
        conflict.is_some_and(|one| one.is_reclaim_ordered) && self.backs_other_end(chain, config)
    }

    /// Whether this peer may attend the next round.
    pub fn allow_commit(&self, chain: &ChainState, config: &RunConfig) -> bool {
        let backed = self.end.map(|lock| lock.points);
        chain.end_to_seal(config).is_none_or(|points| backed == Some(points))
    }
}

impl ChainState {
    /// The electors as contracts know them. Those that have been away for a day are left out, up to a tenth of the weight: in a crowd,
    /// most of them never return, and the next statement would miss its two thirds.
    pub(in crate::chain) fn electors_as_signers(&self, config: &RunConfig) -> Vec<Signer> {
        let electorate = self.ledger.shared_electorate();
        let day = (MEMORY_SECS / config.rewards.nominal_round_secs).max(self.weight_window(config));
        let mut electors: Vec<&Worker> = electorate.electors().collect();
        electors.sort_by_key(|one| one.attended);
        let mut spare = electorate.total() / LEFT_OUT_PARTS;
        let mut signers = Vec::new();
        for elector in electors {
            if elector.attended.0 + day < self.agreed.round.0 && elector.weight <= spare {
                spare -= elector.weight;
            } else {
                signers.push(Signer {
                    member: elector.id,
                    address: elector.signer,
                    weight: elector.weight,
                });
            }
        }
        signers.sort_by_key(|signer| signer.member);
        signers
    }

    /// The rounds for which contracts will still refuse a statement that the run has accepted.
    pub(in crate::chain) fn contract_backlog(&self) -> u64 {
        let payable_from = self.ledger.shared_electorate().payable_from;
        payable_from.0.saturating_sub(self.agreed.round.0)
    }

    /// Notes a statement with at most two thirds of the signatures. Contracts take it `patience` rounds after the one before it,
    /// which the run has accepted in round `previous`.
    pub(in crate::chain) fn note_weak_statement(&mut self, previous: Round, patience: u64) {
        if let Some(mut electorate) = self.ledger.electorate() {
            electorate.payable_from = Round(electorate.payable_from.max(previous).0.saturating_add(patience));
            self.ledger.set_electorate(&electorate);
        }
    }

    /// The number and the digest of the open statement, once it can be signed in a run with an electorate.
    fn statement_to_seal(&self) -> Option<(u64, Word)> {
        let electorate = self.ledger.shared_electorate();
        let open = electorate.signable_from.and(self.agreed.statements.open.as_ref())?;
        Some((electorate.closed_statements, open.statement.digest(&self.agreed.run)))
    }

    /// Whether a quorum has attended so long after the open statement that it has ratified the history of that statement (R48).
    fn is_statement_ratified(&self, config: &RunConfig) -> bool {
        let open = self.agreed.statements.open.as_ref();
        let age = open.map_or(0, |open| self.attended_round().0.saturating_sub(open.statement.round.0));
        age > config.membership.finality_rounds
    }

    /// The hash of each member's points, if that statement is the last one. Its own root also covers addresses, which may change.
    fn end_to_seal(&self, config: &RunConfig) -> Option<Hash> {
        self.ledger.shared_electorate().signable_from?;
        self.last_statement(config)?;
        let paid = self.ledger.members().filter(|account| account.vested > 0);
        let points: Vec<(PeerId, u128)> = paid.map(|account| (account.id, account.vested)).collect();
        Some(Hash::of(&points.to_canonical()))
    }

    /// Whether the open statement is sealed if the members for which `attends` holds attend too.
    pub(in crate::chain) fn is_sealed_with(&self, attends: impl Fn(&PeerId) -> bool) -> bool {
        let electorate = self.ledger.shared_electorate();
        let is_sealed = |from| electorate.is_quorum(|one| self.has_sealed(one, from) || attends(&one.id));
        electorate.signable_from.is_some_and(is_sealed)
    }

    fn has_sealed(&self, elector: &Worker, signable_from: Round) -> bool {
        elector.attended >= signable_from || self.agreed.statements.has_signed(&elector.id)
    }

    /// Returns the electors for which points wait. While the others are a quorum, these are only the authors of unaudited work.
    #[doc(hidden)]
    pub fn awaited_electors(&self, config: &RunConfig) -> Vec<PeerId> {
        let electorate = self.ledger.shared_electorate();
        let is_awaited = |one: &Worker| match self.last_statement(config).and(electorate.signable_from) {
            Some(from) => !self.has_sealed(one, from),
            None => !self.is_active(&one.id),
        };
        if self.has_ended(config) || electorate.is_quorum(|one| !is_awaited(one)) {
            return self.awaited_authors();
        }
        let awaited = electorate.electors().filter(|one| is_awaited(one));
        awaited.map(|one| one.id).collect()
    }

    /// Whether the run has waited in vain for the electors that must seal its end. It ends when they return, or have lapsed.
    #[doc(hidden)]
    pub fn is_overdue(&self, config: &RunConfig) -> bool {
        self.has_electorate()
            && (self.has_waited(config) || self.lacks_late_auditors(config) || self.awaits_only_leavers(config))
            && !self.has_ended(config)
    }

    /// Whether the end waits only for electors that have signed off, or have long been gone. Nobody expects them within the hour.
    fn awaits_only_leavers(&self, config: &RunConfig) -> bool {
        if self.phase(config) != Phase::Waiting || self.agreed.contested.is_some() || self.has_feasible_late_audit() {
            return false;
        }
        let awaited = self.awaited_electors(config);
        !awaited.is_empty() && awaited.iter().all(|id| self.member(id).is_none_or(Member::has_left))
    }

    /// Whether a regroup has begun this branch so lately that the branch may still lose. Signers must not lock themselves to it.
    pub(in crate::chain) fn is_young_branch(&self, config: &RunConfig) -> bool {
        let regrouped_in = self.ledger.shared_electorate().regrouped_in;
        regrouped_in.is_some_and(|round| self.agreed.round.0 - round.0 < config.membership.finality_rounds)
    }

    /// Follows the statements of this state, whose record has followed the state `before`.
    pub(in crate::chain) fn update_seal(&mut self, config: &RunConfig, before: &Self) {
        let Some(mut electorate) = self.ledger.electorate() else {
            return;
        };
        let open_round = |state: &Self| state.agreed.statements.open.as_ref().map(|open| open.statement.round);
        if self.agreed.statements.accepted != before.agreed.statements.accepted {
            electorate.closed_statements += 1;
        }
        if open_round(self) != open_round(before) {
            electorate.signable_from = None;
        }
        if self.signable_statement(config).is_some() {
            electorate.signable_from.get_or_insert(self.agreed.round.next());
        }
        self.ledger.set_electorate(&electorate);
    }
}
