//! Tests the answers of `status`, `ticket` and `wait` in each phase of a peer.

use std::fs::{self, File};
use std::net::UdpSocket;
use std::path::Path;

use coordinatorless::ticket::{PeerAddr, Ticket};
use coordinatorless::types::{Hash, PeerId, Round, RunId};
use observer::events::now;
use observer::peer_dir::PeerDir;
use observer::phase::{PeerPhase, publish};
use rustix::process::Signal;
use serde_json::json;

use crate::common::{murmur, refused, signal, stderr, until, up};

/// Writes the status that a peer with this process's id has in a phase.
fn write_status(dir: &Path, phase: PeerPhase) {
    let (state, health) = match phase {
        PeerPhase::Resting => ("unknown", json!({"state": "other", "text": "Resting."})),
        PeerPhase::StandingBy => ("idle", json!({"state": "other", "text": "Standing by."})),
        _ => ("training", json!({"state": "healthy", "text": "Healthy."})),
    };
    let id = PeerId::default();
    let status = json!({
        "run": RunId::default(), "name": "test", "branch": 0, "round": 3, "record": Hash::default(),
        "model_root": Hash::default(), "tokens": 0, "tokens_per_sec": 0.0, "ticket": "TICKET", "addresses": [],
        "members": [{"id": id, "weight": 1.0, "tokens": 0, "points": 0, "state": state}],
        "me": {"id": id, "points": 0, "earning_per_hour": 0.0, "upload": 0, "download": 0, "disk": 0},
        "pid": std::process::id(), "health": health, "updated": now(),
    });
    fs::write(dir.join("status.json"), status.to_string()).unwrap();
}

/// Plays a peer in a phase, and returns the commands' exit codes and their lines about its state.
fn answers(phase: PeerPhase, has_worked: bool, publishes: bool) -> String {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("a");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("lock"), std::process::id().to_string()).unwrap();
    let lock = File::open(dir.join("lock")).unwrap();
    if phase != PeerPhase::Stopped {
        lock.lock().unwrap();
    }
    if has_worked || !matches!(phase, PeerPhase::Connecting | PeerPhase::Downloading) {
        fs::write(dir.join("run.toml"), "").unwrap();
    }
    if phase == PeerPhase::Resting {
        fs::write(dir.join("rest.json"), (now() + 12.2 * 3600.0).to_string()).unwrap();
    }
    if has_worked {
        write_status(&dir, phase);
    }
    if publishes {
        // A killed peer leaves its last phase behind.
        let last = if phase == PeerPhase::Stopped {
            PeerPhase::Running
        } else {
            phase
        };
        publish(&dir, last, true);
    }
    let answer = |words: &[&str]| {
        let output = murmur(home.path(), &[words, &["--dir", "a"]].concat());
        let text = String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output);
        let is_state = |line: &&str| {
            ["run ", "health ", "murmur:", "TICKET"]
                .iter()
                .any(|start| line.starts_with(start))
        };
        let lines: Vec<&str> = text.lines().filter(is_state).collect();
        let line = format!("{} [{}] {}", words[0], output.status.code().unwrap(), lines.join(" | "));
        line.trim_end().to_owned() + "\n"
    };
    [
        &["status"][..],
        &["ticket"],
        &["wait", "--until", "healthy", "--timeout", "0.000001"],
    ]
    .map(answer)
    .concat()
}

#[test]
fn status_ticket_and_wait_name_each_phase() {
    use PeerPhase::*;

    let mut found = String::new();
    for phase in [
        Connecting,
        Downloading,
        Loading,
        Running,
        Leaving,
        Restarting,
        Resting,
        Stopped,
    ] {
        found += &format!("# {phase:?}, before the first status\n{}", answers(phase, false, true));
    }
    for phase in [
        Connecting, Loading, Running, Serving, StandingBy, Leaving, Restarting, Resting, Stopped,
    ] {
        found += &format!("# {phase:?}\n{}", answers(phase, true, true));
    }
    assert!(found == include_str!("phases.txt"), "phases.txt differs from:\n{found}");
}

#[test]
fn the_peer_of_an_earlier_release_gets_the_same_answers() {
    for phase in [PeerPhase::Running, PeerPhase::Resting, PeerPhase::Stopped] {
        for has_worked in [false, true] {
            assert_eq!(answers(phase, has_worked, false), answers(phase, has_worked, true));
        }
    }
}

#[test]
fn a_first_join_shows_that_it_connects_and_dies_of_a_signal() {
    use std::os::unix::process::ExitStatusExt;

    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let host = PeerAddr {
        id: PeerDir::new(home).key().unwrap().id(),
        direct: vec![silent.local_addr().unwrap()],
        relay: None,
    };
    let ticket = Ticket {
        run: RunId::default(),
        checkpoint: (0, Round(0), Hash::default()),
        peers: vec![host],
    };
    let mut peer = up(home, "b", &["join", &ticket.to_string()]);
    until(home, "b has a phase", 60, || home.join("b/phase.json").exists());
    // A frozen peer cannot give up on its host meanwhile.
    signal(&peer, Signal::STOP);
    refused(home, &["status", "--dir", "b"], 1, &["is connecting"]);
    refused(home, &["ledger", "show", "--dir", "b"], 2, &["still joining"]);
    signal(&peer, Signal::TERM);
    signal(&peer, Signal::CONT);
    assert_eq!(peer.0.wait().unwrap().signal(), Some(Signal::TERM.as_raw()));
}
