//! Compares the hand-written pass with autograd on whole logits.

use tch::Device;

use super::*;
use crate::config::{Family, ModelConfig};
use crate::cpu::{Bf16, Number};
use crate::kernels::Cpu;
use crate::model::{init_flat, token_tensor};
use crate::transfer::host_vec;

const SEQ: usize = 150; // more than the 128 queries that attention processes at once

fn config(heads: usize, kv_heads: usize, tied_embeddings: bool) -> ModelConfig {
    ModelConfig {
        vocab_size: 61,
        dim: 48,
        layers: 3,
        heads,
        kv_heads,
        ffn: 88, // not a multiple of the 16 lanes into which sums are divided
        tied_embeddings,
        ..ModelConfig::demo()
    }
}

fn model(config: &ModelConfig) -> Model {
    let mut model = Model::new(config, Device::Cpu).unwrap();
    // Larger weights than initial ones, and norms other than one, make attention and the norms' weights matter.
    let flat: Vec<f32> = init_flat(config, 5)
        .iter()
        .enumerate()
        .map(|(i, &x)| if x == 1.0 { 0.8 + 0.1 * (i % 7) as f32 } else { 5.0 * x })
        .collect();
    model.load_flat(&flat).unwrap();
    model
}

fn tokens(batch: usize) -> Vec<Vec<u32>> {
    let all = (0..batch * (SEQ + 1)).map(|i| (i * i * 7 + i / 5) as u32 % 61);
    Vec::from_iter(all).chunks(SEQ + 1).map(<[u32]>::to_vec).collect()
}

/// Returns mean loss and gradient, from `micro` sequences at a time.
fn by_cpu_pass<N: Number>(model: &Model, tokens: &[Vec<u32>], micro: usize, checkpoint: bool) -> (f64, Vec<f32>) {
    let plan = Plan {
        config: model.config().clone(),
        lora: None,
        device: Device::Cpu,
        kind: N::KIND,
        batch: micro,
        seq: SEQ,
        checkpoint,
    };
    let mut pass = Training::new(model, plan, Box::new(Cpu::new())).unwrap();
    let gradient = model.flat().full_like(7.0); // old values must not matter
    let rows = tokens.len() * SEQ;
    let mut loss = 0.0;
    for (i, sequences) in tokens.chunks(micro).enumerate() {
        let batch = Batch {
            sequences,
            scale: 1.0 / rows as f32,
            first: i == 0,
        };
        let losses = pass.run(model, &batch, &gradient).unwrap().losses;
        loss += losses.sum(Kind::Double).double_value(&[]);
    }
    (loss / rows as f64, host_vec(&gradient))
}

fn by_autograd(model: &Model, tokens: &[Vec<u32>]) -> (f64, Vec<f32>) {
    let tokens = token_tensor(tokens, SEQ + 1, Device::Cpu);
    let (loss, gradient) = model.loss_and_gradient(&tokens).unwrap();
    (loss.double_value(&[]), host_vec(&gradient))
}

/// Compares each tensor's gradient by its relative L2 distance.
fn assert_near(model: &Model, found: &[f32], expected: &[f32], bound: f64, what: &str) {
    for entry in &model.layout().entries {
        let part = |flat: &[f32]| flat[entry.offset..entry.offset + entry.len].to_vec();
        let (found, expected) = (part(found), part(expected));
        let norm = |x: &mut dyn Iterator<Item = f32>| x.map(|x| f64::from(x).powi(2)).sum::<f64>().sqrt();
        let distance = norm(&mut found.iter().zip(&expected).map(|(a, b)| a - b));
        let length = norm(&mut expected.iter().copied());
        assert!(
            length > 0.0 && distance <= bound * length,
            "{what}, {}: {distance:e} of {length:e}",
            entry.name
        );
    }
}

#[test]
fn the_gradient_equals_autograds_with_grouped_and_ungrouped_queries_tied_and_untied() {
    for (heads, kv_heads, tied) in [(4, 4, false), (4, 2, true), (6, 1, false), (2, 2, true)] {
        let model = model(&config(heads, kv_heads, tied));
        let (loss, expected) = by_autograd(&model, &tokens(3));
        let (found_loss, found) = by_cpu_pass::<f32>(&model, &tokens(3), 3, false);
        assert!((found_loss - loss).abs() < 2e-6 * loss, "{found_loss} {loss}");
        assert_near(
            &model,
            &found,
            &expected,
            1e-5,
            &format!("{heads} heads, {kv_heads} shared"),
        );
    }
}

#[test]
fn qk_norm_has_autograds_gradient_in_pieces_recomputed_and_in_bf16() {
    let model = model(&ModelConfig {
        family: Family::Qwen3,
        head_dim: Some(20),
        ..config(4, 2, true)
    });
    let (loss, expected) = by_autograd(&model, &tokens(4));
    for (micro, checkpoint) in [(4, false), (2, true)] {
        let (found_loss, found) = by_cpu_pass::<f32>(&model, &tokens(4), micro, checkpoint);
        assert!((found_loss - loss).abs() < 2e-6 * loss, "{found_loss} {loss}");
        assert_near(&model, &found, &expected, 1e-5, "QK-norm");
    }
    let (_, found) = by_cpu_pass::<Bf16>(&model, &tokens(4), 4, false);
    assert_near(&model, &found, &expected, 6e-2, "QK-norm in bf16");
}

#[test]
fn biases_have_autograds_gradient() {
    let model = model(&ModelConfig {
        family: Family::Qwen2,
        ..config(4, 2, false)
    });
    let (_, expected) = by_autograd(&model, &tokens(4));
    for (micro, checkpoint) in [(4, false), (2, true)] {
        let (_, found) = by_cpu_pass::<f32>(&model, &tokens(4), micro, checkpoint);
        assert_near(&model, &found, &expected, 1e-5, "biases");
    }
}

#[test]
fn the_pass_finds_all_parameters_of_exactly_the_families_that_claim_it() {
    for family in Family::ALL {
        let config = ModelConfig {
            family,
            ..config(4, 4, true)
        };
        let model = Model::new(&config, Device::Cpu).unwrap();
        assert_eq!(Weights::find(&model).is_some(), family.has_own_pass(), "{family:?}");
    }
}

#[test]
fn heads_of_another_width_than_their_share_are_covered() {
    let config = ModelConfig {
        head_dim: Some(20),
        ..config(4, 2, true)
    };
    let model = model(&config);
    let (_, expected) = by_autograd(&model, &tokens(2));
    let (_, found) = by_cpu_pass::<f32>(&model, &tokens(2), 2, false);
    assert_near(&model, &found, &expected, 1e-5, "heads of 20");
}

#[test]
fn a_batch_in_pieces_has_the_gradient_of_the_whole() {
    let model = model(&config(4, 2, true));
    let (loss, expected) = by_cpu_pass::<f32>(&model, &tokens(6), 6, false);
    let (found_loss, found) = by_cpu_pass::<f32>(&model, &tokens(6), 2, false);
    assert!((found_loss - loss).abs() < 1e-6 * loss);
    assert_near(&model, &found, &expected, 3e-6, "three pieces of two");
}

#[test]
fn blocks_that_run_again_give_the_same_bits() {
    let model = model(&config(4, 2, false));
    assert_eq!(
        by_cpu_pass::<f32>(&model, &tokens(2), 2, true),
        by_cpu_pass::<f32>(&model, &tokens(2), 2, false)
    );
    assert_eq!(
        by_cpu_pass::<Bf16>(&model, &tokens(2), 2, true),
        by_cpu_pass::<Bf16>(&model, &tokens(2), 2, false)
    );
}

#[test]
fn bfloat16_stays_near_single_precision() {
    let model = model(&config(4, 2, true));
    let (loss, expected) = by_cpu_pass::<f32>(&model, &tokens(3), 3, false);
    let (found_loss, found) = by_cpu_pass::<Bf16>(&model, &tokens(3), 3, false);
    assert!((found_loss - loss).abs() < 5e-3 * loss, "{found_loss} {loss}");
    assert_near(&model, &found, &expected, 4e-2, "bf16");
}
