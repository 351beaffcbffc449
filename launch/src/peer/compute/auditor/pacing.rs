//! Spreads a replay over several rounds, so that most of it falls into their exchanges. A replay beside training halves
//! this peer's speed, and all members would wait for it.

use coordinatorless::chain::vesting;
use std::ops::Range;
use std::time::{Duration, Instant};

use coordinatorless::chain::ChainState;
use coordinatorless::chain::audits::{AuditTask, trace_request_deadline};
use coordinatorless::config::RunConfig;
use observer::events::{Doing, Stage};
use tokio::sync::watch::Receiver;

use crate::run_file::replay_rounds;

const POLL: Duration = Duration::from_millis(20);
/// The rounds at full speed that a replay keeps before its deadline: all that the default `verdict_rounds` give.
const KEPT_ROUNDS: u64 = 3;

/// When the steps of one replay are due. By default, all are.
#[derive(Default)]
pub struct Pacing {
    rounds: Range<u64>,
    steps: u64,
}

impl Pacing {
    /// `config` has the settings of the audited round. A dispute never waits, nor does an audit that a member needs for its pay.
    pub fn of(chain: &ChainState, config: &RunConfig, task: &AuditTask, steps: u64) -> Self {
        let account = chain.ledger.get(&task.contribution.member);
        if task.draw > 0
            || account.is_some_and(|account| account.proofs < vesting::needed_proofs(chain.view(config), account))
        {
            return Self::default();
        }
        let first = chain.agreed.round.next().0;
        let deadline = trace_request_deadline(&config.verification, task.work.round).next().0;
        let rounds = first..deadline.saturating_sub(KEPT_ROUNDS).min(first + replay_rounds(config));
        Self { rounds, steps }
    }

    /// Waits while this peer trains, until `step` is due or other work comes. Returns the time that it has waited.
    pub fn wait(&self, step: u32, stage: &Receiver<Option<Stage>>, has_other_work: impl Fn() -> bool) -> Duration {
        let began = Instant::now();
        let can_wait = |stage: &Stage| stage.doing == Doing::Training && self.can_wait(step.into(), stage.round);
        let is_busy = || stage.has_changed().is_ok() && stage.borrow().as_ref().is_some_and(can_wait);
        while is_busy() && !has_other_work() {
            std::thread::sleep(POLL);
        }
        began.elapsed()
    }

    /// Returns whether a step is not yet due while this peer trains `round`.
    fn can_wait(&self, step: u64, round: u64) -> bool {
        let Range { start, end } = self.rounds;
        self.rounds.contains(&round) && step * (end - start) >= (round - start) * self.steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACING: Pacing = Pacing {
        rounds: 11..15,
        steps: 8,
    };

    fn at(round: u64, doing: Doing) -> Option<Stage> {
        Some(Stage {
            round,
            doing,
            since: 0.0,
            until: None,
        })
    }

    #[test]
    fn the_steps_become_due_evenly_and_all_by_the_last_round() {
        let due = |pacing: &Pacing, round| (0..8).filter(|step| !pacing.can_wait(*step, round)).count();
        assert_eq!(
            [3, 11, 12, 13, 14, 15].map(|round| due(&PACING, round)),
            [8, 0, 2, 4, 6, 8]
        );
        assert_eq!(due(&Pacing::default(), 11), 8);
    }

    #[test]
    fn a_step_waits_for_the_exchange_or_a_later_round_or_the_end_of_the_peer() {
        for next in [at(11, Doing::Exchanging), at(12, Doing::Training), None] {
            let (training, stage) = tokio::sync::watch::channel(at(11, Doing::Training));
            let replay = std::thread::spawn(move || PACING.wait(0, &stage, || false));
            std::thread::sleep(3 * POLL);
            assert!(!replay.is_finished());
            match next {
                Some(_) => training.send(next).unwrap(),
                None => drop(training),
            }
            replay.join().unwrap();
        }
    }

    #[test]
    fn other_work_ends_the_wait() {
        let (_training, stage) = tokio::sync::watch::channel(at(11, Doing::Training));
        let looks = std::cell::Cell::new(0);
        PACING.wait(0, &stage, || looks.replace(looks.get() + 1) == 2);
        assert_eq!(looks.get(), 3);
    }
}
