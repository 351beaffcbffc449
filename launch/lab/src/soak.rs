//! `murmur-lab soak`: four real peers go through many cheap rounds, with audits and kills. What they take of the machine
//! at a tenth of the rounds must not have grown at the end.
//!
//! Peers keep some files for a fixed time, so the figures depend on the pace of the rounds. On a busy machine,
//! `--max-upload` makes the pace steady.

mod mark;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use coordinatorless::store::Store;
use coordinatorless::types::{PeerId, Round};
use murmur::demo::swarm::{self, Peer, SwarmArgs};
use observer::events::{Event, Tail};
use observer::output::{Bytes, Progress, print_json, thousands};

use self::mark::{Mark, Sample, files_in};
use self::report::Report;

/// The run. Its model is as small as a shard above 16 KiB allows: the blob store keeps shorter ones without files.
const SETS: &str = "model.dim=16 model.layers=1 model.heads=1 model.ffn=16 training.compression.algorithm=dense
    training.outer_lr=1.0 training.seq_len=4 training.batch_sequences=1 training.max_inner_steps=1 training.optimizer.lr=1e-3
    held_out_permille=1 membership.round_batches=4 timing.train_secs=2.0 timing.collect_secs=4.0";
/// Time between two looks at the peers.
const POLL: Duration = Duration::from_millis(250);
/// How long a killed peer stays away.
const ABSENCE: Duration = Duration::from_secs(5);
/// The soak fails if no round ends for this long.
const PATIENCE: Duration = Duration::from_secs(120);
/// Time between two lines about the progress.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// Arguments of `murmur-lab soak`.
#[derive(Debug, Args)]
pub struct SoakArgs {
    /// The round of the late mark. The early mark is at a tenth of it.
    #[arg(long, default_value_t = 20_000, value_name = "N", value_parser = clap::value_parser!(u64).range(80..=1 << 32))]
    rounds: u64,
    /// Seconds between two kills. Three of the peers take turns.
    #[arg(long, default_value_t = 180, value_name = "SECS", value_parser = clap::value_parser!(u64).range(10..))]
    kill_secs: u64,
    /// Let each peer send at most this many bytes a second, such as 500k. A round needs about 75k.
    #[arg(long, value_name = "BYTES")]
    max_upload: Option<Bytes>,
    /// Change one value of the run. Repeat it to change several.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Keep the peers' files in this folder, new or empty [default: a temporary folder in the current one].
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// One JSON object on stdout.
    #[arg(long)]
    json: bool,
}

/// Runs the soak, and prints the report.
pub fn run(args: &SoakArgs) -> Result<()> {
    // The folder for temporary files may be in memory.
    let folder = tempfile::tempdir_in(".")?;
    let mut soak = Soak::start(args, folder.path())?;
    let (early_round, window) = (args.rounds / 10, args.rounds / 40);
    soak.run_until(1, false, |_| Ok(()))?;
    // The files that every new peer fetches stay for ever.
    let first_files = soak.blob_files();
    let early = soak.mark(early_round, window)?;
    let early_files = &soak.blob_files() - &first_files;
    let late = soak.mark(args.rounds, window)?;
    let is_absent = |peer: &&Peer| {
        soak.counted
            .get(&peer.id)
            .is_none_or(|last| last + 2 * window < args.rounds)
    };
    let absent = soak.peers.iter().filter(is_absent);
    let report = Report {
        early,
        late,
        leaked_files: Some((&early_files & &soak.blob_files()).len()),
        shard_bytes: soak.shard_bytes()?,
        audits: soak.audits,
        kills: soak.kills,
        failures: absent
            .map(|peer| format!("the work of {} did not count at the end", peer.id.short()))
            .collect(),
        ..Report::default()
    };
    let report = report.judged();
    match args.json {
        true => print_json(&report)?,
        false => report.print(),
    }
    ensure!(report.ok, "{}", report.failures.join("; "));
    Ok(())
}

/// The running peers, and what the first of them has logged. That peer is never killed.
struct Soak {
    peers: Vec<Peer>,
    dirs: Vec<PathBuf>,
    events: Tail,
    pid: u32,
    round: u64,
    /// The last round that counted each peer's work.
    counted: BTreeMap<PeerId, u64>,
    audits: u64,
    kills: usize,
    kill_every: Duration,
    began: Instant,
    killed_at: Instant,
    told_at: Instant,
}

impl Soak {
    fn start(args: &SoakArgs, folder: &Path) -> Result<Self> {
        let text = folder.join("text.txt");
        std::fs::write(&text, "The quick brown fox jumps over the lazy dog.\n".repeat(2000))?;
        let sets = SETS.split_whitespace().map(str::to_owned);
        let wanted = SwarmArgs {
            peers: 4,
            text: vec![text],
            seed: 0,
            dir: Some(args.dir.clone().unwrap_or_else(|| folder.join("peers"))),
            cheat: Vec::new(),
            algorithm: None,
            sets: sets.chain(args.sets.iter().cloned()).collect(),
        };
        let mut peers = swarm::prepare(&wanted, &Progress::new(true))?.peers;
        for peer in &mut peers {
            peer.extra
                .extend(args.max_upload.map(|limit| format!("--max-upload={}", limit.0)));
            peer.start(&["peer"])?;
        }
        let dirs: Vec<PathBuf> = peers.iter().map(|peer| peer.dir.path().to_owned()).collect();
        let now = Instant::now();
        Ok(Self {
            events: Tail::new(&dirs[0]),
            peers,
            dirs,
            pid: 0,
            round: 0,
            counted: BTreeMap::new(),
            audits: 0,
            kills: 0,
            kill_every: Duration::from_secs(args.kill_secs),
            began: now,
            killed_at: now,
            told_at: now,
        })
    }

    /// Runs up to `round`, and measures the last `window` rounds. Nobody is killed in these, or in as many before them.
    fn mark(&mut self, round: u64, window: u64) -> Result<Mark> {
        self.run_until(round - 2 * window, true, |_| Ok(()))?;
        self.run_until(round - window, false, |_| Ok(()))?;
        let mut samples = Vec::new();
        let mut sample = |soak: &Self| {
            let taken = Sample::take(soak.round, soak.began.elapsed().as_secs_f64(), soak.pid, &soak.dirs);
            samples.push(taken.context("the first peer's process cannot be measured")?);
            Ok(())
        };
        sample(self)?;
        self.run_until(round.max(self.round + 1), false, sample)?;
        Mark::of(&samples).context("the run went back to an earlier round")
    }

    /// Runs up to `round`, and calls `each` after every look at the peers.
    fn run_until(&mut self, round: u64, kills: bool, mut each: impl FnMut(&Self) -> Result<()>) -> Result<()> {
        let mut advanced_at = Instant::now();
        while self.round < round {
            thread::sleep(POLL);
            let before = self.round;
            self.read_events()?;
            if self.round != before {
                advanced_at = Instant::now();
            }
            ensure!(
                advanced_at.elapsed() < PATIENCE,
                "the run has stalled after round {before}:\n{}",
                self.peers[0].last_words()
            );
            self.tend(kills)?;
            each(self)?;
        }
        Ok(())
    }

    fn read_events(&mut self) -> Result<()> {
        for line in self.events.new_lines() {
            match line.event {
                Event::Started { pid, .. } => self.pid = pid,
                Event::RoundDecided {
                    round, contributors, ..
                } => {
                    self.round = round;
                    self.counted.extend(contributors.into_iter().map(|id| (id, round)));
                }
                Event::Audit { verdict, .. } if verdict == "match" => self.audits += 1,
                Event::Slashed { member, evidence, .. } => bail!("the honest {} was banned {evidence}", member.short()),
                _ => {}
            }
        }
        if self.told_at.elapsed() >= TELL_EVERY {
            self.told_at = Instant::now();
            Progress::new(true).line(&format!("round {}", thousands(self.round)));
        }
        Ok(())
    }

    /// Checks that the peers run, starts a killed one again, and kills the next if that is due.
    fn tend(&mut self, kills: bool) -> Result<()> {
        for peer in &mut self.peers {
            if let Some(status) = peer.unexpected_end() {
                bail!("{} has ended ({status}):\n{}", peer.id.short(), peer.last_words());
            }
            if !peer.wanted && self.killed_at.elapsed() >= ABSENCE {
                peer.start(&["peer"])?;
            }
        }
        if kills && self.killed_at.elapsed() >= self.kill_every {
            self.peers[1 + self.kills % 3].kill();
            (self.kills, self.killed_at) = (self.kills + 1, Instant::now());
        }
        Ok(())
    }

    fn blob_files(&self) -> BTreeSet<PathBuf> {
        files_in(self.dirs.iter().map(|dir| dir.join("blobs/data")))
    }

    fn shard_bytes(&self) -> Result<u64> {
        let last = Store::open_read_only(&self.dirs[0])?.record(Round(self.round))?;
        let commits = last
            .iter()
            .flat_map(|last| &last.record.contributions)
            .map(|one| &one.commit);
        let (bytes, shards) = commits.fold((0, 0), |sum, one| (sum.0 + one.len, sum.1 + one.shards.len() as u64));
        Ok(bytes.checked_div(shards).unwrap_or(0))
    }
}
