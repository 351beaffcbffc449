use trainer::sketch::{Flips, StepSums};

use super::*;

const STEPS: usize = 30;
const SUMS: usize = 1920;

/// Returns whether a member computes this part of this step.
type Has<'a> = &'a dyn Fn(usize, usize) -> bool;

fn incomplete_steps(member: &[Sketch], parts: &[PartSums]) -> Vec<usize> {
    let missing = missing_work(member, parts);
    (0..STEPS).filter(|at| missing[*at] > 0.0).collect()
}

/// Returns pseudo-random values with the mean 0 and a variance near 1.
fn random(name: &str) -> Vec<f32> {
    let mut bytes = [0; 3 * SUMS];
    let mut hasher = blake3::Hasher::new();
    hasher.update(name.as_bytes()).finalize_xof().fill(&mut bytes);
    let value = |three: &[u8]| three.iter().map(|byte| f32::from(*byte) / 127.5 - 1.0).sum();
    bytes.chunks(3).map(value).collect()
}

/// Returns the auditor's sums, in which each part has the size that `size` gives.
fn replay(size: impl Fn(usize, usize) -> f32) -> Vec<PartSums> {
    let part = |step, part| {
        let sums = random(&format!("{step} {part}"));
        sums.iter().map(|sum| sum * size(step, part)).collect()
    };
    let step = |step| PartSums((0..8).map(|at| part(step, at)).collect());
    (0..STEPS).map(step).collect()
}

/// Returns the sketches of a member that has the parts that `has` selects. Its rounding noise grows to twice the size of
/// the gradient, and it swings by `swing` times the size of a part.
fn member(parts: &[PartSums], has: Has<'_>, swing: impl Fn(usize) -> f32) -> Vec<Sketch> {
    let direction = random("swing");
    let sketch = |(step, parts): (usize, &PartSums)| {
        let (noise, swing) = (
            random(&format!("noise {step}")),
            swing(step) * (-1f32).powi(step as i32),
        );
        let sum = |i: usize| {
            let own: f32 = (0..8).filter(|at| has(step, *at)).map(|at| parts.0[at][i]).sum();
            own + noise[i] * 0.1 * (1 + step) as f32 + direction[i] * swing
        };
        let (inputs, weights) = (Vec::new(), (0..SUMS).map(sum).collect());
        StepSums { inputs, weights }.sketch()
    };
    parts.iter().enumerate().map(sketch).collect()
}

#[test]
fn noise_bursts_and_small_or_empty_parts_make_no_step_incomplete() {
    let burst = |step: usize| 40.0 * 0.6f32.powi(step.abs_diff(15) as i32);
    let uneven = |step: usize, part: usize| [1.0, 0.0, 0.03, 3.0, 0.3][(step + part) % 5];
    let empty = |step: usize, _| f32::from(step % 7 != 3);
    for parts in [replay(|_, _| 1.0), replay(uneven), replay(empty)] {
        assert_eq!(incomplete_steps(&member(&parts, &|_, _| true, |_| 0.0), &parts), [0; 0]);
        assert_eq!(incomplete_steps(&member(&parts, &|_, _| true, burst), &parts), [0; 0]);
    }
}

#[test]
fn a_round_that_drifts_away_for_good_and_halves_its_share_in_each_step_lacks_nothing() {
    let fading = replay(|step, _| 0.5f32.powi(step.saturating_sub(10) as i32));
    let drifted = member(&fading, &|_, _| true, |_| 0.0);
    assert_eq!(incomplete_steps(&drifted, &replay(|_, _| 1.0)), [0; 0]);
}

#[test]
fn unclear_rounds_are_searched_and_in_a_dispute_noisy_matches_too() {
    for (outcome, weights, is_dispute, expected) in [
        (Outcome::Unclear, 0.2, false, true),
        (Outcome::Match, 0.2, false, false),
        (Outcome::Match, 0.2, true, true),
        (Outcome::Match, 0.02, true, false),
        (Outcome::Mismatch, 0.2, true, false),
    ] {
        let (whole, steps) = (0.3, vec![Flips { inputs: 0.1, weights }; STEPS]);
        let needs = |steps| Weighed::plainly(outcome).needs_parts(&Gap { whole, steps }, is_dispute);
        assert_eq!((needs(steps), needs(Vec::new())), (expected, false), "{outcome:?}");
    }
}

#[test]
fn a_skipped_gradient_and_any_omitted_parts_are_found_in_their_steps() {
    let (parts, steps) = (replay(|_, _| 1.0), [3, 4, 5, 9, 12]);
    let omissions: [(f64, Has<'_>); 3] = [
        (1.0, &|_, _| false),
        (0.5, &|step, part| (step + part) % 2 == 0),
        (0.125, &|step, part| step % 8 != part),
    ];
    for (fraction, has) in omissions {
        let cheat = member(&parts, &|step, part| !steps.contains(&step) || has(step, part), |_| 0.0);
        let expected = (0..STEPS).map(|step| if steps.contains(&step) { fraction } else { 0.0 });
        assert_eq!(missing_work(&cheat, &parts), Vec::from_iter(expected));
    }
}

#[test]
fn an_accusation_needs_more_missing_work_than_the_probes_have_and_never_follows_a_match() {
    let parts = replay(|_, _| 1.0);
    let skipping = |steps: usize| member(&parts, &|step, _| !(5..5 + steps).contains(&step), |_| 0.0);
    for (before, of_member, of_probe, after) in [
        (Outcome::Unclear, 3, 0, Outcome::Mismatch),
        (Outcome::Unclear, 2, 0, Outcome::Unclear),
        (Outcome::Unclear, 6, 2, Outcome::Unclear),
        (Outcome::Match, 9, 0, Outcome::Unclear),
        (Outcome::Match, 4, 2, Outcome::Unclear),
        (Outcome::Match, 1, 0, Outcome::Match),
    ] {
        let sketches = Sketches {
            member: &skipping(of_member),
            probes: &[skipping(0), skipping(of_probe)],
        };
        let mut weighed = Weighed::plainly(before);
        weighed.settle(&sketches, &parts);
        assert_eq!(weighed.outcome, after, "{before:?}, {of_member}, {of_probe}");
    }
}

#[test]
fn a_model_with_very_few_sums_has_no_incomplete_steps() {
    let mut parts = replay(|_, _| 1.0);
    let cheat = member(&parts, &|step, _| step < 5, |_| 0.0);
    for sums in [12, 1, 0] {
        let each = parts.iter_mut().flat_map(|step| &mut step.0);
        each.for_each(|part| part.truncate(sums));
        assert_eq!(incomplete_steps(&cheat, &parts), [0; 0]);
    }
}
