//! Members that are away at different times: nobody trains on a branch that must yield (R20).

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::bench::Bench;
use super::leaving::{chain, leave, weighted};
use super::*;
use crate::notice::Notice;
use crate::protocol::State;
use crate::protocol::event::{Event, Timer};
use crate::types::*;
use crate::wire::Body;

/// A run with short rounds whose founders have these weights for good, after its second round.
fn bench(weights: &[u32]) -> Bench {
    let (scenario, mut config) = weighted(0, weights);
    config.membership.weight_delay = 1000;
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    train(&mut bench, 0, 2);
    bench
}

fn state(bench: &Bench, peer: usize) -> &State {
    bench.peers[peer].state.as_ref().unwrap()
}

fn change(bench: &mut Bench, peer: usize, how: fn(State) -> State) {
    bench.peers[peer].state = bench.peers[peer].state.take().map(how);
}

fn tokens(bench: &Bench, peer: usize) -> u64 {
    let account = chain(bench, peer).ledger.get(&bench.peers[peer].keys.id());
    account.map_or(0, |account| account.tokens)
}

/// Runs until so many more rounds have counted the peer's work.
#[track_caller]
fn train(bench: &mut Bench, peer: usize, rounds: u64) {
    for _ in 0..rounds {
        let before = tokens(bench, peer);
        let counts = bench.until(300, |bench| tokens(bench, peer) > before);
        assert!(counts, "{}", bench.tell());
    }
}

/// Checks that these peers decide nothing, and name voters that are really absent.
#[track_caller]
fn assert_wait(bench: &mut Bench, peers: &[usize]) {
    bench.until(5, |_| false);
    let round = bench.round(peers[0]);
    assert!(
        !bench.until(200, |bench| bench.round(peers[0]) > round),
        "{}",
        bench.tell()
    );
    let is_down = |id: &PeerId| {
        bench
            .peers
            .iter()
            .any(|one| one.keys.id() == *id && one.state.is_none())
    };
    for peer in peers {
        let awaited = state(bench, *peer).awaited_voters(bench.now);
        assert!(!awaited.is_empty() && awaited.iter().all(is_down), "{}", bench.tell());
    }
}

/// Starts the peers that are down, and checks that all train again, and that none has given up its records.
#[track_caller]
fn assert_reunited(bench: &mut Bench) {
    assert!(losers_of_reunion(bench).is_empty(), "{}", bench.tell());
}

#[test]
fn early_risers_wait_for_the_last_voter_after_a_rest_or_a_power_cut() {
    for is_cut in [false, true] {
        let mut bench = bench(&[1; 5]);
        for peer in 0..5 {
            match is_cut {
                true => bench.crash(peer),
                false => drop(leave(&mut bench, &[peer])),
            }
            if peer < 4 {
                train(&mut bench, 4, 5);
            }
        }
        (0..2).for_each(|peer| bench.start(peer, true));
        assert_wait(&mut bench, &[0, 1]);
        assert_reunited(&mut bench);
    }
}

#[test]
fn newcomers_wait_beside_a_voter_that_has_returned_and_waits() {
    let (scenario, mut config) = weighted(0, &[1; 4]);
    config
        .genesis
        .retain(|one| (0..2).any(|at| scenario.keys(at).id() == one.id));
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    let have_joined = |bench: &Bench| (0..4).all(|peer| chain(bench, peer).active().count() == 4);
    assert!(bench.until(60, have_joined), "{}", bench.tell());
    bench.crash(0);
    bench.crash(1);
    assert_wait(&mut bench, &[2, 3]);
    bench.start(1, true);
    assert_wait(&mut bench, &[2, 3, 1]);
    assert_reunited(&mut bench);
}

#[test]
fn a_user_can_let_a_waiting_peer_go_on() {
    let mut bench = bench(&[1; 4]);
    (0..4).for_each(|peer| bench.crash(peer));
    (0..2).for_each(|peer| bench.start(peer, true));
    assert_wait(&mut bench, &[0, 1]);
    change(&mut bench, 0, |state| state.going_on_alone(true));
    (0..2).for_each(|peer| train(&mut bench, peer, 2));
    assert_reunited(&mut bench);
}

/// A run of four founders, and of newcomers on probation from peer 4 on, which have worked.
fn with_newcomers(newcomers: usize, have_votes: bool) -> Bench {
    let (scenario, mut config) = weighted(0, &vec![1; 4 + newcomers]);
    let is_founder = |id: PeerId| (0..4).any(|at| scenario.keys(at).id() == id);
    config.genesis.retain(|one| is_founder(one.id));
    config.verification.audit_permille = 1;
    config.membership.weight_delay = if have_votes { 1 } else { 1000 };
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    train(&mut bench, 4, 3);
    let (id, chain) = (bench.peers[4].keys.id(), chain(&bench, 4));
    assert!(chain.members.is_on_probation(&id));
    assert_eq!(chain.voters().weight_of(&id) > 0, have_votes);
    bench
}

/// The `leavers` sign off, and the other founders lose power. Then the last newcomer goes on alone.
fn leave_newcomers_alone(bench: &mut Bench, leavers: &[usize]) {
    for peer in leavers {
        leave(bench, &[*peer]);
        train(bench, 0, 1);
    }
    (0..4).for_each(|peer| bench.crash(peer));
    let last = bench.peers.len() - 1;
    change(bench, last, |state| state.going_on_alone(true));
    train(bench, last, 3);
}

/// Starts the peers that are down, and checks that all train again. Returns those that have given up their records.
#[track_caller]
fn losers_of_reunion(bench: &mut Bench) -> Vec<usize> {
    for peer in 0..bench.peers.len() {
        if bench.peers[peer].state.is_none() {
            bench.start(peer, true);
        }
    }
    (0..bench.peers.len()).for_each(|peer| train(bench, peer, 2));
    let has_switched = |peer: &usize| {
        let mut notices = bench.peers[*peer].notices.iter();
        notices.any(|one| matches!(one, Notice::Switched { .. }))
    };
    (0..bench.peers.len()).filter(has_switched).collect()
}

#[test]
fn a_member_that_returns_keeps_off_a_branch_that_the_absent_voters_would_discard() {
    // Either one founder inherits a quorum, or the newcomer has no votes.
    for (has_votes, leavers) in [(true, &[1, 2, 3][..]), (false, &[1])] {
        let mut bench = with_newcomers(1, has_votes);
        leave_newcomers_alone(&mut bench, leavers);
        bench.start(1, true);
        assert_wait(&mut bench, &[1]);
        assert_eq!(losers_of_reunion(&mut bench), [4], "{}", bench.tell());
    }
}

#[test]
fn members_that_return_one_by_one_follow_a_newcomer_with_votes() {
    let mut bench = with_newcomers(1, true);
    leave_newcomers_alone(&mut bench, &[1]);
    for peer in [1, 0, 2, 3] {
        bench.start(peer, true);
        train(&mut bench, peer, 2);
    }
    assert_reunited(&mut bench);
}

#[test]
fn a_waiting_member_follows_a_newcomer_at_its_users_word() {
    let mut bench = with_newcomers(1, true);
    leave_newcomers_alone(&mut bench, &[1, 2, 3]);
    bench.start(1, true);
    assert_wait(&mut bench, &[1]);
    bench.crash(1);
    bench.go_on_alone = true;
    bench.start(1, true);
    let branch = bench.branch(4);
    assert!(bench.until(100, |bench| bench.branch(1) == branch), "{}", bench.tell());
    train(&mut bench, 1, 2);
}

#[test]
fn a_newcomer_begins_no_branch_with_another_one_that_goes_on_alone() {
    let mut bench = with_newcomers(2, false);
    leave_newcomers_alone(&mut bench, &[]);
    assert_wait(&mut bench, &[4]);
    assert_eq!(losers_of_reunion(&mut bench), [5], "{}", bench.tell());
}

#[test]
fn newcomers_wait_beside_a_returned_voter_that_is_still_behind() {
    let mut bench = with_newcomers(2, false);
    bench.crash(1);
    let behind = bench.round(1);
    assert!(bench.until(60, |bench| bench.round(4) > behind && bench.round(5) > behind));
    (0..4).for_each(|peer| bench.crash(peer));
    assert_wait(&mut bench, &[4, 5]);
    bench.lost = |_, to, _| to == 1;
    bench.start(1, true);
    assert_wait(&mut bench, &[4, 5]);
    assert!(bench.statements.is_empty());
    bench.lost = |_, _, _| false;
    assert_reunited(&mut bench);
}

#[test]
fn a_laptop_that_was_evicted_in_its_sleep_waits() {
    let mut bench = bench(&[1; 4]);
    // The sleeper's time stands still, so it is put aside.
    let mut sleeper = bench.peers[0].state.take().unwrap();
    train(&mut bench, 3, 8);
    (1..4).for_each(|peer| bench.crash(peer));
    sleeper.wake(bench.now);
    bench.peers[0].state = Some(sleeper);
    bench.event(0, Event::Timer(Timer::Tick));
    assert_wait(&mut bench, &[0]);
    assert_reunited(&mut bench);
}

#[test]
fn those_who_saw_the_crash_go_on_and_keep_their_work_when_the_others_return() {
    for (weights, is_behind) in [([50, 50], false), ([90, 10], false), ([90, 10], true)] {
        let mut bench = bench(&weights);
        bench.until(15, |_| false);
        bench.crash(0);
        if is_behind {
            let peer = &mut bench.peers[0];
            peer.records.truncate(peer.records.len() - 2);
            peer.wal.clear();
        }
        train(&mut bench, 1, 5);
        assert!(chain(&bench, 1).authority.contested().is_some());
        // The first connection takes some seconds.
        bench.groups = vec![[0].into(), [1].into()];
        bench.start(0, true);
        bench.until(6, |_| false);
        bench.groups = vec![[0, 1].into()];
        assert_reunited(&mut bench);
    }
}

#[test]
fn a_heavy_voter_follows_a_small_branch_unless_another_voter_has_stayed_behind() {
    for has_witness in [false, true] {
        let mut bench = bench(&[76, 15, 9]);
        bench.until(15, |_| false);
        bench.crash(0);
        // The witness is put aside, so that it notices no break.
        let witness = bench.peers[2].state.take();
        train(&mut bench, 1, 5);
        let branch = bench.branch(1);
        bench.start(0, true);
        if has_witness {
            bench.groups = vec![[0, 1].into(), [0, 2].into()];
            bench.peers[2].state = witness;
            bench.until(2, |_| false);
            bench.event(2, Event::Timer(Timer::Tick));
        }
        train(&mut bench, 0, 2);
        assert_eq!(bench.branch(0) == branch, !has_witness, "{}", bench.tell());
    }
}

#[test]
fn voters_that_return_together_follow_the_branch_of_the_one_who_stayed() {
    // The last voter of each run returns only after the others.
    let runs: [&[u32]; 4] = [
        &[30, 38, 31, 1],
        &[24, 25, 25, 25, 1],
        &[10, 30, 30, 30],
        &[15, 76, 8, 1],
    ];
    for (weights, secs_apart) in runs.into_iter().flat_map(|run| [0, 7, 15].map(|secs| (run, secs))) {
        let mut bench = bench(weights);
        bench.until(15, |_| false);
        (1..weights.len()).for_each(|peer| bench.crash(peer));
        train(&mut bench, 0, 5);
        let branch = bench.branch(0);
        for peer in 1..weights.len() - 1 {
            bench.start(peer, true);
            bench.until(secs_apart, |_| false);
        }
        train(&mut bench, 1, 2);
        assert_eq!(bench.branch(1), branch, "{weights:?}, {secs_apart}: {}", bench.tell());
        assert_reunited(&mut bench);
    }
}

#[test]
fn a_match_survives_a_crash_and_is_not_replayed() {
    let (scenario, mut config) = weighted(0, &[1, 1]);
    config.verification.audit_permille = 1000;
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    assert!(bench.until(30, |bench| !state(bench, 0).own_matches().is_empty()));
    // A second replay would give the distance 0.
    let mut kept = state(&bench, 0).own_matches()[0].clone();
    kept.distance_nanos = 7;
    bench.crash(0);
    bench.start(0, true);
    bench.peers[0].state = bench.peers[0]
        .state
        .take()
        .map(|state| state.recalling(vec![kept.clone()]));
    let is_counted = |bench: &Bench| {
        let mut verdicts = bench.peers[1].records.iter().flat_map(|one| &one.record.verdicts);
        verdicts.any(|one| one.verdict == kept)
    };
    assert!(bench.until(100, is_counted), "{}", bench.tell());
    assert_eq!(
        state(&bench, 0)
            .own_matches()
            .iter()
            .filter(|one| one.slot == kept.slot)
            .count(),
        1
    );
}

#[test]
fn a_small_member_inherits_the_votes_of_a_leaver() {
    let (scenario, mut config) = weighted(0, &[95, 5]);
    config.membership.weight_delay = 1000;
    // Without work, the weights alone decide who is needed.
    let mut bench = Bench::of(scenario, config, 600 * SECOND);
    bench.until(1, |_| false);
    assert!(leave(&mut bench, &[0]) <= 10);
    let state = chain(&bench, 1);
    assert_eq!(
        (state.agreed.branch, state.votes.weights().len()),
        (0, 1),
        "{}",
        bench.tell()
    );
}

#[test]
fn a_minority_waits_for_a_majority_whose_request_to_leave_no_record_has() {
    let mut bench = bench(&[35, 25, 30, 10]);
    bench.until(15, |_| false);
    bench.lost = |_, _, message| matches!(message.body, Body::Proposal(_));
    (0..2).for_each(|peer| bench.event(peer, Event::Leave));
    bench.until(2, |_| false);
    (0..2).for_each(|peer| bench.crash(peer));
    bench.lost = |_, _, _| false;
    assert_wait(&mut bench, &[2, 3]);
    assert_reunited(&mut bench);
}

#[test]
fn friends_whose_hours_never_overlap_take_turns() {
    let (scenario, config) = weighted(0, &[1, 1]);
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    train(&mut bench, 1, 2);
    leave(&mut bench, &[1]);
    for (resting, waking) in [(0, 1), (1, 0), (0, 1)] {
        // The chain forgets the other friend meanwhile.
        train(&mut bench, resting, 30);
        leave(&mut bench, &[resting]);
        bench.start(resting, true);
        change(&mut bench, resting, |state| state.standing_by(true));
        // The round that it has begun still ends.
        bench.until(30, |_| false);
        let round = bench.round(resting);
        assert!(
            !bench.until(200, |bench| bench.round(resting) > round),
            "no empty rounds"
        );
        bench.start(waking, true);
        let is_relieved = bench.until(100, |bench| state(bench, resting).is_relieved());
        assert!(is_relieved, "{}", bench.tell());
        leave(&mut bench, &[resting]);
        train(&mut bench, waking, 3);
        assert_eq!(bench.branch(waking), 0);
    }
    assert_reunited(&mut bench);
}

/// Two members that have just completed their run's training, and cannot decide another record.
fn after_training() -> Bench {
    let (scenario, _) = weighted(0, &[1, 1]);
    let config = world::World::under(&super::ending::ending_after(3), &scenario)
        .saved()
        .0;
    let mut bench = Bench::of(scenario, (*config).clone(), SECOND / 2);
    assert!(bench.until(600, |bench| (0..2).all(|peer| chain(bench, peer).is_trained(&config))));
    bench.lost = |_, _, message| matches!(message.body, Body::Proposal(_));
    bench
}

#[test]
fn the_end_waits_for_a_voter_that_rests_but_not_for_one_that_has_crashed() {
    for rests in [false, true] {
        let mut bench = after_training();
        if rests {
            bench.event(0, Event::Leave);
        }
        bench.until(2, |_| false);
        bench.crash(0);
        assert_eq!(
            bench.until(2000, |bench| state(bench, 1).is_stranded(bench.now)),
            !rests
        );
    }
}

#[test]
fn a_peer_that_stands_by_stays_until_it_hears_the_members_with_the_votes() {
    let (scenario, config) = weighted(0, &[1, 1]);
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    train(&mut bench, 0, 2);
    bench.crash(0);
    bench.start(0, true);
    change(&mut bench, 0, |state| state.standing_by(true));
    assert!(!state(&bench, 0).is_relieved());
    assert!(
        bench.until(10, |bench| state(bench, 0).is_relieved()),
        "{}",
        bench.tell()
    );
}

#[test]
fn a_peer_that_stands_by_stays_for_the_end() {
    let mut bench = after_training();
    change(&mut bench, 0, |state| state.standing_by(true));
    assert!(!state(&bench, 0).is_relieved());
}

/// Members take breaks at random. The checker tests that no counted work is discarded, and that all reach the last round.
fn random_breaks(seeds: u64) {
    for seed in 0..seeds {
        let mut rng = ChaCha12Rng::seed_from_u64(seed);
        let peers = rng.random_range(2..=5);
        let mut faults = Vec::new();
        for (peer, night) in (0..peers).flat_map(|peer| [(peer, 10.0), (peer, 400.0)]) {
            let leaves = night + rng.random_range(0.0..30.0);
            faults.push(fault(leaves, &[peer], FaultKind::Leave));
            faults.push(fault(
                leaves + rng.random_range(60.0..350.0),
                &[peer],
                FaultKind::Restart,
            ));
        }
        let scenario = Scenario {
            seed,
            peers,
            faults,
            rounds: 60,
            limit_secs: 2000.0,
            ..Scenario::default()
        };
        let report = measure(&among_friends(), &scenario).report;
        assert!(report.ok, "seed {seed}: {:#?}", report.violations);
    }
}

#[test]
fn breaks_at_random_times_discard_no_work() {
    random_breaks(4);
}

#[test]
#[ignore = "nightly"]
fn breaks_at_random_times_discard_no_work_with_100_seeds() {
    random_breaks(100);
}
