//! Peers on GPUs and on CPUs train in one run, and audit each other.

use std::collections::BTreeSet;
use std::path::Path;

use murmur::demo::cheat::Cheat;
use murmur::demo::swarm::{Peer, SwarmArgs, prepare};
use observer::output::Progress;
use serde_json::Value;

use crate::common::gpu::Gpu;
use crate::common::{Running, decided, events, text, until};

/// Rounds after a round in which records take verdicts on it.
const VERDICT_ROUNDS: u64 = 8;

/// Audits have their highest rate: one auditor for each contribution on average, so that lots pass over three in ten
/// contributions of four peers. A round lasts until all members have finished, however slow the machine is.
const PATIENT: [&str; 7] = [
    "verification.audit_permille=1000",
    "timing.train_secs=900",
    "timing.collect_secs=1000",
    "timing.fetch_secs=60",
    "timing.view_timeout_secs=10",
    "timing.omission_secs=10",
    "membership.regroup_secs=300",
];

/// A small model, since the simulated GPU is slow.
const TINY: [&str; 2] = [
    "model={ dim = 64, layers = 2, heads = 4, kv_heads = 2, ffn = 128 }",
    "training.seq_len=32",
];

/// A peer in the folder `peer-N`.
struct Member {
    id: String,
    is_on_gpu: bool,
    _process: Running,
}

/// Returns the arguments of the demo's run with these peers and settings.
fn run(home: &Path, peers: u64, sets: &[&str]) -> SwarmArgs {
    let window = format!("verification.verdict_rounds={VERDICT_ROUNDS}");
    SwarmArgs {
        peers,
        text: vec![text(home)],
        seed: 0,
        dir: Some(home.join("swarm")),
        cheat: Vec::new(),
        algorithm: None,
        sets: [&PATIENT, sets, &[&window]]
            .concat()
            .into_iter()
            .map(str::to_owned)
            .collect(),
    }
}

/// Starts the peers. Every second one computes on the GPU, and so does a cheat, which comes last. With
/// `is_plain`, they leave out Murmur's own kernels, whose emulation is too slow for long rounds.
fn start(run: &SwarmArgs, gpu: &Gpu, is_plain: bool) -> Vec<Member> {
    let swarm = prepare(run, &Progress::new(true)).unwrap();
    let start = |(i, peer): (usize, &Peer)| {
        let (name, is_on_gpu) = (format!("peer-{}", i + 1), i % 2 == 1);
        let mut own = peer.dir.own_settings().unwrap();
        own.plain_kernels = Some(is_plain);
        peer.dir.write_own_settings(&own).unwrap();
        let bind = own.bind.unwrap().to_string();
        let mut args = vec!["peer", "--dir", &name];
        args.extend(peer.extra.iter().map(String::as_str));
        let process = match is_on_gpu {
            true => gpu.start(&swarm.folder, &name, &bind, &args),
            false => crate::common::start(&swarm.folder, &name, &bind, &args),
        };
        Member {
            id: serde_json::to_value(peer.id).unwrap().as_str().unwrap().to_owned(),
            is_on_gpu,
            _process: process,
        }
    };
    swarm.peers.iter().enumerate().map(start).collect()
}

fn verdicts(swarm: &Path) -> Vec<Value> {
    events(swarm, "peer-1", "audit")
}

fn accusations(swarm: &Path) -> Vec<Value> {
    let verdicts = verdicts(swarm).into_iter();
    verdicts.filter(|audit| audit["verdict"] != "match").collect()
}

/// Checks that nobody is accused of the first `rounds` rounds, in which each member trains `tokens`. Waits until no
/// verdict on them can come any more, and until the audits are enough to show something. Returns their largest distance.
fn nobody_is_accused(swarm: &Path, members: &[Member], rounds: u64, tokens: u64, secs: u64) -> f64 {
    let audited = || {
        let work = verdicts(swarm).into_iter();
        let work = work.map(|audit| (audit["round"].as_u64(), audit["member"].to_string()));
        work.collect::<BTreeSet<_>>().len() as u64
    };
    let is_on_gpu = |id: &Value| members.iter().any(|member| member.is_on_gpu && *id == member.id);
    // A replay on the member's own kind of device could be exact.
    let is_crossed = |from_gpu: bool| {
        let mut rounded = verdicts(swarm)
            .into_iter()
            .filter(|audit| audit["rel_l2"].as_f64() > Some(0.0));
        rounded.any(|audit| is_on_gpu(&audit["auditor"]) == from_gpu && is_on_gpu(&audit["member"]) != from_gpu)
    };
    until(swarm, "enough rounds are audited, also across devices", secs, || {
        assert_eq!(accusations(swarm), [Value::Null; 0]);
        let is_too_late = decided(swarm, "peer-1").len() as u64 >= rounds + VERDICT_ROUNDS;
        is_too_late && 2 * audited() >= rounds * members.len() as u64 && is_crossed(true) && is_crossed(false)
    });
    for round in &decided(swarm, "peer-1")[..rounds as usize] {
        let is_whole = |member: &Member| round["tokens_by"][&member.id] == tokens;
        assert!(members.iter().all(is_whole), "{round}");
    }
    let distances = verdicts(swarm).into_iter().filter_map(|audit| audit["rel_l2"].as_f64());
    let distances: Vec<f64> = distances.collect();
    let largest = distances.iter().copied().fold(0.0, f64::max);
    println!("{} verdicts, largest distance {largest:.3}", distances.len());
    assert_eq!(accusations(swarm), [Value::Null; 0]);
    largest
}

#[test]
fn a_gpu_and_a_cpu_audit_each_other() {
    let home = tempfile::tempdir().unwrap();
    let tiny = [&TINY[..], &["training.max_inner_steps=4", "training.batch_sequences=2"]].concat();
    let members = start(&run(home.path(), 2, &tiny), &Gpu::any(1), false);
    nobody_is_accused(&home.path().join("swarm"), &members, 2, 4 * 2 * 32, 120);
}

/// Four peers train in bf16, 60 steps a round, at a learning rate with which rounding moves rounds beyond the run's bound.
mod long_rounds {
    use super::*;

    /// Returns the number of rounds, which `GPU_SWARM_ROUNDS` can change.
    fn rounds() -> u64 {
        std::env::var("GPU_SWARM_ROUNDS").map_or(30, |rounds| rounds.parse().unwrap())
    }

    fn four_peers(home: &Path, cheat: &[Cheat]) -> Vec<Member> {
        let sets = [
            "training.precision=bf16",
            "training.optimizer.lr=0.02",
            // With so many batches, even the slowest member gets the most steps that a round allows.
            "membership.round_batches=2400",
            // The learning rate reaches its lowest value only after 40 rounds.
            "training.schedule.total_tokens=2457600",
        ];
        let mut run = run(home, 4, &[&TINY[..], &sets].concat());
        // Rounding grows less on the tests' usual text.
        run.text = datasets::demo::iambic(Path::new(env!("CARGO_TARGET_TMPDIR"))).unwrap();
        run.cheat = cheat.to_vec();
        start(&run, &Gpu::simulated(), true)
    }

    #[test]
    #[ignore = "nightly, needs pypi"]
    fn nobody_is_accused_in_bf16() {
        let home = tempfile::tempdir().unwrap();
        let members = four_peers(home.path(), &[]);
        let secs = 300 * (rounds() + VERDICT_ROUNDS);
        let largest = nobody_is_accused(&home.path().join("swarm"), &members, rounds(), 60 * 8 * 32, secs);
        assert!(largest > 0.24, "no round needed its noise measured");
    }

    #[test]
    #[ignore = "nightly, needs pypi"]
    fn a_cheat_that_skips_batches_is_banned_in_bf16() {
        let home = tempfile::tempdir().unwrap();
        let members = four_peers(home.path(), &[Cheat::Skip]);
        let (swarm, cheat) = (home.path().join("swarm"), &members[3].id);
        let is_banned = |name: &&str| {
            events(&swarm, name, "slashed")
                .iter()
                .any(|ban| ban["member"] == *cheat)
        };
        until(&swarm, "all honest peers ban the cheat", 3600, || {
            ["peer-1", "peer-2", "peer-3"].iter().all(is_banned)
        });
        for accusation in accusations(&swarm) {
            assert_eq!(accusation["member"], *cheat, "{accusation}");
        }
    }
}
