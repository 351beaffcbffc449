//! Eleven of twelve peers are killed at once, and the last one continues alone. The eleven start again on the ports
//! that they had before, so all peers find each other, and the work of all counts again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::common::{self, decided, ends_within, events, json, murmur, said, stderr, until, up, wait};
use serde_json::Value;

/// The model is tiny, because twelve peers share one machine. A round takes about three seconds. Before the last peer
/// continues alone, it waits for the others: `collect_secs` + `fetch_secs` + `regroup_secs` x `regroup_minority_factor`
/// = 3 + 2 + 4 x 2 = 13 s. With the defaults of a run, this takes four minutes.
const RUN: &str = r#"
max_inner_steps = 80
[membership]
round_batches = 240
weight_delay = 1
weight_window = 6
regroup_secs = 4.0
regroup_minority_factor = 2.0
[timing]
train_secs = 2.0
collect_secs = 3.0
fetch_secs = 2.0
view_timeout_secs = 1.0
[storage]
snapshot_rounds = 4
"#;

/// The number of peers, and the index of the one that survives. Peer 0 created the run.
const PEERS: usize = 12;
const LAST: usize = 11;
/// The longest time until the last peer decides a record alone.
const ALONE_SECS: u64 = 60;

fn name(i: usize) -> String {
    format!("p{i}")
}

fn time(line: &Value) -> f64 {
    line["t"].as_f64().unwrap()
}

fn round(line: &Value) -> u64 {
    line["round"].as_u64().unwrap()
}

fn now() -> f64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.unwrap().as_secs_f64()
}

/// Returns the id of each peer.
fn ids(home: &Path) -> BTreeMap<usize, String> {
    let id = |i: usize| {
        events(home, &name(i), "started")[0]["peer"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    (0..PEERS).map(|i| (i, id(i))).collect()
}

/// Returns whether a peer's log counts all of these members in rounds that it decided after `since`.
fn counts(home: &Path, i: usize, whom: &BTreeSet<String>, since: f64) -> bool {
    let counted: BTreeSet<String> = decided(home, &name(i))
        .iter()
        .filter(|line| time(line) > since)
        .flat_map(|line| line["contributors"].as_array().unwrap().clone())
        .map(|id| id.as_str().unwrap().to_owned())
        .collect();
    counted.is_superset(whom)
}

#[test]
#[ignore = "nightly"]
fn one_of_twelve_survives_and_the_eleven_that_come_back_all_count_again() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::run_file(home, "twelve", RUN);
    let mut peers = vec![up(home, &name(0), &["new", "run.toml"])];
    wait(home, &name(0), &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "p0"]).stdout).unwrap();
    peers.extend((1..PEERS).map(|i| up(home, &name(i), &["join", ticket.trim()])));
    until(home, "twelve members", 120, || {
        decided(home, &name(LAST))
            .last()
            .is_some_and(|line| line["contributors"].as_array().unwrap().len() >= 9)
    });
    let ids = ids(home);
    let all: BTreeSet<String> = ids.values().cloned().collect();
    let before = now();
    until(home, "all twelve counted", 60, || {
        counts(home, LAST, &all, before - 12.0)
    });

    let killed = now();
    for peer in &mut peers[..LAST] {
        peer.0.kill().unwrap();
    }
    for peer in &mut peers[..LAST] {
        peer.0.wait().unwrap();
    }
    let took = until(home, "the last one goes on", ALONE_SECS, || {
        decided(home, &name(LAST))
            .iter()
            .any(|line| time(line) > killed && line["contributors"].as_array().unwrap().len() == 1)
    });
    println!(
        "the last of {PEERS} decided alone {:.1} s after the others were killed (at most 60)",
        took
    );

    let back = now();
    peers.splice(..LAST, (0..LAST).map(|i| up(home, &name(i), &["join"])));
    let took = until(home, "all twelve counted again", 90, || counts(home, LAST, &all, back));
    let eleven: BTreeSet<String> = (0..LAST).map(|i| ids[&i].clone()).collect();
    let (rounds, secs) = rounds_to_count(home, &eleven, back);
    println!(
        "all {PEERS} counted {:.1} s after the eleven were started, within {rounds} rounds and {secs:.1} s",
        took
    );
    // On a fast machine, several rounds pass while the eleven start.
    assert!(rounds <= 3 || secs < 10.0, "{rounds} rounds, {secs:.1} s");
    let done = decided(home, &name(LAST)).last().map(round).unwrap() + 2;
    until(home, "two rounds more", 60, || {
        (0..PEERS).all(|i| decided(home, &name(i)).last().is_some_and(|line| round(line) >= done))
    });
    for peer in &peers {
        common::interrupt(peer);
    }
    for (i, mut peer) in peers.into_iter().enumerate() {
        assert_eq!(
            ends_within(&mut peer.0, 60),
            Some(0),
            "{}: {}",
            name(i),
            said(home, &name(i))
        );
    }
    roots_are_equal(home, done);
}

/// Checks that all peers have the same record and model after every round since `from`, and that the ledgers of the
/// first and the last peer are valid.
fn roots_are_equal(home: &Path, from: u64) {
    let mut told: BTreeMap<u64, [Value; 3]> = BTreeMap::new();
    for i in 0..PEERS {
        for (round, line) in chain(home, i).split_off(&from) {
            let this = ["branch", "record", "model_root"].map(|field| line[field].clone());
            let known = told.entry(round).or_insert_with(|| this.clone());
            assert_eq!(*known, this, "{} differs in round {round}", name(i));
        }
    }
    assert!(!told.is_empty());
    for i in [0, LAST] {
        let output = murmur(home, &["ledger", "verify", "--dir", &name(i), "--json"]);
        assert_eq!(json(&output)["ok"], true, "{}", stderr(&output));
    }
}

/// Returns the log line of each round in a peer's chain. If the peer changed to another branch (a separate continuation
/// of the run after a split), the rounds of the new branch replace those of the old one.
fn chain(home: &Path, i: usize) -> BTreeMap<u64, Value> {
    let mut chain = BTreeMap::new();
    for line in decided(home, &name(i)) {
        chain.split_off(&round(&line));
        chain.insert(round(&line), line);
    }
    chain
}

/// Returns the number of rounds until all of these members were counted, from the first round that counted one of them,
/// and the seconds between the first and the last of these rounds.
fn rounds_to_count(home: &Path, whom: &BTreeSet<String>, since: f64) -> (usize, f64) {
    let mut missing = whom.clone();
    let lines = chain(home, LAST).into_values().filter(|line| time(line) > since);
    let counted = lines.map(|line| {
        let contributors = line["contributors"].as_array().unwrap().clone();
        let named = contributors.into_iter().map(|id| id.as_str().unwrap().to_owned());
        (
            time(&line),
            named.filter(|id| whom.contains(id)).collect::<BTreeSet<String>>(),
        )
    });
    let rounds = counted.skip_while(|(_, counted)| counted.is_empty());
    let rounds = rounds.take_while(|(_, counted)| {
        let more = !missing.is_empty();
        missing.retain(|id| !counted.contains(id));
        more
    });
    let times: Vec<f64> = rounds.map(|(at, _)| at).collect();
    (times.len(), times.last().map_or(0.0, |last| last - times[0]))
}

#[test]
#[ignore = "nightly"]
fn peers_of_a_halted_run_are_neither_healthy_nor_its_only_member() {
    use crate::common::{status_says, tiny_run};
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    // The founder keeps all votes, because the others' work gives them none in time.
    let sets = [
        "--set=membership.on_quorum_loss=halt",
        "--set=membership.weight_delay=1000",
    ];
    let a = up(home, "a", &["new", "run.toml", sets[0], sets[1]]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let [b, c] = ["b", "c"].map(|name| up(home, name, &["join", ticket.trim()]));
    wait(home, "b", &["members>=3", "healthy"]);
    wait(home, "c", &["members>=3", "healthy"]);
    drop(a);
    until(home, "the stall is named", 120, || {
        status_says(home, "b", &["The run has stalled", "of the votes answer"])
    });

    // Without stored addresses, the peer is like a joiner that has heard nobody yet.
    drop((b, c));
    std::fs::remove_file(home.join("b/met.json")).unwrap();
    let _b = up(home, "b", &["join"]);
    until(home, "the records name the other members", 60, || {
        status_says(home, "b", &["none of 2 members answers"])
    });
}
