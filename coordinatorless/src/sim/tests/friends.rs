//! Votes and pay in runs without liars. The checker tests in each of them that all work is paid.

use super::bench::Bench;
use super::*;
use crate::chain::ChainState;
use crate::chain::branches::verify_next;
use crate::types::*;

/// The first peer's states, by round.
fn states(conditions: &Conditions, scenario: &Scenario) -> Vec<ChainState> {
    let run = measure(conditions, scenario);
    assert!(run.report.ok, "seed {}: {:#?}", scenario.seed, run.report.violations);
    let mut all = vec![ChainState::genesis(&run.config)];
    for decided in &run.records {
        all.push(
            verify_next(all.last().unwrap(), &run.config, decided, scenario.scheme())
                .unwrap()
                .0,
        );
    }
    all
}

fn hold_the_targets(seeds: u64) {
    for name in ["slow_newcomers", "orphans", "one_break"] {
        let (conditions, scenario) = read_file(&format!("friends/{name}"));
        let failed = run_seeds_under(&conditions, &scenario, seeds).failed;
        assert!(
            failed.is_none(),
            "{name}: {:#?}",
            failed.map(|report| (report.seed, report.violations))
        );
    }
    for seed in 0..seeds {
        let (mut conditions, scenario) = read_file("friends/withheld_text");
        for spared in [vec![4], vec![]] {
            conditions.steering.as_mut().unwrap().spared = spared;
            let states = states(
                &conditions,
                &Scenario {
                    seed,
                    ..scenario.clone()
                },
            );
            // The weights after round 32 follow from the work up to round 29.
            let weights = &states[32].votes.weights();
            assert!(weights.len() == 5 && states[32..].iter().all(|state| state.votes.weights() == *weights));
        }
    }
}

#[test]
fn votes_follow_work_and_all_work_is_paid() {
    hold_the_targets(3);
}

#[test]
#[ignore = "nightly"]
fn votes_follow_work_and_all_work_is_paid_with_200_seeds() {
    hold_the_targets(200);
}

#[test]
fn a_member_that_helps_three_hours_each_evening_for_a_month_keeps_its_points() {
    // A round of two seconds stands for one of ten minutes, so a day has 144.
    let evening = |day: u32| {
        let begins = 100.0 + 288.0 * f64::from(day);
        [
            fault(begins, &[3], FaultKind::Join),
            fault(begins + 36.0, &[3], FaultKind::Leave),
        ]
    };
    let scenario = Scenario {
        faults: (0..31).flat_map(evening).collect(),
        limit_secs: 1e4,
        batch_secs: 0.085,
        vesting_rounds: 1500,
        ..Scenario::default()
    };
    let last = states(&among_friends(), &scenario).pop().unwrap();
    let account = last.ledger.get(&scenario.keys(3).id()).unwrap();
    println!(
        "{} rounds, {} final points, {} unpaid",
        account.rounds, account.vested, account.unpaid
    );
    assert!(
        account.rounds > 400 && account.vested > 0 && account.unpaid == 0,
        "{account:?}"
    );
}

#[test]
fn a_server_stays_a_member_delays_no_round_and_begins_no_branch() {
    let scenario = Scenario::default();
    let config = config_among_friends(&scenario);
    let mut bench = Bench::of(scenario, config, SECOND);
    bench.peers[3].state = bench.peers[3].state.take().map(|state| state.serving_only(true));
    assert!(
        bench.until(100, |bench| bench.round(3) >= Round(60)),
        "{}",
        bench.tell()
    );
    let records = &bench.peers[0].records;
    assert!(
        records[2..]
            .iter()
            .all(|one| one.record.changes.is_empty() && one.record.contributions.len() == 3)
    );
    (0..3).for_each(|peer| bench.crash(peer));
    bench.until(300, |_| false);
    assert_eq!(bench.peers[3].state.as_ref().unwrap().chain().agreed.branch, 0);
}
