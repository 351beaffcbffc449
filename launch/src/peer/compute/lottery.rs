//! Computes and checks proofs of work ([`gradient_verify::lottery`]), for the entry test of an open run and for speed tests.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coordinatorless::chain::lottery::{DEPTH, Proof, SIDE, WINNERS};
use coordinatorless::node::Lottery;
use coordinatorless::types::PeerId;
use gradient_verify::lottery::{FIRST, Factor, LAST, MODULUS, Winners};
use observer::output::describe;
use tch::Device;
use trainer::exact_matmul::RoundedProducts;
use trainer::local_round::set_threads;

use super::priority::lower_priority;
use crate::device::fault::catch;

/// The number of rows that a device computes at once doubles while they take less than this.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// The most rows at once. They take 200 MB of a GPU.
const MOST_ROWS: u64 = 8192;
/// Each device of a peer has this many counters for itself.
const DEVICE_COUNTERS: u64 = 1 << 48;

/// One peer's part in a test.
#[derive(Clone, Copy)]
pub struct Game<'a> {
    pub factor: &'a Factor,
    pub key: PeerId,
    pub deadline: Instant,
    pub is_wanted: &'a (dyn Fn() -> bool + Sync),
}

impl Game<'_> {
    /// Computes rows on a device, from the counter `first` on, for as long as they end before the deadline. A device without a
    /// proof goes on beyond it: the deadline leaves time for the delivery, and a late proof is better than none.
    ///
    /// # Errors
    /// The device has failed.
    pub fn play(&self, device: Device, first: u64) -> Result<Winners> {
        let products = RoundedProducts::new(self.factor.columns(), SIDE, MODULUS, device)?;
        let (mut winners, mut next, mut rows, mut took) = (Winners::default(), first, WINNERS as u64, Duration::ZERO);
        while (Instant::now() + took < self.deadline || winners.proof().is_none()) && (self.is_wanted)() {
            let began = Instant::now();
            self.factor.play(&self.key, next..next + rows, &mut winners, |values| {
                products.through(values, FIRST, DEPTH, LAST)
            })?;
            (next, took) = (next + rows, began.elapsed());
            if took < BATCH_TIME && rows < MOST_ROWS {
                (rows, took) = (2 * rows, 2 * took);
            }
        }
        Ok(winners)
    }

    /// Returns a GPU's winners if voters would accept them. A card that rounds in another way would spoil the whole application.
    fn checked(&self, winners: Winners, device: Device) -> Result<Winners> {
        let proof = winners.proof().filter(|_| device != Device::Cpu);
        ensure!(
            proof.is_none_or(|proof| self.factor.check(&self.key, &proof)),
            "its matrix products are not exact, so voters would refuse them. Use another --device, or ask the founder for a pass"
        );
        Ok(winners)
    }
}

/// The factor of the latest challenge, which all its proofs share.
#[derive(Default)]
pub struct Factors(Mutex<Option<Arc<Factor>>>);

impl Factors {
    pub fn of(&self, challenge: &[u8; 32]) -> Arc<Factor> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|factor| factor.challenge() != challenge);
        last.get_or_insert_with(|| Arc::new(Factor::new(challenge))).clone()
    }
}

/// Takes the entry tests of an open run.
pub struct Entrant {
    me: PeerId,
    devices: Vec<Device>,
    threads: usize,
    factors: Factors,
}

impl Entrant {
    pub fn new(me: PeerId, devices: Vec<Device>, threads: usize) -> Self {
        Self {
            me,
            devices,
            threads,
            factors: Factors::default(),
        }
    }
}

impl Lottery for Entrant {
    fn play(&self, challenge: &[u8; 32], deadline: Instant, is_wanted: &(dyn Fn() -> bool + Sync)) -> Option<Proof> {
        let game = Game {
            factor: &self.factors.of(challenge),
            key: self.me,
            deadline,
            is_wanted,
        };
        let play = |device: Device, first: u64| {
            lower_priority();
            set_threads((self.threads / self.devices.len()).max(1));
            let winners = catch(|| game.checked(game.play(device, first)?, device));
            let warn =
                |error: &anyhow::Error| tracing::warn!("a device takes no part in the entry test: {}", describe(error));
            winners.inspect_err(warn).ok()
        };
        std::thread::scope(|scope| {
            let each = (0..).zip(&self.devices);
            let threads: Vec<_> = each
                .map(|(at, device)| scope.spawn(move || play(*device, at * DEVICE_COUNTERS)))
                .collect();
            let winners = threads.into_iter().filter_map(|thread| thread.join().ok()?);
            winners.reduce(Winners::and)?.proof()
        })
    }

    fn check(&self, challenge: &[u8; 32], key: &PeerId, proof: &Proof) -> bool {
        self.factors.of(challenge).check(key, proof)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_device_goes_on_until_it_has_a_proof_or_the_test_is_over() {
        let factor = &Factor::new(&[5; 32]);
        for is_open in [true, false] {
            let game = Game {
                factor,
                key: PeerId([1; 32]),
                deadline: Instant::now(),
                is_wanted: &|| is_open,
            };
            let proof = game.play(Device::Cpu, 0).unwrap().proof();
            assert_eq!(proof.is_some_and(|proof| factor.check(&game.key, &proof)), is_open);
        }
    }

    #[test]
    fn a_card_with_wrong_products_is_left_out() {
        let game = Game {
            factor: &Factor::new(&[5; 32]),
            key: PeerId([1; 32]),
            deadline: Instant::now(),
            is_wanted: &|| true,
        };
        let products = RoundedProducts::new(game.factor.columns(), SIDE, MODULUS, Device::Cpu).unwrap();
        for error in [0, 1] {
            let through = |rows: &[i16]| {
                let ends = products.through(rows, FIRST, DEPTH, LAST);
                ends.map(|ends| ends.into_iter().map(|value| value + error).collect())
            };
            let mut winners = Winners::default();
            game.factor.play(&game.key, 0..256, &mut winners, through).unwrap();
            assert_eq!(game.checked(winners, Device::Cuda(0)).is_ok(), error == 0);
        }
    }
}
