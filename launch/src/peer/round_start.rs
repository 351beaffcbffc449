//! Computes what all members begin a round with: the agreed state, and the state of the optimizer.
//!
//! With `training.scale.first_momentum`, the optimizer's state follows from the last record's change of the model. No
//! snapshot holds that change, and a peer that starts from one must train and audit like all others. So nobody has a
//! first momentum after a round with a snapshot, or after a rollback.

use anyhow::{Context, Result, bail};
use coordinatorless::node::{ModelSource, RecordWithShards};
use trainer::checkpoint;
use trainer::optimizer::FirstMomentum;

use super::context::{ReadShards, RunContext};

#[derive(Clone)]
pub struct RoundStart {
    pub agreed: Vec<f32>,
    /// The optimizer's state, unless members carry their own. Empty stands for zeros.
    pub optimizer: Vec<f32>,
}

impl RunContext {
    /// Applies a record, and returns the [`RoundStart::optimizer`] of the next round. It reuses the memory of `earlier`,
    /// which is empty or the result of the last call.
    ///
    /// # Errors
    /// See [`Self::apply`].
    pub fn advance(&self, agreed: &mut [f32], step: &RecordWithShards, earlier: Vec<f32>) -> Result<Vec<f32>> {
        let slot = step.decided.record.slot;
        let charter = self.charters().of(slot.branch);
        let share = charter.typed_settings(&self.config, slot.round).scale.first_momentum;
        let has_snapshot = slot.round.0.is_multiple_of(self.config.storage.snapshot_rounds);
        let momentum = (share > 0.0 && !has_snapshot).then(|| FirstMomentum::reusing(&self.layout, agreed, earlier));
        self.apply(agreed, step)?;
        Ok(momentum.map_or_else(Vec::new, |momentum| momentum.after(agreed, share)))
    }

    /// Returns the agreed state in a snapshot, or else the one before round 1.
    pub(super) fn read_snapshot(&self, snapshot: Option<&[u8]>) -> Result<Vec<f32>> {
        match snapshot {
            Some(bytes) => checkpoint::from_safetensors(&self.agreed, bytes).context("the snapshot cannot be read"),
            None => self.genesis(),
        }
    }

    /// Returns the start of the round after a snapshot and the records since. `read` gives the shards of one record at a
    /// time.
    ///
    /// # Errors
    /// The bytes are no snapshot of this model, or a contribution does not decode.
    pub fn round_start(&self, source: ModelSource, read: ReadShards<'_>) -> Result<RoundStart> {
        let agreed = self.checked_snapshot(&source)?;
        // A large model's bytes must not stay in memory while the records are applied.
        drop(source.snapshot);
        self.start_after(agreed, &source.records, read)
    }

    /// Returns the agreed state before the first record of `source`.
    pub(super) fn checked_snapshot(&self, source: &ModelSource) -> Result<Vec<f32>> {
        let agreed = self.read_snapshot(source.snapshot.as_deref())?;
        // The record of the next round contains the hash of this model (model root), so this check refuses a wrong
        // model from the disk or a peer.
        if let Some(step) = source.records.first() {
            let (found, expected) = (self.root(&agreed), step.decided.record.model_root);
            if found != expected {
                bail!(
                    "the model after round {} is not the one that was agreed: expected {expected}, found {found}; a snapshot was changed, or this build differs from the others'",
                    source.round
                );
            }
        }
        Ok(agreed)
    }

    /// Applies `records` to the agreed state before the first of them, and returns the start of the next round.
    pub(super) fn start_after(
        &self,
        mut agreed: Vec<f32>,
        records: &[RecordWithShards],
        read: ReadShards<'_>,
    ) -> Result<RoundStart> {
        let mut optimizer = Vec::new();
        if let Some((last, earlier)) = records.split_last() {
            for step in earlier {
                self.apply(&mut agreed, &read(step)?)?;
            }
            optimizer = self.advance(&mut agreed, &read(last)?, Vec::new())?;
        }
        Ok(RoundStart { agreed, optimizer })
    }
}
