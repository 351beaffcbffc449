//! Compares the predicted memory of a local round with the measured one. Each case runs in its own process, because
//! memory that one case leaves behind would count for the next.
#![allow(clippy::unwrap_used)]

use tch::Device;
use trainer::config::{Family, ModelConfig, OptimizerKind, Precision, TrainingConfig};
use trainer::local_round::{RoundInputs, local_round, set_threads};
use trainer::memory::{MemoryEstimate, forget_peak, peak, resident};
use trainer::model::{Model, init_flat};

/// The environment variable that tells a process which case to measure.
const CASE: &str = "MURMUR_TEST_MEMORY_CASE";

/// Trains two steps and returns the peak memory of the process.
fn measured(config: &ModelConfig, training: &TrainingConfig) -> u64 {
    let batch: Vec<Vec<u32>> = (0..training.batch_sequences)
        .map(|i| {
            (0..=training.seq_len)
                .map(|j| ((i * 31 + j * j) % config.vocab_size) as u32)
                .collect()
        })
        .collect();
    let params = init_flat(config, 1);
    forget_peak();
    let mut model = Model::new(config, Device::Cpu).unwrap();
    let inputs = RoundInputs {
        params: Some(&params),
        state: &[],
        tokens_seen: 0,
        batches: &mut |step| (step < 2).then(|| batch.clone()),
        keep_going: &mut |_| true,
        observe: &mut |_, _| (),
    };
    local_round(&mut model, training, inputs).unwrap();
    peak().unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux reports the memory")]
fn the_prediction_is_within_a_seventh_of_what_is_measured() {
    set_threads(1); // threads need little memory, and more of them are slow on a busy machine
    let base = ModelConfig {
        vocab_size: 256,
        dim: 256,
        layers: 4,
        heads: 8,
        kv_heads: 8,
        ffn: 688,
        max_seq_len: 256,
        ..ModelConfig::demo()
    };
    let training = |kind, batch_sequences, precision, recompute| {
        let mut training = TrainingConfig {
            seq_len: 256,
            batch_sequences,
            max_inner_steps: 2,
            precision,
            recompute,
            ..TrainingConfig::default()
        };
        training.optimizer.kind = kind;
        training
    };
    let vocabulary = ModelConfig {
        vocab_size: 32_000,
        kv_heads: 2,
        layers: 2,
        tied_embeddings: false,
        ..base.clone()
    };
    let deep = ModelConfig {
        family: Family::Qwen3,
        layers: 16,
        ..base.clone()
    };
    let cases = [
        (
            "activations",
            &base,
            training(OptimizerKind::AdamW, 16, Precision::Fp32, false),
        ),
        (
            "recomputed",
            &base,
            training(OptimizerKind::AdamW, 32, Precision::Fp32, true),
        ),
        (
            "bf16",
            &base,
            training(OptimizerKind::AdamW, 16, Precision::Bf16, false),
        ),
        (
            "vocabulary",
            &vocabulary,
            training(OptimizerKind::AdamW, 4, Precision::Fp32, false),
        ),
        (
            "blockwise",
            &deep,
            training(OptimizerKind::AdamW, 4, Precision::Fp32, true),
        ),
        ("muon", &base, training(OptimizerKind::Muon, 16, Precision::Fp32, false)),
    ];
    if let Ok(case) = std::env::var(CASE) {
        let (_, config, training) = cases.iter().find(|(name, ..)| *name == case).unwrap();
        // A small run first loads code and starts threads, which the prediction does not cover.
        let tiny = ModelConfig {
            dim: 32,
            layers: 1,
            vocab_size: 256,
            ..base.clone()
        };
        let small = TrainingConfig {
            batch_sequences: 1,
            ..training.clone()
        };
        measured(&tiny, &small);
        let before = resident().unwrap();
        println!("\nmeasured {}", measured(config, training) - before);
        return;
    }
    for (name, config, training) in &cases {
        // The agreed parameters exist besides what is predicted.
        let predicted = MemoryEstimate::of_training(config, training).total() + 4 * config.param_count() as u64;
        let measured = measured_apart(name);
        let off = predicted as f64 / measured as f64 - 1.0;
        let told = format!(
            "{name}: predicted {predicted}, measured {measured} bytes ({:+.1}%)",
            100.0 * off
        );
        println!("{told}");
        assert!(off.abs() < 0.15, "{told}");
    }
}

/// Runs this test in another process to measure one case.
fn measured_apart(case: &str) -> u64 {
    let output = std::process::Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "the_prediction_is_within_a_seventh_of_what_is_measured",
            "--nocapture",
        ])
        .env(CASE, case)
        .output()
        .unwrap();
    let told = String::from_utf8(output.stdout).unwrap();
    let figure = told.lines().find_map(|line| line.strip_prefix("measured "));
    figure
        .unwrap_or_else(|| panic!("{case}: {told}"))
        .trim()
        .parse()
        .unwrap()
}
