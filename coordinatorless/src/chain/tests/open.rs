//! The rules of an open run, record by record.

use super::*;
use crate::chain::border::applications_entry;
use crate::chain::lottery::{Proof, ROW_OPERATIONS, WINNERS};
use crate::chain::open::places::{Application, SignedApplication};
use crate::pass::{Invitation, Terms};
use crate::voters::Voters;

const FOUNDER: usize = 0;

/// An open run with one founder, just before its first test. The three other keys are strangers.
fn open_run() -> Run {
    let mut run = Run::new();
    let inviter = run.keys[FOUNDER].id().to_string();
    run.config.genesis.truncate(1);
    run.config.training = toml::toml! { steering = { open = true, inviters = [inviter] } };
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
        }
    }

    fn asking(&self, at: usize, join: Join) -> Change {
        Change::Join(
            join.clone(),
            self.id(at),
            self.keys[at].sign(&Body::Join(join)).signature,
        )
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
        self.full(vec![applications_entry(self.chain.agreed.run, &results)], Vec::new())
    }

    /// Calls a test, and lets the run go on until it begins.
    fn call_test(&mut self) {
        self.advance(&self.results(Vec::new()));
        while !self.chain.is_test(&self.config) {
            self.step(Vec::new(), Vec::new());
        }
    }

    /// Lets a member sign off, and the run go on until the chain has forgotten it.
    fn forget(&mut self, at: usize) {
        self.step(vec![self.request(&self.keys[at])], Vec::new());
        while self.chain.member(&self.id(at)).is_some() {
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
            let last = self.chain.agreed.auditable_rounds.last().unwrap();
            let (drawn, member) = (self.chain.selection(&self.config, last), self.id(member));
            let hit = |value| drawn.selects(&self.id(auditor), &member, value);
            if let Some(proof) =
                VrfKeys::derive(&self.keys[auditor]).prove_selection(&last.seed, last.round, &member, hit)
            {
                return (last.round, proof);
            }
        }
        panic!("never drawn")
    }

    /// Lets the founder confirm a round of this member, and returns that round.
    fn confirm(&mut self, member: usize) -> Round {
        let (round, proof) = self.until_drawn(FOUNDER, member);
        while self.chain.agreed.round <= audits::trace_request_deadline(&self.config.verification, round) {
            assert_eq!(self.chain.voters().weight_of(&self.id(member)), 0);
            self.step(Vec::new(), Vec::new());
        }
        self.step(
            Vec::new(),
            vec![self.matching_verdict(round, self.id(member), proof, FOUNDER)],
        );
        round
    }

    /// Lets `auditor` accuse `member`, and waits until the jury has had the accuser's vote.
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
fn a_stranger_gets_the_batches_that_its_test_is_worth_and_loses_its_place_without_one() {
    let mut run = open_run();
    let plain = run.full(vec![run.asking(1, run.join_of(1))], Vec::new());
    assert!(run.apply(&plain).unwrap_err().to_string().contains("entry test"));
    let refused = |results| run.apply(&run.results(results)).unwrap_err().to_string();
    assert!(refused(vec![run.application(1, 0.9)]).contains("less than one batch"));
    assert!(refused(vec![run.application(FOUNDER, 4.0)]).contains("needs no test"));
    assert!(refused(vec![run.application(1, 4.0); 2]).contains("unsorted"));
    let stolen = SignedApplication {
        applicant: run.id(2),
        ..run.application(1, 4.0)
    };
    assert!(refused(vec![stolen]).contains("signature"));

    let old = run.application(3, 4.0);
    run.advance(&run.results(vec![run.application(1, 3.5), run.application(2, 500.0)]));
    assert_eq!([0, 1, 2, 3].map(|at| run.quota(at)), [8, 3, 8, 0]);
    let untimely = run.results(vec![run.application(3, 4.0)]);
    assert!(run.apply(&untimely).is_err(), "a round without a test");
    run.call_test();
    assert_eq!(
        [0, 1, 2].map(|at| run.quota(at)),
        [8, 0, 0],
        "newcomers spend the round on the test"
    );
    assert!(run.apply(&run.results(vec![old])).is_err());
    run.step(Vec::new(), Vec::new());
    assert!(run.chain.is_test(&run.config), "a test without results is repeated");
    run.test(&[2]);
    assert_eq!([1, 2].map(|at| run.chain.is_active(&run.id(at))), [false, true]);
    assert_eq!(ChainState::from_bytes(&run.chain.to_bytes()).unwrap(), run.chain);
}

#[test]
fn tests_happen_on_request_and_in_the_long_run_in_every_eighth_round() {
    let mut run = open_run();
    let request = |run: &Run, at: usize| run.application(at, 0.0);
    let answered = request(&run, 2);
    run.test(&[1]);
    let deserves = |one: &SignedApplication| run.chain.deserves_test(&run.config, one);
    assert!(deserves(&request(&run, 2)) && !deserves(&answered));
    assert!(!deserves(&request(&run, 1)) && !deserves(&request(&run, FOUNDER)));
    for _ in 0..22 {
        assert_eq!(run.chain.next_test(&run.config), None);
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
fn a_recent_match_waives_the_test_until_it_expires_or_the_member_hides() {
    let mut run = open_run();
    // A month then has 100 rounds.
    run.config.rewards.nominal_round_secs = 25_920;
    run.test(&[1]);
    run.confirm(1);
    run.call_test();
    assert_eq!(run.quota(1), 6, "it trains during a test");
    run.test(&[]);
    run.forget(1);

    let (away, returns) = (run.chain.clone(), |run: &Run| vec![run.asking(1, run.join_of(1))]);
    run.step(returns(&run), Vec::new());
    assert_eq!(run.quota(1), 6, "a quarter more than its matched round");
    run.accuse(FOUNDER, 1, Finding::NotOpened);
    assert!(run.chain.must_apply(&run.config, &run.id(1)));

    run.chain = away;
    (0..30).for_each(|_| run.step(Vec::new(), Vec::new()));
    let late = run.apply(&run.full(returns(&run), Vec::new()));
    assert!(late.unwrap_err().to_string().contains("entry test"));
}

#[test]
fn a_pass_skips_the_test_and_the_audit() {
    let mut run = open_run();
    let pass = Invitation::new(
        run.chain.agreed.run,
        &run.keys[FOUNDER],
        Terms::new(1, u64::MAX, Round(99)),
        [9; 32],
    );
    let with_pass = |run: &Run, at: usize| {
        run.asking(
            at,
            run.join_of(at)
                .of_guest(pass.accept(run.chain.agreed.run, &run.keys[at])),
        )
    };
    let mut changes = vec![
        with_pass(&run, 1),
        applications_entry(run.chain.agreed.run, &vec![run.application(1, 1.0)]),
    ];
    changes.sort_by_key(subject);
    run.step(changes, Vec::new());
    assert!(
        run.apply(&run.full(vec![with_pass(&run, 2)], Vec::new())).is_err(),
        "its seat is taken"
    );
    (0..5).for_each(|_| run.step(Vec::new(), Vec::new()));
    assert!(run.chain.is_established(&run.id(1)) && !run.chain.is_stranger(&run.id(1)));
    assert_eq!(run.chain.guest_list(&run.config), None);
}

#[test]
fn only_work_since_the_first_match_votes_and_hiding_costs_it() {
    let mut run = open_run();
    run.test(&[1]);
    (0..3).for_each(|_| run.step(Vec::new(), Vec::new()));
    let matched = run.confirm(1);
    let (id, newest) = (
        run.id(1),
        run.chain.agreed.round.0 + 1 - run.config.membership.weight_delay,
    );
    let work = run.chain.member(&id).unwrap().work.iter();
    let since: u64 = work
        .filter(|(at, _)| *at >= matched && at.0 <= newest)
        .map(|(_, tokens)| tokens)
        .sum();
    assert!(since > 0 && run.chain.voters().weight_of(&id) == since);
    assert!(
        run.chain.ledger.get(&id).unwrap().vested > 0,
        "the founder's match proves it"
    );

    run.accuse(FOUNDER, 1, Finding::NotOpened);
    assert_eq!(run.chain.voters().weight_of(&id), 0);
}

#[test]
fn an_extra_audit_of_a_reliable_voter_proves_a_newcomer_and_does_nothing_else() {
    let mut run = open_run();
    run.test(&[1, 2, 3]);
    let (founder, member) = (VrfKeys::derive(&run.keys[FOUNDER]), run.id(1));
    let next_blank = |run: &mut Run| loop {
        run.step(Vec::new(), Vec::new());
        let last = run.chain.agreed.auditable_rounds.last().unwrap();
        let drawn = run.chain.selection(&run.config, last);
        assert!(!drawn.allows_extra(&run.id(2), &member) && !drawn.allows_extra(&member, &run.id(FOUNDER)));
        let is_blank = |value| !drawn.selects(&run.id(FOUNDER), &member, value);
        if let Some(blank) = founder.prove_selection(&last.seed, last.round, &member, is_blank) {
            return (last.round, blank);
        }
    };
    let (round, blank) = next_blank(&mut run);
    run.step(
        Vec::new(),
        vec![run.verdict(Finding::NotOpened, round, member, Some(blank), FOUNDER)],
    );
    assert!(run.chain.agreed.disputes.is_empty());
    // Both audits that begin before the proof are paid, and a later one is not.
    let mut early = [next_blank(&mut run), next_blank(&mut run)].into_iter();
    for paid in [1, 2, 2] {
        let (round, blank) = early.next().unwrap_or_else(|| next_blank(&mut run));
        while run.chain.agreed.round <= audits::trace_request_deadline(&run.config.verification, round) {
            run.step(Vec::new(), Vec::new());
        }
        let verdict = run.matching_verdict(round, member, blank, FOUNDER);
        let old = RunConfig {
            protocol: 17,
            ..run.config.clone()
        };
        assert!(run.chain.check_verdict(&old, &verdict, SCHEME).is_err());
        run.step(Vec::new(), vec![verdict]);
        let account = |at: usize| run.chain.ledger.get(&run.id(at)).unwrap();
        assert_eq!((account(1).proofs, account(FOUNDER).audits), (3, paid));
        assert!(run.chain.is_on_probation(&member));
    }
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
    assert_eq!(run.chain.ledger.issued, founder.vested + founder.provisional_points());
}

#[test]
fn a_jury_of_strangers_takes_nothing_from_the_founder() {
    let mut run = open_run();
    run.test(&[1]);
    run.confirm(1);
    run.accuse(1, FOUNDER, Finding::Mismatch);
    assert_eq!(run.chain.agreed.disputes.len(), 1);
    (0..8).for_each(|_| run.step(Vec::new(), Vec::new()));
    let founder = run.chain.ledger.get(&run.id(FOUNDER)).unwrap();
    assert!(run.chain.agreed.disputes.is_empty() && run.chain.is_established(&founder.id));
    assert_eq!((founder.slashed, founder.unpaid), (0, 0));
}

#[test]
fn a_voter_expects_half_a_round_of_audits_and_they_count_as_work() {
    let mut run = open_run();
    run.test(&[1, 2, 3]);
    run.step(Vec::new(), Vec::new());
    let last = run.chain.agreed.auditable_rounds.last().unwrap();
    let drawn = run.chain.selection(&run.config, last);
    let hits = |member: usize| {
        (0..1000)
            .filter(|at| drawn.selects(&run.id(FOUNDER), &run.id(member), u64::MAX / 1000 * at))
            .count()
    };
    // The run audits everything, which would be twelve batches. The founder trains eight.
    let expected = (1..4).map(hits).sum::<usize>() * 4;
    assert!((3990..=4010).contains(&expected), "{expected} thousandths of a batch");

    run.advance(&run.record_of(vec![run.sign(FOUNDER, run.commit(FOUNDER, 1))], Vec::new(), Vec::new()));
    (0..run.config.membership.weight_delay).for_each(|_| run.step(Vec::new(), Vec::new()));
    let (founder, batch) = (run.id(FOUNDER), run.config.data.batch_tokens());
    let before = run.chain.voters().weight_of(&founder);
    for (audited, gained) in [(batch, batch), (100 * batch, 7 * batch)] {
        run.chain.credit_audit(founder, audited);
        run.chain.update_voters(&run.config);
        assert_eq!(run.chain.voters().weight_of(&founder), before + gained);
    }
}

#[test]
fn a_full_record_keeps_the_applications_with_the_most_work() {
    let run = open_run();
    let mut record = run.results(vec![run.application(1, 2.0), run.application(2, 9.0)]);
    assert!(record.halve_applications());
    assert_eq!(record.applications(), [run.application(2, 9.0)]);
    assert!(record.halve_applications() && !record.halve_applications());
    let next = run.apply(&record).unwrap().0;
    assert!(!next.is_test(&run.config), "the test has ended all the same");
}

/// Returns the id of a key that signs nothing.
fn mute(number: usize) -> PeerId {
    PeerId(Hash::of(&number.to_le_bytes()).0)
}

#[test]
fn in_a_full_run_twice_the_work_takes_the_place_of_a_stranger_without_a_vote() {
    let mut run = open_run();
    let (round, places) = (run.chain.agreed.round.next(), run.chain.max_members(&run.config));
    let showing = |number: usize, batches: f64| SignedApplication {
        applicant: mute(number),
        ..run.application(1, batches)
    };
    let mut results: Vec<_> = (1..places)
        .map(|at| showing(at, if at < 3 { 2.0 } else { 4.0 }))
        .collect();
    let newcomers = [showing(places, 7.0), showing(places + 1, 6.0)];
    let mut test = |results: &[SignedApplication]| {
        run.chain.agreed.weights.push((mute(1), 1));
        run.chain.agreed.weights.sort();
        (run.chain).update_places(
            &run.config,
            round,
            true,
            Some(results.to_vec()),
            |_| false,
            &mut Vec::new(),
        );
        assert_eq!(run.chain.active().count(), places);
        [1, 2, places, places + 1].map(|at| run.chain.is_active(&mute(at)))
    };
    assert_eq!(test(&results), [true, true, false, false]);
    results.extend(newcomers);
    assert_eq!(test(&results), [true, false, true, false]);
}

#[test]
fn a_large_ledger_takes_a_new_account_only_for_the_minimum_of_work() {
    for (accounts, is_kept) in [(4000, true), (20_000, false)] {
        let mut run = open_run();
        run.test(&[1]);
        run.confirm(1);
        let id = run.id(1);
        let member = run.chain.member(&id).unwrap().clone();
        run.chain.update_standings(&[member], &[]);
        (0..2).for_each(|_| run.chain.ledger.prove(id));
        let mut others: Vec<PeerId> = (0..accounts).map(mute).collect();
        others.sort();
        for other in others {
            run.chain.ledger.open(other).vested = 1;
        }
        run.step(vec![run.request(&run.keys[1])], Vec::new());
        (0..10).for_each(|_| run.step(Vec::new(), Vec::new()));
        assert_eq!(run.chain.ledger.get(&id).unwrap().vested > 0, is_kept);
        while run.chain.member(&id).is_some() {
            run.step(Vec::new(), Vec::new());
        }
        assert_eq!(run.chain.ledger.get(&id).is_some(), is_kept);
        assert_eq!(run.chain.ledger.standings().unwrap().len(), usize::from(is_kept));
    }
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
    assert!(run.quota(1) > 0 && run.chain.is_stranger(&run.id(1)));
}

#[test]
fn the_votes_of_an_orphaned_run_follow_the_last_test() {
    let mut run = open_run();
    run.advance(&run.results(vec![run.application(1, 2.0), run.application(2, 6.0)]));
    run.chain.deactivate(&run.id(FOUNDER));
    run.chain.update_voters(&run.config);
    let batch = run.config.data.batch_tokens();
    let weights = [0, 1, 2].map(|at| run.chain.voters().weight_of(&run.id(at)) / batch);
    assert_eq!(weights, [0, 2, 6]);
}

#[test]
fn a_stranger_accuses_one_round_at_a_time_and_a_false_accusation_costs_its_votes() {
    let mut run = open_run();
    run.test(&[1, 2]);
    run.confirm(1);
    let (round, proof) = run.until_drawn(1, 2);
    let accusation = |run: &Run, round, by| run.verdict(Finding::Mismatch, round, run.id(2), Some(proof.clone()), by);
    for (by, fitting) in [(FOUNDER, 2), (1, 1)] {
        let both = [round.previous(), round].map(|round| accusation(&run, round, by));
        assert_eq!(
            run.chain.verdicts_within(run.chain.limits(&run.config), &both).len(),
            fitting
        );
    }
    run.step(Vec::new(), vec![accusation(&run, round, 1)]);
    let further = [accusation(&run, round.previous(), 1)];
    assert!(
        run.chain
            .verdicts_within(run.chain.limits(&run.config), &further)
            .is_empty()
    );

    run.step(Vec::new(), Vec::new());
    assert!(run.chain.voters().weight_of(&run.id(1)) > 0);
    run.step(
        Vec::new(),
        vec![run.verdict(Finding::Match, round, run.id(2), None, FOUNDER)],
    );
    assert!(run.chain.agreed.disputes.is_empty());
    assert_eq!(run.chain.voters().weight_of(&run.id(1)), 0);
}

#[test]
fn a_cleared_claim_that_nothing_was_opened_uses_up_the_audits_of_a_stranger_only() {
    for (accuser, juror, is_charged) in [(1, FOUNDER, true), (FOUNDER, 1, false)] {
        let mut run = open_run();
        run.test(&[1, 2]);
        run.confirm(1);
        let can_be_drawn = |run: &Run| {
            let last = run.chain.agreed.auditable_rounds.last().unwrap();
            (run.chain.selection(&run.config, last)).selects(&run.id(accuser), &run.id(juror), 0)
        };
        let (round, proof) = run.until_drawn(accuser, 2);
        run.step(
            Vec::new(),
            vec![run.verdict(Finding::NotOpened, round, run.id(2), Some(proof), accuser)],
        );
        assert!(can_be_drawn(&run));
        // The other voter is the whole jury.
        let mut drawing = run.chain.clone();
        (drawing.agreed.round, drawing.agreed.weights) = (Round(round.0 + 2), vec![(run.id(juror), 1)]);
        drawing.draw_juries();
        run.chain.ledger = drawing.ledger;
        run.step(
            Vec::new(),
            vec![run.verdict(Finding::Match, round, run.id(2), None, juror)],
        );
        assert!(run.chain.agreed.disputes.is_empty());
        assert_eq!(can_be_drawn(&run), !is_charged);
    }
}

#[test]
fn trusted_keys_that_are_present_hold_the_votes_of_unconfirmed_work_but_not_its_seats() {
    let mut run = open_run();
    let zero = run.config.verification.accumulator_zero;
    for number in 0..30 {
        run.chain.admit(mute(number), [0; 32], Round(1), zero);
        let member = run.chain.member_mut(&mute(number)).unwrap();
        (member.work, member.confirmed_tokens) = (vec![(Round(1), 100_000)], if number < 9 { 100_000 } else { 0 });
    }
    let founder = run.id(FOUNDER);
    run.chain.update_voters(&run.config);
    let voters = run.chain.voters();
    assert_eq!((voters.weight_of(&founder), voters.total()), (300_000, 1_200_000));
    let own = Voters::new(run.chain.own_weights(&run.config), [0; 32], Vec::new());
    assert!((1..100_000).contains(&own.weight_of(&founder)));

    run.chain.deactivate(&founder);
    let absent = Voters::new(run.chain.weights_among(&run.config, |_| true), [0; 32], Vec::new());
    assert!(absent.weight_of(&founder) <= own.weight_of(&founder));
}
