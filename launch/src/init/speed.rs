//! Times a run's training step on this computer's processor. Home computers differ tenfold in speed, so a guess would
//! give the run wrong deadlines and a wrong forecast.

use anyhow::Result;
use tch::Device;
use trainer::local_round::set_threads;

use crate::forecast::card::Card;
use crate::forecast::trial::Trial;
use crate::run_file::{RunPlan, two_digits};

/// Returns the tokens that so many threads train in a second. Takes two short steps of a model with random weights, and
/// times the second.
///
/// # Errors
/// There is too little memory.
pub(super) fn measure(plan: &RunPlan, threads: usize) -> Result<f64> {
    set_threads(threads);
    let trial = Trial::new(plan.workload(), 2, plan.training.micro_batch.unwrap_or(usize::MAX));
    let step_secs = trial.train(Device::Cpu.into(), threads)?.step_secs;
    Ok(two_digits(
        trial.tokens_per_sec(step_secs, Card::CPU.pace(&plan.workload())),
    ))
}
