//! The compared algorithms behind one trait: what a worker sends of its result, and how the sum changes the agreed
//! state, which is the same on all workers.
//!
//! | algorithm | between exchanges | sent | agreed besides the parameters | kept by a worker |
//! |---|---|---|---|---|
//! | `sparse` ([`Rounds`]) | H inner steps | the k largest values of each chunk, by sign | nothing | accumulator; inner state if carried |
//! | `diloco` ([`Rounds`]) | H inner steps | every value, fp32 or int8 | outer momentum | inner state if carried |
//! | `demo` ([`Demo`]) | one gradient | the k largest of each block's cosine transform, by sign | tokens so far | momentum |
//! | `ddp` ([`Ddp`]) | one gradient | every value | optimizer state, tokens so far | nothing |
//!
//! An inner step is a training step that a worker takes alone, and the inner state is that of its optimizer. The
//! accumulator is what a worker has learned but not sent yet.
//!
//! Runs of Murmur offer `sparse` and `diloco`, which this module takes from the trainer. The other two are here to
//! compare with.

use std::borrow::Cow;

use anyhow::{Result, ensure};
use tch::{Device, Tensor};
use trainer::aggregate::Update;
use trainer::codec::{AnyCodec, Codec};
use trainer::config::{ModelConfig, TrainingConfig};
use trainer::model::Layout;
use trainer::optimizer::{Optimizer, clip_scale, learning_rate};
use trainer::outer_step::{OuterStep, mean};
use trainer::scale::outer_factor;

use super::dct::Tiles;
use super::many::Many;
use super::plan::Kind;

/// An algorithm for training together.
pub trait Algorithm {
    /// The codec of the rounds with the longest contributions. `codec_of` returns the codec of a given round.
    fn codec(&self) -> &AnyCodec;

    /// The codec of a round, the first round being 1.
    fn codec_of(&self, _round: u64) -> Cow<'_, AnyCodec> {
        Cow::Borrowed(self.codec())
    }

    /// Number of values that replicas agree on besides the parameters. They begin as zeros.
    fn extra_state(&self) -> usize {
        0
    }

    /// Whether workers send the gradient of one batch instead of the pseudo-gradient of several steps (the parameters
    /// before them minus those after).
    fn sends_gradients(&self) -> bool {
        false
    }

    /// Returns the vector that a worker encodes, made from its gradient or pseudo-gradient.
    fn vector(&self, gradient: Vec<f32>) -> Vec<f32> {
        gradient
    }

    /// Changes the agreed state by the summed update of a round, in which `tokens` tokens were counted.
    fn advance(&self, agreed: &mut [f32], update: &Update, round: u64, tokens: u64) -> Result<()>;

    /// The outer step of a round and the k of its sums, if the workers sum by slice instead of calling `advance`.
    fn by_slice(&self, _round: u64, _workers: usize) -> Result<Option<(OuterStep, usize)>> {
        Ok(None)
    }
}

/// Creates the algorithm of an arm, which is one entry of the comparison: an algorithm with its settings.
pub fn algorithm(
    kind: &Kind,
    model: &ModelConfig,
    training: &TrainingConfig,
    many: Many,
) -> Result<Box<dyn Algorithm>> {
    let codec = AnyCodec::new(model.param_count(), &training.compression)?;
    Ok(match kind {
        Kind::Sparse { .. } | Kind::Diloco { .. } => Box::new(Rounds {
            codec,
            training: training.clone(),
            many,
        }),
        Kind::Demo { .. } => Box::new(Demo {
            codec,
            tiles: Tiles::new(&Layout::new(model)),
            training: training.clone(),
        }),
        Kind::Ddp { .. } => Box::new(Ddp {
            codec,
            model: model.clone(),
            training: training.clone(),
        }),
    })
}

/// The algorithms `sparse` and `diloco`, as real runs use them: rounds of inner steps, each followed by an outer step,
/// which moves the agreed parameters.
struct Rounds {
    codec: AnyCodec,
    training: TrainingConfig,
    many: Many,
}

impl Algorithm for Rounds {
    fn codec(&self) -> &AnyCodec {
        &self.codec
    }

    fn codec_of(&self, round: u64) -> Cow<'_, AnyCodec> {
        Cow::Owned(self.many.codec(&self.codec.in_round(&self.training, round)))
    }

    fn extra_state(&self) -> usize {
        if self.training.outer_momentum != 0.0 {
            self.codec.params()
        } else {
            0
        }
    }

    fn advance(&self, agreed: &mut [f32], update: &Update, round: u64, _tokens: u64) -> Result<()> {
        Ok(self.outer_step(round, update.shares().len())?.apply(agreed, update)?)
    }

    fn by_slice(&self, round: u64, workers: usize) -> Result<Option<(OuterStep, usize)>> {
        let with_step = |sum_k| Ok((self.outer_step(round, workers)?, sum_k));
        self.many.sum_k.map(with_step).transpose()
    }
}

impl Rounds {
    fn outer_step(&self, round: u64, workers: usize) -> Result<OuterStep> {
        let planned = self.codec.in_round(&self.training, round);
        let steps = (0..workers).map(|worker| u64::from(self.many.steps_of(worker, self.training.max_inner_steps)));
        let factor = outer_factor(
            &planned,
            &self.codec_of(round),
            &Vec::from_iter(steps),
            self.many.outer_noise,
        );
        Ok(OuterStep::new(&self.training, round)?.times(factor))
    }
}

/// DeMo (arXiv 2411.19870, algorithm 1). In every step each worker adds its gradient to its momentum and sends the
/// largest coefficients of the momentum's cosine transform. All workers sum these, transform them back, and move by the
/// sign.
///
/// The momentum consists of cosine coefficients, too. The transform is linear, so this changes nothing, and the codec's
/// accumulator serves as the momentum. Two things differ from the paper. Coefficients are sent as a sign and one scale
/// per 4096 of them instead of in full precision, and the momentum loses what was sent instead of the whole
/// coefficient.
struct Demo {
    codec: AnyCodec,
    tiles: Tiles,
    training: TrainingConfig,
}

impl Algorithm for Demo {
    fn codec(&self) -> &AnyCodec {
        &self.codec
    }

    fn extra_state(&self) -> usize {
        token_count::LEN
    }

    fn sends_gradients(&self) -> bool {
        true
    }

    fn vector(&self, gradient: Vec<f32>) -> Vec<f32> {
        self.tiles.forward(&gradient)
    }

    fn advance(&self, agreed: &mut [f32], update: &Update, _round: u64, tokens: u64) -> Result<()> {
        let (params, count) = split(agreed, update)?;
        let lr = learning_rate(&self.training, token_count::read(count)) as f32;
        for (param, direction) in params.iter_mut().zip(self.tiles.inverse(&mean(update))) {
            if direction != 0.0 {
                *param -= lr.copysign(direction);
            }
        }
        token_count::add(count, tokens);
        Ok(())
    }
}

/// Data-parallel training: every gradient of every step is averaged, and all replicas take the same optimizer step. The
/// optimizer's state is part of the agreed state. The other algorithms are compared with this one.
struct Ddp {
    codec: AnyCodec,
    model: ModelConfig,
    training: TrainingConfig,
}

impl Ddp {
    /// Takes one optimizer step along the mean gradient.
    fn step(&self, params: &mut [f32], state: &mut [f32], gradient: &[f32], lr: f64) -> Result<()> {
        let squares = gradient.iter().map(|g| f64::from(*g) * f64::from(*g));
        let scale = clip_scale(squares.sum::<f64>().sqrt(), self.training.grad_clip);
        let Self { model, training, .. } = self;
        let mut optimizer = Optimizer::new(
            &training.optimizer,
            training.precision,
            &Layout::new(model),
            &Device::Cpu.into(),
        )?;
        optimizer.load_state(state)?;
        let mut moved = Tensor::f_from_slice(params)?;
        optimizer.step(&mut moved, &Tensor::f_from_slice(gradient)?, scale, lr)?;
        params.copy_from_slice(&Vec::<f32>::try_from(&moved)?);
        state.copy_from_slice(&optimizer.state());
        Ok(())
    }
}

impl Algorithm for Ddp {
    fn codec(&self) -> &AnyCodec {
        &self.codec
    }

    fn extra_state(&self) -> usize {
        token_count::LEN + Optimizer::state_len(&self.training.optimizer, &Layout::new(&self.model))
    }

    fn sends_gradients(&self) -> bool {
        true
    }

    fn advance(&self, agreed: &mut [f32], update: &Update, _round: u64, tokens: u64) -> Result<()> {
        let (params, rest) = split(agreed, update)?;
        let (count, state) = rest.split_at_mut(token_count::LEN);
        if update.total_weight() > 0 {
            let lr = learning_rate(&self.training, token_count::read(count));
            self.step(params, state, &mean(update), lr)?;
        }
        token_count::add(count, tokens);
        Ok(())
    }
}

/// Splits the agreed state into the parameters and the rest.
fn split<'a>(agreed: &'a mut [f32], update: &Update) -> Result<(&'a mut [f32], &'a mut [f32])> {
    let params = update.sums().len();
    ensure!(
        agreed.len() >= params,
        "an update of {params} parameters for a smaller model"
    );
    Ok(agreed.split_at_mut(params))
}

/// Counts tokens within the agreed state, whose values are floats: two numbers below 2^24, which `f32` holds exactly,
/// the lower half first. The learning rate of an agreed step follows this count.
mod token_count {
    /// Number of floats that store a token count.
    pub const LEN: usize = 2;
    const HALF: u64 = 1 << 24;

    pub fn read(halves: &[f32]) -> u64 {
        halves[1] as u64 * HALF + halves[0] as u64
    }

    pub fn add(halves: &mut [f32], tokens: u64) {
        let sum = read(halves) + tokens;
        (halves[0], halves[1]) = ((sum % HALF) as f32, (sum / HALF) as f32);
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn tokens_are_counted_exactly() {
            let mut halves = [0.0; LEN];
            let mut expected = 0;
            for tokens in [7, HALF - 3, HALF, 123_456_789_012, 1] {
                add(&mut halves, tokens);
                expected += tokens;
                assert_eq!(read(&halves), expected);
            }
        }
    }
}
