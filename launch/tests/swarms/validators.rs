//! Real peers in a run with validators.

use std::path::Path;

use coordinatorless::ticket::Ticket;
use serde_json::Value;

use crate::common::{
    Running, ends_within, events, interrupt, json, murmur, refused, run_file, said, status_says, stderr, until, up,
    wait, wait_for_rounds,
};

const RUN: &str = "
max_inner_steps = 4
[timing]
train_secs = 2.0
[rewards]
flops_per_token = 1000000";

fn must(home: &Path, line: &str) -> String {
    let output = murmur(home, &line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn status(home: &Path, name: &str) -> Value {
    json(&murmur(home, &["status", "--dir", name, "--json"]))
}

/// Lets the founder propose a change, and the `voters` agree. Returns when it has passed.
fn amend(home: &Path, set: &str, voters: &[&str]) {
    let proposed = must(home, &format!("propose --dir a --yes --json --reason test --set {set}"));
    let id = serde_json::from_str::<Value>(&proposed).unwrap()["id"].clone();
    if set.starts_with("validators=") {
        until(home, "the tally names the new validators", 60, || {
            status_says(home, "a", &["100% yes", "a new validator", "It expires within about"])
        });
        until(home, "only a nominee is asked", 60, || {
            status_says(home, "b", &["murmur vote"]) && status_says(home, "x", &["This peer has no vote."])
        });
    }
    let has = |name: &str, kind: &str| events(home, name, kind).iter().any(|event| event["id"] == id);
    for name in voters {
        until(home, "the amendment arrives", 60, || has(name, "amendment_opened"));
        must(home, &format!("vote {} yes --dir {name}", id.as_str().unwrap()));
    }
    until(home, "the amendment passes", 90, || has("a", "amendment_passed"));
}

#[test]
fn four_validators_survive_one_crash_wait_after_two_and_pay_the_strangers() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "validated", RUN);
    let a = up(home, "a", &["new", "run.toml", "--open"]);
    wait(home, "a", &["round>=1"]);
    let (pass, ticket) = (must(home, "invite --seats 3 --dir a"), must(home, "ticket --dir a"));
    let effect = stderr(&murmur(home, &["invite", "--dir", "a"]));
    assert!(effect.contains("its holders skip the entry test."), "{effect}");
    let [b, c, d] = ["b", "c", "d"].map(|name| up(home, name, &["join", &pass]));
    let [x, y] = ["x", "y"].map(|name| up(home, name, &["join", &ticket]));
    for name in ["b", "c", "d", "x", "y"] {
        wait(home, name, &["members>=6"]);
    }
    for name in ["x", "y"] {
        until(home, "a stranger earns points", 150, || {
            status(home, name)["me"]["points"].as_u64() > Some(0)
        });
    }
    for name in ["a", "x"] {
        assert!(said(home, name).contains("trusted entirely"), "{}", said(home, name));
    }
    assert!(said(home, "a").contains("must stay online until you name others"));
    until(home, "the advice of status", 60, || {
        status_says(home, "a", &["The run should have four"])
    });

    let ids = ["a", "b", "c", "d"].map(|name| status(home, name)["me"]["id"].as_str().unwrap()[..8].to_owned());
    let propose = |name, set: &str, words| {
        refused(
            home,
            &["propose", "--dir", name, "--yes", "--reason", "test", "--set", set],
            2,
            &[words],
        );
    };
    propose("x", "paused=true", "only validators can");
    propose("a", &format!("validators={0},{0}", ids[1]), "different ids");
    amend(home, &format!("validators={}", ids.join(",")), &["b", "c", "d"]);
    until(home, "b is a validator", 60, || {
        status_says(home, "b", &["survives 1 of its 4"])
    });
    refused(home, &["rest", "2h", "--dir", "b"], 2, &["is a validator"]);
    until(
        home,
        "only a member without a vote is told that it may stop",
        90,
        || status_says(home, "b", &["counts on each validator"]) && status_says(home, "x", &["you may stop this peer"]),
    );

    drop(d);
    wait_for_rounds(home, "x", 3);
    until(home, "a stranger names the missing one", 60, || {
        status_says(
            home,
            "x",
            &[
                &format!("1 of the validators: {}", ids[3]),
                "The run stops if one more validator fails",
                "has 0 spare validators",
                "have signed no statement for",
            ],
        )
    });
    until(home, "the alarm", 60, || {
        let status = status(home, "x");
        status["health"]["cause"] == "no_spare_validator" && status["outlook"]["margins"]["spare_validators"] == 0
    });
    let healthy = ["wait", "--dir", "x", "--until", "healthy", "--timeout", "1"];
    assert!(!murmur(home, &healthy).status.success());
    let posted: Ticket = must(home, "ticket --dir x").parse().unwrap();
    let mut named = Vec::from_iter(
        posted.peers[1..5]
            .iter()
            .map(|peer| peer.id.to_string()[..8].to_owned()),
    );
    named.sort_by_key(|id| ids.iter().position(|one| one == id));
    assert_eq!(named, ids, "a ticket names all validators after its author");
    drop(c);
    until(home, "a stranger names both", 90, || {
        status_says(home, "x", &["waits for its validators"]) && {
            let health = must(home, "status --dir x");
            let (_, told) = health.split_once("waits for its validators").unwrap_or_default();
            let (told, _) = told.split_once("votes").unwrap_or_default();
            told.contains(&ids[2]) && told.contains(&ids[3])
        }
    });
    let halted = status(home, "a")["round"].clone();
    refused(
        home,
        &[
            "join",
            "--dir",
            "c",
            "--no-training",
            "--relay",
            "none",
            "--bind",
            "127.0.0.1:0",
        ],
        2,
        &["is a validator"],
    );
    assert_eq!(status(home, "a")["round"], halted);

    let [c, mut d] = ["c", "d"].map(|name| up(home, name, &["join"]));
    wait(home, "d", &[&format!("round>={}", halted.as_u64().unwrap() + 3)]);
    until(home, "d hears all others", 60, || {
        let members = status(home, "d")["members"].as_array().unwrap().clone();
        members.iter().all(|one| one["state"] != "silent")
    });
    interrupt(&d);
    assert_eq!(ends_within(&mut d.0, 90), Some(0), "{}", said(home, "d"));
    let told = said(home, "d");
    assert!(told.contains("the run survives one fault fewer"), "{told}");
    let d = up(home, "d", &["join"]);
    wait_for_rounds(home, "d", 2);
    amend(home, "end_tokens=1", &["b", "c"]);
    let peers: [(&str, Running); 6] = [("a", a), ("b", b), ("c", c), ("d", d), ("x", x), ("y", y)];
    for (name, mut peer) in peers {
        assert_eq!(ends_within(&mut peer.0, 150), Some(0), "{}", said(home, name));
        let end = status(home, name);
        assert_eq!(
            (&end["model_root"], &end["branch"]),
            (&status(home, "a")["model_root"], &0.into())
        );
        assert!(end["outlook"]["final_points"].as_u64() > Some(0), "{end}");
        assert_eq!(end["outlook"]["waiting_points"], 0);
    }
    let ledger = json(&murmur(home, &["ledger", "show", "--dir", "x", "--json"]));
    for stranger in ["x", "y"].map(|name| status(home, name)["me"]["id"].clone()) {
        let mut accounts = ledger["members"].as_array().unwrap().iter();
        assert_eq!(
            accounts.find(|one| one["id"] == stranger).unwrap()["unpaid"],
            0,
            "{ledger}"
        );
        let is_match = |audit: &Value| audit["member"] == stranger && audit["verdict"] == "match";
        assert!(events(home, "a", "audit").iter().any(is_match));
    }
}

#[test]
fn a_member_that_rests_while_the_validator_is_away_is_paid_for_its_finished_round() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "evening", RUN);
    let a = up(home, "a", &["new", "run.toml", "--open"]);
    wait(home, "a", &["round>=1"]);
    let b = up(home, "b", &["join", "--spare-disk=true", &must(home, "invite --dir a")]);
    wait(home, "b", &["members>=2"]);
    until(home, "b earns points", 150, || {
        status(home, "b")["me"]["points"].as_u64() > Some(0)
    });
    drop(a);
    until(home, "b waits", 90, || {
        status_says(home, "b", &["waits for its validators"])
    });
    let last_round = || events(home, "b", "round_trained").last().unwrap()["round"].as_u64();
    let decided = || status(home, "b")["round"].as_u64();
    until(home, "b finishes its update", 90, || last_round() > decided());
    let round = last_round();
    must(home, "rest 2h --dir b");
    until(home, "b stands by", 90, || {
        status_says(home, "b", &["has finished an update", "Resting for"])
    });

    let a = up(home, "a", &["join"]);
    until(home, "b rests fully", 120, || {
        status_says(home, "b", &["health Resting for"])
    });
    let id = status(home, "b")["me"]["id"].clone();
    let records = events(home, "a", "round_decided");
    let record = records.iter().find(|one| one["round"].as_u64() == round).unwrap();
    assert!(record["contributors"].as_array().unwrap().contains(&id), "{record}");
    assert_eq!(last_round(), round, "a resting peer trains no further round");

    // The end settles all audits.
    amend(home, "end_tokens=1", &[]);
    wait(home, "a", &["ended"]);
    let ledger = json(&murmur(home, &["ledger", "show", "--dir", "a", "--json"]));
    let mut accounts = ledger["members"].as_array().unwrap().iter();
    assert_eq!(accounts.find(|one| one["id"] == id).unwrap()["unpaid"], 0, "{ledger}");
    drop((a, b));
}
