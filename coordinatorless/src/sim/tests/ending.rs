//! The end of a run (R31). The checker tests its invariants in each of these runs.

use std::convert::identity;

use super::*;
use crate::chain::beacon::VrfKeys;
use crate::chain::branches::verify_next;
use crate::chain::ending::Phase;
use crate::chain::{ChainState, Draft};
use crate::config::{QuorumLoss, TimingConfig};
use crate::protocol::event::{Effect, Event};
use crate::protocol::{Setup, State};
use crate::sim::world::World;
use crate::types::{Contribution, Proposal, Round, SECOND};
use crate::wire::{Body, Keys};

/// Tokens of a round in which all members deliver.
const ROUND_TOKENS: u32 = 60 * 1024;

pub(super) fn ending_after(rounds: u32) -> Conditions {
    Conditions {
        end_tokens: Some(rounds * ROUND_TOKENS),
        ..among_friends()
    }
}

/// A run in which no points vest by their age, and audits prove every member.
fn audited(peers: usize, seed: u64) -> Scenario {
    let mut scenario = Scenario {
        peers,
        seed,
        vesting_rounds: 1500,
        ..Scenario::default()
    };
    scenario.verification.audit_permille = 1000;
    scenario.membership.finality_rounds = 16;
    scenario
}

/// Simulates a run in which all invariants must hold.
#[track_caller]
pub(super) fn simulated(conditions: &Conditions, scenario: &Scenario) -> World {
    let mut world = World::under(conditions, scenario);
    world.run();
    assert_eq!(world.finish().1, [], "seed {}", scenario.seed);
    world
}

/// The states after all records of a peer, checked as `murmur ledger verify` does.
pub(super) fn states(world: &World, scenario: &Scenario, peer: usize) -> Vec<ChainState> {
    let config = world.saved().0;
    let mut states = vec![ChainState::genesis(&config)];
    for decided in world.records(peer) {
        let next = verify_next(states.last().unwrap(), &config, decided, scenario.scheme());
        states.push(next.unwrap().0);
    }
    states
}

/// The time at which an undisturbed run is first in this phase, in whole seconds.
fn secs_until(phase: Phase, conditions: &Conditions, scenario: &Scenario) -> f64 {
    let is_there = |secs: &u64| {
        let limit_secs = *secs as f64;
        let mut world = World::under(
            conditions,
            &Scenario {
                limit_secs,
                ..scenario.clone()
            },
        );
        world.run();
        world.chain(0).unwrap().phase(&world.saved().0) as u8 >= phase as u8
    };
    let all: Vec<u64> = (0..64).collect();
    all.partition_point(|secs| !is_there(secs)) as f64
}

/// Whether contracts can follow the last statement: the members never replaced its signers.
fn keeps_its_signers(states: &[ChainState]) -> bool {
    let is_replaced =
        |state: &ChainState| state.statements.accepted() == state.agreed.round && state.statements.open().is_some();
    !states.iter().any(is_replaced)
}

#[test]
fn a_run_ends_with_all_points_final_and_no_record_follows() {
    for (peers, seed) in [(1, 1), (2, 1), (4, 1), (4, 2), (10, 3)] {
        let scenario = audited(peers, seed);
        let world = simulated(&ending_after(16), &scenario);
        let (config, states) = (world.saved().0, states(&world, &scenario, 0));
        let last = states.last().unwrap();
        assert!(last.has_ended_for_good(&config) && keeps_its_signers(&states));
        let trained = last.view(&config).idle_after().unwrap();
        let tokens_after = |round: u64| states[round as usize].batches.tokens();
        assert!((tokens_after(trained.0 - 1) + 1..=tokens_after(trained.0)).contains(&config.end_tokens().unwrap()));
        // `verdict_rounds`, and the round of the signatures.
        assert_eq!(last.agreed.round.0, trained.0 + 8 + 1);
        assert_eq!(last.votes.weights(), states[trained.0 as usize].votes.weights());
        let accounts = last.ledger.accounts();
        let final_points: u128 = accounts.map(|account| account.final_points()).sum();
        assert!(
            final_points > 0 && final_points == last.ledger.issued(),
            "{peers} peers"
        );
        let record = &world.records(0).last().unwrap().record;
        let refusal = last.apply(&config, record, scenario.scheme()).unwrap_err();
        assert!(refusal.to_string().contains("has ended"), "{refusal}");
    }
}

#[test]
fn an_idle_round_refuses_work_and_other_rounds_refuse_empty_commits() {
    let scenario = audited(4, 1);
    let world = simulated(&ending_after(2), &scenario);
    let (config, states) = (world.saved().0, states(&world, &scenario, 0));
    let work = &world.records(0).next().unwrap().record.contributions[0];
    let idle = states.iter().find(|state| state.is_idle(&config)).unwrap();
    let refusal = |state: &ChainState, commit| {
        let one = Contribution { commit, ..work.clone() };
        let checked = state
            .rules(&config, scenario.scheme())
            .check_commit(&state.assignment(&config), &one);
        checked.unwrap_err().to_string()
    };
    let mut late = work.commit.clone();
    (late.slot, late.parent) = (idle.next_slot(), idle.agreed.record);
    assert!(refusal(idle, late).contains("not empty"));
    assert!(refusal(&states[0], states[0].agreed.empty_commit(work.commit.model_root)).contains("not a prefix"));
}

/// Whether a voter in this state prevotes at once for a first proposal with the empty commits of so many members.
fn is_prevoted(scenario: &Scenario, config: &Arc<RunConfig>, chain: &ChainState, commits: usize) -> bool {
    let (slot, model_root) = (chain.next_slot(), Hash::of(b"model"));
    let mut keys: Vec<Keys> = (0..scenario.peers).map(|peer| scenario.keys(peer)).collect();
    keys.sort_by_key(|one| one.id() != chain.voters().proposer(slot.round, 0));
    let commit = |one: &Keys| Contribution {
        member: one.id(),
        commit: chain.agreed.empty_commit(model_root),
        signature: one.sign(&Body::Commit(chain.agreed.empty_commit(model_root))).signature,
    };
    let mut contributions: Vec<Contribution> = keys[..commits].iter().map(commit).collect();
    contributions.sort();
    let (from, voter) = (keys[0].id(), keys[scenario.peers - 1].clone());
    let draft = Draft {
        parent_view: 0,
        changes: Vec::new(),
        contributions,
        model_root,
        verdicts: Vec::new(),
        evidence: Vec::new(),
        speeds: Vec::new(),
        beacon: VrfKeys::derive(&keys[0]).beacon(from, &chain.agreed.seed, slot.round, 0),
        recovered: None,
    };
    let message = Arc::new(keys[0].sign(&Body::Proposal(Box::new(Proposal {
        slot,
        polka_view: None,
        record: chain.draft(config, draft),
    }))));
    let mut state = State::new(Setup {
        config: config.clone(),
        keys: voter,
        chain: chain.clone(),
        history: Vec::new(),
        wal: Some(Vec::new()),
        join: None,
        sequence: 0,
        last_round: None,
        cache: None,
    });
    state.start(0);
    let (branch, round) = (slot.branch, chain.agreed.round);
    state.handle(
        1,
        Event::Applied {
            branch,
            round,
            model_root,
        },
    );
    let is_prevote = |effect: &Effect| matches!(effect, Effect::Broadcast(sent) if matches!(&sent.body, Body::Vote(vote) if vote.record.is_some()));
    state.handle(2, Event::Message { from, message }).iter().any(is_prevote)
}

#[test]
fn a_proposer_cannot_rush_idle_rounds_or_leave_the_others_out() {
    let scenario = audited(7, 1);
    // The run waits only if a signer is missing.
    let with_missing_signer = Scenario {
        faults: vec![fault(0.0, &[7], FaultKind::Crash)],
        ..audited(8, 1)
    };
    for (played, phase, expected) in [
        (&scenario, Phase::Auditing, [false, false]),
        (&scenario, Phase::Closing, [false, true]),
        // These commits lack the signatures for which the run waits.
        (&with_missing_signer, Phase::Waiting, [false, false]),
    ] {
        let world = simulated(&ending_after(2), played);
        let (config, states) = (world.saved().0, states(&world, played, 0));
        let chain = states.iter().find(|state| state.phase(&config) == phase).unwrap();
        assert_eq!(chain.active().count(), 7);
        let found = [1, 6].map(|commits| is_prevoted(&scenario, &config, chain, commits));
        assert_eq!(found, expected, "{phase:?}");
    }
}

#[test]
fn a_proposer_cannot_end_a_round_while_the_others_train() {
    let scenario = Scenario {
        rounds: 3,
        ..audited(7, 1)
    };
    let world = simulated(&among_friends(), &scenario);
    let chain = &states(&world, &scenario, 0)[2];
    assert!(!is_prevoted(&scenario, &world.saved().0, chain, 0));
}

#[test]
fn a_cheat_in_the_last_round_is_caught() {
    let mut caught = 0;
    for seed in 1..=8 {
        let mut scenario = audited(7, seed);
        scenario.liars = vec![Liars {
            kind: LiarKind::FalseWork,
            peers: vec![6],
        }];
        // The first round is the last one, so only idle rounds can convict the cheat.
        let conditions = Conditions {
            end_tokens: Some(1),
            ..ending_after(1)
        };
        let world = simulated(&conditions, &scenario);
        let account = world.chain(0).unwrap().ledger.get(&scenario.keys(6).id()).unwrap();
        let mut verdicts = world.records(0).flat_map(|decided| &decided.record.verdicts);
        let is_audited = verdicts.any(|signed| signed.verdict.member == account.id);
        assert_eq!(
            account.convicted == Round(1) && account.slashed > 0,
            is_audited,
            "seed {seed}"
        );
        assert_eq!(account.final_points() == 0, is_audited, "seed {seed}");
        caught += u32::from(is_audited);
    }
    // Sortition gives a round no auditor with a chance of a third.
    assert!(caught >= 3, "{caught}");
}

#[test]
fn a_restart_during_the_last_audits_costs_no_points() {
    // The member is off for longer than the audits of an undisturbed end take, but not for as many whole rounds.
    let (conditions, mut scenario) = (ending_after(8), audited(7, 1));
    scenario.timing.collect_secs = 60.0;
    scenario.verification.verdict_rounds = 12;
    let idle = secs_until(Phase::Auditing, &conditions, &scenario);
    scenario.faults = vec![
        fault(idle - 1.0, &[6], FaultKind::Crash),
        fault(idle + 40.0, &[6], FaultKind::Restart),
    ];
    let world = simulated(&conditions, &scenario);
    let account = world.chain(0).unwrap().ledger.get(&scenario.keys(6).id()).unwrap();
    assert!(account.unpaid == 0 && account.final_points() > 0, "{account:?}");
}

#[track_caller]
fn storms_hold(kind: fn(Conditions) -> Conditions, liars: usize, seeds: u64) {
    let (conditions, mut scenario) = read_file("end/storm");
    scenario.chaos.as_mut().unwrap().liars = liars;
    if liars > 0 {
        scenario.membership.on_quorum_loss = QuorumLoss::Halt;
    }
    let Seeds { passed, failed, .. } = run_seeds_under(&kind(conditions), &scenario, seeds);
    assert_eq!(
        passed,
        seeds,
        "{:#?}",
        failed.map(|report| (report.seed, report.violations))
    );
}

#[test]
fn storms_around_the_end_break_no_promise() {
    storms_hold(identity, 0, 16);
    storms_hold(with_validators, 0, 8);
}

#[test]
#[ignore = "nightly"]
fn storms_of_liars_around_the_end_break_no_promise() {
    storms_hold(identity, 2, 12);
    storms_hold(with_validators, 1, 12);
}

#[test]
fn members_come_and_go_while_the_run_ends() {
    for seed in 1..=4 {
        let (conditions, mut scenario) = (ending_after(12), audited(8, seed));
        scenario.faults = vec![
            fault(12.0, &[0], FaultKind::Leave),
            fault(16.0, &[7], FaultKind::Join),
            fault(18.0, &[1], FaultKind::Crash),
            fault(30.0, &[1], FaultKind::RestartWithoutWal),
            fault(34.0, &[2], FaultKind::Leave),
            fault(300.0, &[0, 2], FaultKind::Restart),
        ];
        let world = simulated(&conditions, &scenario);
        assert!((0..8).all(|peer| world.chain(peer) == world.chain(3)), "seed {seed}");
        assert!(world.chain(3).unwrap().has_ended_for_good(&world.saved().0));
    }
}

#[test]
fn both_sides_of_a_partition_get_the_same_end() {
    let (conditions, plain) = (ending_after(12), audited(7, 1));
    let idle = secs_until(Phase::Auditing, &conditions, &plain);
    let closing = secs_until(Phase::Closing, &conditions, &plain);
    // The last statement is open only for a moment.
    let late = (0..5).map(|step| (closing - 0.2 * f64::from(step), 2 + step as usize % 2));
    for (from, cut) in [(idle - 6.0, 2), (idle - 6.0, 3), (idle + 1.0, 3)]
        .into_iter()
        .chain(late)
    {
        let mut scenario = plain.clone();
        scenario.faults = vec![
            fault(from, &[4, 5, 6][..cut], FaultKind::Partition),
            fault(from + 250.0, &[], FaultKind::Heal),
        ];
        let world = simulated(&conditions, &scenario);
        assert!((0..7).all(|peer| world.chain(peer) == world.chain(0)), "{from} s");
        assert!(world.chain(0).unwrap().has_ended_for_good(&world.saved().0));
    }
}

#[test]
fn a_peer_that_missed_the_end_stays_on_the_branch_and_gets_it_later() {
    let (conditions, mut scenario) = (ending_after(12), audited(4, 1));
    let idle = secs_until(Phase::Auditing, &conditions, &scenario);
    scenario.faults = vec![
        fault(idle, &[3], FaultKind::Crash),
        fault(200.0, &[0, 1, 2], FaultKind::Crash),
        fault(210.0, &[3], FaultKind::Restart),
    ];
    // The simulation ends when the peer gives up.
    let world = simulated(&conditions, &scenario);
    let (config, alone) = (world.saved().0, world.chain(3).unwrap());
    assert_eq!((alone.agreed.branch, alone.phase(&config)), (0, Phase::Auditing));
    assert!((250..300).contains(&(world.now() / SECOND)), "{}", world.now());

    scenario.faults.push(fault(600.0, &[1], FaultKind::Restart));
    let world = simulated(&conditions, &scenario);
    assert!(world.chain(3).unwrap().has_ended_for_good(&config) && world.chain(3) == world.chain(1));
}

#[test]
fn signers_that_have_vanished_delay_the_end_by_four_rounds() {
    // The signers are the founders, who go one after another. Four of seven can sign late; three cannot.
    for (gone, are_kept) in [(3, true), (4, false)] {
        let (conditions, mut scenario) = (ending_after(30), audited(7, 1));
        let leave = |peer: usize| fault(5.0 + 15.0 * peer as f64, &[6 - peer], FaultKind::Crash);
        scenario.faults = (0..gone).map(leave).collect();
        let world = simulated(&conditions, &scenario);
        let (config, states) = (world.saved().0, states(&world, &scenario, 0));
        assert!(states.last().unwrap().has_ended_for_good(&config));
        assert_eq!(keeps_its_signers(&states), are_kept, "{gone} are gone");
        let waits = states.iter().filter(|state| state.phase(&config) == Phase::Waiting);
        // New signers sign at once, unless the run has regrouped. Then they need a round of waiting too (R31).
        let signs_later = !are_kept && states.last().unwrap().agreed.branch != 0;
        assert_eq!(waits.count(), 4 + usize::from(signs_later), "{gone} are gone");
    }
}

#[test]
fn a_minority_that_trained_to_the_end_alone_signs_no_last_statement() {
    let (conditions, mut scenario) = (ending_after(12), audited(4, 1));
    scenario.faults = vec![fault(9.0, &[1, 2, 3], FaultKind::Crash)];
    let world = simulated(&conditions, &scenario);
    let (config, last) = (world.saved().0, world.chain(0).unwrap());
    assert!(last.has_ended(&config) && !last.has_ended_for_good(&config));
    assert_eq!(last.statements.accepted(), Round(0));
    assert!(last.ledger.get(&scenario.keys(0).id()).unwrap().contested > 0);
}

/// Returns the mean seconds of an idle round, in a run with rounds of ten minutes behind home lines. Nobody is audited.
fn idle_round_secs(peers: usize) -> f64 {
    let mut conditions = Conditions {
        end_tokens: Some(1),
        lines: Some(Lines::default()),
        ..ending_after(1)
    };
    conditions.lines.as_mut().unwrap().contribution_bytes = 1000;
    let mut scenario = Scenario {
        peers,
        batch_secs: 0.001,
        limit_secs: 700.0,
        timing: TimingConfig {
            train_secs: 600.0,
            collect_secs: 750.0,
            fetch_secs: 150.0,
            ..TimingConfig::default()
        },
        ..Scenario::default()
    };
    (
        scenario.verification.verdict_rounds,
        scenario.membership.finality_rounds,
    ) = (2, 3);
    scenario.verification.audit_permille = 0;
    let world = simulated(&conditions, &scenario);
    world.now() as f64 / 1e6 / (world.records(0).count() - 1) as f64
}

#[test]
fn an_idle_round_takes_about_a_second() {
    let secs = idle_round_secs(8);
    assert!(secs < 2.0, "{secs}");
}
