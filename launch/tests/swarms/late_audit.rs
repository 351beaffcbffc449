//! One of four friends works alone, for longer than ordinary audits keep their data. The others return, and audit that work.
//! If they do not get its data, they reclaim the run. If it has finished the training with false work, they roll that back.

use std::path::Path;
use std::process::Stdio;

use serde_json::Value;

use crate::common::{
    self, decided, ends_within, events, interrupt, json, murmur, said, status_says, until, up, wait, wait_for_rounds,
};

const RUN: &str = r#"
max_inner_steps = 4
scale.member_batches = 4
[membership]
round_batches = 16
[timing]
train_secs = 7.0
collect_secs = 8.0
[rewards]
flops_per_token = 4000000
vesting_rounds = 24
[storage]
snapshot_rounds = 4
"#;

/// Creates a run with electors.
const NEW: [&str; 5] = [
    "new",
    "run.toml",
    "--wait-for=4",
    "--unsafe-economics",
    "--set=absence_secs=3d",
];

fn ticket(home: &Path, name: &str) -> String {
    let print = || murmur(home, &["ticket", "--dir", name]);
    until(home, "a ticket", 90, || print().status.success());
    String::from_utf8(print().stdout).unwrap().trim().to_owned()
}

/// The owl is alone, and its three friends have signed off.
fn the_user_learns_what_waits_for_whom(home: &Path) {
    let id = |name| events(home, name, "started")[0]["peer"].as_str().unwrap().to_owned();
    let friends = ["a", "b", "c"].map(id);
    let short_ids = friends.each_ref().map(|id| &id[..10]);
    let words = ["or it loses", "Final points wait for", "awaited until", "`murmur join`"];
    assert!(status_says(home, "owl", &words));

    let propose = ["propose", "--dir", "owl", "--reason", "test", "--set"];
    let end = [&propose[..], &["end_tokens=1"]].concat();
    common::refused(home, &end, 2, &[&format!("work of {} still awaits", &id("owl")[..10])]);
    let pause = murmur(home, &[&propose[..], &["paused=true", "--yes", "--json"]].concat());
    let told = common::stderr(&pause);
    assert!(short_ids.iter().all(|id| told.contains(id)), "{told}");
    let status = json(&murmur(home, &["status", "--json", "--dir", "owl"]));
    for list in [
        &status["outlook"]["awaited"],
        &status["amendments"]["open"][0]["awaited"],
    ] {
        let list = list.as_array().unwrap();
        assert_eq!(list.len(), 3, "{status}");
        for member in list {
            let hours_left = (member["lapses_at"].as_f64().unwrap() - status["updated"].as_f64().unwrap()) / 3600.0;
            assert!(
                friends.iter().any(|id| member["id"] == *id) && hours_left.round() == 72.0,
                "{member}"
            );
        }
    }
}

#[test]
fn work_that_a_member_does_alone_is_paid_after_a_late_audit() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::run_file(home, "night", RUN);
    let _owl = up(home, "owl", &NEW);
    let come = || ["a", "b", "c"].map(|name| (name, up(home, name, &["join", &ticket(home, "owl")])));
    let friends = come();
    wait(home, "owl", &["round>=12"]);
    // Together, so that the owl gains no weight beside the last of them.
    friends.iter().for_each(|(_, peer)| interrupt(peer));
    for (name, mut peer) in friends {
        assert_eq!(ends_within(&mut peer.0, 60), Some(0), "{}", said(home, name));
    }
    wait_for_rounds(home, "owl", 60);
    until(home, "the reason for waiting", 30, || {
        status_says(home, "owl", &["until they have audited that work"])
    });
    the_user_learns_what_waits_for_whom(home);

    // A round is worth about one point.
    let earned = decided(home, "owl").len() as u64;
    let started = events(home, "owl", "started");
    let owl = started[0]["peer"].as_str().unwrap();
    let final_points = || {
        let account = json(&murmur(
            home,
            &["ledger", "show", "--json", "--member", owl, "--dir", "owl"],
        ));
        account["final"].as_u64().unwrap()
    };
    assert!(final_points() < earned - 50);
    let _friends = come();
    until(home, "the pay of the night", 150, || final_points() >= earned);
}

#[test]
fn a_members_history_names_the_audits_that_earn_nothing_without_a_witness() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::run_file(home, "night", RUN);
    let new = "new run.toml --unsafe-economics --set=absence_secs=3d --set=verification.audit_permille=1000";
    let new: Vec<&str> = new.split(' ').collect();
    let mut founder = up(home, "founder", &new);
    // With this lead, the founder keeps more than two thirds of the weight.
    wait(home, "founder", &["round>=160"]);
    let _night_shift = ["a", "b"].map(|name| up(home, name, &["join", &ticket(home, "founder")]));
    let id = |name| events(home, name, "started")[0]["peer"].as_str().unwrap().to_owned();
    for name in ["a", "b"] {
        wait(home, name, &["members>=3"]);
        let is_witnessed = |audit: &Value| audit["auditor"] == id("founder") && audit["member"] == id(name);
        until(home, "an audit by the founder", 90, || {
            events(home, "founder", "audit").iter().any(is_witnessed)
        });
    }
    interrupt(&founder);
    assert_eq!(ends_within(&mut founder.0, 90), Some(0), "{}", said(home, "founder"));

    let show = |name, format: &[&str]| {
        let member = id(name);
        murmur(
            home,
            &[&["ledger", "show", "--dir", "a", "--member", &member], format].concat(),
        )
    };
    let unpaid = |name| {
        let history = json(&show(name, &["--json"]));
        history["unwitnessed_audits"].as_array().unwrap().clone()
    };
    until(home, "an audit without a witness", 90, || !unpaid("a").is_empty());
    let (audits, rounds) = (unpaid("a"), events(home, "a", "round_decided"));
    for audit in audits {
        let round = rounds.iter().find(|one| one["round"] == audit["round"]).unwrap();
        let contributors = round["contributors"].as_array().unwrap();
        assert!(!contributors.contains(&id("founder").into()), "{round}");
        assert_eq!(audit["member"], id("b"));
    }
    let text = |name| String::from_utf8(show(name, &[]).stdout).unwrap();
    assert!(text("a").contains("online to witness the work"), "{}", text("a"));
    let witness = text("founder");
    assert!(witness.contains(" of other members"), "{witness}");
    assert!(unpaid("founder").is_empty(), "{witness}");
}

#[test]
fn friends_roll_back_a_training_that_a_cheat_has_finished_alone() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::run_file(home, "finish", RUN);
    let founder = up(home, "a", &[&NEW[..], &["--set", "training.end_tokens=50000"]].concat());
    let [owl, b, c] = ["owl", "b", "c"].map(|name| up(home, name, &["join", &ticket(home, "a")]));
    let friends = [founder, b, c];
    wait(home, "owl", &["round>=12"]);
    friends.iter().for_each(interrupt);
    for mut peer in friends {
        assert_eq!(ends_within(&mut peer.0, 60), Some(0));
    }
    common::leave(home, "owl", owl);
    let id_of = |name| events(home, name, "started")[0]["peer"].as_str().unwrap().to_owned();
    let show = ["ledger", "show", "--json", "--member", &id_of("owl"), "--dir", "owl"];
    // These are its final and its provisional points.
    let honest_points = json(&murmur(home, &show))["points"].as_u64().unwrap();
    let mut cheat = up(home, "owl", &["peer", "--cheat", "data"]);
    while events(home, "owl", "run_ended").is_empty() {
        let rounds = decided(home, "owl").len();
        until(home, "the next false round, or the finish", 120, || {
            decided(home, "owl").len() > rounds || !events(home, "owl", "run_ended").is_empty()
        });
    }
    assert!(ends_within(&mut cheat.0, 30).is_some());

    let _owl = up(home, "owl", &["join"]);
    until(home, "the restart", 60, || events(home, "owl", "started").len() == 3);
    let names = ["a", "b", "c"];
    let friends = names.map(|name| up(home, name, &["join", &ticket(home, "owl")]));
    let payout = || json(&murmur(home, &["payout", "--json", "--dir", "a"]));
    until(home, "the held end", 150, || payout()["unverified"].is_object());
    let sound_round = payout()["unverified"]["sound_round"].to_string();
    let advice = String::from_utf8(murmur(home, &["payout", "--dir", "a"]).stdout).unwrap();
    assert!(advice.contains(&format!("--restore {sound_round} ")), "{advice}");
    let propose = ["propose", "--restore", &sound_round, "--reason", "retrain", "--yes"];
    let proposed = json(&murmur(home, &[&propose[..], &["--json", "--dir", "a"]].concat()));
    for name in ["b", "c"] {
        until(home, "a vote", 60, || {
            let vote = ["vote", proposed["id"].as_str().unwrap(), "yes", "--dir", name];
            murmur(home, &vote).status.success()
        });
    }

    for (name, mut peer) in names.into_iter().zip(friends) {
        assert_eq!(ends_within(&mut peer.0, 240), Some(0), "{}", said(home, name));
        let ended = events(home, name, "run_ended").pop().unwrap();
        assert!(
            ended["contested"] == false && ended["points"].as_u64() > Some(0),
            "{ended}"
        );
    }
    assert_eq!(events(home, "a", "amendment_passed").len(), 1);
    // The cheat keeps the points of its honest evening that have vested, but gets none for its night.
    let points = |name| {
        let members = payout()["members"].as_array().unwrap().clone();
        let own = members.iter().find(|one| one["id"] == id_of(name));
        own.map_or(0, |one| one["points"].as_u64().unwrap())
    };
    assert!(points("owl") <= honest_points, "{honest_points}: {}", payout());
    assert!(names.iter().all(|name| points(name) > points("owl")), "{}", payout());
    assert!(murmur(home, &["ledger", "verify", "--dir", "c"]).status.success());
}

#[test]
#[ignore = "nightly"]
fn friends_reclaim_a_run_whose_last_member_serves_no_updates() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::run_file(home, "withheld", RUN);
    let owl = up(home, "owl", &NEW);
    let names = ["a", "b", "c"];
    let come = |ticket: &str| names.map(|name| up(home, name, &["join", ticket]));
    let friends = come(&ticket(home, "owl"));
    wait(home, "owl", &["round>=12"]);
    friends.iter().for_each(interrupt);
    for mut peer in friends {
        assert_eq!(ends_within(&mut peer.0, 60), Some(0));
    }
    wait_for_rounds(home, "owl", 30);
    common::leave(home, "owl", owl);
    for folder in ["owl/blobs", "owl/snapshots"] {
        std::fs::remove_dir_all(home.join(folder)).unwrap();
    }
    let started = events(home, "a", "started");
    let order = |name| {
        [
            "reclaim",
            "--member",
            started[0]["peer"].as_str().unwrap(),
            "--dir",
            name,
        ]
    };
    common::refused(home, &order("a"), 2, &["must be running"]);

    let _owl = up(home, "owl", &["join"]);
    until(home, "the restart", 60, || events(home, "owl", "started").len() == 2);
    let night_ticket = ticket(home, "owl");
    let [_a, _b, c] = come(&night_ticket);
    until(home, "the missing updates", 150, || {
        names.iter().all(|name| said(home, name).contains("cannot be had"))
    });
    common::refused(home, &["reclaim", "--member", "xyz", "--dir", "a"], 2, &["no member"]);
    let begin = |name| common::command(home, &order(name)).stderr(Stdio::piped()).spawn();
    for mut command in names.map(|name| common::Running(begin(name).unwrap())) {
        assert_eq!(ends_within(&mut command.0, 150), Some(0), "{}", said(home, "a"));
        let told = std::io::read_to_string(command.0.stderr.take().unwrap()).unwrap();
        assert!(
            told.contains("at most") && told.contains("of this member, from round"),
            "{told}"
        );
    }
    until(home, "the work of all four on the new branch", 150, || {
        let last = decided(home, "b").pop().unwrap();
        last["branch"] != 0 && last["contributors"].as_array().unwrap().len() == 4
    });
    assert!(murmur(home, &["ledger", "verify", "--dir", "c"]).status.success());

    // A script repeats the ticket of the discarded night.
    common::leave(home, "c", c);
    let _c = up(home, "c", &["join", &night_ticket]);
    until(home, "its third start", 60, || events(home, "c", "started").len() == 3);
    assert!(said(home, "c").contains("keeps its own records"));
}
