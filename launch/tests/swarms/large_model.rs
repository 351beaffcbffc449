//! A model so large that audits check only a sample of each accumulator (what a member has learned but not sent yet).

use serde_json::Value;

use crate::common::{
    decided, events, free_port, json, leave, murmur, run_file, said, start, stderr, until, up, wait, wait_for_rounds,
};

/// Rounds take as long as one training step, so auditors get many of them.
const SETTINGS: &str = r#"
max_inner_steps = 1
[timing]
train_secs = 8.0
[verification]
audit_permille = 500
verdict_rounds = 20
[storage]
snapshot_rounds = 16
"#;

#[test]
fn a_member_keeps_few_accumulators_and_can_still_be_audited_after_a_crash() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "large", SETTINGS);
    // 1.7 million parameters.
    let address = free_port();
    let a = start(
        home,
        "a",
        &address,
        &["new", "run.toml", "--set", "model.ffn=18000", "--dir", "a"],
    );
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    // One member streams its model, and the other does not. Their audits of each other must still match.
    let b = up(home, "b", &["join", ticket.trim(), "--stream-blocks"]);
    wait(home, "a", &["members>=2"]);
    wait_for_rounds(home, "b", 8);
    for waited in 0.. {
        if events(home, "a", "audit").len() >= 3 {
            break;
        }
        assert!(waited < 100, "no audits: {}", said(home, "a"));
        wait_for_rounds(home, "a", 1);
    }
    let audits = events(home, "a", "audit");
    assert!(audits.iter().all(|one| one["verdict"] == "match"), "{audits:?}");
    drop(a); // kills the process
    // The blob store is lost too, so the samples must come from their own files.
    std::fs::remove_dir_all(home.join("a/blobs")).unwrap();

    // Three files are needed. The thread that deletes the others may be some rounds behind.
    let files = std::fs::read_dir(home.join("a/accumulator/0")).unwrap().count();
    assert!(files <= 6, "{files} accumulators");
    let me = events(home, "a", "started")[0]["peer"].clone();
    let mut counted = decided(home, "a");
    counted.retain(|round| round["contributors"].as_array().unwrap().contains(&me));
    // Takes a round that the other member has not audited, if there is one. Then only these files have its samples.
    let mut audited = events(home, "b", "audit");
    audited.retain(|audit| audit["member"] == me);
    let old = &counted[counted.len() - 8..counted.len() - 3];
    let is_unaudited = |round: &&Value| audited.iter().all(|audit| audit["round"] != round["round"]);
    let old = old.iter().rfind(is_unaudited).unwrap_or(&old[0])["round"].to_string();
    let audit = |dir| {
        let round = ["--round", &old, "--member", me.as_str().unwrap()];
        murmur(
            home,
            &[&["audit", "--dir", dir, "--json", "--fetch"], &round[..]].concat(),
        )
    };
    let output = audit("a");
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(json(&output)["verdict"], "match");

    // After a restart, a thread puts the samples into the blob store again, and others can fetch them.
    leave(home, "b", b);
    let _a = start(home, "a", &address, &["join", "--dir", "a"]);
    until(home, "the other member can audit the round", 60, || {
        audit("b").status.success()
    });
}

#[test]
fn audits_start_from_a_trailing_model_and_not_from_the_last_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "trail", SETTINGS);
    // With 2.3 million parameters, a peer keeps no copies of its last rounds.
    let sets = [
        "model.ffn=24000",
        "verification.audit_permille=1000",
        "storage.snapshot_rounds=64",
    ];
    let sets = sets.map(|set| format!("--set={set}"));
    let log = "--log=murmur::peer::compute::auditor=debug";
    let new = ["new", "run.toml", "--unsafe-economics", log];
    let _a = up(home, "a", &[&new[..], &sets.each_ref().map(String::as_str)].concat());
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let _b = up(home, "b", &["join", ticket.trim()]);
    let is_short = |line: &str| {
        let round: u64 = line.split_once("audit{round=")?.1.split_once(' ')?.0.parse().ok()?;
        let records: u64 = line.split_once("needs outer steps records=")?.1.parse().ok()?;
        Some(records + 8 < (round - 1) % 64)
    };
    until(home, "an audit saves eight outer steps", 180, || {
        said(home, "a").lines().any(|line| is_short(line) == Some(true))
    });
    let has_verdict = || !events(home, "a", "audit").is_empty();
    until(home, "a verdict", 180, has_verdict);
    assert!(events(home, "a", "audit").iter().all(|one| one["verdict"] == "match"));
}
