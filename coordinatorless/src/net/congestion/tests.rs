//! Sends over a simulated line of one router, in steps of a millisecond.

use std::collections::VecDeque;

use super::*;

const PACKET: u16 = 1400;

#[derive(Clone, Copy)]
struct Line {
    mbit: f64,
    round_trip_ms: u64,
    queue_ms: f64,
    /// One in this many packets is lost.
    loses: Option<u64>,
    /// The round trip from second 10 on, if the route changes.
    later_ms: Option<u64>,
}

const HOME: Line = Line {
    mbit: 20.0,
    round_trip_ms: 40,
    queue_ms: 100.0,
    loses: None,
    later_ms: None,
};

enum Control {
    Murmur(Box<Window>),
    /// TCP with Reno's growth and Cubic's reaction to loss. `since` is the time of that reaction.
    Tcp {
        packets: f64,
        since: Option<u64>,
    },
}

struct Flow {
    control: Control,
    begins_ms: u64,
    /// For each packet on its way: when its fate is known, when it was sent, and whether it is lost.
    flying: VecDeque<(u64, u64, bool)>,
    /// The packets that pacing allows.
    credit: f64,
    rtt_ms: u64,
    delivered: u64,
}

struct Outcome {
    /// The share of the line that each flow got in the last 40 of 60 seconds.
    shares: Vec<f64>,
    median_queue_ms: f64,
    overflow_share: f64,
}

/// Simulates Murmur's flows, which begin one after the other within six seconds, and one of TCP if `has_tcp`.
fn send(line: Line, flows: u64, has_tcp: bool) -> Outcome {
    let epoch = Instant::now();
    let at = |ms| epoch + Duration::from_millis(ms);
    let apart = 6000 / flows;
    let murmur = (0..flows).map(|n| {
        (
            Control::Murmur(Window::new(epoch, at(apart * n), PACKET).into()),
            apart * n,
        )
    });
    let (packets, since) = (10.0, None);
    let all = murmur.chain(has_tcp.then_some((Control::Tcp { packets, since }, 0)));
    let flow = |(control, begins_ms)| Flow {
        control,
        begins_ms,
        flying: VecDeque::new(),
        credit: 0.0,
        rtt_ms: line.round_trip_ms,
        delivered: 0,
    };
    let mut all: Vec<Flow> = all.map(flow).collect();
    let packet_ms = f64::from(PACKET) * 8e-3 / line.mbit;
    let (mut free_at, mut dice, mut queues, mut sent, mut overflows) = (0.0_f64, 1_u64, Vec::new(), 0_u32, 0_u32);
    for now in 0..60_000 {
        let distance = line.later_ms.filter(|_| now > 10_000).unwrap_or(line.round_trip_ms);
        let first = now as usize % all.len();
        for index in (first..all.len()).chain(0..first) {
            let flow = &mut all[index];
            while let Some((_, began, is_lost)) = flow.flying.pop_front_if(|packet| packet.0 <= now) {
                flow.rtt_ms = now - began;
                flow.delivered += u64::from(!is_lost && now >= 20_000);
                match (&mut flow.control, is_lost) {
                    (Control::Murmur(window), false) => window.on_delivered(at(now), at(began), PACKET.into(), true),
                    (Control::Murmur(window), true) => {
                        window.on_congestion_event(at(now), at(began), false, false, PACKET.into(), 0);
                    }
                    (Control::Tcp { packets, since }, false) => *packets += since.map_or(1.0, |_| packets.recip()),
                    (Control::Tcp { packets, since }, true) if Some(began) > *since => {
                        (*packets, *since) = ((0.7 * *packets).max(2.0), Some(now));
                    }
                    (Control::Tcp { .. }, true) => {}
                }
            }
            let window = match &flow.control {
                Control::Murmur(window) => window.window() as f64 / f64::from(PACKET),
                Control::Tcp { packets, .. } => *packets,
            };
            let pace = 1.25 * window / flow.rtt_ms.max(1) as f64;
            flow.credit = (flow.credit + pace).min(2.0 + 2.0 * pace);
            while now >= flow.begins_ms && flow.credit >= 1.0 && flow.flying.len() as f64 + 1.0 <= window {
                dice = dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                free_at = free_at.max(now as f64);
                let overflow = free_at - now as f64 > line.queue_ms;
                let is_lost = overflow || line.loses.is_some_and(|each| (dice >> 33).is_multiple_of(each));
                free_at += if is_lost { 0.0 } else { packet_ms };
                flow.flying.push_back((free_at as u64 + distance, now, is_lost));
                (flow.credit, sent, overflows) = (flow.credit - 1.0, sent + 1, overflows + u32::from(overflow));
            }
        }
        queues.push((free_at - now as f64).max(0.0));
    }
    queues.sort_by(f64::total_cmp);
    Outcome {
        shares: all
            .iter()
            .map(|flow| flow.delivered as f64 * packet_ms / 40e3)
            .collect(),
        median_queue_ms: queues[queues.len() / 2],
        overflow_share: f64::from(overflows) / f64::from(sent),
    }
}

#[test]
fn a_transfer_fills_far_lines_that_lose_packets() {
    for (round_trip_ms, mbit) in [(1, 20.0), (40, 2.0), (40, 20.0), (150, 20.0), (300, 20.0), (300, 100.0)] {
        for loses in [None, Some(1000), Some(100)] {
            let line = Line {
                mbit,
                round_trip_ms,
                loses,
                ..HOME
            };
            let share = send(line, 1, false).shares[0];
            assert!(share > 0.88, "{share} of {mbit} at {round_trip_ms} ms, {loses:?}");
        }
    }
}

#[test]
fn transfers_share_the_line_and_keep_a_long_queue_empty() {
    let line = Line {
        queue_ms: 1000.0,
        ..HOME
    };
    for flows in [1, 2, 6] {
        let Outcome {
            shares,
            median_queue_ms,
            ..
        } = send(line, flows, false);
        assert!(median_queue_ms < 70.0, "{median_queue_ms} ms with {flows}");
        assert!(shares.iter().sum::<f64>() > 0.9, "{shares:?}");
        assert!(shares.iter().all(|share| share * flows as f64 > 0.4), "{shares:?}");
    }
}

#[test]
fn tcp_keeps_a_third_of_the_line_and_does_not_take_all() {
    for (round_trip_ms, queue_ms) in [(40, 30.0), (40, 100.0), (150, 100.0)] {
        let line = Line {
            round_trip_ms,
            queue_ms,
            ..HOME
        };
        let shares = send(line, 1, true).shares;
        let fits = shares[1] > 1.0 / 3.0 && shares[0] > 0.15;
        assert!(fits, "{shares:?} at {round_trip_ms} ms with a queue of {queue_ms}");
    }
}

#[test]
fn a_router_without_a_queue_is_not_flooded() {
    let outcome = send(Line { queue_ms: 5.0, ..HOME }, 1, false);
    assert!(outcome.overflow_share < 0.08, "{}", outcome.overflow_share);
    assert!(outcome.shares[0] > 0.7, "{:?}", outcome.shares);
}

#[test]
fn thirty_uploads_do_not_flood_the_router() {
    let outcome = send(HOME, 30, false);
    assert!(outcome.overflow_share < 0.06, "{}", outcome.overflow_share);
    assert!(outcome.shares.iter().sum::<f64>() > 0.95, "{:?}", outcome.shares);
}

#[test]
fn a_longer_route_is_not_taken_for_a_queue_for_long() {
    let later_ms = Some(200);
    let share = send(Line { later_ms, ..HOME }, 1, false).shares[0];
    assert!(share > 0.8, "{share}");
}
