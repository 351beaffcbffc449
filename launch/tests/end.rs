//! A run of real peers ends by itself, and tells peers that come later.

use std::path::Path;

use coordinatorless::config::END_TOKENS;
use murmur::demo::swarm::{SwarmArgs, prepare};
use observer::commands::payout::accepted::Accepted;
use observer::output::Progress;
use observer::peer_dir::PeerDir;
use serde_json::Value;

use crate::common::{
    Running, decided, ends_within, events, interrupt, json, murmur, refused, said, start, status_says, stderr, text,
    until, up, wait,
};

/// A round ends when both peers have delivered, so the long deadlines cost no time. Each peer audits every round of the
/// other one, and the last four rounds leave time for that on any machine.
const SETS: [&str; 16] = [
    "model.dim=32",
    "model.layers=1",
    "model.heads=2",
    "model.ffn=64",
    "training.seq_len=32",
    "training.batch_sequences=2",
    "training.max_inner_steps=4",
    "membership.round_batches=8",
    "membership.finality_rounds=6",
    "membership.regroup_secs=300",
    "timing.train_secs=100",
    "timing.collect_secs=120",
    "timing.view_timeout_secs=30",
    "verification.audit_permille=1000",
    "verification.verdict_rounds=10",
    "rewards.flops_per_token=1000000000",
];
/// Six rounds.
const TOKENS: i64 = 6 * 8 * 2 * 32;
const NAMES: [&str; 2] = ["peer-1", "peer-2"];

/// Prepares two founders of a run that ends. Returns their addresses.
fn founders(home: &Path) -> Vec<String> {
    let args = SwarmArgs {
        peers: 2,
        text: vec![text(home)],
        seed: 0,
        dir: Some(home.join("swarm")),
        cheat: Vec::new(),
        algorithm: None,
        sets: SETS.map(str::to_owned).to_vec(),
    };
    let mut swarm = prepare(&args, &Progress::new(true)).unwrap();
    swarm.config.training.insert(END_TOKENS.to_owned(), TOKENS.into());
    let address = |dir: &PeerDir| {
        dir.write_run_config(&swarm.config).unwrap();
        dir.peer_file().unwrap().bind.unwrap().to_string()
    };
    swarm.peers.iter().map(|peer| address(&peer.dir)).collect()
}

/// Waits until a peer has stopped with exit code 0. Returns its last event `run_ended`.
fn end_of(home: &Path, name: &str, mut peer: Running) -> Value {
    assert_eq!(ends_within(&mut peer.0, 400), Some(0), "{name}: {}", said(home, name));
    assert!(said(home, name).contains("The run has ended after"));
    events(home, name, "run_ended").pop().unwrap()
}

#[test]
fn peers_end_their_run_with_one_model_and_a_statement_of_all_points() {
    let home = tempfile::tempdir().unwrap();
    let addresses = founders(home.path());
    let home = &home.path().join("swarm");
    let founder = |at: usize| start(home, NAMES[at], &addresses[at], &["join", "--dir", NAMES[at]]);
    let [first, second] = [0, 1].map(founder);
    let ends = [end_of(home, NAMES[0], first), end_of(home, NAMES[1], second)];
    let trained = decided(home, NAMES[0]).pop().unwrap();
    assert_eq!(trained["round"], ends[0]["trained_round"]);
    let before = ends[0]["tokens"].as_i64().unwrap() - trained["tokens"].as_i64().unwrap();
    assert!(
        before < TOKENS && ends[0]["tokens"].as_i64() >= Some(TOKENS),
        "{}",
        ends[0]
    );
    for (end, name) in ends.iter().zip(NAMES) {
        assert_eq!(
            (&end["model_root"], &end["contested"]),
            (&trained["model_root"], &false.into())
        );
        assert!(end["points"].as_u64() > Some(0) && end["unproven_points"] == 0, "{end}");
        assert!(status_says(home, name, &["ended", "final points"]));
        let verified = murmur(home, &["ledger", "verify", "--dir", name]);
        assert!(verified.status.success(), "{}", stderr(&verified));
    }
    let accepted = Accepted::read(&PeerDir::new(home.join(NAMES[1]))).unwrap();
    let last = accepted.statements.last().unwrap();
    assert!(last.is_strong() && last.statement.points == accepted.all_points);
    wait(home, NAMES[0], &["ended", "healthy"]);
    let more = ["wait", "--dir", NAMES[0], "--until", "tokens>9000"];
    refused(home, &more, 1, &["has ended", "tokens>9000"]);

    // A founder that starts again serves the end to a newcomer.
    let again = founder(0);
    let ticket = || murmur(home, &["ticket", "--dir", NAMES[0]]);
    until(home, "a ticket", 120, || ticket().status.success());
    let ticket = String::from_utf8(ticket().stdout).unwrap();
    let late = end_of(home, "late", up(home, "late", &["join", ticket.trim()]));
    assert_eq!(
        (&late["model_root"], &late["points"]),
        (&trained["model_root"], &0.into())
    );
    interrupt(&again);
    assert_eq!(end_of(home, NAMES[0], again)["round"], late["round"]);
    let evaluated = murmur(home, &["eval", "--dir", "late", "--json"]);
    assert_eq!(json(&evaluated)["round"], late["round"]);
}
