//! Members of a run of real peers change its settings, pause it, and go back to an earlier model.

use std::path::Path;

use serde_json::Value;

use crate::common::{
    decided, events, json, leave, murmur, refused, run_file, said, status_says, stderr, text, until, up, wait,
    wait_for_rounds,
};

/// Runs a command that must succeed, and returns its JSON.
fn answer(home: &Path, args: &[&str]) -> Value {
    let output = murmur(home, &[args, &["--json"]].concat());
    assert!(output.status.success(), "{args:?}: {}", stderr(&output));
    json(&output)
}

fn propose(home: &Path, name: &str, args: &[&str]) -> String {
    let proposed = answer(
        home,
        &[&["propose", "--dir", name, "--yes", "--reason", "a test"], args].concat(),
    );
    proposed["id"].as_str().unwrap().to_owned()
}

/// Waits for a peer's event about an amendment.
fn event(home: &Path, name: &str, kind: &str, id: &str) -> Value {
    let find = || events(home, name, kind).into_iter().find(|event| event["id"] == id);
    until(home, &format!("{kind} at {name}"), 150, || find().is_some());
    find().unwrap()
}

#[test]
fn the_rescue_demo_ruins_a_model_restores_it_adds_a_text_and_ends() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    let mut args = vec!["demo", "--rescue", "--json", "--text", "text.txt", "--dir", "demo"];
    // Idle rounds and rounds with full quotas end when all have delivered, so the long deadlines cost no time.
    let sets = [
        "model.dim=64",
        "model.layers=2",
        "model.heads=2",
        "model.ffn=128",
        "training.seq_len=64",
        "membership.round_batches=24",
        "membership.regroup_secs=300",
        "timing.view_timeout_secs=30",
        "training.schedule.warmup_tokens=10000",
    ];
    args.extend(sets.iter().flat_map(|set| ["--set", set]));
    let output = murmur(home, &args);
    assert!(output.status.success(), "{}", stderr(&output));
    let (report, demo) = (json(&output), &home.join("demo"));
    assert_eq!(report["exit_codes"], serde_json::json!([0, 0, 0, 0]));
    let rollback = &report["amendments"][1];
    let root_after = |round: &Value| {
        let rounds = decided(demo, "peer-3");
        rounds
            .iter()
            .find(|event| event["round"] == *round)
            .map(|event| event["model_root"].clone())
    };
    let (round, root) = (&rollback["restore"]["round"], &rollback["restore"]["model_root"]);
    assert_eq!(root_after(&rollback["round"]).as_ref(), Some(root));
    assert!(*round == 0 || root_after(round).as_ref() == Some(root), "{rollback}");
    let audits = events(demo, "peer-1", "audit");
    assert!(audits.iter().all(|audit| audit["verdict"] == "match"), "{audits:?}");
    assert!(
        audits
            .iter()
            .any(|audit| audit["round"].as_u64() > rollback["round"].as_u64())
    );
    let evaluations = (1..=4).flat_map(|n| events(demo, &format!("peer-{n}"), "set_eval"));
    assert!(evaluations.filter(|event| event["set"] == "sums").count() > 0);
}

#[test]
fn a_member_objects_a_pause_holds_and_a_later_peer_gets_the_restored_model() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let rest = "\nmax_inner_steps = 8\n[membership]\nround_batches = 8000\nregroup_secs = 300\n[timing]\ntrain_secs = 2.0\n[storage]\nsnapshot_rounds = 1000";
    run_file(home, "steered", rest);
    let founder = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=2"]);
    let ticket = || String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let ask = ["propose", "--dir", "a", "--reason", "a test"];
    let next_protocol = format!("protocol={}", coordinatorless::config::PROTOCOL + 1);
    for (args, words) in [
        (&["--set", "training.optimizer.lr=0.001"][..], "--yes"),
        (&["--yes", "--set", "training.optimizer.lr=7"], "at most 1"),
        (&["--yes", "--set", "training.seq_len=64"], "successor"),
        (&["--yes", "--set", &next_protocol], "update Murmur"),
        (&["--yes", "--restore", "1"], "multiple of 1000"),
        (&["--yes"], "changes nothing"),
    ] {
        refused(home, &[&ask, args].concat(), 2, &[words]);
    }

    // The founder has all votes, so its amendments pass at once.
    let id = propose(
        home,
        "a",
        &[
            "--restore",
            "0",
            "--set",
            "paused=true",
            "--set",
            "training.compression.k=512",
        ],
    );
    let restored = event(home, "a", "amendment_passed", &id);
    until(home, "the pause", 60, || {
        status_says(home, "a", &["paused the run", "compression.k from"])
    });
    let own_id = answer(home, &["status", "--dir", "a"])["me"]["id"]
        .as_str()
        .unwrap()
        .to_owned();
    // An earlier round is replayed with the earlier number of values.
    let first = (restored["round"].as_u64().unwrap() - 1).to_string();
    answer(home, &["audit", "--dir", "a", "--round", &first, "--member", &own_id]);
    let member = up(home, "b", &["join", ticket().trim(), "--follow", &own_id[..10]]);
    wait(home, "b", &["members>=2"]);
    let root = || answer(home, &["status", "--dir", "b"])["model_root"].clone();
    until(home, "the first model", 60, || {
        root() == restored["restore"]["model_root"]
    });
    let last = decided(home, "a").pop().unwrap();
    assert_eq!(last["round"], restored["round"], "nobody trains in a pause");

    let id = propose(home, "a", &["--set", "paused=false"]);
    event(home, "b", "amendment_passed", &id);
    let has_veto = || {
        let status = answer(home, &["status", "--dir", "a"]);
        let mut members = status["members"].as_array().unwrap().iter();
        members.any(|one| one["id"] != own_id && one["weight"].as_f64() > Some(0.4))
    };
    until(home, "the second member's weight", 150, has_veto);
    let typo = answer(
        home,
        &[&ask[..], &["--yes", "--set", "training.optimizer.lr=0.2"]].concat(),
    );
    assert!(
        typo["open"]["yes"].as_f64() > Some(0.0),
        "the tally has the author's vote: {typo}"
    );
    let typo = typo["id"].as_str().unwrap();
    event(home, "b", "amendment_followed", typo);
    refused(home, &["vote", typo, "no", "--dir", "a"], 2, &["withdraw"]);
    refused(home, &["vote", typo, "withdraw", "--dir", "b"], 2, &["only its author"]);
    answer(home, &["vote", typo, "withdraw", "--dir", "a"]);
    event(home, "b", "amendment_closed", typo);
    refused(home, &["vote", typo, "yes", "--dir", "b"], 2, &["no open amendment"]);

    let id = propose(home, "a", &["--set", "training.optimizer.lr=0.5"]);
    event(home, "b", "amendment_followed", &id);
    assert!(said(home, "b").contains(&format!("To object: murmur vote {} no", &id[..10])));
    assert_eq!(
        answer(home, &["vote", &id[..6], "no", "--dir", "b"])["open"]["vote"],
        false
    );
    refused(home, &["vote", &id, "yes", "--dir", "b"], 2, &["already voted no"]);
    let objections = || answer(home, &["status", "--dir", "a"])["amendments"]["open"][0]["no"].as_f64();
    until(home, "the objection", 60, || objections() > Some(0.0));
    assert!(status_says(home, "a", &["No: ", "cannot pass"]));

    // A pause needs no wait, and the open amendment lapses with it.
    let pause = propose(home, "a", &["--set", "paused=true"]);
    assert_eq!(event(home, "b", "amendment_voted", &pause)["yes"], true);
    event(home, "b", "amendment_closed", &id);
    event(home, "b", "amendment_passed", &pause);
    let id = propose(home, "b", &["--set", "paused=false"]);
    event(home, "a", "amendment_opened", &id);
    answer(home, &["vote", &id, "yes", "--dir", "a"]);
    wait_for_rounds(home, "b", 2);
    leave(home, "b", member);
    leave(home, "a", founder);
    let rounds = decided(home, "a");
    let worked = rounds.iter().rfind(|event| {
        event["tokens_by"].get(&own_id).is_some() && event["round"] != rounds[rounds.len() - 1]["round"]
    });
    answer(
        home,
        &[
            "audit",
            "--dir",
            "a",
            "--round",
            &worked.unwrap()["round"].to_string(),
            "--member",
            &own_id,
        ],
    );
    assert_eq!(
        answer(home, &["ledger", "show", "--dir", "b"])["members"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    answer(home, &["ledger", "verify", "--dir", "b"]);
    refused(home, &["vote", &id, "yes", "--dir", "b"], 2, &["must be running"]);
}
