//! The entry test of an open run, record by record.

use super::*;
use crate::chain::lottery::{Proof, ROW_OPERATIONS, WINNERS};
use crate::chain::open::places::{Application, SignedApplication};

mod queue;

const FOUNDER: usize = 0;

/// An open run whose only founder is its validator, just before its first test. The three other keys are strangers.
fn open_run() -> Run {
    let mut run = Run::new();
    let (inviter, validator) = (run.id(FOUNDER).to_string(), run.id(FOUNDER).to_string());
    run.config.training = toml::toml! { steering = { open = true,  inviters = [inviter], validators = [validator] } };
    (run.config.membership.on_quorum_loss, run.config.rewards.vesting_rounds) = (QuorumLoss::Halt, 32);
    before_first_test(run)
}

fn before_first_test(mut run: Run) -> Run {
    run.config.genesis.truncate(1);
    run.config.membership.round_batches = 8;
    run.config.validate().unwrap();
    run.chain = ChainState::genesis(&run.config);
    (0..6).for_each(|_| run.step(Vec::new(), Vec::new()));
    run.call_test();
    run
}

impl Run {
    fn id(&self, at: usize) -> PeerId {
        self.keys[at].id()
    }

    fn quota(&self, at: usize) -> u64 {
        self.chain.assignment(&self.config).quota(&self.id(at))
    }

    /// A record in which all members do their whole quotas.
    fn full(&self, changes: Vec<Change>, mut verdicts: Vec<SignedVerdict>) -> Record {
        let working = (0..4).filter(|at| self.quota(*at) > 0);
        let work = working.map(|at| self.sign(at, self.commit(at, self.quota(at))));
        verdicts.sort_by_key(audits::key);
        self.record_of(work.collect(), changes, verdicts)
    }

    fn step(&mut self, changes: Vec<Change>, verdicts: Vec<SignedVerdict>) {
        self.advance(&self.full(changes, verdicts));
    }

    fn join_of(&self, at: usize) -> Join {
        Join {
            slot: self.chain.next_slot(),
            vrf_key: VrfKeys::derive(&self.keys[at]).public(),
            signer: Address::default(),
            payout_address: String::new(),
            guest: None,
        }
    }

    /// An application whose work is worth so many batches.
    fn application(&self, at: usize, batches: f64) -> SignedApplication {
        let operations = batches * (self.config.data.batch_tokens() * self.config.rewards.flops_per_token) as f64;
        let proof = Proof {
            rows: (operations / ROW_OPERATIONS as f64).ceil() as u64,
            winners: [0; WINNERS],
        };
        let application = Application {
            join: self.join_of(at),
            proof,
        };
        SignedApplication {
            applicant: self.id(at),
            signature: self.keys[at].sign(&application.body()).signature,
            application,
        }
    }

    fn results(&self, results: Vec<SignedApplication>) -> Record {
        self.full(vec![Change::Applications(results)], Vec::new())
    }

    /// Calls a test, and lets the run go on until it begins.
    fn call_test(&mut self) {
        self.advance(&self.results(Vec::new()));
        while !self.chain.strangers.is_test(self.chain.view(&self.config)) {
            self.step(Vec::new(), Vec::new());
        }
    }

    /// Ends a test in which each of these keys shows four batches.
    fn test(&mut self, keys: &[usize]) {
        self.advance(&self.results(keys.iter().map(|at| self.application(*at, 4.0)).collect()));
    }

    /// Lets the run go on until the draw selects `auditor` for the last round of `member`, and returns that round with the proof.
    fn until_drawn(&mut self, auditor: usize, member: usize) -> (Round, SortitionProof) {
        for _ in 0..200 {
            self.step(Vec::new(), Vec::new());
            let last = self.chain.audits.rounds().last().unwrap();
            let (verification, member) = (&self.config.verification, self.id(member));
            let hit = |value| {
                self.chain
                    .authority
                    .selects(verification, last, &self.id(auditor), &member, value)
            };
            if let Some(proof) =
                VrfKeys::derive(&self.keys[auditor]).prove_selection(&last.seed, last.round, &member, hit)
            {
                return (last.round, proof);
            }
        }
        panic!("never drawn")
    }

    /// Lets `auditor` accuse `member`, and waits until the dispute has had the accuser's vote.
    fn accuse(&mut self, auditor: usize, member: usize, finding: Finding) {
        let (round, proof) = self.until_drawn(auditor, member);
        self.step(
            Vec::new(),
            vec![self.verdict(finding, round, self.id(member), Some(proof), auditor)],
        );
        (0..2).for_each(|_| self.step(Vec::new(), Vec::new()));
    }
}

#[test]
fn tests_happen_on_request_and_in_the_long_run_in_every_eighth_round() {
    let mut run = open_run();
    let request = |run: &Run, at: usize| run.application(at, 0.0);
    let answered = request(&run, 2);
    run.test(&[1]);
    let deserves = |one: &SignedApplication| run.chain.strangers.deserves_test(run.chain.view(&run.config), one);
    assert!(deserves(&request(&run, 2)) && !deserves(&answered));
    assert!(!deserves(&request(&run, 1)) && !deserves(&request(&run, FOUNDER)));
    for _ in 0..22 {
        assert_eq!(run.chain.strangers.next_test(run.chain.view(&run.config)), None);
        run.step(Vec::new(), Vec::new());
    }
    let rounds = [(); 6].map(|()| {
        run.call_test();
        run.test(&[]);
        run.chain.agreed.round.0
    });
    assert_eq!(rounds, [32, 34, 36, 40, 48, 56]);
}

#[test]
fn a_lone_founder_bans_a_newcomer_whose_account_is_then_forgotten() {
    let mut run = open_run();
    run.test(&[1]);
    run.accuse(FOUNDER, 1, Finding::Mismatch);
    assert_eq!(run.chain.member(&run.id(1)).unwrap().status, MemberStatus::Banned);
    (0..70).for_each(|_| run.step(Vec::new(), Vec::new()));
    let founder = run.chain.ledger.get(&run.id(FOUNDER)).unwrap();
    assert!(run.chain.member(&run.id(1)).is_none() && run.chain.ledger.get(&run.id(1)).is_none());
    assert_eq!(run.chain.ledger.issued(), founder.vested + founder.provisional_points());
}

#[test]
fn a_stranger_gets_its_batches_back_after_one_break_but_not_after_two() {
    let mut run = open_run();
    run.advance(&run.results(vec![run.application(1, 8.0)]));
    (0..30).for_each(|_| run.step(Vec::new(), Vec::new()));
    let asked = |run: &Run| run.chain.strangers.quotas(run.chain.view(&run.config))[0].1;
    let usual = asked(&run);
    let mut after_break = || {
        for _ in 0..2 {
            let work = run.sign(FOUNDER, run.commit(FOUNDER, run.quota(FOUNDER)));
            run.advance(&run.record_of(vec![work], Vec::new(), Vec::new()));
        }
        run.step(Vec::new(), Vec::new());
        asked(&run)
    };
    assert_eq!(after_break(), usual);
    assert!(after_break() <= usual / 2, "{usual}");
}

#[test]
fn a_full_record_keeps_the_applications_with_the_most_work() {
    let run = open_run();
    let mut record = run.results(vec![run.application(1, 2.0), run.application(2, 9.0)]);
    assert!(crate::chain::limits::halve_applications(&mut record));
    assert_eq!(record.applications().unwrap(), [run.application(2, 9.0)]);
    assert!(
        crate::chain::limits::halve_applications(&mut record) && !crate::chain::limits::halve_applications(&mut record)
    );
    let next = run.apply(&record).unwrap().0;
    assert!(
        !next.strangers.is_test(next.view(&run.config)),
        "the test has ended all the same"
    );
}

/// Returns the id of a key that signs nothing.
fn mute(number: usize) -> PeerId {
    PeerId(Hash::of(&number.to_le_bytes()).0)
}

#[test]
fn in_a_full_run_twice_the_work_takes_the_place_of_a_newcomer_without_a_vote() {
    let mut run = open_run();
    let (round, places) = (run.chain.agreed.round.next(), run.chain.view(&run.config).max_members());
    let showing = |number: usize, batches: f64| SignedApplication {
        applicant: mute(number),
        ..run.application(1, batches)
    };
    let mut results: Vec<_> = (1..places)
        .map(|at| showing(at, if at < 3 { 2.0 } else { 4.0 }))
        .collect();
    let newcomers = [showing(places, 7.0), showing(places + 1, 6.0)];
    let mut test = |results: &[SignedApplication]| {
        run.chain.votes.weights_mut().push((mute(1), 1));
        run.chain.votes.weights_mut().sort();
        let mut step = apply::Transition::new(&run.chain, &run.config, round);
        step.update_places(true, Some(results), &[]);
        run.chain = step.finish().0;
        assert_eq!(run.chain.active().count(), places);
        [1, 2, places, places + 1].map(|at| run.chain.is_active(&mute(at)))
    };
    assert_eq!(test(&results), [true, true, false, false]);
    results.extend(newcomers);
    assert_eq!(test(&results), [true, false, true, false]);
}

#[test]
fn a_run_that_has_closed_again_tests_only_the_keys_that_it_knows() {
    let mut run = open_run();
    run.test(&[1]);
    run.pass_data(run.data_amendment(&[(crate::config::steering::keys::OPEN.into(), "false".into())]));
    run.call_test();
    let refused = run.apply(&run.results(vec![run.application(2, 4.0)])).unwrap_err();
    assert!(refused.to_string().contains("closed again"), "{refused}");
    run.test(&[1]);
    assert!(run.quota(1) > 0 && run.chain.members.is_stranger(&run.id(1)));
}

#[test]
fn an_application_with_a_pass_is_refused() {
    let mut run = open_run();
    let mut one = run.application(1, 4.0);
    let guest = run.invite(1, 100, 50).accept(run.chain.agreed.run, &run.keys[1]);
    one.application.join.guest = Some(Box::new(guest));
    one.signature = run.keys[1].sign(&one.application.body()).signature;
    let refused = run.apply(&run.results(vec![one])).unwrap_err();
    assert!(refused.to_string().contains("carries no pass"), "{refused}");
    run.test(&[1]);
}
