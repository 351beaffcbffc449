//! A peer's directory: volumes that cannot be moved, files of other users, killed starts, lost settings, and machines
//! that cannot hold the run. Everything is checked before a ticket is printed.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::net::UdpSocket;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use coordinatorless::ticket::{PeerAddr, Ticket};
use coordinatorless::types::{Hash, Round, RunId};
use observer::peer_dir::PeerDir;

use crate::common::{
    Running, bound_command, command, decided, ends_within, events, fails, interrupt, murmur, refused, stderr, tiny_run,
    until, up,
};

fn allow(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

const LOCAL: [&str; 8] = [
    "--relay",
    "none",
    "--bind",
    "127.0.0.1:0",
    "--threads",
    "1",
    "--device",
    "cpu",
];

#[test]
fn a_place_that_cannot_hold_a_run_is_refused_before_anything_is_prepared() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let new = |dir| ["new", "run.toml", "--dir", dir];

    fs::create_dir_all(home.join("locked/old")).unwrap();
    allow(&home.join("locked"), 0o555);
    fails(
        bound_command(home, &new("locked/peer")),
        2,
        &["locked belongs to user", "install -d", "--dir"],
    );
    allow(&home.join("locked/old"), 0o555);
    fails(
        bound_command(home, &new("locked/old")),
        2,
        &["locked/old belongs", "chmod -R u+rwX"],
    );
    refused(home, &new("text.txt"), 2, &["text.txt is a file"]);
    symlink("/not/mounted", home.join("disk")).unwrap();
    refused(home, &new("disk/peer"), 2, &["disk is a link to /not/mounted"]);

    // A batch of two billion tokens.
    let large = [
        "--set",
        "training.batch_sequences=65536",
        "--set",
        "training.seq_len=32768",
    ];
    refused(
        home,
        &[&new("large")[..], &large].concat(),
        2,
        &["of memory", "smaller model"],
    );
    assert!(!home.join("large").exists());

    let temporary = home.join("tmp");
    fs::create_dir(&temporary).unwrap();
    for variable in ["HOME", "XDG_DATA_HOME"] {
        let mut homeless = command(home, &["new", "run.toml"]);
        homeless
            .env_remove("XDG_DATA_HOME")
            .env_remove("HOME")
            .env("TMPDIR", &temporary);
        // An empty variable names no folder either.
        homeless.env(variable, "");
        fails(homeless, 2, &["HOME", "--dir"]);
    }
    assert!(names(&temporary).is_empty());
}

#[test]
fn a_peer_lives_in_a_folder_whose_name_is_not_utf8() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path().join(OsStr::from_bytes(b"caf\xe9"));
    fs::create_dir(&home).unwrap();
    tiny_run(&home);
    // The second start continues from a snapshot.
    for line in [
        "data prepare text.txt --out prepared --json",
        "train run.toml --dir peer --threads 1 --rounds 3",
        "train run.toml --dir peer --threads 1 --rounds 5",
        "status --dir peer --json",
        "generate --dir peer --max-tokens 3 --prove proof --json river",
        "export --dir peer model",
    ] {
        let output = murmur(&home, &line.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }
    assert_eq!(decided(&home, "peer").last().unwrap()["round"], 5);
}

/// Starts `murmur new` in `dir` and kills it while it reads its text: a pipe that nobody writes to.
fn killed_while_it_prepares(home: &Path, dir: &str) {
    let pipe = home.join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let args = ["new", "run.toml", "--set", "text=[\"pipe\"]", "--dir", dir];
    let child = command(home, &args).stdout(Stdio::null()).spawn().unwrap();
    let mut peer = Running(child);
    let unfinished = home.join(dir).join("murmur-new-unfinished/key");
    let begun = Instant::now();
    while !unfinished.exists() {
        assert!(begun.elapsed() < Duration::from_secs(60) && peer.0.try_wait().unwrap().is_none());
        std::thread::sleep(Duration::from_millis(20));
    }
    refused(
        home,
        &["new", "run.toml", "--dir", dir],
        2,
        &["another process is creating a run"],
    );
}

/// The peer's directory is like a mounted volume: the user can write in it, but not beside it.
#[test]
fn a_run_is_created_in_a_volume_after_a_kill_and_outlives_its_reader_and_its_settings() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let dir = "lib/m ü ß/";
    let path = home.join(dir);
    let waiting = |until: &str| {
        let args = ["wait", "--dir", dir, "--until", until, "--timeout", "90"];
        Running(command(home, &args).spawn().unwrap())
    };
    let mut first_round = waiting("round>=1");
    fs::create_dir_all(path.join("lost+found")).unwrap();
    allow(&home.join("lib"), 0o555);
    killed_while_it_prepares(home, dir);

    // The peer writes its output to a pipe that nobody reads, and must continue all the same.
    let start = |args: &[&str]| {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut peer = bound_command(home, &[args, &["--dir", dir], &LOCAL].concat());
        peer.env("LC_ALL", "C").stdin(Stdio::null());
        peer.stdout(writer.try_clone().unwrap()).stderr(writer);
        Running(peer.spawn().unwrap())
    };
    let leave = |mut peer: Running| {
        interrupt(&peer);
        assert_eq!(ends_within(&mut peer.0, 30), Some(0));
    };
    let peer = start(&["new", "run.toml"]);
    assert_eq!(ends_within(&mut first_round.0, 90), Some(0), "{:?}", names(&path));
    let (mut temporary, others): (Vec<_>, Vec<_>) = names(&path)
        .into_iter()
        .partition(|name| murmur_files::is_unfinished(Path::new(name)));
    let visible = |name: &String| !name.starts_with('.') && name != "murmur-new-unfinished";
    assert!(others.iter().all(visible), "{others:?}");
    leave(peer);
    // A temporary file must have belonged to a write in progress, so it is gone now.
    temporary.retain(|name| path.join(name).exists());
    assert!(temporary.is_empty(), "{temporary:?}");
    let round = decided(home, dir).len();

    fs::remove_file(path.join("run.toml")).unwrap();
    let log = path.join("events.jsonl");
    allow(&log, 0o444);
    let join = ["join", "--dir", dir];
    fails(
        bound_command(home, &join),
        2,
        &["events.jsonl belongs to user", "chmod -R u+rwX '", "m ü ß'"],
    );
    allow(&log, 0o644);
    // The command that created the run also continues it.
    let peer = start(&["new", "run.toml"]);
    assert_eq!(
        ends_within(&mut waiting(&format!("round>={}", round + 1)).0, 90),
        Some(0)
    );
    leave(peer);
    let starts = events(home, dir, "started");
    assert_eq!((starts.len(), &starts[0]["peer"]), (2, &starts[1]["peer"]));
    assert!(murmur(home, &["ledger", "verify", "--dir", dir]).status.success());
    allow(&home.join("lib"), 0o755);
}

/// Returns a command whose volumes answer with `error` where they lack a feature of `volume.c`.
fn on_volume(home: &Path, (feature, error): (&str, i32), args: &[&str]) -> Command {
    let library = home.join("volume.so");
    if !library.exists() {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/commands/volume.c");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&library);
        assert!(compiler.status().unwrap().success());
    }
    let mut command = command(home, args);
    command.env("LD_PRELOAD", library).env(feature, error.to_string());
    command
}

#[test]
fn a_volume_without_locks_is_refused_with_the_cure() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let words = ["cannot lock files", "--dir on another disk"];
    for error in [libc::ENOLCK, libc::ENOSYS] {
        let new = [&["new", "run.toml", "--dir", "peer"][..], &LOCAL].concat();
        fails(on_volume(home, ("NO_LOCKS", error), &new), 2, &words);
    }
    let doctor = [
        "doctor",
        "--dir",
        "peer",
        "--relay",
        "none",
        "--device",
        "cpu",
        "--threads",
        "1",
    ];
    let output = on_volume(home, ("NO_LOCKS", libc::ENOLCK), &doctor).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stdout).contains(words[0]));
}

#[test]
fn a_run_and_its_successor_train_on_a_volume_without_permissions() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    for (error, place) in [
        (libc::EOPNOTSUPP, &["--dir", "first"][..]),
        (libc::EPERM, &["--dir", "second", "--continue", "first"]),
    ] {
        let train = [
            &[
                "train",
                "run.toml",
                "--rounds",
                "1",
                "--threads",
                "1",
                "--device",
                "cpu",
            ],
            place,
        ]
        .concat();
        let output = on_volume(home, ("NO_MODES", error), &train).output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
    }
    assert_eq!(
        fs::metadata(home.join("second/key")).unwrap().permissions().mode() & 0o077,
        0
    );
}

/// Returns a ticket whose only peer never answers.
fn silent_ticket(home: &Path, socket: &UdpSocket) -> String {
    let host = PeerAddr {
        id: PeerDir::new(home).key().unwrap().id(),
        direct: vec![socket.local_addr().unwrap()],
        relay: None,
    };
    let ticket = Ticket {
        run: RunId::default(),
        checkpoint: (0, Round(0), Hash::default()),
        peers: vec![host],
    };
    ticket.to_string()
}

#[test]
fn a_first_join_takes_a_folder_with_a_key_but_none_with_the_users_files() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let ticket = silent_ticket(home, &socket);
    let dir = home.join("mine");
    fs::create_dir_all(dir.join("lost+found")).unwrap();
    fs::copy(home.join("key"), dir.join("key")).unwrap();
    for file in ["events.jsonl", "pass", "notes.txt"] {
        fs::write(dir.join(file), "mine").unwrap();
        let before = names(&dir);
        for way in [
            &["join", &ticket][..],
            &["join", &ticket, "--continue", "."],
            &["join", &ticket, "--meet", "shared"],
        ] {
            refused(
                home,
                &[way, &["--dir", "mine"], &LOCAL].concat(),
                2,
                &["not empty", file],
            );
        }
        assert_eq!(names(&dir), before);
        fs::remove_file(dir.join(file)).unwrap();
    }
    // The second start finds the files of the interrupted first one.
    for _ in 0..2 {
        let _ = fs::remove_file(dir.join("phase.json"));
        let _peer = up(home, "mine", &["join", &ticket]);
        until(home, "the peer connects", 60, || dir.join("phase.json").exists());
    }
}

#[test]
#[ignore = "needs mount"]
fn a_new_peer_in_the_layer_of_a_container_needs_a_named_dir() {
    // A temporary folder does not count as a part of the layer.
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let home = home.path();
    tiny_run(home);
    fs::write(home.join("mounts"), "9 8 0:61 / / rw - overlay overlay rw\n").unwrap();
    let in_container = |args: &[&str]| {
        let script = r#"mount --bind mounts /proc/$$/mountinfo && exec "$0" "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_murmur")]);
        command.args(args).current_dir(home).env_remove("MURMUR_DIR");
        command.env("XDG_DATA_HOME", home.join("data"));
        command.env("XDG_CACHE_HOME", home.join("cache"));
        command
    };
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let ticket = silent_ticket(home, &socket);
    for start in [&["new", "run.toml", "--rounds", "1"][..], &["join", &ticket]] {
        fails(
            in_container(&[start, &LOCAL].concat()),
            2,
            &["container's own layer", "--dir"],
        );
    }
    let address = format!("0x{}", "1".repeat(40));
    let mut work = in_container(&["work", "--offers", &address, "--token", &address]);
    work.env("ETH_RPC_URL", "http://127.0.0.1:1");
    work.env_remove("XDG_DATA_HOME").env("HOME", home.join("data"));
    fails(work, 2, &["container's own layer", "XDG_DATA_HOME"]);
    assert!(!home.join("data").exists());
    let named = [&["new", "run.toml", "--rounds", "1", "--dir", "peer"][..], &LOCAL].concat();
    let output = in_container(&named).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
}
