//! Processes end soon when they should: a peer in the middle of a long training step, and the peers of a killed demo.

use std::process::Stdio;

use rustix::process::Signal;

use crate::common::{Running, command, ends_within, events, murmur, run_file, said, signal, text, until, up};

/// One step takes 200 TFLOP, which is many minutes on any processor.
const LONG_STEPS: [&str; 4] = [
    "model.ffn=4096",
    "model.layers=20",
    "training.seq_len=256",
    "training.batch_sequences=16384",
];

#[test]
fn each_signal_ends_a_peer_in_the_middle_of_a_long_step() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let settings = "\nmicro_batch = 1\n[timing]\ntrain_secs = 900.0\n[verification]\nspeed_test_secs = 0.0";
    run_file(home, "slow", settings);
    let mut new = vec!["new", "run.toml"];
    new.extend(LONG_STEPS.iter().flat_map(|set| ["--set", set]));
    for (args, sent) in [
        (&new[..], Signal::INT),
        (&["join"], Signal::TERM),
        (&["join"], Signal::HUP),
    ] {
        let mut peer = up(home, "a", args);
        until(home, "it trains", 60, || {
            let status = murmur(home, &["status", "--dir", "a", "--json"]).stdout;
            let status: serde_json::Value = serde_json::from_slice(&status).unwrap_or_default();
            status["pid"] == peer.0.id() && status["stage"]["doing"] == "training"
        });
        signal(&peer, sent);
        // The goal is two seconds. The rest is for busy machines.
        assert_eq!(ends_within(&mut peer.0, 10), Some(0), "{sent:?}: {}", said(home, "a"));
    }
}

#[test]
fn the_peers_of_a_demo_end_when_it_is_killed() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    let mut demo = command(home, &["demo", "--text", "text.txt", "--dir", "demo", "--peers", "3"]);
    // The peers would refuse to start with these settings of the user's own peer.
    demo.envs([("MURMUR_FOLLOW", "abc123"), ("MURMUR_NO_TRAINING", "true")]);
    let demo = Running(demo.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let started = |name: &str| events(&home.join("demo"), name, "started").pop();
    let names = ["peer-1", "peer-2", "peer-3"];
    until(home, "all have started", 60, || {
        names.iter().all(|name| started(name).is_some())
    });
    drop(demo); // kills the process
    // A process that has ended has no program, even while it waits for a parent to read its exit code.
    let has_ended = |name: &&str| std::fs::read_link(format!("/proc/{}/exe", started(name).unwrap()["pid"])).is_err();
    until(home, "all have ended", 30, || names.iter().all(has_ended));
}
