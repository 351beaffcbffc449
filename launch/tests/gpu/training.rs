//! A peer trains alone on a GPU, and a CPU audits its round.

use std::fs;
use std::path::Path;

use crate::common::gpu::{Gpu, TRAINING, gpu_run, set};
use crate::common::{decided, ends_within, json, murmur, said, stderr, until};

const BF16: &str = "--set=training.precision=bf16";
const TF32: &str = "--set=training.precision=tf32";
const RECOMPUTE: &str = "--set=training.recompute=true";
const FAILED_CHECK: &str = "kernels have failed their check";
const STREAM: &str = "--stream-blocks";

/// Trains one round of `run.toml` in the folder `dir`, and returns what the peer has said.
fn train(gpu: &Gpu, home: &Path, dir: &str, options: &[&str]) -> String {
    let args = ["train", "run.toml", "--dir", dir, "--rounds", "1"];
    stderr(&gpu.succeeds(home, &[&args, options].concat()))
}

fn passes_its_audit(gpu: &Gpu, home: &Path, dir: &str, options: &[&str]) -> String {
    let said = train(gpu, home, dir, options);
    let status = json(&murmur(home, &["status", "--dir", dir, "--json"]));
    let member = status["me"]["id"].as_str().unwrap();
    let audit = ["audit", "--dir", dir, "--round", "1", "--member", member];
    let output = murmur(home, &[&audit[..], &["--device=cpu", "--threads=1", "--json"]].concat());
    let found = json(&output);
    assert_eq!(found["verdict"], "match", "{options:?}: {found} {}", stderr(&output));
    // A round that the CPU had trained would be exact.
    assert_eq!(found["exact"], false, "{options:?}: {found}");
    said
}

/// Trains a round with each list of options, and checks that it passes an audit on the CPU. The peers run side by side,
/// because they spend most of their time waiting.
fn all_pass_their_audits(gpu: &Gpu, home: &Path, device: &str, ways: &[&[&str]]) {
    std::thread::scope(|scope| {
        for (i, way) in ways.iter().enumerate() {
            let options = [&["--device", device], *way].concat();
            scope.spawn(move || {
                let said = passes_its_audit(gpu, home, &format!("peer-{i}"), &options);
                assert!(!said.contains(FAILED_CHECK), "{said}");
            });
        }
    });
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
fn a_gpu_repeats_the_bits_of_a_round_in_a_run_with_a_seed() {
    let home = tempfile::tempdir().unwrap();
    let (home, gpu) = (home.path(), Gpu::simulated().with("ATOMIC_SUMS", 1));
    gpu_run(home);
    for (dir, seed) in [("seeded", &["--set=seed=1"][..]), ("unseeded", &[])] {
        train(&gpu, home, dir, &[&["--device=cuda"], seed].concat());
        let status = json(&murmur(home, &["status", "--dir", dir, "--json"]));
        let member = status["me"]["id"].as_str().unwrap();
        let audit = ["audit", "--dir", dir, "--round=1", "--member", member];
        let found = json(&gpu.succeeds(home, &[&audit[..], &["--device=cuda", "--json"]].concat()));
        assert_eq!(found["verdict"], "match", "{found}");
        assert_eq!(found["exact"], dir == "seeded", "{found}");
    }
}

#[test]
fn a_round_that_recomputes_passes_its_audit() {
    tiny_rounds_pass(1, "cuda", &[&[RECOMPUTE], &[RECOMPUTE, BF16]]);
}

#[test]
fn a_peer_with_a_wrong_kernel_says_so_once_and_passes_its_audit() {
    let home = tempfile::tempdir().unwrap();
    let (home, gpu) = (home.path(), Gpu::simulated().with_wrong_kernel());
    gpu_run(home);
    let said = passes_its_audit(&gpu, home, "checked", &["--device=cuda"]);
    assert!(
        said.matches(FAILED_CHECK).count() == 1 && said.contains("attention differs"),
        "{said}"
    );
    // With the option, the peer does not even compile them.
    let said = passes_its_audit(&gpu, home, "plain", &["--device=cuda", "--plain-kernels", BF16]);
    assert!(!said.contains(FAILED_CHECK), "{said}");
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
    train(&gpu, home, "peer", &["--device=cpu"]);
    gpu.succeeds(home, &["export", "--dir", "peer", "base"]);
    let head = "name = \"lora\"\ntext = [\"text.txt\"]\nmodel.from = \"base\"\n";
    fs::write(run, [head, TRAINING, "lora.rank = 4\n"].concat()).unwrap();
    all_pass_their_audits(&gpu, home, "cuda", &[&[], &[BF16], &[STREAM], &[STREAM, BF16]]);
    a_peer_outlasts_a_touched_start_model_and_stops_at_a_damaged_one(&gpu, home);
}

fn a_peer_outlasts_a_touched_start_model_and_stops_at_a_damaged_one(gpu: &Gpu, home: &Path) {
    let mut peer = gpu.up(home, "p", &["train", "run.toml", STREAM, "--set=timing.train_secs=3"]);
    let counted = || decided(home, "p").iter().filter(|round| round["tokens"] != 0).count();
    until(home, "a round", 120, || counted() > 0);
    let file = fs::File::options()
        .write(true)
        .open(home.join("p/start.safetensors"))
        .unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    let goal = counted() + 2;
    until(home, "further rounds", 120, || counted() >= goal);
    file.set_len(100).unwrap();
    assert_eq!(ends_within(&mut peer.0, 120), Some(1));
    let said = said(home, "p");
    assert!(
        said.contains("the model that the run starts from cannot be used") && !said.contains("panicked"),
        "{said}"
    );
}

#[test]
fn streaming_races_without_its_synchronisation() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    gpu_run(home);
    let args = ["train", "run.toml", "--dir=peer", "--rounds=1", "--device=cuda", STREAM];
    let args = [&args[..], &set(&["timing.train_secs=1"])].concat();
    let output = Gpu::simulated().with("IGNORE_SYNCHRONIZE", 1).murmur(home, &args);
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(said.contains("races with"), "{said}");
}

#[test]
fn auto_passes_over_a_card_that_is_too_old() {
    let home = tempfile::tempdir().unwrap();
    gpu_run(home.path());
    let args = ["train", "run.toml", "--dir=peer", "--rounds=1"];
    let said = stderr(&Gpu::simulated().with("CAPABILITY", 61).succeeds(home.path(), &args));
    assert!(
        said.contains("uses the CPU") && said.contains("capability 7.5"),
        "{said}"
    );
    assert!(decided(home.path(), "peer")[0]["tokens"].as_u64() > Some(0));
}

#[test]
fn a_peer_stops_if_its_gpu_is_lost() {
    let home = tempfile::tempdir().unwrap();
    gpu_run(home.path());
    let args = ["train", "run.toml", "--dir=peer", "--rounds=8", "--device=cuda"];
    let output = Gpu::simulated().with("LOST_AFTER", 500).murmur(home.path(), &args);
    let said = stderr(&output);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("the GPU has failed"), "{said}");
    assert!(!said.contains("panicked") && !said.contains("frame #"), "{said}");
}
