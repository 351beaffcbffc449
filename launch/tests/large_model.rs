//! A model so large that audits check only a sample of each accumulator (what a member has learned but not sent yet).

use crate::common::{decided, events, json, leave, murmur, run_file, said, stderr, up, wait, wait_for_rounds};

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
    let a = up(home, "a", &["new", "run.toml", "--set", "model.ffn=18000"]);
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
    let old = counted[counted.len() - 8]["round"].to_string();
    let me = me.as_str().unwrap();
    let a = up(home, "a", &["join"]);
    wait_for_rounds(home, "a", 2);
    drop(a);
    let output = murmur(
        home,
        &[
            "audit", "--dir", "a", "--round", &old, "--member", me, "--json", "--fetch",
        ],
    );
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(json(&output)["verdict"], "match");
    leave(home, "b", b);
}
