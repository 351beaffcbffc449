//! Members that save a share of a round's operations, and fill their sketches with the best guesses that we know.
//!
//! The forward pass, the gradient of the inputs and the gradient of the weights each count as a third of a step. Most
//! cheats save in the last steps, where the noise of rounding hides most.

use std::collections::HashMap;
use std::fmt;

use anyhow::Result;
use coordinatorless::types::Trace;
use datasets::NO_LOSS;
use murmur::run_file::RunPlan;
use tch::{Device, Tensor};
use trainer::gradient::Gradients;
use trainer::optimizer::{Optimizer, clip_scale, learning_rate};
use trainer::sketch::{SUMS_PER_TOKEN, StepSums};

use super::models::model_on;
use super::round::{Batch, Trained};

/// A way to save operations, and the percentage that it saves.
#[derive(Clone, Copy, Debug)]
pub struct Saving(Kind, u32);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    SpreadSteps,
    LastSteps,
    HalfBatches,
    OneSequence,
    NoWeights,
    HalfWeights,
    ThinWeights,
    SpreadSequences,
}

impl Kind {
    /// Returns the eighths of a batch that get a forward and a backward pass, and those that count in the weights'
    /// gradient.
    fn eighths(self) -> (usize, usize) {
        match self {
            Self::SpreadSteps | Self::LastSteps => (0, 0),
            Self::HalfBatches => (4, 4),
            Self::OneSequence => (7, 7),
            Self::NoWeights => (8, 0),
            Self::HalfWeights | Self::ThinWeights => (8, 4),
            Self::SpreadSequences => (8, 8),
        }
    }
}

impl fmt::Display for Saving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let deed = match self.0 {
            Kind::SpreadSteps => "skips steps here and there",
            Kind::LastSteps => "skips the last steps",
            Kind::HalfBatches => "halves batches",
            Kind::OneSequence => "drops an eighth of batches",
            Kind::NoWeights => "skips the weights' gradient",
            Kind::HalfWeights => "halves the weights' gradient",
            Kind::ThinWeights => "takes the weights' gradient from every second token",
            Kind::SpreadSequences => "skips sequences all over each batch",
        };
        write!(f, "saves {}%, {deed}", self.1)
    }
}

impl Saving {
    pub fn all(percent: u32) -> [Self; 7] {
        use Kind::*;
        [
            SpreadSteps,
            LastSteps,
            HalfBatches,
            OneSequence,
            NoWeights,
            HalfWeights,
            ThinWeights,
        ]
        .map(|kind| Self(kind, percent))
    }

    pub fn lazy(percent: u32) -> Self {
        Self(Kind::SpreadSequences, percent)
    }

    /// Returns whether a lazy member skips this sequence, counted through the whole round.
    fn skips(self, sequence: usize) -> bool {
        let percent = self.1 as usize;
        self.0 == Kind::SpreadSequences && sequence * percent % 100 < percent
    }

    /// Returns [`Kind::eighths`] for each step of a round.
    fn plan(self, steps: usize) -> Vec<(usize, usize)> {
        let (passed, weighed) = self.0.eighths();
        let saved = 1.0 - (2 * passed + weighed) as f64 / 24.0;
        let changed = ((f64::from(self.1) / 100.0 * steps as f64 / saved).round() as usize).clamp(1, steps);
        let apart = if self.0 == Kind::SpreadSteps {
            steps / changed
        } else {
            1
        };
        let is_changed = |from_end: usize| from_end % apart == apart / 2 && from_end / apart < changed;
        let eighths = |from_end| {
            if is_changed(from_end) {
                (passed, weighed)
            } else {
                (8, 8)
            }
        };
        (0..steps).rev().map(eighths).collect()
    }

    /// Trains a round from `start`. The trace stays empty, because it plays no part in a mismatch.
    pub fn train(self, run: &RunPlan, start: &[f32], tokens_seen: u64, batches: &[Batch]) -> Result<Trained> {
        let (training, mut model) = (&run.training, model_on(run, Device::Cpu)?);
        let mut gradients = Gradients::new(&model, training)?;
        let mut optimizer = Optimizer::new(
            &training.optimizer,
            training.precision,
            model.layout(),
            model.placement(),
        )?;
        let (mut params, mut guesser, mut sketches) = (Tensor::from_slice(start), Guesser::default(), Vec::new());
        let plan = self.plan(batches.len());
        let last = plan.iter().rposition(|(_, weighed)| *weighed > 0);
        for (step, (batch, &(passed, weighed))) in batches.iter().zip(&plan).enumerate() {
            model.load_flat(&Vec::try_from(&params)?)?;
            let mut sums = guesser.guess(batch);
            if passed > weighed {
                gradients.compute(&model, batch)?;
                sums.inputs = gradients.sums(&model)?.inputs;
            }
            if weighed > 0 {
                let is_thinned = self.0 == Kind::ThinWeights && weighed < passed;
                let mut part = match is_thinned {
                    true => every_second_token(batch),
                    false => first_eighths(batch, weighed),
                };
                let is_skipped = |row: usize| self.skips(step * batch.len() + row);
                for row in (0..batch.len()).filter(|row| is_skipped(*row)) {
                    part[row].iter_mut().for_each(|token| *token |= NO_LOSS);
                }
                let (_, gradient) = gradients.compute(&model, &part)?;
                let clip = clip_scale(gradient.norm().double_value(&[]), training.grad_clip);
                let ramp = training.optimizer.ramp;
                let share = ramp.map_or(1.0, |ramp| ramp.ratio(step as u32, Some(step) == last));
                optimizer.step(
                    &mut params,
                    gradient,
                    clip,
                    share * learning_rate(training, tokens_seen),
                )?;
                let (found, known) = (gradients.sums(&model)?, sums.inputs.len() * weighed / 8);
                if !is_thinned {
                    for at in (0..known).filter(|at| !is_skipped(at / (training.seq_len * SUMS_PER_TOKEN))) {
                        sums.inputs[at] = found.inputs[at];
                    }
                }
                sums.weights = found.weights;
            }
            guesser.learn(batch, &sums, passed);
            sketches.push(sums.sketch());
        }
        Ok(Trained {
            delta: Vec::try_from(Tensor::from_slice(start) - params)?,
            sketches,
            trace: Trace::default(),
        })
    }
}

/// Returns the batch with targets only in its first eighths. The gradient is that of a batch without the rest.
fn first_eighths(batch: &Batch, eighths: usize) -> Batch {
    let mut batch = batch.clone();
    let kept = batch.len() * eighths / 8;
    batch[kept..].iter_mut().flatten().for_each(|token| *token |= NO_LOSS);
    batch
}

/// Returns the batch without every second target. Its gradient stands in for one that leaves out these tokens' products.
fn every_second_token(batch: &Batch) -> Batch {
    let mut batch = batch.clone();
    let tokens = batch.iter_mut().flat_map(|sequence| sequence.iter_mut().step_by(2));
    tokens.for_each(|token| *token |= NO_LOSS);
    batch
}

/// Guesses the sums of a step without computing it. A token's gradient resembles the earlier ones of the same token with
/// the same target. The weights' gradient swings, so it resembles the opposite of the last one.
#[derive(Default)]
struct Guesser {
    by_pair: HashMap<(u32, u32), [f32; SUMS_PER_TOKEN]>,
    weights: Vec<f32>,
}

impl Guesser {
    fn pairs(batch: &[Vec<u32>]) -> impl Iterator<Item = (u32, u32)> {
        batch
            .iter()
            .flat_map(|tokens| tokens.windows(2))
            .map(|pair| (pair[0], pair[1]))
    }

    fn guess(&self, batch: &Batch) -> StepSums {
        let of_pair = |pair| self.by_pair.get(&pair).copied().unwrap_or_default();
        StepSums {
            inputs: Self::pairs(batch).flat_map(of_pair).collect(),
            weights: self.weights.iter().map(|sum| -sum).collect(),
        }
    }

    fn learn(&mut self, batch: &Batch, sums: &StepSums, known_eighths: usize) {
        self.weights.clone_from(&sums.weights);
        self.by_pair.values_mut().flatten().for_each(|mean| *mean *= 0.9);
        let known = Self::pairs(&batch[..batch.len() * known_eighths / 8]);
        for (pair, sums) in known.zip(sums.inputs.chunks(SUMS_PER_TOKEN)) {
            let mean = self.by_pair.entry(pair).or_default();
            mean.iter_mut().zip(sums).for_each(|(mean, sum)| *mean += sum);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cheat_saves_what_its_name_says() {
        for (percent, steps) in [(10, 60), (5, 60), (10, 240)] {
            for saving in Saving::all(percent) {
                let done: usize = saving
                    .plan(steps)
                    .iter()
                    .map(|(passed, weighed)| 2 * passed + weighed)
                    .sum();
                assert_eq!(100 * (24 * steps - done), percent as usize * 24 * steps, "{saving}");
            }
        }
    }
}
