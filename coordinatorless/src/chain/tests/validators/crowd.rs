//! A crowd of strangers beside four validators, record by record. The chain's own code admits the keys, assigns the batches, draws
//! the audits and keeps the ledger. Nobody signs anything, and every replay ends in time.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::*;
use crate::chain::audits::{key, trace_request_deadline};
use crate::chain::checks::open_audits::Dispute;
use crate::chain::lottery::{Proof, ROW_OPERATIONS, WINNERS};
use crate::chain::open::places::{Application, SignedApplication};

const UNSIGNED: Signature = Signature([0; 64]);

/// The steps that a GPU takes in a round.
const STEPS: u64 = 60;
const DAY: u64 = 240;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Conduct {
    Honest,
    /// Works for so many rounds, invents the next three, and takes a new key.
    LiesAndLeaves(u64),
    /// Works for so many rounds, invents and hides two, invents one that it opens, and takes a new key.
    Hides(u64),
    /// Invents one round in so many, and takes a new key only when it is convicted.
    LiesEvery(u64),
}

struct Machine {
    conduct: Conduct,
    /// The rounds of each day in which it is on, from the first one.
    shift: (u64, u64),
    /// Its keys, the present one last.
    keys: Vec<PeerId>,
    /// The steps that it has really computed, for training and in tests.
    trained: u64,
    tested: u64,
}

struct Crowd {
    run: Run,
    rng: ChaCha12Rng,
    machines: Vec<Machine>,
    /// The number of validators that audit. If there are fewer than four, the last validator lies, and any further one is away.
    auditors: usize,
    /// The finding of an honest replay, for each round and member.
    findings: BTreeMap<(Round, PeerId), Finding>,
    verdicts: Vec<SignedVerdict>,
}

impl Crowd {
    fn new(seed: u64, auditors: usize, machines: impl Iterator<Item = (Conduct, (u64, u64))>) -> Self {
        let (mut run, mut rng) = (validated(4), ChaCha12Rng::seed_from_u64(seed));
        let config = &mut run.config;
        config.genesis.truncate(4);
        (config.membership.max_quota, config.storage.max_contribution_bytes) = (STEPS, 1 << 20);
        (config.rewards.vesting_rounds, config.rewards.nominal_round_secs) = (2 * DAY, 360);
        (config.verification.verdict_rounds, config.nonce) = (10, seed.to_string());
        run.chain = ChainState::genesis(config);
        let machine = |(conduct, shift)| Machine {
            conduct,
            shift,
            keys: vec![PeerId(rng.random())],
            trained: 0,
            tested: 0,
        };
        Self {
            machines: machines.map(machine).collect(),
            verdicts: Vec::new(),
            findings: BTreeMap::new(),
            auditors,
            run,
            rng,
        }
    }

    fn play_round(&mut self) {
        let (chain, config) = (&self.run.chain, &self.run.config);
        let (slot, assignment) = (chain.next_slot(), chain.assignment(config));
        let (is_test, batch) = (chain.strangers.is_test(chain.view(config)), config.data.batch_tokens());
        let join = Join {
            slot,
            vrf_key: [0; 32],
            signer: Address::default(),
            payout_address: String::new(),
            guest: None,
        };
        let (mut changes, mut results, mut asks) = (Vec::new(), Vec::new(), false);
        let mut work = BTreeMap::new();
        for machine in &mut self.machines {
            let id = *machine.keys.last().unwrap();
            let rounds = chain.ledger.get(&id).map_or(0, |account| account.rounds);
            let (finding, is_done) = match machine.conduct {
                Conduct::LiesAndLeaves(from) if rounds >= from => (Finding::Mismatch, rounds >= from + 3),
                Conduct::Hides(from) if rounds >= from + 2 => (Finding::Mismatch, rounds >= from + 3),
                Conduct::Hides(from) if rounds >= from => (Finding::NotOpened, false),
                Conduct::LiesEvery(period) if (rounds + 1) % period == 0 => (Finding::Mismatch, false),
                _ => (Finding::Match, false),
            };
            let is_on = (slot.round.0 + DAY - machine.shift.0) % DAY < machine.shift.1;
            if is_done || chain.ledger.is_convicted(&id) {
                machine.keys.push(PeerId(self.rng.random()));
            }
            if !is_on || machine.keys.last() != Some(&id) {
                changes.extend(
                    chain
                        .is_active(&id)
                        .then_some(Change::Leave(Leave { slot }, id, UNSIGNED)),
                );
            } else if is_test && chain.strangers.needs_test(chain.view(config), &id) {
                let operations = u128::from(STEPS * batch * config.rewards.flops_per_token);
                let proof = Proof {
                    rows: operations.div_ceil(ROW_OPERATIONS) as u64,
                    winners: [0; WINNERS],
                };
                results.push(SignedApplication {
                    applicant: id,
                    application: Application {
                        join: join.clone(),
                        proof,
                    },
                    signature: UNSIGNED,
                });
                machine.tested += STEPS;
            } else if chain.strangers.must_apply(chain.view(config), &id) {
                asks = true;
            } else if !chain.is_active(&id) {
                changes.push(Change::Join(Box::new(join.clone()), id, UNSIGNED));
            } else if let steps @ 1.. = assignment.quota(&id) {
                machine.trained += steps * u64::from(finding == Finding::Match);
                work.insert(id, steps * batch);
                self.findings.insert((slot.round, id), finding);
            }
        }

        let contribution = |(member, tokens): (&PeerId, &u64)| Contribution {
            member: *member,
            commit: Commit {
                tokens: *tokens,
                ..chain.agreed.empty_commit(Hash::default())
            },
            signature: UNSIGNED,
        };
        // Reports of missing openings come as late as matches.
        let is_due = |one: &mut SignedVerdict| {
            one.verdict.finding == Finding::Mismatch
                || one.verdict.draw > 0
                || chain.agreed.round > trace_request_deadline(&config.verification, one.verdict.slot.round)
        };
        let mut verdicts: Vec<SignedVerdict> = self.verdicts.extract_if(.., is_due).collect();
        verdicts.retain(|one| chain.audits.awaits(chain.view(config), one));
        verdicts.sort_by_key(key);
        let draft = Draft {
            parent_view: 0,
            changes: Vec::new(),
            contributions: work.iter().map(contribution).collect(),
            model_root: Hash::default(),
            verdicts,
            evidence: Vec::new(),
            speeds: Vec::new(),
            beacon: Beacon {
                proposer: PeerId::default(),
                view: 0,
                output: self.rng.random(),
                proof: UNSIGNED,
            },
            recovered: None,
        };
        changes.truncate(chain.view(config).max_changes());
        let has_applications = is_test || (asks && chain.strangers.can_call_test(chain.view(config)));
        changes.extend(has_applications.then_some(Change::Applications(results)));
        let record = Record {
            changes,
            ..chain.draft(config, draft)
        };
        self.run.chain = apply::advance(chain, config, &record).0;
        self.audit(slot);
    }

    /// Lets the validators audit the last round, and vote in disputes. The liar vouches for false work and accuses true work.
    fn audit(&mut self, slot: Slot) {
        let chain = &self.run.chain;
        let auditable = chain.audits.auditable(slot.round).unwrap();
        let selects = |auditor: &PeerId, member: &PeerId, value| {
            chain
                .authority
                .selects(&self.run.config.verification, auditable, auditor, member, value)
        };
        for at in (0..4).filter(|at| *at < self.auditors || *at == 3) {
            let (auditor, lies) = (self.run.keys[at].id(), at >= self.auditors);
            let finding = |round, member| match self.findings[&(round, member)] {
                Finding::Match if lies => Finding::Mismatch,
                _ if lies => Finding::Match,
                finding => finding,
            };
            let verdict = |round, member, draw, finding| SignedVerdict {
                auditor,
                verdict: Verdict {
                    slot: Slot { round, ..slot },
                    member,
                    draw,
                    selection: None,
                    finding,
                    distance_nanos: 0,
                    replay_proof: None,
                },
                signature: UNSIGNED,
            };
            for member in auditable.work.iter().map(|claim| claim.member) {
                let is_drawn = selects(&auditor, &member, self.rng.random());
                match finding(slot.round, member) {
                    found if is_drawn || found == Finding::NotOpened => {
                        self.verdicts.push(verdict(slot.round, member, 0, found));
                    }
                    // A report of a missing opening needs no draw.
                    Finding::Mismatch if lies => self.verdicts.push(verdict(slot.round, member, 0, Finding::NotOpened)),
                    _ => {}
                }
            }
            let vote = |open: &Dispute| verdict(open.round, open.member, 1, finding(open.round, open.member));
            self.verdicts.extend(chain.audits.disputes().iter().map(vote));
        }
    }

    /// Switches all machines off, and plays on until all points that they keep must be final.
    fn close(&mut self, rounds: u64) {
        self.machines.iter_mut().for_each(|machine| machine.shift.1 = 0);
        (0..rounds).for_each(|_| self.play_round());
    }

    fn points(&self, machine: &Machine, part: fn(&ledger::Account) -> u128) -> f64 {
        let accounts = machine.keys.iter().filter_map(|id| self.run.chain.ledger.get(id));
        accounts.map(part).sum::<u128>() as f64
    }
}

/// Returns the cheats' pay for a step that they have really trained, as a multiple of the honest pay. Tests cost them nothing here.
fn gain(conduct: Conduct, auditors: usize, seeds: std::ops::Range<u64>) -> f64 {
    let mut sums = [[0.0; 2]; 2];
    for seed in seeds {
        let machines = (0..20).map(|at| (if at < 2 { Conduct::Honest } else { conduct }, (0, DAY)));
        let mut crowd = Crowd::new(seed, auditors, machines);
        (0..150).for_each(|_| crowd.play_round());
        assert_eq!(listed(&crowd.run), [0, 1, 2, 3]);
        crowd.close(21);
        for machine in &crowd.machines {
            let is_honest = machine.conduct == Conduct::Honest;
            if is_honest {
                assert!(machine.keys.len() == 1 && machine.trained > 0, "seed {seed}");
                assert!(
                    crowd
                        .run
                        .chain
                        .member(&machine.keys[0])
                        .is_none_or(|one| one.status != MemberStatus::Banned)
                );
                assert_eq!(
                    crowd.points(machine, |one| one.slashed + one.unpaid),
                    0.0,
                    "seed {seed}"
                );
            }
            let sum = &mut sums[usize::from(is_honest)];
            sum[0] += crowd.points(machine, |one| one.vested + one.provisional_points());
            sum[1] += machine.trained as f64;
        }
    }
    let [cheats, honest] = sums;
    cheats[0] / cheats[1].max(1.0) / (honest[0] / honest[1])
}

#[test]
fn cheats_with_nine_tenths_of_the_machines_gain_nothing_by_leaving_or_hiding() {
    for conduct in [
        Conduct::LiesAndLeaves(0),
        Conduct::LiesAndLeaves(12),
        Conduct::Hides(12),
    ] {
        let gain = gain(conduct, 3, 0..2);
        assert!(gain <= 1.05, "{conduct:?}: {gain}");
    }
}

#[test]
#[ignore = "nightly"]
fn no_cheat_gains_even_if_one_validator_lies_and_another_is_away() {
    for auditors in [4, 3, 2] {
        let leaving = [0, 3, 12, 40].map(|from| [Conduct::LiesAndLeaves(from), Conduct::Hides(from)]);
        for conduct in leaving.into_iter().flatten().chain([4, 16, 64].map(Conduct::LiesEvery)) {
            let gain = gain(conduct, auditors, 0..10);
            println!("{auditors} auditors, {conduct:?}: {gain:.3}");
            assert!(gain <= 1.05, "{auditors} auditors, {conduct:?}: {gain}");
        }
    }
}

/// Lets volunteers of all time zones work for so many days, each for its `hours` a day. Checks that all points are final within
/// 54 hours, and that each share is within 2% of its work.
fn assert_fair_pay(seed: u64, days: u64, hours: &[u64]) {
    let (count, delay) = (hours.len() as u64, 54 * DAY / 24);
    let shift = |(at, hours): (u64, &u64)| (Conduct::Honest, (at * DAY / count, hours * DAY / 24));
    let mut crowd = Crowd::new(seed, 4, (0..).zip(hours).map(shift));
    let of_each = |crowd: &Crowd, part: fn(&ledger::Account) -> u128| {
        Vec::from_iter(crowd.machines.iter().map(|machine| crowd.points(machine, part)))
    };
    let mut earned = Vec::new();
    for round in 0..days * DAY + delay {
        match round < days * DAY {
            true => crowd.play_round(),
            false => crowd.close(1),
        }
        earned.push(of_each(&crowd, |one| one.vested + one.provisional_points()));
        if let Some(then) = round.checked_sub(delay) {
            let mut pairs = std::iter::zip(of_each(&crowd, ledger::Account::final_points), &earned[then as usize]);
            assert!(
                pairs.all(|(paid, due)| paid >= *due),
                "the points of round {then} are late"
            );
        }
    }

    let lost = of_each(&crowd, |one| one.provisional_points() + one.unpaid + one.slashed);
    assert_eq!(lost.iter().sum::<f64>(), 0.0);
    let points = of_each(&crowd, ledger::Account::final_points);
    let total = |part: fn(&Machine) -> u64| crowd.machines.iter().map(part).sum::<u64>() as f64;
    let (all_points, all_steps) = (points.iter().sum::<f64>(), total(|one| one.trained));
    let mut worst = 0.0_f64;
    for (machine, points) in crowd.machines.iter().zip(points) {
        let share = points / all_points / (machine.trained as f64 / all_steps);
        assert!((share - 1.0).abs() <= 0.02, "{} rounds a day: {share}", machine.shift.1);
        worst = worst.max((share - 1.0).abs());
    }
    let online = (days * hours.iter().sum::<u64>() * DAY / 24 * STEPS) as f64;
    println!(
        "seed {seed}: shares are off by at most {worst:.4}; {:.3} of the time is training, and {:.3} tests",
        all_steps / online,
        total(|one| one.tested) / online
    );
}

#[test]
fn a_step_earns_the_same_with_four_hours_a_day_as_with_all() {
    assert_fair_pay(0, 1, &[24, 4]);
}

#[test]
#[ignore = "nightly"]
fn volunteers_of_all_time_zones_get_the_shares_of_their_work_within_54_hours() {
    for hours in [8, 4] {
        println!("{hours} hours a day");
        (0..3).for_each(|seed| assert_fair_pay(seed, 7, &[hours; 128]));
    }
}
