//! One audit: fetches the text of a member's round, replays the round, and gives the verdict.

use std::fmt;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use coordinatorless::chain::audits::{AuditTask, sketched_steps};
use coordinatorless::chain::slices::to_index;
use coordinatorless::node::AccumulatorOpening;
use coordinatorless::types::{BatchIndex, Finding, Hash, Trace, Verdict};
use datasets::STARTS;
use gradient_verify::noise::{NoiseMemory, Outcome};
use gradient_verify::replay::is_first_step_a_guess;
use gradient_verify::{Audit, AuditedRound, Examination, Examiner, ReplayError, malformed};
use trainer::codec::{DecodeError, Slices};
use trainer::model::Model;

use crate::peer::context::{RunContext, batch_indices};
use crate::peer::round_start::RoundStart;

/// How long an audit or an evaluation waits for text that has to be fetched.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// In rounds of at least so many seconds, a voter looks at the first step before it replays a disputed round. An auditor
/// that is too slow for a replay looks only at that step.
pub const LONG_SECS: f64 = 30.0;

/// A member's round, as an auditor receives it.
#[derive(Clone, Copy)]
pub struct Evidence<'a> {
    /// The assigned work, and the member's commit.
    pub order: &'a AuditTask,
    /// The member's contribution. In a round that sums by slice, its index and then its pieces.
    pub shards: &'a [Bytes],
    /// The member's accumulators before and after the round.
    pub opened: &'a AccumulatorOpening,
    /// Computes the model and the optimizer with which the round began. Each replay and each probe calls it.
    pub start: &'a dyn Fn() -> Result<RoundStart>,
    /// Says before each step, counted from 0, whether a replay goes on.
    pub goes_on: &'a dyn Fn(u32) -> bool,
}

/// Audits a round, and returns the verdict with the replayed trace. Returns `None` if rounding moves the round too far.
///
/// # Errors
/// This peer or the network may be at fault, so nobody may be accused.
pub fn audit(
    context: &RunContext,
    model: &mut Model,
    evidence: Evidence<'_>,
    memory: &mut NoiseMemory,
) -> Result<Option<(Verdict, Option<Trace>)>> {
    let order = evidence.order;
    let settings = context.settings(order.work.branch, order.work.round)?;
    let is_accused = order
        .accusation
        .is_some_and(|accused| matches!(accused.finding, Finding::Mismatch | Finding::Unclear));
    let glances = is_accused && settings.config.timing.train_secs >= LONG_SECS;
    let judge = |mut round: AuditedRound<'_>, examiner: Examiner<'_, anyhow::Error>| match glances
        && is_first_step_a_guess(&mut round, examiner.sketched_steps)?
    {
        true => Ok(None),
        false => round.examine(examiner).map(Some),
    };
    let found = with_audit(context, model, evidence, memory, judge, |found| {
        found.as_ref().map_or(Outcome::Mismatch, outcome_of)
    });
    let found = match found {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(Some((guessed(order), None))),
        Err(error) if blames_member(&error) => {
            tracing::info!("audit of {}: {error}", order.contribution.member.short());
            return Ok(Some((malformed(order), None)));
        }
        Err(error) => return Err(error),
    };
    let words = found.explain(order, settings.config.verification.max_distance);
    match found.weighed.outcome {
        // A person has the reporter's line about a match, and a log file keeps the details.
        Outcome::Match if std::io::stderr().is_terminal() => tracing::debug!("{words}"),
        Outcome::Match | Outcome::Mismatch => tracing::info!("{words}"),
        _ => tracing::warn!("{words}. If that happens often, the run needs a lower training.max_inner_steps"),
    }
    Ok(found.verdict(order).map(|verdict| (verdict, Some(found.replay.trace))))
}

/// Replays only the first step of a round. Returns whether its gradient seems to be a guess.
///
/// # Errors
/// See [`audit`].
pub fn glance(context: &RunContext, model: &mut Model, evidence: Evidence<'_>) -> Result<bool> {
    let memory = &mut NoiseMemory::default();
    let is_guess = |mut round: AuditedRound<'_>, examiner: Examiner<'_, anyhow::Error>| {
        Ok(is_first_step_a_guess(&mut round, examiner.sketched_steps)?)
    };
    let outcome = |is_guess: &bool| if *is_guess { Outcome::Mismatch } else { Outcome::Match };
    with_audit(context, model, evidence, memory, is_guess, outcome)
}

fn guessed(order: &AuditTask) -> Verdict {
    let member = order.contribution.member.short();
    tracing::info!("audit of {member}: the gradient of its first step is a guess");
    malformed(order)
}

/// Audits a round, and returns all that the replays have found.
///
/// # Errors
/// A [`ReplayError`], or the model cannot be rebuilt.
pub fn examined(
    context: &RunContext,
    model: &mut Model,
    evidence: Evidence<'_>,
    memory: &mut NoiseMemory,
) -> Result<Examination> {
    let examine = |round: AuditedRound<'_>, examiner: Examiner<'_, anyhow::Error>| round.examine(examiner);
    with_audit(context, model, evidence, memory, examine, outcome_of)
}

fn outcome_of(found: &Examination) -> Outcome {
    found.weighed.outcome
}

/// Gathers everything that a replay needs, and gives it to `judge`.
///
/// A stored round may have been trained without an attention mask between its conversations. If that is possible and the
/// `outcome` is bad, the round is also judged without the mask, and the better outcome counts.
fn with_audit<T>(
    context: &RunContext,
    model: &mut Model,
    evidence: Evidence<'_>,
    memory: &mut NoiseMemory,
    judge: impl Fn(AuditedRound<'_>, Examiner<'_, anyhow::Error>) -> Result<T>,
    outcome: impl Fn(&T) -> Outcome,
) -> Result<T> {
    let Evidence {
        order,
        shards,
        opened,
        start: rebuild,
        goes_on,
    } = evidence;
    let settings = context.settings(order.work.branch, order.work.round)?;
    let params_of = |mut agreed: Vec<f32>| {
        agreed.truncate(context.layout.total);
        agreed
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
    let mut order = order.clone();
    let listed = &mut order.contribution.commit.shards;
    let joined = settings.slices.as_ref().map(|slices| joined(slices, listed, shards));
    let joined = joined.transpose()?;
    let (order, shards) = (&order, joined.as_deref().unwrap_or(shards));
    let shards: Vec<&[u8]> = shards.iter().map(AsRef::as_ref).collect();
    let text = context.batches(&settings.typed.mix);
    text.fetch_ahead(indices.iter().copied());
    let mut replay = |start: RoundStart, kept_bits: u32| {
        let audit = Audit {
            model: &mut *model,
            training: &settings.training,
            codec: &settings.codec,
            params: params_of(start.agreed),
            order,
            batches: &mut |step| {
                let batch = text.tokens(
                    *indices.get(step as usize).filter(|_| goes_on(step))?,
                    Instant::now() + PATIENCE,
                );
                // Without the batch, the replay fails, and the auditor accuses nobody.
                let log = |error: &anyhow::Error| tracing::warn!("{error:#}");
                let mut batch = batch.inspect_err(log).ok()?;
                batch.iter_mut().flatten().for_each(|token| *token &= kept_bits);
                Some(batch)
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
            memory: &mut *memory,
            params: &mut || Ok(params_of(rebuild()?.agreed)),
        };
        judge(AuditedRound::new(audit, &start.optimizer), examiner)
    };
    let masked = replay(rebuild()?, u32::MAX)?;
    if outcome(&masked) < Outcome::Unclear || !text.have_joined_conversations() {
        return Ok(masked);
    }
    let unmasked = replay(rebuild()?, !STARTS)?;
    Ok(std::cmp::min_by_key(masked, unmasked, outcome))
}

/// Checks that the audited member had the same tokens as this peer. Only then does a mismatch prove anything.
///
/// # Errors
/// The round has streamed text of earlier rules, which may exist in two versions.
pub fn must_have_one_text(context: &RunContext, order: &AuditTask) -> Result<()> {
    let (member, round) = (order.contribution.member.short(), order.work.round);
    let settings = context.settings(order.work.branch, round)?;
    let batches = batch_indices(&order.work.batches).take(settings.training.max_inner_steps as usize);
    let checked = context.batches(&settings.typed.mix).must_be_unambiguous(batches);
    checked.with_context(|| {
        format!("peer {member} may have had other tokens in round {round} than the replay, so nobody is accused")
    })
}

/// Whether an error of [`examined`] proves that the member's signed commit is wrong.
pub fn blames_member(error: &anyhow::Error) -> bool {
    error.is::<BadPieces>() || error.downcast_ref().is_some_and(ReplayError::blames_member)
}

/// Only a piece's own summers decode it in the round, so other sums can count a member whose commit has such a piece.
#[derive(Debug)]
struct BadPieces(DecodeError);

impl fmt::Display for BadPieces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it has committed to a piece that does not decode: {}", self.0)
    }
}

impl std::error::Error for BadPieces {}

/// Returns the shards that the pieces were cut from. Replaces the hash of their index in `listed` by the hashes of the shards.
fn joined(slices: &Slices, listed: &mut Vec<Hash>, index_and_pieces: &[Bytes]) -> Result<Vec<Bytes>> {
    let pieces = index_and_pieces.get(1..).unwrap_or_default();
    ensure!(
        *listed == [Hash::of(&to_index(pieces))],
        "this peer does not have the pieces of the commit"
    );
    let shards = slices.join(pieces).map_err(BadPieces)?;
    *listed = shards.iter().map(|shard| Hash::of(shard)).collect();
    Ok(shards.into_iter().map(Bytes::from).collect())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::peer::settings::Settings;
    use crate::run_file::RunPlan;

    #[test]
    fn a_member_is_blamed_for_bad_pieces_only_if_it_has_committed_to_them() {
        let plan = RunPlan::parse("training.scale.slices_from = 1", &[], Path::new(".")).unwrap();
        let slices = Settings::with_members(&plan.draft().unwrap(), 1)
            .unwrap()
            .slices
            .unwrap();
        let fetched = vec![Bytes::from("no piece"); 1 + slices.pieces().len()];
        let committed = Hash::of(&to_index(&fetched[1..]));
        let is_blamed = |index, fetched| blames_member(&joined(&slices, &mut vec![index], fetched).unwrap_err());
        assert!(is_blamed(committed, &fetched[..]));
        assert!(!is_blamed(committed, &[]) && !is_blamed(Hash::of(b"another index"), &fetched));
    }
}
