//! A GPU trains a round, and a CPU repeats it. These tests use real cards where the machine has enough.

use std::fs;
use std::path::Path;

use crate::common::gpu::{Gpu, TRAINING, counters, gpu_run, set};
use crate::common::{json, murmur, stderr};

const BF16: &str = "--set=training.precision=bf16";
const TF32: &str = "--set=training.precision=tf32";
const RECOMPUTE: &str = "--set=training.recompute=true";
const STREAM: &str = "--stream-blocks";

/// Trains one round of `run.toml` in the folder `peer`.
fn train(gpu: &Gpu, home: &Path, device: &str, options: &[&str]) {
    let _ = fs::remove_dir_all(home.join("peer"));
    let args = [
        "train", "run.toml", "--dir", "peer", "--rounds", "1", "--device", device,
    ];
    gpu.succeeds(home, &[&args, options].concat());
}

/// Trains a round with each list of options, and checks that it passes an audit on the CPU.
fn all_pass_their_audits(gpu: &Gpu, home: &Path, device: &str, ways: &[&[&str]]) {
    for options in ways {
        train(gpu, home, device, options);
        let status = json(&murmur(home, &["status", "--dir", "peer", "--json"]));
        let member = status["me"]["id"].as_str().unwrap();
        let audit = ["audit", "--dir", "peer", "--round", "1", "--member", member];
        let output = murmur(home, &[&audit[..], &["--device=cpu", "--threads=1", "--json"]].concat());
        let found = json(&output);
        assert_eq!(found["verdict"], "match", "{options:?}: {found} {}", stderr(&output));
        // A round that the CPU had trained would be exact.
        assert_eq!(found["exact"], false, "{options:?}: {found}");
    }
}

fn tiny_rounds_pass(gpus: usize, device: &str, ways: &[&[&str]]) {
    let home = tempfile::tempdir().unwrap();
    gpu_run(home.path());
    all_pass_their_audits(&Gpu::any(gpus), home.path(), device, ways);
}

#[test]
fn a_resident_round_passes_its_audit_in_each_precision() {
    tiny_rounds_pass(1, "cuda", &[&[], &[TF32], &[BF16]]);
}

#[test]
fn a_round_that_recomputes_passes_its_audit() {
    tiny_rounds_pass(1, "cuda", &[&[RECOMPUTE], &[RECOMPUTE, BF16]]);
}

#[test]
fn a_streamed_round_passes_its_audit() {
    tiny_rounds_pass(1, "cuda", &[&[STREAM], &[STREAM, BF16]]);
}

/// NCCL has only the name that it has in PyTorch's package, `libnccl.so.2`.
#[test]
fn a_round_on_two_gpus_passes_its_audit() {
    tiny_rounds_pass(2, "cuda:all", &[&[], &[STREAM]]);
    tiny_rounds_pass(2, "cuda:1,cuda:0", &[&[RECOMPUTE]]);
}

#[test]
fn a_round_of_lora_passes_its_audit() {
    let home = tempfile::tempdir().unwrap();
    let (home, gpu) = (home.path(), Gpu::any(1));
    let run = gpu_run(home);
    train(&gpu, home, "cpu", &[]);
    gpu.succeeds(home, &["export", "--dir", "peer", "base"]);
    let head = "name = \"lora\"\ntext = [\"text.txt\"]\nmodel.from = \"base\"\n";
    fs::write(run, [head, TRAINING, "lora.rank = 4\n"].concat()).unwrap();
    all_pass_their_audits(&gpu, home, "cuda", &[&[], &[BF16], &[STREAM], &[STREAM, BF16]]);
}

#[test]
fn streaming_races_without_its_synchronisation() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    gpu_run(home);
    let gpu = Gpu::simulated().with("REPORT", "counters.json");
    train(&gpu, home, "cuda", &[STREAM]);
    assert!(counters(&home.join("counters.json"))["waits"].as_u64() > Some(0));

    let args = ["train", "run.toml", "--dir=deaf", "--rounds=1", "--device=cuda", STREAM];
    let args = [&args[..], &set(&["timing.train_secs=1"])].concat();
    let said = stderr(&gpu.with("IGNORE_SYNCHRONIZE", 1).murmur(home, &args));
    assert!(said.contains("races with"), "{said}");
}
