//! The lapses that an elector refuses because it was shut out (R48).

use super::*;
use crate::protocol::logbook::{Logbook, Mark, is_vouched};

const HOUR: Micros = 3600 * SECOND;
const ABSENCE: Micros = 72 * HOUR;

/// Returns a run that a quorum has continued without the first friend, and the logbook of a friend that was shut out for so many hours.
fn shut_out(hours: u64) -> (Swarm, Logbook) {
    let mut swarm = friends(&[]);
    let mut logbook = Logbook::default();
    logbook.add(
        Mark {
            round: Round(12),
            time: 0,
        },
        ABSENCE,
        true,
    );
    logbook.note_exclusion(&swarm.chain, 70 * HOUR, hours * HOUR, ABSENCE);
    swarm.keep(&[1, 2, 3], Exit::SignOff);
    swarm.play(10);
    (swarm, logbook)
}

fn disputes(swarm: &Swarm, logbook: &Logbook, member: usize) -> bool {
    logbook.disputes_lapse(&swarm.chain, &swarm.id(member), Round(13), 80 * HOUR, ABSENCE)
}

#[test]
fn no_quorum_makes_an_elector_that_was_online_accept_its_lapse() {
    let (swarm, mut logbook) = shut_out(1);
    assert!(disputes(&swarm, &logbook, 0));
    assert!(!disputes(&swarm, &shut_out(8).1, 1), "a quorum may drop another one");
    logbook.waive_exclusion(79 * HOUR);
    assert!(!disputes(&swarm, &logbook, 0));
}

#[test]
fn a_short_admission_does_not_make_up_for_a_long_exclusion() {
    let (mut swarm, mut logbook) = shut_out(8);
    swarm.keep(&[1, 3], Exit::SignOff);
    let drops_half = |logbook: &Logbook| {
        logbook.disputes_lapse(&swarm.chain, &swarm.id(1), swarm.chain.agreed.round, 80 * HOUR, ABSENCE)
    };
    logbook.note_admission(HOUR);
    assert!(drops_half(&logbook));
    logbook.note_admission(4 * HOUR);
    assert!(!drops_half(&logbook));
}

#[test]
fn work_on_a_discarded_branch_shows_that_an_elector_was_online() {
    let (swarm, mut logbook) = shut_out(1);
    logbook.note_admission(HOUR);
    logbook.add(
        Mark {
            round: Round(30),
            time: 75 * HOUR,
        },
        ABSENCE,
        true,
    );
    logbook.roll_back(&swarm.chain, swarm.chain.agreed.round);
    assert!(disputes(&swarm, &logbook, 0));
}

#[test]
fn only_more_than_a_third_of_the_weight_vouches_for_a_lapse() {
    // Protocol 19 lets nobody vouch.
    for (protocol, signers, expected) in [(PROTOCOL, 1, false), (PROTOCOL, 2, true), (19, 3, false)] {
        let swarm = friends(&[("protocol", &protocol.to_string())]);
        let precommits: Vec<_> = (1..=signers).map(|at| (swarm.id(at), Signature([0; 64]))).collect();
        let found = is_vouched(&swarm.chain, &swarm.config, &precommits);
        assert_eq!(found, expected, "{signers} of four in protocol {protocol}");
    }
}
