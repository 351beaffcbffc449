//! `murmur graph`: the steps of capturing a model for which the Python package needs this program.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use clap::Subcommand;
use datasets::NO_LOSS;
use observer::output::file::FileKind;
use observer::output::{describe, print_json, usage};
use serde_json::{Value, json};
use tch::Device;
use trainer::architecture::Architecture;
use trainer::checkpoint::{Written, write_tensors};
use trainer::config::{OptimizerKind, Precision, TrainingConfig};
use trainer::generate::prefill;
use trainer::gradient::Gradients;
use trainer::graph::{Batch, Graph, Outline};

use crate::device::fault::catch;
use crate::forecast::card::CardMemory;
use crate::model::source::AnyModel;
use crate::run_file::RunPlan;
use crate::run_file::Workload;

const RESULTS_FILE: FileKind = FileKind {
    name: "result of this command",
    matches: |start| String::from_utf8_lossy(start).contains("\"gradient."),
};

#[derive(Debug, Subcommand)]
pub enum GraphCommand {
    /// Prints the shape of a run's micro-batches as JSON, whatever its model is.
    Shape {
        run: PathBuf,
        #[arg(long = "set", value_name = "KEY=VALUE")]
        sets: Vec<String>,
    },
    /// Checks the folder of a captured model, and computes one micro-batch of random tokens in the sandbox, also in bf16.
    Try {
        folder: PathBuf,
        /// The safetensors file for the batch, its loss and gradient, and the last logits of its first sequence.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

pub fn run(command: GraphCommand) -> Result<()> {
    match command {
        GraphCommand::Shape { run, mut sets } => {
            sets.push("model=demo".to_owned());
            let RunPlan {
                training, tokenizer, ..
            } = RunPlan::load(&run, &sets)?;
            let micro_batch = training.micro_batch.unwrap_or(training.batch_sequences);
            print_json(
                &json!({"micro_batch": micro_batch, "seq_len": training.seq_len, "precision": training.precision, "tokens": tokenizer.size()}),
            )
        }
        GraphCommand::Try { folder, out } => catch(|| try_out(&folder, &out)).map_err(|error| usage(describe(&error))),
    }
}

fn try_out(folder: &Path, out: &Path) -> Result<()> {
    RESULTS_FILE.must_be_replaceable(out)?;
    trainer::graph::round_as_pytorch();
    let any = AnyModel::of_path(folder, "the captured model")?;
    let graph = any
        .graph()
        .ok_or_else(|| usage(format!("{} has no graph.json", folder.display())))?;
    let (outline, mut model) = (graph.outline(), any.on(Device::Cpu)?);
    model.load_flat(&any.loaded.params)?;
    let training = TrainingConfig {
        seq_len: outline.seq_len,
        batch_sequences: outline.micro_batch,
        ..TrainingConfig::default()
    };
    let sequences = random_sequences(outline);
    let mut gradients = Gradients::new(&model, &training)?;
    let (loss, gradient) = gradients.compute(&model, &sequences)?;
    let (loss, gradient) = ([loss as f32], Vec::<f32>::try_from(gradient)?);
    let batch = Batch::new(&sequences, outline.micro_batch, outline.seq_len);
    let first: Vec<u32> = batch.inputs[..outline.seq_len]
        .iter()
        .map(|token| *token as u32)
        .collect();
    let logits = prefill(&model, &first, training.precision, 1)?
        .scores(first.len() - 1..first.len())
        .concat();

    let (shape, vocab) = (
        [outline.micro_batch as i64, outline.seq_len as i64],
        [logits.len() as i64],
    );
    let names: Vec<String> = graph
        .parameters()
        .iter()
        .map(|one| format!("gradient.{}", one.name))
        .collect();
    let mut tensors = vec![
        Written::new("inputs", &shape, "I64", &batch.inputs),
        Written::new("targets", &shape, "I64", &batch.targets),
        Written::new("noise", &shape, "F32", &batch.noise),
        Written::new("loss", &[], "F32", &loss),
        Written::new("logits", &vocab, "F32", &logits),
    ];
    for ((name, one), entry) in names.iter().zip(graph.parameters()).zip(&model.layout().entries) {
        tensors.push(Written::new(
            name,
            &one.shape,
            "F32",
            &gradient[entry.offset..][..entry.len],
        ));
    }
    write_tensors(out, &tensors)?;
    let in_bf16 = TrainingConfig {
        precision: Precision::Bf16,
        ..training.clone()
    };
    let bf16_failure = Gradients::new(&model, &in_bf16)?.compute(&model, &sequences).err();
    let cards = cards(graph, if bf16_failure.is_none() { in_bf16 } else { training });
    print_json(&json!({
        "parameters": outline.param_count(), "flops_per_token": outline.flops_per_token, "has_choices": outline.has_choices,
        "bf16_failure": bf16_failure.map(|error| error.to_string()), "cards": cards,
    }))
}

/// Returns what a card needs to train the graph as a new model, and to fine-tune it.
fn cards(graph: &Arc<Graph>, mut training: TrainingConfig) -> Value {
    let model = Architecture::Graph(graph.outline().clone());
    let [new, trained] = [OptimizerKind::Muon, OptimizerKind::AdamW].map(|kind| {
        training.optimizer.kind = kind;
        CardMemory::of_work(&Workload::new(model.clone(), Some(graph), &training))
    });
    let shown = |memory: CardMemory| json!({"card_memory": memory, "smallest_card": memory.smallest_card()});
    let text = format!(
        "In {}, a card needs {}. Fine-tuning with AdamW needs {}.",
        training.precision.name(),
        new.in_words(),
        trained.in_words()
    );
    json!({"precision": training.precision, "new": shown(new), "fine_tuning": shown(trained), "text": text})
}

/// Returns sequences that begin with the last token of the vocabulary. Like a conversation, each has a token without a loss.
fn random_sequences(outline: &Outline) -> Vec<Vec<u32>> {
    let (vocab, mut random) = (outline.vocab_size as u32, blake3::Hasher::new().finalize_xof());
    let mut token = |position: usize| {
        let mut bytes = [0; 4];
        random.fill(&mut bytes);
        match position {
            0 => vocab - 1,
            1 => (u32::from_le_bytes(bytes) % vocab) | NO_LOSS,
            _ => u32::from_le_bytes(bytes) % vocab,
        }
    };
    (0..outline.micro_batch)
        .map(|_| (0..=outline.seq_len).map(&mut token).collect())
        .collect()
}
