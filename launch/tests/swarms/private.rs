//! A private run of real peers: a guest joins, strangers get nothing, and the members remove the guest.

use std::fs;
use std::path::Path;

use observer::peer_dir::PeerDir;

use crate::common::{ends_within, events, json, leave, murmur, refused, run_file, said, stderr, until, up, wait};

/// A slow machine costs no peer its quorum.
const REST: &str = "
max_inner_steps = 2
[membership]
round_batches = 4
regroup_secs = 300
[timing]
train_secs = 20.0
";

fn invite(home: &Path, days: &str) -> String {
    let output = murmur(home, &["invite", "--days", days, "--json", "--dir", "founder"]);
    json(&output)["ticket"].as_str().unwrap().to_owned()
}

/// Checks that a new peer ends with this reason, and has received nothing.
fn is_refused(home: &Path, name: &str, ticket: &str, reason: &str) {
    let code = ends_within(
        &mut up(home, name, &["join", ticket, "--max-traffic", "9GB/day"]).0,
        150,
    );
    let log = said(home, name);
    assert_eq!(code, Some(2), "{log}");
    assert!(log.contains(reason) && log.contains("murmur invite"), "{log}");
    assert!(log.contains("joining failed: "), "{log}");
    assert!(!log.contains("The run is called") && !home.join(name).join("data").exists());
    let kept = fs::read_to_string(home.join(name).join("peer.toml")).unwrap();
    assert_eq!(kept.trim(), r#"max_traffic = "9GB/day""#, "for the next attempt");
}

/// Returns the names of the files below `folder` that contain `text`.
fn files_with(folder: &Path, text: &str) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap().flatten();
    let found = entries.flat_map(|entry| match fs::read(entry.path()) {
        Ok(bytes) if String::from_utf8_lossy(&bytes).contains(text) => vec![entry.file_name().into_string().unwrap()],
        Err(_) if entry.path().is_dir() => files_with(&entry.path(), text),
        _ => Vec::new(),
    });
    found.collect()
}

#[test]
fn a_private_run_admits_its_guests_and_nobody_else() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "private", REST);
    let founder = up(home, "founder", &["new", "run.toml", "--private"]);
    until(home, "the founder's advice", 150, || {
        said(home, "founder").contains("murmur invite")
    });
    wait(home, "founder", &["round>=1"]);

    assert!(said(home, "founder").contains("a private run among friends"));
    let open = ["propose", "--set=open=true", "--reason=test", "--yes", "--dir=founder"];
    refused(home, &open, 2, &["needs validators", "--continue DIR --open"]);

    let plain = murmur(home, &["ticket", "--dir", "founder"]);
    assert!(stderr(&plain).contains("murmur invite"), "{}", stderr(&plain));
    is_refused(
        home,
        "stranger",
        String::from_utf8_lossy(&plain.stdout).trim(),
        "has no pass",
    );
    let brief = invite(home, "0.00001");
    std::thread::sleep(std::time::Duration::from_secs(1));
    is_refused(home, "late", &brief, "has expired");

    let ticket = invite(home, "7");
    let guest = up(home, "guest", &["join", &ticket]);
    wait(home, "guest", &["members>=2"]);
    is_refused(home, "second", &ticket, "all seats");
    refused(home, &["invite", "--dir", "guest"], 2, &["none of the run's inviters"]);
    let mistake = murmur(home, &["status", &ticket]);
    assert!(stderr(&mistake).contains("a secret ticket") && !stderr(&mistake).contains("murmur3"));

    // The guest returns without a ticket, although its pass has no seat left.
    leave(home, "guest", guest);
    let id = PeerDir::new(home.join("guest")).key().unwrap().id().to_string();
    let joins = || events(home, "founder", "member_joined").len();
    until(home, "the guest's departure", 150, || {
        ["member_left", "member_evicted"]
            .iter()
            .any(|kind| !events(home, "founder", kind).is_empty())
    });
    let mut guest = up(home, "guest", &["join"]);
    until(home, "the guest's return", 150, || joins() >= 2);

    let set = format!("barred={id}");
    let proposed = murmur(
        home,
        &[
            "propose", "--set", &set, "--reason", "test", "--yes", "--json", "--dir", "founder",
        ],
    );
    assert!(proposed.status.success(), "{}", stderr(&proposed));
    // The guest may have earned enough weight to block the amendment.
    let amendment = json(&proposed)["id"].as_str().unwrap().to_owned();
    until(home, "the guest's vote or its removal", 150, || {
        !events(home, "founder", "amendment_passed").is_empty()
            || murmur(home, &["vote", &amendment, "yes", "--dir", "guest"])
                .status
                .success()
    });
    assert_eq!(ends_within(&mut guest.0, 150), Some(3), "{}", said(home, "guest"));
    assert!(said(home, "guest").contains("removed"), "{}", said(home, "guest"));
    until(home, "the ledger names the cause", 60, || {
        let history = murmur(home, &["ledger", "show", "--dir", "founder", "--member", &id]);
        String::from_utf8_lossy(&history.stdout).contains("was barred by an amendment")
    });
    // A removed member gets nothing, not even with a new pass.
    fs::create_dir(home.join("again")).unwrap();
    fs::copy(home.join("guest/key"), home.join("again/key")).unwrap();
    let mut again = up(home, "again", &["join", &invite(home, "7")]);
    assert_eq!(ends_within(&mut again.0, 150), Some(3), "{}", said(home, "again"));
    assert!(!home.join("again/run.toml").exists());

    leave(home, "founder", founder);
    assert_eq!(files_with(home, &ticket[ticket.len() - 50..]), ["pass", "pass"]);
}
