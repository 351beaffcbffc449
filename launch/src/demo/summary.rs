//! Combines the event logs of several peers into the figures of the demo's report. Anybody can recompute them from the demo's files.

use std::collections::{BTreeMap, BTreeSet};

use coordinatorless::types::{Hash, PeerId};
use observer::events::{Event, Line};
use serde::Serialize;

/// The figures of one round. If several branches (separate continuations of the run after a split) have a round with
/// this number, the latest branch counts.
#[derive(Clone, Debug, PartialEq)]
pub struct RoundFigures {
    pub branch: u32,
    pub record: Hash,
    pub model_root: Hash,
    /// Counted tokens by member.
    pub tokens_by: BTreeMap<PeerId, u64>,
    /// Mean training loss.
    pub loss: f64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PeerFigures {
    pub id: PeerId,
    /// The last round in the peer's log.
    pub rounds: u64,
    /// Hash of the peer's model after its last round (model root).
    pub model_root: Hash,
    pub bytes_sent: u64,
    /// Share of the time that the peer spent training.
    pub utilisation: f64,
    /// Number of rounds in which the peer's work was counted.
    pub counted: u64,
    /// Number of the peer's counted tokens.
    pub tokens: u64,
}

/// A member whose work in one round failed an audit.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Caught {
    pub id: PeerId,
    /// The audited round.
    pub round: u64,
    /// Relative L2 distance between the member's work and the replay.
    pub rel_l2: f64,
    /// The largest distance that passes the audit.
    pub bound: f64,
}

#[derive(Clone, Debug, Default)]
pub struct Figures {
    /// Rounds by number.
    pub rounds: BTreeMap<u64, RoundFigures>,
    /// Descriptions of rounds for which two peers have different records or models.
    pub disagreements: Vec<String>,
    /// Peers in the order of the logs.
    pub peers: Vec<PeerFigures>,
    /// Peers that were killed and restarted.
    pub killed: Vec<PeerId>,
    /// Killed peers that took part in rounds again.
    pub rejoined: Vec<PeerId>,
    /// Peers that joined during the run and whose work was counted.
    pub joined: Vec<PeerId>,
    /// Members whose work failed an audit. This alone is no proof of cheating; see [`proven`].
    pub caught: Vec<Caught>,
    /// Pairs of an auditor and a member for which the auditor reported a mismatch. Members that only withheld data are not among them.
    pub accused: BTreeSet<(PeerId, PeerId)>,
    /// Loss on held-out text by round.
    pub evals: BTreeMap<u64, f64>,
    /// Time from the first start to the last round.
    pub seconds: f64,
}

impl Figures {
    pub fn of(logs: &[(PeerId, Vec<Line>)]) -> Self {
        let mut figures = Self::default();
        let mut seen: BTreeMap<(u32, u64), (Hash, Hash, PeerId)> = BTreeMap::new();
        for (id, lines) in logs {
            for line in lines {
                figures.compare(*id, &line.event, &mut seen);
                figures.round(&line.event);
                figures.audit(&line.event);
            }
            figures.lives(*id, lines);
        }
        for (id, lines) in logs {
            let peer = figures.peer(*id, lines);
            figures.peers.push(peer);
        }
        let let_in: BTreeSet<PeerId> = all(logs)
            .filter_map(|event| match event {
                Event::MemberJoined { peer, .. } => Some(*peer),
                _ => None,
            })
            .collect();
        figures.joined = let_in
            .into_iter()
            .filter(|id| figures.counted(id) > 0 && !figures.killed.contains(id))
            .collect();
        figures.seconds = span(logs);
        figures
    }

    /// Returns whether all peers have the same record and model after every round.
    pub fn roots_equal(&self) -> bool {
        self.disagreements.is_empty() && !self.rounds.is_empty()
    }

    /// Returns the number of tokens counted in all rounds.
    pub fn tokens(&self) -> u64 {
        self.rounds.values().flat_map(|round| round.tokens_by.values()).sum()
    }

    /// Returns the (round, loss) of every round with counted work.
    pub fn losses(&self) -> Vec<(f64, f64)> {
        self.rounds
            .iter()
            .filter(|(_, round)| !round.tokens_by.is_empty())
            .map(|(number, round)| (*number as f64, round.loss))
            .collect()
    }

    /// Returns the number of rounds in which a member's work was counted.
    fn counted(&self, id: &PeerId) -> u64 {
        self.rounds
            .values()
            .filter(|round| round.tokens_by.contains_key(id))
            .count() as u64
    }

    /// Adds a round. If an earlier branch has a round with this number, the later branch replaces it.
    fn round(&mut self, event: &Event) {
        let Event::RoundDecided {
            round,
            branch,
            record,
            model_root,
            tokens_by,
            loss,
            ..
        } = event
        else {
            return;
        };
        let stands = self.rounds.get(round).is_none_or(|known| known.branch < *branch);
        if stands {
            let tokens_by = tokens_by.clone();
            let figures = RoundFigures {
                branch: *branch,
                record: *record,
                model_root: *model_root,
                tokens_by,
                loss: *loss,
            };
            self.rounds.insert(*round, figures);
        }
    }

    fn compare(&mut self, id: PeerId, event: &Event, seen: &mut BTreeMap<(u32, u64), (Hash, Hash, PeerId)>) {
        let Event::RoundDecided {
            round,
            branch,
            record,
            model_root,
            ..
        } = event
        else {
            return;
        };
        let (other_record, other_root, other) = *seen.entry((*branch, *round)).or_insert((*record, *model_root, id));
        for (what, ours, theirs) in [
            ("record", *record, other_record),
            ("model root", *model_root, other_root),
        ] {
            if ours != theirs {
                self.disagreements.push(format!(
                    "round {round} of branch {branch}: {} has the {what} {}, {} has {}",
                    id.short(),
                    ours.short(),
                    other.short(),
                    theirs.short()
                ));
            }
        }
    }

    fn audit(&mut self, event: &Event) {
        match event {
            Event::Audit {
                auditor,
                member,
                verdict,
                ..
            } if verdict == "mismatch" => {
                self.accused.insert((*auditor, *member));
            }
            Event::Eval { round, val_loss, .. } if *round > 0 => {
                self.evals.insert(*round, *val_loss);
            }
            _ => {}
        }
        if let Event::Audit {
            round,
            member,
            verdict,
            rel_l2,
            max_distance,
            ..
        } = event
            && verdict != "match"
            && !self
                .caught
                .iter()
                .any(|caught| (caught.id, caught.round) == (*member, *round))
        {
            // A verdict alone does not prove cheating. `proven` keeps only members that were banned.
            self.caught.push(Caught {
                id: *member,
                round: *round,
                rel_l2: *rel_l2,
                bound: *max_distance,
            });
        }
    }

    /// Finds out whether this peer was killed, and whether it took part again. The log of a killed peer has two starts without a stop in between.
    fn lives(&mut self, id: PeerId, lines: &[Line]) {
        let (mut up, mut killed, mut back) = (false, false, false);
        for line in lines {
            match line.event {
                Event::Started { .. } => {
                    killed |= up;
                    up = true;
                }
                Event::Stopped { .. } => up = false,
                Event::RoundDecided { .. } => back |= killed,
                _ => {}
            }
        }
        if killed {
            self.killed.push(id);
        }
        if back {
            self.rejoined.push(id);
        }
    }

    fn peer(&self, id: PeerId, lines: &[Line]) -> PeerFigures {
        let mut peer = PeerFigures {
            id,
            counted: self.counted(&id),
            ..PeerFigures::default()
        };
        peer.tokens = self.rounds.values().filter_map(|round| round.tokens_by.get(&id)).sum();
        let (mut busy, mut all) = (0.0, 0.0);
        for line in lines {
            if let Event::RoundDecided {
                round,
                model_root,
                bytes_sent,
                round_secs,
                utilisation,
                ..
            } = &line.event
            {
                peer.bytes_sent += bytes_sent;
                busy += utilisation * round_secs;
                all += round_secs;
                if *round >= peer.rounds {
                    (peer.rounds, peer.model_root) = (*round, *model_root);
                }
            }
        }
        peer.utilisation = if all > 0.0 { busy / all } else { 0.0 };
        peer
    }
}

/// Returns the banned members, each with the round in which it cheated. The distance is 0 if a member was banned for a false verdict, not for its own
/// work.
pub fn proven(figures: &Figures, logs: &[(PeerId, Vec<Line>)]) -> Vec<Caught> {
    let slashed: BTreeMap<PeerId, u64> = all(logs)
        .filter_map(|event| match event {
            Event::Slashed { member, round, .. } => Some((*member, *round)),
            _ => None,
        })
        .collect();
    let found = |(id, round): (&PeerId, &u64)| {
        let of = |caught: &&Caught| (caught.id, caught.round) == (*id, *round);
        figures.caught.iter().find(of).cloned().unwrap_or(Caught {
            id: *id,
            round: *round,
            rel_l2: 0.0,
            bound: 0.0,
        })
    };
    slashed.iter().map(found).collect()
}

/// Returns the number of audits that have matched, for each member that has any. Several peers log the same audit.
pub(super) fn matches(logs: &[(PeerId, Vec<Line>)]) -> BTreeMap<PeerId, u64> {
    let audits = all(logs).filter_map(|event| match event {
        Event::Audit {
            round,
            auditor,
            member,
            verdict,
            ..
        } if verdict == "match" => Some((*member, *round, *auditor)),
        _ => None,
    });
    let mut matches = BTreeMap::new();
    for (member, ..) in BTreeSet::from_iter(audits) {
        *matches.entry(member).or_default() += 1;
    }
    matches
}

fn all(logs: &[(PeerId, Vec<Line>)]) -> impl Iterator<Item = &Event> {
    logs.iter().flat_map(|(_, lines)| lines.iter().map(|line| &line.event))
}

fn span(logs: &[(PeerId, Vec<Line>)]) -> f64 {
    let lines = || logs.iter().flat_map(|(_, lines)| lines);
    let first = lines().map(|line| line.t).fold(f64::INFINITY, f64::min);
    let decided = lines().filter(|line| matches!(line.event, Event::RoundDecided { .. }));
    let last = decided.map(|line| line.t).fold(first, f64::max);
    if first.is_finite() { last - first } else { 0.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u8) -> PeerId {
        PeerId([n; 32])
    }

    fn decided(round: u64, branch: u32, root: &[u8], members: &[(u8, u64)]) -> Event {
        let tokens_by: BTreeMap<PeerId, u64> = members.iter().map(|(n, tokens)| (peer(*n), *tokens)).collect();
        Event::RoundDecided {
            round,
            branch,
            record: Hash::of(&[round as u8, branch as u8]),
            model_root: Hash::of(root),
            contributors: tokens_by.keys().copied().collect(),
            tokens: tokens_by.values().sum(),
            tokens_by,
            loss: 5.0 - round as f64,
            train_secs: 1.0,
            exchange_secs: 0.1,
            agree_secs: 0.1,
            round_secs: round as f64,
            utilisation: 1.0 / (round + 1) as f64,
            bytes_sent: 100,
            bytes_received: 50,
        }
    }

    fn log(n: u8, events: Vec<Event>) -> (PeerId, Vec<Line>) {
        (
            peer(n),
            events
                .into_iter()
                .enumerate()
                .map(|(i, event)| Line { t: i as f64, event })
                .collect(),
        )
    }

    fn started(n: u8) -> Event {
        Event::Started { peer: peer(n), pid: 1 }
    }

    #[test]
    fn figures_add_up_over_peers_and_rounds() {
        let a = log(
            1,
            vec![
                started(1),
                decided(1, 0, b"x", &[(1, 10), (2, 20)]),
                decided(2, 0, b"y", &[(1, 10)]),
            ],
        );
        let b = log(
            2,
            vec![
                started(2),
                decided(1, 0, b"x", &[(1, 10), (2, 20)]),
                decided(2, 0, b"y", &[(1, 10)]),
            ],
        );
        let figures = Figures::of(&[a, b]);
        assert!(figures.roots_equal());
        assert_eq!((figures.tokens(), figures.rounds.len(), figures.seconds), (40, 2, 2.0));
        let shares: Vec<(u64, u64, u64)> = figures
            .peers
            .iter()
            .map(|p| (p.counted, p.tokens, p.bytes_sent))
            .collect();
        assert_eq!(shares, [(2, 20, 200), (1, 20, 200)]);
        // The peer trained for half of round 1 (1 s) and a third of round 2 (2 s).
        assert!((figures.peers[0].utilisation - (0.5 + 2.0 / 3.0) / 3.0).abs() < 1e-12);
        assert_eq!(figures.losses(), [(1.0, 4.0), (2.0, 3.0)]);
    }

    #[test]
    fn a_peer_that_tells_another_root_is_named() {
        let a = log(1, vec![decided(1, 0, b"x", &[])]);
        let b = log(2, vec![decided(1, 0, b"z", &[])]);
        let figures = Figures::of(&[a, b]);
        assert!(!figures.roots_equal());
        assert!(
            figures.disagreements[0].contains("round 1 of branch 0"),
            "{:?}",
            figures.disagreements
        );
        assert!(!Figures::of(&[]).roots_equal(), "no round at all is no agreement");
    }

    #[test]
    fn a_branch_that_lost_counts_nothing() {
        let a = log(
            1,
            vec![
                decided(1, 0, b"x", &[(1, 10)]),
                decided(2, 0, b"old", &[(1, 10)]),
                decided(2, 1, b"new", &[(2, 7)]),
            ],
        );
        let figures = Figures::of(&[a]);
        assert!(figures.roots_equal());
        assert_eq!(figures.tokens(), 17);
        assert_eq!(
            (figures.peers[0].counted, figures.peers[0].model_root),
            (1, Hash::of(b"new"))
        );
    }

    #[test]
    fn a_kill_is_a_start_without_a_farewell_and_a_return_needs_a_round() {
        let good = log(
            1,
            vec![started(1), Event::Stopped { reason: String::new() }, started(1)],
        );
        let gone = log(2, vec![started(2), started(2)]);
        let back = log(3, vec![started(3), started(3), decided(1, 0, b"x", &[])]);
        let figures = Figures::of(&[good, gone, back]);
        assert_eq!(figures.killed, [peer(2), peer(3)]);
        assert_eq!(figures.rejoined, [peer(3)]);
    }

    #[test]
    fn a_newcomer_is_one_that_was_let_in_and_counted() {
        let joined = |n| Event::MemberJoined {
            peer: peer(n),
            round: 1,
            reason: String::new(),
        };
        let a = log(1, vec![joined(5), joined(6), decided(2, 0, b"x", &[(5, 10)])]);
        assert_eq!(Figures::of(&[a]).joined, [peer(5)]);
    }

    fn found(n: u8, verdict: &str) -> Event {
        Event::Audit {
            round: 3,
            auditor: peer(9),
            member: peer(n),
            verdict: verdict.into(),
            rel_l2: 0.5,
            max_distance: 0.02,
            steps_agree: None,
        }
    }

    #[test]
    fn a_match_counts_once_however_many_peers_log_it() {
        let logs = [8, 9].map(|n| log(n, vec![found(1, "match"), found(2, "mismatch")]));
        assert_eq!(matches(&logs), [(peer(1), 1)].into());
    }

    #[test]
    fn an_accusation_is_not_a_proof() {
        let slashed = Event::Slashed {
            member: peer(1),
            points: 7,
            evidence: String::new(),
            round: 3,
        };
        let logs = [log(
            9,
            vec![
                found(1, "mismatch"),
                found(2, "mismatch"),
                found(3, "not_opened"),
                slashed,
            ],
        )];
        let figures = Figures::of(&logs);
        assert_eq!(figures.accused.len(), 2);
        assert_eq!(
            proven(&figures, &logs),
            [Caught {
                id: peer(1),
                round: 3,
                rel_l2: 0.5,
                bound: 0.02
            }]
        );
    }
}
