//! The time before a run's first round and after its last. `launch/lab/results/journey.md` has the measurements.

use coordinatorless::config::RunConfig;

use super::expected::Machine;
use super::line::Line;
use crate::model::source::Originals;
use crate::run_file::RunPlan;

/// Seconds that one core needs for each parameter of a start model, to check and to load it.
const LOAD_SECS: f64 = 1.5e-8;
/// Seconds for starting a peer, whatever the model.
const START_SECS: f64 = 1.0;
/// An evaluation takes about as long as training on this many tokens. A peer makes one at the start, and two later.
const EVALUATION_TOKENS: f64 = 600.0;
/// The round trips of a join, without the download.
const JOIN_TRIPS: f64 = 20.0;
/// The share of a line that carries the bytes of a file. Headers take the rest.
const PAYLOAD: f64 = 0.93;
/// Rounds without training in which members finish their audits and sign the points.
const CLOSING_ROUNDS: f64 = 9.0;
/// Seconds for which a peer serves others after the end.
const STAY_SECS: f64 = 2.0;

/// Returns the seconds from `murmur new` until all members train, if they join as soon as there is a ticket.
pub(super) fn start_secs(plan: &RunPlan, members: usize, machine: &Machine) -> f64 {
    let evaluation = EVALUATION_TOKENS * machine.pace.token_secs;
    if plan.from.is_none() {
        return START_SECS * members.min(2) as f64 + evaluation;
    }
    let own = START_SECS + LOAD_SECS * plan.param_count() as f64;
    let join = JOIN_TRIPS * machine.ping_ms / 1000.0 + download(plan, machine.line).1 + own;
    own + evaluation + if members > 1 { join } else { 0.0 }
}

/// Returns the bytes of the model that a new member fetches, and the seconds for that.
pub fn download(plan: &RunPlan, line: Line) -> (u64, f64) {
    let originals = Originals::of(plan);
    let trained = originals
        .as_ref()
        .map_or(4 * plan.model.param_count() as u64, |files| files.bytes);
    let bytes = trained + plan.graph().map_or(0, |graph| graph.outline().bytes);
    // Joiners pass on what they get from the founder, so its upload carries the model about once.
    let mbit = match originals.is_some_and(|files| files.hub.is_some()) {
        true => line.down_mbit,
        false => line.slower_mbit(),
    };
    (bytes, bytes as f64 / (PAYLOAD * mbit * 125_000.0))
}

/// Returns the mean bytes and seconds of a join during a run of so many `rounds`: the start model, the last snapshot, and the
/// updates since then, which have `round_bytes` in each round.
pub(super) fn late_join(
    plan: &RunPlan,
    members: usize,
    line: Line,
    rounds: Option<u64>,
    round_bytes: u64,
) -> (u64, f64) {
    let (interval, rounds) = (plan.shared.storage.snapshot_rounds, rounds.unwrap_or(u64::MAX));
    let snapshot = 4 * plan.model.agreed_layout(&plan.training).total as u64 * u64::from(rounds > interval);
    let bytes = snapshot + round_bytes.saturating_mul(interval.min(rounds)) / 2;
    let (start_bytes, start_secs) = plan.from.as_ref().map_or((0, 0.0), |_| download(plan, line));
    let mbit = line.down_mbit.min(line.up_mbit * (members - 1).max(1) as f64);
    (
        start_bytes + bytes,
        start_secs + bytes as f64 / (PAYLOAD * mbit * 125_000.0),
    )
}

/// Returns the seconds of the one entry test that strangers need if they come together.
pub(super) fn entry_secs(config: &RunConfig, members: usize) -> f64 {
    config.timing.collect_secs * f64::from(members > 1 && config.to_typed().steering.open)
}

/// Returns the seconds from the last trained round until all peers have stopped, without the audits of that round.
pub(super) fn end_secs(members: usize, machine: &Machine) -> f64 {
    let closing = CLOSING_ROUNDS * machine.agree_secs() + STAY_SECS;
    2.0 * EVALUATION_TOKENS * machine.pace.token_secs + if members > 1 { closing } else { 0.0 }
}
