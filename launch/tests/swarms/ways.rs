//! `murmur demo` with several training algorithms and codecs. One peer is killed and comes back, one joins, all end
//! with the same model, honest work passes its audits, and the report's figures can be recomputed.

use std::path::Path;

use super::demo::recomputed;
use crate::common::{decided, demo_story, events, json, murmur, stderr};
use serde_json::Value;

fn story(algorithm: &str, rounds: &str, sets: &[&str]) {
    let home = tempfile::tempdir().unwrap();
    told(home.path(), algorithm, rounds, sets);
}

/// Runs the demo, checks its report and returns it.
fn told(home: &Path, algorithm: &str, rounds: &str, sets: &[&str]) -> Value {
    let mut all = vec![
        "timing.train_secs=1.0",
        "timing.collect_secs=3.0",
        "timing.fetch_secs=1.5",
        "verification.audit_permille=400",
        // The killed peer must be back before its auditors stop asking, also if it starts slowly.
        "verification.verdict_rounds=16",
    ];
    all.extend(sets);
    let report = demo_story(
        home,
        &["--peers", "4", "--rounds", rounds, "--algorithm", algorithm],
        &all,
    );
    let demo = home.join("demo");
    let names = ["peer-1", "peer-2", "peer-3", "peer-4", "newcomer"];
    recomputed(&demo, &names, &report);
    let mut agreed = 0;
    for name in names {
        for audit in events(&demo, name, "audit") {
            assert_eq!(audit["verdict"], "match", "{name}: {audit}");
            agreed += 1;
        }
        let verified = json(&murmur(&demo, &["ledger", "verify", "--dir", name, "--json"]));
        assert_eq!(verified["ok"], true, "{name}: {verified}");
        let model = murmur(&demo, &["eval", "--dir", name, "--json"]);
        assert!(model.status.success(), "{name}: {}", stderr(&model));
    }
    assert!(agreed > 0, "no audit was heard of");
    report
}

#[test]
#[ignore = "nightly"]
fn diloco_with_every_value_in_eight_bits() {
    story("diloco", "12", &["training.compression.algorithm=int8"]);
}

#[test]
fn sparse_with_speed_tests_and_fewer_values_each_round() {
    let home = tempfile::tempdir().unwrap();
    let sets = [
        "timing.train_secs=1.5",
        "verification.speed_test_secs=1.5",
        "verification.speed_every=2",
        "training.compression.k=160",
        "training.compression.k_last=32",
        "training.compression.k_rounds=12",
    ];
    let report = told(home.path(), "sparse", "18", &sets);
    assert!(report["payout"]["points"].as_u64() > Some(0), "{report}");
    let demo = home.path().join("demo");
    all_heard_the_same_speeds(&demo);
    let status = murmur(&demo, &["status", "--dir", "newcomer"]);
    let status = String::from_utf8_lossy(&status.stdout).into_owned();
    assert!(status.contains("GFLOP/s"), "{status}");
    for peer in report["peers"].as_array().unwrap() {
        let share = peer["utilisation"].as_f64().unwrap();
        assert!((0.05..=1.0).contains(&share), "{peer}");
    }
    for name in ["peer-1", "newcomer"] {
        let rounds = decided(&demo, name);
        let shares = rounds.iter().map(|line| line["utilisation"].as_f64().unwrap());
        assert!(shares.clone().all(|share| (0.0..=1.0).contains(&share)), "{name}");
        assert!(shares.sum::<f64>() > 0.0, "{name}");
    }
    // Replays a member's last round from the files of each peer. At least the member has all that are needed. A round that
    // was audited may be so old that its model is deleted.
    let member = report["peers"][0]["id"].as_str().unwrap();
    let mut rounds = decided(&demo, "peer-1").into_iter();
    let round = rounds.rfind(|line| line["tokens_by"].get(member).is_some()).unwrap()["round"].to_string();
    let holders = ["peer-1", "peer-2", "peer-3", "peer-4", "newcomer"];
    let again: Vec<Value> = holders
        .iter()
        .map(|dir| {
            let args = [
                "audit",
                "--round",
                &round,
                "--member",
                member,
                "--dir",
                dir,
                "--threads",
                "1",
                "--json",
            ];
            murmur(&demo, &args)
        })
        .filter(|output| output.status.success())
        .map(|output| json(&output))
        .collect();
    assert!(!again.is_empty(), "nobody can replay round {round} of {member}");
    assert!(again.iter().all(|one| one["verdict"] == "match"), "{again:?}");
}

/// Checks that all members know the same results of speed tests. On one busy machine some of the five processes may
/// miss a deadline, but records ask all of them again and again.
fn all_heard_the_same_speeds(demo: &Path) {
    let of = |name: &str| {
        let lines = events(demo, name, "speed");
        let told = lines.iter().map(|line| {
            let asked = line["requested_in"].as_u64().unwrap();
            let gflops = line["gflops"].as_f64();
            assert!(gflops.is_none_or(|shown| shown > 0.0 && shown < 100_000.0), "{line}");
            ((asked, line["member"].as_str().unwrap().to_owned()), gflops)
        });
        told.collect::<std::collections::BTreeMap<_, _>>()
    };
    let names = ["peer-1", "peer-2", "peer-3", "peer-4", "newcomer"];
    let heard: Vec<_> = names.iter().map(|name| of(name)).collect();
    let all: std::collections::BTreeMap<_, _> = heard.iter().flatten().collect();
    for one in &heard {
        assert!(one.iter().all(|(key, shown)| all[key] == shown), "{heard:?}");
    }
    let proofs = all.values().filter(|shown| shown.is_some()).count();
    println!("{proofs} of {} proofs were given", all.len());
    assert!(proofs >= 1, "{all:?}");
}
