//! Speed tests. A record (what the members agreed on in a round) asks a member to play the [`lottery`](super::lottery) until a
//! deadline, and to sign a *claim*: as many operations as its proof shows, and the hash of that proof. A later record asks
//! for the proof itself. This module does that for this peer, and checks the proofs of other members. The training thread
//! plays between two of its steps.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, anyhow};
use bytes::Bytes;
use coordinatorless::chain::lottery::Proof;
use coordinatorless::chain::speed_tests::{AcceptedClaim, MAX_PRODUCTS, SpeedTest, operations};
use coordinatorless::node::{CheckSpeed, TrainerEvent};
use coordinatorless::protocol::event::{SpeedAnswer, SpeedTask};
use coordinatorless::types::{Hash, PeerId, Round, SpeedChain};
use coordinatorless::wire::Canonical;
use gradient_verify::lottery::Factor;
use observer::output::describe;
use tch::Device;

use super::lottery::{Factors, Game};
use crate::device::fault::{Fault, catch};

/// The share of the time until the deadline that is used for computing. The claim needs the rest to reach the others.
const SHARE: f64 = 0.75;
/// Number of answers that this peer keeps until a record asks for them.
const KEPT: usize = 2;

/// A task for the training thread: one step of a speed test.
pub enum Task {
    /// Play the lottery, and claim what its proof shows.
    Prove {
        /// The request, with the seed from which the matrices follow.
        order: SpeedTask,
        /// The time at which the claim is due.
        deadline: Instant,
    },
    /// Send the proof that a record asks for.
    Open(Box<SpeedTest>),
}

fn root_of(proof: &Proof) -> Hash {
    Hash::of(&proof.to_canonical())
}

/// Expresses the operations that a proof shows as products of square matrices, which is how a claim counts them.
fn chains_of(proof: &Proof) -> Vec<SpeedChain> {
    let chain = |side: u32| {
        let products = proof.operations() / (2 * u128::from(side).pow(3));
        SpeedChain {
            side,
            products: products.min(MAX_PRODUCTS.into()) as u32,
            depth: 1,
        }
    };
    let small = chain(256);
    vec![if small.products < MAX_PRODUCTS {
        small
    } else {
        chain(4096)
    }]
}

/// Takes this peer's speed tests, and keeps each proof until a record asks for it.
pub struct Prover {
    me: PeerId,
    /// The device that computes the answers: the first one of this peer.
    device: Device,
    answers: VecDeque<(Round, Proof)>,
    /// Why the GPU cannot be used any more.
    fault: Option<String>,
}

impl Prover {
    /// Creates a prover without answers.
    pub fn new(me: PeerId, device: Device) -> Self {
        Self {
            me,
            device,
            answers: VecDeque::new(),
            fault: None,
        }
    }

    /// Carries out a task. A failure is logged, and then there is no answer.
    pub fn take(&mut self, task: Task) -> Option<TrainerEvent> {
        let (asked, done) = match task {
            Task::Prove { order, deadline } => (order.requested_in, self.prove(&order, deadline)),
            Task::Open(test) => (test.requested_in, self.open(&test)),
        };
        done.unwrap_or_else(|error| {
            match Fault::of(&error) {
                Some(Fault::Broken(reason)) => self.fault = Some(reason),
                _ => tracing::warn!(%asked, "no proof of this peer's speed: {}", describe(&error)),
            }
            None
        })
    }

    /// Returns why the GPU cannot be used any more, if a task has found that.
    pub(crate) fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    /// Runs `work` on this peer's device. If that is a full GPU, the CPU does the work, which gets the same numbers.
    fn compute<T>(&self, work: impl Fn(Device) -> Result<T>) -> Result<T> {
        let on = |device| catch(|| work(device));
        match on(self.device) {
            Err(error) if Fault::of(&error) == Some(Fault::Full) => {
                tracing::warn!("the GPU is short of memory; the CPU takes this speed test");
                on(Device::Cpu)
            }
            result => result,
        }
    }

    fn prove(&mut self, order: &SpeedTask, deadline: Instant) -> Result<Option<TrainerEvent>> {
        let begun = Instant::now();
        let answer = self.compute(|device| {
            let time = deadline.saturating_duration_since(Instant::now()).mul_f64(SHARE);
            let game = Game {
                deadline: Instant::now() + time,
                factor: &Factor::new(&order.seed),
                key: self.me,
                is_wanted: &|| Instant::now() < deadline,
            };
            Ok(game.play(device, 0)?.proof())
        })?;
        let Some(answer) = answer else {
            return Err(anyhow!(
                "it computed too little in the {:.1?} of the test, probably because the computer is busy. Its work counts all the same",
                deadline.saturating_duration_since(begun)
            ));
        };
        let chains = chains_of(&answer);
        tracing::debug!(asked = %order.requested_in, flops = operations(&chains) as f64, secs = begun.elapsed().as_secs_f64(), "computed for a proof of speed");
        let done = TrainerEvent::SpeedAnswered(SpeedAnswer {
            branch: order.branch,
            requested_in: order.requested_in,
            chains,
            root: root_of(&answer),
        });
        self.answers.push_back((order.requested_in, answer));
        let over = self.answers.len().saturating_sub(KEPT);
        self.answers.drain(..over);
        Ok(Some(done))
    }

    fn open(&mut self, test: &SpeedTest) -> Result<Option<TrainerEvent>> {
        let at = self.answers.iter().position(|(asked, answer)| {
            let claimed = test.claim.as_ref().map(|claim| claim.root);
            *asked == test.requested_in && claimed == Some(root_of(answer))
        });
        let Some((_, answer)) = at.and_then(|at| self.answers.remove(at)) else {
            return Err(anyhow!(
                "what was computed for it is gone; this peer was started again since"
            ));
        };
        Ok(Some(TrainerEvent::SpeedOpened {
            key: test.key(),
            opening: Bytes::from(answer.to_canonical()),
        }))
    }
}

/// Returns a function that checks another member's proof of its speed.
pub fn checker() -> CheckSpeed {
    let factors = Factors::default();
    Arc::new(move |test, opening| {
        let claim = test.claim.as_ref().ok_or("nothing was claimed")?;
        check_lottery(&factors.of(&test.seed), &test.member, claim, opening)
    })
}

fn check_lottery(factor: &Factor, member: &PeerId, claim: &AcceptedClaim, opening: &[u8]) -> Result<(), String> {
    let proof = Proof::from_canonical(opening).map_err(|error| error.to_string())?;
    let is_claimed = Hash::of(opening) == claim.root && operations(&claim.chains) <= proof.operations();
    match is_claimed && factor.check(member, &proof) {
        true => Ok(()),
        false => Err("its proof is false, or does not show the claimed work".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use coordinatorless::chain::speed_tests::OpeningChallenge;

    const ME: PeerId = PeerId([3; 32]);

    fn order() -> SpeedTask {
        SpeedTask {
            branch: 0,
            requested_in: Round(7),
            seed: [5; 32],
            until: 0,
        }
    }

    /// Returns the speed test with this claim, after a later record asked for the proof.
    fn test_of(done: &TrainerEvent) -> SpeedTest {
        let TrainerEvent::SpeedAnswered(answer) = done else {
            panic!("{done:?}")
        };
        SpeedTest {
            member: ME,
            requested_in: answer.requested_in,
            seed: [5; 32],
            claim: Some(AcceptedClaim {
                since: Round(8),
                chains: answer.chains.clone(),
                root: answer.root,
            }),
            opening: Some(OpeningChallenge {
                since: Round(9),
                seed: [6; 32],
            }),
        }
    }

    fn judge(test: &SpeedTest, opening: &[u8]) -> bool {
        checker()(test, opening).is_ok()
    }

    #[test]
    fn a_proof_ends_in_time_and_holds_and_more_than_was_done_does_not() {
        let mut prover = Prover::new(ME, Device::Cpu);
        let deadline = Instant::now() + Duration::from_secs(5);
        let done = prover
            .take(Task::Prove {
                order: order(),
                deadline,
            })
            .unwrap();
        let test = test_of(&done);
        assert!(operations(&test.claim.as_ref().unwrap().chains) > 0);
        let Some(TrainerEvent::SpeedOpened { opening, .. }) = prover.take(Task::Open(Box::new(test.clone()))) else {
            panic!("no opening")
        };
        assert!(judge(&test, &opening));
        assert!(prover.take(Task::Open(Box::new(test.clone()))).is_none(), "opened once");

        let mut more = test.clone();
        more.claim.as_mut().unwrap().chains[0].products *= 2;
        assert!(!judge(&more, &opening));
        let other = SpeedTest {
            member: PeerId([4; 32]),
            ..test
        };
        assert!(!judge(&other, &opening), "another's id");
    }

    #[test]
    fn a_lottery_proves_the_claim_that_names_it_and_no_larger_one() {
        let (factor, calls) = (Factor::new(&[5; 32]), std::sync::atomic::AtomicU32::new(0));
        let game = Game {
            factor: &factor,
            key: ME,
            deadline: Instant::now() + Duration::from_secs(600),
            is_wanted: &|| calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 4,
        };
        let proof = game.play(Device::Cpu, 0).unwrap().proof().unwrap();
        let opening = proof.to_canonical();
        let mut claim = AcceptedClaim {
            since: Round(8),
            chains: chains_of(&proof),
            root: root_of(&proof),
        };
        assert_eq!(operations(&claim.chains), proof.operations());
        assert_eq!(check_lottery(&factor, &ME, &claim, &opening), Ok(()));
        assert!(check_lottery(&factor, &PeerId([4; 32]), &claim, &opening).is_err());
        claim.chains[0].products += 1;
        assert!(check_lottery(&factor, &ME, &claim, &opening).is_err());
        // Three seconds of a fast card.
        let fast = Proof { rows: 1 << 26, ..proof };
        assert_eq!(operations(&chains_of(&fast)), fast.operations());
    }

    #[test]
    fn where_the_time_is_over_nothing_is_claimed() {
        let mut prover = Prover::new(ME, Device::Cpu);
        let deadline = Instant::now();
        assert!(
            prover
                .take(Task::Prove {
                    order: order(),
                    deadline
                })
                .is_none()
        );
    }
}
