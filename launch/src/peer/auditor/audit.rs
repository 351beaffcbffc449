//! One audit: fetches the text of a member's round, replays the round, and gives the verdict.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use coordinatorless::chain::audits::{AuditTask, sketched_steps};
use coordinatorless::chain::slices::to_index;
use coordinatorless::node::{AccumulatorOpening, ModelSource};
use coordinatorless::types::{BatchIndex, Hash, Trace, Verdict};
use gradient_verify::noise::{NoiseMemory, Outcome};
use gradient_verify::{Audit, Examination, Examiner, ReplayError, examine, malformed};
use trainer::codec::Slices;
use trainer::model::Model;

use crate::peer::context::{ReadShards, RunContext, batch_indices};

/// How long an audit or an evaluation waits for text that has to be fetched.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A member's round, as an auditor receives it.
#[derive(Clone, Copy)]
pub struct Evidence<'a> {
    /// The assigned work, and the member's commit.
    pub order: &'a AuditTask,
    /// The member's contribution. In a round that sums by slice, its index and then its pieces.
    pub shards: &'a [Bytes],
    /// The member's accumulators before and after the round.
    pub opened: &'a AccumulatorOpening,
    /// Reads the contributions from which the round's model is built.
    pub earlier: ReadShards<'a>,
}

/// Audits a round, and returns the verdict with the replayed trace. Returns `None` if rounding leaves the case open.
///
/// # Errors
/// This peer or the network may be at fault, so nobody may be accused.
pub fn audit(
    context: &RunContext,
    model: &mut Model,
    source: &ModelSource,
    evidence: Evidence<'_>,
    memory: &mut NoiseMemory,
) -> Result<Option<(Verdict, Option<Trace>)>> {
    let order = evidence.order;
    let found = match examined(context, model, source, evidence, memory) {
        Ok(found) => found,
        Err(error) if error.downcast_ref().is_some_and(ReplayError::blames_member) => {
            tracing::info!("audit of {}: {error}", order.contribution.member.short());
            return Ok(Some((malformed(order), None)));
        }
        Err(error) => return Err(error),
    };
    let settings = context.settings(order.work.branch, order.work.round)?;
    let words = found.explain(order, settings.config.verification.max_distance);
    match found.weighed.outcome {
        Outcome::Match | Outcome::Mismatch => tracing::info!("{words}"),
        _ => tracing::warn!("{words}. If that happens often, the run needs a lower training.max_inner_steps"),
    }
    Ok(found.verdict(order).map(|verdict| (verdict, Some(found.replay.trace))))
}

/// Audits a round that began with the model of `source`.
///
/// # Errors
/// A [`ReplayError`], or the model cannot be rebuilt.
pub fn examined(
    context: &RunContext,
    model: &mut Model,
    source: &ModelSource,
    evidence: Evidence<'_>,
    memory: &mut NoiseMemory,
) -> Result<Examination> {
    let Evidence {
        order,
        shards,
        opened,
        earlier,
    } = evidence;
    let settings = context.settings(order.work.branch, order.work.round)?;
    let mut params = || {
        let mut agreed = context.rebuild_streaming(source.clone(), earlier)?;
        agreed.truncate(context.layout.total);
        Ok(agreed)
    };
    let indices: Vec<BatchIndex> = batch_indices(&order.work.batches)
        .take(settings.training.max_inner_steps as usize)
        .collect();
    let (leaves, before, after) = match opened {
        AccumulatorOpening::Whole(before, after) => (None, before, after),
        AccumulatorOpening::Leaves(before, after) => (
            context.accumulator_shape().opened_leaves(&order.leaf_seed),
            before,
            after,
        ),
    };
    let joined = settings.slices.as_ref().map(|slices| joined(slices, order, shards));
    let (order, shards) = joined
        .as_ref()
        .map_or((order, shards), |(order, shards)| (order, shards));
    let shards: Vec<&[u8]> = shards.iter().map(AsRef::as_ref).collect();
    let mix = settings.config.mix();
    let text = context.batches(&mix);
    let audit = Audit {
        model,
        training: &settings.training,
        codec: &settings.codec,
        params: params()?,
        order,
        batches: &mut |step| {
            let batch = text.tokens(*indices.get(step as usize)?, Instant::now() + PATIENCE);
            // Without the batch, the replay fails, and the auditor accuses nobody.
            let log = |error: &anyhow::Error| tracing::warn!("{error:#}");
            batch.inspect_err(log).ok()
        },
        shards: &shards,
        leaves: leaves.as_deref(),
        accumulator_before: before,
        accumulator_after: after,
        accumulator_zero: context.config.verification.accumulator_zero,
    };
    let examiner = Examiner {
        bound: settings.config.verification.max_distance,
        sketched_steps: sketched_steps(&context.config) as usize,
        seed: rand::random(),
        memory,
        params: &mut params,
    };
    examine(audit, examiner)
}

/// Returns the contribution that its pieces were cut from, with an order whose commit lists its shards. If the pieces are not
/// the committed ones or do not decode, it has no shards, for which the replay blames the member.
fn joined(slices: &Slices, order: &AuditTask, index_and_pieces: &[Bytes]) -> (AuditTask, Vec<Bytes>) {
    let (mut order, pieces) = (order.clone(), index_and_pieces.get(1..).unwrap_or_default());
    let listed = &mut order.contribution.commit.shards;
    let shards = slices
        .join(pieces)
        .ok()
        .filter(|_| *listed == [Hash::of(&to_index(pieces))]);
    if let Some(shards) = &shards {
        *listed = shards.iter().map(|shard| Hash::of(shard)).collect();
    }
    (order, shards.into_iter().flatten().map(Bytes::from).collect())
}
