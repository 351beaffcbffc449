//! Leads a round that runs in a model's [sandbox](crate::sandbox). This side feeds the batches, and keeps trace and time.

use tch::{TchError, Tensor};

use super::steps::{LocalError, RoundInputs, SketchedStep, StepLog, check_batch, must_be_finite, take_steps};
use crate::config::{InnerState, TrainingConfig};
use crate::cpu::host_slice_mut;
use crate::graph::Worker;
use crate::graph::wire::{Request, receive_exactly, receive_into};
use crate::model::Model;
use crate::optimizer::Optimizer;
use crate::sketch::{Jitter, PartSums, SKETCH_VALUES, Sketch, weight_sums};

/// The results of a round, besides the model's new parameters.
pub(super) struct Led {
    pub log: StepLog,
    pub state: Vec<f32>,
    pub parts: Vec<PartSums>,
}

/// Trains a round. With `part_size`, also computes the sums of each step by parts of so many sequences.
pub(super) fn lead(
    model: &mut Model,
    training: &TrainingConfig,
    inputs: RoundInputs<'_>,
    jitter: Option<Jitter>,
    part_size: Option<usize>,
) -> Result<Led, LocalError> {
    if let Some(params) = inputs.params {
        model.load_flat(params)?;
    }
    let (vocab_size, (sums, _)) = (model.vocab_size(), weight_sums(model.layout()));
    let state_len = match training.optimizer.state {
        InnerState::Carry => Optimizer::state_len(&training.optimizer, model.layout()),
        InnerState::Reset => 0,
    };
    drop(model.worker()?);
    let (worker, flat) = model.worker_mut().ok_or(LocalError::NoBatch)?;
    // The sandbox's parameters move from here on. If the round fails, they differ from the model's.
    worker.is_loaded = false;
    let begin = Request::Begin {
        tokens_seen: inputs.tokens_seen,
        training: Box::new(training.clone()),
    };
    worker.ask(&begin, inputs.state, |link| receive_into::<u8>(link, &mut []))?;
    let (mut parts, mut done) = (Vec::new(), 0);
    let log = take_steps(training.max_inner_steps, inputs, &mut |batch| {
        check_batch(batch, training, vocab_size, done)?;
        if let Some(size) = part_size {
            parts.push(sums_by_part(worker, batch, size, sums)?);
        }
        done += 1;
        step(worker, batch, jitter, done - 1)
    })?;
    let state = finish(worker, flat, state_len)?;
    Ok(Led { log, state, parts })
}

fn sums_by_part(worker: &mut Worker, batch: &[Vec<u32>], size: usize, sums: usize) -> Result<PartSums, TchError> {
    let columns = batch[0].len();
    worker.ask(&Request::Parts { size, columns }, &batch.concat(), |link| {
        let parts = batch.chunks(size).map(|_| receive_exactly(link, sums));
        parts.collect::<Result<_, _>>().map(PartSums)
    })
}

fn step(worker: &mut Worker, batch: &[Vec<u32>], jitter: Option<Jitter>, step: u32) -> SketchedStep {
    let request = Request::Step {
        columns: batch[0].len(),
        jitter: jitter.map(|jitter| (jitter.seed, jitter.number)),
    };
    let (mut numbers, mut sketch) = ([0.0_f64; 2], [0.0; SKETCH_VALUES]);
    worker.ask(&request, &batch.concat(), |link| {
        receive_into(link, &mut numbers)?;
        match numbers.iter().all(|number| number.is_finite()) {
            true => receive_into(link, &mut sketch),
            false => Ok(()),
        }
    })?;
    let (loss, norm) = (numbers[0] as f32, numbers[1]);
    must_be_finite(step, loss.into(), norm)?;
    Ok(((loss, norm), Sketch::from_values(&sketch).remove(0)))
}

/// Fetches the trained parameters, and returns the optimizer's state.
fn finish(worker: &mut Worker, flat: &mut Tensor, state_len: usize) -> Result<Vec<f32>, TchError> {
    let state = worker.ask::<u8, _>(&Request::Finish, &[], |link| {
        receive_into(link, host_slice_mut(flat).unwrap_or_default())?;
        receive_exactly(link, state_len)
    })?;
    worker.is_loaded = true;
    Ok(state)
}
