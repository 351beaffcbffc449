//! The tests play new runs, among friends or with validators. Only [`stored`] plays other rules.

#![allow(clippy::unwrap_used)]
use super::*;

mod absence;
mod accidents;
mod bench;
mod countersignatures;
mod day;
mod digests;
mod ending;
mod forwarding;
mod friends;
mod gathering;
mod healing;
mod leaving;
mod limits;
mod lines;
mod machines;
mod pay;
mod records;
mod regroup;
mod reunion;
mod savers;
mod scenarios;
mod slices;
mod speeds;
mod spreading;
mod steering;
mod stored;
mod strangers;
mod turns;
mod unpaid;
mod validators;

const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");

/// The conditions of a run among friends, in which the members that are present decide.
pub(super) fn among_friends() -> Conditions {
    Conditions::default()
}

/// The same conditions, with the first four peers as validators.
pub(super) fn with_validators(conditions: Conditions) -> Conditions {
    Conditions {
        validators: vec![0, 1, 2, 3],
        ..conditions
    }
}

/// These conditions among friends, and with four validators.
fn both_kinds(conditions: Conditions) -> [Conditions; 2] {
    [conditions.clone(), with_validators(conditions)]
}

/// The settings of a scenario's run among friends, for tests that drive the peers themselves.
pub(super) fn config_among_friends(scenario: &Scenario) -> RunConfig {
    RunConfig {
        training: toml::Table::new(),
        ..scenario.config()
    }
}

/// Reads the text of a scenario.
fn read(text: &str) -> (Conditions, Scenario) {
    let mut file: toml::Table = text.parse().unwrap();
    let conditions = Conditions::take(&mut file).unwrap();
    (conditions, Scenario::from_toml(&file.to_string()).unwrap())
}

/// Reads a file of the folder `scenarios`.
fn read_file(name: &str) -> (Conditions, Scenario) {
    read(&std::fs::read_to_string(format!("{SCENARIOS}/{name}.toml")).unwrap())
}

fn fault(at_secs: f64, peers: &[usize], kind: FaultKind) -> Fault {
    Fault {
        at_secs,
        peers: peers.to_vec(),
        kind,
        ..Fault::default()
    }
}

/// Plays a scenario in which every invariant must hold.
#[track_caller]
fn played(conditions: &Conditions, scenario: &Scenario) -> Measured {
    let measured = measure(conditions, scenario);
    let Report { ok, violations, .. } = &measured.report;
    assert!(
        ok,
        "{}, seed {}, {conditions:?}: {violations:#?}",
        scenario.name, scenario.seed
    );
    measured
}

#[track_caller]
fn holds(scenario: Scenario) -> Report {
    played(&among_friends(), &scenario).report
}

#[track_caller]
fn holds_in_both_kinds(scenario: Scenario) -> [Report; 2] {
    both_kinds(among_friends()).map(|conditions| played(&conditions, &scenario).report)
}

#[test]
fn four_peers_go_through_twenty_rounds() {
    for report in holds_in_both_kinds(Scenario::default()) {
        assert!(report.agree_secs_median < 0.6, "{}", report.agree_secs_median);
    }
}

#[test]
fn one_peer_alone_finishes_its_run() {
    holds(Scenario {
        peers: 1,
        rounds: 5,
        ..Scenario::default()
    });
}

#[test]
fn the_only_member_stays_although_it_cannot_train() {
    // Its work never counts, so the report has violations.
    let scenario = Scenario {
        peers: 1,
        rounds: 60,
        batch_secs: 1e6,
        ..Scenario::default()
    };
    let records = measure(&among_friends(), &scenario).records;
    assert_eq!(records.len(), 60);
    for decided in records {
        assert!(decided.record.contributions.is_empty() && decided.record.changes.is_empty());
    }
}

#[test]
fn a_run_with_real_signatures_and_vrfs_finishes() {
    holds_in_both_kinds(Scenario {
        real_signatures: true,
        rounds: 5,
        ..Scenario::default()
    });
}

#[test]
fn the_same_seed_gives_the_same_digest_and_another_seed_another() {
    let link = Link {
        loss: 0.1,
        duplicate: 0.05,
        ..Link::default()
    };
    let scenario = Scenario {
        peers: 8,
        rounds: 10,
        link,
        ..Scenario::default()
    };
    let (one, two) = (holds(scenario.clone()), holds(scenario.clone()));
    assert_eq!(one.digest, two.digest);
    assert_ne!(one.digest, holds(Scenario { seed: 2, ..scenario }).digest);
}

#[test]
fn a_crashed_peer_costs_one_deadline_and_rejoins() {
    let faults = vec![
        fault(12.0, &[1], FaultKind::Crash),
        fault(40.0, &[1], FaultKind::Restart),
    ];
    let report = holds(Scenario {
        rounds: 25,
        faults,
        ..Scenario::default()
    });
    assert!(report.virtual_secs < 120.0, "{}", report.virtual_secs);
}

#[test]
fn a_peer_without_its_log_observes_first_and_then_takes_part() {
    let faults = vec![
        fault(12.0, &[2], FaultKind::Crash),
        fault(20.0, &[2], FaultKind::RestartWithoutWal),
    ];
    holds_in_both_kinds(Scenario {
        rounds: 20,
        faults,
        ..Scenario::default()
    });
}

#[test]
fn a_new_peer_joins_with_or_without_a_pass_and_a_member_leaves() {
    let scenario = Scenario {
        peers: 6,
        rounds: 30,
        faults: vec![fault(10.0, &[5], FaultKind::Join), fault(30.0, &[4], FaultKind::Leave)],
        ..Scenario::default()
    };
    for private in [false, true] {
        for conditions in both_kinds(Conditions {
            private,
            ..among_friends()
        }) {
            let run = played(&conditions, &scenario);
            let last = &run.records.last().unwrap().record;
            let works = |peer| last.work().any(|one| one.member == scenario.keys(peer).id());
            assert_eq!([4, 5].map(works), [false, true], "{conditions:?}");
        }
    }
}

#[test]
fn two_of_three_regroup_when_the_third_is_gone_and_it_rejoins() {
    let faults = vec![
        fault(9.0, &[0], FaultKind::Crash),
        fault(90.0, &[0], FaultKind::Restart),
    ];
    holds(Scenario {
        peers: 3,
        rounds: 30,
        faults,
        ..Scenario::default()
    });
}

#[test]
fn the_last_peer_continues_alone() {
    let faults = vec![
        fault(9.0, &[0, 1, 2], FaultKind::Crash),
        fault(200.0, &[0, 1, 2], FaultKind::Restart),
    ];
    holds(Scenario {
        rounds: 30,
        faults,
        ..Scenario::default()
    });
}

#[test]
fn a_minority_that_was_cut_off_returns_to_the_certified_branch() {
    let faults = vec![
        fault(9.0, &[3], FaultKind::Partition),
        fault(150.0, &[], FaultKind::Heal),
    ];
    holds_in_both_kinds(Scenario {
        rounds: 60,
        faults,
        ..Scenario::default()
    });
}

#[test]
fn a_slow_peer_gets_less_work_and_delays_nobody() {
    let report = holds(Scenario {
        speeds: vec![1.0, 1.0, 1.0, 0.1],
        rounds: 30,
        ..Scenario::default()
    });
    assert!(report.virtual_secs < 30.0 * 6.5, "{}", report.virtual_secs);
}

#[test]
fn sixteen_peers_survive_loss_and_two_crashes_over_many_seeds() {
    for seed in 0..6 {
        let faults = vec![
            fault(15.0, &[3], FaultKind::Crash),
            fault(25.0, &[9], FaultKind::Crash),
            fault(60.0, &[3, 9], FaultKind::Restart),
        ];
        let link = Link {
            loss: 0.1,
            duplicate: 0.02,
            ..Link::default()
        };
        holds(Scenario {
            name: format!("seed {seed}"),
            seed,
            peers: 16,
            rounds: 15,
            link,
            faults,
            ..Scenario::default()
        });
    }
}

/// Returns the average cost of an outage of `secs` seconds for an honest peer, as a multiple of its pay for one round.
/// A round takes 4.5 seconds.
fn lost_by_an_outage(secs: f64) -> f64 {
    const OUTAGES: usize = 8;
    const SEEDS: u64 = 3;
    let (mut lost, mut earned) = (0.0, 0.0);
    for seed in 1..=SEEDS {
        let faults = (0..OUTAGES).flat_map(|at| {
            let from = 150.0 + 200.0 * at as f64;
            [
                fault(from, &[6], FaultKind::Crash),
                fault(from + secs, &[6], FaultKind::Restart),
            ]
        });
        let scenario = Scenario {
            seed,
            peers: 7,
            rounds: 420,
            faults: faults.collect(),
            vesting_rounds: 1500,
            ..Scenario::default()
        };
        let mut world = world::World::new(&scenario);
        world.run();
        let ledger = &world.chain(0).unwrap().ledger;
        let account = |peer: usize| ledger.get(&scenario.keys(peer).id()).unwrap();
        assert!((0..7).all(|peer| account(peer).strikes == 0));
        lost += account(6).unpaid as f64;
        earned += account(6).provisional_points() as f64 / account(6).rounds as f64;
    }
    lost / (earned / SEEDS as f64) / (OUTAGES as u64 * SEEDS) as f64
}

#[test]
fn an_outage_costs_an_honest_peer_the_pay_of_a_few_rounds() {
    for (secs, most) in [(10.0, 3.0), (90.0, 20.0)] {
        let lost = lost_by_an_outage(secs);
        println!("{secs} s of outage cost {lost:.1} rounds' pay");
        assert!(lost < most, "{secs} s: {lost}");
    }
}
