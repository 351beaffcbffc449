//! One simulated run: workers take turns, contributions are really encoded and summed.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use coordinatorless::config::StorageConfig;
use datasets::{BlockError, Dataset, Order};
use serde::{Deserialize, Serialize};
use tch::Device;

use trainer::aggregate::{Update, Weighted, aggregate};
use trainer::codec::{AnyCodec, Codec, CodecError, DenseCodec};
use trainer::config::TrainingConfig;
use trainer::eval::validation_loss;
use trainer::gradient::Gradients;
use trainer::local_round::{LocalError, RoundInputs, sketched_round};
use trainer::model::{Model, init_flat};
use trainer::optimizer::FirstMomentum;

use super::algorithm::{Algorithm, algorithm};
use super::attack::Attack;
use super::collusion::{Answer, Scene};
use super::kept::Kept;
use super::many::advance_by_slice;
use super::plan::{Task, Trouble};
use super::variant::{Variant, send_signs};

/// Number of evaluations in a run, evenly spaced in tokens; the last is at the end.
const POINTS: u64 = 8;

/// A run has diverged when its loss is this many times that of a random guess.
const LOST: f64 = 2.0;

/// The text of a series of runs.
#[derive(Debug)]
pub struct Data {
    set: Dataset,
    held_out: Vec<Vec<u32>>,
}

impl Data {
    /// Takes the first `held_out` sequences for evaluation.
    ///
    /// # Errors
    /// The text is not complete.
    pub fn new(set: Dataset, held_out: u64) -> Result<Self, BlockError> {
        Ok(Self {
            held_out: set.held_out_sample(held_out)?,
            set,
        })
    }
}

/// The state of a run at an evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Point {
    pub tokens: u64,
    pub exchanges: u64,
    /// Bytes sent by a worker that missed no round.
    pub bytes: f64,
    /// Held-out loss, nats per token.
    pub loss: f64,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    pub task: Task,
    pub params: usize,
    /// All evaluations. The last gives the run's final loss.
    pub points: Vec<Point>,
    /// Mean bytes of a contribution.
    pub contribution_bytes: f64,
    /// Computing time of all workers together.
    pub work_seconds: f64,
    #[serde(default)]
    pub kept: Kept,
    /// The reason why the run diverged, if it did.
    pub diverged: Option<String>,
}

impl Outcome {
    /// The loss at the end; infinite if the run diverged.
    #[must_use]
    pub fn loss(&self) -> f64 {
        match (&self.diverged, self.points.last()) {
            (None, Some(point)) => point.loss,
            _ => f64::INFINITY,
        }
    }
}

/// The runs of one arm that differ only in their seeds. There is at least one.
pub struct Repeats<'a>(Vec<&'a Outcome>);

impl<'a> Repeats<'a> {
    /// Returns an arm's runs without trouble, at the learning rate with the lowest mean loss.
    pub fn best(outcomes: &'a [Outcome], arm: &str) -> Option<Self> {
        let own = || {
            let is_own = |one: &&Outcome| one.task.arm == arm && one.task.trouble == Trouble::default();
            outcomes.iter().filter(is_own)
        };
        let same_rate = |one: &Outcome| Self(own().filter(|other| other.task.lr == one.task.lr).collect());
        own().map(same_rate).min_by(|a, b| a.loss().total_cmp(&b.loss()))
    }

    /// The run with the first seed.
    pub fn first(&self) -> &'a Outcome {
        self.0[0]
    }

    pub fn all(&self) -> impl Iterator<Item = &'a Outcome> {
        self.0.iter().copied()
    }

    pub fn seeds(&self) -> usize {
        self.0.len()
    }

    /// The mean loss at the end; infinite if a run diverged.
    pub fn loss(&self) -> f64 {
        self.0.iter().map(|one| one.loss()).sum::<f64>() / self.seeds() as f64
    }

    /// The sample standard deviation of the losses, if there are several.
    pub fn deviation(&self) -> Option<f64> {
        let squares: f64 = self.0.iter().map(|one| (one.loss() - self.loss()).powi(2)).sum();
        (self.seeds() > 1).then(|| (squares / (self.seeds() - 1) as f64).sqrt())
    }
}

/// Runs a task until its end or until it diverges. `note` receives each point.
///
/// # Errors
/// Settings out of bounds, or too little memory.
pub fn simulate(task: &Task, data: &Data, note: &dyn Fn(Point)) -> Result<Outcome> {
    Run::new(task, data, None)?.all(note)
}

/// A worker's result.
struct Found {
    vector: Vec<f32>,
    /// The state of the worker's inner optimizer, if the run keeps it between rounds.
    state: Vec<f32>,
}

/// Receives what a worker encodes: its accumulator (what it has learned but not sent yet), and its pseudo-gradient (the
/// parameters before its local training minus those after).
pub(super) type Recorder<'a> = &'a mut dyn FnMut(&[f32], &[f32]);

pub(super) struct Run<'a> {
    task: &'a Task,
    data: &'a Data,
    order: Order,
    training: TrainingConfig,
    algorithm: Box<dyn Algorithm>,
    model: Model,
    /// Computes gradients. `None` if the algorithm sends pseudo-gradients instead.
    gradients: Option<Gradients>,
    /// The state that all workers share: the parameters, then the algorithm's extra state.
    agreed: Vec<f32>,
    /// For each worker, its accumulator and then the state of its inner optimizer. Honest workers come first, then
    /// attackers.
    workers: Vec<Vec<f32>>,
    /// The state with which all workers' inner optimizers begin the next round, unless they carry their own.
    first_state: Vec<f32>,
    recorder: Option<Recorder<'a>>,
    tokens: u64,
    /// Batches assigned so far.
    batches: u64,
    exchanges: u64,
    contributions: u64,
    bytes: u64,
    worked: Duration,
    kept: Kept,
    points: Vec<Point>,
}

impl<'a> Run<'a> {
    pub(super) fn new(task: &'a Task, data: &'a Data, recorder: Option<Recorder<'a>>) -> Result<Self> {
        let (setting, training) = (&task.setting, task.training()?);
        let config = setting.model()?;
        training.validate_with(&config)?;
        let algorithm = algorithm(&task.kind, &config, &training, task.many()?)?;
        let mut agreed = init_flat(&config, setting.seed);
        agreed.resize(agreed.len() + algorithm.extra_state(), 0.0);
        let model = Model::new(&config, Device::Cpu)?;
        let gradients = match algorithm.sends_gradients() {
            true => Some(Gradients::new(&model, &training)?),
            false => None,
        };
        let kept = config.param_count() + training.carried(&config);
        let mut key = [0; 32];
        key[..8].copy_from_slice(&setting.seed.to_le_bytes());
        Ok(Self {
            order: Order::new(key, data.set.manifest()),
            workers: vec![vec![0.0; kept]; setting.workers + task.trouble.attackers],
            model,
            gradients,
            agreed,
            algorithm,
            training,
            task,
            data,
            recorder,
            first_state: Vec::new(),
            tokens: 0,
            batches: 0,
            exchanges: 0,
            contributions: 0,
            bytes: 0,
            worked: Duration::ZERO,
            kept: Kept::default(),
            points: Vec::new(),
        })
    }

    /// Runs `exchanges` exchanges without evaluation.
    pub(super) fn rounds(mut self, exchanges: u64) -> Result<()> {
        (0..exchanges).try_for_each(|_| self.exchange())
    }

    fn all(mut self, note: &dyn Fn(Point)) -> Result<Outcome> {
        let total = self.task.setting.tokens();
        let mut diverged = None;
        while self.tokens < total && diverged.is_none() {
            match self.exchange() {
                Err(error) if is_divergence(&error) => diverged = Some(error.to_string()),
                other => other?,
            }
            if self.tokens * POINTS >= (self.points.len() as u64 + 1) * total {
                let point = self.point()?;
                note(point);
                diverged = diverged.or_else(|| self.lost(point.loss));
            }
        }
        Ok(Outcome {
            task: self.task.clone(),
            params: self.params(),
            contribution_bytes: self.contribution_bytes(),
            points: self.points,
            work_seconds: self.worked.as_secs_f64(),
            kept: self.kept,
            diverged,
        })
    }

    fn params(&self) -> usize {
        self.algorithm.codec().params()
    }

    /// Runs one exchange: workers compute and encode, and the sum of their results changes the agreed state.
    fn exchange(&mut self) -> Result<()> {
        let setting = &self.task.setting;
        let steps = self.training.max_inner_steps;
        let round = self.exchanges / u64::from((setting.inner_steps / steps).max(1));
        let honest: Vec<usize> = (0..setting.workers)
            .filter(|worker| !self.misses(round, *worker))
            .collect();
        let mut found = Vec::with_capacity(self.workers.len());
        for worker in &honest {
            found.push(self.work(*worker, None)?);
        }
        let mut present = honest.clone();
        if let (Some(attack), false) = (
            self.task.trouble.attack,
            honest.is_empty() || self.task.trouble.attackers == 0,
        ) {
            let attackers = setting.workers..self.workers.len();
            present.extend(attackers.clone());
            let crafted = self.craft(attack, &honest, &found)?;
            for attacker in attackers {
                found.push(match &crafted {
                    Some(vectors) => Found {
                        vector: vectors[(attacker - setting.workers) % vectors.len()].clone(),
                        state: self.workers[attacker][self.params()..].to_vec(),
                    },
                    None => self.work(attacker, Some(attack))?,
                });
            }
        }
        let many = self.task.many()?;
        let of_worker = |worker: &usize| u64::from(many.steps_of(*worker, steps)) * self.training.tokens_per_step();
        let weights = Vec::from_iter(present.iter().map(of_worker));
        let tokens = weights[..honest.len()].iter().sum();
        let contributions = self.encode(&present, found)?;
        // As in a real run, the round after a snapshot has no first momentum.
        let (share, layout) = (many.first_momentum, self.model.layout().clone());
        let has_snapshot = (self.exchanges + 1).is_multiple_of(StorageConfig::default().snapshot_rounds);
        let momentum = (share > 0.0 && !has_snapshot).then(|| FirstMomentum::before(&layout, &self.agreed));
        let update = self.advance(&contributions, &weights, tokens)?;
        self.first_state = momentum.map_or_else(Vec::new, |momentum| momentum.after(&self.agreed, share));
        self.kept.count(update.shares(), honest.len());
        if let Some(variant) = self.task.kind.variant() {
            self.finish_exchange(variant, &present, &update);
        }
        self.exchanges += 1;
        self.tokens += tokens;
        Ok(())
    }

    /// Returns the attackers' vectors. They know the round's rotation, so they aim at the values that the codec sees.
    fn craft(&mut self, attack: Attack, honest: &[usize], found: &[Found]) -> Result<Option<Answer>> {
        let (codec, trouble) = (&*self.algorithm.codec_of(self.exchanges + 1), self.task.trouble);
        let (rotation, params) = (codec.rotation(), codec.params());
        let mut vectors: Vec<Vec<f32>> = found.iter().map(|found| found.vector.clone()).collect();
        vectors.iter_mut().for_each(|vector| rotation.forward(vector));
        let scene = || {
            let encode = |(worker, found): (&usize, &Found)| {
                codec.encode_in_place(&self.workers[*worker][..params], &mut found.vector.clone(), 1)
            };
            let shards = honest.iter().zip(found).map(encode).collect::<Result<_, _>>()?;
            Scene::new(
                codec,
                trouble.filter(self.training.rule),
                trouble.attackers,
                &vectors,
                shards,
            )
        };
        let mut crafted = attack.answer(trouble.attackers, scene)?;
        if crafted.is_some() {
            // An answer is sent as it is, without an accumulator.
            let attackers = &mut self.workers[self.task.setting.workers..];
            attackers.iter_mut().for_each(|own| own[..params].fill(0.0));
        } else {
            let vector = attack.vector(&vectors.iter().map(Vec::as_slice).collect::<Vec<_>>());
            crafted = vector.map(|vector| vec![vector]);
        }
        crafted
            .iter_mut()
            .flatten()
            .for_each(|vector| rotation.backward(vector));
        Ok(crafted)
    }

    /// Encodes the workers' results, and returns the shards of each.
    fn encode(&mut self, present: &[usize], found: Vec<Found>) -> Result<Vec<Vec<Vec<u8>>>> {
        let codec = &*self.algorithm.codec_of(self.exchanges + 1);
        let (params, variant) = (codec.params(), self.task.kind.variant());
        let dense = AnyCodec::Dense(DenseCodec::fp32(params)?);
        let mut contributions = Vec::with_capacity(present.len());
        for (worker, Found { mut vector, state }) in present.iter().zip(found) {
            let own = &self.workers[*worker][..params];
            if let Some(record) = &mut self.recorder {
                record(own, &vector);
            }
            if let (Some(variant), AnyCodec::Sparse(codec)) = (variant, codec) {
                vector
                    .iter_mut()
                    .zip(own)
                    .for_each(|(value, unsent)| *value += codec.beta() * unsent);
                let (mut sent, bytes) = variant.send(codec, self.model.layout(), &mut vector)?;
                self.bytes += bytes as u64;
                contributions.push(dense.encode_in_place(own, &mut sent, 1)?);
            } else {
                let shards = codec.encode_in_place(own, &mut vector, 1)?;
                self.bytes += shards.iter().map(|shard| shard.len() as u64).sum::<u64>();
                contributions.push(shards);
            }
            vector.extend(state);
            self.workers[*worker] = vector;
        }
        self.contributions += contributions.len() as u64;
        Ok(contributions)
    }

    /// Sums the contributions, and changes the agreed state. `counted` are the tokens of the honest workers.
    fn advance(&mut self, contributions: &[Vec<Vec<u8>>], weights: &[u64], counted: u64) -> Result<Update> {
        let round = self.exchanges + 1;
        let codec = match self.task.kind.variant() {
            Some(_) => AnyCodec::Dense(DenseCodec::fp32(self.params())?),
            None => self.algorithm.codec_of(round).into_owned(),
        };
        let weighted: Vec<_> = contributions
            .iter()
            .zip(weights)
            .map(|(shards, &tokens)| Weighted { tokens, shards })
            .collect();
        let filter = self.task.trouble.filter(self.training.rule);
        let update = aggregate(&codec, &weighted, filter, 1)?;
        match (self.algorithm.by_slice(round, weighted.len())?, &codec) {
            (None, _) => self.algorithm.advance(&mut self.agreed, &update, round, counted)?,
            (Some((step, sum_k)), AnyCodec::Sparse(codec)) => {
                advance_by_slice(&mut self.agreed, (step, filter), (codec, sum_k, round), &weighted)?;
            }
            (Some(_), AnyCodec::Dense(_)) => bail!("scale.sum_k needs the sparse codec without a variant"),
        }
        Ok(update)
    }

    /// Does what an experiment adds after the outer step.
    fn finish_exchange(&mut self, variant: Variant, present: &[usize], update: &Update) {
        for worker in present {
            let accumulator = &mut self.workers[*worker][..update.sums().len()];
            if variant.clear {
                let changed = accumulator.iter_mut().zip(update.sums()).filter(|(_, sum)| **sum != 0);
                changed.for_each(|(unsent, _)| *unsent = 0.0);
            }
            if (self.exchanges + 1).is_multiple_of(variant.signs_every) {
                let (chunk, rate) = (
                    self.training.compression.chunk,
                    variant.own_progress / present.len() as f32,
                );
                self.bytes += send_signs(accumulator, &mut self.agreed, chunk, rate) as u64;
            }
        }
    }

    /// Lets a worker compute on the next batches. An attacker computes on altered copies of them, so the next honest
    /// worker still gets these batches.
    fn work(&mut self, worker: usize, attack: Option<Attack>) -> Result<Found> {
        let sequences = self.training.batch_sequences;
        let steps = u64::from(self.task.many()?.steps_of(worker, self.training.max_inner_steps));
        let params = self.params();
        let batch = |number: u64| {
            let position = number * sequences as u64;
            self.data.set.batch(&self.order, position, sequences)
        };
        let batches: Result<Vec<Vec<Vec<u32>>>, _> = (self.batches..self.batches + steps).map(batch).collect();
        let mut batches = batches?;
        match attack {
            Some(attack) => batches = attack.text(batches),
            None => self.batches += steps,
        }
        let began = Instant::now();
        if let Some(gradients) = &mut self.gradients {
            self.model.load_flat(&self.agreed[..params])?;
            let (loss, gradient) = gradients.compute(&self.model, &batches[0])?;
            ensure!(loss.is_finite(), Diverged(loss));
            let vector = self.algorithm.vector(Vec::<f32>::try_from(gradient)?);
            self.worked += began.elapsed();
            return Ok(Found {
                vector,
                state: Vec::new(),
            });
        }
        let variant = self.task.kind.variant().unwrap_or_default();
        let inputs = RoundInputs {
            params: Some(&variant.start(&self.agreed[..params], &self.workers[worker])),
            state: match &self.workers[worker][params..] {
                [] => &self.first_state,
                carried => carried,
            },
            tokens_seen: self.tokens,
            batches: &mut |step| batches.get(step as usize).cloned(),
            keep_going: &mut |_| true,
            observe: &mut |_, _| (),
        };
        let local = sketched_round(&mut self.model, &self.training, inputs, None)?.0;
        let vector = self.algorithm.vector(local.pseudo_gradient);
        self.worked += began.elapsed();
        Ok(Found {
            vector,
            state: local.state,
        })
    }

    /// Returns whether a worker misses a round. The same workers miss the same rounds in every arm.
    fn misses(&self, round: u64, worker: usize) -> bool {
        let mut hasher = blake3::Hasher::new();
        for part in [self.task.setting.seed, round, worker as u64] {
            hasher.update(&part.to_le_bytes());
        }
        let [low, high, ..] = *hasher.finalize().as_bytes();
        u64::from(u16::from_le_bytes([low, high])) * 1000 < u64::from(self.task.trouble.dropout_permille) << 16
    }

    fn point(&mut self) -> Result<Point> {
        let point = Point {
            tokens: self.tokens,
            exchanges: self.exchanges,
            bytes: self.contribution_bytes() * self.exchanges as f64,
            loss: validation_loss(
                &mut self.model,
                &self.agreed[..self.algorithm.codec().params()],
                &self.data.held_out,
            )?,
        };
        self.points.push(point);
        Ok(point)
    }

    fn contribution_bytes(&self) -> f64 {
        self.bytes as f64 / self.contributions.max(1) as f64
    }

    fn lost(&self, loss: f64) -> Option<String> {
        let guess = (self.model.vocab_size() as f64).ln();
        let lost = loss.is_nan() || loss >= LOST * guess;
        lost.then(|| format!("held-out loss {loss:.2} after {} tokens", self.tokens))
    }
}

/// The error of a gradient whose loss is not finite.
#[derive(Debug, thiserror::Error)]
#[error("the loss is {0}")]
struct Diverged(f64);

/// Returns whether the error is a number that is not finite. The run has then diverged, which is a valid result of the
/// comparison.
fn is_divergence(error: &anyhow::Error) -> bool {
    error.is::<Diverged>()
        || matches!(error.downcast_ref(), Some(LocalError::NonFinite { .. }))
        || matches!(error.downcast_ref(), Some(CodecError::NotFinite { .. }))
}
