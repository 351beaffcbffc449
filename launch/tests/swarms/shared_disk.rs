//! A cluster's shared disk. bindfs stands in for NFS: it also keeps a deleted file under another name while it is open.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use observer::amendments::Amendments;
use rustix::process::Signal;

use crate::common::{Running, ends_within, events, json, run_file, said, signal, start, stderr, until};

const RUN: &str = "
max_inner_steps = 2
[membership]
round_batches = 4
regroup_secs = 300
[timing]
train_secs = 20.0
";

/// The folder `shared` of a test, with the habits of NFS.
struct SharedDisk(PathBuf);

impl SharedDisk {
    fn mount(home: &Path) -> Self {
        let [server, shared] = ["server", "shared"].map(|name| home.join(name));
        [&server, &shared].iter().for_each(|path| fs::create_dir(path).unwrap());
        let mounted = Command::new("bindfs").args([&server, &shared]).output().unwrap();
        assert!(mounted.status.success(), "{}", stderr(&mounted));
        Self(shared)
    }
}

impl Drop for SharedDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Runs `murmur ARGS…` as on a login node, which sees the files of the peers and none of their processes.
fn on_login_node(home: &Path, args: &[&str]) -> Output {
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--mount-proc", env!("CARGO_BIN_EXE_murmur")]);
    command.args(args).current_dir(home).output().unwrap()
}

fn succeeds(home: &Path, args: &[&str]) -> Output {
    let output = on_login_node(home, args);
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
    output
}

fn task(home: &Path, name: &str, more: &[&str]) -> Running {
    let new = ["new", "run.toml", "--meet", "shared/f", "--set", "text=['shared/data']"];
    start(home, name, "127.0.0.1:0", &[&new, more].concat())
}

/// Returns the names of all that lies in a folder, at any depth.
fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let with_contents = |entry: fs::DirEntry| [vec![entry.file_name().into_string().unwrap()], names_in(&entry.path())];
    entries.flat_map(with_contents).flatten().collect()
}

#[test]
#[ignore = "needs bindfs"]
fn a_file_that_a_peer_replaces_never_seems_to_be_missing() {
    let home = tempfile::tempdir().unwrap();
    let disk = SharedDisk::mount(home.path());
    assert!(!Amendments::read(&disk.0).paused);
    let paused = Amendments {
        paused: true,
        ..Amendments::default()
    };
    paused.write(&disk.0).unwrap();
    std::thread::scope(|scope| {
        let peer = scope.spawn(|| {
            for _ in 0..100 {
                paused.write(&disk.0).unwrap();
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        while !peer.is_finished() {
            assert_eq!(Amendments::read(&disk.0), paused);
        }
    });
}

#[test]
#[ignore = "needs bindfs"]
fn a_run_on_a_shared_disk_is_created_steered_from_a_login_node_and_continued() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let _disk = SharedDisk::mount(home);
    let in_folder = |args: &[&str]| succeeds(home, &[args, &["--dir", "shared/f"]].concat());
    let status = || json(&in_folder(&["status", "--json"]));
    run_file(home, "shared", RUN);
    succeeds(
        home,
        &["data", "prepare", "text.txt", "--seq-len", "32", "--out", "shared/data"],
    );

    // A creation that fails leaves nothing.
    fs::write(home.join("short.txt"), "too short").unwrap();
    let failed = on_login_node(
        home,
        &[
            "train",
            "run.toml",
            "--set",
            "text=['short.txt']",
            "--dir",
            "shared/alone",
        ],
    );
    assert_eq!(failed.status.code(), Some(2), "{}", stderr(&failed));
    assert!(!home.join("shared/alone").exists());

    let tasks = ["a", "b"].map(|name| (name, task(home, name, &[])));
    let slots = ["shared/f/peers/0", "shared/f/peers/1"];
    in_folder(&["wait", "--until", "members>=2", "--timeout", "150"]);
    until(home, "both slots have votes", 150, || {
        let members = status()["members"].clone();
        (0..2).all(|at| members[at]["weight"].as_f64() > Some(0.0))
    });
    assert_eq!(status()["running"], true);
    assert!(in_folder(&["ticket"]).stdout.starts_with(b"murmur2"));
    let refused = on_login_node(home, &["invite", "--dir", "shared/f"]);
    assert!(stderr(&refused).contains("such as shared/f/peers/0"), "{refused:?}");

    // The slots vote together, unless the command names one of them.
    let propose = |more: &[&str]| {
        let words = [
            "propose",
            "--set=training.optimizer.lr=0.0005",
            "--reason=test",
            "--yes",
            "--json",
        ];
        json(&succeeds(home, &[&words, more].concat()))["id"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let wishes = |id: &str| slots.map(|slot| home.join(slot).join(format!("outbox/{id}.yes")).exists());
    let open = propose(&["--dir", slots[1], "--earliest=5000"]);
    assert_eq!(wishes(&open), [false, true]);
    in_folder(&["vote", &open, "yes"]);
    assert_eq!(wishes(&open), [true, true]);
    in_folder(&["vote", &open, "withdraw"]);
    assert_eq!(wishes(&propose(&["--dir", "shared/f"])), [true, true]);
    let has_passed = |slot: &&str| events(home, slot, "amendment_passed").len() == 1;
    until(home, "the amendment", 150, || slots.iter().all(has_passed));
    in_folder(&["export", "shared/model"]);
    assert!(home.join("shared/model/model.safetensors").is_file());

    tasks.iter().for_each(|(_, task)| signal(task, Signal::TERM));
    for (name, mut task) in tasks {
        assert_eq!(ends_within(&mut task.0, 150), Some(143), "{}", said(home, name));
    }
    assert_eq!(status()["running"], false);
    let last = status()["round"].as_u64().unwrap() + 3;
    for (name, mut task) in ["c", "d"].map(|name| (name, task(home, name, &["--rounds", &last.to_string()]))) {
        assert_eq!(ends_within(&mut task.0, 150), Some(0), "{}", said(home, name));
    }
    assert!(status()["round"].as_u64() >= Some(last));
    in_folder(&["ledger", "verify"]);
    let mut left = names_in(&home.join("shared"));
    left.retain(|name| name.contains("unfinished"));
    assert_eq!(left, [""; 0]);
}
