//! Honest accidents in a run with validators: lost logs, members that vanish, and members that leave.

use super::bench::Bench;
use super::*;
use crate::protocol::event::Event;
use crate::protocol::has_undecided_update;
use crate::sim::world::World;
use crate::types::*;
use crate::wire::{Body, Signed};

/// So many validators and two further founders, whose rounds take about a second.
fn quick_run(validators: usize, seed: u64, faults: Vec<Fault>) -> (Conditions, Scenario) {
    let conditions = Conditions {
        validators: (0..validators).collect(),
        ..among_friends()
    };
    let scenario = Scenario {
        seed,
        peers: validators + 2,
        rounds: 60,
        limit_secs: 600.0,
        batch_secs: 0.01,
        vesting_rounds: 1500,
        faults,
        ..Scenario::default()
    };
    (conditions, scenario)
}

/// Four validators on the bench, which have decided three rounds.
fn four_validators(seed: u64) -> Bench {
    validators_on_bench(4, seed)
}

/// Four peers on the bench, which have decided three rounds. So many of the first ones are validators.
fn validators_on_bench(validators: usize, seed: u64) -> Bench {
    let scenario = Scenario {
        seed,
        vesting_rounds: 1500,
        ..Scenario::default()
    };
    let mut config = scenario.config();
    // The deadline allows for updates of this size.
    config.storage.max_contribution_bytes = crate::spread::MAX_SHARD;
    let (conditions, _) = quick_run(validators, seed, Vec::new());
    conditions.appoint_validators(&scenario, &mut config).unwrap();
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    assert!(
        bench.until(60, |bench| (0..4).all(|at| bench.round(at) == Round(3))),
        "{}",
        bench.tell()
    );
    bench
}

#[test]
fn validators_without_their_logs_vote_again_and_never_sign_twice() {
    let cases: [(usize, &[usize], &[usize]); 4] = [
        (4, &[2, 3], &[]),
        (4, &[2], &[3]),
        (7, &[3, 4, 5, 6], &[]),
        (3, &[1, 2], &[]),
    ];
    for (validators, lost, off) in cases {
        for seed in 0..12 {
            // The seeds spread the crash over all steps of a round.
            let at = 10.0 + 0.11 * seed as f64;
            let mut faults = vec![
                fault(at, &[lost, off].concat(), FaultKind::Crash),
                fault(at + 3.0 * seed as f64, lost, FaultKind::RestartWithoutWal),
            ];
            if seed % 2 == 1 {
                let again = at + 4.0 * seed as f64 + 5.0;
                faults.push(fault(again, lost, FaultKind::Crash));
                faults.push(fault(again + 1.0, lost, FaultKind::RestartWithoutWal));
            }
            let (conditions, scenario) = quick_run(validators, seed, faults);
            played(&conditions, &scenario);
        }
    }
}

#[test]
fn validators_without_their_logs_keep_a_record_that_may_have_been_decided() {
    /// Validator 0 sees no polka, and only validator 3 sees the precommits.
    fn is_lost(_: usize, to: usize, message: &Signed) -> bool {
        match &message.body {
            Body::Vote(vote) if vote.kind == VoteKind::Prevote => to == 0,
            Body::Vote(_) => to != 3,
            body => body.slot().round > Round(4),
        }
    }
    for seed in 0..16 {
        let mut bench = four_validators(seed);
        bench.lost = is_lost;
        assert!(bench.until(60, |bench| bench.round(3) == Round(4)), "{}", bench.tell());
        assert_eq!(bench.round(0), Round(3));
        bench.crash(3);
        bench.crash(2);
        bench.until(2, |_| false);
        bench.lost = |_, to, message| {
            let Slot { round, view, .. } = message.body.slot();
            to == 0 && (round, view) == (Round(4), 0) && matches!(message.body, Body::Vote(_))
        };
        bench.start(2, false);
        // Validator 3 stays away, or returns without its log and without the record.
        if seed % 4 > 0 {
            bench.peers[3].records.pop();
            bench.start(3, false);
        }
        // The bench fails if a round gets two records, or a peer signs two votes for one slot.
        bench.until(60, |bench| bench.round(2) >= Round(4));
        bench.lost = |_, _, _| false;
        assert!(bench.until(300, |bench| bench.round(2) >= Round(7)), "{}", bench.tell());
    }
}

#[test]
fn without_enough_witnesses_validators_vote_only_on_their_owners_word() {
    let mut bench = four_validators(1);
    for at in 1..4 {
        bench.crash(at);
        bench.start(at, false);
    }
    assert!(!bench.until(120, |bench| bench.round(0) > Round(4)), "{}", bench.tell());
    let duties = bench.peers[0].state.as_ref().unwrap().duties(bench.now);
    let suspended = duties.iter().filter(|(_, duty)| duty.voting == Voting::Suspended);
    assert_eq!(suspended.count(), 3);

    for peer in &mut bench.peers[1..3] {
        peer.state = peer.state.take().map(|state| state.voting_without_log(true));
    }
    assert!(
        bench.until(200, |bench| bench.round(3) >= Round(12)),
        "{}",
        bench.tell()
    );
    let duties = bench.peers[0].state.as_ref().unwrap().duties(bench.now);
    assert!(
        duties.iter().all(|(_, duty)| duty.voting == Voting::Usual),
        "{duties:?}"
    );
}

/// The seconds that a scenario takes longer than without its faults.
fn delay(conditions: &Conditions, scenario: &Scenario) -> f64 {
    let calm = Scenario {
        faults: Vec::new(),
        ..scenario.clone()
    };
    played(conditions, scenario).report.virtual_secs - played(conditions, &calm).report.virtual_secs
}

#[test]
fn a_member_that_vanishes_at_any_moment_delays_the_run_once() {
    for seed in 0..10 {
        let crash = fault(10.0 + 0.11 * seed as f64, &[5], FaultKind::Crash);
        let (conditions, mut scenario) = quick_run(4, seed, vec![crash]);
        scenario.verification.verdict_rounds = 16;
        let secs = delay(&conditions, &scenario);
        assert!(secs < 2.0 * scenario.timing.collect_secs + 2.0, "seed {seed}: {secs}");
    }
}

#[test]
fn a_dead_validator_loses_its_turns_at_once_and_the_rounds_keep_their_work() {
    let (conditions, mut scenario) = quick_run(4, 1, vec![fault(0.0, &[3], FaultKind::Crash)]);
    (scenario.timing.collect_secs, scenario.limit_secs) = (60.0, 3600.0);
    let measured = played(&conditions, &scenario);
    let passed_over = measured.records.iter().filter(|one| one.certificate.slot.view > 0);
    assert!(passed_over.count() >= 3);
    assert!(measured.records.iter().all(|one| one.record.contributions.len() == 5));
    assert!(measured.report.virtual_secs < 180.0, "{}", measured.report.virtual_secs);
}

/// Plays a run in which member 4 needs 20 seconds for a round, and returns the unpaid points of member 5 with its counted rounds.
fn pay_of_fast_member(faults: Vec<Fault>) -> (u128, u64) {
    let (conditions, mut scenario) = quick_run(4, 1, faults);
    (scenario.timing.train_secs, scenario.timing.collect_secs) = (25.0, 30.0);
    (scenario.rounds, scenario.speeds) = (10, vec![1.0, 1.0, 1.0, 1.0, 0.0005]);
    let mut world = World::under(&conditions, &scenario);
    world.run();
    assert_eq!(world.finish().1, []);
    let account = world.chain(0).unwrap().ledger.get(&scenario.keys(5).id()).unwrap();
    assert_eq!(account.strikes, 0);
    (account.unpaid, account.rounds)
}

#[test]
fn a_leaver_stays_until_its_round_is_opened_or_else_withdraws_it() {
    let leave = fault(25.0, &[5], FaultKind::Leave);
    assert_eq!(pay_of_fast_member(vec![leave.clone()]), (0, 2));
    assert_eq!(
        pay_of_fast_member(vec![leave, fault(30.0, &[5], FaultKind::Crash)]),
        (0, 1)
    );
}

#[test]
fn the_validators_wait_for_the_update_of_a_member_that_stands_by() {
    let mut bench = validators_on_bench(1, 1);
    let (member, id) = (1, bench.scenario.keys(1).id());
    let has_update = |bench: &Bench| {
        let peer = &bench.peers[member];
        has_undecided_update(peer.state.as_ref().unwrap().chain(), &peer.wal)
    };
    assert!(!has_update(&bench));
    bench.crash(0);
    assert!(bench.until(10, has_update), "{}", bench.tell());
    bench.event(member, Event::Leave);
    bench.crash(member);
    bench.start(member, true);
    let log = bench.peers[member].wal.clone();
    let stand_by = |bench: &mut Bench| {
        let resting = &mut bench.peers[member].state;
        *resting = resting.take().map(|state| state.standing_by(true));
    };
    stand_by(&mut bench);
    let is_relieved = |bench: &Bench| bench.peers[member].state.as_ref().unwrap().is_relieved();
    assert!(!bench.until(600, is_relieved));

    // The others' updates arrive first.
    bench.lost =
        |_, _, message| message.signer == Scenario::default().keys(1).id() && matches!(message.body, Body::Commit(_));
    bench.start(0, true);
    bench.until(5, |_| false);
    bench.lost = |_, _, _| false;
    assert!(bench.until(60, is_relieved), "{}", bench.tell());
    let record = &bench.peers[member].records.last().unwrap().record;
    assert_eq!(record.slot.round, Round(4));
    assert!(record.contributions.iter().any(|one| one.member == id));
    assert!(!has_update(&bench));

    // A peer that has fetched later records before its start has nothing to offer.
    bench.crash(member);
    bench.peers[member].wal = log;
    bench.start(member, true);
    stand_by(&mut bench);
    assert!(is_relieved(&bench));
}

#[test]
fn a_member_that_restarts_while_the_run_waits_does_not_train_its_round_again() {
    let faults = vec![
        fault(5.0, &[2, 3], FaultKind::Crash),
        fault(60.0, &[4], FaultKind::Crash),
        fault(90.0, &[4], FaultKind::Restart),
        fault(100.0, &[2, 3], FaultKind::Restart),
    ];
    let (conditions, mut scenario) = quick_run(4, 1, faults);
    (scenario.timing.train_secs, scenario.timing.collect_secs) = (40.0, 50.0);
    (scenario.rounds, scenario.speeds) = (1, vec![1.0, 1.0, 1.0, 1.0, 0.0003]);
    let measured = played(&conditions, &scenario);
    let work = &measured.records[0].record.contributions;
    assert!(work.iter().any(|one| one.member == scenario.keys(4).id()));
    assert!(measured.report.virtual_secs < 120.0, "{}", measured.report.virtual_secs);
}

/// Lets a sole validator's audits of round 4 take so long. Returns the time limit of its training in round 6, if it begins any,
/// and the end of that round. Both count from the round's beginning.
fn round_after_slow_audits(audit_secs: u64) -> (Option<Micros>, Micros) {
    let mut bench = validators_on_bench(1, 1);
    let mut reach = |round: u64, audit_time: Micros| {
        bench.audit_time = audit_time;
        assert!(
            bench.until(60, |bench| bench.round(0) == Round(round)),
            "{}",
            bench.tell()
        );
        bench.now
    };
    reach(4, audit_secs * SECOND);
    let (began, ended) = (reach(5, SECOND / 4), reach(6, SECOND / 4));
    let task = bench.peers[0].tasks.iter().find(|task| task.round == Round(6));
    (task.map(|task| task.until - began), ended - began)
}

#[test]
fn a_validator_with_a_backlog_trains_only_for_the_time_that_is_left() {
    let (limit, deadline) = round_after_slow_audits(50);
    assert_eq!(limit, None);
    let limits = Vec::from_iter((1..=deadline / SECOND + 1).map(|secs| round_after_slow_audits(secs).0));
    // The run has 4 seconds for training, and 2 for the exchange.
    assert!(limits[0].is_some_and(|limit| limit >= 4 * SECOND), "{limits:?}");
    assert!(
        limits.iter().flatten().all(|limit| limit + SECOND <= deadline),
        "{limits:?}"
    );
    assert!(
        limits.iter().flatten().count() as u64 >= deadline / SECOND - 2,
        "{limits:?}"
    );
    assert_eq!(limits.last(), Some(&None));
}

#[test]
fn a_validator_that_was_behind_reports_no_missing_opening() {
    let mut bench = four_validators(1);
    bench.groups = vec![(0..3).collect(), [3].into()];
    assert!(bench.until(120, |bench| bench.round(0) == Round(6)), "{}", bench.tell());
    bench.groups = vec![(0..4).collect()];
    assert!(bench.until(10, |bench| bench.round(3) >= Round(6)), "{}", bench.tell());

    let work = bench.peers[0].records[3].record.contributions.clone();
    for auditor in [0, 3] {
        let one = work
            .iter()
            .find(|one| one.member == bench.scenario.keys(1).id())
            .unwrap();
        let verdict = Verdict {
            slot: one.commit.slot,
            member: one.member,
            draw: 0,
            selection: None,
            finding: Finding::NotOpened,
            distance_nanos: 0,
            replay_proof: None,
        };
        bench.event(auditor, Event::Audited(verdict));
    }
    assert!(
        bench.until(120, |bench| bench.round(0) >= Round(10)),
        "{}",
        bench.tell()
    );
    let verdicts = bench.peers[0].records.iter().flat_map(|one| &one.record.verdicts);
    let reports = verdicts.filter(|one| one.verdict.finding == Finding::NotOpened);
    let reporters: Vec<PeerId> = reports.map(|one| one.auditor).collect();
    assert_eq!(reporters, [bench.scenario.keys(0).id()]);
}

#[test]
fn members_lose_no_round_while_the_only_validator_is_away() {
    for seed in 0..10 {
        let faults = vec![
            fault(10.0 + 0.11 * seed as f64, &[0], FaultKind::Crash),
            fault(200.0, &[1, 2], FaultKind::Mute),
            fault(201.0, &[0], FaultKind::Restart),
            fault(209.0, &[], FaultKind::Heal),
        ];
        let (conditions, scenario) = quick_run(1, seed, faults);
        let records = played(&conditions, &scenario).records;
        let has_all = |one: &Arc<CertifiedRecord>| one.record.contributions.len() == 3;
        // The first rounds end before the validator has heard the members.
        let first = records.iter().position(has_all).unwrap();
        assert!(first < 10 && records[first..].iter().all(has_all), "seed {seed}");
    }
}
