//! Runs with several data sets: planned in the run file, and added by an amendment.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::common::{decided, events, json, leave, murmur, refused, run_file, said, stderr, until, up, wait};

/// Writes a text of several blocks that is unlike the first one.
fn sums(home: &Path) {
    let lines: String = (0..150_000)
        .map(|i| format!("{i}+{}={}\n", i % 89, i + i % 89))
        .collect();
    fs::write(home.join("sums.txt"), lines).unwrap();
}

/// Runs a command that must succeed, and returns its last object.
fn ask(home: &Path, line: &str) -> Value {
    let args: Vec<&str> = line.split(' ').chain(["--json"]).collect();
    let output = murmur(home, &args);
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    json(&output)
}

fn set_status(home: &Path, dir: &str, name: &str) -> Value {
    let status = ask(home, &format!("status --dir {dir}"));
    let mut sets = status["sets"].as_array().into_iter().flatten();
    sets.find(|set| set["name"] == name).cloned().unwrap_or_default()
}

#[test]
fn a_planned_stage_changes_the_text_and_each_set_has_its_loss_and_epochs() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let rest = "
        max_inner_steps = 8
        [membership]
        round_batches = 8
        [[data.sets]]
        name = 'short'
        text = 'short.txt'
        [[data.stages]]
        from_batch = 8
        mix = { main = 1, short = 3 }";
    run_file(home, "planned", rest);
    let short: String = (0..60).map(|i| format!("{i}+{i}={}\n", 2 * i)).collect();
    fs::write(home.join("short.txt"), short).unwrap();
    let a = up(home, "a", &["new", "run.toml", "--set", "held_out_permille=200"]);
    let is_named = |health: &Value| health["text"].as_str().unwrap().contains("has read its text short");
    until(home, "the short text repeats, and has a loss", 300, || {
        events(home, "a", "health").iter().any(is_named) && events(home, "a", "set_eval").len() >= 4
    });
    leave(home, "a", a);

    let sets = |batch: u64| ask(home, &format!("data batches a --tokens --from {batch}"));
    assert_eq!(sets(7)["sets"], serde_json::json!(["main", "main"]));
    assert_eq!(sets(8)["sets"], serde_json::json!(["short", "short"]));
    let is_sum = |token: &Value| token.as_u64() < Some(b'a'.into());
    assert!(sets(8)["tokens"][0].as_array().unwrap().iter().all(is_sum));

    let (main, short) = (set_status(home, "a", "main"), set_status(home, "a", "short"));
    let all = ask(home, "status --dir a")["tokens"].as_u64().unwrap();
    let tokens = [&main, &short].map(|set| set["tokens"].as_u64().unwrap());
    assert_eq!(tokens[0] + tokens[1], all);
    assert!(tokens[1].abs_diff((all - 512) / 4 * 3) <= 256, "{tokens:?}");
    assert!(main["epochs"].as_f64() < short["epochs"].as_f64() && short["epochs"].as_f64() >= Some(5.0));
    let losses = &events(home, "a", "set_eval")[..2];
    assert_eq!([&losses[0]["set"], &losses[1]["set"]], ["main", "short"]);
    assert_eq!(losses[0]["val_loss"], events(home, "a", "eval")[0]["val_loss"]);
    assert_ne!(losses[0]["val_loss"], losses[1]["val_loss"]);
}

#[test]
fn a_text_joins_by_amendment_and_audits_match() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let rest = "
        max_inner_steps = 4
        [membership]
        # All members get the largest quota, and so equal weights.
        round_batches = 8000
        [timing]
        train_secs = 2.0
        collect_secs = 8.0
        [verification]
        audit_permille = 1000
        verdict_rounds = 64
        [storage]
        snapshot_rounds = 32";
    run_file(home, "amended", rest);
    sums(home);
    let a = up(home, "a", &["new", "run.toml", "--unsafe-economics"]);
    wait(home, "a", &["round>=1"]);
    let ticket = |dir| {
        ask(home, &format!("status --dir {dir}"))["ticket"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let b = up(home, "b", &["join", &ticket("a")]);
    wait(home, "b", &["members>=2"]);
    let id = ask(home, "status --dir b")["me"]["id"].clone();
    until(home, "no amendment passes without b", 300, || {
        let status = ask(home, "status --dir a");
        let mut members = status["members"].as_array().unwrap().iter();
        members.any(|member| member["id"] == id && member["weight"].as_f64() > Some(0.4))
    });
    let first_batch = ask(home, "data batches a --tokens");

    let propose = "propose --dir a --yes --reason more --add-text sums.txt --mix";
    for (mix, words) in [
        ("sums=1", "write main=0"),
        ("main=1", "exactly one other name"),
        ("main=most,sums=0.3", "names with numbers"),
    ] {
        refused(home, &propose.split(' ').chain([mix]).collect::<Vec<_>>(), 2, &[words]);
    }
    let amendment = ask(home, &format!("{propose} main=1,sums=1"))["id"].clone();
    let knows = |dir, kind| events(home, dir, kind).iter().any(|event| event["id"] == amendment);
    until(home, "b hears of it", 150, || knows("b", "amendment_opened"));

    // Nobody has the text while its folder is away.
    let (sets, away) = (home.join("a/data/sets"), home.join("away"));
    fs::rename(&sets, &away).unwrap();
    murmur(home, &["vote", amendment.as_str().unwrap(), "yes", "--dir", "b"]);
    until(home, "b refuses", 150, || knows("b", "amendment_refused"));
    assert!(said(home, "b").contains("the set sums: nobody has this text"));
    assert!(!knows("b", "amendment_voted"));
    fs::rename(&away, &sets).unwrap();
    // A restarted peer checks again at once.
    drop(b);
    let b = up(home, "b", &["join"]);
    until(home, "it passes", 300, || {
        ["a", "b"].iter().all(|dir| knows(dir, "amendment_passed"))
    });

    let passed = events(home, "a", "amendment_passed")[0]["round"].as_u64();
    let audits = || {
        let mut audits = events(home, "a", "audit");
        audits.retain(|audit| audit["round"].as_u64() > passed.map(|round| round + 2) && audit["verdict"] == "match");
        audits
    };
    until(home, "both audit the new text, and b measures it", 300, || {
        let has_audited = |is_b| audits().iter().any(|audit| (audit["auditor"] == id) == is_b);
        has_audited(true) && has_audited(false) && set_status(home, "b", "sums")["val_loss"].is_f64()
    });
    assert_eq!(set_status(home, "b", "sums")["share"], 0.5);
    let mut same = ask(home, "data batches a --tokens");
    same.as_object_mut().unwrap().remove("sets");
    assert_eq!(same, first_batch);
    let late = ask(home, "data batches b --from 1000000")["sets"].to_string();
    assert!(late.contains("main") && late.contains("sums"), "{late}");

    // A joiner has not voted, and fetches the set when it needs it.
    let c = up(home, "c", &["join", &ticket("b")]);
    wait(home, "c", &["members>=3"]);
    let joiner = ask(home, "status --dir c")["me"]["id"].clone();
    until(home, "the joiner's work is audited", 300, || {
        audits().iter().any(|audit| audit["member"] == joiner)
    });
    leave(home, "c", c);

    // An auditor without the set accuses nobody, and can fetch it.
    fs::remove_dir_all(home.join("c/data/sets")).unwrap();
    let has_worked = |line: &Value| line["contributors"].as_array().unwrap().contains(&joiner);
    let last = decided(home, "c").into_iter().rfind(has_worked).unwrap();
    let (round, member) = (&last["round"], joiner.as_str().unwrap());
    let audit = format!("audit --dir c --device cpu --threads 1 --round {round} --member {member}");
    refused(
        home,
        &audit.split(' ').collect::<Vec<_>>(),
        1,
        &["does not have the text"],
    );
    assert_eq!(ask(home, &format!("{audit} --fetch"))["verdict"], "match");
    leave(home, "b", b);
    leave(home, "a", a);
    // A peer that was killed or has left may not have shown its data, which gives other verdicts.
    let verdicts = events(home, "a", "audit");
    assert!(
        verdicts.iter().all(|audit| audit["verdict"] != "mismatch"),
        "{verdicts:?}"
    );
}
