//! A run whose model is a captured PyTorch module ([`trainer::graph`]): its file in a peer's directory, and its sandbox.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use observer::output::thousands;
use observer::peer_dir::{OwnSettings, PeerDir};
use tch::Device;
use trainer::architecture::Architecture;
use trainer::config::TrainingConfig;
use trainer::gradient::Gradients;
use trainer::graph::{FAILURE, FAILURE_ON_GPU, Graph, GraphError, Outline, Sandbox};
use trainer::model::Model;
use trainer::placement::Placement;

use crate::device::{devices, must_compute};

/// With the value `off`, the process that runs a graph may use files and the network.
const SANDBOX: &str = "MURMUR_SANDBOX";
/// A tiny model with which a sandbox is tried: an embedding and a head.
const TRIAL: &str = include_str!("captured/trial.json");

/// Returns how a model's conversations are packed. A captured model's attention cannot be masked, so each gets a sequence.
pub fn packing(is_captured: bool) -> datasets::Packing {
    match is_captured {
        true => datasets::Packing::Single,
        false => datasets::Packing::Separated,
    }
}

/// Reads and checks the graph of a peer's run.
///
/// # Errors
/// The file is missing or damaged.
pub fn read_graph(dir: &PeerDir, outline: &Outline) -> Result<Arc<Graph>> {
    let path = dir.start_graph();
    let read = || anyhow::Ok(Graph::from_bytes(std::fs::read(&path)?)?.of_run(outline)?);
    let problem = || {
        let path = path.display();
        format!(
            "the run's model in {path} cannot be used; copy the file from another member, or join again in a new directory"
        )
    };
    read().map(Arc::new).with_context(problem)
}

/// Returns the size of a model. The outline of a published model with adapters counts only those.
pub fn param_count(model: &Architecture, graph: Option<&Arc<Graph>>) -> usize {
    let published = graph.filter(|graph| graph.is_published());
    published.map_or(model.param_count(), |graph| graph.weight_count())
}

/// Estimates the bytes that training holds on a GPU. A captured model's estimate is closer with its `graph`.
pub fn on_gpu(
    model: &Architecture,
    graph: Option<&Arc<Graph>>,
    training: &TrainingConfig,
    placement: &Placement,
) -> u64 {
    graph.map_or_else(
        || model.on_gpu(training, placement),
        |graph| graph.on_gpu(training, placement),
    )
}

/// Starts a graph in its sandbox, for steps of so many sequences that take at most `patience`.
///
/// # Errors
/// The sandbox cannot start.
pub fn sandboxed(
    graph: &Arc<Graph>,
    sequences: usize,
    placement: &Placement,
    threads: usize,
    patience: Duration,
) -> Result<Model> {
    let mut sandbox = Sandbox::new(graph.outline(), sequences, placement.device(), threads).with_placement(placement);
    sandbox.patience = sandbox.patience.min(patience);
    if std::env::var_os(SANDBOX).is_some_and(|value| value == "off") {
        tracing::warn!(
            "{SANDBOX}=off: a hostile model could reach your files and your key. Unset it unless you trust the run's founder"
        );
        sandbox.is_confined = false;
    }
    Ok(Model::of_graph(graph.clone(), sandbox)?)
}

/// Does the same as [`sandboxed`] for single micro-batches, with the threads of the caller.
pub fn for_inference(graph: &Arc<Graph>, device: Device) -> Result<Model> {
    let threads = usize::try_from(tch::get_num_threads()).unwrap_or(1);
    sandboxed(graph, 1, &device.into(), threads, Duration::MAX)
}

/// Computes one gradient of a tiny graph in a sandbox on `device`.
///
/// # Errors
/// The sandbox does not work here. The message says what to do.
pub fn try_sandbox(device: Device) -> Result<()> {
    let compute = || {
        let graph = Arc::new(Graph::from_json::<GraphError>(TRIAL.as_bytes(), |_, _| Ok(()))?);
        let (outline, mut model) = (graph.outline(), sandboxed(&graph, 1, &device.into(), 1, Duration::MAX)?);
        model.load_flat(&vec![0.1; outline.param_count()])?;
        let training = TrainingConfig {
            seq_len: outline.seq_len,
            batch_sequences: 1,
            ..TrainingConfig::default()
        };
        Gradients::new(&model, &training)?.compute(&model, &[vec![1; outline.seq_len + 1]])?;
        anyhow::Ok(())
    };
    compute().map_err(|error| {
        let text = format!("{error:#}");
        let why = [FAILURE_ON_GPU, FAILURE]
            .iter()
            .find_map(|start| text.rsplit_once(&format!("{start}: ")));
        let why = why.map_or(text.as_str(), |(_, why)| why);
        // With these words, `Fault` would take the message for one about the peer's own use of the card, and replace it.
        let why = &why.replace("CUDA error: ", "");
        anyhow!(
            "the sandbox for a run's own model does not work here: {why}. {}",
            remedy(why, device)
        )
    })
}

fn remedy(why: &str, device: Device) -> String {
    let unconfined = format!("set {SANDBOX}=off if you trust the run's founder with your files");
    match device.is_cuda() {
        // CUDA reports a card in exclusive-process mode with these words. The peer itself has that card's only context.
        true if why.contains("busy or unavailable") => {
            "The card is probably in exclusive-process mode, but a peer and its sandbox are two processes that both use it. An administrator can change the mode with `nvidia-smi -c DEFAULT`. Otherwise use --device cpu".to_owned()
        }
        true => format!("Use --device cpu, or {unconfined}"),
        false => format!("Use another machine, or {unconfined}"),
    }
}

/// Checks that a new peer can train this model, before anything of its run is prepared or downloaded.
///
/// # Errors
/// The model is a graph, and the GPU or [`try_sandbox`] fails.
pub fn must_have_sandbox(model: &Architecture, local: &OwnSettings) -> Result<()> {
    if model.outline().is_none() {
        return Ok(());
    }
    let first = &devices(local.device.as_deref())?[..1];
    // A running peer uses the card beside its sandbox. A trial before that would pass on a card that allows only one process.
    must_compute(first)?;
    try_sandbox(first[0])
}

/// Returns the sandbox's own words in the text of an error, if the run's graph has failed.
pub fn failure_in(error: &str) -> Option<String> {
    error.find(FAILURE).map(|at| error[at..].to_owned())
}

/// Tells the founder how the optimizer treats the parameters.
pub fn describe(outline: &Outline) -> String {
    let [matrices, embeddings, vectors] =
        [outline.matrices, outline.embeddings, outline.vectors].map(|n| thousands(n as u64));
    let choices = match outline.has_choices {
        true => " It makes choices, such as those of experts, so audits have the wider bounds of bf16.",
        false => "",
    };
    format!(
        "It is a captured module, with {matrices} parameters in the group matrix, {embeddings} in embedding and {vectors} in vector.{choices}"
    )
}
