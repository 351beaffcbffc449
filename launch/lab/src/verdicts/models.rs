//! The model of a run, built in or captured.

use anyhow::Result;
use murmur::run_file::RunPlan;
use tch::Device;
use trainer::checkpoint::import_parameters;
use trainer::graph::Sandbox;
use trainer::model::{Model, init_flat};

pub fn first_parameters(plan: &RunPlan) -> Result<Vec<f32>> {
    Ok(match plan.graph().zip(plan.from.as_ref()) {
        Some((graph, folder)) => import_parameters(folder, graph)?,
        None => init_flat(plan.model.decoder()?, plan.training.init_seed),
    })
}

pub fn model_on(plan: &RunPlan, device: Device) -> Result<Model> {
    Ok(match plan.graph() {
        Some(graph) => Model::of_trusted_graph(graph.clone(), device)?,
        None => Model::new(plan.model.decoder()?, device)?,
    })
}

/// Returns up to `most` models that compute a graph as other machines would, each with its name: a GPU if there is one, and
/// CPUs with older instructions or more threads. A graph has a fixed micro-batch, so these take the place of smaller ones.
pub fn other_machines(plan: &RunPlan, most: usize) -> Result<Vec<(String, Model)>> {
    let Some(graph) = plan.graph() else {
        return Ok(Vec::new());
    };
    let gpu = (trainer::device::gpus() > 0).then_some((Device::Cuda(0), "default", 1));
    let cpus = [("default", 1), ("avx2", 2), ("default", 3)].map(|(set, threads)| (Device::Cpu, set, threads));
    let is_known = |way: &(_, &str, _)| trainer::device::instruction_sets().contains(&way.1);
    let start = |(device, set, threads): (Device, &str, usize)| {
        let mut sandbox = Sandbox::new(graph.outline(), plan.training.batch_sequences, device, threads);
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
