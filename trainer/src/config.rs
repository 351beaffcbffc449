//! The settings of the model and of training, which all peers of a run share. The run's id is a hash that covers them.
//!
//! The comment of a field gives its purpose, unit and bounds, and often the reason for its default. Relations between
//! fields are checked once, by [`ModelConfig::validate`] and [`TrainingConfig::validate_with`]; all other code relies
//! on that. A configuration may come from a ticket (the text with which a peer joins a run) that an attacker wrote, so
//! the bounds also prevent overflow in every size that follows from the configuration.

use serde::{Deserialize, Serialize};

mod family;
mod late;
mod model;
mod presets;
mod ramp;
mod tuning;

pub use family::Family;
pub use late::LateConfig;
pub use model::{ConfigError, ModelConfig, RopeScaling};
pub use ramp::RampConfig;

pub(crate) use model::require;

/// The optimizer of the inner steps: the ordinary training steps that a peer takes within a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OptimizerKind {
    /// Momentum with orthogonalised updates for the matrices of the decoder blocks, AdamW for all other parameters.
    Muon,
    AdamW,
    /// Stochastic gradient descent with momentum.
    Sgd,
}

/// The precision of matrix products and attention. Parameters, gradients, optimizer state, residual stream, norms,
/// softmax and loss always use single precision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Precision {
    #[default]
    Fp32,
    /// Single precision, but CUDA devices may round the factors of products to TF32 (10 bits of mantissa) for their
    /// tensor cores. On other devices it equals `fp32`.
    Tf32,
    /// bfloat16, as under PyTorch's autocast. It needs less memory for activations, and is about twice as fast on
    /// machines with instructions for it.
    Bf16,
}

impl Precision {
    /// The tensor type for products and attention.
    pub(crate) fn kind(self) -> tch::Kind {
        match self {
            Self::Fp32 | Self::Tf32 => tch::Kind::Float,
            Self::Bf16 => tch::Kind::BFloat16,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Fp32 => "fp32",
            Self::Tf32 => "tf32",
            Self::Bf16 => "bf16",
        }
    }
}

/// Returns whether a setting has its default value. The run's configuration omits such settings. So when Murmur gets a
/// new setting, the hash of older configurations, and thus the id of their runs, stays the same.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The optimizer's state at the start of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InnerState {
    /// Zeros. A round then depends only on what all peers know, so others can repeat it to check it.
    #[default]
    Reset,
    /// The state with which the peer ended the last round in which its work was counted. Only the peer itself has it,
    /// so others cannot repeat its rounds to check them.
    Carry,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OptimizerConfig {
    /// By default Muon, which learns more per round than AdamW if the optimizer's state is reset each round.
    pub kind: OptimizerKind,
    /// Peak learning rate, before the schedule. Bound: above 0, at most 1.
    ///
    /// The same rates suit Muon and AdamW, because Muon's update is multiplied by `0.2 * sqrt(max(rows, columns))`. It
    /// then has the root mean square of an AdamW step (Moonlight, arXiv 2502.16982, section 2.2). The default is
    /// cautious: the demo's small model learns more with 8e-3.
    pub lr: f64,
    /// Decoupled weight decay: each step reduces the parameters by this share times the learning rate. Norms and biases
    /// have none. Bound: 0 to 1. SGD adds the decay to the gradient instead, as in PyTorch. Run files choose it by
    /// [`TrainingConfig::best_optimizer`].
    pub weight_decay: f64,
    /// Decay factor of AdamW's running mean of the gradient. Bound: 0 to below 1.
    pub beta1: f64,
    /// Decay factor of AdamW's running mean of the squared gradient. Bound: 0 to below 1. 0.95 forgets fast enough for
    /// rounds of tens of steps.
    pub beta2: f64,
    /// Momentum of Muon (Nesterov) and SGD. Bound: 0 to below 1. 0.95 is common; short rounds need less
    /// (`launch/lab/results/learning.md`).
    pub momentum: f64,
    /// Added to the root mean square by which AdamW divides, so that it is never zero. Bound: above 0, at most 1e-2.
    pub eps: f64,
    /// Replaces `eps` for the embeddings and the head. Run files choose it, like the next two settings, by
    /// [`TrainingConfig::best_optimizer`]. Bound: above 0, at most 16.
    #[serde(skip_serializing_if = "is_default")]
    pub embedding_eps: Option<f64>,
    /// Factor on AdamW's learning rate for the embeddings and the head; 1 if left out. Bound: 0 to 16.
    #[serde(skip_serializing_if = "is_default")]
    pub embedding_lr_ratio: Option<f64>,
    /// How the learning rate rises within each round. Without it, all steps of a round have the same rate.
    #[serde(skip_serializing_if = "is_default")]
    pub ramp: Option<RampConfig>,
    /// The optimizer's state at the start of a round, by default `reset`.
    #[serde(skip_serializing_if = "is_default")]
    pub state: InnerState,
}

impl Default for OptimizerConfig {
    fn default() -> Self {
        Self {
            kind: OptimizerKind::Muon,
            lr: 3e-3,
            weight_decay: 0.1,
            beta1: 0.9,
            beta2: 0.95,
            momentum: 0.8,
            eps: 1e-8,
            embedding_eps: None,
            embedding_lr_ratio: None,
            ramp: None,
            state: InnerState::Reset,
        }
    }
}

/// The course of the learning rate after the warm-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ScheduleShape {
    /// Falls from the peak to `min_ratio` along half a cosine (SGDR, arXiv 1608.03983).
    #[default]
    Cosine,
    /// Warm-up, stable, decay: keeps the peak rate, then falls linearly to `min_ratio` over the last `decay_tokens`
    /// (MiniCPM, arXiv 2404.06395).
    Wsd,
    /// Keeps the peak rate until the end of the run. `total_tokens` and `min_ratio` are ignored.
    Constant,
}

/// The learning rate as a function of the number of tokens on which all peers together have trained. So a peer that
/// joins late uses the same rate as all others.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ScheduleConfig {
    /// The course of the rate after the warm-up, by default a cosine.
    #[serde(skip_serializing_if = "is_default")]
    pub shape: ScheduleShape,
    /// Length of the decay of `wsd`, in tokens of all peers together. Bound: 1 to `total_tokens - warmup_tokens` with
    /// `wsd`, otherwise 0.
    #[serde(skip_serializing_if = "is_default")]
    pub decay_tokens: u64,
    /// Length of the linear warm-up, in tokens of all peers together. Bound: at most `total_tokens`.
    pub warmup_tokens: u64,
    /// Number of tokens of all peers together after which the rate stays at its lowest value, `min_ratio`. Bound: 1 to
    /// 2^53, the range in which an `f64` holds every whole number.
    pub total_tokens: u64,
    /// The rate at the end of the schedule, as a share of the peak. Bound: 0 to 1.
    pub min_ratio: f64,
}

impl Default for ScheduleConfig {
    /// The schedule of the demo: thirty rounds of 61,440 tokens (60 batches of 8 sequences with 128 tokens each). The
    /// first round is the warm-up.
    fn default() -> Self {
        Self {
            shape: ScheduleShape::Cosine,
            decay_tokens: 0,
            warmup_tokens: 61_440,
            total_tokens: 1_843_200,
            min_ratio: 0.1,
        }
    }
}

/// How peers train together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Algorithm {
    /// In each round, every peer takes several inner steps. Then the agreed model moves by the mean of all
    /// pseudo-gradients (a peer's model before its steps minus the model after them). With the `sparse` codec this is
    /// SparseLoCo, with `dense` or `int8` it is local SGD.
    #[default]
    Sparse,
    /// Like `sparse`, but the agreed model moves with Nesterov momentum, and every value is sent.
    Diloco,
}

impl Algorithm {
    /// Returns the algorithm's name in run files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sparse => "sparse",
            Self::Diloco => "diloco",
        }
    }
}

/// How a pseudo-gradient is encoded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CompressionConfig {
    /// The codec: `sparse` sends the largest values of each chunk, `dense` sends all values, `int8` sends all values in
    /// eight bits. With the last two, `chunk`, `k` and `beta` are ignored, and an `outer_lr` of 1 is common.
    pub algorithm: String,
    /// Number of parameters per chunk. The `sparse` codec sends the `k` largest values of each chunk. Bound: a multiple
    /// of 64, at most 65536.
    pub chunk: usize,
    /// Values sent per chunk. Bound: 1 to `chunk`. Small models need more: with 256 of 4096 they learn much more than
    /// with 64.
    pub k: usize,
    /// Number of values sent per chunk from round `k_rounds` on. Before, the number changes evenly, starting from `k`
    /// in round 1. By default it is always `k`. For the same number of bytes, a run learns more if it sends more at the
    /// beginning. Bound: 1 to `chunk`; only with `sparse`.
    #[serde(skip_serializing_if = "is_default")]
    pub k_last: Option<usize>,
    /// The round in which k reaches `k_last`. Bound: at least 2 with `k_last`, otherwise 0.
    #[serde(skip_serializing_if = "is_default")]
    pub k_rounds: u64,
    /// Factor on the accumulator (what a member has learned but not sent yet) at the start of each round. Bound: 0 to
    /// below 1.
    pub beta: f64,
    /// Whether the `sparse` codec rotates each chunk at random before it selects values. This is the default: a run
    /// learns more from the same bytes.
    pub rotate: bool,
}

impl Default for CompressionConfig {
    fn default() -> Self {
        Self {
            algorithm: "sparse".to_owned(),
            chunk: 4096,
            k: 256,
            k_last: None,
            k_rounds: 0,
            beta: 0.6,
            rotate: true,
        }
    }
}

/// How peers limit the influence of a single contribution (what one member sends in a round) on the sum of all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AggregationRule {
    /// The plain weighted mean, without any limit. A single liar can control it. For comparison only.
    Mean,
    /// Clips the norm of each contribution to the median norm.
    MedianNorm,
    /// Like `median-norm`, and leaves out contributions that point against the rest.
    #[default]
    Agreement,
}

impl AggregationRule {
    /// Returns the rule's name for tables of results.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Mean => "plain mean",
            Self::MedianNorm => "median norm",
            Self::Agreement => "median norm and agreement",
        }
    }
}

/// Low-rank adaptation (LoRA): the model stays frozen, and the run trains two thin matrices beside each matrix of its
/// blocks.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LoraConfig {
    /// The short side of the thin matrices. Bound: 1 to 1024, at most the model's `dim`.
    pub rank: usize,
    /// The product of the thin matrices is multiplied by `alpha / rank`. Bound: 1 to 4096.
    pub alpha: u32,
}

impl Default for LoraConfig {
    fn default() -> Self {
        Self { rank: 16, alpha: 16 }
    }
}

impl LoraConfig {
    pub(crate) fn scale(self) -> f64 {
        f64::from(self.alpha) / self.rank as f64
    }

    pub(crate) fn validate_with(self, model: &ModelConfig) -> Result<(), ConfigError> {
        let most = model.dim.min(1024);
        let rank = (1..=most).contains(&self.rank);
        require(
            rank,
            "training.lora.rank",
            self.rank,
            format!("1 to {most}"),
            "8 to 64 are usual",
        )?;
        let alpha = (1..=4096).contains(&self.alpha);
        require(
            alpha,
            "training.lora.alpha",
            self.alpha,
            "1 to 4096",
            "once or twice the rank is usual",
        )
    }
}

/// The training settings that all peers of a run share.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TrainingConfig {
    /// How peers train together, by default `sparse`.
    #[serde(skip_serializing_if = "is_default")]
    pub algorithm: Algorithm,
    pub optimizer: OptimizerConfig,
    /// The course of the learning rate over the run.
    pub schedule: ScheduleConfig,
    /// Gradients with a larger L2 norm are scaled down to it. Bound: above 0, finite.
    pub grad_clip: f64,
    /// Number of tokens per sequence that the model predicts. A sequence holds one token more, because the model only
    /// reads the first token. Bound: 1 to the model's `max_seq_len`.
    pub seq_len: usize,
    /// Sequences per inner step. Bound: 1 to 65536.
    pub batch_sequences: usize,
    /// Number of sequences that go through the model at once; by default all sequences of a step. Smaller pieces need
    /// less memory and give the same step, within rounding. Bound: a divisor of `batch_sequences`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub micro_batch: Option<usize>,
    /// Whether blocks run again in the backward pass instead of keeping their activations. This gives the same step
    /// within rounding, takes about a third more time, and needs memory for the activations of one block only.
    #[serde(skip_serializing_if = "is_default")]
    pub recompute: bool,
    /// The precision of matrix products and attention, by default `fp32`.
    #[serde(skip_serializing_if = "is_default")]
    pub precision: Precision,
    /// Largest number of inner steps per round. Slow peers take fewer, because the time for training is limited. Bound:
    /// 1 to 65536.
    pub max_inner_steps: u32,
    /// Seed of the initial parameters.
    pub init_seed: u64,
    pub compression: CompressionConfig,
    /// Outer learning rate: factor on the mean of all pseudo-gradients, by which the agreed model moves. Bound: 0.0001
    /// to 16. With `sparse` several times 1 is best, because a contribution has only a share of what its member
    /// learned. Run files choose it, and `compression.beta`, by [`Self::best_outer_lr_and_beta`].
    pub outer_lr: f64,
    /// If set, `outer_lr` and `compression.beta` hold for the first round, and then move towards these values. Run files
    /// set it for `sparse` with rotation, unless they name one of the two.
    #[serde(skip_serializing_if = "is_default")]
    pub late: Option<LateConfig>,
    /// Nesterov momentum of the agreed model. The default is 0, in run files with `diloco` it is 0.9. Bound: 0 to below
    /// 1.
    #[serde(skip_serializing_if = "is_default")]
    pub outer_momentum: f64,
    /// How to limit the influence of single contributions, by default `agreement`.
    #[serde(skip_serializing_if = "is_default")]
    pub rule: AggregationRule,
    /// If set, the run trains adapters for the model that it starts from. Blocks then always run as with `recompute`.
    #[serde(skip_serializing_if = "is_default")]
    pub lora: Option<LoraConfig>,
}

impl Default for TrainingConfig {
    fn default() -> Self {
        Self {
            algorithm: Algorithm::Sparse,
            optimizer: OptimizerConfig::default(),
            schedule: ScheduleConfig::default(),
            grad_clip: 1.0,
            seq_len: 128,
            batch_sequences: 8,
            micro_batch: None,
            recompute: false,
            precision: Precision::Fp32,
            max_inner_steps: 15,
            init_seed: 0,
            compression: CompressionConfig::default(),
            outer_lr: 4.0,
            late: None,
            outer_momentum: 0.0,
            rule: AggregationRule::default(),
            lora: None,
        }
    }
}

impl TrainingConfig {
    /// Returns the number of tokens of one inner step.
    pub fn tokens_per_step(&self) -> u64 {
        (self.seq_len as u64) * (self.batch_sequences as u64)
    }

    /// Returns the number of sequences that go through the model at once.
    pub(crate) fn sequences_at_once(&self) -> usize {
        self.micro_batch.unwrap_or(self.batch_sequences)
    }

    /// Checks the bounds of all settings. [`Self::validate_with`] also checks that they fit the model.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.optimizer.validate()?;
        self.schedule.validate()?;
        self.compression.validate()?;
        self.late.as_ref().map_or(Ok(()), LateConfig::validate)?;
        let clip = self.grad_clip.is_finite() && self.grad_clip > 0.0;
        require(
            clip,
            "training.grad_clip",
            self.grad_clip,
            "finite and above 0",
            "1.0 is the usual value",
        )?;
        let seq = (1..=1 << 20).contains(&self.seq_len);
        require(
            seq,
            "training.seq_len",
            self.seq_len,
            "1 to 1048576",
            "choose a length in that range",
        )?;
        let batch = (1..=65_536).contains(&self.batch_sequences);
        require(
            batch,
            "training.batch_sequences",
            self.batch_sequences,
            "1 to 65536",
            "choose a number in that range",
        )?;
        let micro = self.sequences_at_once();
        require(
            micro > 0 && self.batch_sequences.is_multiple_of(micro),
            "training.micro_batch",
            micro,
            format!("a divisor of batch_sequences = {}", self.batch_sequences),
            "choose one, or leave it out",
        )?;
        let steps = (1..=65_536).contains(&self.max_inner_steps);
        require(
            steps,
            "training.max_inner_steps",
            self.max_inner_steps,
            "1 to 65536",
            "choose a number in that range",
        )?;
        let outer = (1e-4..=16.0).contains(&self.outer_lr);
        require(
            outer,
            "training.outer_lr",
            self.outer_lr,
            "0.0001 to 16",
            "leave it out for a rate that suits the run",
        )?;
        let momentum = (0.0..1.0).contains(&self.outer_momentum);
        require(
            momentum,
            "training.outer_momentum",
            self.outer_momentum,
            "0 to below 1",
            "0.9 is usual with diloco",
        )?;
        self.validate_algorithm()
    }

    /// Checks that the codec fits the algorithm.
    fn validate_algorithm(&self) -> Result<(), ConfigError> {
        let codecs: &[&str] = match self.algorithm {
            Algorithm::Sparse => &["sparse", "dense", "int8"],
            Algorithm::Diloco => &["dense", "int8"],
        };
        require(
            codecs.contains(&self.compression.algorithm.as_str()),
            "training.compression.algorithm",
            &self.compression.algorithm,
            format!(
                "{} with training.algorithm = {}",
                codecs.join(" or "),
                self.algorithm.name()
            ),
            "leave it out",
        )?;
        require(
            self.compression.k_last.is_none() || self.compression.algorithm == "sparse",
            "training.compression.k_last",
            self.compression.k_last.unwrap_or(0),
            "left out with every other algorithm than sparse",
            "leave it out",
        )
    }

    /// Checks all settings of training and model, and that the model can read sequences of `seq_len`.
    pub fn validate_with(&self, model: &ModelConfig) -> Result<(), ConfigError> {
        model.validate()?;
        self.validate()?;
        if let Some(lora) = self.lora {
            lora.validate_with(model)?;
        }
        let fits = self.seq_len <= model.max_seq_len;
        let bound = format!("at most model.max_seq_len = {}", model.max_seq_len);
        require(
            fits,
            "training.seq_len",
            self.seq_len,
            bound,
            "shorten it or raise model.max_seq_len",
        )
    }
}

impl OptimizerConfig {
    pub fn validate(&self) -> Result<(), ConfigError> {
        let share = |x: f64| (0.0..1.0).contains(&x);
        let rate = self.lr > 0.0 && self.lr <= 1.0;
        require(
            rate,
            "training.optimizer.lr",
            self.lr,
            "above 0, at most 1",
            "3e-3 suits small models",
        )?;
        let decay = (0.0..=1.0).contains(&self.weight_decay);
        require(
            decay,
            "training.optimizer.weight_decay",
            self.weight_decay,
            "0 to 1",
            "0.1 is the usual value",
        )?;
        let below = "0 to below 1";
        require(
            share(self.beta1),
            "training.optimizer.beta1",
            self.beta1,
            below,
            "0.9 is the usual value",
        )?;
        require(
            share(self.beta2),
            "training.optimizer.beta2",
            self.beta2,
            below,
            "0.95 is the usual value",
        )?;
        require(
            share(self.momentum),
            "training.optimizer.momentum",
            self.momentum,
            below,
            "0.95 is the usual value",
        )?;
        let eps = self.eps > 0.0 && self.eps <= 1e-2;
        require(
            eps,
            "training.optimizer.eps",
            self.eps,
            "above 0, at most 1e-2",
            "1e-8 is the usual value",
        )?;
        let embedding_eps = self.embedding_eps.unwrap_or(self.eps);
        require(
            embedding_eps > 0.0 && embedding_eps <= 16.0,
            "training.optimizer.embedding_eps",
            embedding_eps,
            "above 0, at most 16",
            "leave it out for a value that suits the run",
        )?;
        let ratio = self.embedding_lr_ratio.unwrap_or(1.0);
        require(
            (0.0..=16.0).contains(&ratio),
            "training.optimizer.embedding_lr_ratio",
            ratio,
            "0 to 16",
            "leave it out for a value that suits the run",
        )?;
        self.ramp.as_ref().map_or(Ok(()), RampConfig::validate)
    }
}

impl ScheduleConfig {
    pub fn validate(&self) -> Result<(), ConfigError> {
        let total = (1..=1 << 53).contains(&self.total_tokens);
        require(
            total,
            "training.schedule.total_tokens",
            self.total_tokens,
            "1 to 2^53",
            "give the run's tokens",
        )?;
        let warm = self.warmup_tokens <= self.total_tokens;
        let bound = format!("at most total_tokens = {}", self.total_tokens);
        require(
            warm,
            "training.schedule.warmup_tokens",
            self.warmup_tokens,
            bound,
            "shorten the warm-up",
        )?;
        let most = self.total_tokens - self.warmup_tokens;
        let (decay, bound, fix) = match self.shape {
            ScheduleShape::Wsd => (
                (1..=most).contains(&self.decay_tokens),
                format!("1 to total_tokens - warmup_tokens = {most}"),
                "a tenth to a fifth of the run is usual",
            ),
            ScheduleShape::Cosine | ScheduleShape::Constant => (
                self.decay_tokens == 0,
                "0 unless shape is \"wsd\"".to_owned(),
                "leave it out, or write shape = \"wsd\"",
            ),
        };
        require(decay, "training.schedule.decay_tokens", self.decay_tokens, bound, fix)?;
        let floor = (0.0..=1.0).contains(&self.min_ratio);
        require(
            floor,
            "training.schedule.min_ratio",
            self.min_ratio,
            "0 to 1",
            "0.1 is the usual value",
        )
    }
}

impl CompressionConfig {
    /// Returns k, the number of values sent per chunk, in a round (counted from 1). Values between `k` and `k_last` are
    /// rounded towards `k`.
    #[must_use]
    pub(crate) fn k_of(&self, round: u64) -> usize {
        let Some(last) = self.k_last else { return self.k };
        let span = u128::from(self.k_rounds.saturating_sub(1).max(1));
        let done = u128::from(round.saturating_sub(1)).min(span);
        // The product is at most 2^16 times 2^64, which fits into 128 bits.
        let moved = (self.k.abs_diff(last) as u128 * done / span) as usize;
        if last < self.k { self.k - moved } else { self.k + moved }
    }

    /// Returns the largest k of any round.
    #[must_use]
    pub(crate) fn most_k(&self) -> usize {
        self.k.max(self.k_last.unwrap_or(0))
    }

    pub fn validate(&self) -> Result<(), ConfigError> {
        require(
            ["sparse", "dense", "int8"].contains(&self.algorithm.as_str()),
            "training.compression.algorithm",
            &self.algorithm,
            "sparse, dense or int8",
            "write \"sparse\"",
        )?;
        let chunk = (64..=65_536).contains(&self.chunk) && self.chunk.is_multiple_of(64);
        require(
            chunk,
            "training.compression.chunk",
            self.chunk,
            "a multiple of 64, at most 65536",
            "4096 is the usual value",
        )?;
        let k = (1..=self.chunk).contains(&self.k);
        require(
            k,
            "training.compression.k",
            self.k,
            format!("1 to chunk = {}", self.chunk),
            "64 to 256 are usual",
        )?;
        let last = self.k_last.is_none_or(|last| (1..=self.chunk).contains(&last));
        require(
            last,
            "training.compression.k_last",
            self.k_last.unwrap_or(0),
            format!("1 to chunk = {}", self.chunk),
            "a seventh of k is a good choice; or leave it out",
        )?;
        let rounds = self.k_last.is_some() == (self.k_rounds > 1) && (self.k_last.is_some() || self.k_rounds == 0);
        require(
            rounds,
            "training.compression.k_rounds",
            self.k_rounds,
            "at least 2 with k_last, left out without it",
            "write both, k_rounds being the rounds that you plan",
        )?;
        let beta = (0.0..1.0).contains(&self.beta);
        require(
            beta,
            "training.compression.beta",
            self.beta,
            "0 to below 1",
            "leave it out for a value that suits the run",
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_longer_than_the_model_reads_is_refused() {
        let training = TrainingConfig {
            seq_len: 257,
            ..TrainingConfig::default()
        };
        training.validate().unwrap();
        assert_eq!(
            training.validate_with(&ModelConfig::demo()).unwrap_err().field,
            "training.seq_len"
        );
    }

    #[test]
    fn not_a_number_is_never_within_bounds() {
        for broken in [
            TrainingConfig {
                grad_clip: f64::NAN,
                ..TrainingConfig::default()
            },
            TrainingConfig {
                outer_lr: f64::NAN,
                ..TrainingConfig::default()
            },
            TrainingConfig {
                optimizer: OptimizerConfig {
                    lr: f64::NAN,
                    ..OptimizerConfig::default()
                },
                ..TrainingConfig::default()
            },
        ] {
            assert!(broken.validate().is_err());
        }
    }

    #[test]
    fn optional_choices_at_their_defaults_are_not_written() {
        let written = serde_json::to_string(&TrainingConfig::default()).unwrap();
        for later in [
            "precision",
            "micro_batch",
            "recompute",
            "shape",
            "decay_tokens",
            "\"algorithm\":\"diloco",
            "outer_momentum",
            "embedding_eps",
            "late",
            "rule",
        ] {
            assert!(!written.contains(later), "{later} in {written}");
        }
        let chosen = TrainingConfig {
            precision: Precision::Bf16,
            micro_batch: Some(2),
            recompute: true,
            ..TrainingConfig::default()
        };
        let written = serde_json::to_string(&chosen).unwrap();
        assert!(written.contains(r#""precision":"bf16""#), "{written}");
        assert_eq!(serde_json::from_str::<TrainingConfig>(&written).unwrap(), chosen);
    }

    #[test]
    fn the_values_of_a_round_go_evenly_from_the_first_number_to_the_last() {
        let config = |k, k_last, k_rounds| CompressionConfig {
            k,
            k_last,
            k_rounds,
            ..CompressionConfig::default()
        };
        let of = |config: &CompressionConfig| [0, 1, 2, 3, 5, 6, u64::MAX].map(|round| config.k_of(round));
        let falling = config(112, Some(16), 5);
        falling.validate().unwrap();
        assert_eq!(of(&falling), [112, 112, 88, 64, 16, 16, 16]);
        let rising = config(10, Some(20), 4);
        assert_eq!((of(&rising), rising.most_k()), ([10, 10, 13, 16, 20, 20, 20], 20));
        assert_eq!(of(&config(64, None, 0)), [64; 7]);
        for (wrong, field) in [
            (config(64, Some(0), 5), "k_last"),
            (config(64, Some(5000), 5), "k_last"),
            (config(64, Some(16), 1), "k_rounds"),
            (config(64, None, 5), "k_rounds"),
        ] {
            assert_eq!(
                wrong.validate().unwrap_err().field,
                format!("training.compression.{field}")
            );
        }
        let dense = TrainingConfig {
            compression: CompressionConfig {
                algorithm: "dense".to_owned(),
                ..falling
            },
            ..TrainingConfig::default()
        };
        assert_eq!(dense.validate().unwrap_err().field, "training.compression.k_last");
    }

    #[test]
    fn pieces_of_a_step_must_fill_it() {
        let with = |micro_batch| TrainingConfig {
            micro_batch,
            ..TrainingConfig::default()
        };
        with(Some(4)).validate().unwrap();
        for wrong in [0, 3, 16] {
            let error = with(Some(wrong)).validate().unwrap_err();
            assert_eq!((error.field, error.found), ("training.micro_batch", wrong.to_string()));
        }
    }

    #[test]
    fn only_a_last_decay_takes_tokens() {
        let with = |shape, decay_tokens| ScheduleConfig {
            shape,
            decay_tokens,
            ..ScheduleConfig::default()
        };
        with(ScheduleShape::Wsd, 200_000).validate().unwrap();
        with(ScheduleShape::Constant, 0).validate().unwrap();
        for wrong in [
            with(ScheduleShape::Wsd, 0),
            with(ScheduleShape::Wsd, 1_800_000),
            with(ScheduleShape::Cosine, 5),
        ] {
            assert_eq!(wrong.validate().unwrap_err().field, "training.schedule.decay_tokens");
        }
    }
}
