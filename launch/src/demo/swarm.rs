//! The peers of the demo: their directories, the settings that they share, and their processes. Each peer runs this
//! binary in its own directory and writes its output to `peer.log`.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use coordinatorless::chain::members::founder;
use coordinatorless::config::RunConfig;
use coordinatorless::types::{Hash, PeerId};
use datasets::Part;
use observer::folders::{cache_home, data_home};
use observer::output::{Progress, count, must_be_new, quoted, thousands, usage};
use observer::peer_dir::{ENDS_WITH_STDIN, KnownPeer, OwnSettings, PeerDir};
use rustix::process::{Pid, Signal, kill_process};

use super::cheat::Cheat;
use crate::commands::data;
use crate::model::source;
use crate::run_file::{DEMO_RUN, RunPlan, Text};

/// These variables describe the user's own peer, and would spoil the demo.
const IGNORED_VARIABLES: &str = "DIR DEVICE THREADS BIND RELAY DHT ARCHIVE NAME PUBLIC_ADDRESS FOLLOW NO_TRAINING SPARE_DISK HOURS MAX_TRAFFIC SERVE_FOR";

/// Options for the peers of the demo.
#[derive(Debug, Clone, Args)]
pub struct SwarmArgs {
    /// Start with this many peers. One more joins halfway.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=16), value_name = "N")]
    pub peers: u64,
    /// Train on these text files and folders [default: Shakespeare's plays, downloaded once].
    #[arg(long, num_args = 1.., value_name = "PATH")]
    pub text: Vec<PathBuf>,
    /// Seed of the model's first parameters and of the choice of the peer to kill.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub seed: u64,
    /// Folder for all files, new or empty [default: a new folder in ~/.local/share/murmur/demos].
    #[arg(long, env = "MURMUR_DEMO_DIR", value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Let a peer cheat in every round, and see how the others catch it. Repeat it for several cheats.
    #[arg(long, value_enum, value_name = "KIND")]
    pub cheat: Vec<Cheat>,
    /// Algorithm of the run [default: sparse].
    #[arg(long, value_enum, value_name = "NAME")]
    pub algorithm: Option<Algorithm>,
    /// Change one value of the run, such as timing.train_secs=10. Repeat it to change several.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub sets: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Algorithm {
    /// Peers send the largest values of their updates.
    Sparse,
    /// Peers send every value; the shared model moves with momentum.
    Diloco,
}

impl Algorithm {
    /// Returns the run's settings that choose this algorithm.
    fn sets(self) -> &'static [&'static str] {
        match self {
            Self::Sparse => &["training.algorithm=sparse"],
            Self::Diloco => &["training.algorithm=diloco"],
        }
    }
}

/// The prepared peers and what they share.
pub struct Swarm {
    pub folder: PathBuf,
    pub config: RunConfig,
    pub seed: u64,
    /// The first one is the founder, which creates the run. Peers that join are added at the end.
    pub peers: Vec<Peer>,
    /// The peers that cheat. They are the last ones of those that the demo starts with.
    pub cheats: BTreeMap<PeerId, Cheat>,
}

/// Prepares a folder, the text as tokens, a key for each peer, and the settings that they share.
///
/// # Errors
/// The folder is not empty, or the files contain no text (exit code 2).
pub fn prepare(args: &SwarmArgs, progress: &Progress) -> Result<Swarm> {
    let folder = folder(args)?;
    let plan = plan(args)?;
    let sources = match &plan.text {
        Text::Demo => datasets::demo::iambic(&cache_home())?,
        Text::Paths(paths) => paths.clone(),
    };
    // The folder gets a copy of the text, so it is as private as a peer's directory.
    PeerDir::new(&folder).create()?;
    let prepared = folder.join("data");
    let (manifest, _) = data::prepare(&plan, &sources, &prepared)?;
    let mut dirs: Vec<PeerDir> = (1..=args.peers)
        .map(|n| PeerDir::new(folder.join(format!("peer-{n}"))))
        .collect();
    dirs.iter().try_for_each(PeerDir::create)?;
    let keys = dirs.iter().map(PeerDir::key).collect::<Result<Vec<_>>>()?;
    let genesis = keys.iter().map(founder);
    let mut start = None;
    for dir in &dirs {
        start = source::install_start_model(&plan, dir)?;
    }
    let config = plan.agree(
        Hash(manifest.root()),
        manifest.train_sequences,
        start,
        genesis.collect(),
    )?;
    let mut config = data::prepare_sets(&plan, &prepared, config)?;
    crate::model::learned::store_origin(&plan, None, &mut config)?;
    for dir in &dirs {
        crate::model::base_model::BaseModel::install(&plan, None, dir, &mut config)?;
    }
    let known = addresses(keys.iter().map(|keys| keys.id()))?;
    let kinds = args.cheat.iter().flat_map(|kind| vec![*kind; kind.peers()]);
    let cheats: BTreeMap<PeerId, Cheat> = keys.iter().rev().map(|keys| keys.id()).zip(kinds).collect();
    let mut peers = Vec::new();
    for (i, (dir, keys)) in dirs.drain(..).zip(&keys).enumerate() {
        dir.write_run_config(&config)?;
        data::copy_folder(&prepared, &dir.data())?;
        dir.write_own_settings(&OwnSettings {
            device: Some("cpu".to_owned()),
            threads: Some(1),
            bind: known.get(i).and_then(|known| known.addresses.first().copied()),
            relay: Some("none".to_owned()),
            known: known.iter().filter(|known| known.id != keys.id()).cloned().collect(),
            ..OwnSettings::default()
        })?;
        let extra = match cheats.get(&keys.id()) {
            Some(kind) => vec!["--cheat".to_owned(), kind.name()],
            None => Vec::new(),
        };
        peers.push(Peer::new(keys.id(), dir, extra));
    }
    progress.head(&format!(
        "{} will train a model of {} parameters on {} tokens of text, without a server.",
        count(args.peers, "peer"),
        thousands(plan.model.param_count() as u64),
        thousands(manifest.tokens(Part::Train))
    ));
    progress.line(&format!("All files are in {}.", folder.display()));
    progress.line(&format!(
        "To watch it in a browser: murmur web --dir {}",
        quoted(&folder.join("peer-1"))
    ));
    Ok(Swarm {
        folder,
        config,
        seed: args.seed,
        peers,
        cheats,
    })
}

fn folder(args: &SwarmArgs) -> Result<PathBuf> {
    if let Some(folder) = &args.dir {
        must_be_new(folder, "--dir")?;
        return std::path::absolute(folder).with_context(|| format!("--dir {}", folder.display()));
    }
    let seconds = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    let demos = data_home()?.join("demos");
    Ok(demos.join(format!("{seconds}-{}", std::process::id())))
}

/// Returns the demo's run, changed by the arguments.
fn plan(args: &SwarmArgs) -> Result<RunPlan> {
    let mut sets = vec![format!("training.init_seed={}", args.seed)];
    if !args.cheat.is_empty() {
        // More audits, so that the cheat is caught within a short demo.
        sets.push("verification.audit_permille=400".to_owned());
    }
    let of_algorithm = args.algorithm.map_or(&[][..], Algorithm::sets);
    sets.extend(of_algorithm.iter().map(|set| (*set).to_owned()));
    sets.extend(args.sets.iter().cloned());
    let mut plan = RunPlan::parse(DEMO_RUN, &sets, Path::new(""))?;
    // The demo's script says when its peers stop.
    plan.last_at_least(u64::MAX);
    if plan.draft()?.end_tokens().is_some() {
        return Err(usage(
            "--set training.end_tokens: the demo stops after its --rounds; use `murmur new` for a run that ends",
        ));
    }
    if !args.text.is_empty() {
        if let Some(path) = args.text.iter().find(|path| !path.exists()) {
            return Err(usage(format!("--text {}: no such file or folder", path.display())));
        }
        plan.text = Text::Paths(args.text.clone());
    }
    Ok(plan)
}

/// Returns a free address on this machine for each peer. All ports are reserved until the last one is found, so that they differ.
fn addresses(ids: impl Iterator<Item = PeerId>) -> Result<Vec<KnownPeer>> {
    let mut held = Vec::new();
    let mut known = Vec::new();
    for id in ids {
        let socket = UdpSocket::bind(SocketAddr::from(([127, 0, 0, 1], 0))).context("no free port on 127.0.0.1")?;
        known.push(KnownPeer {
            id,
            addresses: vec![socket.local_addr()?],
            relay: None,
        });
        held.push(socket);
    }
    Ok(known)
}

pub struct Peer {
    pub id: PeerId,
    pub dir: PeerDir,
    /// Whether the peer should be running.
    pub wanted: bool,
    /// Additional arguments for the peer's command line.
    pub extra: Vec<String>,
    child: Option<Child>,
}

impl Peer {
    pub fn new(id: PeerId, dir: PeerDir, extra: Vec<String>) -> Self {
        Self {
            id,
            dir,
            wanted: false,
            extra,
            child: None,
        }
    }

    /// Starts `murmur ARGS… --dir DIR`.
    ///
    /// # Errors
    /// The process cannot be started.
    pub fn start(&mut self, args: &[&str]) -> Result<()> {
        let log = self.log()?;
        let program = observer::program::own().context("cannot tell where this program is")?;
        let mut command = Command::new(program);
        command.args(args).args(&self.extra).arg("--dir").arg(self.dir.path());
        // The peer leaves when this pipe is closed. So it ends with the demo, even if the demo is killed.
        command.stdin(Stdio::piped()).env(ENDS_WITH_STDIN, "1");
        command.stdout(log.try_clone()?).stderr(log);
        // Gives the peer a process group of its own. In the demo's group, Ctrl-C would reach it twice: from the terminal and from the demo.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        for name in IGNORED_VARIABLES.split(' ') {
            command.env_remove(format!("MURMUR_{name}"));
        }
        self.child = Some(command.spawn().context("cannot start a peer")?);
        self.wanted = true;
        Ok(())
    }

    /// Runs `murmur ARGS… --dir DIR` as this peer's user would, and returns what the command prints.
    ///
    /// # Errors
    /// The command fails.
    pub(super) fn ask(&self, args: &[&str]) -> Result<String> {
        let mut command = Command::new(observer::program::own()?);
        command.args(args).arg("--dir").arg(self.dir.path());
        let output = command.stdin(Stdio::null()).output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    fn log(&self) -> Result<File> {
        let path = self.dir.log_file();
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .with_context(|| format!("cannot open {}", path.display()))
    }

    /// Kills the process (SIGKILL), which can then neither save anything nor say goodbye.
    pub fn kill(&mut self) {
        self.wanted = false;
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Asks the peer to leave (SIGINT).
    pub fn interrupt(&mut self) {
        self.wanted = false;
        let pid = self
            .child
            .as_ref()
            .and_then(|child| i32::try_from(child.id()).ok())
            .and_then(Pid::from_raw);
        if let Some(pid) = pid {
            let _ = kill_process(pid, Signal::INT);
        }
    }

    pub fn is_running(&mut self) -> bool {
        self.child
            .as_mut()
            .is_some_and(|child| child.try_wait().is_ok_and(|status| status.is_none()))
    }

    /// Returns the exit status if the process has ended although it should be running.
    pub fn unexpected_end(&mut self) -> Option<ExitStatus> {
        if !self.wanted {
            return None;
        }
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.wanted = false;
        Some(status)
    }

    /// Returns the last lines of the peer's output, for an error message.
    pub fn last_words(&self) -> String {
        let text = std::fs::read(self.dir.log_file()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(8)..]
            .iter()
            .map(|line| format!("        | {line}"))
            .collect::<Vec<_>>()
            .join("\n")
    }
}

/// Asks all peers to leave, waits, and kills those that are still running. Returns the killed ones.
pub fn stop(peers: &mut [Peer], patience: Duration) -> Vec<PeerId> {
    peers.iter_mut().for_each(Peer::interrupt);
    let deadline = Instant::now() + patience;
    while Instant::now() < deadline && peers.iter_mut().any(Peer::is_running) {
        std::thread::sleep(Duration::from_millis(50));
    }
    let stubborn: Vec<PeerId> = peers
        .iter_mut()
        .filter_map(|peer| peer.is_running().then_some(peer.id))
        .collect();
    peers.iter_mut().for_each(Peer::kill);
    stubborn
}

impl Drop for Peer {
    /// Leaves no process behind, however the demo ends.
    fn drop(&mut self) {
        self.kill();
    }
}
