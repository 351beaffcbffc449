//! The table `[absences]` of a scenario: long sign-offs, power cuts and splits of most members, drawn from the seed.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use serde::{Deserialize, Serialize};

use super::adversary::{LiarKind, Liars};
use super::fault::{Fault, FaultKind};
use super::scenario::Scenario;

const SHORTEST_SECS: f64 = 30.0;
/// The members of one event leave and return within this many seconds of each other.
const SPREAD_SECS: f64 = 20.0;

/// Random absences, one after the other. All members are back after the last one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Absences {
    pub events: usize,
    /// The first event comes after this many seconds.
    pub from_secs: f64,
    pub longest_secs: f64,
    /// Peers that never go away. They lie in three of four seeds.
    pub liars: Vec<usize>,
}

impl Absences {
    pub(super) fn is_valid(&self) -> bool {
        self.events <= 1000
            && (0.0..=1e9).contains(&self.from_secs)
            && (self.events == 0 || (SHORTEST_SECS..=1e9).contains(&self.longest_secs))
    }

    /// Adds the faults and the liars that the scenario's seed draws.
    pub(super) fn add_to(&self, scenario: &mut Scenario) {
        let seed = blake3::derive_key("murmur/v1/sim-absences", &scenario.seed.to_le_bytes());
        let mut rng = ChaCha12Rng::from_seed(seed);
        let (liars, honest): (Vec<usize>, Vec<usize>) = (0..scenario.peers).partition(|at| self.liars.contains(at));
        let kind = match rng.random_range(0..4) {
            0 => None,
            1 => Some(LiarKind::FalseAccuser),
            _ => Some(LiarKind::ALL[rng.random_range(0..LiarKind::ALL.len())]),
        };
        scenario.liars.extend(kind.map(|kind| Liars { kind, peers: liars }));
        let mut start = self.from_secs;
        for _ in 0..self.events {
            start += rng.random_range(0.0..SPREAD_SECS);
            let end = start + rng.random_range(SHORTEST_SECS..=self.longest_secs);
            scenario.faults.extend(draw_event(&mut rng, &honest, start, end));
            start = end + SPREAD_SECS;
        }
        scenario
            .faults
            .sort_by(|one, other| one.at_secs.total_cmp(&other.at_secs));
    }
}

fn draw_event(rng: &mut ChaCha12Rng, honest: &[usize], start: f64, end: f64) -> Vec<Fault> {
    let fault = |at_secs, peers: &[usize], kind| Fault {
        at_secs,
        peers: peers.to_vec(),
        kind,
        ..Fault::default()
    };
    let chance = if rng.random_bool(0.5) { 1.0 } else { 0.5 };
    let mut absent = honest.to_vec();
    absent.retain(|_| rng.random_bool(chance));
    let kind = [FaultKind::Leave, FaultKind::Crash, FaultKind::Partition][rng.random_range(0..3)];
    if kind == FaultKind::Partition {
        // Some members change sides while the others regroup.
        let mut later = honest.to_vec();
        later.retain(|peer| absent.contains(peer) || rng.random_bool(0.5));
        return vec![
            fault(start, &absent, kind),
            fault(start + rng.random_range(0.0..SPREAD_SECS), &later, kind),
            fault(end, &[], FaultKind::Heal),
        ];
    }
    let spread = if rng.random_bool(0.5) { SPREAD_SECS } else { 0.0 };
    let away_and_back = |peer: usize| {
        [
            fault(start + rng.random_range(0.0..=spread), &[peer], kind),
            // A service manager ends a peer that is still handing over.
            fault(end, &[peer], FaultKind::Crash),
            fault(end + rng.random_range(0.0..=spread), &[peer], FaultKind::Restart),
        ]
    };
    absent.into_iter().flat_map(away_and_back).collect()
}
