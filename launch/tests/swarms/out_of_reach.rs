//! Peers that cannot connect to each other directly: they train together through a relay (`murmur relay`).

use std::path::Path;
use std::time::Duration;

use crate::common::netns::{Namespaces, ip};
use crate::common::{self, Running, decided, events, leave, said, until};
use rustix::process::Signal;
use serde_json::Value;

const RUN: &str = r#"
max_inner_steps = 8
[membership]
round_batches = 8
[timing]
train_secs = 2.0
[storage]
snapshot_rounds = 4
"#;

/// The address of the relay.
const RELAY: &str = "10.78.0.100:3340";

/// Creates a public network with a relay. Returns the relay's process.
fn segment(net: &mut Namespaces, home: &Path) -> Running {
    net.add_switch("s");
    net.add("r");
    net.plug("r", "eth0", "10.78.0.100/24", "s");
    let relay = net.murmur(home, "r", &["relay", "--bind", RELAY]);
    until(home, "the relay is up", 10, || said(home, "r").contains(RELAY));
    relay
}

/// Returns whether a host can reach an address. A refused connection shows that it can.
fn reaches(net: &Namespaces, from: &str, to: &str) -> bool {
    let script = format!("timeout 4 bash -c 'exec 3<>/dev/tcp/{to}'");
    let (open, said) = net.sh(from, &script);
    open || said.contains("refused")
}

fn start(net: &Namespaces, home: &Path, host: &str, args: &[&str]) -> Running {
    let url = format!("http://{RELAY}");
    let local = ["--dir", host, "--relay", &url, "--threads", "1", "--device", "cpu"];
    net.murmur(home, host, &[args, &local].concat())
}

/// Starts a peer on each host; the first one creates the run. Waits until every peer has a round that counts the work
/// of all.
fn all_count_all(net: &Namespaces, home: &Path, hosts: &[&str]) -> Vec<Running> {
    common::run_file(home, "apart", RUN);
    let mut peers = vec![start(net, home, hosts[0], &["new", "run.toml"])];
    common::wait(home, hosts[0], &["round>=1"]);
    let ticket = String::from_utf8(common::murmur(home, &["ticket", "--dir", hosts[0]]).stdout).unwrap();
    peers.extend(
        hosts[1..]
            .iter()
            .map(|host| start(net, home, host, &["join", ticket.trim()])),
    );
    let ids: Vec<Value> = hosts
        .iter()
        .map(|host| {
            until(home, "it starts", 60, || !events(home, host, "started").is_empty());
            events(home, host, "started")[0]["peer"].clone()
        })
        .collect();
    let counts = |line: &Value| {
        let counted = line["contributors"].as_array().unwrap();
        ids.iter().all(|id| counted.contains(id))
    };
    let secs = until(home, "all count all", 120, || {
        hosts.iter().all(|host| decided(home, host).iter().any(counts))
    });
    println!(
        "all {} counted in one round {secs:.1} s after the last was started",
        hosts.len()
    );
    let round = decided(home, hosts[0]).iter().rev().find(|line| counts(line)).unwrap()["round"].clone();
    let root = |host: &str| {
        let mut at = decided(home, host).into_iter().filter(|line| line["round"] == round);
        at.next().map(|line| line["model_root"].clone())
    };
    until(home, "all applied that round", 60, || {
        hosts.iter().all(|host| root(host).is_some())
    });
    assert!(hosts.iter().all(|host| root(host) == root(hosts[0])));
    peers
}

fn all_leave(home: &Path, hosts: &[&str], peers: Vec<Running>) {
    for (host, peer) in hosts.iter().zip(peers).rev() {
        leave(home, host, peer);
    }
}

#[test]
#[ignore = "needs netns"]
fn netns_two_peers_that_reach_only_a_relay_count_each_other() {
    let home = tempfile::tempdir().unwrap();
    let (home, mut net) = (home.path(), Namespaces::new("r"));
    let relay = segment(&mut net, home);
    let hosts = ["a", "b"];
    for (i, host) in hosts.iter().enumerate() {
        net.add(host);
        net.plug(host, "eth0", &format!("10.78.0.{}/24", i + 1), "s");
        // Isolated ports of a bridge reach the relay's port, but not each other.
        ip(&format!(
            "-n {} link set dev {host} type bridge_slave isolated on",
            net.of("s")
        ));
    }
    assert!(reaches(&net, "a", "10.78.0.100/9") && reaches(&net, "b", "10.78.0.100/9"));
    assert!(!reaches(&net, "a", "10.78.0.2/9") && !reaches(&net, "b", "10.78.0.1/9"));
    let peers = all_count_all(&net, home, &hosts);
    all_leave(home, &hosts, peers);
    leave(home, "r", relay);
}

/// Both homes also have slow lines that lose packets.
#[test]
#[ignore = "needs netns, needs nft"]
fn netns_two_peers_behind_address_translation_count_each_other_and_one_outside() {
    let home = tempfile::tempdir().unwrap();
    let (home, mut net) = (home.path(), Namespaces::new("n"));
    let relay = segment(&mut net, home);
    for (i, (host, router)) in [("a", "ra"), ("b", "rb")].into_iter().enumerate() {
        let home_switch = format!("s{host}");
        net.add_switch(&home_switch);
        net.add(router);
        net.plug(router, "eth0", &format!("10.78.0.{}/24", i + 10), "s");
        net.plug(router, "eth1", "192.168.7.1/24", &home_switch);
        net.add(host);
        // Both homes use the same private addresses, as many homes do.
        net.plug(host, "eth0", "192.168.7.2/24", &home_switch);
        ip(&format!("-n {} route add default via 192.168.7.1", net.of(host)));
        net.slow_down(host, &home_switch);
        net.lose_packets(host);
        let translate = "sysctl -qw net.ipv4.ip_forward=1 && nft 'add table ip nat; \
            add chain ip nat out { type nat hook postrouting priority 100 ; }; add rule ip nat out oifname eth0 masquerade'";
        let (done, words) = net.sh(router, translate);
        assert!(done, "{words}");
    }
    net.add("c");
    net.plug("c", "eth0", "10.78.0.3/24", "s");
    assert!(reaches(&net, "a", "10.78.0.3/9") && !reaches(&net, "c", "192.168.7.2/9"));
    let hosts = ["a", "b", "c"];
    let peers = all_count_all(&net, home, &hosts);
    all_leave(home, &hosts, peers);
    leave(home, "r", relay);
}

/// Calls `cut` at a moment when the peer `name` has applied every record that it knows. The others may decide a record
/// without its vote, before it has their contributions. A peer that is cut off just then has no model to train on alone.
fn when_up_to_date(home: &Path, name: &str, others: [&Running; 2], cut: impl Fn()) {
    let signal_others = |signal| {
        for other in others {
            common::signal(other, signal);
        }
    };
    until(home, "it has applied all its records", 60, || {
        signal_others(Signal::STOP);
        // Long enough for a new status, and too short for anybody to count as gone.
        std::thread::sleep(Duration::from_millis(1500));
        let status = common::json(&common::murmur(home, &["status", "--dir", name, "--json"]));
        let is_up_to_date = decided(home, name).last().unwrap()["record"] == status["record"];
        if is_up_to_date {
            cut();
        }
        signal_others(Signal::CONT);
        is_up_to_date
    });
}

/// A peer loses its network, and trains alone for more rounds than a branch (a separate continuation of the run) needs
/// to become final. The peer says that it is alone, and returns to the others by itself. A newcomer whose firewall
/// blocks UDP gets a message with the cause and a remedy.
#[test]
#[ignore = "needs netns, needs nft"]
fn netns_a_member_that_is_cut_off_says_so_and_comes_back() {
    let home = tempfile::tempdir().unwrap();
    let (home, mut net) = (home.path(), Namespaces::new("c"));
    net.add_switch("s");
    let hosts = ["a", "b", "c", "d"];
    for (i, host) in hosts.iter().enumerate() {
        net.add(host);
        net.plug(host, "eth0", &format!("10.78.0.{}/24", i + 1), "s");
    }
    common::run_file(
        home,
        "cut",
        &RUN.replace("[timing]", "finality_rounds = 4\nregroup_secs = 3.0\n[timing]"),
    );
    let up = |host: &str, args: &[&str]| {
        let local = ["--dir", host, "--relay", "none", "--threads", "1", "--device", "cpu"];
        net.murmur(home, host, &[args, &local].concat())
    };
    let a = up("a", &["new", "run.toml"]);
    common::wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(common::murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let [b, c] = ["b", "c"].map(|host| up(host, &["join", ticket.trim()]));
    common::wait(home, "c", &["members>=3", "healthy"]);
    // A newcomer would wait for the others, and not go on alone.
    let me = events(home, "c", "started")[0]["peer"].clone();
    let counts = |line: &Value| line["contributors"].as_array().unwrap().contains(&me);
    until(home, "it has earned votes", 60, || {
        decided(home, "c").into_iter().filter(counts).count() >= 6
    });

    when_up_to_date(home, "c", [&a, &b], || {
        ip(&format!("-n {} link set dev c down", net.of("s")));
    });
    let health = || common::events(home, "c", "health").pop().unwrap_or_default();
    until(home, "it says that it is alone", 60, || health()["state"] == "alone");
    let text = health()["text"].as_str().unwrap().to_owned();
    assert!(
        text.contains("none of 2 members") && text.contains("UDP") && text.contains("--relay"),
        "{text}"
    );
    until(home, "its status says so, too", 20, || {
        common::status_says(home, "c", &["alone", "UDP", "--relay"])
    });

    let (blocks, words) = net.sh("d", "nft 'add table ip f; add chain ip f o { type filter hook output priority 0 ; }; add rule ip f o ip protocol udp drop'");
    assert!(blocks, "{words}");
    let mut d = up("d", &["join", ticket.trim()]);
    let ended = common::ends_within(&mut d.0, 60);
    let words = said(home, "d");
    assert!(ended.is_some_and(|code| code != 0), "{ended:?}: {words}");
    assert!(words.contains("UDP") && words.contains("--relay"), "{words}");

    let round = || {
        decided(home, "c")
            .last()
            .map_or(0, |line| line["round"].as_u64().unwrap())
    };
    let from = round();
    until(home, "it goes on alone", 60, || round() >= from + 6);
    ip(&format!("-n {} link set dev c up", net.of("s")));
    let before = decided(home, "a").len();
    let secs = until(home, "it counts again", 90, || {
        decided(home, "a")[before..].iter().any(counts)
    });
    println!("counted again {secs:.1} s after its network was back");
    common::wait(home, "c", &["healthy"]);
    all_leave(home, &["a", "b", "c"], vec![a, b, c]);
}
