use Allowance::{Offline, Rest, Work};
use Event::{Accepted, Fetched, Loaded, Opened, Signal, StayBegins, StayEnds, Stopped, Tick};
use Phase::{Connecting, Downloading, Leaving, Loading, Opening, Over, Running};
use Role::{Server, Standby, Trainer};
use StopSignal::{Hangup, Interrupt, ParentGone, Terminate};

use super::*;

fn invocations() -> Vec<Invocation> {
    let mut all = Vec::new();
    for mode in [Mode::Member, Mode::Solo, Mode::Cluster, Mode::Embedded] {
        for last_round in [None, Some(9)] {
            all.extend([false, true].map(|has_new_ticket| Invocation {
                has_new_ticket,
                ..Invocation::new(mode, last_round)
            }));
        }
    }
    all
}

fn events() -> Vec<Event> {
    let mut all = vec![Fetched, Loaded, StayBegins, StayEnds];
    all.extend([Interrupt, Terminate, Hangup, ParentGone].map(Signal));
    all.extend(
        [
            Outcome::Unfinished,
            Outcome::LastRound,
            Outcome::RunEnded,
            Outcome::Serving,
            Outcome::Failed(4),
        ]
        .map(Stopped),
    );
    for allowance in [Work, Rest, Offline] {
        all.extend([Accepted(allowance), Tick(allowance)]);
        for (has_joined, must_stand_by) in [(false, false), (true, false), (true, true)] {
            all.extend([Trainer, Server].map(|role| {
                Opened(Found {
                    role,
                    has_joined,
                    must_stand_by,
                    allowance,
                })
            }));
        }
    }
    all
}

fn position(phase: Phase) -> u8 {
    match phase {
        Opening => 0,
        Connecting(_) => 1,
        Downloading(_) => 2,
        Loading(_) => 3,
        Running(_) => 4,
        Leaving(_, Reason::Schedule) => 5,
        Leaving(_, Reason::Signal(_) | Reason::Stay(_)) => 6,
        Over(End::Rest | End::Restart) => 7,
        Over(_) => 8,
    }
}

fn check_step(before: Phase, event: Event, after: Phase, invocation: &Invocation) {
    let must = |holds: bool, rule: &str| assert!(holds, "{rule}: {before:?}, {event:?}, {after:?}, {invocation:?}");
    let comes_back = matches!(after, Leaving(_, Reason::Schedule) | Over(End::Rest | End::Restart));
    let stays = |phase| matches!(phase, Leaving(_, Reason::Stay(_)));
    let changes_stay = position(after) == position(before) && stays(after) != stays(before);
    must(
        after == before || changes_stay || position(after) > position(before),
        "phases only advance",
    );
    if comes_back || after.role() == Standby {
        must(invocation.mode == Mode::Member, "only new and join rest");
    }
    if before != Opening && !matches!(after, Over(_)) {
        must(after.role() == before.role(), "a process keeps its role");
    }
    if matches!(event, Signal(_)) || matches!(before, Leaving(_, Reason::Signal(_) | Reason::Stay(_))) {
        must(after.is_stopping() && !comes_back, "no signal is lost");
    }
    if matches!(after, Over(End::Preempted | End::Aborted(PREEMPTED))) {
        must(invocation.mode == Mode::Cluster, "only a task is preempted");
    }
    match (before, event) {
        (Over(_), _) => {}
        (_, Stopped(Outcome::Failed(code))) if before.role() != Standby => {
            must(after == Over(End::Failed(code)), "an error keeps its exit code")
        }
        (_, Stopped(_)) => must(matches!(after, Over(_)), "a stop ends the process"),
        (Running(_), _) => must(!matches!(after, Over(_)), "a running peer signs off"),
        (Opening, Opened(_)) if invocation.has_new_ticket => must(!comes_back, "a ticket is followed"),
        _ => {}
    }
}

#[test]
fn every_event_in_every_phase_of_every_start_keeps_the_rules() {
    for invocation in invocations() {
        let mut reached = vec![Opening];
        let mut open = reached.clone();
        while let Some(before) = open.pop() {
            for event in events() {
                let after = next(before, event, &invocation);
                check_step(before, event, after, &invocation);
                if !reached.contains(&after) {
                    reached.push(after);
                    open.push(after);
                }
            }
        }
        for phase in [Downloading(Trainer), Running(Trainer), Running(Server), Over(End::Done)] {
            assert!(reached.contains(&phase), "{phase:?}, {invocation:?}");
        }
        assert_eq!(reached.contains(&Running(Standby)), invocation == Invocation::default());
    }
}

#[test]
fn a_member_rests_stands_by_and_wakes() {
    let opened = |has_joined, must_stand_by, allowance| {
        Opened(Found {
            role: Trainer,
            has_joined,
            must_stand_by,
            allowance,
        })
    };
    let leaving = |role| Leaving(role, Reason::Schedule);
    for (before, event, after) in [
        (Opening, opened(false, false, Rest), Connecting(Trainer)),
        (Opening, opened(true, true, Work), Connecting(Trainer)),
        (Opening, opened(true, false, Rest), Over(End::Rest)),
        (Opening, opened(true, true, Rest), Connecting(Standby)),
        (Opening, opened(true, true, Offline), Over(End::Rest)),
        (Connecting(Trainer), Accepted(Rest), Over(End::Rest)),
        (Downloading(Trainer), Tick(Offline), Over(End::Rest)),
        (Running(Trainer), Tick(Work), Running(Trainer)),
        (Running(Trainer), Tick(Rest), leaving(Trainer)),
        (Running(Standby), Tick(Rest), Running(Standby)),
        (Running(Standby), Tick(Work), leaving(Standby)),
        (Running(Standby), Tick(Offline), leaving(Standby)),
        (Running(Standby), Stopped(Outcome::Unfinished), Over(End::Restart)),
        (Loading(Standby), Stopped(Outcome::Failed(1)), Over(End::Rest)),
        (leaving(Trainer), Stopped(Outcome::Unfinished), Over(End::Restart)),
        (leaving(Trainer), Stopped(Outcome::RunEnded), Over(End::Done)),
        (leaving(Server), Stopped(Outcome::Serving), Over(End::Restart)),
        (Running(Standby), Stopped(Outcome::Serving), Over(End::Restart)),
        (Running(Standby), Stopped(Outcome::RunEnded), Over(End::Done)),
    ] {
        assert_eq!(
            next(before, event, &Invocation::default()),
            after,
            "{before:?}, {event:?}"
        );
    }
}

#[test]
fn signals_give_the_released_exit_codes() {
    let early = Stopped(Outcome::Unfinished);
    let done = Stopped(Outcome::LastRound);
    for (mode, events, end) in [
        (Mode::Member, &[Signal(Terminate)][..], End::Killed(15)),
        (Mode::Member, &[Signal(ParentGone)], End::Aborted(0)),
        (
            Mode::Member,
            &[Loaded, Signal(Hangup), Signal(Interrupt)],
            End::Aborted(130),
        ),
        (
            Mode::Member,
            &[Loaded, Signal(Interrupt), StayBegins, Signal(Interrupt), early],
            End::Done,
        ),
        (
            Mode::Member,
            &[Loaded, Signal(Interrupt), StayBegins, StayEnds, Signal(Interrupt)],
            End::Aborted(130),
        ),
        (Mode::Solo, &[Loaded, Signal(Terminate), early], End::Done),
        (Mode::Cluster, &[Signal(ParentGone)], End::Aborted(143)),
        (Mode::Cluster, &[Loaded, Signal(Terminate), early], End::Preempted),
        (Mode::Cluster, &[Loaded, Signal(Terminate), done], End::Done),
        (Mode::Cluster, &[Loaded, Signal(Interrupt), early], End::Done),
        (Mode::Embedded, &[Signal(Terminate), early], End::Done),
    ] {
        let step = |phase, event: &Event| next(phase, *event, &Invocation::new(mode, None));
        assert_eq!(
            events.iter().fold(Loading(Trainer), step),
            Over(end),
            "{mode:?}, {events:?}"
        );
    }
}
