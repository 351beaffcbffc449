//! The place of a state in its run: the last decided record, and the seed that follows from it (R23).

use rkyv::{Archive, Deserialize, Serialize};

use super::checks::{beacon, lottery};
use crate::types::*;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    pub run: RunId,
    pub branch: Branch,
    /// The last decided round.
    pub round: Round,
    /// Hash of the last decided record.
    pub record: Hash,
    /// The seed: random bytes that follow from the last decided record (R23).
    pub seed: [u8; 32],
    /// The round of the last record that a release has played (R42); 0 in a run that this protocol has begun.
    pub last_released: Round,
}

impl Position {
    /// The position before round 1.
    pub(super) fn genesis(run: RunId) -> Self {
        Self {
            run,
            branch: 0,
            round: Round(0),
            record: genesis_record(run),
            seed: blake3::derive_key("murmur/v1/genesis-seed", &run.0),
            last_released: Round(0),
        }
    }

    pub(super) fn after(self, record: &Record) -> Self {
        Self {
            round: record.slot.round,
            record: record.hash(),
            seed: beacon::next_seed(&self.seed, &record.beacon.output),
            ..self
        }
    }

    /// Run, branch and the round to be decided next.
    pub fn next_slot(&self) -> Slot {
        Slot {
            run: self.run,
            branch: self.branch,
            round: self.round.next(),
            view: 0,
        }
    }

    /// Whether a roster has made this state, which is the one before round 1.
    pub fn is_gathered(&self) -> bool {
        self.round == Round(0) && self.record != genesis_record(self.run)
    }

    /// The random bytes from which the numbers of the next round's entry test or speed tests follow.
    pub(crate) fn challenge(&self) -> [u8; 32] {
        lottery::challenge(&self.seed, &self.record)
    }

    /// The commit with which a member shows in an idle round that it is present. It has no signature of a statement yet.
    pub fn empty_commit(&self, model_root: Hash) -> Commit {
        Commit {
            slot: self.next_slot(),
            parent: self.record,
            model_root,
            blob: Hash::of(&[]),
            shards: Vec::new(),
            len: 0,
            tokens: 0,
            loss_micros: 0,
            trace_root: Hash::default(),
            accumulator_before: Hash::default(),
            accumulator_after: Hash::default(),
            statement_signature: None,
        }
    }
}

/// The parent of a run's first record, unless a roster comes between them.
fn genesis_record(run: RunId) -> Hash {
    Hash::derive("murmur/v1/genesis", &run.0)
}
