//! `murmur-lab soak`: four real peers go through many cheap rounds, with audits and kills. At the end they must take no
//! more of the machine than the peers of a second run, which has a tenth of the rounds. Both runs are measured at the
//! same time, since the speed of a machine changes.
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
    /// The round of the late mark. The early mark is at a tenth of it, in a second run.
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
    let dir = args.dir.clone().unwrap_or_else(|| folder.path().join("peers"));
    let (early_round, window) = (args.rounds / 10, args.rounds / 40);
    // Nobody is killed in the rounds that are measured, or in as many before them.
    let start = |dir: PathBuf, mark: u64| Soak::start(args, folder.path(), dir, mark - 2 * window);
    let mut soak = start(dir.clone(), args.rounds)?;
    soak.run_until(1)?;
    // The files that every new peer fetches stay for ever.
    let first_files = soak.blob_files();
    soak.run_until(early_round)?;
    let early_files = &soak.blob_files() - &first_files;
    soak.run_until(args.rounds - early_round)?;
    let mut young = start(dir.join("young"), early_round)?;
    while young.round + window < early_round || soak.round + window < args.rounds {
        step([&mut young, &mut soak])?;
    }
    // The peer that was killed last may need more than these rounds to come back.
    let waiting = Instant::now();
    while soak.absent().next().is_some() && waiting.elapsed() < PATIENCE {
        step([&mut young, &mut soak])?;
    }
    let [early, late] = measure(&mut young, &mut soak, window)?;
    let report = Report {
        early,
        late,
        leaked_files: Some((&early_files & &soak.blob_files()).len()),
        shard_bytes: soak.shard_bytes()?,
        audits: soak.audits,
        kills: soak.kills,
        failures: soak
            .absent()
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

/// Measures both runs side by side, until each has decided `window` more rounds.
fn measure(young: &mut Soak, old: &mut Soak, window: u64) -> Result<[Mark; 2]> {
    let (young_end, old_end) = (young.round + window, old.round + window);
    let (mut early, mut late) = (vec![young.sample()?], vec![old.sample()?]);
    while young.round < young_end || old.round < old_end {
        step([young, old])?;
        early.push(young.sample()?);
        late.push(old.sample()?);
    }
    let mark = |samples: &[Sample]| Mark::of(samples).context("the run went back to an earlier round");
    Ok([mark(&early)?, mark(&late)?])
}

/// Waits a moment, and then looks after the peers of these runs.
fn step<const N: usize>(soaks: [&mut Soak; N]) -> Result<()> {
    thread::sleep(POLL);
    for soak in soaks {
        soak.read_events()?;
        ensure!(
            soak.advanced_at.elapsed() < PATIENCE,
            "the run has stalled after round {}:\n{}",
            soak.round,
            soak.peers[0].last_words()
        );
        soak.tend()?;
    }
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
    /// Nobody is killed from this round on.
    calm_from: u64,
    began: Instant,
    advanced_at: Instant,
    killed_at: Instant,
    told_at: Instant,
}

impl Soak {
    fn start(args: &SoakArgs, folder: &Path, dir: PathBuf, calm_from: u64) -> Result<Self> {
        let text = folder.join("text.txt");
        std::fs::write(&text, "The quick brown fox jumps over the lazy dog.\n".repeat(2000))?;
        let sets = SETS.split_whitespace().map(str::to_owned);
        let wanted = SwarmArgs {
            peers: 4,
            text: vec![text],
            seed: 0,
            dir: Some(dir),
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
            calm_from,
            began: now,
            advanced_at: now,
            killed_at: now,
            told_at: now,
        })
    }

    fn run_until(&mut self, round: u64) -> Result<()> {
        while self.round < round {
            step([self])?;
        }
        Ok(())
    }

    /// The peers whose work has not counted since the kills ended.
    fn absent(&self) -> impl Iterator<Item = &Peer> {
        let is_absent = |peer: &&Peer| self.counted.get(&peer.id).is_none_or(|last| *last < self.calm_from);
        self.peers.iter().filter(is_absent)
    }

    fn sample(&self) -> Result<Sample> {
        let taken = Sample::take(self.round, self.began.elapsed().as_secs_f64(), self.pid, &self.dirs);
        taken.context("the first peer's process cannot be measured")
    }

    fn read_events(&mut self) -> Result<()> {
        for line in self.events.new_lines() {
            match line.event {
                Event::Started { pid, .. } => self.pid = pid,
                Event::RoundDecided {
                    round, contributors, ..
                } => {
                    (self.round, self.advanced_at) = (round, Instant::now());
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
    fn tend(&mut self) -> Result<()> {
        for peer in &mut self.peers {
            if let Some(status) = peer.unexpected_end() {
                bail!("{} has ended ({status}):\n{}", peer.id.short(), peer.last_words());
            }
            if !peer.wanted && self.killed_at.elapsed() >= ABSENCE {
                peer.start(&["peer"])?;
            }
        }
        if self.round < self.calm_from && self.killed_at.elapsed() >= self.kill_every {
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
