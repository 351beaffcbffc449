//! Two peers train one model and have the same ledger. They notice files that somebody changed on the disk, and repair
//! them.

use std::fs;
use std::path::Path;

use crate::common::{self, Running, copy, ends_within, events, json, murmur, refused, said, start, stderr, wait};
use serde_json::Value;

/// A round has more work than the peers can do. So it takes about a second on every machine, and the second peer has
/// time to join.
const RUN: &str = r#"
name = "two"
text = ["text.txt"]
[model]
dim = 64
layers = 2
heads = 2
ffn = 128
[training]
seq_len = 64
batch_sequences = 4
max_inner_steps = 1000
[membership]
round_batches = 2000
regroup_secs = 4.0
[timing]
train_secs = 1.0
collect_secs = 5.0
[storage]
snapshot_rounds = 2
"#;

/// The last round before the peers stop for the first time, and for the second time.
const ROUNDS: [&str; 2] = ["20", "26"];

fn ends_well(home: &Path, name: &str, mut peer: Running) {
    assert_eq!(ends_within(&mut peer.0, 90), Some(0), "{name}: {}", said(home, name));
}

/// Returns each round in a peer's log, with the hashes of its record and of the model after it.
fn told(home: &Path, name: &str) -> Vec<(u64, Value, Value)> {
    let rounds = events(home, name, "round_decided").into_iter();
    rounds
        .map(|line| {
            (
                line["round"].as_u64().unwrap(),
                line["record"].clone(),
                line["model_root"].clone(),
            )
        })
        .collect()
}

#[test]
fn two_peers_hold_one_model_and_one_ledger_and_what_was_changed_is_found() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::text(home);
    fs::write(home.join("run.toml"), RUN).unwrap();
    let ports = [common::free_port(), common::free_port()];
    let first = start(
        home,
        "a",
        &ports[0],
        &[
            "new",
            "run.toml",
            "--dir",
            "a",
            "--rounds",
            ROUNDS[0],
            "--name",
            "Zoë's attic",
        ],
    );
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let ticket = ticket.trim();
    let second = start(
        home,
        "b",
        &ports[1],
        &["join", ticket, "--dir", "b", "--rounds", ROUNDS[0], "--name", "cellar"],
    );
    wait(home, "a", &["members>=2"]);
    wait(home, "b", &["members>=2", "tokens>=1"]);
    for name in ["a", "b"] {
        let status = json(&murmur(home, &["status", "--dir", name, "--json"]));
        assert_eq!(
            (&status["name"], status["members"].as_array().unwrap().len()),
            (&Value::from("two"), 2)
        );
    }
    ends_well(home, "a", first);
    ends_well(home, "b", second);

    both_trained(home);
    both_show_the_names(home, ["Zoë's attic", "cellar"]);
    let roots = both_verify(home);
    points_are_told(home);
    a_changed_byte_is_named(home);
    another_run_is_refused(home, ticket);
    a_changed_snapshot_heals(home, &ports);
    both_show_the_names(home, ["Zoë's attic", "語 lab"]);
    assert_ne!(both_verify(home), roots, "the second act brought new records");
}

/// Checks that at least three rounds count the work of both peers, and that their logs agree.
fn both_trained(home: &Path) {
    let (a, b) = (told(home, "a"), told(home, "b"));
    let shared = b.iter().filter(|line| a.contains(line)).count();
    assert_eq!(shared, b.len(), "a: {a:?}\nb: {b:?}");
    let together = events(home, "b", "round_decided")
        .iter()
        .filter(|line| line["contributors"].as_array().unwrap().len() == 2)
        .count();
    assert!(together >= 3, "only {together} rounds count both: {}", said(home, "b"));
}

/// Checks that each stopped peer shows both names, each after its member's id.
fn both_show_the_names(home: &Path, names: [&str; 2]) {
    for (peer, name) in ["a", "b"].into_iter().zip(names) {
        let id = events(home, peer, "started")[0]["peer"].as_str().unwrap().to_owned();
        for dir in ["a", "b"] {
            assert_eq!(
                json(&murmur(home, &["status", "--dir", dir, "--json"]))["names"][&id],
                name
            );
            let ledger = json(&murmur(home, &["ledger", "show", "--dir", dir, "--json"]));
            let members = ledger["members"].as_array().unwrap();
            assert!(
                members.iter().any(|one| one["id"] == id && one["name"] == name),
                "{ledger}"
            );
            for command in [&["status"][..], &["ledger", "show"]] {
                let text = String::from_utf8(murmur(home, &[command, &["--dir", dir]].concat()).stdout).unwrap();
                let row = text.lines().rfind(|line| line.trim_start().starts_with(&id[..10]));
                assert!(row.is_some_and(|row| row.contains(name)), "{text}");
            }
        }
    }
    for (name, words) in [("a\u{202e}b", "U+202E"), (&"a".repeat(33), "at most 32 characters")] {
        refused(home, &["join", "--dir", "a", "--name", name], 2, &["--name", words]);
    }
}

fn both_verify(home: &Path) -> Value {
    let [mut a, mut b] = ["a", "b"].map(|name| json(&murmur(home, &["ledger", "verify", "--dir", name, "--json"])));
    for report in [&mut a, &mut b] {
        assert_eq!(report["ok"], true, "{report}");
        report["secs"] = Value::Null;
    }
    assert_eq!(a, b);
    a
}

/// Checks that each member's history adds up to its points, and that an exported model names its contributors.
fn points_are_told(home: &Path) {
    let report = |args: &[&str]| json(&murmur(home, &[args, &["--dir", "a", "--json"]].concat()));
    let shown = report(&["ledger", "show"]);
    for member in shown["members"].as_array().unwrap() {
        let id = &member["id"].as_str().unwrap()[..10];
        let told = report(&["ledger", "show", "--member", id]);
        let lines = told["lines"].as_array().unwrap().iter();
        let sum: i64 = lines.map(|line| line["points"].as_i64().unwrap()).sum();
        assert_eq!(Some(sum), member["provisional"].as_i64(), "{told}");
    }
    // Points become final after 1,500 rounds.
    let payout = report(&["payout", "--round", "3"]);
    assert!(payout["round"] == 3 && payout["points"] == 0, "{payout}");
    assert!(murmur(home, &["export", "--dir", "a", "model"]).status.success());
    let [card, table] = ["README.md", "contributors.csv"].map(|name| fs::read_to_string(home.join("model").join(name)));
    assert!(card.unwrap().contains("contributors.csv"));
    assert!(table.unwrap().lines().count() > 1);
}

/// The hash of the model after round r is in record r + 1. This test changes a byte of it in each place where the
/// database has it, and `murmur ledger verify` must name record r + 1.
fn a_changed_byte_is_named(home: &Path) {
    let (round, _, root) = told(home, "b").into_iter().nth(2).unwrap();
    let root: Vec<u8> = (0..32)
        .map(|i| u8::from_str_radix(&root.as_str().unwrap()[2 * i..2 * i + 2], 16).unwrap())
        .collect();
    let bytes = fs::read(home.join("b/records.redb")).unwrap();
    let places: Vec<usize> = (0..bytes.len() - 32).filter(|at| bytes[*at..at + 32] == root).collect();
    let mut named = 0;
    copy(&home.join("b"), &home.join("copy"));
    for place in places {
        let mut changed = bytes.clone();
        changed[place + 7] ^= 1;
        fs::write(home.join("copy/records.redb"), &changed).unwrap();
        let output = murmur(home, &["ledger", "verify", "--dir", "copy", "--json"]);
        let report = json(&output);
        // The database may also have these bytes in a page that it no longer uses. Nobody reads that page.
        if report["ok"] == true {
            continue;
        }
        assert_eq!(output.status.code(), Some(1));
        assert_eq!(report["first_bad"]["round"], round + 1, "{report}");
        assert!(
            stderr(&output).contains(&format!("record {}", round + 1)),
            "{}",
            stderr(&output)
        );
        named += 1;
    }
    assert!(named > 0, "no byte of record {} was found", round + 1);

    // The same after a kill, which leaves a mark in the database that a repair is due. The check must not repair the
    // database, because that could remove the changed record.
    let place = bytes.windows(32).position(|window| window == root).unwrap();
    let mut changed = bytes;
    changed[9] |= 2;
    fs::write(home.join("copy/records.redb"), &changed).unwrap();
    let whole = json(&murmur(home, &["ledger", "verify", "--dir", "copy", "--json"]));
    assert_eq!(whole["ok"], true, "{whole}");
    changed[place] ^= 1;
    fs::write(home.join("copy/records.redb"), &changed).unwrap();
    let report = json(&murmur(home, &["ledger", "verify", "--dir", "copy", "--json"]));
    assert!(
        report["ok"] == true || report["first_bad"]["round"] == round + 1,
        "{report}"
    );
    fs::remove_dir_all(home.join("copy")).unwrap();
}

/// If one character of `run.toml` changes, the run's id changes, too. Then the ticket and the records no longer fit the
/// directory.
fn another_run_is_refused(home: &Path, ticket: &str) {
    copy(&home.join("b"), &home.join("other"));
    let config = fs::read_to_string(home.join("other/run.toml")).unwrap();
    fs::write(home.join("other/run.toml"), config.replacen("\"two\"", "\"twp\"", 1)).unwrap();
    refused(
        home,
        &["join", ticket, "--dir", "other"],
        2,
        &["other", "the ticket is for run", "--dir"],
    );
    let report = json(&murmur(home, &["ledger", "verify", "--dir", "other", "--json"]));
    assert_eq!(
        (&report["ok"], &report["first_bad"]["round"]),
        (&Value::from(false), &Value::from(1))
    );
    fs::remove_dir_all(home.join("other")).unwrap();
}

/// Changes one byte in every snapshot of a stopped peer. When the peer starts again, it says that they are damaged,
/// deletes them, and gets the same model as the other peer.
fn a_changed_snapshot_heals(home: &Path, ports: &[String; 2]) {
    let mut changed = 0;
    for entry in fs::read_dir(home.join("b/snapshots")).unwrap().flatten() {
        if entry.path().extension().is_some_and(|ending| ending == "safetensors") {
            let mut bytes = fs::read(entry.path()).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(entry.path(), bytes).unwrap();
            changed += 1;
        }
    }
    assert!(changed >= 2, "{changed} snapshots");
    refused(home, &["generate", "--dir", "b", "x"], 1, &["current.safetensors"]);
    let first = start(home, "a", &ports[0], &["join", "--dir", "a", "--rounds", ROUNDS[1]]);
    let second = start(
        home,
        "b",
        &ports[1],
        &["join", "--dir", "b", "--rounds", ROUNDS[1], "--name", "語 lab"],
    );
    ends_well(home, "a", first);
    ends_well(home, "b", second);
    assert!(
        said(home, "b").contains("is damaged; this peer deletes it"),
        "{}",
        said(home, "b")
    );
    let (a, b) = (told(home, "a"), told(home, "b"));
    assert_eq!(a.last(), b.last());
}

#[test]
fn a_peer_logs_its_training_while_the_round_is_still_undecided() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::tiny_run(home);
    let _founder = common::up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let mut second = common::up(home, "b", &["join", ticket.trim()]);
    wait(home, "b", &["members>=2", "tokens>=1"]);
    second.0.kill().unwrap();

    let newest = |kind| events(home, "a", kind).last().and_then(|event| event["round"].as_u64());
    common::until(home, "the log has the round that waits for the other peer", 30, || {
        newest("round_trained") > newest("round_decided")
    });
}
