//! Strangers that join a run with validators by its entry test.

use super::machines::play;
use super::*;
use crate::chain::ChainState;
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
fn colluding_newcomers_are_banned_and_an_honest_one_counts() {
    let run = play(include_str!("../../../scenarios/validators/day_one.toml"));
    let states = states(&run);
    assert_eq!(run.report.slashed.len(), 4);
    assert!(states.iter().all(|state| state.votes.weights().len() == 1));
    assert!(states[8].member(&id(5)).unwrap().worked_in(states[8].agreed.round));
    let honest = states[39].ledger.get(&id(5)).unwrap();
    assert!(honest.proofs > 0 && honest.slashed + honest.unpaid == 0, "{honest:?}");
}

#[test]
fn keys_that_only_ask_to_join_get_no_place() {
    let run = play("validators = [0, 1, 2, 3]\nrounds = 12\nliars = [{ kind = \"join_flooder\", peers = [3] }]");
    assert!(states(&run).iter().all(|state| state.members.all().len() == 4));
}

#[test]
fn an_amendment_opens_a_private_run() {
    let run = play(
        "validators = [0, 1, 2]\nprivate = true\nrounds = 30\nfaults = [{ at_secs = 40.0, peers = [3], kind = \"join\" }]\n\
         steering.amendments = [{ at_secs = 10.0, author = 0, yes = [1, 2], set = { \"training.steering.open\" = true } }]",
    );
    let states = states(&run);
    let last = states.last().unwrap();
    assert!(!states[0].view(&run.config).is_open() && last.view(&run.config).is_open());
    assert!(last.ledger.get(&id(3)).is_some_and(|account| account.tokens > 0));
}

#[test]
fn a_stranger_is_tested_when_it_asks_and_returns_without_a_test() {
    let run = play(
        "validators = [0, 1, 2]\nvesting_rounds = 1500\npeers = 4\nrounds = 130\nfaults = [{ at_secs = 20.0, peers = [3], kind = \"join\" }, \
         { at_secs = 60.0, peers = [3], kind = \"leave\" }, { at_secs = 260.0, peers = [3], kind = \"restart\" }]",
    );
    let states = states(&run);
    assert_eq!(
        states
            .iter()
            .filter(|state| state.strangers.is_test(state.view(&run.config)))
            .count(),
        1
    );
    let mut stays: Vec<bool> = states.iter().map(|state| state.member(&id(3)).is_some()).collect();
    stays.dedup();
    assert_eq!(stays, [false, true, false, true], "the chain forgets the member");
    let last = states.last().unwrap();
    assert!(last.member(&id(3)).unwrap().worked_in(last.agreed.round));
}

#[test]
fn a_stranger_that_signs_off_keeps_its_place_in_a_full_run_at_least_as_long_as_after_a_crash() {
    let rounds_with_place = |away: &str| {
        let run = play(&format!(
            "validators = [0, 1, 2]\nmax_members = 4\npeers = 5\nrounds = 60\nfaults = [{{ at_secs = 10.0, peers = [3], kind = \"join\" }}, \
             {{ at_secs = 40.0, peers = [4], kind = \"join\" }}, {{ at_secs = 90.0, peers = [3], kind = \"{away}\" }}]"
        ));
        let states = states(&run);
        assert!(
            states.last().unwrap().is_active(&id(4)),
            "the place goes to the queue in the end"
        );
        let absences = states
            .iter()
            .filter_map(|state| state.member(&id(3)).filter(|one| one.is_active()));
        absences.map(|member| member.missed_rounds).max()
    };
    assert!(rounds_with_place("crash") >= Some(2));
    assert!(rounds_with_place("leave") >= rounds_with_place("crash"));
}
