//! Real peers: an invitation seats validators, and the run outlives its founder and its end.

use std::cell::Cell;
use std::path::Path;

use coordinatorless::store::Store;
use observer::commands::payout::accepted::Accepted;
use observer::events::Status;
use observer::peer_dir::PeerDir;
use serde_json::Value;

use crate::common::{
    ends_within, events, json, leave, murmur, refused, run_file, said, status_says, stderr, until, up, wait,
};

const RUN: &str = "
max_inner_steps = 4
[timing]
train_secs = 4.0
[rewards]
flops_per_token = 1000000";
const POSTED: &str = "Others can join with: murmur join murmur2";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn report(home: &Path, line: &str) -> Value {
    let output = murmur(home, &words(&format!("{line} --json")));
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    json(&output)
}

/// Waits for a line of the peer that contains `start`, and returns the rest of it.
fn says(home: &Path, name: &str, start: &str) -> String {
    let rest = || Some(said(home, name).split_once(start)?.1.split_once('\n')?.0.to_owned());
    until(home, start, 90, || rest().is_some());
    rest().unwrap()
}

fn amend(home: &Path, set: &str, author: &str, voters: &[&str]) {
    let id = report(home, &format!("propose --dir {author} --yes --reason test --set {set}"))["id"].clone();
    let has = |name: &str, kind: &str| events(home, name, kind).iter().any(|event| event["id"] == id);
    for name in voters {
        until(home, "the amendment arrives", 60, || has(name, "amendment_opened"));
        report(home, &format!("vote {} yes --dir {name}", id.as_str().unwrap()));
    }
    until(home, "the amendment passes", 90, || has(author, "amendment_passed"));
}

#[test]
fn invited_owners_become_validators_replace_the_founder_and_serve_a_latecomer() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "seated", RUN);
    let a = up(
        home,
        "a",
        &words("new run.toml --open --set plan.validators=3 --wait-for 3"),
    );
    let line = says(home, "a", "Each owner joins with: murmur ");
    let local = "--dir b --relay none --bind 127.0.0.1:0 --device cpu --threads 1";
    refused(home, &words(&format!("{line} {local}")), 2, &["--accept-duties"]);
    refused(
        home,
        &words(&format!("{line} {local} --hours 22-7")),
        2,
        &["at all times"],
    );
    refused(home, &words("seat --dir a --yes"), 2, &["no present member"]);

    let [mut b, mut c] = ["b", "c"].map(|name| {
        let join = format!("{line} --accept-duties --name owner-{name}");
        up(home, name, &words(&join))
    });
    let listed = says(home, "a", "All owners are here: ");
    for name in ["b", "c"] {
        let id = says(home, name, "its id, which is ");
        let owner = format!("owner-{name} ({})", id.trim_end_matches('.'));
        assert!(listed.contains(&owner), "{listed}");
        assert!(said(home, name).contains("audits"));
    }
    refused(home, &words("seat --dir a"), 2, &["2 of 2 owners", "--yes"]);
    assert!(status_says(home, "a", &["Do not post the ticket"]));
    assert!(!said(home, "a").contains(POSTED) && events(home, "a", "amendment_opened").is_empty());

    report(home, "seat --dir a --yes");
    says(home, "a", POSTED);
    says(home, "a", "may be posted in public");
    says(home, "b", "This peer is a validator now");
    assert!(!Store::open_read_only(&home.join("b")).unwrap().prunes().unwrap());
    refused(home, &words("seat --dir a --yes"), 2, &["awaits no owners"]);

    amend(home, "validators=owner-b,owner-c", "a", &["b", "c"]);
    until(home, "b knows the new list", 60, || {
        status_says(home, "b", &["all 2 validators", "to owner-"])
    });
    refused(home, &words("invite --owners 1 --dir a"), 2, &["only a validator"]);
    let invitation = report(home, "invite --owners 1 --dir b");
    let x = up(home, "x", &["join", invitation["ticket"].as_str().unwrap()]);
    says(home, "b", "All owners are here: ");
    let pass = invitation["pass"].as_str().unwrap();
    amend(home, &format!("barred={pass}"), "b", &["c"]);
    refused(home, &words("seat --dir b --yes"), 2, &["no present member"]);
    leave(home, "x", x);
    leave(home, "a", a);

    amend(home, "end_tokens=1", "b", &["c"]);
    wait(home, "b", &["ended"]);
    let end = report(home, "status --dir b")["ended"].clone();
    assert!(
        end["serves_until"].is_u64() && b.0.try_wait().unwrap().is_none(),
        "{end}"
    );

    let round = || Status::read(&home.join("a")).unwrap().round;
    let (shown, mut a) = (Cell::new(round()), up(home, "a", &["join"]));
    until(home, "the latecomer has the end", 90, || {
        assert!(shown.replace(round()) <= shown.get(), "the round has fallen back");
        !events(home, "a", "run_ended").is_empty()
    });
    let late = report(home, "status --dir a")["ended"].clone();
    assert!(late["points"].as_u64() > Some(0), "{late}");
    assert_eq!(late["model_root"], end["model_root"]);
    let _x = up(home, "x", &["join"]);
    for (name, peer) in [("a", &mut a), ("b", &mut b), ("c", &mut c)] {
        assert_eq!(ends_within(&mut peer.0, 90), Some(0), "{}", said(home, name));
        assert_eq!(events(home, name, "run_ended").len(), 1);
        let accepted = Accepted::read(&PeerDir::new(home.join(name))).unwrap();
        let claimable = accepted.statements.last().unwrap().statement.points;
        assert_eq!(claimable, accepted.all_points, "{name}");
    }
}

#[test]
fn an_amendment_takes_the_members_that_status_shows_in_the_first_round() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(
        home,
        "gathered",
        "\nmax_inner_steps = 1000\n[timing]\ntrain_secs = 600.0",
    );
    let _a = up(
        home,
        "a",
        &words("new run.toml --wait-for 2 --set training.batch_sequences=512"),
    );
    let ticket = says(home, "a", "Others can join with: murmur join ");
    let _b = up(home, "b", &["join", &ticket, "--name", "bob"]);
    wait(home, "a", &["members>=2"]);
    until(home, "status lists the name", 90, || {
        report(home, "status --dir a")["names"].to_string().contains("bob")
    });
    let status = report(home, "status --dir b");
    let id = &status["me"]["id"].as_str().unwrap()[..10];
    let propose = format!("propose --dir a --reason test --set stewards={id} --set inviters=bob");
    refused(home, &words(&propose), 2, &["stewards", "inviters", "add --yes"]);
    assert_eq!(report(home, "status --dir a")["round"], 0);
}

#[test]
fn an_applicant_knows_its_place_and_gets_the_seat_of_a_barred_member() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "full", RUN);
    let mut a = up(home, "a", &words("new run.toml --open --set max_members=2"));
    let ticket = says(home, "a", "Others can join with: murmur join ");
    let points = |name: &str| Status::read(&home.join(name)).map_or(0, |status| status.me.points);
    let mut b = up(home, "b", &["join", &ticket]);
    until(home, "b has the seat", 90, || points("b") > 0);
    let mut c = up(home, "c", &["join", &ticket]);
    // Each of the two may displace the other, if a busy machine has distorted their test.
    let place = |name: &str| report(home, &format!("status --dir {name}"))["outlook"]["standing"]["queue_place"] == 1;
    wait(home, "c", &["round>=1"]);
    until(home, "one of them waits", 90, || place("b") || place("c"));
    until(home, "the run is full", 90, || {
        status_says(home, "a", &["room for 2 members, and has 0 free seats"])
    });

    let id = Status::read(&home.join("b")).unwrap().me.id;
    report(home, &format!("propose --dir a --yes --reason test --bar {id}"));
    says(home, "b", "The members have removed this peer");
    assert_eq!(ends_within(&mut b.0, 90), Some(3), "{}", said(home, "b"));
    until(home, "c has the seat", 90, || points("c") > 0);
    report(home, "propose --dir a --yes --reason test --end");
    for (name, peer) in [("c", &mut c), ("a", &mut a)] {
        assert_eq!(ends_within(&mut peer.0, 90), Some(0), "{}", said(home, name));
    }
}

#[test]
fn a_void_invitation_stops_an_owner_and_makes_a_guest_a_stranger() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "void", RUN);
    let _a = up(home, "a", &words("new run.toml --open"));
    says(home, "a", "Others can join with: ");
    let invitation = report(home, "invite --owners 1 --dir a");
    let join = [
        "join",
        invitation["ticket"].as_str().unwrap(),
        "--validator",
        "--accept-duties",
    ];
    let _b = up(home, "b", &join);
    says(home, "a", "All owners are here: ");

    let (mut c, _d) = (up(home, "c", &join), up(home, "d", &join[..2]));
    assert_eq!(ends_within(&mut c.0, 90), Some(2), "{}", said(home, "c"));
    assert!(said(home, "c").contains("all seats of the pass are taken. Ask its sender"));
    says(
        home,
        "d",
        "all seats of the pass are taken. This peer takes part as a stranger",
    );
    assert!(!said(home, "b").contains("of the pass"), "{}", said(home, "b"));
}
