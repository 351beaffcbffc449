//! Finds steps whose gradient of the weights lacks a part of the batch, or all of it.
//!
//! The flips of such a step can be as few as those of an honest burst ([`crate::noise`]). But rounding weakens all parts
//! of a batch alike, and gradually, while an omitted part leaves no trace at all. So in an unclear round, the auditor
//! computes each step's gradient in up to eight parts, and fits the member's signs to them by least squares. The signs
//! of the neighbouring steps join the fit, because they share the swings of a burst. The factor of a part is its *share*.
//!
//! A part is *missing* if it has less than a third of the share of the stronger parts. All parts are missing if the whole
//! batch has no share, although it had one in the last step that was not missing. Either must be far beyond chance. Bursts
//! still make single parts look missing, up to one step's worth in the rounds measured. So an accusation needs three
//! steps' worth, and a twentieth of the round, beyond twice what any probe lacks.
//!
//! A member that leaves out some tokens of every part weakens all parts alike. Its round stays unclear.
//! All parts have the same number of sequences, so a batch of 11 or 13 sequences has only one part.

use trainer::sketch::{PartSums, Sketch};

use self::fit::{Share, fit};
use crate::noise::{Gap, Outcome, SHARP, Weighed};

mod fit;

/// A share counts as missing below this fraction of the usual one, if it is also [`SURE`] standard errors lower.
const MISSING: f64 = 1.0 / 3.0;
const SURE: f64 = 5.0;
/// A whole batch has no share within this many standard errors of 0. A burst can halve the share from step to step.
const NEAR_ZERO: f64 = 3.0;
/// The steps before and after a step that join its fit.
const NEIGHBOURS: usize = 4;
/// A step is suspect if more of its weights' signs differ. A missing eighth of the batch flips about twice as many.
const SUSPECT_FLIPS: f64 = 0.05;
/// The missing work that an accusation needs: in steps, and as a share of the round.
const ENOUGH_STEPS: usize = 3;
const ENOUGH_SHARE: f64 = 0.05;

/// The sketches of one round, from several computations.
pub struct Sketches<'a> {
    pub member: &'a [Sketch],
    /// The probes omit nothing, so any work that they seem to lack is due to rounding.
    pub probes: &'a [Vec<Sketch>],
}

impl Weighed {
    /// Returns whether the round must be searched for missing parts.
    ///
    /// A voter in a dispute also searches a noisy round that matches, so that it does not refute an honest accuser.
    #[must_use]
    pub fn needs_parts(&self, claim: &Gap, is_dispute: bool) -> bool {
        let suspects = claim.steps.iter().filter(|flips| flips.weights > SUSPECT_FLIPS);
        let is_open = match self.outcome {
            Outcome::Mismatch => false,
            Outcome::Unclear => true,
            Outcome::Match | Outcome::TooNoisy => is_dispute && suspects.count() >= ENOUGH_STEPS,
        };
        is_open && claim.whole > SHARP && claim.steps.len() >= ENOUGH_STEPS
    }

    /// Turns an unclear round that lacks enough work into a mismatch. A match that lacks half as much becomes unclear.
    pub fn settle(&mut self, sketches: &Sketches<'_>, parts: &[PartSums]) {
        let missing = missing_work(sketches.member, parts);
        let of_probe = |probe: &Vec<Sketch>| missing_work(probe, parts).iter().sum();
        let found: f64 = missing.iter().sum();
        let beyond = found - 2.0 * sketches.probes.iter().map(of_probe).fold(0.0, f64::max);
        let enough = (ENOUGH_SHARE * missing.len() as f64).max(ENOUGH_STEPS as f64);
        self.outcome = match self.outcome {
            Outcome::Unclear if beyond >= enough => Outcome::Mismatch,
            Outcome::Match | Outcome::TooNoisy if found.max(2.0 * beyond) >= enough => Outcome::Unclear,
            other => other,
        };
        self.missing = Some(missing);
    }
}

/// Returns the fraction of each step's batch that is missing.
fn missing_work(member: &[Sketch], parts: &[PartSums]) -> Vec<f64> {
    let sums = parts.first().and_then(|step| step.0.first()).map_or(0, Vec::len);
    let sign = |is_positive| if is_positive { 1.0 } else { -1.0 };
    let claimed = |sketch: &Sketch| sketch.weight_signs().take(sums).map(sign).collect();
    let replayed = |step: &PartSums| (0..sums).map(|i| sign(total(step, i) > 0.0)).collect();
    let claimed: Vec<Vec<f64>> = member.iter().map(claimed).collect();
    let replayed: Vec<Vec<f64>> = parts.iter().map(replayed).collect();

    let (mut missing, mut usual) = (Vec::new(), 0.0);
    for (at, (signs, step)) in claimed.iter().zip(parts).enumerate() {
        // The member's later signs stay out: a guess may repeat the honest step before it, which would then look empty.
        let before = at.saturating_sub(NEIGHBOURS)..at;
        let neighbours = claimed[before.clone()].iter().chain(&replayed[before]);
        let neighbours: Vec<&[f64]> = neighbours
            .chain(replayed[at + 1..].iter().take(NEIGHBOURS))
            .map(Vec::as_slice)
            .collect();
        let parts = scaled(step, sums);
        let whole = (0..sums).map(|i| parts.iter().map(|part| part[i]).sum()).collect();
        let whole = fit(signs, &[whole], &neighbours)[0];
        if is_missing(whole, usual) && whole.factor < NEAR_ZERO * whole.error {
            missing.push(1.0);
        } else {
            usual = whole.least();
            missing.push(missing_parts(&fit(signs, &parts, &neighbours)));
        }
    }
    missing
}

fn total(step: &PartSums, i: usize) -> f64 {
    step.0.iter().map(|part| f64::from(part[i])).sum()
}

/// Returns the parts with each sum divided by its size in all parts. A sign says little about the parts where the total
/// is far from 0, and this gives such sums little weight.
fn scaled(step: &PartSums, sums: usize) -> Vec<Vec<f64>> {
    let squares = |i: usize| step.0.iter().map(|part| f64::from(part[i]).powi(2)).sum::<f64>();
    let size = |i| (total(step, i).powi(2) + squares(i)).sqrt().max(f64::MIN_POSITIVE);
    let sizes: Vec<f64> = (0..sums).map(size).collect();
    let scale = |part: &Vec<f32>| {
        part.iter()
            .zip(&sizes)
            .map(|(sum, size)| f64::from(*sum) / size)
            .collect()
    };
    step.0.iter().map(scale).collect()
}

/// Returns the fraction of these parts that is missing.
fn missing_parts(shares: &[Share]) -> f64 {
    let mut least: Vec<f64> = shares.iter().map(|share| share.least()).collect();
    least.sort_by(f64::total_cmp);
    let stronger = &least[least.len() / 2..];
    let usual = stronger.iter().sum::<f64>() / stronger.len() as f64;
    shares.iter().filter(|share| is_missing(**share, usual)).count() as f64 / shares.len() as f64
}

fn is_missing(share: Share, usual: f64) -> bool {
    let factor = share.factor.max(0.0);
    factor < MISSING * usual && factor + SURE * share.error < usual
}

#[cfg(test)]
mod tests;
