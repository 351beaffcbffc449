//! Finds the changes of each kind in a record. A valid record has at most one for each subject.

use crate::evm::EvmSignature;
use crate::released::entries;
use crate::types::admission::{Roster, SignedApplication};
use crate::types::steering::Amendment;
use crate::types::sums::{Countersignature, SignedReport, SignedSum};
use crate::types::*;
use crate::wire::Canonical;

/// Returns the content of a record's change of this variant.
macro_rules! find {
    ($record:expr, $variant:ident) => {
        $record.changes.iter().find_map(|change| match change {
            Change::$variant(content) => Some(content.to_owned()),
            Change::Released(entry, ..) => match entries::change(entry)? {
                Change::$variant(content) => Some(content),
                _ => None,
            },
            _ => None,
        })
    };
}

impl Record {
    /// The joins, leaves and evictions.
    pub(crate) fn membership(&self) -> Vec<&Change> {
        self.changes.iter().filter(|change| change.member().is_some()).collect()
    }

    /// All signatures of the open statement, each with its signer: those in commits, and then those without.
    pub(crate) fn signatures(&self) -> impl Iterator<Item = (PeerId, EvmSignature)> {
        let in_commit = |one: &Contribution| Some((one.member, *one.commit.statement_signature.as_deref()?));
        let without_commit = self.changes.iter().filter_map(|change| match change {
            Change::Signature(member, signature) => Some((*member, *signature)),
            _ => None,
        });
        self.contributions.iter().filter_map(in_commit).chain(without_commit)
    }

    /// The amendment that this record passes.
    pub fn amendment(&self) -> Option<Amendment> {
        find!(self, Enactment).map(|enactment| enactment.amendment)
    }

    /// The sums that this record counts, sorted by slice. If it recovers a record (R20), they are those of that record.
    pub fn sums(&self) -> Vec<SignedSum> {
        match &self.recovered {
            Some(old) => Self::from_canonical(&old.record).map_or_else(|_| Vec::new(), |old| old.own_sums()),
            None => self.own_sums(),
        }
    }

    /// The sums, without those of a record that this one recovers.
    pub(super) fn own_sums(&self) -> Vec<SignedSum> {
        find!(self, Sums).unwrap_or_default()
    }

    pub(crate) fn countersignatures(&self) -> Vec<Countersignature> {
        find!(self, Countersignatures).unwrap_or_default()
    }

    pub(crate) fn reports(&self) -> Vec<SignedReport> {
        find!(self, Reports).unwrap_or_default()
    }

    /// The results of the entry test; `None` unless the record ends a test, or calls one.
    pub(crate) fn applications(&self) -> Option<Vec<SignedApplication>> {
        find!(self, Applications)
    }

    /// The roster with which this first record begins its run.
    pub(crate) fn roster(&self) -> Option<Roster> {
        find!(self, Roster)
    }

    /// The member to which this record gives the votes of the last worker.
    pub(crate) fn caretaker(&self) -> Option<PeerId> {
        find!(self, Caretaker)
    }
}
