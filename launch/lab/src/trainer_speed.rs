//! `murmur-lab trainer`: measures the speed of training in tokens a second, and compares it with the machine's peak
//! rate of matrix products. Also compares the peak memory with the predicted memory.
//!
//! Each step does the work of a usual PyTorch training loop: forward pass, backward pass, gradient clipping and the
//! optimizer, on random tokens. The time to create the tokens does not count. The report uses the median step after the warm-up.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{Args, ValueEnum};
use murmur::device::{device, threads};
use observer::output::{print_json, usage};
use serde::Serialize;
use tch::{Device, Kind, Tensor};
use trainer::config::{ModelConfig, OptimizerConfig, OptimizerKind, Precision, TrainingConfig};
use trainer::local_round::{LocalError, Stepper, set_threads};
use trainer::memory;
use trainer::model::{Layout, Model, init_flat};
use trainer::optimizer::Optimizer;

use crate::peak::{Peak, synchronize};

mod adapters;

/// The number of first steps that are not timed.
const WARM_UP: usize = 3;

/// The measurement of one shape in one precision ends after this time, once at least [`FEWEST`] steps have been timed.
const LONGEST: Duration = Duration::from_secs(60);
const FEWEST: usize = 3;

/// Arguments of `murmur-lab trainer`. The defaults of the shape are those of a small byte-level model.
#[derive(Debug, Args)]
pub struct TrainerArgs {
    /// Width of the hidden states.
    #[arg(long)]
    dim: Option<usize>,
    /// Decoder blocks.
    #[arg(long)]
    layers: Option<usize>,
    /// Attention heads.
    #[arg(long)]
    heads: Option<usize>,
    /// Key and value heads [default: as many as heads].
    #[arg(long)]
    kv_heads: Option<usize>,
    /// Use the weights of the embedding for the output head.
    #[arg(long)]
    tied: bool,
    /// Three standard shapes instead of one: small, large vocabulary, and that of SmolLM2-135M (some minutes).
    #[arg(long, conflicts_with_all = ["dim", "layers", "heads", "kv_heads", "tied", "ffn", "vocab", "seq", "batch"])]
    standard: bool,
    /// Train adapters for the model in this folder instead, in fp32 with AdamW, on the text of --data.
    #[arg(long, value_name = "MODEL", requires = "data")]
    #[arg(conflicts_with_all = ["dim", "layers", "heads", "kv_heads", "tied", "ffn", "vocab", "seq", "standard", "precision", "optimizer"])]
    lora: Option<PathBuf>,
    /// A folder that `murmur data prepare` has made with the tokenizer of that model.
    #[arg(long, value_name = "DIR", requires = "lora")]
    data: Option<PathBuf>,
    /// Number format of matrix products and attention.
    #[arg(long, value_enum, default_value_t = Precisions::Both)]
    precision: Precisions,
    /// The optimizer. Runs use Muon, unless their founder chooses another.
    #[arg(long, value_enum, default_value_t = Rule::Muon)]
    optimizer: Rule,
    /// Inner width of the feed-forward.
    #[arg(long)]
    ffn: Option<usize>,
    /// Tokens in the vocabulary.
    #[arg(long)]
    vocab: Option<usize>,
    /// Tokens predicted per sequence.
    #[arg(long)]
    seq: Option<usize>,
    /// Sequences per step.
    #[arg(long)]
    batch: Option<usize>,
    /// Steps to time, after the warm-up.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    steps: u64,
    /// Where to compute: cpu, cuda, cuda:N or auto.
    #[arg(long, default_value = "cpu")]
    device: String,
    /// Threads to compute with [default: all cores].
    #[arg(long, env = "MURMUR_THREADS", value_name = "N")]
    threads: Option<usize>,
    /// One JSON object on stdout.
    #[arg(long)]
    json: bool,
}

/// Precisions to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Precisions {
    /// Single precision.
    Fp32,
    /// Single precision, with factors of products in TF32 on CUDA devices.
    Tf32,
    /// bfloat16.
    Bf16,
    /// fp32 and bf16, one after the other.
    Both,
}

/// Optimizers to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Rule {
    Muon,
    Adamw,
}

/// Measures the machine's peak rate and the training speed of every shape, and prints the report.
///
/// # Errors
/// A shape that no model can have (exit code 2), or too little memory.
pub fn run(args: &TrainerArgs) -> Result<()> {
    if let (Some(model), Some(data)) = (&args.lora, &args.data) {
        let machine = (device(Some(&args.device))?, threads(args.threads)?);
        let work = [args.batch.unwrap_or(1), args.steps as usize];
        return adapters::run([model, data], work, machine, args.json);
    }
    let shapes = match args.standard {
        true => Shape::standard().to_vec(),
        false => vec![shape(args)],
    };
    for shape in &shapes {
        shape.model().validate().map_err(usage)?;
    }
    let precisions: &[Precision] = match args.precision {
        Precisions::Tf32 => &[Precision::Tf32],
        Precisions::Fp32 => &[Precision::Fp32],
        Precisions::Bf16 => &[Precision::Bf16],
        Precisions::Both => &[Precision::Fp32, Precision::Bf16],
    };
    let report = measure(
        &shapes,
        (precisions, args.optimizer),
        device(Some(&args.device))?,
        threads(args.threads)?,
        args.steps as usize,
    )?;
    if args.json {
        return print_json(&report);
    }
    println!(
        "peak of a matrix product: {:.0} GFLOP/s in fp32, {:.0} in bf16",
        report.peak.fp32_gflops, report.peak.bf16_gflops
    );
    for row in &report.rows {
        let (s, megabytes) = (&row.shape, |bytes: u64| bytes as f64 / 1e6);
        println!(
            "dim {} x {} layers, vocabulary {}, batch {} x {}, {}, {} threads: {:.0} tokens/s, {:.1} GFLOP/s ({:.0}% of the peak), {:.0}% of a step in the optimizer, {:.0} MB ({:.0} predicted)",
            s.dim,
            s.layers,
            s.vocab,
            s.batch,
            s.seq,
            row.precision,
            row.threads,
            row.tokens_per_sec,
            row.gflops,
            100.0 * row.peak_share,
            100.0 * row.optimizer_secs * row.tokens_per_sec / (s.batch * s.seq) as f64,
            megabytes(row.peak_mem_bytes),
            megabytes(row.predicted_mem_bytes)
        );
    }
    Ok(())
}

/// The shape that the arguments describe.
fn shape(args: &TrainerArgs) -> Shape {
    let base = Shape::default();
    let heads = args.heads.unwrap_or(base.heads);
    Shape {
        dim: args.dim.unwrap_or(base.dim),
        layers: args.layers.unwrap_or(base.layers),
        heads,
        kv_heads: args.kv_heads.unwrap_or(heads),
        ffn: args.ffn.unwrap_or(base.ffn),
        vocab: args.vocab.unwrap_or(base.vocab),
        tied: args.tied,
        seq: args.seq.unwrap_or(base.seq),
        batch: args.batch.unwrap_or(base.batch),
    }
}

/// A model's shape and its batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Shape {
    /// Width of the hidden states.
    dim: usize,
    /// Decoder blocks.
    layers: usize,
    heads: usize,
    kv_heads: usize,
    /// Feed-forward width.
    ffn: usize,
    /// Tokens in the vocabulary.
    vocab: usize,
    /// Whether the output head uses the weights of the embedding.
    tied: bool,
    /// Tokens predicted per sequence.
    seq: usize,
    /// Sequences per step.
    batch: usize,
}

impl Default for Shape {
    /// About 4.9M parameters.
    fn default() -> Self {
        Self {
            dim: 256,
            layers: 6,
            heads: 8,
            kv_heads: 8,
            ffn: 688,
            vocab: 256,
            tied: false,
            seq: 256,
            batch: 8,
        }
    }
}

impl Shape {
    /// The shapes of `--standard`: a small byte-level model, a model with as many parameters in the embedding as in the
    /// blocks, and SmolLM2-135M.
    fn standard() -> [Self; 3] {
        let vocabulary = Self {
            dim: 512,
            layers: 8,
            heads: 8,
            kv_heads: 8,
            ffn: 1376,
            vocab: 50_257,
            tied: false,
            seq: 512,
            batch: 4,
        };
        let smol = Self {
            dim: 576,
            layers: 30,
            heads: 9,
            kv_heads: 3,
            ffn: 1536,
            vocab: 49_152,
            tied: true,
            seq: 512,
            batch: 1,
        };
        [Self::default(), vocabulary, smol]
    }

    /// The model of this shape.
    fn model(&self) -> ModelConfig {
        ModelConfig {
            vocab_size: self.vocab,
            dim: self.dim,
            layers: self.layers,
            heads: self.heads,
            kv_heads: self.kv_heads,
            ffn: self.ffn,
            max_seq_len: self.seq,
            tied_embeddings: self.tied,
            ..ModelConfig::demo()
        }
    }

    /// Training settings with a constant learning rate.
    fn training(&self, precision: Precision, rule: Rule) -> TrainingConfig {
        TrainingConfig {
            precision,
            optimizer: OptimizerConfig {
                kind: match rule {
                    Rule::Muon => OptimizerKind::Muon,
                    Rule::Adamw => OptimizerKind::AdamW,
                },
                lr: 3e-4,
                ..OptimizerConfig::default()
            },
            seq_len: self.seq,
            batch_sequences: self.batch,
            ..TrainingConfig::default()
        }
    }
}

/// One measured shape.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Row {
    /// The model's shape and the batch.
    shape: Shape,
    /// `fp32`, `tf32` or `bf16`.
    precision: &'static str,
    /// Threads of libtorch.
    threads: usize,
    /// Median over the timed steps.
    tokens_per_sec: f64,
    /// Median time of the optimizer's step alone.
    optimizer_secs: f64,
    /// Billions of floating-point operations a second, by [`ModelConfig::flops_per_token_at`].
    gflops: f64,
    /// `gflops` divided by the measured peak rate in this precision.
    peak_share: f64,
    /// `cpu`, or `cuda:N`.
    device: String,
    /// Peak memory of the process in bytes, without GPU memory; 0 if the system does not report it.
    peak_mem_bytes: u64,
    /// The process's memory before training, plus the prediction of [`memory::MemoryEstimate`].
    predicted_mem_bytes: u64,
}

/// The report that `--json` prints.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Report {
    /// The machine's peak rate of matrix products, with as many threads as in `rows`.
    peak: Peak,
    rows: Vec<Row>,
}

/// Measures the peak, then each shape in each precision.
///
/// # Errors
/// A shape out of bounds, or too little memory.
fn measure(
    shapes: &[Shape],
    (precisions, rule): (&[Precision], Rule),
    device: Device,
    threads: usize,
    steps: usize,
) -> Result<Report, LocalError> {
    let peak = Peak::measure(device, threads);
    // Memory of the process before the first row. Later readings would include memory of earlier rows, which the
    // allocator keeps.
    let held = memory::resident().unwrap_or(0);
    let each = shapes
        .iter()
        .flat_map(|shape| precisions.iter().map(move |precision| (shape, *precision)));
    let rows = each
        .map(|(shape, precision)| {
            row(
                shape,
                (precision, rule),
                (device, threads),
                steps,
                (peak.of(precision), held),
            )
        })
        .collect::<Result<_, _>>()?;
    Ok(Report { peak, rows })
}

fn row(
    shape: &Shape,
    (precision, rule): (Precision, Rule),
    (device, threads): (Device, usize),
    steps: usize,
    (peak_gflops, held): (f64, u64),
) -> Result<Row, LocalError> {
    set_threads(threads);
    let (config, training) = (shape.model(), shape.training(precision, rule));
    training.validate_with(&config)?;
    memory::forget_peak();
    let predicted_mem_bytes = held + memory::MemoryEstimate::of_training(&config, &training).total();
    let mut model = Model::new(&config, device)?;
    model.load_flat(&init_flat(&config, 0))?;
    let mut stepper = Stepper::new(&model, &training, training.optimizer.lr)?;
    let began = Instant::now();
    let mut seconds = Vec::with_capacity(steps);
    for step in 0..WARM_UP + steps.max(1) {
        let batch = random_batch(shape, step as u64);
        let start = Instant::now();
        stepper.step(&mut model, &batch)?;
        synchronize(device);
        if step >= WARM_UP {
            seconds.push(start.elapsed().as_secs_f64());
        }
        if seconds.len() >= FEWEST && began.elapsed() > LONGEST {
            break;
        }
    }
    let tokens_per_sec = (shape.batch * shape.seq) as f64 / median(&mut seconds);
    let gflops = tokens_per_sec * config.flops_per_token_at(shape.seq) as f64 / 1e9;
    let peak_mem_bytes = memory::peak().unwrap_or(0);
    drop((stepper, model));
    Ok(Row {
        optimizer_secs: optimizer_secs(&config, &training, device)?,
        shape: shape.clone(),
        precision: precision.name(),
        device: match device {
            Device::Cuda(index) => format!("cuda:{index}"),
            _ => "cpu".to_owned(),
        },
        threads,
        tokens_per_sec,
        gflops,
        peak_share: gflops / peak_gflops,
        peak_mem_bytes,
        predicted_mem_bytes,
    })
}

/// Returns the median time of an optimizer's step on a random gradient. The first step is not timed.
fn optimizer_secs(config: &ModelConfig, training: &TrainingConfig, device: Device) -> Result<f64, LocalError> {
    let layout = Layout::new(config);
    let mut optimizer = Optimizer::new(&training.optimizer, training.precision, &layout, &device.into())?;
    let gradient = Tensor::f_randn([layout.total as i64], (Kind::Float, device))?;
    let (mut params, mut seconds) = (gradient.copy(), Vec::new());
    for _ in 0..=FEWEST {
        let start = Instant::now();
        optimizer.step(&mut params, &gradient, 1.0, training.optimizer.lr)?;
        synchronize(device);
        seconds.push(start.elapsed().as_secs_f64());
    }
    Ok(median(&mut seconds[1..]))
}

/// Returns a batch of uniformly random tokens. Each `step` always gets the same batch.
fn random_batch(shape: &Shape, step: u64) -> Vec<Vec<u32>> {
    let mut stream = blake3::Hasher::new().update(&step.to_le_bytes()).finalize_xof();
    let mut bytes = vec![0; 4 * (shape.seq + 1)];
    let mut sequence = || {
        stream.fill(&mut bytes);
        let (fours, _) = bytes.as_chunks::<4>();
        fours
            .iter()
            .map(|four| (u32::from_le_bytes(*four) as usize % shape.vocab) as u32)
            .collect()
    };
    (0..shape.batch).map(|_| sequence()).collect()
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len().is_multiple_of(2) {
        (values[middle - 1] + values[middle]) / 2.0
    } else {
        values[middle]
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_median_of_an_even_number_lies_between() {
        assert_eq!(median(&mut [3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&mut [4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn a_row_recounts_its_own_figures() {
        let shape = Shape {
            dim: 32,
            layers: 1,
            heads: 2,
            kv_heads: 1,
            ffn: 64,
            vocab: 64,
            tied: true,
            seq: 16,
            batch: 2,
        };
        let row = row(&shape, (Precision::Bf16, Rule::Muon), (Device::Cpu, 1), 2, (100.0, 0)).unwrap();
        assert_eq!((row.precision, row.threads), ("bf16", 1));
        let flops = shape.model().flops_per_token_at(16) as f64;
        assert!((row.gflops - row.tokens_per_sec * flops / 1e9).abs() < 1e-9 * row.gflops);
        assert_eq!(row.peak_share, row.gflops / 100.0);
    }
}
