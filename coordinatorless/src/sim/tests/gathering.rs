//! A founder waits for members (R40).

use super::ending::{ending_after, simulated, states};
use super::*;
use crate::sim::world::World;
use crate::types::Round;

const WAIT_SECS: u32 = 30;
const START: f64 = WAIT_SECS as f64;

/// A run of 14 rounds, whose founder is peer 0. All others ask to join early.
fn gathering(peers: usize, seed: u64) -> (Conditions, Scenario) {
    let conditions = Conditions {
        wait_secs: Some(WAIT_SECS),
        ..ending_after(14)
    };
    let scenario = Scenario {
        peers,
        seed,
        faults: vec![fault(1.0, &Vec::from_iter(1..peers), FaultKind::Join)],
        ..Scenario::default()
    };
    (conditions, scenario)
}

/// Returns the peers whose work the first record counts.
fn first_workers(world: &World, scenario: &Scenario) -> Vec<usize> {
    let record = &world.records(0).next().unwrap().record;
    let works = |at: &usize| record.work().any(|one| one.member == scenario.keys(*at).id());
    (0..scenario.peers).filter(works).collect()
}

#[test]
fn gathered_members_share_the_work_and_the_votes_from_round_1_on() {
    for (peers, wait_secs) in [(2, 3600), (5, WAIT_SECS)] {
        let (mut conditions, mut scenario) = gathering(peers, 1);
        (conditions.wait_secs, scenario.limit_secs) = (Some(wait_secs), 4000.0);
        let world = simulated(&conditions, &scenario);
        let states = states(&world, &scenario, 1);
        let (first, last) = (&states[1], states.last().unwrap());
        assert_eq!(first_workers(&world, &scenario), Vec::from_iter(0..peers));
        assert!(
            first.votes.weights().len() == peers
                && first
                    .votes
                    .weights()
                    .iter()
                    .all(|one| one.1 == first.votes.weights()[0].1)
        );
        for state in [first, last] {
            let share = |tokens: u64| (tokens * peers as u64) as f64 / state.batches.tokens() as f64;
            assert!(
                state.ledger.accounts().all(|one| share(one.tokens) >= 0.9),
                "{:?}",
                state.ledger
            );
        }
        assert!(last.has_ended_for_good(&world.saved().0) && last.agreed.round <= Round(15 + 9));
    }
}

#[test]
fn faults_around_the_start_break_no_promise() {
    use FaultKind::*;
    let back = |down, peer, up, kind| vec![fault(down, &[peer], Crash), fault(up, &[peer], kind)];
    let cut = vec![fault(START - 0.5, &[3], Partition), fault(START + 20.0, &[], Heal)];
    for (faults, workers) in [
        (back(10.0, 0, 20.0, Restart), Some(4)),
        (back(10.0, 3, 50.0, Restart), Some(3)),
        (back(START - 0.2, 3, 60.0, Restart), Some(3)),
        (back(START + 0.3, 3, START + 0.6, Restart), None),
        (back(START + 0.3, 0, START + 300.0, Restart), None),
        (back(START + 0.3, 0, START + 2.0, RestartWithoutWal), None),
        (cut, Some(3)),
    ] {
        for seed in 1..=2 {
            let (conditions, mut scenario) = gathering(4, seed);
            scenario.faults.extend(faults.clone());
            let world = simulated(&conditions, &scenario);
            assert!((1..4).all(|peer| world.chain(peer) == world.chain(0)), "{faults:?}");
            let found = first_workers(&world, &scenario).len();
            assert!(workers.is_none_or(|workers| workers == found), "{found}: {faults:?}");
        }
    }
}

#[test]
fn gathered_liars_break_no_promise() {
    for (seed, kind) in (1..).zip([LiarKind::FalseWork, LiarKind::DoubleVoter, LiarKind::Withholder]) {
        let (conditions, mut scenario) = gathering(7, seed);
        scenario.liars = vec![Liars { kind, peers: vec![6] }];
        let world = simulated(&conditions, &scenario);
        assert!(!world.had_too_many_liars() && first_workers(&world, &scenario).len() >= 6);
    }
}

#[test]
fn waiting_strangers_take_the_entry_test_in_round_1_and_get_no_votes() {
    let (mut conditions, mut scenario) = gathering(4, 1);
    (conditions.validators, conditions.end_tokens, scenario.rounds) = (vec![0], None, 3);
    let world = simulated(&conditions, &scenario);
    let first = &states(&world, &scenario, 0)[1];
    assert_eq!((first.active().count(), first.votes.weights().len()), (4, 1));
}
