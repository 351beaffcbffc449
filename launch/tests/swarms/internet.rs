//! Tests peers under the conditions of the internet: relays, certificates, proxies, routers, distance, and lines that break.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::thread;
use std::time::Duration;

use coordinatorless::ticket::Ticket;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use crate::common::cable::Cable;
use crate::common::netns::{Namespaces, ip};
use crate::common::{self, Running, command, decided, ends_within, json, leave, refused, said, status_says, until};

const CPU: [&str; 4] = ["--threads", "1", "--device", "cpu"];
const TLS: [&str; 4] = ["--cert", "relay.pem", "--key", "relay.key"];
/// Lets a process trust the authority of [`certify`].
const TRUST: (&str, &str) = ("SSL_CERT_FILE", "authority.pem");

/// Writes the certificate of a new authority, and a relay's certificate and key for `host`.
fn certify(home: &Path, host: &str) {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let relay = CertificateParams::new([host.to_owned()])
        .unwrap()
        .signed_by(&key, &authority)
        .unwrap();
    fs::write(home.join("authority.pem"), authority.pem()).unwrap();
    fs::write(home.join("relay.pem"), relay.pem()).unwrap();
    fs::write(home.join("relay.key"), key.serialize_pem()).unwrap();
}

/// Starts `murmur ARGS` with its output in `NAME.log`.
fn spawn(home: &Path, name: &str, args: &[&str], variables: &[(&str, &str)]) -> Running {
    let log = fs::File::create(home.join(format!("{name}.log"))).unwrap();
    let mut command = command(home, args);
    command
        .envs(variables.iter().copied())
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    Running(command.spawn().unwrap())
}

/// Waits until a process has printed a line with this beginning, and returns the rest of the line.
fn printed(home: &Path, name: &str, start: &str) -> String {
    let rest = || {
        let said = said(home, name);
        said.split_inclusive('\n')
            .find_map(|line| Some(line.strip_prefix(start)?.strip_suffix('\n')?.to_owned()))
    };
    until(home, start, 400, || rest().is_some());
    rest().unwrap()
}

fn first_ticket(home: &Path, name: &str) -> String {
    let words = printed(home, name, "Others can join with: murmur join ");
    words.split(' ').next().unwrap().to_owned()
}

#[test]
fn the_first_ticket_names_relay_and_public_address_even_on_a_system_without_certificates() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    common::tiny_run(home);
    fs::create_dir(home.join("empty")).unwrap();
    fs::write(home.join("empty.pem"), "").unwrap();
    let _relay = spawn(home, "r", &["relay", "--bind", "127.0.0.1:0"], &[]);
    let url = format!("http://{}/", printed(home, "r", "http://"));
    let public = common::free_port();
    let start = |args: &[&str]| {
        let local = ["--dir", "a", "--bind", "127.0.0.1:0", "--relay", &url];
        let no_certificates = [("SSL_CERT_FILE", "empty.pem"), ("SSL_CERT_DIR", "empty")];
        let peer = spawn(home, "a", &[args, &local, &CPU].concat(), &no_certificates);
        let own = first_ticket(home, "a").parse::<Ticket>().unwrap().peers.remove(0);
        let option = format!(" --relay {url}\n");
        assert!(said(home, "a").contains(&option), "{}", said(home, "a"));
        leave(home, "a", peer);
        assert_eq!(own.relay.as_ref(), Some(&url));
        assert!(!said(home, "a").contains("public_address"), "{}", said(home, "a"));
        own.direct.contains(&public.parse().unwrap())
    };
    assert!(start(&["new", "run.toml", "--public-address", &public]));
    assert!(start(&["join", "--mirror", &url]), "it is remembered");
    assert!(!start(&["join", "--public-address", "none"]));
    for wrong in ["203.0.113.7", "0.0.0.0:4000", "203.0.113.7:0"] {
        refused(
            home,
            &["join", "--public-address", wrong],
            2,
            &[wrong, "IP address and a port"],
        );
    }
}

#[test]
fn a_relay_with_a_certificate_answers_over_udp_those_that_trust_its_authority() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    // The UDP port is fixed, so this process takes a loopback address of its own.
    let [_, a, b, c] = std::process::id().to_be_bytes();
    let host = format!("127.{}.{b}.{c}", a + 1);
    certify(home, &host);
    let bind = format!("{host}:0");
    let _relay = spawn(home, "r", &[&["relay", "--bind", &bind][..], &TLS].concat(), &[]);
    let url = format!("https://{}", printed(home, "r", "https://"));
    let network = |variables: &[(&str, &str)]| {
        let mut doctor = command(home, &["doctor", "--device", "cpu", "--json", "--relay", &url]);
        let report = json(&doctor.envs(variables.iter().copied()).output().unwrap());
        report["checks"].as_array().unwrap().last().unwrap()["text"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    assert_eq!(network(&[TRUST]), "a relay answers, also over UDP");
    let distrusted = network(&[]);
    assert!(distrusted.contains("SSL_CERT_FILE"), "{distrusted}");

    for (cert, key, words) in [
        ("relay.pem", "relay.key", "needs UDP"),
        ("absent.pem", "relay.key", "cannot read absent.pem"),
        ("relay.key", "relay.key", "has no certificate"),
        ("relay.pem", "relay.pem", "cannot read a key"),
        ("authority.pem", "relay.key", "is not the key"),
    ] {
        refused(
            home,
            &["relay", "--bind", &bind, "--cert", cert, "--key", key],
            2,
            &[words],
        );
    }
}

/// The relay's address in the namespaces, which have no route to any other network.
const RELAY: &str = "198.51.100.100";
const RELAY_URL: &str = "https://198.51.100.100:3340";

/// Creates the switch `s` with a relay that has a certificate.
fn internet(net: &mut Namespaces, home: &Path, options: &[&str]) -> Running {
    net.add_switch("s");
    net.add("r");
    net.plug("r", "eth0", &format!("{RELAY}/24"), "s");
    certify(home, RELAY);
    let relay = net.murmur(home, "r", &[&["relay"][..], &TLS, options].concat());
    printed(
        home,
        "r",
        "The relay is running. Start peers with --relay https://HOST:3340",
    );
    relay
}

fn must(net: &Namespaces, host: &str, script: &str) -> String {
    let (done, words) = net.sh(host, script);
    assert!(done, "{words}");
    words
}

/// Starts a peer of the run that [`two_train`] creates.
fn peer(net: &Namespaces, home: &Path, host: &str, args: &[&str], variables: &[(&str, &str)]) -> Running {
    let all = [args, &["--dir", host, "--relay", RELAY_URL], &CPU].concat();
    net.murmur_with(home, host, &all, &[variables, &[TRUST]].concat())
}

/// Lets `a` create a run, and `b` join it with the printed ticket. Returns when a round has counted both. A
/// member takes up to `steps` steps in a round, for up to `secs` seconds.
fn two_train(
    net: &Namespaces,
    home: &Path,
    (steps, secs): (u32, u32),
    variables_of_b: &[(&str, &str)],
) -> [Running; 2] {
    let batches = 2 * steps;
    let rest = format!(
        "\nmax_inner_steps = {steps}\n[membership]\nround_batches = {batches}\n[timing]\ntrain_secs = {secs}.0\n"
    );
    common::run_file(home, "far", &rest);
    let a = peer(net, home, "a", &["new", "run.toml", "--set", "model.ffn=4096"], &[]);
    let b = peer(net, home, "b", &["join", &first_ticket(home, "a")], variables_of_b);
    until(home, "both count", 150, || rounds_of_both(home) > 0);
    [a, b]
}

/// Creates the hosts `a` and `b` on the switch `s`, each behind a line of 20 Mbit/s.
fn lan(mark: &str) -> Namespaces {
    let mut net = Namespaces::new(mark);
    net.add_switch("s");
    for (i, host) in ["a", "b"].into_iter().enumerate() {
        net.add(host);
        net.plug(host, "eth0", &format!("10.79.0.{}/24", i + 1), "s");
        net.slow_down(host, "s");
    }
    net
}

fn local_peer(net: &Namespaces, home: &Path, host: &str, args: &[&str]) -> Running {
    net.murmur(home, host, &[args, &["--dir", host, "--relay", "none"], &CPU].concat())
}

fn rounds_of_both(home: &Path) -> usize {
    let rounds = decided(home, "b").into_iter();
    rounds
        .filter(|round| round["contributors"].as_array().unwrap().len() == 2)
        .count()
}

#[test]
#[ignore = "nightly, needs netns, needs nft"]
fn netns_a_relay_with_a_certificate_gives_distant_peers_behind_routers_a_direct_path() {
    let home = tempfile::tempdir().unwrap();
    let (home, mut net) = (home.path(), Namespaces::new("d"));
    let _relay = internet(&mut net, home, &[]);
    let mut cables = Vec::new();
    for (i, host) in ["a", "b"].into_iter().enumerate() {
        let (router, switch) = (format!("r{host}"), format!("s{host}"));
        net.add_switch(&switch);
        net.add(&router);
        // A packet and its answer pass both cables twice: 100 ms, and up to 20 ms more.
        let (delay, jitter) = (Duration::from_millis(25), Duration::from_millis(5));
        cables.push(Cable::plug(
            &net,
            &router,
            &format!("198.51.100.{}/24", i + 1),
            "s",
            delay,
            jitter,
        ));
        net.plug(&router, "eth1", "192.168.7.1/24", &switch);
        net.add(host);
        net.plug(host, "eth0", "192.168.7.2/24", &switch);
        ip(&format!("-n {} route add default via 192.168.7.1", net.of(host)));
        net.slow_down(host, &switch);
        // Like a home router, this one drops what nobody inside has asked for.
        let rules = "sysctl -qw net.ipv4.ip_forward=1 && nft 'add table ip r; \
            add chain ip r out { type nat hook postrouting priority 100 ; }; add rule ip r out oifname eth0 masquerade; \
            add chain ip r in { type filter hook input priority 0 ; }; add rule ip r in iifname eth0 drop'";
        must(&net, &router, rules);
    }
    // A round has more work than fits into its second. A joiner never catches up if rounds are shorter than its round trip.
    let _peers = two_train(&net, home, (1000, 1), &[]);
    until(home, "forty rounds count both", 200, || rounds_of_both(home) >= 40);
    let received = |host| -> u64 {
        must(&net, host, "cat /sys/class/net/eth0/statistics/rx_bytes")
            .trim()
            .parse()
            .unwrap()
    };
    let (relayed, all) = (received("r"), received("a") + received("b"));
    println!("the relay received {relayed} bytes, the peers {all}");
    assert!(20 * relayed < all);
    assert!(status_says(home, "b", &["Healthy"]) && !status_says(home, "b", &["relayed"]));
}

/// Serves as an HTTP proxy to the relay at port 3128 of a namespace, until the process ends.
fn proxy(namespace: String) {
    let listen = move || {
        Namespaces::enter(&namespace);
        for mut client in TcpListener::bind("0.0.0.0:3128").unwrap().incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            if !head
                .first()
                .is_some_and(|line| line.starts_with(&format!("CONNECT {RELAY}:3340 ")))
            {
                continue;
            }
            let relay = TcpStream::connect((RELAY, 3340)).unwrap();
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            for ends in [[&client, &relay], [&relay, &client]] {
                let [mut from, mut to] = ends.map(|end| end.try_clone().unwrap());
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    };
    thread::spawn(listen);
}

#[test]
#[ignore = "nightly, needs netns"]
fn netns_a_peer_behind_a_proxy_takes_part_and_says_that_it_is_relayed_and_rate_limited() {
    let home = tempfile::tempdir().unwrap();
    let (home, mut net) = (home.path(), Namespaces::new("p"));
    let _relay = internet(&mut net, home, &["--max-rate", "30k"]);
    net.add_switch("office");
    for host in ["a", "b", "p"] {
        net.add(host);
    }
    net.plug("a", "eth0", "198.51.100.1/24", "s");
    net.plug("p", "eth0", "198.51.100.2/24", "s");
    net.plug("p", "eth1", "192.168.7.1/24", "office");
    net.plug("b", "eth0", "192.168.7.2/24", "office");
    proxy(net.of("p"));
    let through = ("HTTPS_PROXY", "http://192.168.7.1:3128");
    let doctor = |variables: &[(&str, &str)]| {
        let args = ["doctor", "--device", "cpu", "--relay", RELAY_URL, "--dir", "b"];
        ends_within(&mut net.murmur_with(home, "b", &args, variables).0, 60)
    };
    assert_eq!(doctor(&[TRUST, through]), Some(0), "{}", said(home, "b"));
    assert_eq!(
        doctor(&[TRUST, through, ("NO_PROXY", RELAY)]),
        Some(1),
        "{}",
        said(home, "b")
    );

    // Rounds must take seconds, or the founder makes updates faster than the relay carries them.
    let _peers = two_train(&net, home, (200, 12), &[through]);
    let words = ["1 member is relayed and rate-limited", "--max-upload"];
    until(home, "both say so", 90, || {
        ["a", "b"].iter().all(|host| status_says(home, host, &words))
    });
    assert!(said(home, "a").contains(words[0]));
}

#[test]
#[ignore = "nightly, needs netns"]
fn netns_peers_without_a_relay_train_together_again_after_all_their_addresses_have_changed() {
    let home = tempfile::tempdir().unwrap();
    let (home, net) = (home.path(), lan("h"));
    common::tiny_run(home);
    let _a = local_peer(&net, home, "a", &["new", "run.toml"]);
    let _b = local_peer(&net, home, "b", &["join", &first_ticket(home, "a")]);
    until(home, "both count", 90, || rounds_of_both(home) > 10);
    for host in ["a", "b"] {
        ip(&format!("-n {} addr flush dev eth0", net.of(host)));
    }
    until(home, "it is alone", 60, || status_says(home, "b", &["have been alone"]));
    let before = rounds_of_both(home);
    for (i, host) in ["a", "b"].into_iter().enumerate() {
        ip(&format!("-n {} addr add 192.168.9.{}/24 dev eth0", net.of(host), i + 1));
    }
    let secs = until(home, "both count again", 120, || rounds_of_both(home) > before + 2);
    println!("both counted again after {secs:.1} s");
}

/// By default, the founder's upload is limited, so that a small model takes longer than two minutes. `START_MODEL`
/// names the folder of a large model instead, which gets the whole line of 20 Mbit/s.
#[test]
#[ignore = "nightly, needs netns"]
fn netns_one_join_fetches_a_start_model_over_a_line_that_breaks_twice() {
    let home = tempfile::tempdir().unwrap();
    let (home, net) = (home.path(), lan("m"));
    common::tiny_run(home);
    let (model, limit) = std::env::var("START_MODEL").map_or(("start".to_owned(), "60k"), |folder| (folder, "1G"));
    for line in [
        "train run.toml --set model.ffn=12000 --dir base --rounds 1 --threads 1 --device cpu",
        "export --dir base start",
    ] {
        let output = common::murmur(home, &line.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{}", common::stderr(&output));
    }
    let run = format!(
        "text = 'text.txt'\nmodel.from = '{model}'\n[training]\nseq_len = 32\nbatch_sequences = 1\nlora.rank = 1"
    );
    fs::write(home.join("from.toml"), run).unwrap();
    let _a = local_peer(&net, home, "a", &["new", "from.toml", "--max-upload", limit]);
    let _b = local_peer(&net, home, "b", &["join", &first_ticket(home, "a")]);

    // The second cut is long enough to end all connections.
    for secs in [10, 45] {
        let lines = || said(home, "b").matches(" left\n").count();
        let before = lines();
        until(home, "the download goes on", 120, || lines() > before);
        ip(&format!("-n {} link set dev b down", net.of("s")));
        thread::sleep(Duration::from_secs(secs));
        ip(&format!("-n {} link set dev b up", net.of("s")));
    }
    printed(home, "b", "Fetched and verified");
    println!("{}", said(home, "b"));
    let model = |host: &str| fs::read(home.join(host).join("start.safetensors")).unwrap();
    assert!(model("a") == model("b"));
}
