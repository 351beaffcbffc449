//! Helpers for tests that run the program `murmur`. It uses none of the user's own folders, and its runs train in
//! seconds.

pub mod cable;
pub mod gpu;
mod logs;
pub mod netns;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Runs `murmur ARGS…` in the folder `home`, where it also keeps its data and caches.
pub fn murmur(home: &Path, args: &[&str]) -> Output {
    command(home, args).output().unwrap()
}

pub fn command(home: &Path, args: &[&str]) -> Command {
    away(home, Command::new(env!("CARGO_BIN_EXE_murmur")), args)
}

/// Returns the command `murmur ARGS…` for a process that must obey file permissions. A process of root does so only
/// without its capabilities.
pub fn bound_command(home: &Path, args: &[&str]) -> Command {
    if !rustix::process::geteuid().is_root() {
        return command(home, args);
    }
    let mut user = Command::new("setpriv");
    user.args(["--inh-caps=-all", "--bounding-set=-all", env!("CARGO_BIN_EXE_murmur")]);
    away(home, user, args)
}

fn away(home: &Path, mut command: Command, args: &[&str]) -> Command {
    logs::show_on_failure(home);
    command
        .args(args)
        .current_dir(home)
        .env("XDG_DATA_HOME", home.join("data"))
        .env("XDG_CACHE_HOME", home.join("cache"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("MURMUR_")) {
        command.env_remove(name);
    }
    command
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Checks that `murmur ARGS…` ends with this exit code, and that its message contains all these words.
pub fn refused(home: &Path, args: &[&str], code: i32, words: &[&str]) {
    fails(command(home, args), code, words);
}

/// Does the same as [`refused`] with any command.
pub fn fails(mut command: Command, code: i32, words: &[&str]) {
    let output = command.output().unwrap();
    let said = stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{command:?}: {said}");
    for word in words {
        assert!(said.contains(word), "{command:?} should name {word:?}: {said}");
    }
    assert!(!said.contains("panicked"), "{command:?}: {said}");
}

/// Settings of a demo with a tiny model. A round has more work than the peers can do, so they train for
/// `timing.train_secs` on every machine. A peer that starts halfway then has time to take part before the last round.
pub const SMALL: [&str; 8] = [
    "model.dim=64",
    "model.layers=2",
    "model.heads=2",
    "model.ffn=128",
    "training.seq_len=64",
    "training.batch_sequences=8",
    "training.max_inner_steps=1000",
    "membership.round_batches=8000",
];

/// Runs `murmur demo` in `home/demo` with a small model and these settings, and returns its report. Checks that one
/// peer was killed and came back, that another one joined, and that all ended with the same model.
pub fn demo_story(home: &Path, args: &[&str], sets: &[&str]) -> Value {
    text(home);
    let mut all = vec!["demo", "--json", "--text", "text.txt", "--dir", "demo"];
    all.extend(args);
    let short = ["membership.regroup_secs=3.0", "storage.snapshot_rounds=4"];
    for set in SMALL.iter().chain(&short).chain(sets) {
        all.extend(["--set", set]);
    }
    let output = murmur(home, &all);
    assert!(output.status.success(), "{}", stderr(&output));
    let report = json(&output);
    for truth in ["ok", "roots_equal"] {
        assert_eq!(report[truth], true, "{report}");
    }
    for one in ["killed", "rejoined", "joined"] {
        assert_eq!(report[one].as_array().unwrap().len(), 1, "{one}: {report}");
    }
    assert_eq!(report["killed"], report["rejoined"]);
    report
}

pub fn json(output: &Output) -> Value {
    let text = String::from_utf8_lossy(&output.stdout);
    let last = text
        .lines()
        .last()
        .unwrap_or_else(|| panic!("nothing on stdout; stderr: {}", stderr(output)));
    serde_json::from_str(last).unwrap_or_else(|error| panic!("{error}: {last}"))
}

/// Writes a text that is long enough for training and evaluation. Returns its path.
pub fn text(home: &Path) -> PathBuf {
    let path = home.join("text.txt");
    let lines: String = (0..4000)
        .map(|i| format!("line {i}: the quick brown fox jumps over {} lazy dogs\n", i % 97))
        .collect();
    fs::write(&path, lines).unwrap();
    path
}

/// Writes `run.toml` for a run that trains in seconds. Returns its path.
pub fn tiny_run(home: &Path) -> PathBuf {
    let rest = r#"
max_inner_steps = 8
[membership]
round_batches = 8
[timing]
train_secs = 2.0
[storage]
snapshot_rounds = 2
"#;
    run_file(home, "tiny", rest)
}

/// Writes `run.toml`: a tiny model, and `rest`, which begins within the table `[training]`. Also writes the text.
/// Returns the path of `run.toml`.
pub fn run_file(home: &Path, name: &str, rest: &str) -> PathBuf {
    text(home);
    let path = home.join("run.toml");
    let head = format!(
        r#"
name = "{name}"
text = ["text.txt"]
[model]
dim = 32
layers = 1
heads = 2
ffn = 64
[training]
seq_len = 32
batch_sequences = 2"#
    );
    fs::write(&path, head + rest).unwrap();
    path
}

/// A process that is killed when this value is dropped.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn ends_within(child: &mut Child, secs: u64) -> Option<i32> {
    let deadline = Instant::now() + Duration::from_secs(secs);
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait().unwrap() {
            return status.code();
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    None
}

/// Options of every peer in a test.
const LOCAL: [&str; 4] = ["--threads", "1", "--device", "cpu"];

/// Returns an address on this machine with a free port, for a peer that must have the same address after a restart.
pub fn free_port() -> String {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.local_addr().unwrap().to_string()
}

/// Starts a peer that writes its output to `NAME.log`.
pub fn start(home: &Path, name: &str, bind: &str, args: &[&str]) -> Running {
    start_program(Path::new(env!("CARGO_BIN_EXE_murmur")), home, name, bind, args)
}

/// Does the same as [`start`] with another program.
pub fn start_program(program: &Path, home: &Path, name: &str, bind: &str, args: &[&str]) -> Running {
    let command = away(home, Command::new(program), &[args, &LOCAL].concat());
    spawn_peer(command, home, name, bind, args[0])
}

/// Starts the command `murmur VERB …` of a peer, without a relay and with its output in `NAME.log`.
pub fn spawn_peer(mut command: Command, home: &Path, name: &str, bind: &str, verb: &str) -> Running {
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(home.join(format!("{name}.log")))
        .unwrap();
    // `murmur train` has no options for the network.
    if verb != "train" {
        command.args(["--relay", "none", "--bind", bind]);
    }
    let child = command
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    Running(child)
}

/// Starts a peer in the folder `name`, on any free port of this machine.
pub fn up(home: &Path, name: &str, args: &[&str]) -> Running {
    start(home, name, "127.0.0.1:0", &[args, &["--dir", name]].concat())
}

/// Returns the peer's output so far.
pub fn said(home: &Path, name: &str) -> String {
    fs::read_to_string(home.join(format!("{name}.log"))).unwrap_or_default()
}

/// Stops a peer as Ctrl-C does, and checks that it ends without an error. A hand-over may take 45 seconds.
pub fn leave(home: &Path, name: &str, mut peer: Running) {
    interrupt(&peer);
    assert_eq!(ends_within(&mut peer.0, 60), Some(0), "{name}: {}", said(home, name));
}

/// Sends the signal of Ctrl-C.
pub fn interrupt(peer: &Running) {
    signal(peer, Signal::INT);
}

pub fn signal(peer: &Running, signal: Signal) {
    kill_process(Pid::from_child(&peer.0), signal).unwrap();
}

/// Waits until a condition holds, and returns the seconds that this took. Fails after `secs`.
pub fn until(home: &Path, what: &str, secs: u64, holds: impl Fn() -> bool) -> f64 {
    logs::show_on_failure(home);
    let begun = Instant::now();
    while !holds() {
        let is_in_time = begun.elapsed().as_secs() < secs;
        assert!(is_in_time, "not within {secs} s: {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
    begun.elapsed().as_secs_f64()
}

/// Returns whether `murmur status` prints all these words about a peer.
pub fn status_says(home: &Path, name: &str, words: &[&str]) -> bool {
    let status = murmur(home, &["status", "--dir", name]).stdout;
    let status = String::from_utf8_lossy(&status);
    let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
    words.iter().all(|word| status.contains(word))
}

/// Waits with `murmur wait` until a peer fulfils all conditions.
pub fn wait(home: &Path, name: &str, conditions: &[&str]) {
    let mut args = vec!["wait", "--dir", name, "--timeout", "150"];
    for condition in conditions {
        args.extend(["--until", condition]);
    }
    let output = murmur(home, &args);
    assert!(
        output.status.success(),
        "{name}: {}\n{}",
        stderr(&output),
        said(home, name)
    );
}

/// Returns the events of one kind in a peer's log, oldest first. Skips a line that the peer has written only in part.
pub fn events(home: &Path, name: &str, kind: &str) -> Vec<Value> {
    // A full disk may cut a line in the middle of a character.
    let bytes = fs::read(home.join(name).join("events.jsonl")).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["ev"] == kind).collect()
}

/// Returns a peer's events about decided rounds, oldest first.
pub fn decided(home: &Path, name: &str) -> Vec<Value> {
    events(home, name, "round_decided")
}

/// Waits until a peer has logged this many more rounds.
pub fn wait_for_rounds(home: &Path, name: &str, more: usize) {
    let (begun, goal) = (Instant::now(), decided(home, name).len() + more);
    while decided(home, name).len() < goal {
        assert!(
            begun.elapsed() < Duration::from_secs(150),
            "{name}: {}",
            said(home, name)
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Copies a folder.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().flatten() {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}
