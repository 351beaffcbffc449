//! Real peers: an amendment means what its voters read.

use std::path::Path;

use serde_json::Value;

use crate::common::{ends_within, events, json, leave, murmur, run_file, said, status_says, stderr, until, up, wait};

fn report(home: &Path, line: &str) -> Value {
    let output = murmur(home, &Vec::from_iter(line.split(' ').chain(["--json"])));
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    json(&output)
}

/// Waits until the peer shows an open amendment with this reason that suits, and returns its id.
fn open(home: &Path, name: &str, reason: &str, suits: impl Fn(&Value) -> bool) -> String {
    let find = || {
        let status = report(home, &format!("status --dir {name}"));
        let mut all = status["amendments"]["open"].as_array()?.iter();
        Some(
            all.find(|one| one["reason"] == reason && suits(one))?["id"]
                .as_str()?
                .to_owned(),
        )
    };
    until(home, reason, 90, || find().is_some());
    find().unwrap()
}

#[test]
fn a_bar_keeps_its_votes_when_another_amendment_passes() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "bars", "\nmax_inner_steps = 4\n[timing]\ntrain_secs = 2.0");
    let _a = up(home, "a", &["new", "run.toml", "--open"]);
    wait(home, "a", &["round>=1"]);
    let ticket = report(home, "invite --owners 2 --dir a")["ticket"].clone();
    let join = ["join", ticket.as_str().unwrap(), "--validator", "--accept-duties"];
    let _others = ["b", "c"].map(|name| up(home, name, &join));
    wait(home, "a", &["members>=3"]);
    report(home, "seat --yes --dir a");
    for name in ["a", "b", "c"] {
        until(home, "the seats", 90, || {
            !events(home, name, "amendment_passed").is_empty()
        });
    }

    let key = "ab".repeat(32);
    report(home, &format!("propose --dir a --yes --reason spam --bar {key}"));
    let bar = open(home, "b", "spam", |_| true);
    let vote = murmur(home, &["vote", &bar, "yes", "--dir", "b"]);
    assert!(stderr(&vote).contains("admit nobody any more"), "{}", stderr(&vote));
    report(
        home,
        "propose --dir c --yes --reason rate --set training.optimizer.lr=0.001",
    );
    for name in ["a", "b"] {
        let rate = open(home, name, "rate", |_| true);
        assert!(status_says(home, name, &["so the learning rate goes from"]));
        report(home, &format!("vote {rate} yes --dir {name}"));
    }
    let renewed = open(home, "c", "spam", |one| {
        one["id"] != bar && one["voted_yes"].as_array().unwrap().len() == 2
    });
    report(home, &format!("vote {renewed} yes --dir c"));
    until(home, "the bar passes", 90, || {
        events(home, "a", "amendment_passed").len() == 3
    });

    // The bar stays lifted.
    report(home, "propose --dir a --yes --reason pardon --set barred=none");
    for name in ["b", "c"] {
        report(
            home,
            &format!("vote {} yes --dir {name}", open(home, name, "pardon", |_| true)),
        );
    }
    until(home, "the pardon passes", 90, || {
        events(home, "a", "amendment_passed").len() == 4
    });
    crate::common::wait_for_rounds(home, "a", 3);
    assert_eq!(
        report(home, "status --dir a")["amendments"]["open"],
        serde_json::json!([])
    );
}

#[test]
fn a_run_ends_with_the_model_that_its_last_amendment_restores() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "best", "\nmax_inner_steps = 2\n[storage]\nsnapshot_rounds = 4");
    let mut a = up(home, "a", &["new", "run.toml", "--set", "self_repair=false"]);
    wait(home, "a", &["round>=10"]);
    report(home, "propose --dir a --yes --reason wait --set paused=true");
    until(home, "the pause", 90, || {
        status_says(home, "a", &["paused the run", "--reason resume --dir"])
    });
    let trained = events(home, "a", "round_decided");
    let best = trained.iter().rev().skip_while(|one| one["tokens"] == 0).skip(1);
    let best = best
        .clone()
        .find(|one| one["round"].as_u64().unwrap() % 4 == 0)
        .unwrap();
    report(
        home,
        &format!(
            "propose --dir a --yes --reason best --restore {} --end --set paused=false",
            best["round"]
        ),
    );
    assert_eq!(ends_within(&mut a.0, 90), Some(0), "{}", said(home, "a"));
    let status = report(home, "status --dir a");
    assert_eq!(status["ended"]["model_root"], best["model_root"]);
    assert!(status["loss"].is_null(), "{status}");
}

#[test]
fn the_steps_that_a_stop_breaks_off_are_named_as_unpaid() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(
        home,
        "unpaid",
        "\nmax_inner_steps = 1024\n[timing]\ntrain_secs = 1.0\n[membership]\nround_batches = 1024",
    );
    // The steps of so wide a model fill a long round.
    let a = up(
        home,
        "a",
        &["new", "run.toml", "--unsafe-economics", "--set", "model.ffn=18000"],
    );
    wait(home, "a", &["round>=2"]);
    report(
        home,
        "propose --dir a --yes --reason long --set timing.train_secs=600 --set timing.collect_secs=700",
    );
    until(home, "the amendment", 90, || {
        !events(home, "a", "amendment_passed").is_empty()
    });
    let round = events(home, "a", "amendment_passed")[0]["round"].as_u64().unwrap() + 1;
    until(home, "a step of the long round", 90, || {
        let work = observer::unpaid::UnpaidWork::read(&home.join("a")).unwrap_or_default();
        work.pending.iter().any(|one| one.round == round)
    });
    leave(home, "a", a);

    let words = format!("no points for the steps of round {round}, because this peer stopped");
    assert!(said(home, "a").contains(&words), "{}", said(home, "a"));
    let me = report(home, "status --dir a")["me"]["id"].clone();
    let unpaid = report(home, &format!("ledger show --dir a --member {}", me.as_str().unwrap()))["unpaid"].clone();
    let of_round = Vec::from_iter(unpaid.as_array().unwrap().iter().filter(|one| one["round"] == round));
    assert!(
        of_round.len() == 1 && of_round[0]["text"].as_str().unwrap().contains(&words),
        "{unpaid}"
    );
}
