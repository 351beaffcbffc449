//! The part of the store that stands in for old records.
//!
//! The *base* is the round after which a store's records begin: 0 if it has them all. A *milestone* is a chain state
//! from which records can be replayed; the base has one. The notes ([`Note`]) are complete up to the last milestone.
//! Records at or below the base may exist, but nothing may rely on them.
//!
//! A contested branch is not pruned.

use redb::{ReadableTable, WriteTransaction};

use super::{
    BASE, FETCHED, INDEX, KEPT, META, MILESTONES, NOTES, RECORDS, STATES, Store, StoreError, UNNOTED, VOID, decode,
    if_present, remove_above, round_in,
};
use crate::chain::ChainState;
use crate::chain::notes::Note;
use crate::types::{CertifiedRecord, Hash, Round};
use crate::wire::Canonical;

/// Name of the entry in [`META`] that is 1 if old records may be deleted.
const PRUNES: &str = "prunes";
/// Number of rounds between two milestones that stay.
pub(crate) const MILESTONE_ROUNDS: u64 = 256;
/// Maximum number of records that one transaction deletes. The node's own writes wait for it.
const DELETED_AT_ONCE: usize = 64;

impl Store {
    /// The round after which this store's records begin: 0, unless the peer joined from a state or has pruned.
    pub fn base(&self) -> Result<Round, StoreError> {
        self.read(|read| round_in(&read.open_table(META)?, BASE))
    }

    /// The round up to which the notes are missing, because the peer joined from a state; 0 if it has them all.
    pub fn unnoted(&self) -> Result<Round, StoreError> {
        self.read(|read| round_in(&read.open_table(META)?, UNNOTED))
    }

    /// Whether the peer may do without old records. Otherwise it keeps all records, and fetches those that it lacks.
    pub fn prunes(&self) -> Result<bool, StoreError> {
        Ok(self.meta_get(PRUNES)?.is_some_and(|value| value == [1]))
    }

    /// Sets [`Store::prunes`].
    pub fn set_prunes(&self, prunes: bool) -> Result<(), StoreError> {
        self.meta_put(PRUNES, &[u8::from(prunes)])
    }

    /// Calls `each` with the notes of the rounds after `after` up to `last`, in order, until it returns `false`.
    pub fn notes(&self, after: Round, last: Round, mut each: impl FnMut(Note) -> bool) -> Result<(), StoreError> {
        self.read(|read| {
            let Some(notes) = if_present(read.open_table(NOTES))?.filter(|_| after < last) else {
                return Ok(());
            };
            for entry in notes.range(after.next().0..=last.0)? {
                let (round, bytes) = entry?;
                let damaged = |error| StoreError::Damaged(format!("the note of round {}: {error}", round.value()));
                if !each(Note::from_canonical(bytes.value()).map_err(damaged)?) {
                    break;
                }
            }
            Ok(())
        })
    }

    /// The root of the model after `round`, and the tokens counted until then, if a note has them.
    pub fn noted_model(&self, round: Round) -> Result<Option<(Hash, u64)>, StoreError> {
        let mut model = None;
        self.notes(round, round.next(), |note| {
            model = note.model;
            false
        })?;
        Ok(model)
    }

    /// The round of the latest milestone that is not after `round`; 0 if there is none.
    pub(crate) fn milestone(&self, round: Round) -> Result<Round, StoreError> {
        self.read(|read| {
            let milestones = read.open_table(MILESTONES)?;
            let last = milestones.range(..=round.0)?.next_back().transpose()?;
            Ok(Round(last.map_or(0, |(round, _)| round.value())))
        })
    }

    /// Stores a milestone, and the notes since the last one, which is of round `from`. Does nothing if the peer has
    /// left the milestone's branch meanwhile.
    pub(crate) fn put_milestone(&self, from: Round, state: &ChainState, notes: &[Note]) -> Result<(), StoreError> {
        let round = state.agreed.round;
        self.change(|write| {
            let records = write.open_table(RECORDS)?;
            let own = records.get(round.0)?.map(|bytes| decode(round, bytes.value()));
            if own.transpose()?.map(|own| own.record.hash()) != Some(state.agreed.record) {
                return Ok(());
            }
            let mut milestones = write.open_table(MILESTONES)?;
            if from > Round(0) && milestones.get(from.0)?.is_none() {
                return Ok(());
            }
            if !from.0.is_multiple_of(MILESTONE_ROUNDS) && from != round_in(&write.open_table(META)?, BASE)? {
                milestones.remove(from.0)?;
            }
            milestones.insert(round.0, state.to_bytes().as_slice())?;
            write.open_table(NOTES)?.retain_in(from.next().0.., |_, _| false)?;
            insert_notes(write, notes)
        })
    }

    /// Replaces the notes up to [`Store::unnoted`] with those of other peers.
    pub(crate) fn put_missing_notes(&self, notes: &[Note]) -> Result<(), StoreError> {
        self.change(|write| {
            let mut meta = write.open_table(META)?;
            let last = round_in(&meta, UNNOTED)?;
            meta.remove(UNNOTED)?;
            write.open_table(NOTES)?.retain_in(..=last.0, |_, _| false)?;
            insert_notes(write, notes)
        })
    }

    /// Continues the chain from the state `base` with `records`. `last` is the state after them. The store's base moves
    /// there, unless the store's own records and notes lead to that state. No record or note up to it is deleted.
    pub(crate) fn begin_at(
        &self,
        base: &ChainState,
        records: &[CertifiedRecord],
        last: &ChainState,
    ) -> Result<(), StoreError> {
        let round = base.agreed.round;
        self.change(|write| {
            if !leads_to(write, base)? {
                write.open_table(MILESTONES)?.retain(|_, _| false)?;
                let mut meta = write.open_table(META)?;
                for name in [BASE, UNNOTED] {
                    meta.insert(name, round.0.to_le_bytes().as_slice())?;
                }
                meta.remove(FETCHED)?;
            }
            remove_above(write, round)?;
            write.open_table(STATES)?.retain(|_, _| false)?;
            write.open_table(KEPT)?.retain(|_, ()| false)?;
            for (table, state) in [(MILESTONES, base), (STATES, last)] {
                let mut states = write.open_table(table)?;
                states.insert(state.agreed.round.0, state.to_bytes().as_slice())?;
            }
            insert_records(write, records)
        })
    }

    /// Moves the base up to the latest milestone that is not after `round`, and deletes some of the records up to the
    /// base. Returns whether it deleted any.
    pub(crate) fn prune_some(&self, round: Round) -> Result<bool, StoreError> {
        let base = self.milestone(round)?.max(self.base()?);
        if self.undecoded(Round(0))?.is_none_or(|(first, _)| first > base) {
            return Ok(false);
        }
        self.change(|write| {
            let mut meta = write.open_table(META)?;
            meta.insert(BASE, base.0.to_le_bytes().as_slice())?;
            meta.remove(FETCHED)?;
            for table in [MILESTONES, STATES] {
                write.open_table(table)?.retain_in(..base.0, |_, _| false)?;
            }
            write.open_table(KEPT)?.retain_in(..base.0, |_, ()| false)?;
            let (mut records, mut index) = (write.open_table(RECORDS)?, write.open_table(INDEX)?);
            for entry in records.extract_from_if(..=base.0, |_, _| true)?.take(DELETED_AT_ONCE) {
                let (round, bytes) = entry?;
                index.remove(decode(Round(round.value()), bytes.value())?.record.hash().0)?;
            }
            Ok(())
        })?;
        Ok(true)
    }

    /// The state after the records that [`Store::put_earlier`] has stored so far.
    pub(crate) fn fetched(&self) -> Result<Option<ChainState>, StoreError> {
        let bytes = self.meta_get(FETCHED)?;
        Ok(bytes.and_then(|bytes| ChainState::from_bytes(&bytes).ok()))
    }

    /// Stores records from before the base. `last` is the state after them. The caller has checked all records from
    /// the genesis on, and that `last` is the base's state if it has the base's round. The chain is whole then.
    pub(crate) fn put_earlier(&self, records: &[CertifiedRecord], last: &ChainState) -> Result<(), StoreError> {
        self.change(|write| {
            insert_records(write, records)?;
            let mut meta = write.open_table(META)?;
            if last.agreed.round < round_in(&meta, BASE)? {
                meta.insert(FETCHED, last.to_bytes().as_slice())?;
                return Ok(());
            }
            for name in [BASE, UNNOTED, FETCHED] {
                meta.remove(name)?;
            }
            // The node makes milestones and notes again, from the genesis on.
            Ok(write.open_table(MILESTONES)?.retain(|_, _| false)?)
        })
    }
}

/// Whether the stored chain passes through `state`, and has a milestone there or later.
fn leads_to(write: &WriteTransaction, state: &ChainState) -> Result<bool, StoreError> {
    let (round, milestones) = (state.agreed.round, write.open_table(MILESTONES)?);
    if round <= round_in(&write.open_table(META)?, BASE)? {
        let own = milestones.get(round.0)?;
        return Ok(own.is_some_and(|own| own.value() == state.to_bytes().as_slice()));
    }
    let records = write.open_table(RECORDS)?;
    let own = records.get(round.0)?.map(|bytes| decode(round, bytes.value()));
    let is_noted = milestones.range(round.0..)?.next().is_some();
    Ok(is_noted && own.transpose()?.map(|own| own.record.hash()) == Some(state.agreed.record))
}

fn insert_notes(write: &WriteTransaction, notes: &[Note]) -> Result<(), StoreError> {
    let mut table = write.open_table(NOTES)?;
    for note in notes {
        table.insert(note.round.0, note.to_canonical().as_slice())?;
    }
    Ok(())
}

/// Stores records in any order. A record of another branch in the place of one remains as [`Store::voided`].
fn insert_records(write: &WriteTransaction, records: &[CertifiedRecord]) -> Result<(), StoreError> {
    let mut table = write.open_table(RECORDS)?;
    let (mut index, mut void) = (write.open_table(INDEX)?, write.open_table(VOID)?);
    for decided in records {
        let (round, hash) = (decided.record.slot.round, decided.record.hash());
        if let Some(bytes) = table.insert(round.0, decided.to_canonical().as_slice())? {
            let replaced = decode(round, bytes.value())?.record.hash();
            index.remove(replaced.0)?;
            void.insert(replaced.0, bytes.value())?;
        }
        index.insert(hash.0, round.0)?;
        void.remove(hash.0)?;
    }
    Ok(())
}
