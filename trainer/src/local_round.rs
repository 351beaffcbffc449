//! The local round is the training of one peer between two exchanges. It starts from the agreed model, which all peers
//! hold, and trains on the batches assigned to the peer. The result is the pseudo-gradient: the agreed parameters minus
//! the trained ones.
//!
//! A round depends only on what all peers know: the agreed parameters, the sequences, and the learning rate, which
//! follows from the number of tokens on which the run has trained. The optimizer starts from zero or from the
//! last agreed update, so an auditor (a peer that checks the work of another) can repeat the steps without data from
//! the peer. (With `state = "carry"` the optimizer continues with the peer's own state, and others cannot repeat the
//! round.) The repetition gives the same bits on one CPU with the same number of threads. Other machines round
//! differently, and the difference grows from step to step; [`crate::sketch`] says what still agrees then.
//!
//! **Trace.** The peer keeps the loss and the gradient norm of each step and hashes them. The hashes are the leaves of
//! a Merkle tree (a tree of hashes, each over its two children), whose root the peer publishes. Loss and norm depend on
//! all parameters, so two rounds that differ at one step have different numbers from the next step on, and the first
//! different leaf shows the step. The parameters themselves are not hashed, since on a GPU that would take several
//! times as long as the step. `|` joins bytes; integers are little-endian:
//!
//! ```text
//! leaf_s = BLAKE3("murmur/trace/2\0" | s: u32 | loss: f32 bits | gradient norm before clipping: f64 bits)
//! node   = BLAKE3("murmur/trace-node/1\0" | left: 32 | right: 32)
//! root   = BLAKE3("murmur/trace-root/1\0" | steps: u32 | top: 32)
//! ```
//!
//! `s` counts the steps from 0. Each node joins two neighbours, in pairs from the left; a last node without a neighbour
//! moves up unchanged, and `top` is the node that remains. The number of steps makes the roots of trees of different
//! sizes differ.

use tch::Tensor;

use crate::config::{ConfigError, InnerState, TrainingConfig};
use crate::gradient::{Figures, Gradients, own_pass, targets_of};
use crate::memory::{MemoryEstimate, must_recompute, spare};
use crate::model::Model;
use crate::optimizer::{Optimizer, clip_scale, learning_rate};
use crate::sketch::{Jitter, PARTS, PartSums, Sketch};

mod sandboxed;
mod steps;

pub use steps::{LocalError, LocalRound, RoundInputs, trace_root};
pub(crate) use steps::{SketchedStep, take_steps};
use steps::{check_batch, must_be_finite};

/// Sets the number of threads that libtorch uses. Training gives the same bits again only with the same number of
/// threads, which determines the order of partial sums. Call this on the training thread before any computation: OpenMP
/// keeps one number per thread and ignores later changes.
pub fn set_threads(threads: usize) {
    // At a thread's first call, libtorch gives it the number that any thread has set last. That must not come later.
    tch::get_num_threads();
    tch::set_num_threads(i32::try_from(threads.max(1)).unwrap_or(i32::MAX));
}

/// Trains for up to `max_inner_steps` steps, starting from the agreed parameters, and returns the pseudo-gradient.
/// It also returns the sketch of each step. Only auditors add `jitter`.
///
/// After an error, the model's parameters are useless. The next round replaces them.
pub fn sketched_round(
    model: &mut Model,
    training: &TrainingConfig,
    inputs: RoundInputs<'_>,
    jitter: Option<Jitter>,
) -> Result<(LocalRound, Vec<Sketch>), LocalError> {
    Ok(reusing_round(model, training, inputs, jitter, None)?.0)
}

/// Trains as [`sketched_round`] does, and returns the sums of each step by the parts of its batch. This costs two rounds, and
/// no more memory than one.
pub fn round_in_parts(
    model: &mut Model,
    training: &TrainingConfig,
    inputs: RoundInputs<'_>,
) -> Result<Vec<PartSums>, LocalError> {
    must_suit(model, training)?;
    let divisor = |of: usize, most: usize| (1..=most).rfind(|by| of.is_multiple_of(*by)).unwrap_or(1);
    // A graph takes only whole micro-batches.
    let unit = model.outline().map_or(1, |outline| outline.micro_batch);
    let size = training.batch_sequences / divisor(training.batch_sequences / unit, PARTS);
    if model.is_sandboxed() {
        return Ok(sandboxed::lead(model, training, inputs, None, Some(size))?.parts);
    }
    let training = &TrainingConfig {
        micro_batch: Some(divisor(size, model.placement().limit(training).sequences_at_once())),
        ..training.clone()
    };
    let mut stepper = Stepper::begin(model, training, inputs.state, inputs.params, inputs.tokens_seen, None)?;
    let mut steps = Vec::new();
    take_steps(training.max_inner_steps, inputs, &mut |batch| {
        steps.push(stepper.sums_by_part(model, batch, size)?);
        stepper.sketched_step(model, batch, None)
    })?;
    Ok(steps)
}

/// Does the same as [`sketched_round`], with the buffers of an earlier round of this model and these settings, if there are
/// any. Also returns the buffers.
pub(crate) fn reusing_round(
    model: &mut Model,
    training: &TrainingConfig,
    inputs: RoundInputs<'_>,
    jitter: Option<Jitter>,
    buffers: Option<Gradients>,
) -> Result<(Sketched, Option<Gradients>), LocalError> {
    must_suit(model, training)?;
    let params = inputs.params;
    if model.is_sandboxed() {
        let led = sandboxed::lead(model, training, inputs, jitter, None)?;
        return Ok((led.log.round(training, params, model, led.state)?, None));
    }
    let mut stepper = Stepper::begin(model, training, inputs.state, params, inputs.tokens_seen, buffers)?;
    let log = take_steps(training.max_inner_steps, inputs, &mut |batch| {
        stepper.sketched_step(model, batch, jitter)
    })?;
    let (state, buffers) = stepper.finish(model)?;
    Ok((log.round(training, params, model, state)?, Some(buffers)))
}

/// A round, and the sketch of each of its steps.
type Sketched = (LocalRound, Vec<Sketch>);

/// Checks the settings, and that the model takes their batches.
pub(crate) fn must_suit(model: &Model, training: &TrainingConfig) -> Result<(), ConfigError> {
    match model.outline() {
        Some(outline) => outline.must_suit(training),
        None => training.validate_with(model.config()),
    }
}

/// Allocates the buffers for gradient and activations. On a CPU, adapters recompute activations if memory is short.
fn gradients_that_fit(model: &Model, training: &TrainingConfig) -> Result<Gradients, LocalError> {
    let mut training = training.clone();
    if model.lora().is_some() && !model.device().is_cuda() {
        training.recompute |= spare::free().is_some_and(|free| must_recompute(model.config(), &training, free.bytes));
    }
    let is_on_cpu = model.outline().is_none() && !model.device().is_cuda();
    if is_on_cpu && own_pass(model.config(), &training, model.placement()).is_some() {
        MemoryEstimate::of_training(model.config(), &training).must_fit()?;
    }
    Ok(Gradients::new(model, &training)?)
}

/// The loss before the step, and the gradient's norm before clipping.
type StepResult = Result<(f32, f64), LocalError>;

/// Runs the inner steps of one round.
pub struct Stepper {
    training: TrainingConfig,
    gradients: Gradients,
    optimizer: Optimizer,
    lr: f64,
    /// Number of gradients so far.
    done: u32,
    /// The last gradient's clipping factor, or `None` if the parameters have already moved by that gradient.
    pending_clip: Option<f64>,
}

impl Stepper {
    /// Creates a stepper with a fresh optimizer and the learning rate `lr`.
    ///
    /// # Errors
    /// There is too little memory. For the backward pass written by hand this is checked before anything is allocated.
    pub fn new(model: &Model, training: &TrainingConfig, lr: f64) -> Result<Self, LocalError> {
        Self::reusing(model, training, lr, None)
    }

    fn reusing(
        model: &Model,
        training: &TrainingConfig,
        lr: f64,
        buffers: Option<Gradients>,
    ) -> Result<Self, LocalError> {
        let gradients = buffers.map_or_else(|| gradients_that_fit(model, training), Ok)?;
        let optimizer = Optimizer::new(
            &training.optimizer,
            training.precision,
            model.layout(),
            model.placement(),
        )?;
        Ok(Self {
            training: training.clone(),
            gradients,
            optimizer,
            lr,
            done: 0,
            pending_clip: None,
        })
    }

    /// Starts a round: loads the agreed parameters into `model`, and `state` into the optimizer, unless it is empty.
    pub(crate) fn begin(
        model: &mut Model,
        training: &TrainingConfig,
        state: &[f32],
        params: Option<&[f32]>,
        tokens_seen: u64,
        buffers: Option<Gradients>,
    ) -> Result<Self, LocalError> {
        if let Some(params) = params {
            model.load_flat(params)?;
        }
        let mut stepper = Self::reusing(model, training, learning_rate(training, tokens_seen), buffers)?;
        if !state.is_empty() {
            stepper.optimizer.load_state(state)?;
        }
        Ok(stepper)
    }

    /// Makes the round's last update, and frees the optimizer. Returns its state, which is empty unless the run keeps it
    /// between rounds, and the buffers for gradient and activations.
    pub(crate) fn finish(mut self, model: &mut Model) -> Result<(Vec<f32>, Gradients), LocalError> {
        self.update(model, true)?;
        let state = match self.training.optimizer.state {
            InnerState::Carry => self.optimizer.state(),
            InnerState::Reset => Vec::new(),
        };
        Ok((state, self.gradients))
    }

    /// Runs one step: forward, backward, clip, update. Returns the loss before the step, and the gradient's norm before
    /// clipping.
    pub fn step(&mut self, model: &mut Model, batch: &[Vec<u32>]) -> StepResult {
        let figures = self.start_step(model, batch, targets_of(batch), &mut |_| Ok(()))?;
        self.update(model, false)?;
        Ok((figures.loss as f32, figures.norm))
    }

    /// Computes the gradient of a step. The update waits for the next step or for [`Self::finish`], because only then is
    /// it known whether this step is the last.
    ///
    /// In data-parallel training, `batch` is one device's part, `targets` is the mean number of predicted tokens in a
    /// part, and `between` averages the gradient over the devices.
    pub(crate) fn start_step(
        &mut self,
        model: &mut Model,
        batch: &[Vec<u32>],
        targets: f64,
        between: &mut dyn FnMut(&Tensor) -> Result<(), LocalError>,
    ) -> Result<Figures, LocalError> {
        self.check(batch, model)?;
        self.update(model, false)?;
        self.gradients.compute_share(model, batch, targets)?;
        between(self.gradients.last())?;
        let figures = self.gradients.figures(model)?;
        must_be_finite(self.done, figures.loss, figures.norm)?;
        self.pending_clip = Some(clip_scale(figures.norm, self.training.grad_clip));
        self.done += 1;
        Ok(figures)
    }

    /// Starts a step, and returns its numbers and its sketch. Then adds an auditor's `jitter` to the gradient.
    pub(crate) fn sketched_step(
        &mut self,
        model: &mut Model,
        batch: &[Vec<u32>],
        jitter: Option<Jitter>,
    ) -> SketchedStep {
        let figures = self.start_step(model, batch, targets_of(batch), &mut |_| Ok(()))?;
        if let Some(jitter) = jitter {
            let precision = self.training.precision;
            let precision = model
                .outline()
                .map_or(precision, |outline| outline.audited_precision(precision));
            jitter.add(self.gradients.last(), model.layout(), precision, self.done)?;
        }
        Ok(((figures.loss as f32, figures.norm), figures.sums.sketch()))
    }

    /// Returns the sums of the next step for each `size` sequences of its batch, without taking that step.
    pub(crate) fn sums_by_part(
        &mut self,
        model: &mut Model,
        batch: &[Vec<u32>],
        size: usize,
    ) -> Result<PartSums, LocalError> {
        self.check(batch, model)?;
        self.update(model, false)?;
        let mut parts = Vec::new();
        for part in batch.chunks(size) {
            self.gradients.compute_share(model, part, targets_of(batch))?;
            parts.push(self.gradients.sums(model)?.weights);
        }
        Ok(PartSums(parts))
    }

    /// Moves the parameters by the last gradient, if that has not happened yet.
    fn update(&mut self, model: &mut Model, is_last: bool) -> Result<(), LocalError> {
        let Some(scale) = self.pending_clip.take() else {
            return Ok(());
        };
        let ramp = self.training.optimizer.ramp;
        let lr = self.lr * ramp.map_or(1.0, |ramp| ramp.ratio(self.done - 1, is_last));
        Ok(self
            .optimizer
            .step(model.flat_mut(), self.gradients.last(), scale, lr)?)
    }

    fn check(&self, batch: &[Vec<u32>], model: &Model) -> Result<(), LocalError> {
        check_batch(batch, &self.training, model.vocab_size(), self.done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_trace_root_binds_every_step_their_order_and_their_number() {
        let leaves: Vec<[u8; 32]> = (0..5).map(|i| [i; 32]).collect();
        let root = trace_root(&leaves);
        for i in 0..5 {
            let mut changed = leaves.clone();
            changed[i][31] ^= 1;
            assert_ne!(trace_root(&changed), root, "step {i}");
        }
        let mut swapped = leaves.clone();
        swapped.swap(1, 2);
        assert_ne!(trace_root(&swapped), root);
        assert_ne!(trace_root(&leaves[..4]), root);
    }
}
