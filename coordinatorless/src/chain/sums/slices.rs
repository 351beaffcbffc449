//! Sums by slice: in a large run, peers fetch and apply only the *sums* of the model's slices (R35), which a record names
//! (R36).
//!
//! A contribution then consists of one *piece* for each slice. Its commit lists a single shard, the *index*, which holds the
//! hashes of the pieces. Each slice has three *summers* (`seats`), who fetch this piece of every contribution.
//!
//! A record counts exactly the members that its sums list. So all that is in the model can be audited, and one honest sum
//! is enough for a member's pay. Voters hold the sums and know that they decode, but not that they are right: `sum_audits`
//! checks that afterwards. In an open run, a second summer checks a stranger's sum beforehand (`countersignatures`).
//!
//! **Limits.**
//! - A lying summer moves its slices by up to four times the usual step. Liars that have summed half of a record's
//!   slices lift that bound; that needs three lying proposers in a row, or a model with few slices.
//! - Chunks that move over four times as far as their neighbours learn more slowly.
//! - Lying summers can add two thirds to the traffic, with sums that nobody needs.
//! - An audit of a member needs its contribution from the member or its summers. If they are gone, it counts as not
//!   opened.

use std::borrow::Cow;

pub use super::seats::SUMMERS;
use super::seats::Seats;
use crate::chain::limits;
use crate::chain::membership::members::Members;
use crate::chain::view::RunView;
use crate::chain::violation::RuleViolation;
use crate::chain::violation::require;
pub use crate::types::sums::{SignedSum, Sum};
use crate::types::*;
use crate::wire::{Body, Canonical, Keys, Scheme, Signed};

impl Sum {
    pub(crate) fn body(&self) -> Body {
        Body::Sum(self.clone())
    }

    pub(crate) fn sign(self, keys: &Keys) -> SignedSum {
        SignedSum {
            summer: keys.id(),
            signature: keys.sign(&self.body()).signature,
            sum: self,
        }
    }

    /// Returns the name under which peers fetch this sum of `summer`. It covers the slice, because bytes that decode for one
    /// slice may not decode for another.
    pub(crate) fn blob(&self, summer: &PeerId) -> Hash {
        Hash::derive("murmur/v1/sum", &[&summer.0[..], &self.to_canonical()].concat())
    }
}

impl SignedSum {
    /// Describes this sum as a contribution of its summer, so that it is fetched, spread and stored like one. The view names the
    /// slice ([`Commit::summed_slice`]), and the tokens are the number of members.
    pub(crate) fn to_contribution(&self) -> Contribution {
        let (sum, none) = (&self.sum, Hash::default());
        let commit = Commit {
            slot: Slot {
                view: sum.slice.saturating_add(1),
                ..sum.slot
            },
            parent: none,
            model_root: sum.model_root,
            blob: sum.blob(&self.summer),
            shards: sum.shards.clone(),
            len: sum.len,
            tokens: sum.members.iter().count() as u64,
            loss_micros: 0,
            trace_root: none,
            accumulator_before: none,
            accumulator_after: none,
            statement_signature: None,
        };
        Contribution {
            member: self.summer,
            commit,
            signature: self.signature,
        }
    }

    pub fn slice(&self) -> usize {
        self.sum.slice as usize
    }

    pub(crate) fn to_message(&self) -> Signed {
        Signed {
            signer: self.summer,
            body: self.sum.body(),
            signature: self.signature,
        }
    }
}

impl Commit {
    /// The slice, if this commit of [`Record::update`] stands for a sum.
    pub fn summed_slice(&self) -> Option<usize> {
        (self.slot.view as usize).checked_sub(1)
    }
}

impl Record {
    /// The blobs by which this record moves the model: its sums, or else its contributions.
    pub fn update(&self) -> Cow<'_, [Contribution]> {
        match &self.sums()[..] {
            [] => Cow::Borrowed(&self.contributions),
            sums => sums.iter().map(SignedSum::to_contribution).collect(),
        }
    }
}

/// Returns the index of a contribution with these pieces.
pub fn to_index(pieces: &[impl AsRef<[u8]>]) -> Vec<u8> {
    pieces.iter().flat_map(|piece| Hash::of(piece.as_ref()).0).collect()
}

/// Returns the hashes of the pieces; `None` unless the index has one for each of `slices`.
pub fn in_index(index: &[u8], slices: usize) -> Option<Vec<Hash>> {
    let (hashes, []) = index.as_chunks() else { return None };
    (hashes.len() == slices).then(|| hashes.iter().copied().map(Hash).collect())
}

/// Whether so many sums are enough for a record. Peers bound each sum by the median of all slices.
pub(crate) fn are_enough(sums: usize, slices: usize) -> bool {
    2 * sums > slices
}

/// The tokens of a round's commits, by the index of their members. Those of members on probation count as none, because free
/// keys could otherwise make honest sums look narrow.
pub(crate) struct Tokens(Vec<u64>);

impl Tokens {
    pub fn of<'a>(members: &Members, commit_of: impl Fn(&PeerId) -> Option<&'a Contribution>) -> Self {
        let tokens = |id: PeerId| commit_of(&id).filter(|_| !members.is_on_probation(&id));
        let tokens = members.active().map(tokens);
        Self(tokens.map(|one| one.map_or(0, |one| one.commit.tokens)).collect())
    }

    /// Returns a test of whether a sum lists more than half of the tokens that `all` list together. A stricter rule would let a
    /// lying third spoil all honest sums, by showing its pieces to one accomplice only.
    pub fn is_wide_among<'a>(&self, all: impl Iterator<Item = &'a Sum>) -> impl Fn(&Sum) -> bool {
        let mut listed = vec![false; self.0.len()];
        for at in all.flat_map(|sum| sum.members.iter()) {
            listed.get_mut(at).into_iter().for_each(|listed| *listed = true);
        }
        let total = self.sum((0..listed.len()).filter(|at| listed[*at]));
        move |sum| total == 0 || 2 * self.sum(sum.members.iter()) > total
    }

    fn sum(&self, members: impl Iterator<Item = usize>) -> u128 {
        members
            .filter_map(|at| self.0.get(at))
            .map(|one| u128::from(*one))
            .sum()
    }
}

/// The members that a sum of the next round lists, sorted.
pub(crate) fn listed<'a>(members: &'a Members, sum: &'a Sum) -> impl Iterator<Item = PeerId> {
    let members = members.active().enumerate();
    members.filter(|(at, _)| sum.members.contains(*at)).map(|(_, id)| id)
}

/// Checks a sum for the next round, without its signature. Returns its summer's rank.
pub(crate) fn check_sum(run: RunView<'_>, seats: &Seats, signed: &SignedSum) -> Result<usize, &'static str> {
    let (sum, most) = (&signed.sum, run.slicing().ok_or("the round has no sums")?);
    if sum.slot != run.agreed.next_slot() {
        return Err("for another round or branch");
    }
    if !sum.members.is_valid_for(run.members.active().count()) || sum.members.iter().next().is_none() {
        return Err("it lists nobody, or strangers");
    }
    if sum.len > most.sum_bytes || !(1..=limits::max_shards(most.sum_bytes)).contains(&sum.shards.len()) {
        return Err("empty, or longer than the run allows");
    }
    let rank = seats.rank(signed.slice(), &signed.summer);
    rank.ok_or("not by a summer of its slice")
}

/// Checks a record's sums, and that they list exactly its contributions.
pub(in crate::chain) fn check_sums(
    run: RunView<'_>,
    seats: &Seats,
    record: &Record,
    sums: &[SignedSum],
    scheme: Scheme,
) -> Result<(), RuleViolation> {
    let slicing = run.slicing().filter(|_| record.recovered.is_none());
    let Some(slicing) = slicing.filter(|_| !record.contributions.is_empty()) else {
        return require(sums.is_empty(), "it has sums, but may have none");
    };
    let is_sorted = sums.windows(2).all(|pair| pair[0].slice() < pair[1].slice());
    require(is_sorted, "its sums are not sorted, or repeated")?;
    require(are_enough(sums.len(), slicing.count), "it has sums for too few slices")?;
    let tokens = Tokens::of(run.members, |id| record.commit_of(id));
    let is_wide = tokens.is_wide_among(sums.iter().map(|one| &one.sum));
    for signed in sums {
        let checked = match check_sum(run, seats, signed) {
            Ok(_) if signed.sum.model_root != record.model_root => Err("for another model"),
            Ok(_) if !is_wide(&signed.sum) => Err("it lists at most half of the counted tokens"),
            Ok(_) if signed.to_message().verify(scheme).is_err() => Err("invalid signature"),
            checked => checked,
        };
        checked.map_err(|why| RuleViolation::Refused {
            what: "sum",
            member: signed.summer,
            why,
        })?;
    }
    let is_listed = |at: usize| sums.iter().any(|one| one.sum.members.contains(at));
    let listed = run.members.active().enumerate().filter(|(at, _)| is_listed(*at));
    let is_exact = listed
        .map(|(_, id)| id)
        .eq(record.contributions.iter().map(|one| one.member));
    require(is_exact, "it counts other members than its sums list")
}
