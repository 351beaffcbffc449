//! The invariants of final decisions (R44 to R46). They judge liars by their share of all members' hardware, present or not, so they
//! also hold while liars have all votes of a branch.

use std::collections::BTreeMap;

use super::{Checker, ONE_END};
use crate::evm::Word;
use crate::types::{PeerId, Round};

pub(super) const NOBODY_BANNED: &str = "liars ban no honest member, however many are absent";
pub(super) const NO_SMALL_RULER: &str = "members with less than a third of the work decide nothing final";
pub(super) const ONE_SEQUENCE: &str = "all accepted statements form one sequence";
pub(super) const STILL_CHECKING: &str = "a scenario with absences has too few liars to excuse anything final";

#[derive(Default)]
pub(super) struct Finality {
    /// Whether liars have less than a third of all hardware.
    has_few_liars: bool,
    /// Whether absent members must keep their say.
    protects_absent: bool,
    /// For each number, the digest of the first accepted statement, and the peer that had it.
    statements: BTreeMap<usize, (Word, usize)>,
}

impl Finality {
    /// Whether an invariant holds even after liars have had a third of the votes.
    pub fn covers(&self, invariant: &str) -> bool {
        let is_promised = self.protects_absent && [NO_SMALL_RULER, ONE_SEQUENCE, ONE_END].contains(&invariant);
        self.has_few_liars && (is_promised || invariant == NOBODY_BANNED)
    }
}

impl Checker {
    /// Begins the checks. `liars` is their share of all hardware.
    pub fn watch_finality(&mut self, liars: f64, protects_absent: bool) {
        self.finality.has_few_liars = 3.0 * liars < 1.0;
        self.finality.protects_absent = protects_absent;
    }

    /// Fails a scenario whose liars would switch these checks off.
    pub fn check_still_checking(&mut self) {
        self.count(STILL_CHECKING);
        if !self.finality.has_few_liars {
            self.add_violation(
                STILL_CHECKING,
                0,
                Vec::new(),
                "liars have a third of the hardware".to_owned(),
            );
        }
    }

    /// Reports that an honest member was banned.
    pub fn on_banned(&mut self, peer: usize, round: Round, member: PeerId) {
        if self.too_many_liars {
            self.require(NOBODY_BANNED, peer, round, Some(format!("{member} was banned")));
        } else {
            self.on_slashed(peer, round, member);
        }
    }

    /// Checks that the members which have done this `deed` have a `share` of at least a third of the work.
    pub fn check_decided_by(&mut self, peer: usize, round: Round, share: f64, deed: &str) {
        if self.finality.protects_absent && !self.has_validators {
            let broken = (3.0 * share < 1.0).then(|| format!("members with {:.0}% have {deed}", 100.0 * share));
            self.require(NO_SMALL_RULER, peer, round, broken);
        }
    }

    /// Checks a statement that a peer's chain has accepted after `number` others.
    pub fn check_sequence(&mut self, peer: usize, round: Round, number: usize, digest: Word) {
        if self.finality.protects_absent {
            let (known, first) = *self.finality.statements.entry(number).or_insert((digest, peer));
            let broken = (known != digest).then(|| format!("peer {first} has another statement number {number}"));
            self.require(ONE_SEQUENCE, peer, round, broken);
        }
    }
}
