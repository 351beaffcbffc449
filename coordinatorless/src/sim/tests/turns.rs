//! Friends that take turns through a serving peer, and sign-offs with a finished update (R30).

use super::bench::Bench;
use super::leaving::{chain, weighted};
use super::*;
use crate::chain::ledger::Account;
use crate::config::RunConfig;
use crate::protocol::State;
use crate::protocol::event::Event;
use crate::types::*;

const SERVER: usize = 2;
const ROUND_SECS: u64 = 600;

/// A run among friends with rounds of ten minutes. The first peers are its `founders`.
fn founded_by_first(seed: u64, peers: usize, founders: usize) -> (Scenario, RunConfig) {
    let (scenario, mut config) = weighted(seed, &vec![1; peers]);
    let is_founder = |id: PeerId| (0..founders).any(|at| scenario.keys(at).id() == id);
    config.genesis.retain(|one| is_founder(one.id));
    (config.timing.train_secs, config.timing.collect_secs) = (ROUND_SECS as f64, 1.25 * ROUND_SECS as f64);
    (scenario, config)
}

/// The peer 0 founds a run, the server joins it, and the peer 1 is off. Training takes two seconds.
fn with_server(scenario: Scenario, config: RunConfig) -> Bench {
    let mut bench = Bench::of(scenario, config, 2 * SECOND);
    bench.crash(1);
    let server = &mut bench.peers[SERVER].state;
    *server = server.take().map(|state| state.serving_only(true));
    work(&mut bench, 0, 6);
    bench
}

fn state(bench: &Bench, peer: usize) -> &State {
    bench.peers[peer].state.as_ref().unwrap()
}

fn account(bench: &Bench, peer: usize) -> Option<&Account> {
    chain(bench, SERVER).ledger.get(&bench.peers[peer].keys.id())
}

/// Runs until the server has seen so many more rounds with the peer's work. None may wait for a deadline.
#[track_caller]
fn work(bench: &mut Bench, peer: usize, rounds: u64) {
    let worked = |bench: &Bench| account(bench, peer).map_or(0, |account| account.rounds);
    let goal = worked(bench) + rounds;
    assert!(
        bench.until(60 + 5 * rounds, |bench| worked(bench) >= goal),
        "{}",
        bench.tell()
    );
}

/// Lets a peer leave, and stops it when it may. Returns the seconds of that, and the round of an update that it has lost.
#[track_caller]
fn sign_off(bench: &mut Bench, peer: usize) -> (u64, Option<Round>) {
    bench.event(peer, Event::Leave);
    for secs in 1..=75 {
        bench.until(1, |_| false);
        if !state(bench, peer).is_handing_over() {
            let lost = state(bench, peer).lost_update();
            bench.crash(peer);
            return (secs, lost);
        }
    }
    panic!("{peer} still waits: {}", bench.tell());
}

#[test]
fn two_friends_take_six_turns_through_a_server() {
    // The shortest turns end before their work gives weight.
    for (seed, rounds) in [(0, 1), (1, 5), (2, 25)] {
        let (scenario, config) = founded_by_first(seed, 3, 1);
        let mut bench = with_server(scenario, config);
        let server = bench.peers[SERVER].keys.id();
        for turn in 0..6 {
            let (leaver, next) = (turn % 2, 1 - turn % 2);
            let (secs, lost) = sign_off(&mut bench, leaver);
            assert!(secs <= 10 && lost.is_none(), "{secs} s, {lost:?}");
            bench.until(10, |_| false);
            let kept = chain(&bench, SERVER);
            let signers = Vec::from_iter(kept.statements.voters().iter().map(|one| one.member));
            assert_eq!((kept.votes.weights(), signers), (&[(server, 1)][..], vec![server]));

            let round = bench.round(SERVER);
            bench.until(ROUND_SECS * (turn as u64 % 3), |_| false);
            assert_eq!(bench.round(SERVER), round, "the server makes no empty rounds");
            bench.start(next, true);
            work(&mut bench, next, rounds);
            let has_votes = state(&bench, SERVER).voters().weight_of(&server) > 0;
            assert!(rounds < 5 || !has_votes, "work takes the votes back");
        }
        assert_eq!(bench.branch(SERVER), 0);
    }
}

#[test]
fn a_run_ends_without_waiting_for_the_friend_of_the_last_turn() {
    let (scenario, config) = founded_by_first(0, 3, 1);
    let end = 20 * config.membership.max_quota.min(config.membership.round_batches) * config.data.batch_tokens();
    let config = config.with(&[("training.end_tokens".to_owned(), end.to_string())]);
    let mut bench = with_server(scenario, config.unwrap());
    sign_off(&mut bench, 0);
    bench.start(1, true);
    let has_ended = |bench: &Bench| chain(bench, SERVER).has_ended_for_good(&bench.config);
    assert!(bench.until(ROUND_SECS, has_ended), "{}", bench.tell());
    for friend in 0..2 {
        let account = account(&bench, friend).unwrap();
        assert!(
            account.final_points() > 0 && account.provisional.is_empty(),
            "{account:?}"
        );
    }
}

#[test]
fn a_sign_off_delivers_a_finished_update_or_names_its_loss() {
    // An update of a billion parameters has up to 51 MB, which take 21 seconds at 20 Mbit/s. Of five members, none hands over.
    for members in [2, 5] {
        for (upload_secs, is_counted) in [(21, true), (50, true), (200, false)] {
            let (scenario, config) = founded_by_first(0, members, members);
            let mut bench = Bench::of(scenario, config, ROUND_SECS * SECOND);
            bench.fetch_time = upload_secs * SECOND;
            bench.until(ROUND_SECS + 1, |_| false);
            let (secs, lost) = sign_off(&mut bench, 0);
            assert_eq!(lost, (!is_counted).then_some(Round(1)), "{members}, {upload_secs}");
            if is_counted {
                assert!(secs >= upload_secs - 1, "{members}, {upload_secs}: {secs} s");
                assert!(bench.until(10, |bench| bench.round(1) > Round(0)), "{}", bench.tell());
                assert_eq!(bench.peers[1].records[0].record.contributions.len(), members);
            }
        }
    }
}
