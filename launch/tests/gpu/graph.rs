//! A run's own model in a sandbox on a GPU.

use std::sync::Arc;

use serde_json::{Value, json};
use tch::Device;
use trainer::config::{OptimizerKind, Precision, TrainingConfig};
use trainer::gradient::Gradients;
use trainer::graph::{Graph, GraphError};
use trainer::local_round::{RoundInputs, sketched_round};
use trainer::model::Model;
use trainer::placement::Placement;

use crate::commands::graph::{graph, parameters, run_with, sandbox};
use crate::common::gpu::{Gpu, counters};
use crate::common::{ends_within, fails, murmur, said, stderr, up, wait};

mod llama;
mod published;

use llama::Llama;

const LENGTH: usize = 1024;
const GPU: Device = Device::Cuda(0);

/// Returns a graph with a convolution, and with attention whose eight query heads share two key heads.
fn convolves_and_attends() -> Arc<Graph> {
    let program = |first: usize| {
        let v = |node: usize| json!({"v": first + node});
        let attention = json!({"query": v(5), "key": v(6), "value": v(6), "is_causal": true, "enable_gqa": true});
        json!([
            ["embedding", {"weight": {"p": 0}, "indices": {"v": 0}}, [1, LENGTH, 32]],
            ["transpose.int", {"self": v(0), "dim0": 1, "dim1": 2}, [1, 32, LENGTH]],
            ["conv1d", {"input": v(1), "weight": {"p": 1}}, [1, 32, LENGTH]],
            ["view", {"self": v(2), "size": [1, 8, 4, LENGTH]}, [1, 8, 4, LENGTH]],
            ["transpose.int", {"self": v(3), "dim0": 2, "dim1": 3}, [1, 8, LENGTH, 4]],
            ["contiguous", {"self": v(4)}, [1, 8, LENGTH, 4]],
            ["slice.Tensor", {"self": v(5), "dim": 1, "end": 2}, [1, 2, LENGTH, 4]],
            ["scaled_dot_product_attention", attention, [1, 8, LENGTH, 4]],
            ["transpose.int", {"self": v(7), "dim0": 1, "dim1": 2}, [1, LENGTH, 8, 4]],
            ["reshape", {"self": v(8), "shape": [1, LENGTH, 32]}, [1, LENGTH, 32]],
            ["linear", {"input": v(9), "weight": {"p": 2}}, [1, LENGTH, 16]],
            ["view", {"self": v(10), "size": [-1, 16]}, [LENGTH, 16]],
            ["view", {"self": {"v": 1}, "size": [-1]}, [LENGTH]],
            ["cross_entropy_loss", {"self": v(11), "target": v(12)}, []],
        ])
    };
    let node = |one: &Value| json!({"op": one[0], "args": one[1], "out": [one[2]]});
    let nodes = |first, count| Vec::from_iter(program(first).as_array().unwrap().iter().take(count).map(node));
    let file = json!({
        "format": 1,
        "micro_batch": 1,
        "seq_len": LENGTH,
        "parameters": [
            {"name": "table", "shape": [16, 32], "group": "embedding"},
            {"name": "kernel", "shape": [32, 32, 1], "group": "vector"},
            {"name": "head", "shape": [16, 32], "group": "matrix"},
        ],
        "constants": [],
        "loss": {"nodes": nodes(3, 14), "output": {"v": 16}, "embedded": {"v": 3}},
        "logits": {"nodes": nodes(1, 11), "output": {"v": 11}},
    });
    Arc::new(Graph::from_json::<GraphError>(file.to_string().as_bytes(), |_, _| Ok(())).unwrap())
}

#[test]
fn a_graph_convolves_in_its_own_precision_and_keeps_no_scores_of_attention() {
    let graph = convolves_and_attends();
    let gradient = |mut model: Model, precision| {
        let training = TrainingConfig {
            seq_len: LENGTH,
            batch_sequences: 1,
            precision,
            ..TrainingConfig::default()
        };
        model.load_flat(&parameters(&graph)).unwrap();
        let batch = [Vec::from_iter((0..=LENGTH as u32).map(|at| at * at % 13))];
        let mut gradients = Gradients::new(&model, &training).unwrap();
        gradients.compute(&model, &batch).unwrap().1.copy()
    };
    let exact = gradient(
        Model::of_trusted_graph(graph.clone(), Device::Cpu).unwrap(),
        Precision::Fp32,
    );
    for (precision, capability, bounds) in [
        (Precision::Fp32, 89, 0.0..1e-5),
        (Precision::Bf16, 89, 1e-4..0.05),
        (Precision::Bf16, 75, 1e-4..0.05),
    ] {
        // The scores of all pairs of positions would take 34 MB in fp32.
        let gpu = Gpu::simulated().with("MEMORY", 15e6).with("CAPABILITY", capability);
        let mut sandbox = sandbox(&graph);
        (sandbox.device, sandbox.variables) = (Device::Cuda(0), gpu.variables());
        let found = gradient(Model::of_graph(graph.clone(), sandbox).unwrap(), precision);
        let distance = ((found - &exact).norm() / exact.norm()).double_value(&[]);
        assert!(bounds.contains(&distance), "{precision:?} on {capability}: {distance}");
    }
}

/// Returns the placements that keep all activations, that recompute, and that stream.
fn placements() -> [Placement; 3] {
    [
        GPU.into(),
        Placement::from(GPU).with_limits(1, true),
        Placement::streamed(&[GPU]),
    ]
}

fn steps_of(graph: &Graph, precision: Precision) -> TrainingConfig {
    TrainingConfig {
        seq_len: graph.outline().seq_len,
        batch_sequences: 2,
        max_inner_steps: 1,
        precision,
        ..TrainingConfig::default()
    }
}

#[test]
fn a_graph_has_the_same_gradient_and_sums_in_every_placement() {
    let (graph, variables) = (Llama::TINY.graph(), Gpu::simulated().variables());
    let batch = [3, 5].map(|step| Vec::from_iter((0..=Llama::TINY.tokens as u32).map(|at| at * step % 17)));
    let all = placements().map(|placement| {
        let mut sandbox = sandbox(&graph).with_placement(&placement);
        sandbox.variables = variables.clone();
        let mut model = Model::of_graph(graph.clone(), sandbox).unwrap();
        model.load_flat(&parameters(&graph)).unwrap();
        [Precision::Fp32, Precision::Bf16].map(|precision| {
            let mut gradients = Gradients::new(&model, &steps_of(&graph, precision)).unwrap();
            let gradient = gradients.compute(&model, &batch).unwrap().1.copy();
            [
                gradient,
                tch::Tensor::from_slice(&gradients.sums(&model).unwrap().inputs),
            ]
        })
    });
    for smaller in &all[1..] {
        for ((found, whole), bound) in smaller.iter().zip(&all[0]).zip([1e-5, 1e-2]) {
            for (found, whole) in found.iter().zip(whole) {
                let distance = ((found - whole).norm() / whole.norm()).double_value(&[]);
                assert!(distance < bound, "{distance}");
            }
        }
    }
}

#[test]
fn a_round_with_muon_gives_a_graph_the_same_update_in_every_placement() {
    let (graph, variables) = (Llama::TINY.graph(), Gpu::simulated().variables());
    let batch = [3, 5].map(|step| Vec::from_iter((0..=Llama::TINY.tokens as u32).map(|at| at * step % 17)));
    let mut training = steps_of(&graph, Precision::Fp32);
    (training.max_inner_steps, training.optimizer.kind) = (2, OptimizerKind::Muon);
    let [whole, smaller @ ..] = placements().map(|placement| {
        let mut sandbox = sandbox(&graph).with_placement(&placement);
        sandbox.variables = variables.clone();
        let inputs = RoundInputs {
            params: Some(&parameters(&graph)),
            state: &[],
            tokens_seen: 0,
            batches: &mut |_| Some(batch.to_vec()),
            keep_going: &mut |_| true,
            observe: &mut |_, _| (),
        };
        let mut model = Model::of_graph(graph.clone(), sandbox).unwrap();
        let round = sketched_round(&mut model, &training, inputs, None).unwrap().0;
        tch::Tensor::from_slice(&round.pseudo_gradient)
    });
    for found in smaller {
        let distance = ((found - &whole).norm() / whole.norm()).double_value(&[]);
        assert!(distance < 1e-3, "{distance}");
    }
}

#[test]
fn the_estimate_for_a_graph_is_within_a_fifth_of_the_simulated_peak() {
    let report = tempfile::NamedTempFile::new().unwrap();
    let variables = Gpu::simulated()
        .with("DRY", 1)
        .with("REPORT", report.path().display())
        .variables();
    let cases = [
        (Llama::QUARTER, Precision::Bf16, OptimizerKind::Muon),
        (Llama::LONG, Precision::Fp32, OptimizerKind::AdamW),
    ];
    let mut ratios = Vec::new();
    for (llama, precision, kind) in cases {
        let graph = llama.graph();
        let mut training = steps_of(&graph, precision);
        training.optimizer.kind = kind;
        let peaks = placements().map(|placement| {
            let mut sandbox = sandbox(&graph).with_placement(&placement);
            // A confined process could not write the report.
            (sandbox.variables, sandbox.is_confined) = (variables.clone(), false);
            let inputs = RoundInputs {
                params: None,
                state: &[],
                tokens_seen: 0,
                batches: &mut |_| Some(vec![vec![0; llama.tokens + 1]; 2]),
                keep_going: &mut |_| true,
                observe: &mut |_, _| (),
            };
            sketched_round(
                &mut Model::of_graph(graph.clone(), sandbox).unwrap(),
                &training,
                inputs,
                None,
            )
            .unwrap();
            let peak = counters(report.path())["peak"].as_f64().unwrap();
            let ratio = graph.on_gpu(&training, &placement) as f64 / peak;
            println!(
                "{llama:?} {precision:?} {placement:?}: peak {:.3} GB, estimate {ratio:.3} times that",
                peak / 1e9
            );
            ratios.push(ratio);
            peak
        });
        assert!(peaks.is_sorted_by(|higher, lower| 0.9 * higher > *lower), "{peaks:?}");
    }
    assert!(ratios.iter().all(|ratio| (0.8..1.2).contains(ratio)), "{ratios:?}");
}

#[test]
fn a_graph_of_a_billion_parameters_fits_into_20_gb() {
    let graph = Llama::BILLION.graph();
    assert_eq!(graph.outline().param_count(), 1_235_814_400);
    let training = steps_of(&graph, Precision::Bf16);
    let [_, recomputing, streamed] =
        placements().map(|one| graph.on_gpu(&training, &one) + murmur::device::GPU_RESERVE);
    assert!(
        recomputing < 20_000_000_000 && streamed < 6_000_000_000,
        "{recomputing} {streamed}"
    );
}

#[test]
fn a_peer_with_a_small_card_recomputes_or_streams_its_graph() {
    let home = tempfile::tempdir().unwrap();
    let (home, graph) = (home.path(), Llama::TINY.graph());
    run_with(home, &graph);
    let needs = placements().map(|one| graph.on_gpu(&steps_of(&graph, Precision::Fp32), &one));
    for (at, words) in [(1, "the whole model and recompute"), (2, "the model streamed")] {
        let gpu = Gpu::simulated().with("MEMORY", needs[at] * 8 / 5);
        let (dir, batch) = (at.to_string(), "--set=training.batch_sequences=2");
        // The estimates are for Muon, which fine-tuning does not get by default.
        let muon = "--set=training.optimizer.kind=muon";
        let output = gpu.succeeds(
            home,
            &["train", "run.toml", batch, muon, "--rounds", "1", "--dir", &dir],
        );
        let said = String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output);
        assert!(
            said.contains(words) && !said.contains("short of memory"),
            "{needs:?}: {said}"
        );
    }
}

#[test]
fn a_card_in_exclusive_process_mode_is_named_before_a_run_is_created() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_with(home, &graph(json!([])));
    let gpu = Gpu::simulated().with("EXCLUSIVE_FILE", home.join("card").display());
    let train = |device, rounds| {
        [
            "train", "run.toml", "--dir", "alone", "--device", device, "--rounds", rounds,
        ]
    };
    let words = ["exclusive-process mode", "nvidia-smi -c DEFAULT", "--device cpu"];
    fails(gpu.command(home, &train("cuda", "1")), 1, &words);
    assert!(!home.join("alone").exists());
    // A peer that exists already gets the same advice.
    gpu.succeeds(home, &train("cpu", "1"));
    let again = gpu.murmur(home, &train("cuda", "2"));
    assert!(
        !again.status.success() && stderr(&again).contains(words[0]),
        "{again:?}"
    );
}

/// Runs `work` in a thread whose processes find no Landlock in the kernel.
fn without_landlock<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let step = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut filter = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(
            libc::BPF_JMP | libc::BPF_JEQ,
            1,
            libc::SYS_landlock_create_ruleset as u32,
        ),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
        step(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let filtered = move || {
        let program = libc::sock_fprog {
            len: filter.len() as u16,
            filter: filter.as_mut_ptr(),
        };
        // SAFETY: the kernel copies the program, and both calls concern only this thread.
        unsafe {
            assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_u64, 0_u64, 0_u64, 0_u64), 0);
            assert_eq!(
                libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program),
                0
            );
        }
        work()
    };
    std::thread::scope(|scope| scope.spawn(filtered).join().unwrap())
}

#[test]
#[ignore = "needs mount"]
fn a_graph_trains_on_a_gpu_without_landlock() {
    let home = tempfile::tempdir().unwrap();
    let (home, gpu) = (home.path(), Gpu::simulated());
    run_with(home, &graph(json!([])));
    without_landlock(|| gpu.succeeds(home, &["train", "run.toml", "--device", "cuda", "--rounds", "1"]));
}

#[test]
fn a_peer_whose_sandbox_fails_says_why_before_it_prepares_or_downloads() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_with(home, &graph(json!([])));
    // The peer's own check of the card takes fewer kernels than this.
    let gpu = Gpu::simulated().with("LOST_AFTER", 10);
    let words = ["sandbox", "unspecified launch failure", "--device cpu"];
    fails(gpu.command(home, &["train", "run.toml", "--dir", "alone"]), 1, &words);
    assert!(!home.join("alone").exists());

    let _founder = up(home, "founder", &["new", "run.toml"]);
    wait(home, "founder", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "founder"]).stdout).unwrap();
    let mut joiner = gpu.up(home, "joiner", &["join", ticket.trim()]);
    let (code, said) = (ends_within(&mut joiner.0, 150), said(home, "joiner"));
    assert!(
        code == Some(1) && words.iter().all(|word| said.contains(word)),
        "{said}"
    );
    for name in ["data/manifest.json", "start.graph", "start.safetensors"] {
        assert!(home.join("founder").join(name).exists() && !home.join("joiner").join(name).exists());
    }
}

#[test]
#[ignore = "nightly, needs cuda libraries"]
fn the_real_libraries_of_nvidia_load_in_the_sandbox_and_find_no_device() {
    let graph = graph(json!([]));
    let mut sandbox = sandbox(&graph);
    sandbox.device = Device::Cuda(0);
    sandbox.variables = vec![
        (
            "LD_LIBRARY_PATH".into(),
            std::env::var_os("MURMUR_CUDA_LIBRARIES").unwrap(),
        ),
        ("CUDA_VISIBLE_DEVICES".into(), "".into()),
    ];
    let start = || {
        Model::of_graph(graph.clone(), sandbox.clone())
            .err()
            .unwrap()
            .to_string()
    };
    for error in [start(), without_landlock(start)] {
        assert!(
            error.contains("libtorch has its CUDA part, but the NVIDIA driver for CUDA 13")
                && error.ends_with("shows no device"),
            "{error}"
        );
    }
}
