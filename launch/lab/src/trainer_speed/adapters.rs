//! `murmur-lab trainer --lora`: times the steps of a round that trains adapters for a published model on prepared text.
//! The model may be the folder in the cache to which Murmur has captured it.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use datasets::{Dataset, Manifest, NO_LOSS, Order};
use observer::output::{print_json, usage};
use serde::Serialize;
use tch::Device;
use trainer::architecture::Architecture;
use trainer::checkpoint::{import, import_graph, import_parameters, is_captured};
use trainer::config::{LoraConfig, OptimizerKind, TrainingConfig};
use trainer::local_round::{RoundInputs, set_threads, sketched_round};
use trainer::model::{Model, init_adapters};

use crate::usage::cpu_secs;

/// The report that `--json` prints. Its figures leave out the first step, which is the warm-up.
#[derive(Serialize)]
struct Report {
    /// Tokens without padding, and those of them that the model learns.
    tokens: usize,
    learned: usize,
    secs: f64,
    cpu_secs: f64,
    /// The sequences of each step, for another trainer. Tokens that are not learned have the highest bit set.
    batches: Vec<Vec<Vec<u32>>>,
}

/// Trains adapters of the default rank in fp32 with AdamW, for `steps` steps of `batch` sequences, and prints the speed.
///
/// # Errors
/// The model or the data cannot be read, or do not suit each other (exit code 2). Or there is too little memory.
pub fn run(
    [model, data]: [&Path; 2],
    [batch, steps]: [usize; 2],
    (device, threads): (Device, usize),
    json: bool,
) -> Result<()> {
    set_threads(threads);
    let manifest = std::fs::read(datasets::manifest_path(data))
        .map_err(|error| usage(format!("--data {}: {error}; run `murmur data prepare`", data.display())))?;
    let manifest = Manifest::from_bytes(&manifest).map_err(usage)?;
    let lora = LoraConfig::default();
    let mut training = TrainingConfig {
        lora: Some(lora),
        seq_len: manifest.seq_len,
        batch_sequences: batch,
        max_inner_steps: steps as u32 + 1,
        ..TrainingConfig::default()
    };
    (training.optimizer.kind, training.optimizer.lr) = (OptimizerKind::AdamW, 3e-4);
    let (mut model, adapters) = if is_captured(model) {
        let graph = Arc::new(import_graph(model).map_err(usage)?);
        training.lora = None;
        Architecture::Graph(graph.outline().clone())
            .validate(&training)
            .map_err(usage)?;
        let adapters = import_parameters(model, &graph).map_err(usage)?;
        (Model::of_trusted_graph(graph, device)?, adapters)
    } else {
        let start = import(model).map_err(usage)?;
        training.validate_with(&start.config).map_err(usage)?;
        let model = Model::with_adapters(&start.config, lora, &start.params, training.precision, device)?;
        (model, init_adapters(&start.config, lora, 0))
    };
    let (data, order) = (Dataset::open(data, &manifest.root())?, Order::new([0; 32], &manifest));
    let batches = (0..=steps).map(|step| data.batch(&order, (step * batch) as u64, batch));
    let batches = batches.collect::<Result<Vec<_>, _>>()?;

    let mut ends = Vec::new();
    let inputs = RoundInputs {
        params: Some(&adapters),
        state: &[],
        tokens_seen: training.schedule.warmup_tokens,
        batches: &mut |step| batches.get(step as usize).cloned(),
        keep_going: &mut |_| true,
        observe: &mut |_, _| ends.push((Instant::now(), cpu_secs(std::process::id()).unwrap_or(0.0))),
    };
    sketched_round(&mut model, &training, inputs, None)?;
    let (first, last) = ends.first().zip(ends.last()).context("the round had no step")?;
    let is_learned = |token: &u32| token & NO_LOSS == 0;
    // The last token of a sequence is the first of the next one.
    let timed = batches[1..]
        .iter()
        .flatten()
        .map(|sequence| &sequence[..training.seq_len]);
    let report = Report {
        tokens: (timed.clone().filter_map(|tokens| tokens.iter().rposition(is_learned)))
            .map(|last| last + 1)
            .sum(),
        learned: timed.flatten().filter(|token| is_learned(token)).count(),
        secs: (last.0 - first.0).as_secs_f64(),
        cpu_secs: last.1 - first.1,
        batches,
    };
    if json {
        return print_json(&report);
    }
    println!(
        "adapters of rank {}, batch {batch} x {}: {:.0} tokens/s without padding; {} of {} tokens are learned",
        lora.rank,
        training.seq_len,
        report.tokens as f64 / report.secs,
        report.learned,
        report.tokens
    );
    Ok(())
}
