//! Trains one round on several devices of a peer. Each device (rank) holds a replica of the model and takes a part of
//! every batch; the gradients are averaged. To other peers this is one faster member. The result equals the round of a
//! single device, within rounding.
//!
//! ```text
//! local_round        rank 0                rank 1 ...
//!   batch  -------->  its part              its part
//!   <--- done ------  gradient              gradient         all report before any of them sums,
//!   go  ----------->  sum over all ranks    sum              so that no rank waits for one that failed
//!   <--- figures ---  clip, update          clip, update     same numbers, same parameters
//! ```
//!
//! Each rank has its own thread during a round. Gradients are summed in one piece after the backward pass, because the
//! backward pass is a single call.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use tch::{Device, TchError, Tensor};

#[cfg(feature = "nccl")]
use crate::collective::nccl::Nccl;
use crate::collective::{Collective, CollectiveError, Threads};
use crate::config::TrainingConfig;
use crate::gradient::{Figures, Gradients, targets_of};
use crate::local_round::{
    LocalError, LocalRound, RoundInputs, SketchedStep, Stepper, must_suit, reusing_round, set_threads, take_steps,
};
use crate::model::{Model, ModelError};
use crate::sketch::Sketch;

/// A model on each device of a peer.
pub struct Replicas {
    models: Vec<Model>,
    group: Vec<Box<dyn Collective>>,
    /// Number of threads that libtorch uses for each rank on the CPU.
    threads: usize,
    /// The last round's settings, and its buffers for gradient and activations. New memory costs a virtual machine up to
    /// a second for each gigabyte. The optimizer's state is not kept, because encoding needs its memory.
    buffers: Option<(TrainingConfig, Gradients)>,
}

impl Replicas {
    /// Joins `models`, which must have one shape and must not be empty. Ranks on the CPU share `threads`.
    ///
    /// # Errors
    /// The devices of the models cannot form a group.
    pub fn new(models: Vec<Model>, threads: usize) -> Result<Self, CollectiveError> {
        let devices: Vec<Device> = models.iter().map(Model::device).collect();
        // A single device needs no group to sum gradients.
        let group = if devices.len() > 1 {
            group(&devices)?
        } else {
            Vec::new()
        };
        let threads = (threads / devices.len().max(1)).max(1);
        Ok(Self {
            models,
            group,
            threads,
            buffers: None,
        })
    }

    /// Replaces the parameters on all devices.
    pub fn load_flat(&mut self, params: &[f32]) -> Result<(), ModelError> {
        self.models.iter_mut().try_for_each(|model| model.load_flat(params))
    }

    /// Returns the model on the first device.
    pub fn first(&mut self) -> &mut Model {
        &mut self.models[0]
    }

    /// Returns the model on the first device for other work than training, and frees the buffers of the last round.
    pub fn lend(&mut self) -> &mut Model {
        self.buffers = None;
        self.first()
    }

    /// Whether all replicas can take an equal part of each batch.
    pub fn can_share(&self, training: &TrainingConfig) -> bool {
        rank_share(training, self.models.len()).is_ok()
    }

    /// Runs [`sketched_round`](crate::local_round::sketched_round) on all devices.
    pub fn sketched_round(
        &mut self,
        training: &TrainingConfig,
        inputs: RoundInputs<'_>,
    ) -> Result<(LocalRound, Vec<Sketch>), LocalError> {
        if let [model] = &mut self.models[..] {
            let buffers = self.buffers.take().filter(|(settings, _)| settings == training);
            let (round, buffers) = reusing_round(model, training, inputs, None, buffers.map(|(_, buffers)| buffers))?;
            self.buffers = buffers.map(|buffers| (training.clone(), buffers));
            return Ok(round);
        }
        let ranks = self.models.len();
        let share = rank_share(training, ranks)?;
        if let Some(model) = self.models.first() {
            must_suit(model, training)?;
        }
        let (params, state, tokens_seen) = (inputs.params, inputs.state, inputs.tokens_seen);
        let threads = self.threads;
        let (log, state) = std::thread::scope(|scope| {
            let mut handles = Vec::with_capacity(ranks);
            let mut workers = Vec::with_capacity(ranks);
            for (model, group) in self.models.iter_mut().zip(&mut self.group) {
                let (handle, channels) = rank_channels();
                handles.push(handle);
                let share = &share;
                workers.push(scope.spawn(move || -> Result<Vec<f32>, LocalError> {
                    set_threads(threads);
                    let begun = Stepper::begin(model, share, state, params, tokens_seen, None);
                    let ready = begun.is_ok();
                    let mut rank = Rank {
                        model,
                        group: group.as_ref(),
                        channels,
                    };
                    // If this message is lost, the thread's result still reports the failure.
                    let _ = rank.channels.ready.send(ready);
                    rank.serve(begun?)
                }));
            }
            let log = ask_all(&handles, RankHandle::is_ready).and_then(|_| {
                let mut step = 0;
                let mut take = |batch: &[Vec<u32>]| {
                    let taken = one_step(&handles, step, batch, share.batch_sequences, training);
                    step += 1;
                    taken
                };
                take_steps(training.max_inner_steps, inputs, &mut take)
            });
            drop(handles); // closes the channels, which ends the threads of all ranks
            let mut states = Vec::with_capacity(ranks);
            // A panic of libtorch reaches the caller, as it does with one device.
            let ended: Vec<_> = workers.into_iter().map(|worker| worker.join()).collect();
            for result in ended {
                // The error that a rank returns says why it failed. `log` would only say that the rank ended.
                states.push(result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok::<_, LocalError>((log?, states.into_iter().next().unwrap_or_default()))
        })?;
        log.round(training, params, &self.models[0], state)
    }
}

/// Creates a group with a rank on each of these devices, in order. The devices are all CPUs or all CUDA devices.
fn group(devices: &[Device]) -> Result<Vec<Box<dyn Collective>>, CollectiveError> {
    if devices.iter().all(|device| *device == Device::Cpu) {
        let boxed = |rank: Threads| -> Box<dyn Collective> { Box::new(rank) };
        return Ok(Threads::group(devices.len()).into_iter().map(boxed).collect());
    }
    let index = |device: &Device| match device {
        Device::Cuda(index) => Ok(*index),
        other => Err(CollectiveError::Tensor {
            expected: "on CUDA devices alone",
            found: format!("{other:?} among them"),
        }),
    };
    let indices = devices.iter().map(index).collect::<Result<Vec<_>, _>>()?;
    over_nccl(&indices)
}

#[cfg(feature = "nccl")]
fn over_nccl(devices: &[usize]) -> Result<Vec<Box<dyn Collective>>, CollectiveError> {
    let boxed = |rank: Nccl| -> Box<dyn Collective> { Box::new(rank) };
    // NCCL connects the GPUs during the first sum, which takes seconds.
    let limit = std::time::Duration::from_secs(120);
    Ok(Nccl::tested_group(devices, limit)?.into_iter().map(boxed).collect())
}

#[cfg(not(feature = "nccl"))]
fn over_nccl(_devices: &[usize]) -> Result<Vec<Box<dyn Collective>>, CollectiveError> {
    Err(CollectiveError::Nccl(
        "this build has none; build with the feature `nccl`, or train on one device".to_owned(),
    ))
}

/// Returns the training settings of one rank, which trains on an equal share of every batch.
fn rank_share(training: &TrainingConfig, ranks: usize) -> Result<TrainingConfig, LocalError> {
    let found = training.batch_sequences;
    if ranks == 0 || !found.is_multiple_of(ranks) {
        return Err(LocalError::Shares { ranks, found });
    }
    let own = found / ranks;
    let most = training.sequences_at_once().min(own);
    let micro = (1..=most).rev().find(|micro| own.is_multiple_of(*micro));
    Ok(TrainingConfig {
        batch_sequences: own,
        micro_batch: micro,
        ..training.clone()
    })
}

/// The channels to one rank, as the thread that runs the round uses them.
struct RankHandle {
    /// Sends the rank's share of each batch, and the mean number of predicted tokens in a share.
    batches: SyncSender<(Vec<Vec<u32>>, f64)>,
    /// Tells whether the rank has begun its round, and then whether it has each step's gradient.
    ready: Receiver<bool>,
    go: SyncSender<()>,
    figures: Receiver<Figures>,
}

impl RankHandle {
    fn is_ready(&self) -> Option<()> {
        self.ready.recv().ok()?.then_some(())
    }
}

/// The other ends of the channels in [`RankHandle`], as the rank's own thread uses them.
struct RankChannels {
    batches: Receiver<(Vec<Vec<u32>>, f64)>,
    ready: SyncSender<bool>,
    go: Receiver<()>,
    figures: SyncSender<Figures>,
}

fn rank_channels() -> (RankHandle, RankChannels) {
    let (batches, batches_in) = sync_channel(1);
    let (ready_out, ready) = sync_channel(1);
    let (go, go_in) = sync_channel(1);
    let (figures_out, figures) = sync_channel(1);
    let handle = RankHandle {
        batches,
        ready,
        go,
        figures,
    };
    let channels = RankChannels {
        batches: batches_in,
        ready: ready_out,
        go: go_in,
        figures: figures_out,
    };
    (handle, channels)
}

/// Calls `ask` for each rank in order and returns the answers. Fails if a rank has ended and gives no answer.
fn ask_all<T>(handles: &[RankHandle], ask: impl Fn(&RankHandle) -> Option<T>) -> Result<Vec<T>, LocalError> {
    let answer = |(rank, handle)| ask(handle).ok_or(LocalError::Rank { rank });
    handles.iter().enumerate().map(answer).collect()
}

/// Runs one step on all ranks. Returns the mean loss, the norm of the mean gradient, and the sketch. `step` is the number
/// of the step, from 0; errors contain it.
fn one_step(
    handles: &[RankHandle],
    step: u32,
    batch: &[Vec<u32>],
    share: usize,
    training: &TrainingConfig,
) -> SketchedStep {
    if batch.len() != training.batch_sequences {
        return Err(LocalError::Shape {
            step,
            expected: format!("{} sequences", training.batch_sequences),
            found: format!("{} sequences", batch.len()),
        });
    }
    let targets = targets_of(batch) / handles.len() as f64;
    for ((rank, handle), share) in handles.iter().enumerate().zip(batch.chunks(share)) {
        handle
            .batches
            .send((share.to_vec(), targets))
            .map_err(|_| LocalError::Rank { rank })?;
    }
    ask_all(handles, RankHandle::is_ready)?;
    ask_all(handles, |handle| handle.go.send(()).ok())?;
    let mut ranks = ask_all(handles, |handle| handle.figures.recv().ok())?;
    let loss = ranks.iter().map(|figures| figures.loss).sum::<f64>() / ranks.len() as f64;
    // All ranks have the mean gradient of the weights, and each has its own tokens.
    let Figures { norm, mut sums, .. } = ranks.remove(0);
    sums.inputs
        .extend(ranks.into_iter().flat_map(|figures| figures.sums.inputs));
    Ok(((loss as f32, norm), sums.sketch()))
}

/// One rank during a round, as its thread sees it.
struct Rank<'a> {
    model: &'a mut Model,
    group: &'a dyn Collective,
    channels: RankChannels,
}

impl Rank<'_> {
    /// Runs one step for each share that arrives, until the channel closes. Returns the optimizer's state if the run
    /// keeps it between rounds, otherwise an empty vector.
    fn serve(&mut self, mut stepper: Stepper) -> Result<Vec<f32>, LocalError> {
        let Self { model, group, channels } = self;
        let mut gone = false;
        while let Ok((share, targets)) = channels.batches.recv() {
            let mut between = |gradient: &Tensor| {
                // A GPU reports a failed kernel only when it is waited for. In the sum, the other ranks would wait without end.
                gradient.f_double_value(&[0])?;
                // A closed channel means that another rank failed. Then no rank sums.
                gone = channels.ready.send(true).is_err() || channels.go.recv().is_err();
                match gone {
                    true => Err(LocalError::Rank { rank: group.rank() }),
                    false => average(*group, gradient),
                }
            };
            match stepper.start_step(model, &share, targets, &mut between) {
                Ok(figures) => drop(channels.figures.send(figures)),
                // Another rank failed and reports the reason.
                Err(_) if gone => break,
                Err(error) => return Err(error),
            }
        }
        Ok(stepper.finish(model)?.0)
    }
}

/// Replaces a gradient by its mean over all ranks.
fn average(group: &dyn Collective, gradient: &Tensor) -> Result<(), LocalError> {
    let mut sum = gradient.detach();
    group.sum(&mut sum)?;
    let _ = sum
        .f_mul_scalar_(1.0 / group.size() as f64)
        .map_err(|error: TchError| error)?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::{Family, ModelConfig, OptimizerKind, Precision};
    use crate::model::init_flat;

    fn tiny() -> ModelConfig {
        ModelConfig {
            vocab_size: 64,
            dim: 32,
            layers: 2,
            heads: 4,
            kv_heads: 2,
            ffn: 64,
            max_seq_len: 32,
            ..ModelConfig::demo()
        }
    }

    fn training(kind: OptimizerKind) -> TrainingConfig {
        let mut training = TrainingConfig {
            seq_len: 16,
            batch_sequences: 8,
            max_inner_steps: 6,
            ..TrainingConfig::default()
        };
        training.optimizer.kind = kind;
        training.optimizer.state = crate::config::InnerState::Carry;
        training.optimizer.ramp = Some(Default::default());
        training
    }

    fn batch(step: u32, vocabulary: u32) -> Vec<Vec<u32>> {
        let token = |i: u32, j: u32| (step * 7 + i * 31 + j * j * (i + 3) + j) % vocabulary;
        (0..8).map(|i| (0..17).map(|j| token(i, j)).collect()).collect()
    }

    fn round(ranks: usize, training: &TrainingConfig, vocabulary: u32) -> Result<LocalRound, LocalError> {
        round_on(ranks, training, &mut |step| Some(batch(step, vocabulary)))
    }

    fn round_on(
        ranks: usize,
        training: &TrainingConfig,
        batches: &mut dyn FnMut(u32) -> Option<Vec<Vec<u32>>>,
    ) -> Result<LocalRound, LocalError> {
        let models = (0..ranks).map(|_| Model::new(&tiny(), Device::Cpu).unwrap());
        let mut replicas = Replicas::new(models.collect(), 1).unwrap();
        set_threads(1);
        let inputs = RoundInputs {
            params: Some(&init_flat(&tiny(), 1)),
            state: &[],
            tokens_seen: 0,
            batches,
            keep_going: &mut |_| true,
            observe: &mut |_, _| (),
        };
        replicas.sketched_round(training, inputs).map(|(round, _)| round)
    }

    fn distance(a: &[f32], b: &[f32]) -> f64 {
        let norm = |x: &mut dyn Iterator<Item = f32>| x.map(|x| f64::from(x).powi(2)).sum::<f64>().sqrt();
        norm(&mut a.iter().zip(b).map(|(a, b)| a - b)) / norm(&mut b.iter().copied())
    }

    #[test]
    fn ranks_train_the_round_of_one_device_and_repeat_it_bit_for_bit() {
        for kind in [OptimizerKind::Muon, OptimizerKind::AdamW] {
            let training = training(kind);
            let one = round(1, &training, 64).unwrap();
            for ranks in [2, 4] {
                let many = round(ranks, &training, 64).unwrap();
                assert_eq!((many.steps, many.tokens), (one.steps, one.tokens));
                assert!((many.mean_loss - one.mean_loss).abs() < 1e-5 * one.mean_loss);
                let apart = distance(&many.pseudo_gradient, &one.pseudo_gradient);
                assert!(apart < 1e-4, "{kind:?}, {ranks} ranks: {apart:e}");
                assert!(distance(&many.state, &one.state) < 1e-4);
                assert_eq!(many, round(ranks, &training, 64).unwrap(), "the same again");
            }
        }
    }

    #[test]
    fn a_round_in_the_buffers_of_another_gives_the_same_bits() {
        set_threads(1);
        for (family, precision, recompute) in [
            (Family::Llama, Precision::Fp32, false),
            (Family::Llama, Precision::Bf16, true),
            (Family::Qwen3, Precision::Fp32, false),
            (Family::Qwen3, Precision::Bf16, true),
        ] {
            let config = ModelConfig { family, ..tiny() };
            let training = TrainingConfig {
                precision,
                recompute,
                ..training(OptimizerKind::Muon)
            };
            let mut replicas = Replicas::new(vec![Model::new(&config, Device::Cpu).unwrap()], 1).unwrap();
            let [fresh, _, reused] = [1, 2, 1].map(|seed| {
                let inputs = RoundInputs {
                    params: Some(&init_flat(&config, seed)),
                    state: &[],
                    tokens_seen: 0,
                    batches: &mut |step| Some(batch(step + seed as u32, 64)),
                    keep_going: &mut |_| true,
                    observe: &mut |_, _| (),
                };
                replicas.sketched_round(&training, inputs).unwrap().0
            });
            assert!(fresh == reused, "{family:?} {precision:?}");
        }
    }

    #[test]
    fn batches_that_cannot_be_shared_are_refused() {
        let told = round(3, &training(OptimizerKind::AdamW), 64).unwrap_err().to_string();
        assert!(told.contains("3 devices") && told.contains("8 sequences"), "{told}");
    }

    #[test]
    fn a_batch_of_the_wrong_size_is_refused_with_its_step_on_any_number_of_devices() {
        for ranks in [1, 2] {
            let mut batches = |step| Some(batch(step, 64).split_off(usize::from(step == 2)));
            let refused = round_on(ranks, &training(OptimizerKind::AdamW), &mut batches).unwrap_err();
            assert!(matches!(refused, LocalError::Shape { step: 2, .. }), "{refused}");
        }
    }

    #[test]
    fn a_rank_that_fails_ends_the_round_with_its_own_error_and_nobody_waits() {
        // Only some shares contain tokens outside the vocabulary.
        let told = round(4, &training(OptimizerKind::AdamW), 90).unwrap_err().to_string();
        assert!(told.contains("in a vocabulary of 64"), "{told}");
    }

    #[test]
    fn pieces_of_a_share_divide_it() {
        let mut training = training(OptimizerKind::AdamW);
        training.batch_sequences = 12;
        for (micro, expected) in [(None, 6), (Some(4), 3), (Some(1), 1), (Some(12), 6)] {
            training.micro_batch = micro;
            let share = rank_share(&training, 2).unwrap();
            assert_eq!((share.batch_sequences, share.micro_batch), (6, Some(expected)));
            share.validate().unwrap();
        }
    }
}
