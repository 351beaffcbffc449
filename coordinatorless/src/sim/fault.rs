//! Faults of a simulated run: listed in the scenario, or drawn from the seed ([`Chaos`]).

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;
use serde::{Deserialize, Serialize};

use super::adversary::{LiarKind, Liars};

/// A planned event of a simulated run: a fault, the repair of an earlier one, or peers that join or leave.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// Seconds after the start.
    pub at_secs: f64,
    pub peers: Vec<usize>,
    pub kind: FaultKind,
    /// Duration of the fault or of a write to the log, or the distance that a clock jumps, in seconds. Only some kinds
    /// of faults have this value.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub secs: f64,
    /// The speed of the clock ([`FaultKind::Drift`]); 1 is the right speed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub rate: f64,
}

impl Fault {
    /// Whether this entry repairs an earlier fault. Such entries stay when a scenario is shortened, because a run
    /// without repairs may make no progress even if the protocol is correct.
    pub fn is_repair(&self) -> bool {
        match self.kind {
            FaultKind::Heal | FaultKind::Restart | FaultKind::RestartWithoutWal | FaultKind::Join => true,
            FaultKind::SlowDisk => self.secs == 0.0,
            FaultKind::Drift => self.rate == 1.0,
            _ => false,
        }
    }
}

fn is_zero(value: &f64) -> bool {
    *value == 0.0
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// The process ends. Only its disk stays.
    Crash,
    /// The process starts again from its disk.
    Restart,
    /// The process starts again, and its write-ahead log is gone.
    RestartWithoutWal,
    /// The power fails during the next write to the log, so the entry is lost. The power comes back after `secs`.
    PowerLoss,
    /// The process is paused for `secs`. Then it receives all messages of that time at once.
    Pause,
    /// From now on each write to the log takes `secs`; 0 repairs the disk.
    SlowDisk,
    /// From now on the peer's clock runs at `rate`; 1 repairs the clock.
    Drift,
    /// The peer's clock jumps ahead by `secs`, or back if that is negative.
    ClockJump,
    /// The peer's directory is copied, and a service manager keeps a process running on each copy. Both processes count
    /// as liars, for which nothing is promised.
    DuplicateKey,
    /// Messages that these peers send are lost. The peers still receive messages.
    Mute,
    /// These peers form a part of their own, cut off from all others.
    Partition,
    /// All links work again.
    #[default]
    Heal,
    /// A peer that is not one of the first members starts and asks to join.
    Join,
    /// A member leaves the run.
    Leave,
}

/// By how many seconds a clock jumps in a random fault: one of these values. Negative ones set the clock back.
const CLOCK_JUMPS: [f64; 6] = [3.0, -3.0, 40.0, -40.0, 7200.0, -7200.0];

/// Random faults, which follow from the seed. After them everything works again, and the run must make progress.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chaos {
    /// The number of faults.
    pub faults: usize,
    /// No fault comes before this time, in seconds after the start.
    pub from_secs: f64,
    /// All faults are over at this time.
    pub until_secs: f64,
    /// The number of liars, which should be less than a third of the peers. The seed determines which peers lie, and
    /// how.
    #[serde(default)]
    pub liars: usize,
}

impl Chaos {
    /// The liars that this seed draws.
    pub fn draw_liars(&self, seed: u64, peers: usize) -> Vec<Liars> {
        let mut rng = ChaCha12Rng::from_seed(blake3::derive_key("murmur/v1/sim-chaos-liars", &seed.to_le_bytes()));
        let mut rest: Vec<usize> = (0..peers).collect();
        let liars = (0..self.liars.min(peers)).map(|_| Liars {
            kind: LiarKind::ALL[rng.random_range(0..LiarKind::ALL.len())],
            peers: vec![rest.swap_remove(rng.random_range(0..rest.len()))],
        });
        liars.collect()
    }

    /// The faults that this seed draws.
    ///
    /// At most two thirds of the `validators` lose their logs. If more did, the run would wait for their owners (restart, R19).
    pub fn draw(&self, seed: u64, peers: usize, validators: &[usize]) -> Vec<Fault> {
        let seed = blake3::derive_key("murmur/v1/sim-chaos", &seed.to_le_bytes());
        let mut rng = ChaCha12Rng::from_seed(seed);
        let (mut all, mut without_log) = (Vec::new(), BTreeSet::new());
        let mut may_lose_log = |peer: usize| {
            if !validators.contains(&peer) {
                return true;
            }
            without_log.insert(peer);
            3 * without_log.len() <= 2 * validators.len()
        };
        let span = (self.until_secs - self.from_secs).max(0.0);
        for _ in 0..self.faults {
            let at_secs = self.from_secs + rng.random_range(0.0..=1.0) * span;
            let end = (at_secs + rng.random_range(1.0..30.0)).min(self.until_secs);
            let some = rng.random_range(1..=peers.div_ceil(2));
            let hit: Vec<usize> = (0..peers).filter(|_| rng.random_range(0..peers) < some).collect();
            let one = vec![rng.random_range(0..peers)];
            let fault = |at_secs: f64, peers: &[usize], kind| Fault {
                at_secs,
                peers: peers.to_vec(),
                kind,
                ..Fault::default()
            };
            match rng.random_range(0..10u32) {
                0 => all.extend([
                    fault(at_secs, &hit, FaultKind::Crash),
                    fault(end, &hit, FaultKind::Restart),
                ]),
                // A peer that lost its log does not vote until the next decision. If the run has liars too, the honest
                // voters that are left may be too few to decide. So the peer then keeps its log.
                1 => all.extend([
                    fault(at_secs, &one, FaultKind::Crash),
                    fault(
                        end,
                        &one,
                        if self.liars == 0 && may_lose_log(one[0]) {
                            FaultKind::RestartWithoutWal
                        } else {
                            FaultKind::Restart
                        },
                    ),
                ]),
                2 => all.push(Fault {
                    secs: (end - at_secs).min(10.0),
                    ..fault(at_secs, &one, FaultKind::PowerLoss)
                }),
                3 => all.push(Fault {
                    secs: end - at_secs,
                    ..fault(at_secs, &hit, FaultKind::Pause)
                }),
                4 => all.extend([
                    Fault {
                        secs: rng.random_range(0.05..0.5),
                        ..fault(at_secs, &hit, FaultKind::SlowDisk)
                    },
                    fault(end, &hit, FaultKind::SlowDisk),
                ]),
                5 => all.push(Fault {
                    rate: rng.random_range(0.8..1.25),
                    ..fault(at_secs, &one, FaultKind::Drift)
                }),
                6 => all.push(fault(at_secs, &one, FaultKind::Mute)),
                7 => all.push(Fault {
                    secs: CLOCK_JUMPS[rng.random_range(0..CLOCK_JUMPS.len())],
                    ..fault(at_secs, &hit, FaultKind::ClockJump)
                }),
                // At most one key is duplicated: its peer counts as a liar, and liars must stay below a third of the
                // weight (voting power).
                8 if self.liars == 0 && !all.iter().any(|one| one.kind == FaultKind::DuplicateKey) => {
                    all.push(fault(at_secs, &one, FaultKind::DuplicateKey));
                }
                _ => all.push(fault(at_secs, &hit, FaultKind::Partition)),
            }
            if rng.random_bool(0.3) {
                all.push(fault(end, &[], FaultKind::Heal));
            }
        }
        let everyone: Vec<usize> = (0..peers).collect();
        for kind in [
            FaultKind::Heal,
            FaultKind::Restart,
            FaultKind::SlowDisk,
            FaultKind::Drift,
        ] {
            all.push(Fault {
                at_secs: self.until_secs + 0.001,
                peers: everyone.clone(),
                kind,
                secs: 0.0,
                rate: 1.0,
            });
        }
        all.sort_by(|a, b| a.at_secs.total_cmp(&b.at_secs));
        all
    }
}
