//! Tells rounding from cheating.
//!
//! Two honest machines round differently, and training amplifies the difference from step to step. How much depends on
//! the model, the learning rate, the text and the round, so no fixed bound is right. An auditor therefore measures the
//! *noise* of the very round before it accuses: it replays the round again with a little
//! [`Jitter`](trainer::sketch::Jitter) (a *probe*), and compares its own two results. Probes start from agreed data, so
//! a member cannot make its rounds look noisy.
//!
//! A [`Gap`] has three kinds of measures: the distance of the whole round, and each step's two [`Flips`]. A measure's
//! *excess* is how far it lies beyond the noise, in units of that noise. Each measure has a floor, up to which it is a
//! match whatever the noise. The rule ignores the worst step in thirty, because honest steps differ much now and then.
//! The first step always counts.
//!
//! A round is a [`Outcome::Match`] if no excess is above 0.5, or [`Outcome::TooNoisy`] if a guess would be as near.
//!
//! An accusation needs more, because rounding also causes bursts: for some dozen steps, the weights' gradient of one
//! replay swings against that of another. A burst may come early, late or not at all, so all probes can miss it.
//! Therefore only the whole distance and the inputs' flips can accuse, and these flips are measured against the worst
//! step of any probe, and never accuse up to 0.36. A round is a [`Outcome::Mismatch`] if
//!
//! - that excess is above 30 after one probe, above 3 after two, or above 1 after three;
//! - or it is above 1 in most steps;
//! - or the first step is a guess, which needs no probe.
//!
//! All other rounds are [`Outcome::Unclear`] after three probes, unless [`crate::omissions`] finds what they lack. So is,
//! at once, a round whose work is right within 1% and whose sketches are false.
//!
//! The zone between match and mismatch makes it harder for a member to aim at a distance that one auditor calls false and
//! the voters call right. `launch/lab/results/audits.md` has the measurements behind these numbers.
//!
//! **Limits.** A wrong accusation needs a burst that moves the whole round or wipes out its gradients at once, and that
//! all probes miss. A member that can compute with two kinds of kernels can aim its work or its trace between them, so
//! that the voters refute an honest accuser, who gets a strike. So can a member that sends zeros in a round that is too
//! noisy to judge.

use trainer::sketch::{Flips, Sketch};

const MATCH: f64 = 0.5;
const MISMATCH: f64 = 1.0;
/// The excess above which a round is a mismatch, after each probe. A single probe may find little noise by chance.
const ENOUGH: [f64; 3] = [30.0, 3.0, MISMATCH];

/// The floor of a step's flips. The floor of the whole distance is the run's `verification.max_distance`.
const FLIPS_FLOOR: f64 = 0.135;
/// The largest units of the excess. They keep zeros (distance 1) and guesses (flips 0.5) beyond reach in most noisy rounds.
const WHOLE_UNIT: f64 = 0.3;
const FLIPS_UNIT: f64 = 0.12;
/// Flips of the inputs that rounding causes only if it moves the whole round far.
const GUESS: f64 = 0.36;
/// One in this many steps is ignored. A member that saves a tenth of its work changes three times as many.
const OUTLIERS: usize = 30;
/// The noise of a step is the largest up to this many steps later, since it sets in earlier in some replays.
const EARLY: usize = 3;
/// Up to this distance of the whole round, false sketches accuse nobody.
pub(crate) const SHARP: f64 = 0.01;
/// A round confirms nobody if its noise exceeds these flips in most steps, or this whole distance.
const BLIND_FLIPS: f64 = 0.5 - FLIPS_UNIT;
const BLIND_WHOLE: f64 = 0.8;
const BLIND_WITHOUT_SKETCHES: f64 = 0.6;

/// How far two computations of one round are apart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Gap {
    /// The relative distance of the pseudo-gradients ([`crate::verdict::Distance`]).
    pub whole: f64,
    /// The flips between the sketches of each step. Empty in a run without sketches.
    pub steps: Vec<Flips>,
}

/// The result of an audit, from the best for the member to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
pub struct Weighed {
    pub outcome: Outcome,
    /// The widest gap between the auditor's own replays, if the outcome needed it.
    pub noise: Option<Gap>,
    pub probes: u32,
    /// The fraction of each step's batch that the member's gradient lacks, if the auditor has searched for it
    /// ([`crate::omissions`]).
    pub missing: Option<Vec<f64>>,
    /// The first probe's gap. Only it is remembered, because a member can provoke the others, which find more noise.
    first: Option<Gap>,
}

impl Weighed {
    /// Returns an outcome that needed no noise.
    #[must_use]
    pub fn plainly(outcome: Outcome) -> Self {
        Self {
            outcome,
            noise: None,
            probes: 0,
            missing: None,
            first: None,
        }
    }

    /// Returns the cost of the audit, in replays. The search for missing parts costs two.
    #[must_use]
    pub fn replays(&self) -> u32 {
        1 + self.probes + 2 * u32::from(self.missing.is_some())
    }
}

impl Gap {
    #[must_use]
    pub fn new(whole: f64, sketches: &[Sketch], others: &[Sketch]) -> Self {
        let steps = sketches.iter().zip(others).map(|(a, b)| a.flips(b)).collect();
        Self { whole, steps }
    }

    /// Returns the largest excess of this gap over `noise`, which decides about a match.
    #[must_use]
    pub fn excess(&self, noise: &Self, bound: f64) -> f64 {
        let of = |found, level| excess(found, level, FLIPS_FLOOR, FLIPS_UNIT);
        let of_step =
            |(flips, level): (&Flips, Flips)| of(flips.inputs, level.inputs).max(of(flips.weights, level.weights));
        self.largest(
            noise,
            bound,
            self.steps.iter().zip(noise.levels()).map(of_step).collect(),
        )
    }

    /// Returns the steps, counted from 0, that differ by more than rounding can explain in a round with this noise.
    #[must_use]
    pub fn false_steps(&self, noise: &Self) -> Vec<usize> {
        let each = self.accusing_steps(noise).into_iter().enumerate();
        each.filter(|(_, excess)| *excess > MISMATCH)
            .map(|(at, _)| at)
            .collect()
    }

    pub(crate) fn begins_with_guess(&self) -> bool {
        self.steps.first().is_some_and(|first| first.inputs > GUESS)
    }

    /// Returns the excess of each step that counts for an accusation.
    fn accusing_steps(&self, noise: &Self) -> Vec<f64> {
        let worst = noise
            .steps
            .iter()
            .map(|flips| flips.inputs)
            .fold(GUESS - FLIPS_UNIT, f64::max);
        self.steps
            .iter()
            .map(|flips| (flips.inputs - worst) / FLIPS_UNIT)
            .collect()
    }

    /// Returns the largest of the whole distance's excess and the steps' excesses, without the outliers.
    fn largest(&self, noise: &Self, bound: f64, mut steps: Vec<f64>) -> f64 {
        let first = steps.first().copied().unwrap_or(0.0);
        steps.sort_by(|a, b| b.total_cmp(a));
        let of_steps = steps
            .get(steps.len() / OUTLIERS)
            .map_or(first, |worst| worst.max(first));
        excess(self.whole, noise.whole, bound, WHOLE_UNIT).max(of_steps)
    }

    /// Returns the noise that is allowed for each step, without end: the largest so far.
    fn levels(&self) -> impl Iterator<Item = Flips> {
        let mut later = self.steps.iter().copied();
        let mut level = later.by_ref().take(EARLY).fold(Flips::default(), wider);
        std::iter::repeat_with(move || {
            level = later.next().into_iter().fold(level, wider);
            level
        })
    }

    /// Returns whether a guess would be within this noise.
    fn is_blind(&self) -> bool {
        let is_blind = |level: &Flips| level.inputs.min(level.weights) > BLIND_FLIPS;
        match self.steps.len() {
            0 => self.whole > BLIND_WITHOUT_SKETCHES,
            steps => self.whole > BLIND_WHOLE || 2 * self.levels().take(steps).filter(is_blind).count() > steps,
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

/// The noise counts as so large at least that the floor is a match. The excess then has no jump at which a member could
/// aim.
fn excess(found: f64, noise: f64, floor: f64, largest_unit: f64) -> f64 {
    let noise = noise.max(floor - MATCH * (floor / (1.0 + MATCH)).min(largest_unit));
    match (found - noise) / noise.min(largest_unit) {
        _ if found <= noise => 0.0,
        beyond if found <= floor => beyond.min(MATCH),
        beyond if beyond.is_nan() => f64::INFINITY,
        beyond => beyond,
    }
}

/// Decides about a member whose round has the gap `claim` from the auditor's replay.
///
/// `known` is the noise of a similar round. It can show a match without a probe, and never accuses. `probe`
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
    if claim.excess(&Gap::default(), bound) <= MATCH {
        return Ok(Weighed::plainly(Outcome::Match));
    }
    if claim.whole <= SHARP.min(bound) {
        return Ok(Weighed::plainly(Outcome::Unclear));
    }
    if claim.begins_with_guess() {
        return Ok(Weighed::plainly(Outcome::Mismatch));
    }
    if let Some(known) = known.filter(|known| !known.is_blind() && claim.excess(known, bound) <= MATCH) {
        return Ok(Weighed {
            noise: Some(known.clone()),
            ..Weighed::plainly(Outcome::Match)
        });
    }
    let first = probe(0)?;
    let (mut noise, mut probes) = (first.clone(), 1);
    loop {
        let is_mostly_false = 2 * claim.false_steps(&noise).len() > claim.steps.len();
        let accusing = claim.largest(&noise, bound, claim.accusing_steps(&noise));
        let outcome = match claim.excess(&noise, bound) {
            excess if excess <= MATCH && noise.is_blind() => Outcome::TooNoisy,
            excess if excess <= MATCH => Outcome::Match,
            _ if accusing > ENOUGH[probes as usize - 1] || is_mostly_false => Outcome::Mismatch,
            _ if probes as usize == ENOUGH.len() => Outcome::Unclear,
            _ => {
                noise = noise.widened(probe(probes)?);
                probes += 1;
                continue;
            }
        };
        return Ok(Weighed {
            outcome,
            noise: Some(noise),
            probes,
            missing: None,
            first: Some(first),
        });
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
        let Some(noise) = weighed.first.clone() else {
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
