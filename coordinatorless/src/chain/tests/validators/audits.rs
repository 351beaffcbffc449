//! The validators' audits, openings and disputes.

use super::*;
use crate::chain::audits::Audits;

/// The first member that is no validator in a run with up to seven.
const WORKER: usize = 7;

fn account(run: &Run, at: usize) -> &ledger::Account {
    run.chain.ledger.get(&run.keys[at].id()).unwrap()
}

/// The chance with which validator 0 replays the worker's last round.
fn chance(run: &Run) -> f64 {
    let last = run.chain.audits.rounds().last().unwrap();
    let selects = |auditor: &PeerId, member: &PeerId, value| {
        run.chain
            .authority
            .selects(&run.config.verification, last, auditor, member, value)
    };
    let is_drawn = |step: &u64| selects(&run.keys[0].id(), &run.keys[WORKER].id(), step << 50);
    (0..1 << 14).filter(is_drawn).count() as f64 / f64::from(1 << 14)
}

/// Lets validator `by` report a mismatch in the last round of a member that it is drawn for.
fn accuse(run: &mut Run, by: usize, member: usize) -> Round {
    let verdict = drawn(run, Finding::Mismatch, by, member);
    let round = verdict.verdict.slot.round;
    run.advance(&record_from(run, 0, Vec::new(), vec![verdict]));
    round
}

fn drawn(run: &Run, finding: Finding, by: usize, member: usize) -> SignedVerdict {
    let last = run.chain.audits.rounds().last().unwrap();
    let (round, id) = (last.round, run.keys[member].id());
    let proof = VrfKeys::derive(&run.keys[by]).prove_selection(&last.seed, round, &id, |_| true);
    run.verdict(finding, round, id, proof, by)
}

fn vote(run: &mut Run, (round, member): (Round, usize), finding: Finding, voters: &[usize]) {
    let votes = voters
        .iter()
        .map(|by| run.verdict(finding, round, run.keys[member].id(), None, *by));
    run.advance(&record_from(run, 0, Vec::new(), votes.collect()));
}

fn unopened(run: &Run, round: Round, by: usize) -> SignedVerdict {
    let vote = run.verdict(Finding::NotOpened, round, run.keys[WORKER].id(), None, by);
    run.sign_verdict(
        Verdict {
            draw: 0,
            ..vote.verdict
        },
        by,
    )
}

#[test]
fn a_lie_never_raises_the_points_that_a_key_can_expect_to_keep() {
    for (count, honest) in [(1, 1), (4, 2), (7, 3)] {
        let mut run = validated(count);
        run.config.membership.round_batches = 400;
        let mut claim = 0.0;
        for round in 1..=50 {
            let (before, tokens) = (account(&run, WORKER).provisional_points(), account(&run, WORKER).tokens);
            play(&mut run, 1);
            let after = account(&run, WORKER).provisional_points();
            let missed = (1.0 - chance(&run)).powi(honest);
            assert!(
                missed * after as f64 <= before as f64,
                "{count} validators, round {round}: {missed}"
            );
            claim = (account(&run, WORKER).tokens - tokens) as f64;
        }
        assert!(claim > 20.0 * 16.0 && chance(&run) < 0.2, "{count}: {claim}");
    }
}

#[test]
fn the_batches_fit_the_budget_and_new_keys_take_turns() {
    let mut run = validated(4);
    run.config = run
        .config
        .with(&[(keys::AUDIT_STEPS.to_owned(), "6".to_owned())])
        .unwrap();
    run.config.membership.round_batches = 400;
    run.chain = ChainState::genesis(&run.config);
    assert_eq!(
        run.chain.assignment(&run.config).members.len(),
        4 + 3,
        "half of the budget is for three new keys"
    );
    play(&mut run, 10);
    for _ in 0..30 {
        play(&mut run, 1);
        let last = run.chain.audits.rounds().last().unwrap();
        let selects = |auditor: &PeerId, member: &PeerId, value| {
            run.chain
                .authority
                .selects(&run.config.verification, last, auditor, member, value)
        };
        let replays = |claim: &crate::chain::audits::Claim| {
            let is_drawn = |step: &u64| selects(&run.keys[0].id(), &claim.member, step << 54);
            (0..1 << 10).filter(is_drawn).count() as f64 / 1024.0 * claim.tokens as f64 / 16.0
        };
        let steps: f64 = last.work.iter().map(replays).sum();
        assert!(last.work.len() == FOUNDERS && (3.0..=6.0).contains(&steps), "{steps}");
    }
}

#[test]
fn a_round_is_unpaid_only_if_more_than_a_third_lack_its_opening() {
    let mut run = validated(4);
    play(&mut run, 6);
    let (round, earlier) = (run.chain.agreed.round, account(&run, WORKER).provisional.clone());
    let outsider = unopened(&run, round, 5);
    assert!(run.chain.rules(&run.config, SCHEME).check_verdict(&outsider).is_err());
    run.advance(&record_from(&run, 0, Vec::new(), vec![unopened(&run, round, 0)]));
    assert!(run.chain.audits.disputes().is_empty() && account(&run, WORKER).unpaid == 0);
    assert!(
        run.chain
            .rules(&run.config, SCHEME)
            .check_verdict(&unopened(&run, round, 0))
            .is_err()
    );

    play(&mut run, 1);
    run.advance(&record_from(
        &run,
        0,
        Vec::new(),
        vec![unopened(&run, round, 1), unopened(&run, round, 2)],
    ));
    let paid = account(&run, WORKER).provisional.iter().map(|grant| grant.round.0);
    assert_eq!(
        Vec::from_iter(paid),
        [1, 2, 3, 4, 5, 7, 9],
        "round 8 has counted on the points of round 6"
    );
    assert_eq!(account(&run, WORKER).provisional[..5], earlier[..5]);
    assert_eq!(account(&run, WORKER).strikes, 1);
}

#[test]
fn one_validator_can_take_nothing_from_a_member() {
    let mut run = validated(4);
    play(&mut run, 1);
    let mut withheld = unopened(&run, Round(1), 0).verdict;
    withheld.finding = Finding::TraceWithheld;
    let refusal = run
        .chain
        .rules(&run.config, SCHEME)
        .check_verdict(&run.sign_verdict(withheld, 0));
    assert!(refusal.unwrap_err().to_string().contains("no offence"));

    let round = accuse(&mut run, 0, WORKER);
    vote(&mut run, (round, WORKER), Finding::NotOpened, &[1, 2]);
    play(&mut run, 10);
    assert!(run.chain.audits.disputes().is_empty());
    assert_eq!((account(&run, WORKER).unpaid, account(&run, WORKER).slashed), (0, 0));
}

#[test]
fn a_sole_validator_convicts_alone() {
    let mut run = validated(1);
    play(&mut run, 1);
    accuse(&mut run, 0, WORKER);
    assert_eq!(
        run.chain.member(&run.keys[WORKER].id()).unwrap().status,
        MemberStatus::Banned
    );
    assert_eq!(account(&run, WORKER).provisional_points(), 0);
}

#[test]
fn a_convicted_validator_keeps_only_its_vote_until_it_is_replaced() {
    let mut run = validated(4);
    play(&mut run, 1);
    let (round, cheat) = (accuse(&mut run, 0, 3), run.keys[3].id());
    vote(&mut run, (round, 3), Finding::Mismatch, &[1]);
    play(&mut run, 3);
    assert!(listed(&run) == [0, 1, 2, 3] && run.chain.is_active(&cheat));
    assert!(account(&run, 3).provisional.is_empty() && account(&run, 3).slashed > 0);
    assert!(
        run.chain
            .validators()
            .unwrap()
            .summers(&run.chain.ledger)
            .iter()
            .all(|(id, _)| *id != cheat)
    );

    appoint(&mut run, &[0, 1, 2, 4], Vec::new());
    assert_eq!(run.chain.member(&cheat).unwrap().status, MemberStatus::Banned);
}

#[test]
fn the_verdicts_of_one_validator_do_not_crowd_out_those_of_the_others() {
    let mut run = validated(4);
    play(&mut run, 5);
    let mut all: Vec<SignedVerdict> = (1..=5).map(|round| unopened(&run, Round(round), 0)).collect();
    all.push(unopened(&run, Round(5), 1));
    let mut sorted = Vec::from_iter(&all);
    Audits::sort_by_urgency(run.chain.view(&run.config), &mut sorted);
    assert_eq!(sorted[1].auditor, run.keys[1].id());
}

/// Four validators that penalize unclear work, after a first round, in which they all audit everybody.
fn penalizing() -> Run {
    let mut run = validated(4);
    let on = [(keys::PENALIZE_UNCLEAR.to_owned(), "true".to_owned())];
    run.config = run.config.with(&on).unwrap();
    run.chain = ChainState::genesis(&run.config);
    play(&mut run, 1);
    run
}

#[test]
fn unclear_work_costs_points_only_if_more_than_a_third_agree_and_nobody_gets_a_strike() {
    for (finding, voters) in [
        (Finding::Unclear, &[1][..]),
        (Finding::Match, &[1, 2]),
        (Finding::Match, &[]),
    ] {
        let mut run = penalizing();
        let (round, points) = (run.chain.agreed.round, account(&run, WORKER).provisional_points());
        let report = drawn(&run, Finding::Unclear, 0, WORKER);
        run.advance(&record_from(&run, 0, Vec::new(), vec![report]));
        assert_eq!(account(&run, WORKER).unpaid, 0);
        vote(&mut run, (round, WORKER), finding, voters);
        play(&mut run, 20);
        assert!(points > 0 && run.chain.audits.disputes().is_empty());
        assert_eq!(
            account(&run, WORKER).unpaid,
            u128::from(finding == Finding::Unclear) * points
        );
        assert_eq!([0, WORKER].map(|at| account(&run, at).strikes), [0, 0]);
    }
}

#[test]
fn two_votes_for_unclear_work_do_not_forestall_a_conviction() {
    let mut run = penalizing();
    let (round, report) = (run.chain.agreed.round, drawn(&run, Finding::Unclear, 0, WORKER));
    run.advance(&record_from(&run, 0, Vec::new(), vec![report]));
    vote(&mut run, (round, WORKER), Finding::Unclear, &[1]);
    vote(&mut run, (round, WORKER), Finding::Mismatch, &[2, 3]);
    assert!(run.chain.members.is_banned(&run.keys[WORKER].id()));
}

#[test]
fn an_unclear_audit_costs_the_rounds_that_it_stands_for_even_if_its_dispute_expires() {
    let mut run = penalizing();
    play(&mut run, 60);
    let is_drawn = |run: &Run| {
        let rules = run.chain.rules(&run.config, SCHEME);
        rules.check_verdict(&drawn(run, Finding::Unclear, 0, WORKER)).is_ok()
    };
    while !is_drawn(&run) {
        play(&mut run, 1);
    }
    let (round, audits) = (run.chain.agreed.round, 4.0 * chance(&run));
    let pay = account(&run, WORKER).provisional.last().unwrap().points as f64;
    let report = drawn(&run, Finding::Unclear, 0, WORKER);
    run.advance(&record_from(&run, 0, Vec::new(), vec![report]));
    vote(&mut run, (round, WORKER), Finding::Unclear, &[1]);
    assert_eq!(account(&run, WORKER).unpaid, 0);
    play(&mut run, 20);
    let rounds = account(&run, WORKER).unpaid as f64 / pay;
    assert!(
        audits < 0.5 && (0.9..1.1).contains(&(rounds * audits)),
        "{rounds} rounds, {audits} audits"
    );
}

#[test]
fn a_run_without_the_rule_takes_no_report_of_unclear_work() {
    let mut stored = validated(4);
    play(&mut stored, 1);
    let rules = stored.chain.rules(&stored.config, SCHEME);
    let checked =
        [Finding::Mismatch, Finding::Unclear].map(|found| rules.check_verdict(&drawn(&stored, found, 0, WORKER)));
    assert!(checked[0].is_ok() && checked[1].is_err(), "{checked:?}");
}
