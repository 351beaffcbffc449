//! The local round: it learns, repeats itself bit for bit, stops when time or batches run out, and refuses what it
//! cannot use.

use tch::{Device, Tensor};
use trainer::config::{
    Family, InnerState, LoraConfig, ModelConfig, OptimizerKind, Precision, RampConfig, RopeScaling, TrainingConfig,
};
use trainer::eval::validation_loss;
use trainer::generate::{GenerateOptions, generate};
use trainer::local_round::{LocalError, LocalRound, RoundInputs, set_threads, sketched_round, trace_root};
use trainer::model::{Layout, Model, init_adapters, init_flat, merge_adapters};

fn tiny() -> ModelConfig {
    ModelConfig {
        vocab_size: 64,
        dim: 32,
        layers: 2,
        heads: 4,
        kv_heads: 2,
        ffn: 64,
        max_seq_len: 32,
        ..ModelConfig::demo()
    }
}

fn training(kind: OptimizerKind, steps: u32) -> TrainingConfig {
    let mut training = TrainingConfig {
        seq_len: 16,
        batch_sequences: 4,
        max_inner_steps: steps,
        ..TrainingConfig::default()
    };
    training.optimizer.kind = kind;
    training.optimizer.lr = 5e-3;
    training.schedule.warmup_tokens = 0;
    training
}

/// Returns four sequences of 17 tokens, which depend on `salt`.
fn batch(salt: u32) -> Vec<Vec<u32>> {
    (0..4)
        .map(|i| (0..17).map(|j| (salt + i * 31 + j * j * (i + 3) + j) % 64).collect())
        .collect()
}

/// Trains a round from `params` with no time limit and a fresh optimizer.
fn round(
    training: &TrainingConfig,
    params: &[f32],
    batches: &mut dyn FnMut(u32) -> Option<Vec<Vec<u32>>>,
) -> Result<LocalRound, LocalError> {
    round_with(training, params, &[], batches)
}

fn round_with(
    training: &TrainingConfig,
    params: &[f32],
    state: &[f32],
    batches: &mut dyn FnMut(u32) -> Option<Vec<Vec<u32>>>,
) -> Result<LocalRound, LocalError> {
    set_threads(1);
    let mut model = Model::new(&tiny(), Device::Cpu).unwrap();
    let (mut keep_going, mut observe) = (|_| true, |_, _| ());
    let inputs = RoundInputs {
        params: Some(params),
        state,
        tokens_seen: 0,
        batches,
        keep_going: &mut keep_going,
        observe: &mut observe,
    };
    sketched_round(&mut model, training, inputs, None).map(|(round, _)| round)
}

fn trained(params: &[f32], round: &LocalRound) -> Vec<f32> {
    params
        .iter()
        .zip(&round.pseudo_gradient)
        .map(|(params, change)| params - change)
        .collect()
}

#[test]
fn with_carry_many_rounds_are_one_long_one() {
    for kind in [OptimizerKind::Muon, OptimizerKind::AdamW, OptimizerKind::Sgd] {
        let mut training = training(kind, 5);
        training.optimizer.state = InnerState::Carry;
        let start = init_flat(&tiny(), 1);
        let run = |training: &TrainingConfig, rounds: u32, carried: bool| {
            let (mut params, mut state, mut first) = (start.clone(), Vec::new(), 0);
            for _ in 0..rounds {
                let mut batches = |step| Some(batch(first + step));
                let round = round_with(training, &params, &state, &mut batches).unwrap();
                first += round.steps;
                params = trained(&params, &round);
                if carried {
                    state = round.state;
                }
            }
            params
        };
        let long = run(
            &TrainingConfig {
                max_inner_steps: 20,
                ..training.clone()
            },
            1,
            true,
        );
        let apart = |params: Vec<f32>| params.iter().zip(&long).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
        let (carried, reset) = (apart(run(&training, 4, true)), apart(run(&training, 4, false)));
        assert!(carried < 1e-4, "{kind:?}: {carried:e}");
        assert!(reset > 10.0 * carried && reset > 1e-3, "{kind:?}: {reset:e} without");
    }
}

#[test]
fn with_a_ramp_each_step_has_its_own_rate_and_the_last_is_large_however_the_round_ends() {
    let start = init_flat(&tiny(), 1);
    let sgd = |steps: u32, share: f64| {
        let mut training = training(OptimizerKind::Sgd, steps);
        (training.optimizer.momentum, training.optimizer.lr) = (0.0, share / 16.0);
        training
    };
    // Without momentum, three steps equal three rounds of one step.
    let mut expected = start.clone();
    for (step, share) in (0..).zip([0.25, 0.5, 0.75 * 4.0]) {
        expected = trained(
            &expected,
            &round(&sgd(1, share), &expected, &mut |_| Some(batch(step))).unwrap(),
        );
    }
    for (most_steps, batches, time) in [(3, 9, 9), (9, 3, 9), (9, 9, 3)] {
        let mut training = sgd(most_steps, 1.0);
        training.optimizer.ramp = Some(RampConfig {
            first: 0.25,
            steps: 3,
            last: 4.0,
        });
        let inputs = RoundInputs {
            params: Some(&start),
            state: &[],
            tokens_seen: 0,
            batches: &mut |step| (step < batches).then(|| batch(step)),
            keep_going: &mut |done| done < time,
            observe: &mut |_, _| (),
        };
        let mut model = Model::new(&tiny(), Device::Cpu).unwrap();
        let found = trained(&start, &sketched_round(&mut model, &training, inputs, None).unwrap().0);
        let is_near = found.iter().zip(&expected).all(|(a, b)| (a - b).abs() < 1e-6);
        assert!(is_near, "{most_steps} {batches} {time}");
    }
}

#[test]
fn tokens_that_do_not_occur_hardly_move_with_the_best_optimizer() {
    let start = init_flat(&tiny(), 1);
    // Returns how far the embeddings of 56 absent tokens move, on average, compared with those of the other 8.
    let drift = |training: &TrainingConfig| {
        let few = |step| {
            batch(step)
                .iter()
                .map(|row| row.iter().map(|token| token % 8).collect())
                .collect()
        };
        let moved = round(training, &start, &mut |step| Some(few(step)))
            .unwrap()
            .pseudo_gradient;
        let (present, absent) = moved[Layout::new(&tiny()).embeddings].split_at(8 * tiny().dim);
        let mean = |values: &[f32]| values.iter().map(|value| value.abs()).sum::<f32>() / values.len() as f32;
        mean(absent) / mean(present)
    };
    for kind in [OptimizerKind::Muon, OptimizerKind::AdamW] {
        let mut training = training(kind, 8);
        let usual = drift(&training);
        training.optimizer = training.best_optimizer(tiny().vocab_size);
        let best = drift(&training);
        assert!(usual > 0.8 && best < 0.3, "{kind:?}: {usual} {best}");
    }
}

#[test]
fn a_state_of_another_optimizer_is_refused() {
    let mut training = training(OptimizerKind::AdamW, 2);
    training.optimizer.state = InnerState::Carry;
    let params = init_flat(&tiny(), 1);
    let expected = training.carried(&tiny());
    let error = round_with(&training, &params, &vec![0.0; expected - 1], &mut |_| Some(batch(0))).unwrap_err();
    let told = format!("an optimizer state of {} numbers, expected {expected}", expected - 1);
    assert!(error.to_string().contains(&told), "{error}");
    training.optimizer.state = InnerState::Reset;
    assert_eq!(training.carried(&tiny()), 0);
    assert!(
        round(&training, &params, &mut |_| Some(batch(0)))
            .unwrap()
            .state
            .is_empty()
    );
}

#[test]
fn one_batch_is_learnt_by_heart_and_recited() {
    for kind in [OptimizerKind::Muon, OptimizerKind::AdamW] {
        let params = init_flat(&tiny(), 1);
        let result = round(&training(kind, 150), &params, &mut |_| Some(batch(0))).unwrap();
        assert!((result.first_loss - 64.0_f64.ln()).abs() < 0.1, "{}", result.first_loss);
        assert!(result.last_loss < 0.05, "{kind:?}: {}", result.last_loss);
        let params = trained(&params, &result);
        let mut model = Model::new(&tiny(), Device::Cpu).unwrap();
        assert!(validation_loss(&mut model, &params, &batch(0)).unwrap() < 0.05);
        let options = GenerateOptions {
            max_tokens: 15,
            temperature: 0.0,
            ..GenerateOptions::default()
        };
        let mut told = Vec::new();
        let recited = generate(&mut model, &params, &batch(0)[1][..2], &options, &mut |token| {
            told.push(token);
            true
        })
        .unwrap();
        assert_eq!(recited, batch(0)[1][2..]);
        assert_eq!(told, recited);
    }
}

#[test]
fn the_same_round_twice_gives_the_same_bits() {
    let params = init_flat(&tiny(), 2);
    let run = || {
        round(&training(OptimizerKind::Muon, 6), &params, &mut |step| {
            Some(batch(step))
        })
        .unwrap()
    };
    let first = run();
    assert_eq!(first, run());
    assert_eq!((first.steps, first.tokens, first.trace.len()), (6, 6 * 4 * 16, 6));
    assert_eq!(first.trace_root, trace_root(&first.trace));
}

#[test]
fn another_batch_in_the_last_step_changes_only_the_last_leaf() {
    let params = init_flat(&tiny(), 2);
    let honest = round(&training(OptimizerKind::Muon, 4), &params, &mut |step| {
        Some(batch(step))
    })
    .unwrap();
    let swapped = round(&training(OptimizerKind::Muon, 4), &params, &mut |step| {
        Some(batch(step / 3 * 9 + step % 3))
    })
    .unwrap();
    assert_eq!(honest.trace[..3], swapped.trace[..3]);
    assert_ne!(honest.trace[3], swapped.trace[3]);
    assert_ne!(honest.trace_root, swapped.trace_root);
}

#[test]
fn a_round_ends_when_time_or_batches_run_out() {
    let params = init_flat(&tiny(), 3);
    let short = round(&training(OptimizerKind::AdamW, 9), &params, &mut |step| {
        (step < 2).then(|| batch(step))
    })
    .unwrap();
    assert_eq!(short.steps, 2);
    let mut model = Model::new(&tiny(), Device::Cpu).unwrap();
    let mut seen = Vec::new();
    let inputs = RoundInputs {
        params: Some(&params),
        state: &[],
        tokens_seen: 0,
        batches: &mut |step| Some(batch(step)),
        keep_going: &mut |done| done < 3,
        observe: &mut |step, loss| seen.push((step, loss)),
    };
    let timed = sketched_round(&mut model, &training(OptimizerKind::AdamW, 9), inputs, None)
        .unwrap()
        .0;
    assert_eq!((timed.steps, timed.tokens), (3, 3 * 64));
    assert_eq!(seen.iter().map(|(step, _)| *step).collect::<Vec<_>>(), [0, 1, 2]);
    assert!((timed.mean_loss - seen.iter().map(|(_, loss)| loss).sum::<f64>() / 3.0).abs() < 1e-12);
    let none = round(&training(OptimizerKind::AdamW, 9), &params, &mut |_| None);
    assert!(matches!(none, Err(LocalError::NoBatch)));
}

#[test]
fn what_cannot_be_trained_on_is_refused_with_its_step() {
    let params = init_flat(&tiny(), 3);
    let config = training(OptimizerKind::Muon, 3);
    let mut foreign = batch(0);
    foreign[2][5] = 64;
    let result = round(&config, &params, &mut |step| {
        Some(if step == 1 { foreign.clone() } else { batch(step) })
    });
    assert!(matches!(
        result,
        Err(LocalError::Token {
            step: 1,
            found: 64,
            vocab_size: 64
        })
    ));
    let result = round(&config, &params, &mut |_| Some(batch(0)[..3].to_vec()));
    assert_eq!(
        result.unwrap_err().to_string(),
        "step 0: the batch is 3 sequences of 17 tokens, expected 4 sequences of 17 tokens"
    );
    let mut broken = params.clone();
    broken[Layout::new(&tiny()).norms.start] = f32::INFINITY;
    let result = round(&config, &broken, &mut |_| Some(batch(0)));
    assert!(matches!(
        result,
        Err(LocalError::NonFinite {
            step: 0,
            what: "loss",
            ..
        })
    ));
    let result = round(&config, &params[1..], &mut |_| Some(batch(0)));
    assert!(matches!(result, Err(LocalError::Model(_))));
}

/// Copies the rows of every key and value head `times` times, so that each query head has its own.
fn repeat_heads(grouped: &ModelConfig, full: &ModelConfig, flat: &[f32]) -> Vec<f32> {
    let times = full.kv_heads / grouped.kv_heads;
    let head = grouped.head_dim() * grouped.dim;
    let mut out = Vec::with_capacity(full.param_count());
    for entry in Layout::new(grouped).entries {
        let values = &flat[entry.offset..entry.offset + entry.len];
        if entry.name.contains("k_proj") || entry.name.contains("v_proj") {
            out.extend(
                values
                    .chunks(head)
                    .flat_map(|rows| std::iter::repeat_n(rows, times).flatten()),
            );
        } else {
            out.extend(values);
        }
    }
    out
}

#[test]
fn grouped_queries_equal_repeated_key_and_value_heads() {
    let (grouped, full) = (tiny(), ModelConfig { kv_heads: 4, ..tiny() });
    let flat = init_flat(&grouped, 9);
    let tokens = Tensor::from_slice(&[3_i64, 1, 4, 1, 5, 9, 2, 6, 5, 3]).view([2, 5]);
    let logits = |config: &ModelConfig, flat: &[f32]| {
        let mut model = Model::new(config, Device::Cpu).unwrap();
        model.load_flat(flat).unwrap();
        tch::no_grad(|| model.logits(&tokens))
    };
    let difference = logits(&grouped, &flat) - logits(&full, &repeat_heads(&grouped, &full, &flat));
    assert!(difference.abs().max().double_value(&[]) < 1e-6);
}

#[test]
fn a_token_never_sees_its_future() {
    let mut model = Model::new(&tiny(), Device::Cpu).unwrap();
    model.load_flat(&init_flat(&tiny(), 4)).unwrap();
    let logits = |tokens: &[i64]| tch::no_grad(|| model.logits(&Tensor::from_slice(tokens).view([1, -1])));
    let difference = (logits(&[1, 2, 3, 4]) - logits(&[1, 2, 3, 63]))
        .abs()
        .amax([0_i64, 2].as_slice(), false); // [4]
    let at = |place| difference.double_value(&[place]);
    assert!(
        at(0) < 1e-6 && at(1) < 1e-6 && at(2) < 1e-6 && at(3) > 1e-4,
        "{difference}"
    );
}

#[test]
fn every_family_learns_under_either_optimizer() {
    set_threads(1);
    let of = |family| ModelConfig {
        family,
        kv_heads: if family == Family::Gpt2 { 4 } else { 2 },
        ..tiny()
    };
    let shapes = [
        ModelConfig {
            rope_scaling: Some(RopeScaling::Linear { factor: 2.0 }),
            ..of(Family::Llama)
        },
        of(Family::Qwen2),
        ModelConfig {
            head_dim: Some(12),
            ..of(Family::Qwen3)
        },
        of(Family::Gpt2),
    ];
    for shape in shapes {
        for kind in [OptimizerKind::Muon, OptimizerKind::AdamW] {
            let params = init_flat(&shape, 1);
            let mut model = Model::new(&shape, Device::Cpu).unwrap();
            let inputs = RoundInputs {
                params: Some(&params),
                state: &[],
                tokens_seen: 0,
                batches: &mut |_| Some(batch(1)),
                keep_going: &mut |_| true,
                observe: &mut |_, _| (),
            };
            let learnt = sketched_round(&mut model, &training(kind, 25), inputs, None).unwrap().0;
            let (first, last) = (learnt.first_loss, learnt.last_loss);
            assert!(
                (first - 64.0_f64.ln()).abs() < 0.2 && last < 0.7 * first,
                "{shape:?} {kind:?}: {first} {last}"
            );
            // Every parameter that matters must move: a piece read from the wrong place would leave another one
            // unchanged. Exceptions are the biases of keys, which shift all scores of a query alike and cancel in the
            // softmax, and embeddings of tokens that did not occur.
            for entry in Layout::new(&shape)
                .entries
                .iter()
                .filter(|entry| !entry.name.contains("embed"))
            {
                let moved = learnt.pseudo_gradient[entry.offset..entry.offset + entry.len]
                    .iter()
                    .any(|x| *x != 0.0);
                assert!(
                    moved || entry.name.ends_with("k_proj.bias"),
                    "{shape:?} {kind:?}: {} stood still",
                    entry.name
                );
            }
        }
    }
}

const FAMILIES: [Family; 4] = [Family::Llama, Family::Qwen2, Family::Qwen3, Family::Gpt2];
const OPTIMIZERS: [OptimizerKind; 3] = [OptimizerKind::Muon, OptimizerKind::AdamW, OptimizerKind::Sgd];

fn tiny_of(family: Family) -> ModelConfig {
    let kv_heads = if family == Family::Gpt2 { 4 } else { 2 };
    ModelConfig {
        family,
        kv_heads,
        ..tiny()
    }
}

/// Trains a round in which every step has the same batch.
fn round_on(model: &mut Model, training: &TrainingConfig, params: Option<&[f32]>) -> LocalRound {
    let inputs = RoundInputs {
        params,
        state: &[],
        tokens_seen: 0,
        batches: &mut |_| Some(batch(1)),
        keep_going: &mut |_| true,
        observe: &mut |_, _| (),
    };
    sketched_round(model, training, inputs, None).unwrap().0
}

#[test]
fn a_round_block_by_block_and_in_place_equals_the_plain_one_for_every_family_and_optimizer() {
    set_threads(1);
    for shape in FAMILIES.map(tiny_of) {
        for kind in OPTIMIZERS {
            let (params, mut training) = (init_flat(&shape, 1), training(kind, 5));
            let mut model = Model::new(&shape, Device::Cpu).unwrap();
            let plain = Tensor::from_slice(&round_on(&mut model, &training, Some(&params)).pseudo_gradient);
            training.recompute = true;
            model.load_flat(&params).unwrap();
            round_on(&mut model, &training, None);
            let found = model.with_pseudo_gradient(&params, |values| Tensor::from_slice(values));
            let apart = ((found - &plain).norm() / plain.norm()).double_value(&[]);
            assert!(apart < 1e-4, "{:?} {kind:?}: {apart:e}", shape.family);
        }
    }
}

#[test]
fn adapters_start_at_their_base_learn_and_merge_into_an_equal_model() {
    set_threads(1);
    let lora = LoraConfig { rank: 4, alpha: 8 };
    let precisions = [
        (Precision::Fp32, 1e-5),
        (Precision::Bf16, 2e-3),
        (Precision::Fp32, 1e-5),
    ];
    for shape in FAMILIES.map(tiny_of) {
        for (kind, (precision, bound)) in OPTIMIZERS.into_iter().zip(precisions) {
            let training = TrainingConfig {
                lora: Some(lora),
                precision,
                ..training(kind, 8)
            };
            let (mut base, start) = (init_flat(&shape, 1), init_adapters(&shape, lora, 2));
            let mut plain = Model::new(&shape, Device::Cpu).unwrap();
            let mut adapted = Model::with_adapters(&shape, lora, &base, precision, Device::Cpu).unwrap();
            let learnt = round_on(&mut adapted, &training, Some(&start));
            let adapters = trained(&start, &learnt);
            let before = validation_loss(&mut plain, &base, &batch(1)).unwrap();
            let after = validation_loss(&mut adapted, &adapters, &batch(1)).unwrap();
            merge_adapters(&shape, lora, &adapters, &mut base);
            let merged = validation_loss(&mut plain, &base, &batch(1)).unwrap();
            let told = format!("{:?} {kind:?}: {before} {after} {merged}", shape.family);
            assert!((learnt.first_loss - before).abs() < bound, "{told}");
            assert!(
                after < before - 20.0 * bound && (merged - after).abs() < bound,
                "{told}"
            );
            for entry in &adapted.layout().entries {
                let values = &adapters[entry.offset..][..entry.len];
                assert!(values.iter().any(|x| *x != 0.0), "{told}: {} is still zero", entry.name);
            }
        }
    }
}
