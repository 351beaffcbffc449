//! Members that save a share of a round's operations, and fill their sketches with the best guesses that we know.
//!
//! The forward pass, the gradient of the inputs and the gradient of the weights each count as a third of a step. Most
//! cheats save in the last steps, where the noise of rounding hides most.

use std::collections::HashMap;
use std::fmt;

use anyhow::Result;
use coordinatorless::types::Trace;
use datasets::NO_LOSS;
use tch::Tensor;
use trainer::config::TrainingConfig;
use trainer::gradient::Gradients;
use trainer::local_round::RoundInputs;
use trainer::model::Model;
use trainer::optimizer::{Optimizer, clip_scale, learning_rate};
use trainer::sketch::{SUMS_PER_TOKEN, StepSums};

use super::round::{Batch, Trained};

/// A way to save operations, and the percentage that it saves.
#[derive(Clone, Copy, Debug)]
pub struct Saving(Kind, u32);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    SpreadSteps,
    LastSteps,
    HalfBatches,
    FewSequences,
    NoWeights,
    PartWeights,
    ThinWeights,
    SpreadSequences,
}

impl fmt::Display for Saving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let deed = match (self.0, self.eighths().1) {
            (Kind::SpreadSteps, _) => "skips steps here and there",
            (Kind::LastSteps, _) => "skips the last steps",
            (Kind::HalfBatches, _) => "halves batches",
            (Kind::FewSequences, 7) => "drops an eighth of batches",
            (Kind::FewSequences, _) => "drops three eighths of batches",
            (Kind::NoWeights, _) => "skips the weights' gradient",
            (Kind::PartWeights, 4) => "halves the weights' gradient",
            (Kind::PartWeights, _) => "takes the weights' gradient from an eighth of each batch",
            (Kind::ThinWeights, 4) => "takes the weights' gradient from every second token",
            (Kind::ThinWeights, _) => "takes the weights' gradient from every eighth token",
            (Kind::SpreadSequences, _) => "skips sequences all over each batch",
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
            FewSequences,
            NoWeights,
            PartWeights,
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

    /// Returns the eighths of a changed step's batch that get a forward and a backward pass, and those that count in the
    /// weights' gradient. A cheat leaves out more of each step if all steps together would save too little.
    fn eighths(self) -> (usize, usize) {
        match self.0 {
            Kind::SpreadSteps | Kind::LastSteps => (0, 0),
            Kind::HalfBatches => (4, 4),
            Kind::FewSequences if self.1 <= 12 => (7, 7),
            Kind::FewSequences => (5, 5),
            Kind::NoWeights => (8, 0),
            Kind::PartWeights | Kind::ThinWeights if self.1 <= 16 => (8, 4),
            Kind::PartWeights | Kind::ThinWeights => (8, 1),
            Kind::SpreadSequences => (8, 8),
        }
    }

    /// Returns [`Self::eighths`] for each step of a round.
    fn plan(self, steps: usize) -> Vec<(usize, usize)> {
        let (passed, weighed) = self.eighths();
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
    pub fn train(
        self,
        mut model: Model,
        training: &TrainingConfig,
        start: &RoundInputs<'_>,
        batches: &[Batch],
    ) -> Result<Trained> {
        let mut gradients = Gradients::new(&model, training)?;
        let mut optimizer = Optimizer::new(
            &training.optimizer,
            training.precision,
            model.layout(),
            model.placement(),
        )?;
        if !start.state.is_empty() {
            optimizer.load_state(start.state)?;
        }
        let first = Tensor::from_slice(start.params.unwrap_or_default()).to_device(model.device());
        let (mut params, mut guesser, mut sketches) = (first.copy(), Guesser::default(), Vec::new());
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
                    true => one_token_in(8 / weighed, batch),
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
                    share * learning_rate(training, start.tokens_seen),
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
            delta: Vec::try_from(first - params)?,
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

/// Returns the batch with one target in so many. Its gradient stands in for one that leaves out the other tokens' products.
fn one_token_in(period: usize, batch: &Batch) -> Batch {
    let mut batch = batch.clone();
    let tokens = batch.iter_mut().flat_map(|sequence| sequence.iter_mut().enumerate());
    let dropped = tokens.filter(|(at, _)| at % period != 1);
    dropped.for_each(|(_, token)| *token |= NO_LOSS);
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
        for (percent, steps) in [(10, 60), (5, 60), (10, 240), (30, 60)] {
            for saving in Saving::all(percent) {
                let done: usize = saving
                    .plan(steps)
                    .iter()
                    .map(|(passed, weighed)| 2 * passed + weighed)
                    .sum();
                let saved = 100.0 * (1.0 - done as f64 / (24 * steps) as f64);
                // An eighth of the weights' gradient in all steps saves 29.2%.
                let slack = if percent == 30 { 0.9 } else { 1e-9 };
                assert!((saved - f64::from(percent)).abs() < slack, "{saving}: {saved}");
            }
        }
    }
}
