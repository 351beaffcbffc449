//! The course of the demo: it starts the peers, reports every round and each member's first audit, kills one peer and
//! restarts it, and lets another one join.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use coordinatorless::types::PeerId;
use observer::events::{Event, Status, Tail};
use observer::news::{event_line, news};
use observer::output::{Progress, exit_without_reader};
use observer::peer_dir::PeerDir;

use super::cheat::Cheat;
use super::swarm::{Peer, Swarm, stop};

/// How often to read the logs.
const POLL: Duration = Duration::from_millis(50);

/// How long peers may take to stop.
pub const PATIENCE: Duration = Duration::from_secs(30);

/// Options for the course of the demo.
#[derive(Debug, Args)]
pub struct ScriptArgs {
    /// Train this many rounds, or more if a cheat has not been caught by then.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=10_000), value_name = "N")]
    pub rounds: u64,
    /// Kill this peer after a third of the rounds, and restart it some rounds later.
    #[arg(long, default_value = "random", value_enum)]
    pub kill: Kill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kill {
    /// Kill one of the first peers.
    Random,
    /// Kill the peer that created the run.
    Founder,
    /// Kill no peer.
    None,
}

struct Schedule {
    /// Index of the peer to kill, and the round after which to do it.
    kill: Option<(usize, u64)>,
    /// Round after which to restart the killed peer.
    back: u64,
    /// Round after which another peer joins.
    join: u64,
}

impl Schedule {
    fn of(args: &ScriptArgs, swarm: &Swarm) -> Self {
        let at = (args.rounds / 3).max(1);
        let honest: Vec<usize> = (0..swarm.peers.len())
            .filter(|i| !swarm.cheats.contains_key(&swarm.peers[*i].id))
            .collect();
        let draw = blake3::hash(&swarm.seed.to_le_bytes()).as_bytes()[0];
        let victim = match args.kill {
            Kill::Random => honest.get(usize::from(draw) % honest.len().max(1)).copied(),
            Kill::Founder => Some(0),
            Kill::None => None,
        };
        Self {
            kill: victim.map(|victim| (victim, at)),
            back: at + (args.rounds / 6).max(1),
            join: (args.rounds / 2).max(1),
        }
    }
}

struct Watch<'a> {
    progress: &'a Progress,
    /// The round after which all peers stop.
    last_round: u64,
    tails: Vec<Tail>,
    /// The latest round in the log of each peer.
    rounds: Vec<u64>,
    /// The latest round in any log.
    round: u64,
    /// The time at which `round` was decided.
    moved: Instant,
    killed: bool,
    back: bool,
    joined: bool,
    /// Banned peers. Their processes stop soon after.
    banned: BTreeSet<PeerId>,
    /// Members whose work an audit has confirmed.
    confirmed: BTreeSet<PeerId>,
    seen: Vec<Event>,
}

/// Runs until every running peer has reached the last round. If a cheat has not been caught by then, the peers train on:
/// who audits whom is random, and a false auditor is banned only after three accusations. They train at most three times
/// as many rounds as requested.
///
/// # Errors
/// A peer cannot be started, a peer stops by itself, or no round is decided any more.
pub fn run(args: &ScriptArgs, swarm: &mut Swarm, progress: &Progress) -> Result<()> {
    let schedule = Schedule::of(args, swarm);
    let count = swarm.peers.len();
    let tails = swarm.peers.iter().map(|peer| Tail::new(peer.dir.path())).collect();
    let mut watch = Watch {
        progress,
        last_round: args.rounds,
        tails,
        rounds: vec![0; count],
        round: 0,
        moved: Instant::now(),
        killed: schedule.kill.is_none(),
        back: schedule.kill.is_none(),
        joined: false,
        banned: BTreeSet::new(),
        confirmed: BTreeSet::new(),
        seen: Vec::new(),
    };
    watch.train(&schedule, swarm)?;
    while watch.is_cheat_at_large(swarm) && watch.last_round < 3 * args.rounds {
        stop(&mut swarm.peers, PATIENCE);
        watch.last_round += (args.rounds / 2).max(1);
        progress.note(&format!(
            "a cheat has not been caught yet; the peers train up to round {}",
            watch.last_round
        ));
        watch.train(&schedule, swarm)?;
    }
    Ok(())
}

impl Watch<'_> {
    /// Starts all peers that are not banned, and returns once they have reached the last round.
    fn train(&mut self, schedule: &Schedule, swarm: &mut Swarm) -> Result<()> {
        let rounds = self.last_round.to_string();
        let start = ["peer", "--rounds", &rounds];
        for peer in swarm.peers.iter_mut().filter(|peer| !self.banned.contains(&peer.id)) {
            peer.start(&start)?;
        }
        let timing = &swarm.config.timing;
        // The demo fails if no round is decided for this long. Even several attempts to agree, and a new start without
        // lost members (regroup), take less.
        let patience = Duration::from_secs_f64(
            60.0 + 4.0 * (timing.collect_secs + timing.fetch_secs) + 10.0 * swarm.config.membership.regroup_secs,
        );
        self.moved = Instant::now();
        loop {
            self.read_logs(swarm);
            self.act(schedule, swarm, &start)?;
            self.check_ends(swarm)?;
            if self.is_over(swarm) {
                return Ok(());
            }
            if self.moved.elapsed() > patience {
                bail!(
                    "no round was decided for {:.0} s\n{}",
                    patience.as_secs_f64(),
                    last_words(&swarm.peers)
                );
            }
            // Ends the demo if nobody reads its output any more. Its peers then leave by themselves.
            exit_without_reader();
            std::thread::sleep(POLL);
        }
    }

    /// Returns whether a peer cheats in a way that the run must punish, and is not banned yet.
    fn is_cheat_at_large(&self, swarm: &Swarm) -> bool {
        let mut cheats = swarm.cheats.iter();
        cheats.any(|(id, cheat)| cheat.is_banned() && !self.banned.contains(id))
    }

    fn read_logs(&mut self, swarm: &Swarm) {
        for i in 0..self.tails.len() {
            for line in self.tails[i].new_lines() {
                self.show_event(i, &line.event, swarm);
            }
        }
    }

    fn show_event(&mut self, i: usize, event: &Event, swarm: &Swarm) {
        let is_shown = match event {
            Event::RoundDecided { round, .. } => {
                self.rounds[i] = self.rounds[i].max(*round);
                let is_new = *round > self.round;
                if is_new {
                    (self.round, self.moved) = (*round, Instant::now());
                }
                is_new
            }
            // The report counts the later matches.
            Event::Audit {
                round,
                auditor,
                member,
                verdict,
                ..
            } if verdict == "match" => {
                if self.confirmed.insert(*member) {
                    self.progress.note(&format!(
                        "audit: {} recomputed round {round} of {}, and the results match",
                        auditor.short(),
                        member.short()
                    ));
                }
                false
            }
            Event::Slashed { member, .. } => {
                self.banned.insert(*member);
                self.is_news(event)
            }
            Event::MemberEvicted { .. } | Event::Regrouped { .. } | Event::Audit { .. } | Event::Unpaid { .. } => {
                self.is_news(event)
            }
            // These events are about the peer that logs them.
            Event::Warning { .. } | Event::Resynced { .. } => {
                if let Some(text) = news(event) {
                    let id = swarm.peers[i].id.short();
                    self.progress.note(&match text.strip_prefix("this peer ") {
                        Some(rest) => format!("{id} {rest}"),
                        None => format!("{id}: {text}"),
                    });
                }
                false
            }
            _ => false,
        };
        if is_shown && let Some(line) = event_line(event, Some(self.last_round), self.progress) {
            self.progress.print(&line);
        }
    }

    /// Returns whether the demo sees an event of the whole run for the first time. All peers log it, even those that catch up later.
    fn is_news(&mut self, event: &Event) -> bool {
        let is_new = !self.seen.contains(event);
        self.seen.extend(is_new.then(|| event.clone()));
        is_new
    }

    fn act(&mut self, schedule: &Schedule, swarm: &mut Swarm, start: &[&str]) -> Result<()> {
        if let Some((victim, at)) = schedule.kill {
            let peer = &mut swarm.peers[victim];
            if !self.killed && self.round >= at {
                peer.kill();
                self.killed = true;
                let name = if victim == 0 { "the founder" } else { "one peer" };
                self.progress
                    .note(&format!("killed {name}, {}; the others continue", peer.id.short()));
            }
            if self.killed && !self.back && self.round >= schedule.back {
                peer.start(start)?;
                self.back = true;
                self.progress.note(&format!("restarted {}", peer.id.short()));
            }
        }
        if !self.joined && self.round >= schedule.join {
            self.join(swarm)?;
        }
        Ok(())
    }

    /// Starts another peer with the ticket of a running one.
    fn join(&mut self, swarm: &mut Swarm) -> Result<()> {
        let live = swarm.peers.iter().filter(|peer| peer.wanted).find_map(|peer| {
            let status = Status::read(peer.dir.path()).filter(|status| status.is_live(&peer.dir))?;
            status.ticket.map(|ticket| (peer.id, ticket))
        });
        let Some((host, ticket)) = live else { return Ok(()) };
        let dir = PeerDir::new(swarm.folder.join("newcomer"));
        dir.create()?;
        let id = dir.key()?.id();
        let mut peer = Peer::new(id, dir, Vec::new());
        let rounds = self.last_round.to_string();
        let local = [
            "--bind",
            "127.0.0.1:0",
            "--relay",
            "none",
            "--device",
            "cpu",
            "--threads",
            "1",
        ];
        peer.start(&[&["join", &ticket, "--rounds", &rounds][..], &local].concat())
            .context("the newcomer")?;
        self.progress.note(&format!(
            "another peer, {}, joins with a ticket from {}",
            id.short(),
            host.short()
        ));
        self.tails.push(Tail::new(peer.dir.path()));
        self.rounds.push(0);
        swarm.peers.push(peer);
        self.joined = true;
        Ok(())
    }

    fn check_ends(&self, swarm: &mut Swarm) -> Result<()> {
        let mut ended = None;
        for (peer, round) in swarm.peers.iter_mut().zip(&self.rounds) {
            let Some(status) = peer.unexpected_end() else { continue };
            // Three ends are expected: those of a banned peer, of a cheat that runs away, and of a peer that has reached the last round.
            if self.banned.contains(&peer.id) {
                self.progress
                    .note(&format!("{} has stopped, because it is banned", peer.id.short()));
            } else if status.success() && swarm.cheats.get(&peer.id) == Some(&Cheat::Exit) {
                self.progress
                    .note(&format!("{} has left before it could be banned", peer.id.short()));
            } else if !(status.success() && *round >= self.last_round) {
                self.progress.line(&format!(
                    "{} stopped unexpectedly ({status}). Its last output:\n{}",
                    peer.id.short(),
                    peer.last_words()
                ));
                ended = Some(peer.id);
            }
        }
        match ended {
            Some(id) => bail!("{} stopped unexpectedly", id.short()),
            None => Ok(()),
        }
    }

    fn is_over(&self, swarm: &Swarm) -> bool {
        let everyone = swarm
            .peers
            .iter()
            .zip(&self.rounds)
            .all(|(peer, round)| !peer.wanted || *round >= self.last_round);
        self.joined && self.back && everyone
    }
}

fn last_words(peers: &[Peer]) -> String {
    peers
        .iter()
        .map(|peer| format!("    {}:\n{}", peer.id.short(), peer.last_words()))
        .collect::<Vec<_>>()
        .join("\n")
}
