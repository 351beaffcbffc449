//! Accidents of one peer among four on one machine: the peer is frozen or started twice, its disk fills up, or its
//! directory is deleted or copied. Each time the others continue, and the peer's message names the cause.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::{self, Running, decided, ends_within, leave, murmur, refused, said, until, up, wait};

/// Rounds take less than half a second. If the missing peer had too many votes for the others to decide, they continue
/// without it after `regroup_secs`.
const RUN: &str = r#"
max_inner_steps = 8
[membership]
round_batches = 16
weight_delay = 1
weight_window = 6
regroup_secs = 3.0
regroup_minority_factor = 2.0
[timing]
train_secs = 1.5
collect_secs = 2.0
fetch_secs = 1.0
view_timeout_secs = 1.0
[storage]
snapshot_rounds = 4
"#;

/// Seconds for which a peer is frozen.
const FROZEN: u64 = 12;

fn last_round(home: &Path, name: &str) -> u64 {
    decided(home, name)
        .last()
        .map_or(0, |line| line["round"].as_u64().unwrap())
}

/// Waits until `a` has decided two more rounds.
fn the_others_go_on(home: &Path) {
    let from = last_round(home, "a");
    let secs = until(home, "the others go on", 40, || last_round(home, "a") >= from + 2);
    println!("the others decided two rounds more within {secs:.1} s");
}

/// Waits until peer `a` has a new round that counts the work of peer `name`.
fn counts_again(home: &Path, name: &str, id: &str) {
    let from = last_round(home, "a");
    let secs = until(home, "it counts again", 60, || {
        decided(home, "a").iter().any(|line| {
            line["round"].as_u64() > Some(from)
                && line["contributors"].as_array().unwrap().iter().any(|other| other == id)
        })
    });
    println!("{name} counted again after {secs:.1} s");
}

fn id(home: &Path, name: &str) -> String {
    common::events(home, name, "started").last().unwrap()["peer"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn signal(peer: &Running, which: &str) {
    let pid = peer.0.id().to_string();
    assert!(
        Command::new("sh")
            .args(["-c", &format!("kill -{which} {pid}")])
            .status()
            .unwrap()
            .success()
    );
}

/// A small file system for one peer. It is unmounted when this value is dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(at: &Path) -> Self {
        fs::create_dir_all(at).unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=48m", "tmpfs"])
            .arg(at)
            .output()
            .unwrap();
        assert!(mounted.status.success(), "{}", common::stderr(&mounted));
        Self(at.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Starts the peers `a` to `d`, and waits until the work of each counts.
fn four_peers(home: &Path) -> [Running; 4] {
    common::run_file(home, "hard", RUN);
    let a = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let [b, c, d] = ["b", "c", "d"].map(|name| up(home, name, &["join", ticket.trim()]));
    for name in ["b", "c", "d"] {
        wait(home, name, &["members>=4", "tokens>=1"]);
        counts_again(home, name, &id(home, name));
    }
    [a, b, c, d]
}

#[test]
#[ignore = "needs mount"]
fn one_of_four_has_a_full_disk_and_the_others_go_on() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let disk = SmallDisk::mount(&home.join("d"));
    let [a, b, c, d] = four_peers(home);
    let d = full(home, d, &disk);
    for (name, peer) in [("d", d), ("c", c), ("b", b), ("a", a)] {
        leave(home, name, peer);
    }
}

#[test]
fn one_of_four_is_frozen_or_loses_its_disk_and_the_others_go_on() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let [a, b, c, d] = four_peers(home);

    // The second process in one directory refuses to start and names the first.
    refused(
        home,
        &["join", "--dir", "c"],
        2,
        &["in use by process", &c.0.id().to_string(), "--dir"],
    );

    frozen(home, &c);
    leave(home, "d", d);
    let both = copied(home, b);
    deleted(home, c);
    for (name, peer) in both {
        leave(home, name, peer);
    }
    leave(home, "a", a);
}

/// All computers are switched off in the evening. In the morning, the first one waits. At its user's request, it trains alone on a new branch (a
/// separate continuation of the run), for more rounds than `finality_rounds`. The branch still does not become final,
/// because the peer has too few votes. Then the others start, and all train together again.
#[test]
#[ignore = "nightly"]
fn the_first_one_back_in_the_morning_is_alone_and_then_joined_by_the_others() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::run_file(
        home,
        "evening",
        &RUN.replace("weight_delay", "finality_rounds = 4\nweight_delay"),
    );
    let a = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let [b, c] = ["b", "c"].map(|name| up(home, name, &["join", ticket.trim()]));
    let ids = ["a", "b", "c"].map(|name| {
        wait(home, name, &["members>=3", "tokens>=1", "healthy"]);
        let id = id(home, name);
        counts_again(home, name, &id);
        id
    });
    // The power goes off. Peers that leave one after another would hand their votes to the last.
    drop([a, b, c]);

    let from = last_round(home, "c");
    let c = up(home, "c", &["join"]);
    until(home, "it says for whom it waits", 60, || {
        common::status_says(home, "c", &["waits for", &ids[0][..10], "--go-on-alone"])
    });
    leave(home, "c", c);
    let c = up(home, "c", &["join", "--go-on-alone"]);
    until(home, "it goes on alone", 60, || last_round(home, "c") >= from + 6);
    until(home, "it says that its work is at risk", 60, || {
        common::status_says(home, "c", &["may be discarded"])
    });
    // Nobody is punished for having been switched off.
    assert_eq!(common::events(home, "c", "slashed"), [] as [serde_json::Value; 0]);
    let [a, b] = ["a", "b"].map(|name| up(home, name, &["join"]));
    let counted = |line: &serde_json::Value| {
        let members = line["contributors"].as_array().unwrap();
        ids.iter().all(|id| members.iter().any(|member| member == id))
    };
    let rounds = ["a", "b", "c"].map(|name| last_round(home, name));
    let secs = until(home, "all count all", 90, || {
        ["a", "b", "c"].iter().zip(rounds).all(|(name, before)| {
            let lines = decided(home, name).into_iter();
            lines
                .filter(|line| line["round"].as_u64() > Some(before))
                .any(|line| counted(&line))
        })
    });
    println!("all counted together {secs:.1} s after the others were back");

    // A fresh ticket with the same directory continues the same member.
    leave(home, "c", c);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let c = up(home, "c", &["join", ticket.trim()]);
    wait(home, "c", &["healthy"]);
    counts_again(home, "a", &ids[2]);
    for (name, peer) in [("a", a), ("b", b), ("c", c)] {
        leave(home, name, peer);
    }
}

/// Auditors ask a missing member for its data during fourteen rounds, which must take more than ten seconds. Otherwise
/// the auditors give up without accusing the member. So a round has more work than the peers can do in `train_secs`.
const AUDITED: &str = r#"
max_inner_steps = 1000
[membership]
round_batches = 4000
weight_delay = 1
weight_window = 6
regroup_secs = 3.0
[timing]
train_secs = 1.2
collect_secs = 3.0
fetch_secs = 0.6
view_timeout_secs = 0.5
[verification]
audit_permille = 1000
verdict_rounds = 16
[storage]
snapshot_rounds = 4
"#;

/// The number of crashes for which a new member has an excuse.
const FIRST_EXCUSES: usize = 4;
/// The number of rounds in which the audits of `AUDITED` end, and the voters settle their disputes.
const ROUNDS_TO_SETTLE: usize = 24;

/// A peer hides its data from auditors and is then switched off, again and again. Once it has no excuse left, the others
/// report it, although it cannot answer any more. It also loses points, which tests in `coordinatorless` check: this
/// model is too small to earn a point in a round.
#[test]
#[ignore = "nightly"]
fn a_peer_that_hid_its_data_and_is_gone_is_reported_and_nobody_else_is() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::run_file(home, "audited", AUDITED);
    let long_steps = "--set=training.batch_sequences=16";
    let a = up(home, "a", &["new", "run.toml", "--unsafe-economics", long_steps]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let others = ["b", "c"].map(|name| up(home, name, &["join", ticket.trim()]));
    let d = up(home, "d", &["join", ticket.trim()]);
    wait(home, "d", &["members>=4", "tokens>=1"]);
    let gone = id(home, "d");
    drop(d);
    let mut crashes = 0;
    while common::events(home, "a", "unpaid").is_empty() {
        assert!(crashes < 2 * FIRST_EXCUSES, "{crashes} crashes were excused");
        // Peer `d` hides its accumulators (what a member has learned but not sent yet). It is killed before an auditor
        // counts that as a refusal.
        let d = up(home, "d", &["peer", "--cheat", "hide"]);
        // About a third of its rounds get no auditor.
        for _ in 0..4 {
            counts_again(home, "d", &gone);
        }
        drop(d);
        crashes += 1;
        common::wait_for_rounds(home, "a", ROUNDS_TO_SETTLE);
    }
    println!("reported after {crashes} crashes");
    // The crash of the honest peer may have used up one excuse.
    assert!(crashes >= FIRST_EXCUSES, "crash {crashes} was not excused");
    for line in common::events(home, "a", "unpaid") {
        assert_eq!(
            (&line["member"], line["finding"].as_str()),
            (&gone.clone().into(), Some("not_opened")),
            "{line}"
        );
    }
    assert!(
        said(home, "a").contains("did not show its auditors the data of round"),
        "{}",
        said(home, "a")
    );
    // Peer `d` could not answer, so it gets no strike. Three strikes would remove it from the run.
    let shown = common::json(&murmur(home, &["ledger", "show", "--json", "--dir", "a"]));
    for one in shown["members"].as_array().unwrap() {
        assert_eq!(one["strikes"].as_u64(), Some(0), "{shown}");
    }
    for (name, peer) in ["b", "c"].into_iter().zip(others) {
        leave(home, name, peer);
    }
    leave(home, "a", a);
}

/// A frozen peer catches up when it runs again, and gets the same model as the others.
fn frozen(home: &Path, c: &Running) {
    let before = last_round(home, "a");
    signal(c, "STOP");
    std::thread::sleep(Duration::from_secs(FROZEN));
    the_others_go_on(home);
    let missed = last_round(home, "a");
    signal(c, "CONT");
    println!("rounds {before} to {missed} went on while one was frozen for {FROZEN} s");
    counts_again(home, "c", &id(home, "c"));
    let root = |name: &str, round: u64| {
        let lines = decided(home, name).into_iter().rev();
        lines
            .filter(|line| line["round"].as_u64() == Some(round))
            .map(|line| line["model_root"].clone())
            .next()
    };
    let round = last_round(home, "c");
    until(home, "a is there too", 20, || root("a", round).is_some());
    assert_eq!(root("a", round), root("c", round));
}

/// A full disk ends the peer with a message that says so. Once the disk has space again, the peer continues as the same
/// member.
fn full(home: &Path, mut d: Running, disk: &SmallDisk) -> Running {
    let me = id(home, "d");
    let filler = disk.0.join("filler");
    let mut file = fs::File::create(&filler).unwrap();
    while std::io::Write::write_all(&mut file, &[0; 4096]).is_ok() {}
    drop(file);
    let ended = ends_within(&mut d.0, 40);
    assert!(ended.is_some_and(|code| code != 0), "{ended:?}: {}", said(home, "d"));
    let words = said(home, "d");
    assert!(
        words.contains("the disk of d is full; free some space") && !words.contains("panicked"),
        "{words}"
    );
    println!(
        "a full disk ended the peer: {}",
        words.lines().last().unwrap_or_default()
    );
    the_others_go_on(home);
    let status = common::json(&murmur(home, &["status", "--json", "--dir", "d"]));
    let health = &status["health"];
    assert_eq!(health["state"], "disk_full", "{status}");
    assert!(health["text"].as_str().unwrap().contains("Free some space"), "{status}");
    fs::remove_file(&filler).unwrap();
    let again = up(home, "d", &["join"]);
    counts_again(home, "d", &me);
    assert_eq!(id(home, "d"), me);
    again
}

/// Two processes start at the same moment from copies of one directory, thus with the same key. One of them continues
/// as that peer. The other one ends with a message, and then joins with a new key. Nobody is punished. Returns both
/// processes.
fn copied(home: &Path, b: Running) -> [(&'static str, Running); 2] {
    let me = id(home, "b");
    signal(&b, "KILL");
    drop(b);
    common::copy(&home.join("b"), &home.join("b2"));
    let mut both = ["b", "b2"].map(|name| (name, up(home, name, &["join"])));
    let begun = Instant::now();
    let ended = loop {
        let over = both
            .iter_mut()
            .position(|(_, process)| process.0.try_wait().unwrap().is_some());
        match over {
            Some(at) => break at,
            None => assert!(begun.elapsed().as_secs() < 60, "both run: {}", said(home, "b2")),
        }
        std::thread::sleep(Duration::from_millis(100));
    };
    let [first, second] = both;
    let (gone, works) = if ended == 0 { (first, second) } else { (second, first) };
    println!("{} ended after {:.1} s", gone.0, begun.elapsed().as_secs_f64());
    counts_again(home, works.0, &me);
    // A service manager would start the ended process again. It must end again, with a message that says what to do.
    refused(
        home,
        &["join", "--dir", gone.0, "--relay", "none", "--bind", "127.0.0.1:0"],
        1,
        &["another process uses this peer's key", "--new-key"],
    );
    let again = up(home, gone.0, &["join", "--new-key"]);
    until(home, "it has a key of its own", 20, || id(home, gone.0) != me);
    counts_again(home, gone.0, &id(home, gone.0));
    counts_again(home, works.0, &me);
    assert_eq!(common::events(home, "a", "slashed"), [] as [serde_json::Value; 0]);
    [works, (gone.0, again)]
}

/// A peer ends when its directory is deleted. A second start fails and says that there is nothing to continue from.
fn deleted(home: &Path, mut c: Running) {
    // The peer writes files meanwhile, so one attempt may not be enough.
    let gone = || fs::remove_dir_all(home.join("c")).is_ok() || !home.join("c").exists();
    until(home, "the directory is gone", 10, gone);
    let ended = ends_within(&mut c.0, 40);
    assert!(ended.is_some_and(|code| code != 0), "{ended:?}: {}", said(home, "c"));
    let words = said(home, "c");
    assert!(!words.contains("panicked"), "{words}");
    println!(
        "a deleted directory ended the peer: {}",
        words.lines().last().unwrap_or_default()
    );
    the_others_go_on(home);
    refused(home, &["join", "--dir", "c"], 2, &["holds no peer yet", "ticket"]);
}
