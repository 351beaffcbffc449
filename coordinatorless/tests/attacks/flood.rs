//! All attacks at once on a run of three peers, for a few seconds or for `MURMUR_FLOOD_SECS`.
//!
//! The attackers (strangers, which are no members) run in a second process, so that the test measures memory and pace
//! of the run alone. This second process runs the same test, and finds the peers to attack in the environment variable
//! [`TARGETS`].

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use coordinatorless::net::{Request, Response};
use coordinatorless::notice::Notice;
use coordinatorless::types::{Hash, Heartbeat, MemberSet, PeerId, Round, RunId, Slot};
use coordinatorless::wire::{Body, Canonical, MAX_RECORD};
use iroh::{EndpointAddr, PublicKey};
use iroh_blobs::get::request::get_blob;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::connections::join;
use crate::stranger::{Stranger, ask, card, key};
use crate::swarm::{self, Peer, run_of, until};

/// Number of strangers that attack at the same time, for each kind of attack and each victim.
const EACH: u32 = 4;
/// Number of the kinds of attack in [`attack`].
const KINDS: u32 = 6;

/// The environment variable with the peers to attack: run, id and address of each.
const TARGETS: &str = "MURMUR_TARGETS";
const NAME: &str = "flood::a_run_goes_on_while_strangers_do_all_of_it_at_once";

/// The peer that is attacked, as strangers know it.
struct Target {
    addr: EndpointAddr,
    slot: Slot,
}

impl Target {
    /// Asks the peer for the last round, as everybody may.
    async fn find(run: RunId, addr: &EndpointAddr) -> Option<Self> {
        let stranger = Stranger::new(fresh(), run).await;
        let sync = stranger.connect(addr, "sync").await?;
        let Ok(Response::Status(status)) = Response::from_canonical(&ask(&sync, &Request::Status).await?) else {
            return None;
        };
        let slot = Slot {
            run,
            branch: status.branch,
            round: status.tip_round,
            view: 0,
        };
        let addr = addr.clone();
        Some(Self { addr, slot })
    }
}

/// The process of the strangers. It ends when this value is dropped.
struct Strangers(Child);

impl Strangers {
    fn start(peers: &[Peer]) -> Self {
        let target = |peer: &Peer| format!("{} {} {}", peer.run, peer.id, peer.addr.ip_addrs().next().unwrap());
        let targets: Vec<String> = peers.iter().map(target).collect();
        // Lowest priority, so that the strangers hardly slow the peers down, as if they had machines of their own.
        let child = Command::new("nice")
            .args(["-n", "19"])
            .arg(std::env::current_exe().unwrap())
            .args([NAME, "--exact"])
            .env(TARGETS, targets.join(","))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        Self(child.unwrap())
    }
}

impl Drop for Strangers {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Attacks until this process is ended.
async fn attack_all(targets: &str) {
    let targets: Vec<(RunId, EndpointAddr)> = targets
        .split(',')
        .map(|target| {
            let words: Vec<&str> = target.split(' ').collect();
            let id = PublicKey::from_bytes(&PeerId::from_hex(words[1]).unwrap().0).unwrap();
            let addr = EndpointAddr::new(id).with_ip_addr(words[2].parse().unwrap());
            (RunId::from_hex(words[0]).unwrap(), addr)
        })
        .collect();
    let mut strangers = JoinSet::new();
    loop {
        for (run, addr) in &targets {
            let Some(target) = Target::find(*run, addr).await.map(Arc::new) else {
                continue;
            };
            while strangers.len() < (KINDS * EACH) as usize * targets.len() {
                strangers.spawn(timeout(Duration::from_secs(5), attack(fresh() % KINDS, target.clone())));
            }
        }
        let _ = timeout(Duration::from_millis(100), strangers.join_next()).await;
    }
}

/// A number that no other call returned, for a new key.
fn fresh() -> u32 {
    static NEXT: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(1 << 20);
    NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed)
}

/// One stranger with a new key attacks until it is thrown out, or for a few seconds.
async fn attack(kind: u32, target: Arc<Target>) -> Option<()> {
    let stranger = Stranger::new(fresh(), target.slot.run).await;
    let (addr, keys) = (&target.addr, &stranger.keys);
    match kind {
        // Asks to join, then opens more connections than it may, and fills them.
        0 => {
            let mut link = stranger.link(addr).await?;
            link.say(keys, &join(keys, target.slot)).await;
            let mut open = Vec::new();
            for i in 0..16 {
                let connection = stranger.connect(addr, ["sync", "link"][i % 2]).await?;
                if let Ok(Ok(mut stream)) = timeout(Duration::from_millis(100), connection.open_uni()).await {
                    let _ = timeout(Duration::from_millis(100), stream.write_all(&vec![0; 1 << 20])).await;
                }
                open.push(connection);
            }
            sleep(Duration::from_secs(1)).await;
        }
        // Asks for all records, again and again.
        1 => {
            let sync = stranger.connect(addr, "sync").await?;
            for _ in 0..500 {
                let from = Round(1);
                ask(&sync, &Request::Records { from, max: 512 }).await?;
                ask(&sync, &Request::RunConfig).await?;
            }
        }
        // Forges messages, and sends long ones.
        2 => {
            let mut link = stranger.link(addr).await?;
            while link.send(0, &vec![7; MAX_RECORD]).await {
                let mut forged = keys.sign(&join(keys, target.slot));
                forged.signer = key(fresh()).id();
                link.send(0, &forged.to_frame()).await;
            }
        }
        // Invents peers, with addresses, that claim to be far ahead.
        3 => {
            let mut link = stranger.link(addr).await?;
            for _ in 0..500 {
                let made_up = key(fresh());
                let far = Slot {
                    round: Round(1 << 30),
                    ..target.slot
                };
                let ahead = Heartbeat {
                    slot: far,
                    sequence: 1,
                    tip: Hash::of(b"tip"),
                    tip_round: far.round,
                    held: MemberSet::default(),
                    alive: MemberSet::default(),
                    heard: MemberSet::default(),
                    speeds: 0,
                    presence: None,
                    duty: None,
                };
                link.send(1, &card(&made_up, &["127.0.0.1:9".parse().unwrap()], None))
                    .await;
                if !link.say(&made_up, &Body::Heartbeat(ahead)).await {
                    break;
                }
            }
        }
        // Fetches a contribution again and again.
        4 => {
            let (sync, from) = (stranger.connect(addr, "sync").await?, target.slot.round);
            let answer = ask(&sync, &Request::Records { from, max: 1 }).await?;
            let Ok(Response::Records(records)) = Response::from_canonical(&answer) else {
                return None;
            };
            let shard = *records.first()?.record.contributions.first()?.commit.shards.first()?;
            let blobs = stranger.connect_to(addr, iroh_blobs::ALPN).await?;
            for _ in 0..500 {
                get_blob(blobs.clone(), shard.0.into()).bytes().await.ok()?;
            }
        }
        // Tries to take part in gossip.
        _ => {
            for _ in 0..20 {
                let connection = stranger.connect_to(addr, iroh_gossip::ALPN).await?;
                let _ = timeout(Duration::from_secs(1), connection.closed()).await;
            }
        }
    }
    Some(())
}

fn bytes_in(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

/// Memory of this process, which runs all three peers, in bytes.
pub fn resident() -> u64 {
    let table = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = table.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kib.unwrap_or_default() << 10
}

struct Figures {
    rounds: u64,
    memory: u64,
    disk: u64,
    strangers: usize,
    refusals: usize,
}

fn measure(peers: &[Peer]) -> Figures {
    Figures {
        rounds: peers[0].round().0,
        memory: resident() >> 20,
        disk: peers.iter().map(|peer| bytes_in(peer.dir.path())).sum::<u64>() >> 20,
        strangers: peers.iter().map(|peer| peer.net.counters().strangers).max().unwrap(),
        refusals: peers
            .iter()
            .map(|peer| peer.heard(|notice| matches!(notice, Notice::Rejected { .. })))
            .sum(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_goes_on_while_strangers_do_all_of_it_at_once() {
    if let Ok(targets) = std::env::var(TARGETS) {
        return attack_all(&targets).await;
    }
    let secs = std::env::var("MURMUR_FLOOD_SECS").map_or(4, |secs| secs.parse().unwrap());
    let config = run_of(3);
    let peers = swarm::start(&config).await;
    let usual = 10.0 / peers[0].decides(10).await.as_secs_f64();
    // One attacker becomes a member, and sends only heartbeats.
    let known = peers.iter().map(|peer| peer.addr.clone()).collect();
    let _idle = Peer::start(&config, 9, known, false).await;
    let strangers = Strangers::start(&peers);
    until("strangers arrive", || measure(&peers).strangers > 0).await;
    let (began, first) = (Instant::now(), measure(&peers));
    println!("seconds  rounds  memory MB  disk MB  connections  refusals told");
    while began.elapsed() < Duration::from_secs(secs) {
        sleep(Duration::from_secs(secs.div_ceil(20))).await;
        let now = measure(&peers);
        println!(
            "{:7.0}  {:6}  {:9}  {:7}  {:11}  {:13}",
            began.elapsed().as_secs_f64(),
            now.rounds - first.rounds,
            now.memory,
            now.disk,
            now.strangers,
            now.refusals
        );
        assert!(now.strangers <= 128, "{} connections", now.strangers);
    }
    let last = measure(&peers);
    let pace = (last.rounds - first.rounds) as f64 / began.elapsed().as_secs_f64();
    println!("{pace:.1} rounds a second, and {usual:.1} without strangers");
    // A few seconds on a busy machine say nothing about the pace.
    assert!(secs < 60 || pace > usual / 2.0);
    // However slow this machine is, the run goes on while it is attacked.
    peers[0].decides(3).await;
    drop(strangers);
    assert!(
        last.memory < first.memory + 512,
        "{} MB, then {} MB",
        first.memory,
        last.memory
    );
    assert!(last.disk < first.disk + 32, "{} MB, then {} MB", first.disk, last.disk);
    assert!(last.refusals < 10_000, "{} reports", last.refusals);
}
