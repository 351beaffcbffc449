//! A run whose model is a captured PyTorch module ([`trainer::graph`]): its file in a peer's directory, and its sandbox.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use observer::output::thousands;
use observer::peer_dir::PeerDir;
use tch::Device;
use trainer::graph::{FAILURE, Graph, Outline, Sandbox};
use trainer::model::Model;

/// With the value `off`, the process that runs a graph may use files and the network.
const SANDBOX: &str = "MURMUR_SANDBOX";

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

/// Starts a graph in its sandbox, for steps of so many sequences that take at most `patience`.
///
/// # Errors
/// The sandbox cannot start.
pub fn sandboxed(
    graph: &Arc<Graph>,
    sequences: usize,
    device: Device,
    threads: usize,
    patience: Duration,
) -> Result<Model> {
    let mut sandbox = Sandbox::new(graph.outline(), sequences, device, threads);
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
    sandboxed(graph, 1, device, threads, Duration::MAX)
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
