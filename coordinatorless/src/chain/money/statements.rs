//! Statements: signed summaries of the ledger, by which contracts (programs on Ethereum and similar blockchains) pay
//! the members (R30, R45). The last one ends the run (R31).
//!
//! A contract cannot read Murmur's records. So every hour or two, the voters sign a [`Statement`] with a second key
//! that contracts can check. It names the final points of all members, and the voters that will sign the next
//! statement. A contract that knows the voters of one statement can thus follow all later ones. A statement names
//! neither a contract nor a blockchain, so the same signatures serve every sponsor (a person who pays the members).
//!
//! - **One statement at a time** waits for signatures. It describes the ledger after one record, and voters sign it
//!   only once that record is `finality_rounds` old. Otherwise, if the run splits into two branches, liars could have
//!   both paid. The [last statement](crate::chain::ending) need not wait if all voters are present.
//! - **Signatures travel in commits**, so every copy of the records contains them, even after the run has ended.
//! - **Signers that leave hand over first**, in a statement that is signed at once ([`crate::chain::handover`]).
//! - **A statement is accepted** if voters with more than 2/3 of the weight have signed it. After a week without an
//!   accepted statement,  more than half is enough.
//! - **After four weeks without an accepted statement** the present voters sign, instead of those that the last
//!   accepted statement named. No contract can follow that, and sponsors get their money back.
//! - **A minority that went on alone** makes no new statements, since its points are contested (R21).

pub mod ending;
pub mod handover;
mod signing;

use rkyv::{Archive, Deserialize, Serialize};

use super::ledger::Ledger;
pub use super::statement::*;
use crate::types::*;

/// A statement that waits for signatures.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct OpenStatement {
    pub statement: Statement,
    /// The voters that the statement names: they sign the next one.
    pub next_voters: Vec<Signer>,
    /// For each of [`Statements::voters`], whether it has signed.
    pub signed: Vec<bool>,
    /// Whether it replaces signers that leave ([`handover`]).
    pub is_hand_over: bool,
}

/// The owner of the signers, the open statement and the run's end.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Statements {
    voters: Vec<Signer>,
    accepted: Round,
    open: Option<OpenStatement>,
    /// The round in which all points vest, if the last audits were over early (R31).
    settled_early: Option<Round>,
}

impl Statements {
    pub(in crate::chain) fn genesis(voters: Vec<Signer>) -> Self {
        Self {
            voters,
            ..Self::default()
        }
    }

    /// The voters that sign the open statement. The last accepted statement has named them, except at the run's
    /// beginning and after four weeks without one.
    pub fn voters(&self) -> &[Signer] {
        &self.voters
    }

    /// The round in which the last statement was accepted; 0 before the first.
    pub fn accepted(&self) -> Round {
        self.accepted
    }

    pub fn open(&self) -> Option<&OpenStatement> {
        self.open.as_ref()
    }

    /// Whether the open statement is a hand-over.
    pub fn is_handing_over(&self) -> bool {
        self.open().is_some_and(|open| open.is_hand_over)
    }

    /// The signers of the open statement, and those of the next one.
    fn lists(&self) -> impl Iterator<Item = &[Signer]> {
        let next = self.open.as_ref().map(|open| &open.next_voters[..]);
        std::iter::once(&self.voters[..]).chain(next)
    }

    /// Whether a member signs the open statement or the next one.
    pub(crate) fn is_signer(&self, member: &PeerId) -> bool {
        self.lists().flatten().any(|signer| signer.member == *member)
    }

    /// Whether a record contains this member's signature of the open statement.
    pub(crate) fn has_signed(&self, member: &PeerId) -> bool {
        let signed = self.open.iter().flat_map(|open| &open.signed);
        let mut voters = self.voters.iter().zip(signed);
        voters.any(|(voter, signed)| voter.member == *member && *signed)
    }

    /// Whether the open statement is accepted if the members for which `signs` holds sign it too.
    pub(crate) fn would_accept(&self, signs: impl Fn(&PeerId) -> bool) -> bool {
        has_quorum(&self.voters, |id| signs(id) || self.has_signed(id))
    }

    /// Accepts the open statement if enough voters have signed it. `is_late` says whether more than half of the weight
    /// is enough.
    fn accept(&mut self, now: Round, is_late: bool) {
        let Some(open) = &self.open else { return };
        let total: u128 = self.voters.iter().map(|voter| u128::from(voter.weight)).sum();
        let signed = self.voters.iter().zip(&open.signed).filter(|(_, signed)| **signed);
        let signed: u128 = signed.map(|(voter, _)| u128::from(voter.weight)).sum();
        let is_enough = signed * 3 > total * 2 || is_late && signed * 2 > total;
        if is_enough && let Some(open) = self.open.take() {
            (self.voters, self.accepted) = (open.next_voters, now);
        }
    }

    /// Opens a statement about the ledger after `round`, in place of any other.
    fn open_statement(&mut self, round: Round, ledger: &Ledger, next_voters: Vec<Signer>, is_hand_over: bool) {
        self.open = Some(OpenStatement {
            statement: Statement::of(round, ledger, &next_voters),
            next_voters,
            signed: vec![false; self.voters.len()],
            is_hand_over,
        });
    }

    #[cfg(test)]
    pub(crate) fn parts_mut(&mut self) -> (&mut Vec<Signer>, &mut Option<OpenStatement>) {
        (&mut self.voters, &mut self.open)
    }
}
