//! `murmur audit --round`: peers recompute the work of honest members and of cheats from the data in their directories.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::{self, SMALL, events, json, leave, murmur, refused, stderr, up};
use serde_json::Value;

/// Rounds are short, so that a dispute (after an accusation, all voters audit the round) takes seconds. Auditors check
/// every contribution, and peers delete no data.
const DISPUTED: [&str; 5] = [
    "timing.train_secs=0.6",
    "timing.collect_secs=4.0",
    "timing.fetch_secs=1.5",
    "verification.audit_permille=1000",
    "storage.snapshot_rounds=64",
];

/// Runs a short demo with these cheats and further settings, and returns the report.
fn cheated(home: &Path, cheats: &[&str], peers: &str, sets: &[&str]) -> Value {
    common::text(home);
    let mut args = vec![
        "demo", "--json", "--peers", peers, "--rounds", "16", "--text", "text.txt", "--dir", "demo", "--kill", "none",
    ];
    for cheat in cheats {
        args.extend(["--cheat", cheat]);
    }
    for set in SMALL.iter().chain(&DISPUTED).chain(sets) {
        args.extend(["--set", set]);
    }
    let output = murmur(home, &args);
    assert!(output.status.success(), "{}", stderr(&output));
    json(&output)
}

fn audit(demo: &Path, dir: &str, round: &Value, member: &str, more: &[&str]) -> (Option<i32>, Value, String) {
    let round = round.to_string();
    let args = [
        "audit",
        "--round",
        &round,
        "--member",
        member,
        "--dir",
        dir,
        "--device",
        "cpu",
        "--threads",
        "1",
        "--json",
    ];
    let output = murmur(demo, &[&args, more].concat());
    let code = output.status.code();
    let found = if output.stdout.is_empty() {
        Value::Null
    } else {
        json(&output)
    };
    (code, found, stderr(&output))
}

#[test]
fn a_dispute_is_replayed_by_those_who_hold_what_was_opened_and_an_honest_round_by_its_member() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    // An accusation has the cheat's trace only if its two replays end within half of these rounds.
    let report = cheated(home, &["skip"], "4", &["verification.verdict_rounds=20"]);
    let demo = home.join("demo");
    let caught = &report["caught"][0];
    let (cheat, round) = (caught["id"].as_str().unwrap(), &caught["round"]);

    // The peers that found the cheat. One was drawn by lot, and the others confirmed its verdict in the dispute.
    let names = ["peer-1", "peer-2", "peer-3", "peer-4", "newcomer"];
    let peers = report["peers"].as_array().unwrap();
    let name_of = |id: &Value| names[peers.iter().position(|peer| peer["id"] == *id).unwrap()];
    let lines = events(&demo, "peer-1", "audit");
    let about = |line: &&Value| line["member"] == cheat && line["round"] == *round && line["verdict"] == "mismatch";
    let mut auditors: Vec<&str> = lines
        .iter()
        .filter(about)
        .map(|line| name_of(&line["auditor"]))
        .collect();
    auditors.dedup();
    assert!(auditors.len() >= 2, "{lines:?}");
    for dir in &auditors {
        let (code, found, said) = audit(&demo, dir, round, &cheat[..12], &[]);
        assert_eq!(
            (code, found["verdict"].as_str()),
            (Some(1), Some("mismatch")),
            "{dir}: {found} {said}"
        );
        assert_eq!(found["member"], cheat);
        let distance = found["rel_l2"].as_f64().unwrap();
        assert!(distance > 5.0 * found["bound"].as_f64().unwrap(), "{found}");
        // All peers run on one machine, so every replay gives the same distance as the auditors' verdicts in the
        // records.
        let recorded = found["recorded"].as_array().unwrap();
        assert!(recorded.len() >= 2, "{found}");
        for one in recorded {
            assert!((one["rel_l2"].as_f64().unwrap() - distance).abs() < 1e-3, "{found}");
        }
        // The cheat skipped the second batch, so only its first step agrees with the replay. The accusation shows that,
        // because it contains the cheat's trace (loss and gradient norm of each training step).
        let steps: Vec<&Value> = recorded
            .iter()
            .filter(|one| one["draw"] == 0)
            .map(|one| &one["steps_agree"])
            .collect();
        assert!(steps.contains(&&Value::from(1)), "{found}");
        assert_eq!(found["steps_agree"], 1, "{found}");
    }
    // If the newcomer had worked too few rounds to vote before the ban, it lacks the cheat's accumulators (what a member
    // has learned but not sent yet). The command says so. With `--fetch`, it downloads them from a running auditor.
    let banned_at = events(&demo, "peer-1", "slashed")[0]["t"].as_f64();
    let newcomer = peers[4]["id"].as_str().unwrap();
    let rounds = events(&demo, "peer-1", "round_decided");
    let as_member = rounds
        .iter()
        .skip_while(|line| line["tokens_by"].get(newcomer).is_none());
    if as_member.filter(|line| line["t"].as_f64() <= banned_at).count() < 3 {
        let (code, found, said) = audit(&demo, "newcomer", round, cheat, &[]);
        assert_eq!((code, &found), (Some(1), &Value::Null), "{said}");
        for words in ["accumulator", "its auditors", "--fetch"] {
            assert!(said.contains(words), "{said}");
        }
        let (code, found, said) = audit(&demo, "newcomer", round, cheat, &["--fetch"]);
        assert_eq!((code, &found), (Some(1), &Value::Null), "{said}");
        assert!(
            said.contains("0 answered") && said.contains("must be running"),
            "{said}"
        );
        let starts = || events(&demo, auditors[0], "started").len();
        let (before, begun) = (starts(), Instant::now());
        let running = up(&demo, auditors[0], &["peer"]);
        while starts() == before && begun.elapsed() < Duration::from_secs(60) {
            std::thread::sleep(Duration::from_millis(100));
        }
        let (code, found, said) = audit(&demo, "newcomer", round, cheat, &["--fetch"]);
        let verdict = (code, found["verdict"].as_str());
        assert_eq!(verdict, (Some(1), Some("mismatch")), "{found} {said}");
        let recorded = found["recorded"][0]["rel_l2"].as_f64().unwrap();
        assert!((recorded - found["rel_l2"].as_f64().unwrap()).abs() < 1e-3, "{found}");
        // A peer that has only the records downloads everything else with `--fetch`.
        let blobs = demo.join("newcomer/blobs");
        std::fs::remove_dir_all(&blobs).unwrap();
        std::fs::create_dir(&blobs).unwrap();
        let own = peers[names.iter().position(|name| *name == auditors[0]).unwrap()]["id"].as_str();
        let (own, lines) = (own.unwrap(), events(&demo, "newcomer", "round_decided"));
        let counted = |line: &&Value| line["tokens_by"].get(own).is_some();
        let last = &lines.iter().rev().find(counted).unwrap()["round"];
        let (code, _, said) = audit(&demo, "newcomer", last, own, &[]);
        assert!(code == Some(1) && said.contains("cannot be built"), "{said}");
        let (code, found, said) = audit(&demo, "newcomer", last, own, &["--fetch"]);
        let verdict = (code, found["verdict"].as_str());
        assert_eq!(verdict, (Some(0), Some("match")), "{found} {said}");
        leave(&demo, auditors[0], running);
    }
    // An honest member's round matches, and the text says so.
    let honest = peers[0]["id"].as_str().unwrap();
    let last = events(&demo, "peer-1", "round_decided");
    let last = &last
        .iter()
        .rev()
        .find(|line| line["tokens_by"].get(honest).is_some())
        .unwrap()["round"];
    let (code, found, said) = audit(&demo, "peer-1", last, honest, &[]);
    assert_eq!(
        (code, found["verdict"].as_str()),
        (Some(0), Some("match")),
        "{found} {said}"
    );
    assert!(found["words"].as_str().unwrap().contains("did the work it claimed"));

    let wrong =
        |args: &[&str], words: &[&str]| refused(&demo, &[&["audit", "--dir", "peer-1"], args].concat(), 2, words);
    wrong(
        &["--round", "999", "--member", honest],
        &["--round 999", "go from round 1 to"],
    );
    wrong(
        &["--round", "3", "--member", "zz"],
        &["--member zz", "no member", &honest[..10]],
    );
    wrong(&["--round", "0", "--member", honest], &["0 is not in 1.."]);
}

/// Two peers train honestly, but lie as auditors. One accuses every member that it audits. The other approves without a
/// replay, so its made-up trace differs from the member's. The demo's report says whether both are caught and lose
/// their points, and whether nobody honest is accused. `.ci/nightly.sh` runs the slower cheats.
#[test]
#[ignore = "nightly"]
fn who_accuses_the_honest_and_who_vouches_without_a_replay_are_barred_in_a_swarm() {
    let home = tempfile::tempdir().unwrap();
    let report = cheated(home.path(), &["accuse", "guess"], "7", &[]);
    let caught: BTreeSet<&str> = report["caught"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["cheat"].as_str().unwrap())
        .collect();
    assert_eq!(
        (caught, &report["ok"]),
        (BTreeSet::from(["accuse", "guess"]), &Value::from(true)),
        "{report}"
    );
    assert_eq!(report["cheats"].as_array().unwrap().len(), 2);
    assert_eq!(report["accused_honest"].as_array().unwrap().len(), 0);
}
