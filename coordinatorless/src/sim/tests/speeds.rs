//! Speed tests: members prove the speed that they have, and never more. The checker compares every agreed speed with
//! the one in the scenario.

use super::*;
use crate::chain::members::Member;
use crate::config::VerificationConfig;
use crate::sim::adversary::{LiarKind, Liars};
use crate::sim::world::World;

fn asking(seed: u64, peers: usize, every: u64) -> Scenario {
    Scenario {
        seed,
        peers,
        rounds: 24,
        speeds: (0..peers).map(|peer| 0.5 + 0.25 * peer as f64).collect(),
        verification: VerificationConfig {
            speed_test_secs: 1.5,
            speed_every: every,
            ..VerificationConfig::default()
        },
        ..Scenario::default()
    }
}

/// The members at the end of a run, and the number of records that needed a second view (attempt to agree).
fn played(scenario: &Scenario) -> (Vec<(usize, Member)>, usize) {
    let mut world = World::new(scenario);
    world.run();
    let (_, violations) = world.finish();
    assert!(violations.is_empty(), "{}: {violations:#?}", scenario.name);
    let later = world.records(0).filter(|one| one.certificate.slot.view > 0).count();
    let of = |peer: usize| {
        let id = scenario.keys(peer).id();
        world.chain(0)?.member(&id).map(|member| (peer, member.clone()))
    };
    ((0..scenario.peers).filter_map(of).collect(), later)
}

#[test]
fn speed_tests_find_the_true_speed_and_cost_no_view() {
    for seed in 1..=10 {
        // A test does not include the proposer of the record that starts it, so it takes several tests until all
        // members have proven their speed.
        let mut scenario = asking(seed, 6, 2);
        scenario.link.loss = 0.02;
        let (members, later) = played(&scenario);
        for (peer, member) in members {
            // Peers compute for six tenths of the time. The rest is for messages.
            let expected = 0.6 * 100_000.0 * scenario.speeds[peer];
            let shown = member.proven_speed as f64;
            assert!(
                (shown / expected - 1.0).abs() < 0.02,
                "seed {seed}, peer {peer}: {shown} of {expected}"
            );
        }
        assert!(later <= 1, "seed {seed}: {later} records in a later view");
    }
}

#[test]
fn a_fast_new_member_gets_its_share_of_batches_within_a_few_rounds() {
    // The newcomer is eight times as fast as the four founders, who have time to spare.
    let quota_after = |every: Option<u64>| {
        let mut scenario = asking(3, 5, every.unwrap_or(1 << 20));
        if every.is_none() {
            scenario.verification.speed_test_secs = 0.0;
        }
        scenario.speeds = vec![1.0, 1.0, 1.0, 1.0, 8.0];
        scenario.membership.round_batches = 150;
        scenario.faults = vec![fault(12.0, &[4], FaultKind::Join)];
        // The founders' speeds recover while they have time to spare (R7), so the newcomer's lead shrinks again.
        let lead_after = |rounds: u64| {
            let (members, _) = played(&Scenario {
                rounds,
                ..scenario.clone()
            });
            let member = |peer: usize| &members.iter().find(|(at, _)| *at == peer).unwrap().1;
            assert!((2..=7).contains(&member(4).joined.0), "{}", member(4).joined);
            member(4).speed as f64 / member(0).speed as f64
        };
        (6..=10).map(lead_after).fold(0.0, f64::max)
    };
    let (with, without) = (quota_after(Some(1 << 20)), quota_after(None));
    println!("within ten rounds, its speed is {with:.1} times a founder's; {without:.1} where nobody asks");
    assert!(with > 6.0 && without < 2.0, "{with}, {without}");
}

#[test]
fn members_that_claim_too_much_speed_fail_their_test() {
    let kinds = [
        (LiarKind::TenfoldBoaster, true),
        (LiarKind::LateBoaster, true),
        (LiarKind::SealedBoaster, true),
        (LiarKind::HalfBoaster, false),
    ];
    for (kind, owes) in kinds {
        for seed in 1..=6 {
            let peers = vec![5, 6];
            let mut scenario = asking(seed, 7, 2);
            scenario.liars = vec![Liars { kind, peers }];
            let (members, later) = played(&scenario);
            for (peer, member) in members {
                let liar = peer >= 5;
                let expected = 0.6 * 100_000.0 * scenario.speeds[peer];
                // A `HalfBoaster` may pass the test: members forward a claim that reached only half of them, so the
                // claim still counts.
                if liar && owes {
                    assert_eq!(
                        (member.proven_speed, member.speed_test_failed),
                        (0, true),
                        "{kind:?}, seed {seed}"
                    );
                } else {
                    assert!(
                        member.proven_speed as f64 <= expected * 1.01,
                        "{kind:?}, seed {seed}, peer {peer}"
                    );
                }
                if !liar {
                    assert!(
                        !member.speed_test_failed && member.proven_speed > 0,
                        "{kind:?}, seed {seed}, peer {peer}"
                    );
                }
            }
            assert!(later <= 2, "{kind:?}, seed {seed}: {later} records in a later view");
        }
    }
}

#[test]
fn a_member_that_restarts_during_a_speed_test_passes_the_next_one() {
    for seed in 1..=6 {
        let mut scenario = asking(seed, 5, 3);
        // The first record, decided after some four seconds, starts speed tests of all members but its proposer.
        scenario.faults = vec![
            fault(4.6, &[2], FaultKind::Crash),
            fault(9.0, &[2], FaultKind::Restart),
            fault(20.0, &[3], FaultKind::Crash),
            fault(22.0, &[3], FaultKind::RestartWithoutWal),
        ];
        scenario.rounds = 40;
        let (members, _) = played(&scenario);
        assert!(
            members.iter().all(|(_, member)| member.proven_speed > 0),
            "seed {seed}: {members:?}"
        );
    }
}
