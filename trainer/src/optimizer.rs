//! The inner optimizers, which peers use for their own training steps. They update all parameters as one flat vector.
//!
//! With `muon`, the blocks' matrices use orthogonalised momentum, and all other parameters use AdamW. With `adamw` or
//! `sgd`, all parameters use one rule. Norms and biases have no weight decay. Embeddings can have their own eps
//! and rate ([`TrainingConfig::best_optimizer`] says why).
//!
//! The state starts from zero in every round, or with a [first momentum](first_momentum) that all peers know. So others can repeat a
//! round without data from the peer that ran it. With `state = "carry"` it continues from the last round in which this
//! peer's work was counted ([`Optimizer::state`]).
//!
//! Tests compare each rule with a plain, slow reference, and with PyTorch (`tests/optimizers.rs`).
//!
//! **The learning rate** is a function of the number of tokens on which all peers together have trained: a linear
//! warm-up, then one of three shapes. A cosine falls to a floor; WSD keeps the peak and decays linearly at the end; a
//! constant rate stays. The token count comes from the last record, the agreed result of a round. A late joiner
//! therefore trains at the same rate as all others. The steps of a round take fixed
//! [shares](crate::config::RampConfig) of that rate. The code uses IEEE additions, multiplications and divisions, and no
//! library cosine, so every machine gets the same bits.

use std::ops::Range;

use tch::{TchError, Tensor};

use crate::backend;
use crate::config::{
    InnerState, ModelConfig, OptimizerConfig, OptimizerKind, Precision, ScheduleConfig, ScheduleShape, TrainingConfig,
};
use crate::kernels::Kernels;
use crate::model::Layout;
use crate::placement::Placement;
use crate::transfer::{host_vec, upload};

mod adamw;
mod first_momentum;
mod group;
mod muon;
mod sgd;

use adamw::AdamW;
pub use first_momentum::FirstMomentum;
use group::Group;
pub(crate) use group::PIECE;
use muon::Muon;
pub use muon::muon_operations;
pub(crate) use muon::{muon_bytes_of_graph, muon_bytes_on_gpu, muon_temporary_bytes};
use sgd::Sgd;

/// An inner optimizer with its state.
pub struct Optimizer {
    config: OptimizerConfig,
    rule: Rule,
    /// The backend of the device that holds the state.
    kernels: Box<dyn Kernels>,
}

enum Rule {
    AdamW(AdamW, Vec<Group>),
    Muon(Muon, AdamW, Vec<Group>),
    Sgd(Sgd, Vec<Group>),
}

impl Optimizer {
    /// Creates an optimizer for parameters in this layout. State and update are in fp32; Muon's iteration multiplies in
    /// `precision`.
    pub fn new(
        config: &OptimizerConfig,
        precision: Precision,
        layout: &Layout,
        placement: &Placement,
    ) -> Result<Self, TchError> {
        let kernels = backend::on(placement.home(), precision.kind())?;
        let group = |range: &Range<usize>, decay, eps| Group {
            range: range.clone(),
            decay,
            eps,
            lr_ratio: 1.0,
        };
        let embedding_eps = config.embedding_eps.unwrap_or(config.eps);
        let mut vectors = vec![
            Group {
                lr_ratio: config.embedding_lr_ratio.unwrap_or(1.0),
                ..group(&layout.embeddings, config.weight_decay, embedding_eps)
            },
            group(&layout.norms, 0.0, config.eps),
        ];
        // Adapters have neither embeddings nor norms.
        vectors.retain(|group| !group.range.is_empty());
        let mut all = vectors.clone();
        all.push(group(&layout.matrices, config.weight_decay, config.eps));
        let rule = match config.kind {
            OptimizerKind::AdamW => Rule::AdamW(AdamW::new(layout.total, placement)?, all),
            OptimizerKind::Sgd => Rule::Sgd(Sgd::new(config, layout.total, placement)?, all),
            OptimizerKind::Muon => Rule::Muon(
                Muon::new(config, layout, precision.kind(), placement)?,
                AdamW::new(layout.matrices.start, placement)?,
                vectors,
            ),
        };
        Ok(Self {
            config: config.clone(),
            rule,
            kernels,
        })
    }

    /// Runs one step. `params` and `gradient` are flat, `[total]`, in the same memory as the state. The gradient is
    /// multiplied by `scale` (clipping). No autograd graph may still need the old values of `params`.
    pub fn step(&mut self, params: &mut Tensor, gradient: &Tensor, scale: f64, lr: f64) -> Result<(), TchError> {
        let (kernels, params) = (&*self.kernels, &params.f_detach()?);
        match &mut self.rule {
            Rule::AdamW(adamw, groups) => adamw.step(kernels, &self.config, groups, [params, gradient], scale, lr),
            Rule::Sgd(sgd, groups) => sgd.step(kernels, groups, [params, gradient], scale, lr),
            Rule::Muon(muon, adamw, groups) => {
                adamw.step(kernels, &self.config, groups, [params, gradient], scale, lr)?;
                muon.step(kernels, [params, gradient], scale, lr)
            }
        }
    }
}

// These functions convert the state to a vector and back. The vector holds the number of steps (0 for SGD), then each
// tensor in the order of `tensors`.
impl Optimizer {
    /// Returns the length of the state.
    pub fn state_len(config: &OptimizerConfig, layout: &Layout) -> usize {
        match config.kind {
            OptimizerKind::AdamW => 1 + 2 * layout.total,
            OptimizerKind::Sgd => 1 + layout.total,
            OptimizerKind::Muon => FirstMomentum::state_len(layout),
        }
    }

    /// Returns a copy of the state. It is all zeros before the first step.
    pub fn state(&self) -> Vec<f32> {
        let steps = match &self.rule {
            Rule::AdamW(adamw, _) | Rule::Muon(_, adamw, _) => adamw.steps,
            Rule::Sgd(..) => 0,
        };
        // An `f32` holds the number of steps exactly up to 2^24. By then the powers of beta that depend on it are
        // practically zero.
        let mut state = vec![steps as f32];
        for tensor in self.tensors() {
            state.extend(host_vec(tensor));
        }
        state
    }

    /// Restores a state that [`Self::state`] returned. In a state without steps, Muon's momentum is relative: the first
    /// step multiplies it by the norm of the matrices' gradient.
    ///
    /// # Errors
    /// The state has another length, or libtorch fails.
    pub fn load_state(&mut self, state: &[f32]) -> Result<(), TchError> {
        let expected = 1 + self.tensors().iter().map(|tensor| tensor.numel()).sum::<usize>();
        let Some((steps, mut rest)) = state.split_first().filter(|_| state.len() == expected) else {
            let found = state.len();
            return Err(TchError::Shape(format!(
                "an optimizer state of {found} numbers, expected {expected}"
            )));
        };
        match &mut self.rule {
            Rule::AdamW(adamw, _) => adamw.steps = *steps as i32,
            Rule::Muon(muon, adamw, _) => (adamw.steps, muon.is_relative) = (*steps as i32, *steps == 0.0),
            Rule::Sgd(..) => (),
        }
        for tensor in self.tensors() {
            let (own, others) = rest.split_at(tensor.numel());
            upload(own, tensor)?;
            rest = others;
        }
        Ok(())
    }

    fn tensors(&self) -> Vec<&Tensor> {
        match &self.rule {
            Rule::AdamW(adamw, _) => vec![&adamw.mean, &adamw.square],
            Rule::Sgd(sgd, _) => vec![&sgd.buffer],
            Rule::Muon(muon, adamw, _) => vec![&muon.mean, &adamw.mean, &adamw.square],
        }
    }
}

impl TrainingConfig {
    /// Returns the length of the optimizer state that a peer carries between rounds, or zero if the optimizer starts
    /// anew in each round.
    pub fn carried(&self, model: &ModelConfig) -> usize {
        match self.optimizer.state {
            InnerState::Reset => 0,
            InnerState::Carry => Optimizer::state_len(&self.optimizer, &Layout::trained(model, self)),
        }
    }
}

/// Returns the factor that reduces a gradient of L2 norm `norm` to `limit`, or 1 if `norm` is not above `limit`.
pub fn clip_scale(norm: f64, limit: f64) -> f64 {
    if norm > limit { limit / norm } else { 1.0 }
}

/// Returns the learning rate as a share of its peak, from 0 to 1, after all peers together have trained on
/// `tokens_seen` tokens.
///
/// The warm-up starts at a tenth of the peak. The rate is constant during a round, so a start at zero would waste the
/// first round.
fn rate_ratio(schedule: &ScheduleConfig, tokens_seen: u64) -> f64 {
    if tokens_seen < schedule.warmup_tokens {
        let done = tokens_seen as f64 / schedule.warmup_tokens as f64;
        return WARMUP_START + (1.0 - WARMUP_START) * done;
    }
    let above_floor = match schedule.shape {
        ScheduleShape::Constant => return 1.0,
        _ if tokens_seen >= schedule.total_tokens => 0.0,
        ScheduleShape::Cosine => {
            let span = (schedule.total_tokens - schedule.warmup_tokens) as f64;
            let done = (tokens_seen - schedule.warmup_tokens) as f64 / span;
            0.5 * (1.0 + cos_pi(done))
        }
        ScheduleShape::Wsd => {
            let left = (schedule.total_tokens - tokens_seen) as f64;
            (left / schedule.decay_tokens as f64).min(1.0)
        }
    };
    schedule.min_ratio + (1.0 - schedule.min_ratio) * above_floor
}

/// Learning rate at the start of the warm-up, as a share of the peak.
const WARMUP_START: f64 = 0.1;

/// Returns the learning rate of a round that starts when all peers together have trained on `tokens_seen` tokens.
pub fn learning_rate(training: &TrainingConfig, tokens_seen: u64) -> f64 {
    training.optimizer.lr * rate_ratio(&training.schedule, tokens_seen)
}

/// Returns `cos(pi x)` for x in `[0, 1]`, as `sin(pi (1/2 - x))` by its Taylor series. Twelve terms leave an error
/// below 1e-15.
fn cos_pi(x: f64) -> f64 {
    let angle = std::f64::consts::PI * (0.5 - x);
    let square = angle * angle;
    let mut term = angle;
    let mut sum = angle;
    for n in 1..12_u32 {
        let n = f64::from(2 * n);
        term = -term * square / (n * (n + 1.0));
        sum += term;
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: ScheduleConfig = ScheduleConfig {
        shape: ScheduleShape::Cosine,
        decay_tokens: 0,
        warmup_tokens: 1000,
        total_tokens: 11_000,
        min_ratio: 0.1,
    };

    #[test]
    fn the_rate_rises_linearly_then_falls_as_a_cosine_to_its_floor() {
        let at = |tokens| rate_ratio(&RUN, tokens);
        assert_eq!(at(0), 0.1);
        assert!((at(500) - 0.55).abs() < 1e-12);
        assert_eq!(at(1000), 1.0);
        assert!((at(6000) - 0.55).abs() < 1e-12);
        assert!((at(3500) - (0.1 + 0.9 * 0.5 * (1.0 + 0.5_f64.sqrt()))).abs() < 1e-12);
        assert_eq!(at(11_000), 0.1);
        assert_eq!(at(u64::MAX), 0.1);
    }

    #[test]
    fn a_stable_rate_stays_at_the_peak_until_its_last_decay() {
        let run = ScheduleConfig {
            shape: ScheduleShape::Wsd,
            decay_tokens: 2000,
            ..RUN
        };
        assert!((rate_ratio(&run, 500) - 0.55).abs() < 1e-12);
        assert_eq!((rate_ratio(&run, 1000), rate_ratio(&run, 9000)), (1.0, 1.0));
        assert!((rate_ratio(&run, 10_000) - 0.55).abs() < 1e-12);
        assert_eq!((rate_ratio(&run, 11_000), rate_ratio(&run, u64::MAX)), (0.1, 0.1));
    }

    #[test]
    fn a_constant_rate_never_falls() {
        let run = ScheduleConfig {
            shape: ScheduleShape::Constant,
            ..RUN
        };
        assert!((rate_ratio(&run, 500) - 0.55).abs() < 1e-12);
        assert_eq!((rate_ratio(&run, 1000), rate_ratio(&run, u64::MAX)), (1.0, 1.0));
    }

    #[test]
    fn the_rate_scales_with_its_peak() {
        let mut training = TrainingConfig {
            schedule: RUN,
            ..TrainingConfig::default()
        };
        training.optimizer.lr = 0.004;
        assert!((learning_rate(&training, 6000) - 0.004 * 0.55).abs() < 1e-15);
    }

    #[test]
    fn the_cosine_agrees_with_the_library() {
        for i in 0..=1000 {
            let x = f64::from(i) / 1000.0;
            assert!((cos_pi(x) - (std::f64::consts::PI * x).cos()).abs() < 1e-15, "at {x}");
        }
    }

    #[test]
    fn a_run_without_warm_up_starts_at_the_peak() {
        let run = ScheduleConfig {
            warmup_tokens: 0,
            ..RUN
        };
        assert_eq!(rate_ratio(&run, 0), 1.0);
        let all_warm_up = ScheduleConfig {
            warmup_tokens: 11_000,
            ..RUN
        };
        assert_eq!(rate_ratio(&all_warm_up, 11_000), 0.1);
    }

    #[test]
    fn a_short_gradient_is_left_alone_and_a_long_one_cut() {
        assert_eq!(clip_scale(0.5, 1.0), 1.0);
        assert_eq!(clip_scale(4.0, 1.0), 0.25);
    }
}
