//! The shipped scenarios: with random seeds, with random faults, and with bugs that they must find.

use super::*;
use crate::sim::world::World;
use crate::types::{PeerId, Round};

/// The scenarios that every change has to pass.
const SEVEN: [&str; 7] = [
    include_str!("../../../scenarios/smoke.toml"),
    include_str!("../../../scenarios/churn.toml"),
    include_str!("../../../scenarios/partition.toml"),
    include_str!("../../../scenarios/regroup.toml"),
    include_str!("../../../scenarios/byzantine.toml"),
    include_str!("../../../scenarios/restart.toml"),
    include_str!("../../../scenarios/thousand.toml"),
];

/// Scenarios that failed once.
const REGRESSIONS: [&str; 17] = [
    include_str!("../../../scenarios/regressions/own_branch_refused.toml"),
    include_str!("../../../scenarios/regressions/lapse_locked.toml"),
    include_str!("../../../scenarios/regressions/silent_without_log.toml"),
    include_str!("../../../scenarios/regressions/branch_of_liars_under_halt.toml"),
    include_str!("../../../scenarios/regressions/log_lost_twice.toml"),
    include_str!("../../../scenarios/regressions/survivors_in_turn.toml"),
    include_str!("../../../scenarios/regressions/model_of_a_branch_left.toml"),
    include_str!("../../../scenarios/regressions/sides_that_forgot_each_other.toml"),
    include_str!("../../../scenarios/regressions/log_lost_before_it_was_said.toml"),
    include_str!("../../../scenarios/regressions/heard_on_another_branch.toml"),
    include_str!("../../../scenarios/regressions/withheld_from_those_who_came_back.toml"),
    include_str!("../../../scenarios/regressions/silent_with_the_better_branch.toml"),
    include_str!("../../../scenarios/regressions/locked_by_the_other_process.toml"),
    include_str!("../../../scenarios/regressions/claimed_while_listening.toml"),
    include_str!("../../../scenarios/regressions/last_back_with_one_more_record.toml"),
    include_str!("../../../scenarios/regressions/observers_that_repeat_evidence.toml"),
    include_str!("../../../scenarios/regressions/heavier_group_hears_the_rest.toml"),
];

/// The seven scenarios, small enough for a test.
fn seven() -> impl Iterator<Item = Scenario> {
    SEVEN.into_iter().map(|text| affordable(read(text).1))
}

/// Gives `thousand` 140 peers and 2 rounds, and leaves other scenarios as they are.
pub(super) fn affordable(scenario: Scenario) -> Scenario {
    match scenario.name.as_str() {
        "thousand" => Scenario {
            peers: 140,
            rounds: 2,
            ..scenario
        },
        _ => scenario,
    }
}

#[track_caller]
fn all_hold(conditions: &Conditions, scenario: &Scenario, seeds: u64) {
    let swept = run_seeds_under(conditions, scenario, seeds);
    println!(
        "{}: the checks were off in {} of {seeds} seeds",
        scenario.name, swept.beyond
    );
    assert!(
        swept.are_mostly_checked(),
        "{}: liars turn the checks off too often",
        scenario.name
    );
    let Seeds { passed, failed, .. } = swept;
    if let Some(report) = failed {
        let short = shrink_under(
            conditions,
            &Scenario {
                seed: report.seed,
                ..scenario.clone()
            },
        );
        let text = short.map(|(short, _)| conditions.to_toml(&short).unwrap());
        panic!(
            "{} seed {}: {:#?}\nthe shortest form found:\n{}",
            scenario.name,
            report.seed,
            report.violations,
            text.unwrap_or_default()
        );
    }
    assert_eq!(passed, seeds);
}

#[test]
fn each_scenario_keeps_every_promise_with_further_seeds() {
    // The digests' test plays the first seed. In `churn`, two of the first four peers leave for good.
    for scenario in seven().filter(|scenario| scenario.name != "thousand") {
        let scenario = Scenario { seed: 2, ..scenario };
        all_hold(&among_friends(), &scenario, 4);
        if scenario.name != "churn" {
            all_hold(&with_validators(among_friends()), &scenario, 2);
        }
    }
}

#[test]
fn forty_storms_break_no_promise() {
    let (conditions, scenario) = read_file("storm");
    for conditions in both_kinds(conditions) {
        all_hold(&conditions, &scenario, 40);
    }
}

#[test]
fn a_clock_that_jumps_back_after_a_sum_does_not_end_training_before_it_began() {
    let (conditions, scenario) = read_file("slices/storm");
    all_hold(&with_validators(conditions), &Scenario { seed: 627, ..scenario }, 1);
}

#[test]
fn a_rollback_that_was_written_on_a_discarded_branch_is_written_anew() {
    let (conditions, scenario) = read_file("steering/storm");
    all_hold(&conditions, &Scenario { seed: 86, ..scenario }, 1);
}

#[test]
fn thirty_storms_of_liars_break_no_promise() {
    for name in ["storm_of_liars", "validators/storm"] {
        let (conditions, scenario) = read_file(name);
        all_hold(&conditions, &scenario, 30);
    }
}

#[test]
fn clocks_that_jump_by_hours_cause_no_evictions_and_no_regroup() {
    let conditions = among_friends();
    let scenario = Scenario::from_toml(include_str!("../../../scenarios/clocks.toml")).unwrap();
    all_hold(&conditions, &scenario, 20);
    for seed in 1..=5 {
        let scenario = Scenario {
            seed,
            ..scenario.clone()
        };
        let report = measure(&conditions, &scenario).report;
        let (alarms, looks) = report.false_alarms;
        assert!(
            looks > 3000 && alarms * 1000 < looks,
            "seed {seed}: {alarms} of {looks}"
        );
        let mut world = World::under(&conditions, &scenario);
        world.run();
        let last = world.records(0).last().unwrap();
        assert_eq!(last.record.slot.branch, 0, "seed {seed}");
        // The contributions of all peers count, also of those whose clock is hours behind.
        assert_eq!(last.record.contributions.len(), 7, "seed {seed}");
    }
}

#[test]
fn one_of_two_processes_with_the_same_key_goes_on_and_counts() {
    let scenario = Scenario::from_toml(include_str!("../../../scenarios/twins.toml")).unwrap();
    let (mut refused, mut disarmed) = (0, 0);
    for seed in 1..=40 {
        let mut world = World::new(&Scenario {
            seed,
            ..scenario.clone()
        });
        world.run();
        let (_, violations) = world.finish();
        assert_eq!(violations, [], "seed {seed}");
        let up = [3, 7].map(|process| world.chain(process).is_some());
        assert_ne!(up[0], up[1], "seed {seed}: one of the two works");
        let (chain, id) = (world.chain(0).unwrap(), scenario_key(&scenario, seed, 3));
        assert!(
            chain.is_active(&id) && chain.members.is_steady(&id, chain.agreed.round),
            "seed {seed}: it counts"
        );
        assert!(
            chain.ledger.get(&id).is_some_and(|account| account.slashed == 0),
            "seed {seed}"
        );
        refused += world.noticed.get("start refused").copied().unwrap_or(0);
        disarmed += u64::from(
            chain
                .member(&id)
                .is_some_and(|member| member.weightless_until > Round(0)),
        );
    }
    println!("{refused} starts refused over 40 seeds; {disarmed} keys had lost their weight before");
    assert!(refused >= 40 && disarmed < 20, "{refused} {disarmed}");
}

fn scenario_key(scenario: &Scenario, seed: u64, peer: usize) -> PeerId {
    let scenario = Scenario {
        seed,
        ..scenario.clone()
    };
    scenario.keys(peer).id()
}

#[test]
fn regression_scenarios_pass() {
    for text in REGRESSIONS {
        holds(Scenario::from_toml(text).unwrap());
    }
}

#[test]
fn shrinking_removes_faults_that_do_not_matter() {
    // This run makes no progress, because nothing repairs the partition and neither half may go on alone. The pause
    // does not matter.
    let scenario = Scenario {
        peers: 4,
        rounds: 12,
        limit_secs: 200.0,
        faults: vec![
            fault(3.0, &[0], FaultKind::Pause),
            fault(6.0, &[0, 1], FaultKind::Partition),
        ],
        membership: crate::config::MembershipConfig {
            on_quorum_loss: crate::config::QuorumLoss::Halt,
            ..Scenario::default().membership
        },
        ..Scenario::default()
    };
    let (short, report) = shrink_under(&among_friends(), &scenario).unwrap();
    assert_eq!(report.violations[0].invariant, "progress");
    assert_eq!(short.faults.len(), 1, "{:?}", short.faults);
    assert_eq!(short.faults[0].kind, FaultKind::Partition);
    let again = Scenario::from_toml(&short.to_toml().unwrap()).unwrap();
    assert_eq!(measure(&among_friends(), &again).report.digest, report.digest);
}

/// Each scenario must find each bug in at least one of this many seeds.
const COURSES: u64 = 4;

#[test]
#[ignore = "nightly"]
fn each_scenario_catches_each_planted_bug() {
    use crate::fault_injection::{Bug, plant};
    let bugs = [
        Bug::VoteWithoutHolding,
        Bug::SumInArrivalOrder,
        Bug::SkipTheLog,
        Bug::CountTwice,
    ];
    let mut missed = Vec::new();
    for scenario in seven() {
        for bug in bugs {
            // A bug shows only with certain delays, which not every seed has.
            let course = |at| Scenario {
                seed: scenario.seed + at,
                ..scenario.clone()
            };
            plant(Some(bug));
            let found = (0..COURSES).find_map(|at| {
                let report = measure(&among_friends(), &course(at)).report;
                report.violations.first().map(|violation| violation.invariant)
            });
            plant(None);
            println!("{:10} {bug:20?} {}", scenario.name, found.unwrap_or("MISSED"));
            missed.extend(found.is_none().then(|| (scenario.name.clone(), bug)));
        }
        assert!(
            measure(&among_friends(), &scenario).report.ok,
            "{} without any bug",
            scenario.name
        );
    }
    assert_eq!(missed, []);
}

#[test]
fn all_members_of_a_large_run_notice_a_crash_within_five_seconds() {
    for (peers, rounds) in [(16, 12), (150, 5)] {
        let scenario = Scenario {
            peers,
            rounds,
            batch_secs: 0.5,
            watch: true,
            faults: vec![Fault {
                at_secs: 8.0,
                peers: vec![0, peers / 2, peers - 1],
                kind: FaultKind::Crash,
                ..Fault::default()
            }],
            link: Link {
                loss: 0.05,
                ..Link::default()
            },
            ..Scenario::default()
        };
        let report = measure(&among_friends(), &scenario).report;
        assert!(report.ok, "{:?}", report.violations);
        let noticed = report.crash_noticed_secs.unwrap();
        assert!((2.0..=5.0).contains(&noticed), "{peers} peers: {noticed} s");
        let (alarms, looks) = report.false_alarms;
        assert!(
            looks > 10_000 && alarms * 1000 < looks,
            "{peers} peers: {alarms} of {looks}"
        );
    }
}
