//! Peers that were apart for longer than `finality_rounds` end on one branch (continuation of the run), and the work of
//! all counts again (choice of branch, R21).

use super::bench::Bench;
use super::*;
use crate::protocol::event::Event;
use crate::types::*;
use crate::wire::Body;

/// Number of rounds after which a branch is final, if members with most of the weight (voting power) work on it.
const FINALITY: u64 = 5;
/// Maximum number of rounds until the work of a returned peer counts again.
const SOON: u64 = 10;

fn bench(peers: usize, seed: u64) -> Bench {
    let mut scenario = Scenario {
        peers,
        seed,
        ..Scenario::default()
    };
    scenario.membership.finality_rounds = FINALITY;
    scenario.membership.regroup_minority_factor = 1.0;
    Bench::new(scenario)
}

#[track_caller]
fn reach(bench: &mut Bench, peers: &[usize], rounds: u64) {
    let goals: Vec<_> = peers
        .iter()
        .map(|peer| (*peer, bench.round(*peer).0 + rounds))
        .collect();
    let there = |bench: &Bench| goals.iter().all(|(peer, goal)| bench.round(*peer).0 >= *goal);
    assert!(bench.until(900, there), "{}", bench.tell());
}

/// Runs until all peers are on one branch and one record counts the work of all. Fails if this takes too long
/// ([`SOON`]).
#[track_caller]
fn all_count_again(bench: &mut Bench) {
    let peers = bench.peers.len();
    let from = bench.decided.len();
    let together = |bench: &Bench| {
        let last = |peer: usize| bench.peers[peer].records.last().cloned();
        (0..peers).all(|peer| {
            let is_same = bench.branch(peer) == bench.branch(0);
            is_same && last(peer).is_some_and(|decided| decided.record.contributions.len() == peers)
        })
    };
    assert!(bench.until(600, together), "{}", bench.tell());
    // Counts the rounds of all branches together, since it is not known in advance which branch survives. Each peer may
    // be on a branch of its own, so the limit is `SOON` times the number of peers.
    let rounds = bench.decided.len() - from;
    assert!(
        rounds as u64 <= SOON * peers as u64,
        "{rounds} rounds: {}",
        bench.tell()
    );
}

#[test]
fn a_member_that_was_cut_off_for_long_yields_to_the_others() {
    for seed in 1..=5 {
        let mut bench = bench(4, seed);
        reach(&mut bench, &[0, 1, 2, 3], 3);
        bench.groups = vec![[0, 1, 2].into(), [3].into()];
        reach(&mut bench, &[0, 3], 6 * FINALITY);
        let before = bench.branch(0);
        bench.groups = vec![(0..4).collect()];
        all_count_again(&mut bench);
        assert_eq!(bench.branch(0), before, "seed {seed}: the majority keeps its work");
    }
}

#[test]
fn a_minority_that_hears_the_regrouped_majority_waits_for_its_first_record() {
    let mut scenario = Scenario {
        peers: 5,
        ..Scenario::default()
    };
    (scenario.timing.train_secs, scenario.timing.collect_secs) = (20.0, 25.0);
    scenario.membership.regroup_minority_factor = 40.0;
    let config = config_among_friends(&scenario);
    let mut bench = Bench::of(scenario, config, 18 * SECOND);
    reach(&mut bench, &[0, 1, 2, 3, 4], 3);
    bench.groups = vec![[0, 1, 2].into(), [3, 4].into()];
    let has_regrouped = |bench: &Bench| (0..3).all(|peer| bench.branch(peer) != 0);
    assert!(bench.until(120, has_regrouped), "{}", bench.tell());
    bench.groups = vec![(0..5).collect()];
    all_count_again(&mut bench);
    let minority = [3, 4].map(|peer| bench.peers[peer].keys.id());
    let mut signers = bench.statements.iter().map(|(signer, ..)| signer);
    assert!(signers.all(|signer| !minority.contains(signer)), "{}", bench.tell());
}

#[test]
fn the_first_one_back_in_the_morning_is_joined_by_the_others() {
    for seed in 1..=5 {
        let mut bench = bench(3, seed);
        reach(&mut bench, &[0, 1, 2], 3);
        (0..3).for_each(|peer| bench.crash(peer));
        bench.go_on_alone = true;
        bench.start(2, true);
        reach(&mut bench, &[2], 6 * FINALITY);
        bench.go_on_alone = false;
        bench.start(0, true);
        bench.start(1, true);
        all_count_again(&mut bench);
    }
}

#[test]
fn three_that_were_each_alone_for_a_night_find_each_other() {
    for seed in 1..=5 {
        let mut bench = bench(3, seed);
        reach(&mut bench, &[0, 1, 2], 3);
        bench.groups = vec![[0].into(), [1].into(), [2].into()];
        reach(&mut bench, &[0, 1, 2], 6 * FINALITY);
        bench.groups = vec![(0..3).collect()];
        all_count_again(&mut bench);
    }
}

/// Returns a forged chain from the genesis on, signed with the keys of the founders 0 to 2. These held three quarters
/// of the weight at the start.
fn forged(seed: u64) -> Vec<std::sync::Arc<CertifiedRecord>> {
    let mut forged = bench(4, seed);
    forged.crash(3);
    reach(&mut forged, &[0], 4 * FINALITY);
    forged.peers[0].records.clone()
}

#[test]
fn old_keys_replace_the_branch_of_a_minority_only() {
    let records = forged(7);
    for (with_majority, is_replaced) in [(true, false), (false, true)] {
        let mut bench = bench(4, 7);
        if !with_majority {
            (0..3).for_each(|peer| bench.crash(peer));
        }
        reach(&mut bench, &[3], 4 * FINALITY);
        let (own, from) = (bench.peers[3].records[0].clone(), bench.peers[0].keys.id());
        bench.decided.clear();
        bench.event(
            3,
            Event::Records {
                from,
                records: records.clone(),
            },
        );
        bench.until(5, |_| false);
        let now = &bench.peers[3].records[0];
        assert_eq!(now.record != own.record, is_replaced, "{}", bench.tell());
    }
}

#[test]
fn a_heartbeat_that_names_the_last_possible_round_does_no_harm() {
    let mut bench = bench(4, 1);
    reach(&mut bench, &[0, 1, 2, 3], 2);
    let keys = bench.peers[1].keys.clone();
    let nobody = || MemberSet::new(4, |_| false);
    let last = Round(u64::MAX);
    for branch in [0, 77] {
        let heartbeat = Heartbeat {
            slot: Slot {
                branch,
                round: last,
                ..bench.peers[0].state.as_ref().unwrap().chain().next_slot()
            },
            sequence: u64::MAX,
            tip: Hash([7; 32]),
            tip_round: last,
            held: nobody(),
            alive: nobody(),
            heard: nobody(),
            speeds: 0,
            presence: None,
            duty: None,
        };
        let message = std::sync::Arc::new(keys.sign(&Body::Heartbeat(heartbeat)));
        let from = keys.id();
        bench.event(0, Event::Message { from, message });
        bench.until(3, |_| false);
    }
    reach(&mut bench, &[0], 2);
}

#[test]
fn old_records_before_new_ones_do_not_lead_a_peer_to_a_branch_of_one_member() {
    let mut bench = bench(4, 1);
    let is_level = |bench: &Bench| bench.round(0) >= Round(40) && bench.round(1) >= bench.round(0);
    assert!(bench.until(900, is_level), "{}", bench.tell());
    [0, 2, 3].into_iter().for_each(|peer| bench.crash(peer));
    reach(&mut bench, &[1], 4);
    bench.crash(1);
    bench.start(0, true);
    let (own, tip) = (bench.branch(0), bench.round(0));
    // The first record is no longer in memory, so the peer searches its store for the fork.
    let all = bench.peers[1].records.iter();
    let records = all.filter(|one| one.record.slot.round == Round(1) || one.record.slot.round > tip);
    let (from, records) = (bench.peers[1].keys.id(), records.cloned().collect());
    bench.event(0, Event::Records { from, records });
    bench.until(1, |_| false);
    assert_eq!(bench.branch(0), own, "{}", bench.tell());
}
