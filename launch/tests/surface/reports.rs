//! Lets the program print its reports and write its events, and compares their fields with the lists `fields-*.txt`.

use std::fs;
use std::path::Path;

use coordinatorless::types::{Hash, PeerId};
use observer::events::{Doing, Entry, Event, EventLog, Stage};
use observer::health::{Health, State};
use serde_json::Value;

use super::fields::Fields;
use super::{in_parallel, run};
use crate::common::{ends_within, events, json, stderr, text, tiny_run, until, up, wait};

/// Runs commands side by side, and adds their reports. Each command comes after the name of its report.
fn add_reports(fields: &mut Fields, home: &Path, commands: &[(&str, &str)]) {
    let outputs = in_parallel(commands, |(_, line)| run(home, &format!("{line} --json")));
    for ((name, line), output) in commands.iter().zip(outputs) {
        assert!(!output.stdout.is_empty(), "{line}: {}", stderr(&output));
        fields.add(name, &json(&output));
    }
}

fn add_events(fields: &mut Fields, dir: &Path) {
    for line in fs::read_to_string(dir.join("events.jsonl")).unwrap().lines() {
        let event: Value = serde_json::from_str(line).unwrap();
        fields.add(&format!("event {}", event["ev"].as_str().unwrap()), &event);
    }
}

#[test]
fn reports_about_a_peer_and_its_model_have_their_released_fields() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let question = r#"{"question": "the quick", "choices": [" brown", " lazy"], "answer": 0}"#;
    fs::write(home.join("tasks.jsonl"), question).unwrap();
    let short =
        "--set verification.verdict_rounds=2 --set rewards.vesting_rounds=2 --set rewards.flops_per_token=1000000000";
    let train = format!("train run.toml --dir peer --rounds 6 --threads 1 --device cpu --payout-address mine {short}");
    let trained = run(home, &train);
    assert!(trained.status.success(), "{}", stderr(&trained));

    let mut fields = Fields::default();
    let status: Value = serde_json::from_slice(&fs::read(home.join("peer/status.json")).unwrap()).unwrap();
    fields.add("status.json", &status);
    let me = status["me"]["id"].as_str().unwrap();
    let (account, round) = (
        format!("ledger show --dir peer --member {me}"),
        format!("audit --dir peer --round 6 --member {me}"),
    );
    let address = "0x0000000000000000000000000000000000000001";
    let offer = format!(
        "offer --dir peer --offers {address} --token {address} --sponsor {address} --price 1 --amount 1 --since 0 --trust-one-key"
    );
    let first = [
        ("status", "status --dir peer"),
        ("ledger show", "ledger show --dir peer"),
        ("ledger show --member", &account),
        ("ledger verify", "ledger verify --dir peer"),
        ("payout", "payout --dir peer"),
        ("offer", &offer),
        ("audit --round", &round),
        ("doctor", "doctor --device cpu --relay none"),
        ("plan", "plan run.toml --set training.end_tokens=1000000"),
        ("data prepare", "data prepare text.txt --out prepared"),
        ("data batches", "data batches peer --tokens"),
        ("generate", "generate --dir peer line --max-tokens 8 --prove text.proof"),
        ("eval", "eval --dir peer --sequences 2"),
        ("eval TEXT", "eval --dir peer line --logits"),
        ("eval --prove", "eval --dir peer --sequences 2 --prove loss.proof"),
        (
            "eval --tasks",
            "eval --dir peer --tasks tasks.jsonl --prove tasks.proof",
        ),
    ];
    add_reports(&mut fields, home, &first);
    let second = [
        ("data inspect", "data inspect prepared"),
        ("data show", "data show prepared"),
        ("data verify", "data verify prepared"),
        ("data check", "data check prepared text.txt"),
        ("audit of a text", "audit text.proof --dir peer"),
        ("audit of a loss", "audit loss.proof --dir peer"),
        ("audit of tasks", "audit tasks.proof --dir peer"),
    ];
    add_reports(&mut fields, home, &second);
    fields.must_include("fields-peer.txt");

    let ledger = json(&run(home, "ledger show --dir peer --json"));
    assert_eq!(ledger["members"][0]["address"], "mine", "{ledger}");
    let warned = run(home, "eval --dir peer line --sequences 2");
    assert!(
        warned.status.success() && stderr(&warned).contains("--sequences"),
        "{}",
        stderr(&warned)
    );
}

#[test]
fn reports_and_events_of_a_steered_run_have_their_released_fields() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let mut peer = up(home, "a", &["new", "run.toml", "--private", "--unsafe-economics"]);
    wait(home, "a", &["round>=1"]);
    let mut fields = Fields::default();
    let change = "propose --dir a --yes --reason test --set training.grad_clip=0.5";
    add_reports(&mut fields, home, &[("invite", "invite --dir a"), ("propose", change)]);
    until(home, "the amendment passes", 150, || {
        !events(home, "a", "amendment_passed").is_empty()
    });
    add_reports(
        &mut fields,
        home,
        &[(
            "propose an end",
            "propose --dir a --yes --reason test --set end_tokens=1",
        )],
    );
    assert_eq!(ends_within(&mut peer.0, 150), Some(0));
    for kind in ["round_trained", "amendment_passed", "run_ended"] {
        fields.add(&format!("event {kind}"), &events(home, "a", kind)[0]);
    }
    let status = json(&run(home, "status --dir a --json"));
    for part in ["amendments", "ended"] {
        fields.add(&format!("status {part}"), &status[part]);
    }
    fields.must_include("fields-steered.txt");
}

#[test]
fn the_report_of_the_demo_has_its_released_fields() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    let sets = [
        "model.dim=32 model.layers=1 model.heads=2 model.ffn=64 training.seq_len=32 training.batch_sequences=2",
        "membership.round_batches=8000 training.max_inner_steps=1000 verification.audit_permille=1000",
        "timing.train_secs=0.4 timing.collect_secs=4.0",
    ];
    let sets: String = sets.join(" ").split(' ').map(|set| format!(" --set {set}")).collect();
    let demo = format!("demo --json --dir demo --text text.txt --peers 4 --rounds 10 --kill none --cheat flip{sets}");
    // The exit code is left to the tests of the demo: this one is so short that the newcomer may not be counted.
    let mut report = json(&run(home, &demo));
    // Whether these two lists have items depends on the newcomer too.
    for list in ["joined", "faults"] {
        report[list].as_array_mut().unwrap().clear();
    }
    let mut fields = Fields::default();
    fields.add("demo", &report);
    let caught = &report["caught"][0];
    assert_eq!(caught["cheat"], "flip", "{report}");
    let (round, member) = (&caught["round"], caught["id"].as_str().unwrap());
    // A peer that has judged the round has the data for it.
    let verdicts = events(home, "demo/peer-1", "audit");
    let is_about = |line: &&Value| line["member"] == member && line["round"] == *round && line["verdict"] == "mismatch";
    let judges: Vec<&Value> = verdicts.iter().filter(is_about).map(|line| &line["auditor"]).collect();
    let mut peers = report["peers"].as_array().unwrap().iter();
    let number = 1 + peers.position(|peer| judges.contains(&&peer["id"])).unwrap();
    let audit = format!("audit --dir demo/peer-{number} --round {round} --member {member}");
    add_reports(&mut fields, home, &[("audit --round", &audit)]);
    fields.must_include("fields-demo.txt");
    let plot = fs::read_to_string(report["plot"].as_str().unwrap()).unwrap();
    assert!(plot.contains("<svg") && plot.contains("training"), "{plot}");
}

/// Returns one event of each kind. Many kinds need a long run with faults, so the test gives them to the log itself.
#[rustfmt::skip]
fn all_events() -> Vec<Event> {
    let (peer, member, auditor) = (PeerId([1; 32]), PeerId([2; 32]), PeerId([3; 32]));
    let (round, branch, text) = (7, 1, || "text".to_owned());
    vec![
        Event::Started { peer, pid: 1 },
        Event::RoundDecided {
            round, branch, record: Hash::default(), model_root: Hash::default(), contributors: vec![peer],
            tokens_by: [(peer, 8)].into(), tokens: 8, loss: 2.5, train_secs: 1.0, exchange_secs: 1.0, agree_secs: 1.0,
            round_secs: 3.0, utilisation: 0.3, bytes_sent: 9, bytes_received: 9,
        },
        Event::MemberJoined { peer, round, reason: text() },
        Event::MemberEvicted { peer, round, reason: text() },
        Event::MemberLeft { peer, round, reason: text() },
        Event::Resynced { from_round: 1, to_round: round, bytes: 9, secs: 1.0, reason: text() },
        Event::Regrouped { branch, round, survivors: vec![peer] },
        Event::Audit { round, auditor, member, verdict: text(), rel_l2: 0.5, max_distance: 0.25, steps_agree: Some(1) },
        Event::Speed { member, requested_in: 5, gflops: Some(1.0) },
        Event::Slashed { member, points: 1, evidence: text(), round },
        Event::Unpaid { member, points: 1, finding: text(), round },
        Event::Rejected { from: peer, kind: text(), reason: text(), count: 1 },
        Event::Health(Health { state: State::Healthy, text: text() }),
        Event::DoubleVote { member, round },
        Event::Eval { round, val_loss: 2.5, bits_per_byte: 3.5 },
        Event::Sample { round, prompt: text(), text: text() },
        Event::Warning { text: text() },
        Event::Stopped { reason: text() },
    ]
}

#[test]
fn events_have_their_released_names_and_fields() {
    let home = tempfile::tempdir().unwrap();
    let mut log = EventLog::open(home.path()).unwrap();
    for event in all_events() {
        log.log(Entry::Event(event)).unwrap();
    }
    let mut fields = Fields::default();
    add_events(&mut fields, home.path());
    // A peer that has stopped has no stage.
    let stage = Stage {
        round: 1,
        doing: Doing::Training,
        since: 1.0,
        until: Some(2.0),
    };
    fields.add("status.json", &serde_json::json!({"stage": stage}));
    fields.must_include("fields-events.txt");

    let read = observer::events::read(home.path()).into_iter().map(|line| line.event);
    assert_eq!(Vec::from_iter(read), all_events());
}
