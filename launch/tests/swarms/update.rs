//! The members of a run update their programs one by one, and then vote for the next protocol.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::common::{
    Running, decided, ends_within, events, free_port, interrupt, json, leave, murmur, refused, run_file, said,
    start_program, stderr, until, wait_for_rounds,
};

const TODAY: &str = env!("CARGO_BIN_EXE_murmur");
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const SIGNS_OFF: &str = "d";
/// Members train until their time is up, so that a restart takes only a few rounds.
const REST: &str = "
max_inner_steps = 1000
optimizer = { kind = 'adamw', lr = 1e-5 }
end_tokens = 1e9
[membership]
round_batches = 4000
weight_delay = 1
weight_window = 4
regroup_secs = 300
[timing]
train_secs = 0.3
collect_secs = 5
[verification]
audit_permille = 300
verdict_rounds = 30
[rewards]
flops_per_token = 1_000_000_000
";

struct Swarm<'a> {
    home: &'a Path,
}

impl Swarm<'_> {
    fn ask(&self, program: &str, line: &str) -> Value {
        let mut command = Command::new(program);
        let output = command
            .args(line.split(' '))
            .arg("--json")
            .current_dir(self.home)
            .output()
            .unwrap();
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        json(&output)
    }

    fn status(&self, name: &str) -> Value {
        self.ask(TODAY, &format!("status --dir {name}"))
    }

    fn join_by(&self, name: &str) -> String {
        format!("join {}", self.status(name)["ticket"].as_str().unwrap())
    }

    /// Starts a peer, and waits until its work counts.
    fn start(&self, program: &str, name: &str, bind: &str, line: &str) -> Running {
        let earlier = decided(self.home, name).len();
        let args: Vec<&str> = line.split(' ').chain(["--dir", name]).collect();
        let peer = start_program(program.as_ref(), self.home, name, bind, &args);
        until(self.home, &format!("work of {name}"), 150, || {
            let me = events(self.home, name, "started").pop().unwrap_or_default()["peer"].clone();
            let counts = |round: &&Value| round["contributors"].as_array().unwrap().contains(&me);
            decided(self.home, name).iter().skip(earlier).filter(counts).count() >= 6
        });
        peer
    }

    fn propose(&self, program: &str, set: &str) -> String {
        let proposed = self.ask(program, &format!("propose --dir a --yes --reason test --set {set}"));
        proposed["id"].as_str().unwrap().to_owned()
    }

    /// Lets the others vote for an amendment of `a`. Returns the round in which it passes.
    fn pass(&self, id: &str, voters: &[&str]) -> u64 {
        let passed = || {
            events(self.home, "a", "amendment_passed")
                .into_iter()
                .find(|event| event["id"] == id)
        };
        until(self.home, "the amendment passes", 150, || {
            for name in voters {
                murmur(self.home, &["vote", id, "yes", "--dir", name]);
            }
            passed().is_some()
        });
        passed().unwrap()["round"].as_u64().unwrap()
    }

    /// Raises the protocol, and then the batch, which only the new protocol allows.
    fn change_rules(&self, names: &[&str]) {
        let (home, batch) = (self.home, "training.batch_sequences=7");
        let early = ["propose", "--dir", "a", "--yes", "--reason", "test", "--set", batch];
        refused(home, &early, 2, &["--set protocol=17"]);
        let raised = self.pass(&self.propose(TODAY, "protocol=17"), &names[1..]);
        let resized = self.pass(&self.propose(TODAY, batch), &names[1..]);
        let is_later = |event: &&Value| event["round"].as_u64() > Some(resized);
        until(home, "an audit with the new batch", 200, || {
            events(home, "a", "audit").iter().any(|audit| is_later(&audit))
        });
        let (rounds, audits) = (decided(home, "a"), events(home, "a", "audit"));
        assert!(
            audits.iter().filter(is_later).all(|audit| audit["verdict"] == "match"),
            "{audits:?}"
        );
        assert!(audits.iter().all(|audit| audit["verdict"] != "mismatch"), "{audits:?}");
        assert!(
            rounds
                .iter()
                .filter(is_later)
                .all(|round| round["tokens"].as_u64().unwrap() % (7 * 32) == 0)
        );
        for name in names {
            for round in decided(home, name) {
                let same = rounds.iter().find(|other| other["round"] == round["round"]);
                assert!(round["branch"] == 0 && same.is_none_or(|same| same["model_root"] == round["model_root"]));
            }
            assert_eq!(self.ask(TODAY, &format!("ledger verify --dir {name}"))["ok"], true);
        }
        println!(
            "protocol 17 after round {raised}, a batch of 7 after round {resized}, {} audits",
            audits.len()
        );
    }
}

#[test]
fn members_vote_for_the_next_protocol_and_then_for_another_batch() {
    let home = tempfile::tempdir().unwrap();
    let swarm = Swarm { home: home.path() };
    run_file(swarm.home, "update", REST);
    let _a = swarm.start(
        TODAY,
        "a",
        "127.0.0.1:0",
        "new run.toml --unsafe-economics --set protocol=16",
    );
    let _b = swarm.start(TODAY, "b", "127.0.0.1:0", &swarm.join_by("a"));
    swarm.change_rules(&NAMES[..2]);
}

/// Returns the path of the program with which a protocol was released.
fn released_program(protocol: u16) -> String {
    format!(
        "{}/protocol-{protocol}/murmur",
        std::env::var("MURMUR_RELEASES").unwrap()
    )
}

#[test]
#[ignore = "nightly, needs release"]
fn peers_of_the_last_release_and_of_today_audit_each_other_across_an_amendment() {
    audit_each_other(19);
}

#[test]
#[ignore = "nightly, needs release"]
fn peers_of_protocol_18_and_of_today_audit_each_other_across_an_amendment() {
    audit_each_other(18);
}

#[test]
#[ignore = "nightly, needs release"]
fn peers_of_protocol_17_and_of_today_audit_each_other_across_an_amendment() {
    audit_each_other(17);
}

fn audit_each_other(protocol: u16) {
    let released = released_program(protocol);
    for (founder, newcomer) in [(&*released, TODAY), (TODAY, &*released)] {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        let swarm = Swarm { home };
        // Muon has a first momentum, which both programs must rebuild alike.
        run_file(home, "update", &REST.replace("adamw", "muon"));
        let _a = swarm.start(
            founder,
            "a",
            "127.0.0.1:0",
            &format!("new run.toml --unsafe-economics --set protocol={protocol}"),
        );
        let _b = swarm.start(newcomer, "b", "127.0.0.1:0", &swarm.join_by("a"));
        let amended = swarm.pass(&swarm.propose(founder, "training.batch_sequences=7"), &["b"]);
        for name in ["a", "b"] {
            let id = swarm.status(name)["me"]["id"].clone();
            until(home, "a matching audit", 200, || {
                let audits = events(home, "a", "audit");
                assert!(audits.iter().all(|audit| audit["verdict"] != "mismatch"), "{audits:?}");
                let mut later = audits.iter().filter(|audit| audit["round"].as_u64() > Some(amended));
                later.any(|audit| audit["member"] == id && audit["verdict"] == "match")
            });
        }
        let last = decided(home, "b").pop().unwrap();
        until(home, "the same model", 150, || {
            decided(home, "a")
                .iter()
                .any(|round| round["model_root"] == last["model_root"])
        });
    }
}

#[test]
#[ignore = "nightly, needs release"]
fn peers_of_the_release_are_updated_one_by_one_with_a_ballot_open() {
    let (home, released) = (tempfile::tempdir().unwrap(), &released_program(16));
    let (home, ports) = (home.path(), NAMES.map(|_| free_port()));
    let swarm = Swarm { home };
    run_file(home, "update", REST);
    let mut peers = vec![swarm.start(released, "a", &ports[0], "new run.toml --unsafe-economics")];
    let old_ticket = swarm.join_by("a");
    peers.extend((1..4).map(|at| swarm.start(released, NAMES[at], &ports[at], &old_ticket)));
    until(home, "shared votes", 200, || {
        let members = swarm.status("a")["members"].clone();
        members
            .as_array()
            .unwrap()
            .iter()
            .all(|member| member["weight"].as_f64() > Some(0.2))
    });
    let open = swarm.propose(released, "training.grad_clip=0.5");

    for (name, port) in NAMES.iter().zip(&ports) {
        // By the rules of protocol 16, a member that signs off loses points while it is away, and a killed one does not.
        match *name == SIGNS_OFF {
            true => leave(home, name, peers.remove(0)),
            false => drop(peers.remove(0)),
        }
        peers.push(swarm.start(TODAY, name, port, "join"));
        wait_for_rounds(home, name, 6);
    }
    refused(home, &["vote", &open, "no", "--dir", "a"], 2, &["already voted yes"]);
    // Two of four have too few votes without the stored ballot.
    swarm.pass(&open, &["b", "c"]);

    let new_ticket = swarm.join_by("a");
    for (program, name, ticket) in [(&**released, "old", &new_ticket), (TODAY, "new", &old_ticket)] {
        leave(home, name, swarm.start(program, name, "127.0.0.1:0", ticket));
    }
    swarm.change_rules(&NAMES);
    let mut old = start_program(released.as_ref(), home, "old", "127.0.0.1:0", &["join", "--dir", "old"]);
    // This release stops training by itself, but says why only when its user stops it.
    until(home, "the old peer learns of the protocol", 150, || {
        let passed = events(home, "old", "amendment_passed");
        passed.iter().any(|event| event.to_string().contains("protocol"))
    });
    interrupt(&old);
    let code = ends_within(&mut old.0, 150);
    assert!(
        code > Some(0) && said(home, "old").contains("newer version"),
        "{}",
        said(home, "old")
    );

    let ledger = swarm.ask(TODAY, "ledger show --dir a");
    for name in NAMES {
        let id = swarm.status(name)["me"]["id"].clone();
        let account = ledger["members"]
            .as_array()
            .unwrap()
            .iter()
            .find(|one| one["id"] == id)
            .unwrap();
        println!("{name}: {account}");
        assert!(account["unpaid"] == 0 || name == SIGNS_OFF);
        assert!(account["strikes"] == 0 && account["slashed"] == 0 && account["provisional"] != 0);
    }
}
