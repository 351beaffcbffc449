//! One audit: fetches the text of a member's round, replays the round, and gives the verdict.

use std::time::Instant;

use anyhow::Result;
use bytes::Bytes;
use coordinatorless::chain::audits::AuditTask;
use coordinatorless::node::{AccumulatorOpening, ModelSource, leaf_count};
use coordinatorless::types::{BatchIndex, Trace, Verdict};
use gradient_verify::{Audit, Replay, ReplayError, explain, malformed, replay, verdict};
use trainer::model::Model;

use super::PATIENCE;
use crate::peer::context::{RunContext, batch_indices};

/// Replays a round and returns the verdict with the replayed trace.
///
/// # Errors
/// This peer or the network may be at fault, so nobody may be accused.
pub fn audit(
    context: &RunContext,
    model: &mut Model,
    order: &AuditTask,
    source: ModelSource,
    shards: &[Bytes],
    accumulators: &AccumulatorOpening,
) -> Result<(Verdict, Option<Trace>)> {
    let bound = context.config.verification.max_distance;
    let agreed = context.rebuild(source)?;
    let result = replayed(context, model, order, agreed, shards, accumulators);
    match result {
        Ok(replay) => {
            tracing::info!("{}", explain(order, &replay, bound));
            Ok((verdict(order, &replay, bound), Some(replay.trace)))
        }
        Err(error) if error.blames_member() => {
            tracing::info!("audit of {}: {error}", order.contribution.member.short());
            Ok((malformed(order), None))
        }
        Err(error) => Err(error.into()),
    }
}

/// Replays a member's round and compares the result with the member's contribution (`shards`). `agreed` is the model
/// before the round, and `opened` has the member's accumulators before and after the round.
///
/// # Errors
/// See [`replay()`].
pub fn replayed(
    context: &RunContext,
    model: &mut Model,
    order: &AuditTask,
    mut agreed: Vec<f32>,
    shards: &[Bytes],
    opened: &AccumulatorOpening,
) -> Result<Replay, ReplayError> {
    let indices: Vec<BatchIndex> = batch_indices(&order.work.batches)
        .take(context.training.max_inner_steps as usize)
        .collect();
    let (leaves, before, after) = match opened {
        AccumulatorOpening::Whole(before, after) => (None, before, after),
        AccumulatorOpening::Leaves(before, after) => {
            (order.leaves(leaf_count(4 * context.layout.total as u64)), before, after)
        }
    };
    let shards: Vec<&[u8]> = shards.iter().map(AsRef::as_ref).collect();
    agreed.truncate(context.layout.total);
    replay(Audit {
        model,
        training: &context.training,
        codec: &context.codec.in_round(&context.training, order.work.round.0),
        params: agreed,
        order,
        batches: &mut |step| {
            let batch = context.batch(*indices.get(step as usize)?, Instant::now() + PATIENCE);
            // Without the batch, the replay fails, and the auditor accuses nobody.
            let log = |error: &anyhow::Error| tracing::warn!("{error:#}");
            batch.inspect_err(log).ok()
        },
        shards: &shards,
        leaves: leaves.as_deref(),
        accumulator_before: before,
        accumulator_after: after,
        accumulator_zero: context.config.verification.accumulator_zero,
    })
}
