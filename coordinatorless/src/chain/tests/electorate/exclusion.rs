//! The lapses that an elector refuses because it was shut out (R48).

use super::*;
use crate::protocol::event::{Event, Timer};
use crate::protocol::logbook::{Logbook, Mark};
use crate::protocol::step::Input;
use crate::protocol::{Setup, State};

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

/// Starts the peer of the first friend, which has last worked in round 12.
fn returning(swarm: &Swarm) -> State {
    let mut logbook = Logbook::default();
    let mark = Mark {
        round: Round(12),
        time: 0,
    };
    logbook.add(mark, ABSENCE, true);
    let setup = Setup {
        config: RunConfig::clone(&swarm.config).into(),
        keys: swarm.keys[0].clone(),
        chain: swarm.chain.clone(),
        history: Vec::new(),
        wal: Some(Vec::new()),
        join: Some(String::new()),
        sequence: 0,
        last_round: None,
        cache: None,
    };
    let mut peer = State::new(setup).with_logbook(logbook);
    peer.set_time_of_day(0, 70 * HOUR);
    peer.step(0, Input::Start);
    peer
}

#[test]
fn an_elector_that_has_only_waited_for_the_voters_accepts_its_lapse() {
    for (protocol, refuses) in [(19, true), (PROTOCOL, false)] {
        let mut swarm = friends(&[("protocol", &protocol.to_string())]);
        swarm.keep(&[1, 2, 3], Exit::SignOff);
        let mut peer = returning(&swarm);
        let tick = |secs: u64| {
            peer.step(secs * SECOND, Input::Event(Event::Timer(Timer::Tick)))
                .logbook
        };
        let logbook = (1..=3600).filter_map(tick).last().unwrap_or_default();
        swarm.play(10);
        assert_eq!(disputes(&swarm, &logbook, 0), refuses, "protocol {protocol}");
    }
}
