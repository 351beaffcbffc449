//! Tells rounding from cheating.
//!
//! Two honest machines round differently, and training amplifies the difference from step to step. How much depends on
//! the model, the learning rate, the text and the round, so no fixed bound is right. An auditor therefore measures the
//! *noise* of the very round before it accuses: it replays the round again with a little
//! [`Jitter`](trainer::sketch::Jitter) (a *probe*), and compares its own two results. Probes start from agreed data, so
//! a member cannot make its rounds look noisy.
//!
//! A [`Gap`] has three kinds of measures: the distance of the whole round, and each step's two
//! [`Flips`]. Each measure has a floor, up to which it never counts. Above the floor, its *excess* is how far it lies
//! beyond the noise, in units of that noise. Of the steps, the worst thirtieth is ignored, because honest steps differ
//! much now and then.
//!
//! | largest excess | outcome |
//! |---|---|
//! | up to 0.5 | [`Outcome::Match`], or [`Outcome::TooNoisy`] if a guess would be as near |
//! | up to 1, after three probes | [`Outcome::Unclear`] |
//! | above 30 after one probe, 3 after two, or 1 after three | [`Outcome::Mismatch`] |
//!
//! A round is also a mismatch if most of its steps have an excess above 1 after any probe, or if its first step is wrong.
//!
//! The zone between match and mismatch protects honest accusers: a member cannot aim at a distance that one auditor
//! calls false and the voters call right. `launch/lab/results/audits.md` has the measurements behind these numbers.

use std::ops::RangeInclusive;

use trainer::sketch::{Flips, Sketch};

const MATCH: f64 = 0.5;
const MISMATCH: f64 = 1.0;
/// The excess above which a round is a mismatch, after each probe. A single probe may find little noise by chance.
const ENOUGH: [f64; 3] = [30.0, 3.0, MISMATCH];

/// The floors of a step's flips. The floor of the whole distance is the run's `verification.max_distance`.
const FLOOR: Flips = Flips {
    inputs: 0.15,
    weights: 0.15,
};
/// The ranges of the excess's unit. Their upper ends keep zeros (distance 1) and guesses (flips 0.5) beyond reach in
/// noisy rounds. The lower end allows for the few signs that a sketch has.
const WHOLE_UNIT: RangeInclusive<f64> = 0.0..=0.3;
const FLIPS_UNIT: RangeInclusive<f64> = 0.05..=0.12;
/// One in this many steps is ignored. A member that saves a tenth of its work changes three times as many.
const OUTLIERS: usize = 30;
/// The noise of a step is the largest up to this many steps later, since it sets in earlier in some replays.
const EARLY: usize = 3;
/// Up to this distance of the whole round, sketches have nothing to add.
const SHARP: f64 = 0.01;
/// A round proves nothing if its noise exceeds these values: in the weights' flips of half of its steps, or without
/// sketches in the whole distance.
const BLIND_FLIPS: f64 = 0.38;
const BLIND_WHOLE: f64 = 0.6;

/// How far two computations of one round are apart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Gap {
    /// The relative distance of the pseudo-gradients ([`crate::verdict::Distance`]).
    pub whole: f64,
    /// The flips between the sketches of each step. Empty in a run without sketches.
    pub steps: Vec<Flips>,
}

/// What an audit says about a member's round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    Match,
    /// Rounding explains the difference, but would hide false work as well. This confirms nobody, and refutes an
    /// accusation.
    TooNoisy,
    /// The difference is too large for a match, and too small for an accusation.
    Unclear,
    Mismatch,
}

impl Outcome {
    /// One word for `--json`.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Match => "match",
            Self::TooNoisy => "too_noisy",
            Self::Unclear => "unclear",
            Self::Mismatch => "mismatch",
        }
    }
}

/// An outcome, and what it rests on.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Weighed {
    pub outcome: Outcome,
    /// The widest gap between the auditor's own replays, if the outcome needed it.
    pub noise: Option<Gap>,
    pub probes: u32,
}

impl Weighed {
    /// Returns an outcome that needed no noise.
    #[must_use]
    pub fn plainly(outcome: Outcome) -> Self {
        Self {
            outcome,
            noise: None,
            probes: 0,
        }
    }
}

impl Gap {
    #[must_use]
    pub fn new(whole: f64, sketches: &[Sketch], others: &[Sketch]) -> Self {
        let steps = sketches.iter().zip(others).map(|(a, b)| a.flips(b)).collect();
        Self { whole, steps }
    }

    /// Returns the largest excess of this gap over `noise`, or 0 if all measures are within their floors.
    #[must_use]
    pub fn excess(&self, noise: &Self, bound: f64) -> f64 {
        let mut steps = self.step_excesses(noise);
        steps.sort_by(|a, b| b.total_cmp(a));
        let of_steps = steps.get(steps.len() / OUTLIERS).copied().unwrap_or(0.0);
        excess(self.whole, noise.whole, bound, WHOLE_UNIT).max(of_steps)
    }

    /// Returns the steps, counted from 0, that differ by more than `noise` explains.
    #[must_use]
    pub fn false_steps(&self, noise: &Self) -> Vec<usize> {
        let each = self.step_excesses(noise).into_iter().enumerate();
        each.filter(|(_, excess)| *excess > MISMATCH)
            .map(|(at, _)| at)
            .collect()
    }

    fn step_excesses(&self, noise: &Self) -> Vec<f64> {
        if self.whole <= SHARP {
            return Vec::new();
        }
        let mut later = noise.steps.iter().copied();
        let mut level = later.by_ref().take(EARLY).fold(Flips::default(), wider);
        let of_step = |flips: &Flips| {
            level = later.next().into_iter().fold(level, wider);
            let inputs = excess(flips.inputs, level.inputs, FLOOR.inputs, FLIPS_UNIT);
            inputs.max(excess(flips.weights, level.weights, FLOOR.weights, FLIPS_UNIT))
        };
        self.steps.iter().map(of_step).collect()
    }

    /// Returns whether the first step differs. No rounding has grown by then.
    fn starts_wrong(&self) -> bool {
        let is_wrong = |first: &Flips| first.inputs > 2.0 * FLOOR.inputs && first.weights > FLOOR.weights;
        self.whole > SHARP && self.steps.first().is_some_and(is_wrong)
    }

    /// Returns whether a guess would be within this noise.
    fn is_blind(&self) -> bool {
        let blind = self.steps.iter().filter(|flips| flips.weights > BLIND_FLIPS).count();
        match self.steps.len() {
            0 => self.whole > BLIND_WHOLE,
            steps => 2 * blind > steps,
        }
    }

    fn widened(self, other: Self) -> Self {
        let steps = self.steps.into_iter().zip(other.steps);
        Self {
            whole: self.whole.max(other.whole),
            steps: steps.map(|(a, b)| wider(a, b)).collect(),
        }
    }
}

fn wider(a: Flips, b: Flips) -> Flips {
    Flips {
        inputs: a.inputs.max(b.inputs),
        weights: a.weights.max(b.weights),
    }
}

fn excess(found: f64, noise: f64, floor: f64, unit: RangeInclusive<f64>) -> f64 {
    match found <= floor.max(noise) {
        true => 0.0,
        false if found.is_nan() => f64::INFINITY,
        false => (found - noise) / noise.clamp(*unit.start(), *unit.end()),
    }
}

/// Decides about a member whose round has the gap `claim` from the auditor's replay.
///
/// `known` is the noise of a similar round. It saves the probe for a match, and never leads to another outcome. `probe`
/// replays the round with the jitter of that number, and returns the gap from the first replay.
///
/// # Errors
/// A probe failed.
pub fn weigh<E>(
    claim: &Gap,
    bound: f64,
    known: Option<&Gap>,
    probe: &mut dyn FnMut(u32) -> Result<Gap, E>,
) -> Result<Weighed, E> {
    if claim.excess(&Gap::default(), bound) == 0.0 {
        return Ok(Weighed::plainly(Outcome::Match));
    }
    if claim.starts_wrong() {
        return Ok(Weighed::plainly(Outcome::Mismatch));
    }
    let weighed = |outcome, noise, probes| Weighed {
        outcome,
        noise: Some(noise),
        probes,
    };
    if let Some(known) = known.filter(|known| !known.is_blind() && claim.excess(known, bound) <= MATCH) {
        return Ok(weighed(Outcome::Match, known.clone(), 0));
    }
    let (mut noise, mut probes) = (probe(0)?, 1);
    loop {
        let is_mostly_false = 2 * claim.false_steps(&noise).len() > claim.steps.len();
        let outcome = match claim.excess(&noise, bound) {
            excess if excess <= MATCH && noise.is_blind() => Outcome::TooNoisy,
            excess if excess <= MATCH => Outcome::Match,
            excess if excess > ENOUGH[probes as usize - 1] || is_mostly_false => Outcome::Mismatch,
            _ if probes as usize == ENOUGH.len() => Outcome::Unclear,
            _ => {
                noise = noise.widened(probe(probes)?);
                probes += 1;
                continue;
            }
        };
        return Ok(weighed(outcome, noise, probes));
    }
}

/// The noise that an auditor has measured lately. With it, most audits that match cost one replay.
#[derive(Clone, Debug, Default)]
pub struct NoiseMemory(Vec<Measured>);

#[derive(Clone, Debug)]
struct Measured {
    round: u64,
    steps: u32,
    noise: Gap,
    uses_left: u32,
}

impl NoiseMemory {
    /// A measurement serves this many audits.
    const USES: u32 = 20;
    /// The most measurements, for members that take different numbers of steps.
    const MOST: usize = 8;

    /// Returns the noise of a round that had at most as many steps. Noise changes fast at the start of a run and slowly
    /// later, so a measurement lasts for a quarter of the run's age.
    pub fn recall(&mut self, round: u64, steps: u32) -> Option<Gap> {
        let fits = |one: &&mut Measured| one.steps <= steps && round.abs_diff(one.round) <= one.round / 4;
        self.0.retain(|one| one.uses_left > 0);
        let best = self.0.iter_mut().filter(fits).max_by_key(|one| one.steps)?;
        best.uses_left -= 1;
        Some(best.noise.clone())
    }

    /// Keeps the noise that an audit has measured, if it has.
    pub fn keep(&mut self, round: u64, steps: u32, weighed: &Weighed) {
        let Some(noise) = weighed.noise.clone().filter(|_| weighed.probes > 0) else {
            return;
        };
        self.0.retain(|one| one.steps != steps);
        self.0.drain(..self.0.len().saturating_sub(Self::MOST - 1));
        self.0.push(Measured {
            round,
            steps,
            noise,
            uses_left: Self::USES,
        });
    }
}

#[cfg(test)]
mod tests;
