//! The data that `murmur watch` shows: a peer's state and the recent past of its run. The amount of data is limited, however long the run is.

use std::collections::VecDeque;

use coordinatorless::notice::printable;

use crate::events::{Event, Line, Tail};
use crate::news::news;
use crate::peer_dir::PeerDir;
use crate::peer_view::PeerView;

/// Maximum number of points in a loss curve. A peer's event log does not have many more rounds.
const MOST_POINTS: usize = 100_000;
/// Maximum number of events in [`PeerState::news`].
const MOST_NEWS: usize = 100;

#[derive(Debug, Default)]
pub struct PeerState {
    /// The members of its status are sorted: first the peer itself, then the others by weight.
    pub view: PeerView,
    /// (Round, loss in training in nats per token) of each round with counted work.
    pub training: Vec<(f64, f64)>,
    /// (Round, loss on held-out text in nats per token) of each evaluated round.
    pub held_out: Vec<(f64, f64)>,
    /// The latest events, newest first: the time in Unix seconds, and a text without control characters.
    pub news: VecDeque<(f64, String)>,
}

impl PeerState {
    /// Reads the peer's status, and what is new in its event log.
    pub fn update(&mut self, dir: &PeerDir, tail: &mut Tail) {
        tail.new_lines().into_iter().for_each(|line| self.add(line));
        self.set_view(PeerView::read(dir));
    }

    pub fn set_view(&mut self, view: PeerView) {
        self.view = view;
        let Some(status) = &mut self.view.status else { return };
        let me = status.me.id;
        status.members.sort_by(|a, b| {
            let own_first = (b.id == me).cmp(&(a.id == me));
            own_first
                .then(b.weight.total_cmp(&a.weight))
                .then(b.points.cmp(&a.points))
        });
    }

    pub fn add(&mut self, Line { t, event }: Line) {
        if let Some(text) = news(&event) {
            self.news.push_front((t, printable(&text)));
            self.news.truncate(MOST_NEWS);
        }
        match event {
            // A round without counted work has no loss.
            Event::RoundDecided {
                round, tokens, loss, ..
            } if tokens > 0 => push(&mut self.training, round, loss),
            Event::Eval { round, val_loss, .. } => push(&mut self.held_out, round, val_loss),
            _ => {}
        }
    }
}

/// Adds a point to a curve. After the peer has changed to another branch (a separate continuation of the run after a
/// split), round numbers repeat, and the new rounds replace the old ones.
fn push(curve: &mut Vec<(f64, f64)>, round: u64, loss: f64) {
    let round = round as f64;
    while curve.pop_if(|last| last.0 >= round).is_some() {}
    curve.push((round, loss));
    if curve.len() > MOST_POINTS {
        curve.drain(..MOST_POINTS / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn eval(round: u64, val_loss: f64) -> Line {
        let event = Event::Eval {
            round,
            val_loss,
            bits_per_byte: 1.0,
        };
        Line { t: 0.0, event }
    }

    #[test]
    fn rounds_of_another_branch_replace_those_after_the_fork() {
        let mut peer = PeerState::default();
        for round in [1, 2, 3, 4] {
            peer.add(eval(round, 3.0));
        }
        peer.add(eval(3, 2.0));
        assert_eq!(peer.held_out, [(1.0, 3.0), (2.0, 3.0), (3.0, 2.0)]);
    }

    #[test]
    fn a_long_run_keeps_its_latest_points_and_events() {
        let mut peer = PeerState::default();
        let last = MOST_POINTS as u64 + 1;
        for round in 1..=last {
            peer.add(eval(round, 3.0));
            let text = format!("warning {round}");
            let event = Event::Warning { text };
            peer.add(Line { t: 0.0, event });
        }
        assert!(peer.held_out.len() > MOST_POINTS / 3 && peer.held_out.len() <= MOST_POINTS);
        assert_eq!(peer.held_out.last().unwrap().0, last as f64);
        assert_eq!(
            (peer.news.len(), &peer.news[0].1),
            (MOST_NEWS, &format!("warning {last}"))
        );
    }
}
