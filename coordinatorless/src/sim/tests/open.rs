//! Open runs: with messages among a few peers, and record by record with a crowd.

use super::machines::play;
use super::*;
use crate::chain::ChainState;
use crate::sim::crowd::{Attack, Crowd, Lie};
use crate::types::PeerId;

/// Returns the state after each of a run's records.
fn states(run: &Measured) -> Vec<ChainState> {
    assert!(run.report.ok && !run.report.beyond_model, "{:?}", run.report.violations);
    let next = |state: &mut ChainState, decided: &Arc<CertifiedRecord>| {
        *state = state
            .apply(&run.config, &decided.record, Scenario::default().scheme())
            .unwrap()
            .0;
        Some(state.clone())
    };
    run.records
        .iter()
        .scan(ChainState::genesis(&run.config), next)
        .collect()
}

fn id(peer: usize) -> PeerId {
    Scenario::default().keys(peer).id()
}

#[test]
fn colluding_newcomers_are_banned_without_a_vote_and_an_honest_one_gets_votes() {
    let run = play(include_str!("../../../scenarios/open/day_one.toml"));
    let states = states(&run);
    assert_eq!(run.report.slashed.len(), 4);
    assert!(
        states
            .iter()
            .all(|state| (1..=4).all(|liar| state.voters().weight_of(&id(liar)) == 0))
    );
    assert!(states[8].member(&id(5)).unwrap().worked_in(states[8].agreed.round));
    assert!(states[39].is_established(&id(5)) && states[39].is_established(&id(0)));
}

#[test]
fn an_open_run_goes_on_without_its_founder() {
    let run = play(include_str!("../../../scenarios/open/founder_dies.toml"));
    let last = states(&run).pop().unwrap();
    assert!(!last.voters().honest(last.voters().weight_of(&id(0))));
    assert!((1..=4).all(|peer| !last.needs_test(&run.config, &id(peer))));
}

#[test]
fn strangers_without_votes_wait_for_a_founder_that_has_crashed() {
    let regroups = |protocol: u16| {
        let (conditions, scenario) = read_under(
            protocol,
            "open = true\npeers = 3\nrounds = 40\nlimit_secs = 2000\nverification.verdict_rounds = 60\n\
             faults = [{ at_secs = 0.5, peers = [1, 2], kind = \"join\" }, \
             { at_secs = 80.0, peers = [0], kind = \"crash\" }, { at_secs = 400.0, peers = [0], kind = \"restart\" }]",
        );
        let run = measure(&conditions, &scenario);
        assert!(run.report.ok, "{:?}", run.report.violations);
        run.report.kinds_per_peer_round.contains_key("regroup")
    };
    // Protocol 17 waits for nobody.
    assert_eq!([17, PROTOCOL].map(regroups), [true, false]);
}

#[test]
fn keys_that_only_ask_to_join_get_no_place() {
    let run = play("open = true\nrounds = 12\nliars = [{ kind = \"join_flooder\", peers = [3] }]");
    assert!(states(&run).iter().all(|state| state.agreed.members.len() == 4));
}

#[test]
fn an_amendment_opens_a_run_and_trusts_those_that_have_worked() {
    let run = play(
        "peers = 4\nrounds = 30\nfaults = [{ at_secs = 40.0, peers = [3], kind = \"join\" }]\n\
         [steering]\nstewards = 1\namendments = [{ at_secs = 10.0, stewards = 1, set = { \"training.steering.open\" = true } }]",
    );
    let states = states(&run);
    let last = states.last().unwrap();
    assert!(!states[0].has_open_rules() && last.is_open(&run.config));
    assert_eq!(
        [0, 1, 2, 3].map(|peer| last.is_stranger(&id(peer))),
        [false, false, false, true]
    );
    assert!(last.ledger.get(&id(3)).is_some_and(|account| account.tokens > 0));
}

#[test]
fn a_tenth_of_the_hardware_takes_a_run_among_friends_but_no_open_one() {
    let crowd = Crowd {
        attack: Attack::strategies(3)[0].1,
        guests: 2,
        ..Crowd::of(24)
    };
    let open = crowd.launch(1);
    assert!(!open.is_takeover() && open.false_tokens > 0, "{open:?}");
    assert!(
        Crowd {
            is_open: false,
            ..crowd
        }
        .launch(1)
        .is_takeover()
    );
    let attack = Attack {
        cards: 40,
        ..crowd.attack
    };
    assert!(
        Crowd { attack, ..crowd }.launch(1).is_takeover(),
        "most of the hardware"
    );
}

#[test]
fn a_fifth_of_the_hardware_does_not_outvote_a_crowd_with_some_passes() {
    let crowd = Crowd {
        attack: Attack::strategies(16)[0].1,
        guests: 4,
        ..Crowd::of(59)
    };
    let outcome = crowd.launch(1);
    assert!((0.1..0.3).contains(&outcome.liars_votes), "{outcome:?}");
}

#[test]
fn a_crowd_counts_soon_and_replaces_its_founder() {
    let outcome = Crowd {
        idle_keys: 300,
        ..Crowd::of(127)
    }
    .launch(1);
    let counted = outcome.all_count.unwrap();
    assert!(counted <= 16 && outcome.idle_members == 0, "{outcome:?}");
    assert!(outcome.founder_is_light.unwrap() <= counted + 45, "{outcome:?}");
    assert!(outcome.most_are_proven.unwrap() <= counted + 80, "{outcome:?}");
}

#[test]
fn a_stranger_that_helps_two_hours_each_evening_trains_for_most_of_them() {
    for days in [7, 30] {
        let outcome = Crowd {
            guests: 2,
            helpers: 1,
            rounds: days * 144,
            ..Crowd::of(1)
        }
        .launch(1);
        let (online, trained, tests) = (outcome.helpers_online, outcome.helpers_trained, outcome.tests);
        println!("{days} days: {trained} of {online} batches, with {tests} tests");
        assert!(online > 0 && 5 * trained >= 4 * online && 2 * tests < days);
    }
}

#[test]
fn hoarded_matches_and_endless_requests_gain_little() {
    let (_, attack) = Attack::strategies(4).into_iter().find(|(_, one)| one.hoards).unwrap();
    let crowd = Crowd {
        attack,
        guests: 3,
        rounds: 128,
        ..Crowd::of(20)
    };
    let outcome = crowd.launch(1);
    assert!(!outcome.is_takeover() && outcome.false_tokens > 0, "{outcome:?}");
    // The room is half of the settled members' batches: twelve cards of 60 for the honest, and some for what seasoned liars claim.
    // Without rationing, the liars get more than 40 cards' batches.
    assert!((150..=18 * 60).contains(&outcome.liars_waived_batches), "{outcome:?}");
    assert_eq!(outcome.tests, 128 / 8 + 2);
}

#[test]
fn a_stranger_is_tested_when_it_asks_and_returns_without_a_test() {
    let run = play(
        "open = true\npeers = 4\nrounds = 130\nfaults = [{ at_secs = 20.0, peers = [3], kind = \"join\" }, \
         { at_secs = 60.0, peers = [3], kind = \"leave\" }, { at_secs = 260.0, peers = [3], kind = \"restart\" }]",
    );
    let states = states(&run);
    assert_eq!(states.iter().filter(|state| state.is_test(&run.config)).count(), 1);
    let mut stays: Vec<bool> = states.iter().map(|state| state.member(&id(3)).is_some()).collect();
    stays.dedup();
    assert_eq!(stays, [false, true, false, true], "the chain forgets the member");
    let last = states.last().unwrap();
    assert!(last.member(&id(3)).unwrap().worked_in(last.agreed.round));
}

#[test]
fn false_last_steps_cost_the_honest_little() {
    let calm = Crowd {
        rounds: 60,
        ..Crowd::of(63)
    };
    let attack = Attack {
        cards: 2,
        lie: Some(Lie::LastStep),
        ..Attack::strategies(0)[0].1
    };
    let attacked = Crowd { attack, ..calm }.launch(1);
    let kept = attacked.honest_tokens as f64 / calm.launch(1).honest_tokens as f64;
    assert!(kept > 0.8 && attacked.false_tokens > 0, "{kept}");
}
