//! Times a run's training step on this computer's processor. Home computers differ tenfold in speed, so a guess would
//! give the run wrong deadlines and a wrong forecast.

use std::time::Instant;

use anyhow::Result;
use tch::Device;
use trainer::config::TrainingConfig;
use trainer::local_round::{RoundInputs, set_threads, sketched_round};
use trainer::model::{Model, init_adapters, init_flat};

use crate::forecast::card::Card;
use crate::run_file::{RunPlan, two_digits};

/// Returns the tokens that so many threads train in a second. Takes two short steps of a model with random weights, and
/// times the second.
///
/// # Errors
/// There is too little memory.
pub(super) fn measure(plan: &RunPlan, threads: usize) -> Result<f64> {
    set_threads(threads);
    let training = TrainingConfig {
        batch_sequences: plan.training.micro_batch.unwrap_or(plan.training.batch_sequences),
        micro_batch: None,
        max_inner_steps: 2,
        ..plan.training.clone()
    };
    let (shape, weights) = (&plan.model, init_flat(&plan.model, training.init_seed));
    let (mut model, params) = match training.lora {
        Some(lora) => (
            Model::with_adapters(shape, lora, &weights, training.precision, Device::Cpu)?,
            init_adapters(shape, lora, training.init_seed),
        ),
        None => (Model::new(shape, Device::Cpu)?, weights),
    };
    let sequence = Vec::from_iter((0..=training.seq_len).map(|at| (at % shape.vocab_size) as u32));
    let mut ends = Vec::new();
    let inputs = RoundInputs {
        params: Some(&params),
        state: &[],
        tokens_seen: 0,
        batches: &mut |_| Some(vec![sequence.clone(); training.batch_sequences]),
        keep_going: &mut |_| true,
        observe: &mut |_, _| ends.push(Instant::now()),
    };
    sketched_round(&mut model, &training, inputs, None)?;
    let [first, second] = ends[..] else {
        anyhow::bail!("expected two steps, found {}", ends.len());
    };
    // The optimizer takes a smaller share of the run's longer steps.
    let (guess, tokens) = (Card::CPU.pace(&plan.workload()), plan.training.tokens_per_step());
    let slowness = (second - first).as_secs_f64() / guess.step_secs(training.tokens_per_step());
    Ok(two_digits(tokens as f64 / (slowness * guess.step_secs(tokens))))
}
