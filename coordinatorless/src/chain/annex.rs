//! Annexes: the place for everything that messages, records and states have gained since their layouts were frozen.
//!
//! An annex is a value's canonical bytes in hexadecimal digits. Two text fields hold them:
//! - **In a message or a record**, the `payout_address` of a [`Join`] whose view names the annex's [`Kind`]. A request
//!   to join has view 0. A peer passes over messages of a kind that it does not know.
//! - **In the agreed state**, the `address` of an account that is reserved for one [`Part`]. Nobody has the key of such
//!   an account, and it has no points. The next record's `ledger_root` covers it.
//!
//! So a run that uses no annex has the bytes and the hashes of protocol 15, and no store needs a migration.

use super::ledger::{Account, Ledger};
use crate::config::RunConfig;
use crate::types::*;
use crate::wire::Canonical;

/// The content of an annex in a message or a record. Its number is the view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// A message with a proposed [`Amendment`](super::amendments::Amendment).
    Amendment = 1,
    /// A message with a [`Ballot`](super::amendments::Ballot).
    Ballot = 2,
    /// An entry of a record: an amendment with the ballots that pass it.
    Enactment = 3,
    /// A request to join a private run.
    Guest = 4,
    /// A message with the name that a member has given itself.
    Name = 5,
    /// A message that asks a voter for a proposal.
    Request = 6,
    /// A message with the [`Sum`](super::slices::Sum) of a slice.
    Sum = 7,
    /// An entry of a record: the sums that it counts.
    Sums = 8,
    /// A message with a voter's report on a sum.
    Report = 9,
    /// An entry of a record: such reports.
    Reports = 10,
}

/// A part of the agreed state that has a reserved account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// The amendments that have passed.
    Charter = 1,
    /// The seats that guests of a private run have taken.
    Guests = 2,
    /// The weights with which the last pause has ended.
    Weights = 3,
    /// The summers of the rounds that can still be audited.
    Summers = 4,
    /// The open disputes over sums.
    SumDisputes = 5,
}

/// The first 31 bytes of a reserved account's id.
const RESERVED: &[u8; 31] = b"murmur/v1/reserved-account/part";

impl Part {
    /// The id of this part's account.
    pub fn id(self) -> PeerId {
        let mut id = [self as u8; 32];
        id[..31].copy_from_slice(RESERVED);
        PeerId(id)
    }
}

/// Puts a value into an annex for this run.
pub fn wrap(run: RunId, kind: Kind, value: &impl Canonical) -> Join {
    Join {
        slot: Slot {
            run,
            view: kind as View,
            ..Slot::default()
        },
        vrf_key: [0; 32],
        signer: Default::default(),
        payout_address: encode(value),
    }
}

/// Whether this is an annex of any kind, and no plain request to join.
pub fn is_annex(join: &Join) -> bool {
    join.slot.view != 0
}

/// Returns the kind of an annex; `None` for a plain request to join, and for a kind of a later release.
pub fn kind(join: &Join) -> Option<Kind> {
    let all = [
        Kind::Amendment,
        Kind::Ballot,
        Kind::Enactment,
        Kind::Guest,
        Kind::Name,
        Kind::Request,
        Kind::Sum,
        Kind::Sums,
        Kind::Report,
        Kind::Reports,
    ];
    all.into_iter().find(|kind| *kind as View == join.slot.view)
}

/// Returns the value in an annex of this kind, if [`wrap`] gives exactly this annex for it. The caller checks the run.
pub fn open<T: Canonical>(join: &Join, kind: Kind) -> Option<T> {
    let text = (join.slot.view == kind as View).then_some(&join.payout_address)?;
    decode(text).filter(|value| wrap(join.slot.run, kind, value) == *join)
}

/// Returns the entry of a record that holds a list, under the id of `part`; `None` for an empty list.
pub(super) fn to_entry<T>(run: RunId, (kind, part): (Kind, Part), list: &Vec<T>) -> Option<Change>
where
    Vec<T>: Canonical,
{
    (!list.is_empty()).then(|| Change::Join(wrap(run, kind, list), part.id(), Signature([0; 64])))
}

/// Whether a change claims to be an entry of this kind.
pub(super) fn is_entry(change: &Change, of: Kind) -> bool {
    matches!(change, Change::Join(join, ..) if kind(join) == Some(of))
}

/// Returns the list in a record's first entry of this kind. It is empty if there is none, or if it cannot be read.
pub(super) fn in_entry<T>(record: &Record, kind: Kind) -> Vec<T>
where
    Vec<T>: Canonical,
{
    match record.changes.iter().find(|change| is_entry(change, kind)) {
        Some(Change::Join(join, ..)) => decode(&join.payout_address).unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// Whether a record's entries of this kind are exactly `expected`.
pub(super) fn has_entry(record: &Record, kind: Kind, expected: Option<Change>) -> bool {
    record.changes.iter().filter(|one| is_entry(one, kind)).eq(&expected)
}

/// Whether a change is an entry about sums, and no change of membership.
pub(super) fn is_about_sums(config: &RunConfig, change: &Change) -> bool {
    config.has_amendments() && (is_entry(change, Kind::Sums) || is_entry(change, Kind::Reports))
}

pub(super) fn encode(value: &impl Canonical) -> String {
    hex::encode(value.to_canonical())
}

pub(super) fn decode<T: Canonical>(text: &str) -> Option<T> {
    T::from_canonical(&hex::decode(text).ok()?).ok()
}

impl Account {
    /// Whether this account holds a [`Part`] of the state, and belongs to no peer.
    pub fn is_reserved(&self) -> bool {
        self.id.0.starts_with(RESERVED)
    }
}

impl Ledger {
    /// The accounts of peers, sorted by id.
    pub fn members(&self) -> impl Iterator<Item = &Account> {
        self.accounts.iter().filter(|account| !account.is_reserved())
    }

    /// Returns a part of the agreed state, if the run has it.
    pub fn annex<T: Canonical>(&self, part: Part) -> Option<T> {
        decode(&self.get(&part.id())?.address)
    }

    pub(super) fn set_annex(&mut self, part: Part, value: &impl Canonical) {
        self.open(part.id()).address = encode(value);
    }
}
