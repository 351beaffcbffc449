//! A run's own model in a sandbox on a GPU.

use std::sync::Arc;

use serde_json::{Value, json};
use tch::Device;
use trainer::config::{Precision, TrainingConfig};
use trainer::gradient::Gradients;
use trainer::graph::{Graph, GraphError};
use trainer::model::Model;

use crate::commands::graph::{graph, parameters, run_with, sandbox};
use crate::common::gpu::Gpu;
use crate::common::{ends_within, fails, murmur, said, up, wait};

const LENGTH: usize = 1024;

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
    let error = Model::of_graph(graph, sandbox).err().unwrap().to_string();
    assert!(
        error.contains("libtorch has its CUDA part, but the NVIDIA driver for CUDA 13")
            && error.ends_with("shows no device"),
        "{error}"
    );
}
