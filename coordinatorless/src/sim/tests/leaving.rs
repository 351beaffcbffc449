//! Members that leave in the middle of a round of ten minutes, in a run whose records are final after 64 rounds (R30).

use super::super::{FaultKind, Scenario, measure};
use super::bench::Bench;
use super::{among_friends, config_among_friends, fault};
use crate::chain::ChainState;
use crate::config::RunConfig;
use crate::protocol::event::Event;
use crate::types::*;

const ROUND_SECS: u64 = 600;

/// A run among friends whose founders have these weights.
pub(super) fn weighted(seed: u64, weights: &[u32]) -> (Scenario, RunConfig) {
    let scenario = Scenario {
        seed,
        peers: weights.len(),
        ..Scenario::default()
    };
    let mut config = config_among_friends(&scenario);
    for (peer, weight) in weights.iter().enumerate() {
        let id = scenario.keys(peer).id();
        config.genesis.iter_mut().find(|one| one.id == id).unwrap().weight = *weight;
    }
    (scenario, config)
}

/// Such a run with long rounds, some seconds after it began.
pub(super) fn bench(seed: u64, weights: &[u32]) -> Bench {
    let (scenario, mut config) = weighted(seed, weights);
    (config.timing.train_secs, config.timing.collect_secs) = (ROUND_SECS as f64, 1.25 * ROUND_SECS as f64);
    let mut bench = Bench::of(scenario, config, ROUND_SECS * SECOND);
    bench.until(5, |_| false);
    bench
}

/// Lets peers leave at once, and stops each when it may, as the node does. Returns the seconds that the last one took.
pub(super) fn leave(bench: &mut Bench, peers: &[usize]) -> u64 {
    peers.iter().for_each(|peer| bench.event(*peer, Event::Leave));
    for secs in 1..45 {
        bench.until(1, |_| false);
        for peer in peers {
            if !bench.peers[*peer]
                .state
                .as_ref()
                .is_some_and(|one| one.is_handing_over())
            {
                bench.crash(*peer);
            }
        }
        if peers.iter().all(|peer| bench.peers[*peer].state.is_none()) {
            return secs;
        }
    }
    panic!("{peers:?} still wait: {}", bench.tell());
}

pub(super) fn chain(bench: &Bench, peer: usize) -> &ChainState {
    bench.peers[peer].state.as_ref().unwrap().chain()
}

/// Checks that the run is on its first branch, and that the running peers are its only signers.
#[track_caller]
fn assert_handed_over(bench: &mut Bench) {
    bench.until(2, |_| false);
    let running = bench.peers.iter().filter(|peer| peer.state.is_some());
    let mut running: Vec<PeerId> = running.map(|peer| peer.keys.id()).collect();
    running.sort();
    let state = chain(bench, bench.peers.len() - 1);
    let signers: Vec<PeerId> = state.statements.voters().iter().map(|one| one.member).collect();
    assert_eq!((state.agreed.branch, signers), (0, running), "{}", bench.tell());
}

#[test]
fn a_heavy_member_hands_over_within_seconds_and_can_come_back() {
    for (seed, weights) in (0..).zip([[40, 20, 20, 20], [60, 20, 10, 10], [75, 10, 10, 5]]) {
        let mut bench = bench(seed, &weights);
        assert!(leave(&mut bench, &[0]) <= 5);
        assert_handed_over(&mut bench);
        if seed == 0 {
            bench.start(0, true);
            assert!(bench.until(2 * ROUND_SECS, |bench| chain(bench, 3).active().count() == 4));
            assert_eq!(bench.peers[3].records.last().unwrap().record.contributions.len(), 3);
        }
    }
}

#[test]
fn a_small_member_leaves_at_once_and_the_one_that_tips_the_scales_stays() {
    // In some of these runs, the first proposer is the member that has stopped.
    let mut views = 0;
    for seed in 0..8 {
        let mut bench = bench(seed, &[25; 4]);
        assert_eq!(leave(&mut bench, &[0]), 1);
        bench.until(10, |_| false);
        assert_eq!(bench.round(3), Round(0), "the round goes on");
        assert!(leave(&mut bench, &[1]) > 1);
        assert_handed_over(&mut bench);
        views += bench.peers[3].records[0].certificate.slot.view;
        leave(&mut bench, &[2]);
        assert_handed_over(&mut bench);
        assert_eq!(leave(&mut bench, &[3]), 1, "the last one has nobody to wait for");
    }
    assert!(views > 0);
}

#[test]
fn a_small_member_stays_if_another_one_has_just_crashed() {
    let mut bench = bench(0, &[20; 5]);
    bench.crash(1);
    bench.until(5, |_| false);
    assert!(leave(&mut bench, &[0]) > 1);
    let statements = &chain(&bench, 4).statements;
    assert_eq!((statements.accepted(), statements.voters().len()), (Round(2), 4));
}

#[test]
fn more_members_leave_at_once_than_a_record_can_name() {
    let mut bench = bench(0, &[1; 24]);
    leave(&mut bench, &Vec::from_iter(0..18));
    // The last leavers may stop as soon as the others can do without them.
    bench.until(2, |_| false);
    let is_running = |id: &PeerId| bench.peers[18..].iter().any(|peer| peer.keys.id() == *id);
    let signers = &chain(&bench, 23).statements.voters();
    let running = signers.iter().filter(|one| is_running(&one.member)).count();
    assert!(3 * running > 2 * signers.len(), "{running} of {}", signers.len());
}

#[test]
fn leavers_cut_only_a_few_rounds_in_a_row_short() {
    let Bench { scenario, config, .. } = bench(0, &[1; 4]);
    let mut config = config.as_ref().clone();
    config.membership.weight_window = 4;
    let mut bench = Bench::of(scenario, config, ROUND_SECS * SECOND);
    bench.until(5, |_| false);
    leave(&mut bench, &[0, 1]);
    bench.event(2, Event::Leave);
    bench.until(60, |_| false);
    assert_eq!(bench.round(3), Round(2));
    assert!(bench.peers[2].state.as_ref().unwrap().is_handing_over());
}

#[test]
fn a_leaver_without_heirs_knows_that_payouts_stop() {
    for (weights, deserts) in [([90, 10], true), ([10, 90], false)] {
        let mut bench = bench(0, &weights);
        bench.event(0, Event::Leave);
        let state = bench.peers[0].state.as_ref().unwrap();
        assert_eq!((state.is_handing_over(), state.deserts_signers()), (deserts, deserts));
    }
}

#[test]
fn nobody_waits_if_all_leave_or_the_others_are_gone() {
    let mut all = bench(0, &[40, 20, 20, 20]);
    assert_eq!(leave(&mut all, &[0, 1, 2, 3]), 1);
    (0..4).for_each(|peer| all.start(peer, true));
    all.until(5, |_| false);
    leave(&mut all, &[0]);
    all.until(2, |_| false);
    // A founder whose leave was recorded has no weight until it has worked, so not all running peers need to sign.
    let state = chain(&all, 3);
    let signers: Vec<PeerId> = state.statements.voters().iter().map(|one| one.member).collect();
    let weighted: Vec<PeerId> = state.votes.weights().iter().map(|(id, _)| *id).collect();
    assert!(!signers.is_empty() && !signers.contains(&all.peers[0].keys.id()));
    assert_eq!((state.agreed.branch, signers), (0, weighted), "{}", all.tell());

    let mut alone = bench(0, &[40, 20, 20, 20]);
    (1..4).for_each(|peer| alone.crash(peer));
    alone.until(5, |_| false);
    assert_eq!(leave(&mut alone, &[0]), 1);
}

#[test]
fn hand_overs_over_lossy_links_break_no_promise() {
    for seed in 0..4 {
        let mut scenario = Scenario {
            seed,
            rounds: 30,
            // The records are those of the first peer, so it stays.
            faults: vec![fault(8.0, &[2, 3], FaultKind::Leave)],
            ..Scenario::default()
        };
        scenario.link.loss = 0.1;
        let run = measure(&among_friends(), &scenario);
        assert!(run.report.ok, "{:#?}", run.report.violations);
        let (config, records) = (run.config, run.records);
        let next = |state: ChainState, one: &std::sync::Arc<CertifiedRecord>| {
            state.apply(&config, &one.record, scenario.scheme()).unwrap().0
        };
        let state = records.iter().fold(ChainState::genesis(&config), next);
        let changes = records.iter().map(|one| (one.record.slot.round, &one.record.changes));
        let changes: Vec<_> = changes.filter(|(_, changes)| !changes.is_empty()).collect();
        assert_eq!(state.statements.voters().len(), 2, "seed {seed}: {changes:?}");
    }
}

#[test]
fn a_hand_over_waits_a_moment_for_finished_updates() {
    for leaver in 0..2 {
        for (delay_secs, counted) in [(3, 2), (12, 2)] {
            let mut bench = bench(0, &[1; 2]);
            bench.fetch_time = delay_secs * SECOND;
            bench.until(ROUND_SECS - 4, |_| false);
            assert!(leave(&mut bench, &[leaver]) <= delay_secs + 9);
            let record = &bench.peers[1 - leaver].records[0].record;
            assert_eq!(record.contributions.len(), counted, "{leaver}, {delay_secs}");
        }
    }
}
