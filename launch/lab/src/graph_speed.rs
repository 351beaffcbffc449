//! `murmur-lab graph`: the time of a training step of a captured model, in its sandbox as a peer runs it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use clap::Args;
use murmur::device::ComputeArgs;
use observer::output::{print_json, usage};
use rand::RngExt;
use serde_json::json;
use trainer::architecture::Architecture;
use trainer::checkpoint::{import_graph, import_parameters};
use trainer::config::{OptimizerKind, TrainingConfig};
use trainer::graph::Sandbox;
use trainer::local_round::{RoundInputs, sketched_round};
use trainer::model::Model;

/// Arguments of `murmur-lab graph`.
#[derive(Debug, Args)]
pub struct GraphArgs {
    /// A folder that `murmur.capture` has written.
    folder: PathBuf,
    /// Steps of one micro-batch each, with clipping and AdamW.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(2..=10_000))]
    steps: u32,
    #[command(flatten)]
    compute: ComputeArgs,
}

/// Trains a round on random tokens, and prints the seconds of each step as JSON.
pub fn run(args: &GraphArgs) -> Result<()> {
    let device = args.compute.prepare()?;
    let graph = Arc::new(import_graph(&args.folder).map_err(usage)?);
    let (params, outline) = (import_parameters(&args.folder, &graph).map_err(usage)?, graph.outline());
    let mut training = TrainingConfig {
        seq_len: outline.seq_len,
        batch_sequences: outline.micro_batch,
        max_inner_steps: args.steps,
        ..TrainingConfig::default()
    };
    training.optimizer.kind = OptimizerKind::AdamW;
    let threads = murmur::device::threads(args.compute.threads)?;
    let mut model = Model::of_graph(
        graph.clone(),
        Sandbox::new(outline, outline.micro_batch, device, threads),
    )?;
    let (mut secs, mut last, mut rng) = (Vec::new(), Instant::now(), rand::rng());
    let mut sequence = || {
        (0..=outline.seq_len)
            .map(|_| rng.random_range(0..outline.vocab_size as u32))
            .collect()
    };
    let inputs = RoundInputs {
        params: Some(&params),
        state: &[],
        tokens_seen: 0,
        batches: &mut |_| Some((0..outline.micro_batch).map(|_| sequence()).collect()),
        keep_going: &mut |_| true,
        observe: &mut |_, _| secs.push(std::mem::replace(&mut last, Instant::now()).elapsed().as_secs_f64()),
    };
    sketched_round(&mut model, &training, inputs, None)?;
    let estimate = Architecture::Graph(outline.clone()).memory(&training).total();
    print_json(&json!({"secs": secs, "flops_per_token": outline.flops_per_token, "estimated_bytes": estimate}))
}
