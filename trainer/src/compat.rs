//! Released functions that Murmur itself does not call. Each keeps its path, and passes its work on.
#![allow(deprecated)]

use crate::aggregate::{AggregateError, Update, Weighted, aggregate_with};
use crate::checkpoint::model_root_with;
use crate::codec::Codec;
use crate::config::{AggregationRule, TrainingConfig};
use crate::data_parallel::Replicas;
use crate::local_round::{LocalError, LocalRound, RoundInputs, sketched_round};
use crate::model::{Layout, Model};
use crate::outer_step::{ApplyError, OuterStep};

/// Sums contributions as a run of protocol 15 does.
#[deprecated(note = "use `aggregate_with`")]
pub fn aggregate<C: Codec, S: AsRef<[u8]> + Sync>(
    codec: &C,
    contributions: &[Weighted<'_, S>],
    rule: AggregationRule,
    threads: usize,
) -> Result<Update, AggregateError> {
    aggregate_with(codec, contributions, rule.into(), threads)
}

impl OuterStep {
    /// Moves the model as a run of protocol 15 does.
    #[deprecated(note = "use `advance_with`")]
    pub fn advance<C: Codec, S: AsRef<[u8]> + Sync>(
        &self,
        agreed: &mut [f32],
        codec: &C,
        contributions: &[Weighted<'_, S>],
        rule: AggregationRule,
        threads: usize,
    ) -> Result<(), ApplyError> {
        self.advance_with(agreed, codec, contributions, rule.into(), threads)
    }
}

#[deprecated(note = "use `model_root_with`")]
pub fn model_root(layout: &Layout, params: &[f32]) -> [u8; 32] {
    model_root_with(layout, params, 1)
}

#[deprecated(note = "use `sketched_round`")]
pub fn local_round(
    model: &mut Model,
    training: &TrainingConfig,
    inputs: RoundInputs<'_>,
) -> Result<LocalRound, LocalError> {
    Ok(sketched_round(model, training, inputs, None)?.0)
}

impl Replicas {
    #[deprecated(note = "use `sketched_round`")]
    pub fn local_round(
        &mut self,
        training: &TrainingConfig,
        inputs: RoundInputs<'_>,
    ) -> Result<LocalRound, LocalError> {
        Ok(self.sketched_round(training, inputs)?.0)
    }
}
