//! The model of a run, built in or captured.

use anyhow::Result;
use murmur::peer::context::RunContext;
use tch::Device;
use trainer::graph::Sandbox;
use trainer::model::Model;

/// A captured model needs no sandbox here, so that cheats can reach its gradients.
pub fn model_on(run: &RunContext, device: Device) -> Result<Model> {
    match run.graph() {
        Some(graph) => Ok(Model::of_trusted_graph(graph.clone(), device)?),
        None => run.model_on(device),
    }
}

/// Returns up to `most` models that compute a graph as other machines would, each with its name: a GPU if there is one, and
/// CPUs with older instructions or more threads. A graph has a fixed micro-batch, so these take the place of smaller ones.
pub fn other_machines(run: &RunContext, most: usize) -> Result<Vec<(String, Model)>> {
    let Some(graph) = run.graph() else {
        return Ok(Vec::new());
    };
    let gpu = (trainer::device::gpus() > 0).then_some((Device::Cuda(0), "default", 1));
    let cpus = [("default", 1), ("avx2", 2), ("default", 3)].map(|(set, threads)| (Device::Cpu, set, threads));
    let is_known = |way: &(_, &str, _)| trainer::device::instruction_sets().contains(&way.1);
    let start = |(device, set, threads): (Device, &str, usize)| {
        let mut sandbox = Sandbox::new(graph.outline(), run.training.batch_sequences, device, threads);
        sandbox.variables.push(("ATEN_CPU_CAPABILITY".into(), set.into()));
        Ok((
            format!("{device:?}, {set}, {threads} threads"),
            Model::of_graph(graph.clone(), sandbox)?,
        ))
    };
    gpu.into_iter()
        .chain(cpus)
        .filter(is_known)
        .take(most)
        .map(start)
        .collect()
}
