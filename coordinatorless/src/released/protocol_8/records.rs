//! Reads the balances of a run of protocol 8, and checks the hashes and signatures of its records.
//!
//! The check shows that the stored records form one chain from the run's start, and that members signed them. It does
//! not apply the rules. So it knows neither the weight of the votes nor whether the points were granted correctly.

use std::collections::BTreeMap;

use super::Settings;
use super::layout::{self, CertifiedRecord, Change, Slot, SpeedStep, Vote, VoteKind};
use crate::chain::ledger::{Account, Grant, Ledger};
use crate::chain::verify::RECORDS_AT_ONCE;
use crate::notice::printable;
use crate::store::Store;
use crate::types::{Hash, PeerId, Round, Signature};
use crate::wire::{self, Canonical, Scheme, are_valid, postpone_signatures};

/// The first fault in the stored records or balances.
#[derive(Debug, thiserror::Error)]
#[error("record {round}: {what}: expected {expected}, found {found}")]
pub struct Fault {
    pub round: Round,
    pub what: String,
    pub expected: String,
    pub found: String,
}

impl Fault {
    fn new(round: Round, what: &str, expected: impl ToString, found: impl ToString) -> Self {
        Self {
            round,
            what: what.to_owned(),
            expected: expected.to_string(),
            found: found.to_string(),
        }
    }

    fn unreadable(round: Round, error: impl ToString) -> Self {
        Self::new(round, "the record cannot be read", "whole, canonical bytes", error)
    }
}

fn equal<T: PartialEq + ToString>(round: Round, what: &str, expected: T, found: T) -> Result<(), Fault> {
    match expected == found {
        true => Ok(()),
        false => Err(Fault::new(round, what, expected, found)),
    }
}

/// The stored balances after a round.
pub struct Balances {
    pub round: Round,
    /// The accounts in today's form. None has a `signer`.
    pub ledger: Ledger,
    /// The hash of the balances in the layout of protocol 8.
    pub ledger_root: Hash,
    state_root: Hash,
}

/// Returns the latest stored balances that are not after `round`. A store has those of its last round and of its
/// snapshots.
///
/// # Errors
/// The store fails, or the balances are damaged.
pub fn balances(store: &Store, round: Round) -> Result<Option<Balances>, Fault> {
    let stored = store.state_at_or_below(round);
    let stored = stored.map_err(|error| Fault::unreadable(Round(1), error))?;
    stored.map(|(round, bytes)| read_balances(round, &bytes)).transpose()
}

/// Returns the hash of the record of `round`, or `None` if that record is not the last one.
///
/// # Errors
/// The store fails, or the record is damaged.
pub fn last_record(store: &Store, round: Round) -> Result<Option<Hash>, Fault> {
    let read = |round| store.undecoded(round).map_err(|error| Fault::unreadable(round, error));
    let (Some((_, bytes)), None) = (read(round)?, read(round.next())?) else {
        return Ok(None);
    };
    let decided = CertifiedRecord::from_canonical(&bytes).map_err(|error| Fault::unreadable(round, error))?;
    Ok(Some(decided.certificate.record))
}

fn read_balances(round: Round, bytes: &[u8]) -> Result<Balances, Fault> {
    // A state consists of the length of its first part, this part, and the ledger.
    let parts = bytes.split_first_chunk().and_then(|(length, rest)| {
        let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
        rest.split_at_checked(length)
    });
    let (agreed, ledger) = parts.ok_or_else(|| Fault::unreadable(round, "a state that is cut short"))?;
    let stored = layout::Ledger::from_canonical(ledger).map_err(|error| Fault::unreadable(round, error))?;
    let balances = Balances {
        round,
        ledger: converted(stored),
        ledger_root: Hash::of(ledger),
        state_root: Hash::of(agreed),
    };
    let held = balances.ledger.accounts();
    let held = held.flat_map(|account| {
        [
            account.provisional_points(),
            account.vested,
            account.slashed,
            account.unpaid,
        ]
    });
    let held = held.fold(0, u128::saturating_add);
    equal(round, "the sum of the stored balances", balances.ledger.issued(), held)?;
    Ok(balances)
}

fn converted(stored: layout::Ledger) -> Ledger {
    let mut accounts = Vec::new();
    for old in stored.accounts {
        let account = accounts.push_mut(Account::new(old.id));
        // This protocol allowed control characters, which terminals obey.
        account.address = printable(&old.address);
        let grant = |grant: layout::Grant| Grant {
            round: grant.round,
            points: grant.points,
        };
        account.provisional = old.provisional.into_iter().map(grant).collect();
        (account.tokens, account.rounds, account.rewarded_rounds) = (old.tokens, old.rounds, old.rewarded_rounds);
        (account.audits, account.proven_until, account.proofs) = (old.audits, old.proven_until, old.proofs);
        (account.vested, account.contested) = (old.vested, old.contested);
        (account.slashed, account.unpaid) = (old.slashed, old.unpaid);
        (account.strikes, account.last_strike) = (old.strikes, old.last_strike);
    }
    Ledger::of(stored.issued, accounts)
}

/// The end of a chain of records, as far as it was checked.
#[derive(Clone)]
struct Tip {
    round: Round,
    record: Hash,
    /// The founders and all peers that have joined since, each with the payout address that it named last.
    members: BTreeMap<PeerId, String>,
}

/// Checks the hashes and signatures of all records, and the stored balances against the records that follow them.
/// Returns the round and the hash of the last record, and the last stored balances, or `None` if there are no records.
/// No record follows the balances of the last round, so only their sum and their addresses are checked.
///
/// # Errors
/// The first fault.
pub fn verify(settings: &Settings, store: &Store) -> Result<Option<(Round, Hash, Balances)>, Fault> {
    let mut tip = Tip {
        round: Round(0),
        record: Hash::derive("murmur/v1/genesis", &settings.run.0),
        members: settings
            .genesis
            .iter()
            .map(|one| (one.id, one.payout_address.clone()))
            .collect(),
    };
    loop {
        let some_more = || tip.clone().follow(settings, store);
        let next = match postpone_signatures(some_more) {
            (Ok(next), signatures) if are_valid(&signatures) => next,
            // Checks the same records again, one signature after another, to find the first fault.
            _ => some_more()?,
        };
        if next.round == tip.round {
            break;
        }
        tip = next;
    }
    match balances(store, Round(u64::MAX))? {
        // A peer that was killed while it changed its branch has no balances for its last records.
        Some(last) if last.round <= tip.round => {
            if last.round == tip.round {
                tip.check_addresses(&last.ledger)?;
            }
            Ok(Some((tip.round, tip.record, last)))
        }
        None if tip.round == Round(0) => Ok(None),
        other => {
            let found = other.map_or(Round(0), |last| last.round);
            Err(Fault::new(
                tip.round,
                "the round of the last balances",
                tip.round,
                found,
            ))
        }
    }
}

impl Tip {
    /// Checks up to [`RECORDS_AT_ONCE`] further records.
    fn follow(mut self, settings: &Settings, store: &Store) -> Result<Self, Fault> {
        for _ in 0..RECORDS_AT_ONCE {
            let round = self.round.next();
            let stored = store.undecoded(round);
            let Some((found, bytes)) = stored.map_err(|error| Fault::unreadable(round, error))? else {
                break;
            };
            equal(round, "the record is missing", round, found)?;
            let decided = CertifiedRecord::from_canonical(&bytes).map_err(|error| Fault::unreadable(round, error))?;
            let record = &decided.record;
            let hash = Hash::derive("murmur/v1/record", &record.to_canonical());
            equal(round, "the certified hash", decided.certificate.record, hash)?;
            equal(round, "the run", settings.run, record.slot.run)?;
            equal(round, "the round", round, record.slot.round)?;
            equal(round, "the parent", self.record, record.parent)?;
            self.check_signatures(&decided)?;
            if let Some(bytes) = store
                .state(self.round)
                .map_err(|error| Fault::unreadable(self.round, error))?
            {
                let before = read_balances(self.round, &bytes)?;
                equal(
                    self.round,
                    "the stored balances",
                    record.ledger_root,
                    before.ledger_root,
                )?;
                // The first record of a branch names the state after the regroup, which no store keeps.
                if decided.regroup.is_empty() {
                    equal(self.round, "the stored state", record.state_root, before.state_root)?;
                }
            }
            self.members
                .extend(record.changes.iter().filter_map(|change| match change {
                    Change::Join(join, member, _) => Some((*member, join.payout_address.clone())),
                    _ => None,
                }));
            (self.round, self.record) = (round, hash);
        }
        Ok(self)
    }

    fn check_addresses(&self, ledger: &Ledger) -> Result<(), Fault> {
        ledger.accounts().try_for_each(|account| {
            let named = self
                .members
                .get(&account.id)
                .map_or("no account".to_owned(), |address| printable(address));
            equal(self.round, "a stored payout address", &named, &account.address)
        })
    }

    fn check_signatures(&self, decided: &CertifiedRecord) -> Result<(), Fault> {
        let (record, certificate, round) = (&decided.record, &decided.certificate, self.round.next());
        let signed = |name: &str, payload: &[u8], signer: &PeerId, signature: &Signature| {
            let is_allowed = name == "join" || self.members.contains_key(signer);
            match is_allowed && wire::verify(Scheme::Ed25519, name, payload, *signer, *signature).is_ok() {
                true => Ok(()),
                false => {
                    let what = format!("the {name} of {}", signer.short());
                    Err(Fault::new(round, &what, "the signature of a member", "another"))
                }
            }
        };
        let is_sorted = certificate.votes.is_sorted_by(|one, other| one.0 < other.0);
        if certificate.votes.is_empty() || !is_sorted {
            let found = format!("{} votes", certificate.votes.len());
            return Err(Fault::new(round, "the certificate", "votes of distinct members", found));
        }
        let precommit = Vote {
            slot: Slot {
                view: certificate.slot.view,
                ..record.slot
            },
            kind: VoteKind::Precommit,
            record: Some(certificate.record),
        };
        if precommit.slot != certificate.slot {
            return Err(Fault::new(round, "the certificate", "one for this record", "another"));
        }
        let precommit = precommit.to_canonical();
        for (voter, signature) in &certificate.votes {
            signed("vote", &precommit, voter, signature)?;
        }
        for (member, statement, signature) in &decided.regroup {
            signed("regroup", &statement.to_canonical(), member, signature)?;
        }
        for one in &record.contributions {
            signed("commit", &one.commit.to_canonical(), &one.member, &one.signature)?;
        }
        for change in &record.changes {
            match change {
                Change::Join(join, member, signature) => signed("join", &join.to_canonical(), member, signature)?,
                Change::Leave(leave, member, signature) => signed("leave", &leave.to_canonical(), member, signature)?,
                Change::Evict(_) => {}
            }
        }
        for one in &record.verdicts {
            signed("verdict", &one.verdict.to_canonical(), &one.auditor, &one.signature)?;
        }
        for evidence in &record.evidence {
            for (vote, signature) in [&evidence.first, &evidence.second] {
                signed("vote", &vote.to_canonical(), &evidence.culprit, signature)?;
            }
        }
        for step in &record.speeds {
            if let SpeedStep::Claimed(member, claim, signature) = step {
                signed("speed", &claim.to_canonical(), member, signature)?;
            }
        }
        Ok(())
    }
}
