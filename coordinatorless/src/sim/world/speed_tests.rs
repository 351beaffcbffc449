//! Simulated speed tests. The speed in the scenario determines how much work a peer claims to have computed, and
//! whether the opening of a claim (the data that proves it) is valid.

use super::{Item, World};
use crate::chain::speed_tests::{Key, SpeedTest, operations};
use crate::protocol::event::{Event, SpeedAnswer, SpeedCheck, SpeedTask};
use crate::types::*;

/// Operations per microsecond of a peer with speed 1 in the scenario.
const OPERATIONS: f64 = 100_000.0;
/// The share of the time until the deadline in which a peer computes. The rest is left for messages.
const COMPUTE_SHARE: f64 = 0.6;
/// Rows and columns of all matrices.
const SIDE: u32 = 256;
/// Bytes of an opening.
const OPENING_BYTES: f64 = 600_000.0;
/// The time to check an opening.
const CHECK_TIME: Micros = 300_000;

impl World {
    /// The speed of this peer, in operations a microsecond.
    fn true_speed(&self, at: usize) -> f64 {
        OPERATIONS * self.speed(at)
    }

    pub(super) fn run_speed_test(&mut self, at: usize, task: SpeedTask) {
        let left = self.global(at, task.until).saturating_sub(self.now);
        let time = (left as f64 * COMPUTE_SHARE) as Micros;
        let product = 2.0 * f64::from(SIDE).powi(3);
        let products = (self.true_speed(at) * self.occupy_for_test(at, time) as f64 / product) as u32;
        let answer = SpeedAnswer {
            branch: task.branch,
            requested_in: task.requested_in,
            chains: vec![SpeedChain {
                side: SIDE,
                products: (products / 4 * 4).max(4),
                depth: 4,
            }],
            root: Hash::of(&task.seed),
        };
        let life = self.peers[at].life;
        let event = Box::new(Event::SpeedAnswered(answer));
        self.peers[at].last_speed_test = Some((life, task.requested_in));
        self.push(self.now + time, Item::Event { peer: at, life, event });
    }

    /// Opens the results of the peer's speed test to other members, unless the peer has restarted since the test.
    pub(super) fn open_speed(&mut self, at: usize, test: &SpeedTest) {
        let (life, key) = (self.peers[at].life, test.key());
        if self.peers[at].last_speed_test != Some((life, test.requested_in)) {
            return;
        }
        self.peers[at].openings.insert(key);
        let outcome = Ok(());
        let event = Box::new(Event::SpeedChecked { key, outcome });
        self.push(self.now + CHECK_TIME, Item::Event { peer: at, life, event });
    }

    pub(super) fn check_opening(&mut self, at: usize, check: SpeedCheck) {
        let SpeedCheck { test, providers, .. } = check;
        let key = test.key();
        let there = |of: &usize| self.peers[*of].state.is_some() && self.partition[*of] == self.partition[at];
        let mut known = providers.iter().flat_map(|id| self.processes(id));
        let found = known.any(|of| there(&of) && self.peers[of].openings.contains(&key));
        if !found || !self.peers[at].checking.insert(key) {
            return;
        }
        let claimed = test.claim.as_ref().map_or(0, |claim| operations(&claim.chains));
        let window = micros(self.config.verification.speed_test_secs);
        let could = self
            .index
            .get(&test.member)
            .map_or(0.0, |of| self.true_speed(*of) * window as f64);
        let outcome = match claimed as f64 <= could {
            true => Ok(()),
            false => Err("rows that were not computed".to_owned()),
        };
        let transfer = OPENING_BYTES / self.scenario.link.bandwidth + 2.0 * self.scenario.link.latency_ms / 1000.0;
        let life = self.peers[at].life;
        let event = Box::new(Event::SpeedChecked { key, outcome });
        let when = self.now + (transfer * 1e6) as Micros + CHECK_TIME;
        self.push(when, Item::Event { peer: at, life, event });
    }

    /// Notes that a peer has checked an opening. If the opening is valid (`holds`), the peer serves it to others from
    /// now on.
    pub(super) fn on_opening_checked(&mut self, at: usize, key: Key, holds: bool) {
        let peer = &mut self.peers[at];
        peer.checking.remove(&key);
        if holds {
            peer.openings.insert(key);
        }
    }

    /// Checks that the speed that the members agreed on is not above the member's true speed.
    pub(super) fn check_agreed_speed(&mut self, at: usize, member: PeerId, asked: Round, shown: u64) {
        let has = self.index.get(&member).map_or(0.0, |of| self.true_speed(*of));
        self.checker.check_speed(at, asked, shown as f64, has);
    }
}
