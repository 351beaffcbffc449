//! Released functions that Murmur itself does not call. Each keeps its path, and passes its work on.

use coordinatorless::config::AgreedConfig;
use trainer::codec::Codec;
use trainer::config::{ConfigError, OptimizerKind};
use trainer::sketch::{Flips, SKETCH_VALUES};

use crate::examination::{Examination, Examiner};
use crate::noise::{Outcome, SHARP};
use crate::replay::{Audit, AuditedRound, ReplayError, Replayed};
use crate::verdict::Replay;

#[deprecated(note = "use `AuditedRound::examine`")]
pub fn examine_round<'a, E: From<ReplayError>>(
    audit: Audit<'a>,
    state: &'a [f32],
    examiner: Examiner<'_, E>,
) -> Result<Examination, E> {
    AuditedRound::new(audit, state).examine(examiner)
}

/// Audits a round whose optimizer began with zeros. The run's [`AgreedConfig`] says which rounds these are.
///
/// # Errors
/// See [`AuditedRound::examine`]. In a round with a first momentum, every result is an error that blames nobody, except
/// a mismatch that no momentum explains. If this process has not read the run's `AgreedConfig`, that holds only for
/// mismatches.
#[deprecated(note = "use `AuditedRound::examine`, which also knows runs with `training.scale.first_momentum`")]
pub fn examine<E: From<ReplayError>>(audit: Audit<'_>, examiner: Examiner<'_, E>) -> Result<Examination, E> {
    let has_momentum = may_have_momentum(&audit);
    let found = AuditedRound::new(audit, &[]).examine(examiner)?;
    // Even a match from the wrong state does harm, because its trace contradicts the member's.
    let is_doubtful = has_momentum.unwrap_or(found.weighed.outcome == Outcome::Mismatch);
    match is_doubtful && !is_false_from_any_state(&found) {
        true => Err(unknown_momentum().into()),
        false => Ok(found),
    }
}

/// Repeats the member's training once, with an optimizer that begins with zeros, and compares the result with its claim.
/// Passes over sketches behind whole accumulators.
///
/// [`AuditedRound::examine`] does the whole audit. It also takes leaves with sketches, and a first momentum.
///
/// # Errors
/// All bytes are checked before the training starts. See [`ReplayError`]. A round with a first momentum gives an error
/// that blames nobody. If this process has not read the run's [`AgreedConfig`], so does a round with sketches that differs
/// by more than 1%. Neither holds if the member sent other values than the codec selects.
pub fn replay(audit: Audit<'_>) -> Result<Replay, ReplayError> {
    let behind = audit.accumulator_after.len().saturating_sub(4 * audit.codec.params());
    let sketched_steps = audit.leaves.map_or(behind / (4 * SKETCH_VALUES), |_| 0);
    let has_momentum = may_have_momentum(&audit);
    let replay = Replayed::of(AuditedRound::new(audit, &[]), sketched_steps)?.replay;
    // Every audited run that gets a first momentum by default has sketches.
    let is_doubtful = has_momentum.unwrap_or(sketched_steps > 0 && replay.distance > SHARP);
    match is_doubtful && replay.selection_ok {
        true => Err(unknown_momentum()),
        false => Ok(replay),
    }
}

/// Returns whether the round can have a first momentum, or `None` if only the settings of an unknown run could tell.
fn may_have_momentum(audit: &Audit<'_>) -> Option<bool> {
    let (work, run) = (&audit.order.work, audit.order.contribution.commit.slot.run);
    match audit.training.optimizer.kind == OptimizerKind::Muon && work.tokens_seen > 0 {
        true => AgreedConfig::may_have_first_momentum(run, work.round),
        false => Some(false),
    }
}

/// A momentum changes neither the codec's selection nor the first gradient. It acts most on the second gradient, so it
/// cannot explain a false step that follows two or more steps with the very signs of the replay.
fn is_false_from_any_state(found: &Examination) -> bool {
    let equal = found.gap.steps.iter().take_while(|flips| **flips == Flips::default());
    let equal = equal.count();
    !found.replay.selection_ok || (equal != 1 && found.false_steps().contains(&equal))
}

/// [`ReplayError`] is closed, so this error takes the form of an unsuitable setting.
fn unknown_momentum() -> ReplayError {
    let error = ConfigError {
        field: "training.scale.first_momentum",
        found: "above 0 or unknown".to_owned(),
        bound: "0 for `examine` and `replay`".to_owned(),
        fix: "this is no evidence against the member. Audit with `AuditedRound`, which takes the optimizer's state from `RunContext::round_start`",
    };
    ReplayError::Local(error.into())
}
