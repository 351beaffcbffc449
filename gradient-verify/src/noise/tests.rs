#![allow(clippy::unwrap_used)]

use super::*;

const BOUND: f64 = 0.24;

/// Returns a round of 60 steps whose flips grow evenly to `last`.
fn growing(whole: f64, last: f64) -> Gap {
    let step = |at: u32| Flips {
        inputs: last * f64::from(at) / 59.0,
        weights: last * f64::from(at) / 59.0,
    };
    Gap {
        whole,
        steps: (0..60).map(step).collect(),
    }
}

fn without_sketches(whole: f64) -> Gap {
    Gap::new(whole, &[], &[])
}

fn guessing(mut gap: Gap, steps: impl IntoIterator<Item = usize>) -> Gap {
    for at in steps {
        gap.steps[at] = Flips {
            inputs: 0.5,
            weights: 0.5,
        };
    }
    gap
}

/// Returns the outcome and the number of probes. An audit that takes more probes than given fails the test.
fn weighed(claim: &Gap, known: Option<&Gap>, probes: &[&Gap]) -> (Outcome, u32) {
    let found = weigh(claim, BOUND, known, &mut |number| {
        Ok::<_, ()>(probes[number as usize].clone())
    })
    .unwrap();
    (found.outcome, found.probes)
}

#[test]
fn a_calm_round_and_a_wrong_first_step_need_no_probe() {
    assert_eq!(weighed(&growing(0.2, 0.1), None, &[]), (Outcome::Match, 0));
    let other_data = guessing(growing(1.0, 0.5), 0..60);
    assert_eq!(weighed(&other_data, None, &[]), (Outcome::Mismatch, 0));
}

#[test]
fn a_round_far_beyond_the_bound_matches_if_the_auditors_own_replays_differ_as_much() {
    let (claim, noise) = (growing(0.45, 0.25), growing(0.4, 0.22));
    assert_eq!(weighed(&claim, None, &[&noise]), (Outcome::Match, 1));
    let [claim, noise] = [0.36, 0.3].map(without_sketches);
    assert_eq!(weighed(&claim, None, &[&noise]), (Outcome::Match, 1));
}

#[test]
fn one_probe_that_found_little_noise_by_chance_convicts_nobody() {
    let [claim, lucky, usual] = [0.7, 0.02, 0.58].map(without_sketches);
    assert_eq!(weighed(&claim, None, &[&lucky, &usual]), (Outcome::Match, 2));
    assert_eq!(weighed(&claim, None, &[&lucky, &lucky]), (Outcome::Mismatch, 2));
}

#[test]
fn a_burst_that_all_probes_miss_or_have_later_accuses_nobody() {
    // The figures are those of honest rounds in bf16.
    let (calm, mut burst) = (growing(0.17, 0.08), growing(0.09, 0.08));
    burst.steps[30..45].fill(Flips {
        inputs: 0.29,
        weights: 0.61,
    });
    assert_eq!(weighed(&burst, None, &[&calm; 3]), (Outcome::Unclear, 3));
    let (late, mut early) = (growing(0.45, 0.25), growing(0.71, 0.32));
    early.steps[15..].fill(Flips {
        inputs: 0.32,
        weights: 0.44,
    });
    assert_eq!(weighed(&early, None, &[&late; 3]), (Outcome::Unclear, 3));
}

#[test]
fn sketches_convict_a_member_whose_whole_round_is_within_the_noise() {
    let noise = growing(0.4, 0.22);
    let claim = guessing(noise.clone(), 54..60);
    assert_eq!(weighed(&claim, None, &[&noise; 3]), (Outcome::Mismatch, 3));
    assert_eq!(claim.false_steps(&noise), Vec::from_iter(54..60));
    let most_steps = guessing(noise.clone(), 1..60);
    assert_eq!(weighed(&most_steps, None, &[&noise]), (Outcome::Mismatch, 1));
    let spike = guessing(noise.clone(), 40..42);
    assert_eq!(weighed(&spike, None, &[&noise]), (Outcome::Match, 1));
}

#[test]
fn a_member_between_match_and_mismatch_is_neither_accused_nor_confirmed() {
    let (claim, noise) = (without_sketches(0.35), without_sketches(0.2));
    assert_eq!(weighed(&claim, None, &[&noise; 3]), (Outcome::Unclear, 3));
}

#[test]
fn a_round_in_which_a_guess_would_pass_confirms_nobody_but_zeros_still_fail() {
    let noise = without_sketches(0.65);
    assert_eq!(weighed(&noise, None, &[&noise]), (Outcome::TooNoisy, 1));
    assert_eq!(weighed(&noise, Some(&noise), &[&noise]), (Outcome::TooNoisy, 1));
    assert_eq!(weighed(&without_sketches(1.0), None, &[&noise; 3]).0, Outcome::Mismatch);
    // Sketches still prove the work of such a round, unless they are that noisy, too.
    let sketched = growing(0.65, 0.4);
    assert_eq!(weighed(&sketched, None, &[&sketched]), (Outcome::Match, 1));
    let blind = guessing(sketched, 10..11);
    assert_eq!(weighed(&blind, None, &[&blind]), (Outcome::TooNoisy, 1));
}

#[test]
fn a_member_finds_no_edge_between_a_match_and_a_mismatch() {
    let calm = growing(0.05, 0.02);
    let with_flips = |steps: std::ops::Range<usize>, inputs| {
        let mut claim = calm.clone();
        claim.steps[steps].iter_mut().for_each(|flips| flips.inputs = inputs);
        claim
    };
    let claims: [&dyn Fn(f64) -> Gap; 3] = [
        &|flips| with_flips(0..1, flips),
        &|flips| with_flips(30..40, flips),
        &|whole| Gap { whole, ..calm.clone() },
    ];
    for claim in claims {
        let outcome = |hundredths| weighed(&claim(f64::from(hundredths) / 100.0), None, &[&calm; 3]).0;
        let outcomes: Vec<Outcome> = (2..50).map(outcome).collect();
        let runs: Vec<&[Outcome]> = outcomes.chunk_by(|a, b| a == b).collect();
        let firsts: Vec<Outcome> = runs.iter().map(|run| run[0]).collect();
        assert_eq!(firsts, [Outcome::Match, Outcome::Unclear, Outcome::Mismatch]);
        assert!(runs[1].len() >= 4);
    }
    // An auditor with the member's kernels must not refute the others.
    let exact = guessing(growing(0.0, 0.0), 0..60);
    assert_eq!(weighed(&exact, None, &[]), (Outcome::Unclear, 0));
}

#[test]
fn a_member_that_provokes_three_probes_leaves_only_the_first_in_memory() {
    let (probes, mut memory) = ([0.2, 0.21, 0.22].map(without_sketches), NoiseMemory::default());
    let found = weigh(&without_sketches(0.4), BOUND, None, &mut |number| {
        Ok::<_, ()>(probes[number as usize].clone())
    });
    memory.keep(100, 60, &found.unwrap());
    assert_eq!(memory.recall(100, 60).as_ref(), Some(&probes[0]));
}

#[test]
fn remembered_noise_saves_the_probe_of_a_match_and_never_accuses() {
    let (calm, wild) = (growing(0.1, 0.05), growing(0.4, 0.22));
    assert_eq!(weighed(&wild, Some(&wild), &[]), (Outcome::Match, 0));
    assert_eq!(weighed(&wild, Some(&calm), &[&wild]), (Outcome::Match, 1));
}

#[test]
fn noise_is_remembered_for_near_rounds_that_are_no_shorter_and_for_twenty_audits() {
    let (noise, mut memory) = (growing(0.4, 0.22), NoiseMemory::default());
    let measured = weigh(&noise, BOUND, None, &mut |_| Ok::<_, ()>(noise.clone())).unwrap();
    memory.keep(1000, 60, &measured);
    for (round, steps) in [(1000, 59), (1251, 60), (749, 60)] {
        assert_eq!(memory.recall(round, steps), None);
    }
    let recalled = weigh(&noise, BOUND, Some(&noise), &mut |_| Err(())).unwrap();
    for _ in 0..20 {
        assert_eq!(memory.recall(1250, 240).as_ref(), Some(&noise));
        memory.keep(1250, 240, &recalled);
    }
    assert_eq!(memory.recall(1250, 240), None);
    (1..100).for_each(|steps| memory.keep(1000, steps, &measured));
    assert_eq!(memory.0.len(), NoiseMemory::MOST);
}
