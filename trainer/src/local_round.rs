//! The local round is the training of one peer between two exchanges. It starts from the agreed model, which all peers
//! hold, and trains on the batches assigned to the peer. The result is the pseudo-gradient: the agreed parameters minus
//! the trained ones.
//!
//! A round depends only on what all peers know: the agreed parameters, the sequences, and the learning rate, which
//! follows from the number of tokens on which the run has trained. The optimizer starts from zero, so an auditor (a
//! peer that checks the work of another) can repeat the steps without data from the peer. (With `state = "carry"` the
//! optimizer continues with the peer's own state, and others cannot repeat the round.) The repetition gives the same
//! bits on one CPU with the same number of threads. Other machines round differently, and the difference grows from step
//! to step; [`crate::sketch`] says what still agrees then.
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

use datasets::NO_LOSS;
use tch::{Device, TchError, Tensor};

use crate::collective::CollectiveError;
use crate::config::{ConfigError, InnerState, TrainingConfig};
use crate::gradient::{Gradients, has_cpu_backward, targets_of};
use crate::memory::{MemoryError, MemoryEstimate};
use crate::model::{Model, ModelError};
use crate::optimizer::{Optimizer, clip_scale, learning_rate};
use crate::sketch::{Jitter, PARTS, PartSums, Sketch, StepSums};

mod sandboxed;

/// The inputs of a round.
pub struct RoundInputs<'a> {
    /// The agreed parameters, in the order of [`Layout`](crate::model::Layout).
    ///
    /// `None` if the caller has loaded them into the model. The caller then also takes the result from the model
    /// ([`Model::with_pseudo_gradient`]), which saves up to two vectors of the model's size.
    pub params: Option<&'a [f32]>,
    /// The optimizer's state after the last round in which this peer's work was counted, if the run keeps the state
    /// between rounds. Empty for a fresh optimizer.
    pub state: &'a [f32],
    /// Number of tokens on which all peers together have trained before this round. It sets the round's learning
    /// rate.
    pub tokens_seen: u64,
    /// Returns the batch of a step, counted from 0: `batch_sequences` sequences of `seq_len + 1` tokens. `None` ends
    /// the round.
    pub batches: &'a mut dyn FnMut(u32) -> Option<Vec<Vec<u32>>>,
    /// Called after each step with the number of steps done. Returns whether to go on.
    pub keep_going: &'a mut dyn FnMut(u32) -> bool,
    /// Called after each step with its number, from 0, and its loss in nats per token, measured before the update.
    pub observe: &'a mut dyn FnMut(u32, f64),
}

/// The result of a round.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalRound {
    /// Agreed parameters minus local ones, in the order of [`Layout`](crate::model::Layout).
    /// Empty without [`RoundInputs::params`].
    pub pseudo_gradient: Vec<f32>,
    /// The optimizer's state after the last step, if the run keeps the state between rounds. Otherwise empty.
    pub state: Vec<f32>,
    /// Number of inner steps, at least one.
    pub steps: u32,
    /// Number of tokens in all batches, without the first of each sequence: `steps * batch_sequences * seq_len`.
    pub tokens: u64,
    /// Mean loss over all steps that have a token to predict, in nats per token. It is 0 if no step has one.
    pub mean_loss: f64,
    /// Loss of the first batch under the agreed parameters, in nats per token.
    pub first_loss: f64,
    /// Loss of the last batch, measured before its update, in nats per token.
    pub last_loss: f64,
    /// Loss and gradient norm of each step, as hashed in the trace.
    pub numbers: Vec<(f32, f64)>,
    /// The hash of each step, a leaf of the trace; see the module's documentation.
    pub trace: Vec<[u8; 32]>,
    pub trace_root: [u8; 32],
}

/// Why a round failed.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error("no batch for the first step")]
    NoBatch,
    #[error("step {step}: the batch is {found}, expected {expected}")]
    Shape { step: u32, expected: String, found: String },
    #[error("step {step}: token {found} in a vocabulary of {vocab_size}")]
    Token { step: u32, found: u32, vocab_size: usize },
    /// The loss or the gradient is not finite: training diverged, or the data are harmful.
    #[error("step {step}: {what} is {value}, expected a finite number")]
    NonFinite {
        step: u32,
        /// `loss` or `gradient norm`.
        what: &'static str,
        value: f64,
    },
    /// There is too little memory.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The devices cannot share a batch evenly.
    #[error(
        "{ranks} devices cannot share batches of {found} sequences evenly; take a batch_sequences that is a multiple of {ranks}, or fewer devices"
    )]
    Shares { ranks: usize, found: usize },
    /// The devices of this peer could not sum their gradients.
    #[error(transparent)]
    Collective(#[from] CollectiveError),
    /// The thread of a device ended early.
    #[error("the thread of device {rank} of this peer ended early")]
    Rank { rank: usize },
    /// libtorch failed, usually for lack of memory.
    #[error("libtorch: {0}")]
    Torch(#[from] tch::TchError),
}

/// Sets the number of threads that libtorch uses. Training gives the same bits again only with the same number of
/// threads, which determines the order of partial sums. Call this on the training thread before any computation: OpenMP
/// keeps one number per thread and ignores later changes.
pub fn set_threads(threads: usize) {
    tch::set_num_threads(i32::try_from(threads.max(1)).unwrap_or(i32::MAX));
}

/// Trains for up to `max_inner_steps` steps, starting from the agreed parameters, and returns the pseudo-gradient.
///
/// After an error, the model's parameters are useless. The next round replaces them.
pub fn local_round(
    model: &mut Model,
    training: &TrainingConfig,
    inputs: RoundInputs<'_>,
) -> Result<LocalRound, LocalError> {
    Ok(sketched_round(model, training, inputs, None)?.0)
}

/// Does the same as [`local_round`], and also returns the sketch of each step. Only auditors add `jitter`.
pub fn sketched_round(
    model: &mut Model,
    training: &TrainingConfig,
    inputs: RoundInputs<'_>,
    jitter: Option<Jitter>,
) -> Result<(LocalRound, Vec<Sketch>), LocalError> {
    Ok(reusing_round(model, training, inputs, jitter, None)?.0)
}

/// Trains as [`local_round`] does, and returns the sums of each step by the parts of its batch. This costs two rounds, and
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
        let numbers = stepper.start_step(model, batch, targets_of(batch), &mut |loss, _| Ok(loss))?;
        Ok((numbers, stepper.sums(model)?.sketch()))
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

/// Losses, norms, trace and sketches of a round's steps.
pub(crate) struct StepLog {
    numbers: Vec<(f32, f64)>,
    trace: Vec<[u8; 32]>,
    sketches: Vec<Sketch>,
    /// Number of steps that have a token to predict. The others have no loss, and 0 stands for it in the trace.
    with_targets: u32,
}

/// The loss before the step, and the gradient's norm before clipping.
type StepResult = Result<(f32, f64), LocalError>;
/// The numbers of [`StepResult`], and the step's sketch.
pub(crate) type SketchedStep = Result<((f32, f64), Sketch), LocalError>;

/// Runs up to `most` inner steps. Stops early if there is no further batch, or if `keep_going` returns false.
pub(crate) fn take_steps(
    most: u32,
    inputs: RoundInputs<'_>,
    take: &mut dyn FnMut(&[Vec<u32>]) -> SketchedStep,
) -> Result<StepLog, LocalError> {
    let (mut numbers, mut trace, mut sketches) = (Vec::new(), Vec::new(), Vec::new());
    let mut with_targets = 0;
    for step in 0..most {
        let Some(batch) = (inputs.batches)(step) else { break };
        let mut targets = batch.iter().flat_map(|sequence| sequence.iter().skip(1));
        with_targets += u32::from(targets.any(|token| token & NO_LOSS == 0));
        let ((loss, norm), sketch) = take(&batch)?;
        sketches.push(sketch);
        numbers.push((loss, norm));
        trace.push(trace_leaf(step, loss, norm));
        (inputs.observe)(step, f64::from(loss));
        if !(inputs.keep_going)(step + 1) {
            break;
        }
    }
    Ok(StepLog {
        numbers,
        trace,
        sketches,
        with_targets,
    })
}

impl StepLog {
    /// Returns the result of the round. Fails if no step was taken.
    pub(crate) fn round(
        self,
        training: &TrainingConfig,
        params: Option<&[f32]>,
        model: &Model,
        state: Vec<f32>,
    ) -> Result<(LocalRound, Vec<Sketch>), LocalError> {
        let Self {
            numbers,
            trace,
            sketches,
            with_targets,
        } = self;
        let losses: Vec<f64> = numbers.iter().map(|(loss, _)| f64::from(*loss)).collect();
        let (Some(&first_loss), Some(&last_loss)) = (losses.first(), losses.last()) else {
            return Err(LocalError::NoBatch);
        };
        let moved = |agreed: &[f32]| {
            model.with_flat(|local| agreed.iter().zip(local).map(|(agreed, local)| agreed - local).collect())
        };
        let round = LocalRound {
            pseudo_gradient: params.map(moved).unwrap_or_default(),
            state,
            steps: trace.len() as u32,
            tokens: trace.len() as u64 * training.tokens_per_step(),
            mean_loss: losses.iter().sum::<f64>() / f64::from(with_targets.max(1)),
            first_loss,
            last_loss,
            trace_root: trace_root(&trace),
            numbers,
            trace,
        };
        Ok((round, sketches))
    }
}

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
        if buffers.is_none() && has_cpu_backward(model) {
            MemoryEstimate::of_training(model.config(), training).must_fit()?;
        }
        let optimizer = Optimizer::new(
            &training.optimizer,
            training.precision,
            model.layout(),
            model.placement(),
        )?;
        Ok(Self {
            training: training.clone(),
            gradients: buffers.map_or_else(|| Gradients::new(model, training), Ok)?,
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
        let numbers = self.start_step(model, batch, targets_of(batch), &mut |loss, _| Ok(loss))?;
        self.update(model, false)?;
        Ok(numbers)
    }

    /// Computes the gradient of a step. The update waits for the next step or for [`Self::finish`], because only then is
    /// it known whether this step is the last.
    ///
    /// In data-parallel training, `batch` is one device's part, `targets` is the mean number of predicted tokens in a
    /// part, and `between` averages loss and gradient over the devices.
    pub(crate) fn start_step(
        &mut self,
        model: &mut Model,
        batch: &[Vec<u32>],
        targets: f64,
        between: &mut dyn FnMut(f64, &Tensor) -> Result<f64, LocalError>,
    ) -> StepResult {
        let step = self.done;
        self.check(batch, model)?;
        self.update(model, false)?;
        let (loss, gradient) = self.gradients.compute_share(model, batch, targets)?;
        let loss = between(loss, gradient)?;
        let norm = norm_of(gradient);
        must_be_finite(step, loss, norm)?;
        self.pending_clip = Some(clip_scale(norm, self.training.grad_clip));
        self.done += 1;
        Ok((loss as f32, norm))
    }

    /// Starts a step, and returns its numbers and its sketch. Then adds an auditor's `jitter` to the gradient.
    pub(crate) fn sketched_step(
        &mut self,
        model: &mut Model,
        batch: &[Vec<u32>],
        jitter: Option<Jitter>,
    ) -> SketchedStep {
        let numbers = self.start_step(model, batch, targets_of(batch), &mut |loss, _| Ok(loss))?;
        let sketch = self.sums(model)?.sketch();
        if let Some(jitter) = jitter {
            let precision = self.training.precision;
            let precision = model
                .outline()
                .map_or(precision, |outline| outline.audited_precision(precision));
            jitter.add(self.gradients.last(), model.layout(), precision, self.done)?;
        }
        Ok((numbers, sketch))
    }

    /// Returns the sums for the sketch of the step that was started last.
    pub(crate) fn sums(&self, model: &Model) -> Result<StepSums, TchError> {
        self.gradients.sums(model)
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
            parts.push(self.sums(model)?.weights);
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
        check_batch(batch, &self.training, model.config().vocab_size, self.done)
    }
}

fn check_batch(batch: &[Vec<u32>], training: &TrainingConfig, vocab_size: usize, step: u32) -> Result<(), LocalError> {
    let (rows, columns) = (training.batch_sequences, training.seq_len + 1);
    let told = |rows: usize, columns: usize| format!("{rows} sequences of {columns} tokens");
    let odd = batch.iter().find(|sequence| sequence.len() != columns);
    if batch.len() != rows || odd.is_some() {
        let (expected, found) = (told(rows, columns), told(batch.len(), odd.map_or(columns, Vec::len)));
        return Err(LocalError::Shape { step, expected, found });
    }
    let mut ids = batch.iter().flatten().map(|token| token & !NO_LOSS);
    match ids.find(|id| *id as usize >= vocab_size) {
        Some(found) => Err(LocalError::Token {
            step,
            found,
            vocab_size,
        }),
        None => Ok(()),
    }
}

fn must_be_finite(step: u32, loss: f64, norm: f64) -> Result<(), LocalError> {
    match [("loss", loss), ("gradient norm", norm)]
        .into_iter()
        .find(|(_, value)| !value.is_finite())
    {
        Some((what, value)) => Err(LocalError::NonFinite { step, what, value }),
        None => Ok(()),
    }
}

/// Returns the L2 norm of a flat tensor. On a CPU, libtorch sums all squares in fp32, which loses 2% of the norm of 135
/// million values. Auditors on other machines would get other numbers, so this function sums short pieces.
fn norm_of(flat: &Tensor) -> f64 {
    let pieces = match flat.device() {
        Device::Cpu => flat.split(1 << 20, 0),
        _ => vec![flat.shallow_clone()],
    };
    pieces
        .iter()
        .map(|piece| piece.norm().double_value(&[]).powi(2))
        .sum::<f64>()
        .sqrt()
}

/// Returns the hash of one step, as defined in the module's documentation.
fn trace_leaf(step: u32, loss: f32, norm: f64) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(b"murmur/trace/2\0")
        .update(&step.to_le_bytes())
        .update(&loss.to_bits().to_le_bytes())
        .update(&norm.to_bits().to_le_bytes());
    *hasher.finalize().as_bytes()
}

/// Returns the root of a round's trace, as defined in the module's documentation. Without steps, `top` is zero.
pub fn trace_root(leaves: &[[u8; 32]]) -> [u8; 32] {
    let mut level = leaves.to_vec();
    while level.len() > 1 {
        level = level.chunks(2).map(trace_node).collect();
    }
    let top = level.first().copied().unwrap_or_default();
    let mut hasher = blake3::Hasher::new();
    let steps = u32::try_from(leaves.len()).unwrap_or(u32::MAX);
    hasher
        .update(b"murmur/trace-root/1\0")
        .update(&steps.to_le_bytes())
        .update(&top);
    *hasher.finalize().as_bytes()
}

/// Returns the parent of two nodes, or a single node unchanged.
fn trace_node(children: &[[u8; 32]]) -> [u8; 32] {
    let [left, right] = children else {
        return children.first().copied().unwrap_or_default();
    };
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"murmur/trace-node/1\0").update(left).update(right);
    *hasher.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_norm_of_a_long_gradient_is_accurate() {
        let gradient = Tensor::randn([40_000_000], (tch::Kind::Float, Device::Cpu));
        let exact = gradient.square().sum(tch::Kind::Double).sqrt().double_value(&[]);
        assert!((norm_of(&gradient) / exact - 1.0).abs() < 1e-4);
    }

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
