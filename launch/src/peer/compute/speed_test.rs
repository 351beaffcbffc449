//! Speed tests. A record (what the members agreed on in a round) asks a member to multiply as many matrices as it can
//! before a deadline, and to sign a hash of the results (the *claim*). A later record selects some of the products,
//! which the member then proves. This module does that for this peer, and checks the proofs of other members. The
//! training thread computes the products between two of its steps.
//!
//! From protocol 17 on, the work is the [`lottery`](super::lottery). The claim names chains with as many operations as its proof
//! shows, and the hash of that proof, which is then the opening.
//!
//! In older runs, the work consists of chains of matrix products, one chain for each matrix size. A *link* is one or more products of
//! a chain, after which the result is hashed (`gradient_verify::speed`). The claim must reach the other members before
//! the deadline, so computing ends after [`SHARE`] of the time. The matrices grow as long as one more link of the next
//! size fits into the time. A slow machine shows its speed with small matrices.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use coordinatorless::chain::lottery::Proof;
use coordinatorless::chain::speed_tests::{AcceptedClaim, MAX_PRODUCTS, MAX_ROW, SpeedTest, operations};
use coordinatorless::internal::Rules;
use coordinatorless::node::{CheckSpeed, TrainerEvent};
use coordinatorless::protocol::event::{SpeedAnswer, SpeedTask};
use coordinatorless::types::{Hash, PeerId, Round, SpeedChain};
use coordinatorless::wire::Canonical;
use gradient_verify::lottery::Factor;
use gradient_verify::speed::{
    Answer, Challenge, RUN_SAMPLES, StartChain, answer_while, max_depth, test_precision, verify,
};
use observer::output::describe;
use tch::Device;
use trainer::config::Precision;
use trainer::exact_matmul::Chain;

use super::lottery::{Factors, Game};
use crate::device::fault::{Fault, catch};
use crate::peer::context::RunContext;
use crate::peer::settings::Settings;

/// The share of the time until the deadline that is used for computing.
const SHARE: f64 = 0.75;
/// The sides of the matrices on CPUs, and for each size the share of the test's time after which the next size begins.
const SIDES: [usize; 4] = [256, 512, 1024, 2048];
const ENDS: [f64; 4] = [0.1, 0.3, 0.6, 1.0];
/// The sides of the matrices on GPUs and other devices, which need larger matrices to show their speed, and for each
/// size the share of the test's time after which the next size begins.
const SIDES_ELSEWHERE: [usize; 2] = [2048, 4096];
const ENDS_ELSEWHERE: [f64; 2] = [0.3, 1.0];
/// The side in bf16 on GPUs. Its links have four products, so the host hashes half as many bytes for each operation as
/// with the largest side, whose links have one.
const SIDE_IN_BF16: usize = 2048;
/// Number of products per link. There are fewer if the precision allows fewer, or if the check of one row would take
/// more than [`MAX_ROW`] multiplications.
const DEPTH: usize = 4;
/// Number of answers that this peer keeps until a record selects the products to prove.
const KEPT: usize = 2;

/// A task for the training thread: one step of a speed test.
pub enum Task {
    /// Compute the products and their hash.
    Prove {
        /// The request, with the seed from which the matrices follow.
        order: SpeedTask,
        /// The time at which the claim is due.
        deadline: Instant,
    },
    /// Prove the products that a record selected.
    Open(Box<SpeedTest>),
}

/// Returns a function that starts a chain of matrix products on `device`.
pub fn start(device: Device) -> impl Fn(&[f32], &[f32], usize, u32, Precision) -> Result<Chain, String> {
    move |x, b, side, modulus, precision| {
        Chain::new(x, b, side, modulus, precision, device).map_err(|error| error.to_string())
    }
}

/// The result of a test, which a peer keeps until it has opened it.
enum Work {
    Chains(Answer),
    Lottery(Box<Proof>),
}

impl Work {
    fn root(&self) -> Hash {
        match self {
            Self::Chains(answer) => answer.root(),
            Self::Lottery(proof) => Hash::of(&Proof::to_canonical(proof)),
        }
    }

    fn chains(&self) -> Vec<SpeedChain> {
        match self {
            Self::Chains(answer) => answer.challenge().chains().iter().map(SpeedChain::from).collect(),
            Self::Lottery(proof) => {
                let chain = |side: u32| {
                    let products = proof.operations() / (2 * u128::from(side).pow(3));
                    let products = products.min(MAX_PRODUCTS.into()) as u32;
                    SpeedChain {
                        side,
                        products,
                        depth: 1,
                    }
                };
                vec![
                    Some(chain(256))
                        .filter(|small| small.products < MAX_PRODUCTS)
                        .unwrap_or(chain(4096)),
                ]
            }
        }
    }
}

/// Whether the test that the record of this round has requested is a lottery.
fn is_lottery(context: &RunContext, requested_in: Round) -> Result<bool> {
    let settings = Settings::of(&context.config, &context.charters().present(), requested_in.next())?;
    Ok(Rules::of(settings.config.protocol).tests_by_lottery())
}

/// Computes this peer's speed tests, and keeps the answers until it has proven the selected products.
pub struct Prover {
    me: PeerId,
    /// The precision of the run's training.
    precision: Precision,
    /// The device that computes the answers: the first one of this peer.
    device: Device,
    /// The run whose protocol chooses the work. Without one, the work is that of protocol 16.
    run: Option<Arc<RunContext>>,
    answers: VecDeque<(Round, Work)>,
    /// Why the GPU cannot be used any more.
    fault: Option<String>,
}

impl Prover {
    /// Creates a prover without answers.
    pub fn new(me: PeerId, precision: Precision, device: Device) -> Self {
        Self {
            me,
            precision,
            device,
            run: None,
            answers: VecDeque::new(),
            fault: None,
        }
    }

    /// Lets the run choose the work. Without this, the voters of a run of protocol 17 or later refuse the proofs.
    pub fn in_run(mut self, run: Arc<RunContext>) -> Self {
        self.run = Some(run);
        self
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
    fn compute<T>(&self, work: impl Fn(Device, &StartChain<'_>) -> Result<T>) -> Result<T> {
        let precision = self.precision;
        let on = |device| {
            // The chain must know whether the run allows TF32, which is not the precision of its tests.
            let start = move |x: &[f32], b: &[f32], side, modulus, _| start(device)(x, b, side, modulus, precision);
            catch(|| work(device, &start))
        };
        match on(self.device) {
            Err(error) if Fault::of(&error) == Some(Fault::Full) => {
                tracing::warn!("the GPU is short of memory; the CPU computes this part of a speed test");
                on(Device::Cpu)
            }
            result => result,
        }
    }

    fn prove(&mut self, order: &SpeedTask, deadline: Instant) -> Result<Option<TrainerEvent>> {
        let begun = Instant::now();
        let is_lottery = self
            .run
            .as_ref()
            .map_or(Ok(false), |run| is_lottery(run, order.requested_in))?;
        let answer = self.compute(|device, start| {
            let time = deadline.saturating_duration_since(Instant::now()).mul_f64(SHARE);
            if !is_lottery {
                let answer = prove(
                    self.me,
                    &order.seed,
                    test_precision(self.precision),
                    device,
                    time,
                    start,
                )?;
                return Ok(answer.map(Work::Chains));
            }
            let game = Game {
                deadline: Instant::now() + time,
                factor: &Factor::new(&order.seed),
                key: self.me,
                is_wanted: &|| true,
            };
            Ok(game.play(device, 0)?.proof().map(Box::new).map(Work::Lottery))
        })?;
        let Some(answer) = answer else {
            return Err(anyhow!(
                "it computed too little in the {:.1?} of the test, probably because the computer is busy. Its work counts all the same",
                deadline.saturating_duration_since(begun)
            ));
        };
        let chains = answer.chains();
        tracing::debug!(asked = %order.requested_in, flops = operations(&chains) as f64, secs = begun.elapsed().as_secs_f64(), "computed for a proof of speed");
        let done = TrainerEvent::SpeedAnswered(SpeedAnswer {
            branch: order.branch,
            requested_in: order.requested_in,
            chains,
            root: answer.root(),
        });
        self.answers.push_back((order.requested_in, answer));
        let over = self.answers.len().saturating_sub(KEPT);
        self.answers.drain(..over);
        Ok(Some(done))
    }

    fn open(&mut self, test: &SpeedTest) -> Result<Option<TrainerEvent>> {
        let drawn = test.opening.context("nothing was drawn")?;
        let at = self.answers.iter().position(|(asked, answer)| {
            let claimed = test.claim.as_ref().map(|claim| claim.root);
            *asked == test.requested_in && claimed == Some(answer.root())
        });
        let Some((_, answer)) = at.and_then(|at| self.answers.remove(at)) else {
            return Err(anyhow!(
                "what was computed for it is gone; this peer was started again since"
            ));
        };
        let opening = match answer {
            Work::Chains(answer) => self.compute(|_, start| Ok(answer.open(&drawn.seed, RUN_SAMPLES, start)?))?,
            Work::Lottery(proof) => Proof::to_canonical(&proof),
        };
        Ok(Some(TrainerEvent::SpeedOpened {
            key: test.key(),
            opening: Bytes::from(opening),
        }))
    }
}

/// Computes as many products as there is time for.
fn prove(
    me: PeerId,
    seed: &[u8; 32],
    precision: Precision,
    device: Device,
    time: Duration,
    start: &StartChain<'_>,
) -> Result<Option<Answer>> {
    let (sides, ends) = match device {
        Device::Cpu => (&SIDES[..], &ENDS[..]),
        _ if precision == Precision::Bf16 => (&[SIDE_IN_BF16][..], &[1.0][..]),
        _ => (&SIDES_ELSEWHERE[..], &ENDS_ELSEWHERE[..]),
    };
    let kinds: Vec<(usize, usize)> = sides.iter().map(|side| (*side, depth(*side, precision))).collect();
    let begun = Instant::now();
    let mut pace = Pace::new(&kinds, ends, time.as_secs_f64());
    let mut more = |kind: usize, links: usize| pace.more(kind, links, begun.elapsed().as_secs_f64());
    Ok(answer_while(me, seed, precision, &kinds, &mut more, start)?)
}

/// Returns the number of products per link.
fn depth(side: usize, precision: Precision) -> usize {
    let most = usize::try_from(MAX_ROW).unwrap_or(usize::MAX) / (side * side);
    DEPTH.min(max_depth(precision)).min(most).max(1)
}

/// Decides how many links fit into the time.
struct Pace<'a> {
    kinds: &'a [(usize, usize)],
    ends: &'a [f64],
    /// The time for the whole test, in seconds.
    time: f64,
    /// Operations per second during the last link, and the time at which it ended (`since`), in seconds after the
    /// start.
    rate: f64,
    since: f64,
}

impl<'a> Pace<'a> {
    fn new(kinds: &'a [(usize, usize)], ends: &'a [f64], time: f64) -> Self {
        Self {
            kinds,
            ends,
            time,
            rate: f64::INFINITY,
            since: 0.0,
        }
    }

    fn operations(&self, kind: usize) -> f64 {
        let (side, depth) = self.kinds[kind];
        2.0 * depth as f64 * (side as f64).powi(3)
    }

    /// Returns whether another link of this kind, begun `now` seconds after the start of the test, should end in time.
    fn fits(&self, kind: usize, now: f64) -> bool {
        now + self.operations(kind) / self.rate < self.time
    }

    /// Returns whether to compute another link of this kind (matrix size), of which `links` are done. A kind ends with
    /// its share of the time if a link of a larger kind would still fit. Otherwise it goes on: the first link may be
    /// slow only because it loads a library, and the next one shows whether larger kinds fit.
    fn more(&mut self, kind: usize, links: usize, now: f64) -> bool {
        if links > 0 {
            self.rate = self.operations(kind) / (now - self.since).max(1e-9);
        }
        self.since = now;
        let larger = |kind: usize| (kind + 1..self.kinds.len()).any(|larger| self.fits(larger, now));
        let share = self.ends[kind] * self.time;
        self.fits(kind, now) && (links == 0 || now < share || !larger(kind))
    }
}

/// Returns a function that checks another member's proof of its speed.
pub fn checker(context: &Arc<RunContext>) -> CheckSpeed {
    let (precision, context, factors) = (context.training.precision, context.clone(), Factors::default());
    Arc::new(move |test, opening| {
        let (claim, drawn) = match (&test.claim, &test.opening) {
            (Some(claim), Some(drawn)) => (claim, drawn),
            _ => return Err("nothing was claimed or drawn".to_owned()),
        };
        if is_lottery(&context, test.requested_in).map_err(|error| describe(&error))? {
            return check_lottery(&factors.of(&test.seed), &test.member, claim, opening);
        }
        let challenge = Challenge::of_run(test, precision).map_err(|error| error.to_string())?;
        let shown = verify(&challenge, &claim.root, &drawn.seed, RUN_SAMPLES, opening);
        shown.map(drop).map_err(|error| error.to_string())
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

    /// Returns the speed test with this claim, after a later record selected the products to prove.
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
        let challenge = Challenge::of_run(test, Precision::Fp32).unwrap();
        let root = test.claim.as_ref().unwrap().root;
        verify(&challenge, &root, &test.opening.unwrap().seed, RUN_SAMPLES, opening).is_ok()
    }

    #[test]
    fn a_proof_ends_in_time_and_holds_and_more_than_was_done_does_not() {
        let mut prover = Prover::new(ME, Precision::Fp32, Device::Cpu);
        let deadline = Instant::now() + Duration::from_millis(1500);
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
        let (work, opening) = (Work::Lottery(Box::new(proof)), proof.to_canonical());
        let mut claim = AcceptedClaim {
            since: Round(8),
            chains: work.chains(),
            root: work.root(),
        };
        assert_eq!(operations(&claim.chains), proof.operations());
        assert_eq!(check_lottery(&factor, &ME, &claim, &opening), Ok(()));
        assert!(check_lottery(&factor, &PeerId([4; 32]), &claim, &opening).is_err());
        claim.chains[0].products += 1;
        assert!(check_lottery(&factor, &ME, &claim, &opening).is_err());
        // Three seconds of a fast card.
        let fast = Proof { rows: 1 << 26, ..proof };
        assert_eq!(operations(&Work::Lottery(Box::new(fast)).chains()), fast.operations());
    }

    /// Simulates a speed test of `time` seconds on a machine with `rate` operations per second, whose first link takes
    /// `first` seconds longer. Returns the seconds used and the number of links of each kind.
    fn paced(time: f64, rate: f64, first: f64) -> (f64, Vec<usize>) {
        let kinds = SIDES.map(|side| (side, DEPTH));
        let mut pace = Pace::new(&kinds, &ENDS, time);
        let (mut now, mut all) = (0.0, Vec::new());
        for kind in 0..kinds.len() {
            let mut links = 0;
            while pace.more(kind, links, now) {
                now += pace.operations(kind) / rate + if now == 0.0 { first } else { 0.0 };
                links += 1;
            }
            all.push(links);
        }
        (now, all)
    }

    #[test]
    fn slow_machines_and_slow_beginnings_show_what_they_can_in_the_time_there_is() {
        for (time, rate, first) in [
            (2.25, 200e9, 0.0),
            (2.25, 20e9, 0.0),
            (2.25, 2e9, 0.0),
            (2.25, 200e9, 0.5),
            (1.1, 10e9, 0.3),
            (0.5, 50e9, 0.2),
        ] {
            let (spent, links) = paced(time, rate, first);
            assert!(spent < time, "{rate}, {first}: {spent} of {time}");
            assert!(spent > 0.6 * time, "{rate}, {first}: {spent} of {time}, {links:?}");
        }
        assert!(paced(2.25, 200e9, 0.0).1.iter().all(|links| *links > 0), "every size");
        assert_eq!(paced(2.25, 2e9, 0.0).1[3], 0, "what would not end in time is not begun");
    }

    #[test]
    fn where_the_time_is_over_nothing_is_claimed() {
        let mut prover = Prover::new(ME, Precision::Fp32, Device::Cpu);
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
