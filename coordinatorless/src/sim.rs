//! A simulator of whole runs, in virtual time. It drives the same state machine ([`crate::protocol::State`]) that real
//! peers run. Links lose, delay, reorder and duplicate messages; peers crash and come back with nothing but their
//! disks.
//!
//! After every step a checker (`check`) tests the invariants, which must hold whatever fails. The same scenario and
//! seed give the same digests on every machine: time is simulated, all random numbers follow from the seed, and all
//! maps are ordered.

mod absences;
mod adversary;
mod check;
mod conditions;
mod fault;
mod scenario;
mod script;
mod shrink;
mod slices;
mod world;

pub use absences::Absences;
pub use adversary::{LiarKind, Liars};
pub use check::{Invariant, Violation};
pub use conditions::{Conditions, Lines, Machines};
pub use fault::{Chaos, Fault, FaultKind};
pub use scenario::{Link, Scenario, ScenarioError};
pub use script::{Planned, Script};
pub use shrink::shrink_under;
pub use slices::{SliceLiars, SliceLie, SliceTrouble, Vanishing};
pub use world::LineUsage;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::config::RunConfig;
use crate::types::{CertifiedRecord, Hash};

/// The result of a simulated run (`murmur-lab sim --json`).
#[derive(Clone, Debug, serde::Serialize)]
pub struct Report {
    /// Whether all invariants held, and every running peer reached the last round.
    pub ok: bool,
    pub scenario: String,
    pub seed: u64,
    pub peers: usize,
    /// The round that every running peer must reach.
    pub rounds: u64,
    /// BLAKE3 over every decided record, with peer and time, and over the root hash of every model.
    pub digest: Hash,
    /// BLAKE3 over every message sent: time, sender, receiver, bytes.
    pub messages_digest: Hash,
    /// Broken invariants.
    pub violations: Vec<Violation>,
    /// For each reason, the number of encoded messages from dishonest peers (liars) that the decoder refused.
    pub refused: std::collections::BTreeMap<String, u64>,
    /// For each kind, the number of notices (reports to the user) of honest peers, such as refused messages. Most kinds
    /// are counted only in runs with liars.
    pub noticed: std::collections::BTreeMap<String, u64>,
    /// Liars that were slashed: banned as proven cheats, with the loss of their points.
    pub slashed: std::collections::BTreeSet<usize>,
    /// For each slashed liar, the round that was decided last when an honest peer first reported the slash.
    pub slashed_after: std::collections::BTreeMap<usize, u64>,
    /// For each liar, the share of its claimed points that it kept.
    pub kept: std::collections::BTreeMap<usize, f64>,
    /// Whether liars held a third of the weight (voting power) or more at some time.
    /// From then on, only the invariants of final decisions are promised.
    pub beyond_model: bool,
    /// All invariants, with the number of checks and failures.
    pub invariants: Vec<Invariant>,
    /// Duration of the run in real seconds.
    pub secs: f64,
    /// Duration of the run in simulated seconds.
    pub virtual_secs: f64,
    /// Median seconds between the arrival of a record's last commit (signed description of a contribution) and the
    /// decision.
    pub agree_secs_median: f64,
    /// The longest time until all peers knew of a crash, in seconds. Measured only in scenarios with `watch`.
    pub crash_noticed_secs: Option<f64>,
    /// How often some peer took a running one for dead, and the number of checks. Measured only in scenarios with
    /// `watch`.
    pub false_alarms: (u64, u64),
    /// Messages sent per peer and round.
    pub msgs_per_peer_round: f64,
    /// Bytes sent per peer and round.
    pub bytes_per_peer_round: f64,
    /// Messages of each kind per peer and round.
    pub kinds_per_peer_round: std::collections::BTreeMap<&'static str, f64>,
    /// Peak memory of this process in bytes; 0 if the system does not report it.
    pub peak_mem_bytes: u64,
}

/// The results of [`measure`].
#[derive(Clone, Debug)]
pub struct Measured {
    pub report: Report,
    /// `None` if the conditions have no lines.
    pub lines: Option<LineUsage>,
    pub config: Arc<RunConfig>,
    /// The records that the first peer had stored at the end.
    pub records: Vec<Arc<CertifiedRecord>>,
}

/// Runs a scenario to its end. With lines, it measures the share of the time spent training, and the uploads.
pub fn measure(conditions: &Conditions, scenario: &Scenario) -> Measured {
    let mut world = world::World::under(conditions, scenario);
    let report = play(&mut world, scenario);
    let (config, records) = world.saved();
    Measured {
        report,
        lines: world.line_usage(),
        config,
        records,
    }
}

fn play(world: &mut world::World, scenario: &Scenario) -> Report {
    let began = std::time::Instant::now();
    world.run();
    let (digest, violations) = world.finish();
    let per = (scenario.peers as f64 * scenario.rounds as f64).max(1.0);
    Report {
        ok: violations.is_empty(),
        scenario: scenario.name.clone(),
        seed: scenario.seed,
        peers: scenario.peers,
        rounds: scenario.rounds,
        digest,
        messages_digest: world.messages_digest(),
        violations,
        beyond_model: world.had_too_many_liars(),
        invariants: world.invariants(),
        refused: std::mem::take(&mut world.refused),
        noticed: std::mem::take(&mut world.noticed),
        slashed: world.slashed.keys().copied().collect(),
        slashed_after: world.slashed.iter().map(|(liar, round)| (*liar, round.0)).collect(),
        kept: world.kept_points(),
        secs: began.elapsed().as_secs_f64(),
        virtual_secs: world.now() as f64 / 1e6,
        agree_secs_median: world.median_agreement() as f64 / 1e6,
        crash_noticed_secs: world
            .liveness
            .detection_times
            .iter()
            .max()
            .map(|secs| *secs as f64 / 1e6),
        false_alarms: (world.liveness.false_alarms, world.liveness.checks),
        msgs_per_peer_round: world.messages as f64 / per,
        bytes_per_peer_round: world.bytes as f64 / per,
        kinds_per_peer_round: world
            .kinds
            .iter()
            .map(|(kind, count)| (*kind, *count as f64 / per))
            .collect(),
        peak_mem_bytes: peak_memory(),
    }
}

/// The result of running one scenario with many seeds.
#[derive(Debug)]
pub struct Seeds {
    /// The number of runs in which all invariants held.
    pub passed: u64,
    /// The number of passed runs in which liars held a third of the weight or more at some time, so that the invariants
    /// were no longer promised.
    pub beyond: u64,
    /// The report of a run in which an invariant failed. If several failed, this is the one with the lowest seed.
    pub failed: Option<Report>,
}

impl Seeds {
    /// A sweep shows too little if its checks were off in more of its seeds.
    pub const MOST_UNCHECKED_PERCENT: u64 = 33;

    /// Whether enough seeds had their checks on. One unchecked seed says nothing about the share.
    pub fn are_mostly_checked(&self) -> bool {
        self.beyond <= 1.max(self.passed * Self::MOST_UNCHECKED_PERCENT / 100)
    }
}

/// Runs `count` seeds, beginning with the scenario's own, on all cores. Starts no further run once one has failed.
pub fn run_seeds_under(conditions: &Conditions, scenario: &Scenario, count: u64) -> Seeds {
    let next = AtomicU64::new(0);
    let (passed, beyond) = (AtomicU64::new(0), AtomicU64::new(0));
    let failed: Mutex<Option<Report>> = Mutex::new(None);
    let worker = || {
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let failed = || failed.lock().unwrap_or_else(PoisonError::into_inner);
            if at >= count || failed().is_some() {
                return;
            }
            let seed = scenario.seed.wrapping_add(at);
            let seeded = Scenario {
                seed,
                ..scenario.clone()
            };
            let report = measure(conditions, &seeded).report;
            if report.ok {
                passed.fetch_add(1, Ordering::Relaxed);
                beyond.fetch_add(u64::from(report.beyond_model), Ordering::Relaxed);
                continue;
            }
            let mut first = failed();
            if first.as_ref().is_none_or(|first| seed < first.seed) {
                *first = Some(report);
            }
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        for _ in 0..cores {
            scope.spawn(worker);
        }
    });
    Seeds {
        passed: passed.into_inner(),
        beyond: beyond.into_inner(),
        failed: failed.into_inner().unwrap_or_else(PoisonError::into_inner),
    }
}

/// Returns the peak memory of this process in bytes (`VmHWM` in `/proc/self/status`), or 0 if it is unknown.
fn peak_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmHWM"));
    let kib = line
        .and_then(|line| line.split_whitespace().nth(1))
        .and_then(|kib| kib.parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}

#[cfg(test)]
mod tests;
