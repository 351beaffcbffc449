//! Shares each machine among its peers and their jobs, and compares the liars' votes with their hardware.

use std::collections::{BTreeMap, BTreeSet};

use super::World;
use crate::sim::conditions::Machines;
use crate::types::{Micros, Round};
use crate::voters::Voters;

/// All machines. Each has the number of its first peer.
#[derive(Default)]
pub(super) struct Hardware {
    /// The machine of each peer that shares one.
    shared: BTreeMap<usize, usize>,
    bookings: BTreeMap<usize, Booking>,
    /// The largest share of the running machines' speed that liars have had.
    liars_share: f64,
    take_turns: bool,
}

/// The times up to which a machine is taken. A job that is stopped early keeps its time.
#[derive(Default)]
struct Booking {
    jobs: Micros,
    speed_tests: Micros,
    /// Further replays wait until this time, or until the machine has trained.
    reserved_for_training: Micros,
}

impl Hardware {
    pub fn new(machines: &Machines) -> Self {
        let groups = machines.shared.iter();
        Self {
            shared: groups
                .flat_map(|group| group.iter().map(|peer| (*peer, group[0])))
                .collect(),
            take_turns: machines.take_turns,
            ..Self::default()
        }
    }
}

impl World {
    fn machine(&self, at: usize) -> usize {
        let shared = self.hardware.as_ref().and_then(|all| all.shared.get(&at));
        shared.copied().unwrap_or(at)
    }

    fn booking(&mut self, at: usize) -> Option<&mut Booking> {
        let machine = self.machine(at);
        Some(self.hardware.as_mut()?.bookings.entry(machine).or_default())
    }

    /// The number of running peers on a peer's machine.
    pub(super) fn keys_on_machine(&self, at: usize) -> u64 {
        let is_there = |other: &usize| self.machine(*other) == self.machine(at) && self.peers[*other].state.is_some();
        (0..self.peers.len()).filter(is_there).count().max(1) as u64
    }

    /// The relative speed of a peer's machine.
    pub(super) fn speed(&self, at: usize) -> f64 {
        self.scenario.speeds.get(self.machine(at)).copied().unwrap_or(1.0)
    }

    /// The time at which a peer's next job can begin.
    pub(super) fn free_from(&mut self, at: usize) -> Micros {
        self.booking(at).map_or(0, |booking| booking.jobs).max(self.now)
    }

    /// Queues a job that takes `time`, and returns its end.
    pub(super) fn occupy(&mut self, at: usize, time: Micros) -> Micros {
        let end = self.free_from(at).saturating_add(time);
        if let Some(booking) = self.booking(at) {
            booking.jobs = end;
        }
        end
    }

    /// Gives back the unused `time` at the end of a job, unless another job is queued behind it.
    pub(super) fn vacate(&mut self, at: usize, time: std::ops::Range<Micros>) {
        if let Some(booking) = self.booking(at).filter(|booking| booking.jobs == time.end) {
            booking.jobs = time.start;
        }
    }

    /// Keeps further replays off a peer's machine until `end`, if machines take turns.
    pub(super) fn reserve_for_training(&mut self, at: usize, end: Micros) {
        let take_turns = self.hardware.as_ref().is_some_and(|all| all.take_turns);
        if take_turns && let Some(booking) = self.booking(at) {
            booking.reserved_for_training = end;
        }
    }

    pub(super) fn is_reserved_for_training(&mut self, at: usize) -> bool {
        let now = self.now;
        self.booking(at)
            .is_some_and(|booking| now < booking.reserved_for_training)
    }

    /// Returns how much of the next `time` other speed tests leave to this peer's. Later jobs wait that much longer.
    pub(super) fn occupy_for_test(&mut self, at: usize, time: Micros) -> Micros {
        let end = self.now + time;
        let Some(booking) = self.booking(at) else { return time };
        let left = end.saturating_sub(booking.speed_tests).min(time);
        booking.speed_tests = booking.speed_tests.max(end);
        self.occupy(at, left);
        left
    }

    /// Checks the liars' weight (voting power). Once they have a third or more, only the invariants of final decisions are promised.
    pub(super) fn check_liars_weight(&mut self, at: usize, round: Round, voters: &Voters) {
        if self.is_faulty(at) || self.checker.has_validators {
            return;
        }
        let faulty = self.liars.peers().chain(self.duplicates.keys().copied());
        let lying: u64 = faulty.map(|at| voters.weight_of(&self.peers[at].keys.id())).sum();
        let has_third = lying > 0 && u128::from(lying) * 3 >= u128::from(voters.total());
        if let Some(hardware) = self.note_liars_hardware() {
            let votes = has_third.then(|| lying as f64 / voters.total() as f64);
            self.checker.check_takeover(at, round, votes, hardware);
        }
        self.checker.too_many_liars |= has_third;
    }

    /// Returns the largest share of the hardware that liars have had so far, if the conditions have machines.
    fn note_liars_hardware(&mut self) -> Option<f64> {
        let earlier = self.hardware.as_ref()?.liars_share;
        let speed = |counts: &dyn Fn(usize) -> bool| {
            let running = (0..self.peers.len()).filter(|at| self.peers[*at].state.is_some() && counts(*at));
            let machines: BTreeSet<usize> = running.map(|at| self.machine(at)).collect();
            machines.into_iter().map(|machine| self.speed(machine)).sum::<f64>()
        };
        let share = earlier.max(speed(&|at| self.is_faulty(at)) / speed(&|_| true));
        self.hardware.as_mut()?.liars_share = share;
        Some(share)
    }
}
