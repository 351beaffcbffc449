//! Peers whose exchange takes far longer than `collect_secs`.

use crate::common::{self, decided, free_port, start, until, wait};
use serde_json::Value;

/// An update has 170 kB.
const RUN: &str = r#"
name = "slow"
text = ["text.txt"]
model = "demo"
[training]
compression.k = 2048
seq_len = 16
batch_sequences = 1
max_inner_steps = 1
optimizer.kind = "adamw"
[timing]
train_secs = 1.2
[membership]
weight_delay = 1
weight_window = 6
[verification]
audit_permille = 0
"#;
const COLLECT_SECS: f64 = 1.5;
const NAMES: [&str; 3] = ["a", "b", "c"];

#[test]
fn all_members_count_when_the_exchange_takes_three_times_the_deadline() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::text(home);
    std::fs::write(home.join("run.toml"), RUN).unwrap();
    let ports = NAMES.map(|_| free_port());
    let peer = |at: usize, args: &[&str]| start(home, NAMES[at], &ports[at], &[args, &["--dir", NAMES[at]]].concat());
    let is_full = |round: &Value| round["contributors"].as_array().unwrap().len() == NAMES.len();

    let founder = peer(0, &["new", "run.toml", "--unsafe-economics"]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(common::murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let joiners = [1, 2].map(|at| peer(at, &["join", ticket.trim()]));
    until(home, "all have weight", 120, || {
        decided(home, "a").iter().filter(|round| is_full(round)).count() >= 8
    });
    drop((founder, joiners));

    let before = decided(home, "a").len();
    let _slow = [0, 1, 2].map(|at| peer(at, &["join", "--max-upload", "60000"]));
    // A restarted peer may report a round that was decided before it was killed, and may begin later than the others.
    let rounds = || decided(home, "a").split_off(before);
    let is_slow = |round: &Value| round["round_secs"].as_f64().unwrap() > 3.0 * COLLECT_SECS;
    until(home, "two slow rounds in a row count all members", 120, || {
        let counts = |round: &Value| is_full(round) && is_slow(round);
        rounds().windows(2).any(|two| two.iter().all(counts))
    });
}
