//! Tests that the work which the paths leave out changes nothing. The reference is one autograd graph with the logits of
//! all rows.

use datasets::{NO_LOSS, STARTS, conversations};
use tch::{Device, Kind, Reduction, Tensor};

use super::Gradients;
use crate::config::{Family, LoraConfig, ModelConfig, Precision, TrainingConfig};
use crate::eval::validation_loss;
use crate::model::{Model, Positions, Stage, init_adapters, init_flat, token_tensor};
use crate::placement::Placement;
use crate::sketch::{InputSums, SUMS_PER_TOKEN};

const LORA: LoraConfig = LoraConfig { rank: 3, alpha: 6 };

/// Returns three sequences, in which `is_learned` decides by sequence and position.
fn batch(seq: usize, is_learned: impl Fn(usize, usize) -> bool) -> Vec<Vec<u32>> {
    let token = |i, j| ((i * 31 + j * j * (i + 3) + j) % 61) as u32 | if is_learned(i, j) { 0 } else { NO_LOSS };
    (0..3).map(|i| (0..=seq).map(|j| token(i, j)).collect()).collect()
}

/// Returns a model in which no parameter is zero or one, so that each of them matters.
fn model(family: Family, training: &TrainingConfig, placement: Placement) -> Model {
    let config = ModelConfig {
        family,
        vocab_size: 61,
        dim: 24,
        layers: 2,
        heads: 4,
        kv_heads: if family == Family::Gpt2 { 4 } else { 2 },
        head_dim: (family == Family::Qwen3).then_some(10),
        ffn: 40,
        tied_embeddings: family != Family::Qwen2,
        ..ModelConfig::demo()
    };
    let shaken = |flat: Vec<f32>| {
        Vec::from_iter(
            flat.iter()
                .zip(0..)
                .map(|(x, i)| x + 0.1 * ((i % 997 * i) as f32).sin()),
        )
    };
    let base = shaken(init_flat(&config, 5));
    let (model, params) = match training.lora {
        Some(lora) => (
            Model::with_adapters(&config, lora, &base, training.precision, placement),
            shaken(init_adapters(&config, lora, 6)),
        ),
        None => (Model::new(&config, placement), base),
    };
    let mut model = model.unwrap();
    model.load_flat(&params).unwrap();
    model
}

/// Returns the mean loss, its gradient, and the sketch's sums for the inputs. Reads each conversation by itself.
fn reference(model: &Model, batch: &[Vec<u32>]) -> (f64, Tensor, Tensor) {
    let (mut loss, mut gradient, mut sums) = (0.0, model.flat().zeros_like(), Vec::new());
    for sequence in batch {
        let mut of_sequence = Vec::new();
        for conversation in conversations(sequence) {
            let mut alone = [conversation, &[NO_LOSS]].concat();
            alone[0] &= !STARTS;
            let own = of_text(model, &[alone], super::targets_of(batch));
            (loss, gradient) = (loss + own.0, gradient + own.1);
            of_sequence.extend(own.2);
        }
        sums.extend_from_slice(&of_sequence[..(sequence.len() - 1) * SUMS_PER_TOKEN]);
    }
    (loss, gradient, Tensor::from_slice(&sums))
}

/// Returns the same for sequences without packed conversations, whose summed loss is divided by `count`.
fn of_text(model: &Model, batch: &[Vec<u32>], count: f64) -> (f64, Tensor, Vec<f32>) {
    let seq = batch[0].len() as i64 - 1;
    let tokens = token_tensor(batch, batch[0].len(), Device::Cpu);
    let (inputs, targets) = (tokens.narrow(1, 0, seq), tokens.narrow(1, 1, seq).reshape([-1]));
    let targets = targets.masked_fill(&targets.ge(i64::from(NO_LOSS)), -1);
    let flat = model.flat().set_requires_grad(true);
    let pieces = flat.split_with_sizes(model.splits(), 0);
    let embedding = model.weights(&pieces, Stage::Embedding).unwrap();
    let positions = &Positions::first(seq);
    let x = model
        .embed(&embedding, &inputs.bitwise_and(i64::from(!NO_LOSS)), positions)
        .unwrap();
    let x = &x + x.zeros_like().set_requires_grad(true);
    let (hidden, head) = model
        .hidden_after(&pieces, x.shallow_clone(), positions, None, Kind::Float)
        .unwrap();
    let head = head.values(Kind::Float).unwrap().view([-1, model.config().dim as i64]);
    let logits = hidden.matmul(&head.tr());
    let loss = logits.cross_entropy_loss(&targets, None::<&Tensor>, Reduction::Sum, -1, 0.0) / count;
    let mut gradients = Tensor::run_backward(&[&loss], &[&flat, &x], false, false);
    let mut sums = InputSums::new(model.config().dim, Device::Cpu).unwrap();
    sums.add(&gradients[1]).unwrap();
    let sums = sums.with_weights(&gradients[0], model.layout(), &[]).unwrap().0.inputs;
    let loss = loss.double_value(&[]);
    (loss, gradients.swap_remove(0), sums)
}

/// Compares the paths that keep activations, recompute them and stream, on the same buffers for all `batches`.
fn compare(family: Family, lora: Option<LoraConfig>, precision: Precision, batches: &[Vec<Vec<u32>>]) {
    let bound = if precision == Precision::Bf16 { 6e-2 } else { 2e-5 };
    let training = TrainingConfig {
        seq_len: batches[0][0].len() - 1,
        batch_sequences: 3,
        lora,
        precision,
        ..TrainingConfig::default()
    };
    let plain = model(family, &training, Device::Cpu.into());
    let expected = Vec::from_iter(batches.iter().map(|batch| reference(&plain, batch)));
    let cpu = Placement::from(Device::Cpu);
    let streamed = Placement::streamed(&[Device::Cpu]).with_limits(2, true);
    let placements = [cpu.clone(), cpu.with_limits(1, true), streamed];
    for (way, placement) in placements.into_iter().enumerate() {
        let mut model = model(family, &training, placement);
        let (mut gradients, params) = (Gradients::new(&model, &training).unwrap(), model.read_flat());
        for (number, (batch, (loss, gradient, sums))) in batches.iter().zip(&expected).enumerate() {
            let case = format!("{family:?} {lora:?} {precision:?}, way {way}, batch {number}");
            let assert_near = |found: &Tensor, expected: &Tensor, what: &str| {
                let [apart, length] = [&(found - expected), expected].map(|x| x.norm().double_value(&[]));
                assert!(apart <= bound * length, "{case}, {what}: {apart:e} of {length:e}");
            };
            let (found_loss, found) = gradients.compute(&model, batch).unwrap();
            assert_near(found, gradient, "all");
            for entry in model.layout().entries.iter().filter(|entry| entry.shape.len() == 2) {
                let part = |flat: &Tensor| flat.narrow(0, entry.offset as i64, entry.len as i64);
                assert_near(&part(found), &part(gradient), &entry.name);
            }
            let found_sums = gradients.sums(&model).unwrap().inputs;
            assert_near(&Tensor::from_slice(&found_sums), sums, "sketch");
            for found in [found_loss, validation_loss(&mut model, &params, batch).unwrap()] {
                assert!((found - loss).abs() <= bound * loss, "{case}: {found} and {loss}");
            }
        }
    }
}

#[test]
fn every_path_equals_the_reference_if_all_some_or_no_tokens_are_learned() {
    let batches = [
        batch(20, |_, _| true),
        // Two answers in the first sequence, none in the second, and padding of different lengths.
        batch(20, |i, j| [matches!(j, 4..=7 | 12..=17), false, matches!(j, 1..=5)][i]),
        batch(20, |_, _| false),
        // The first micro-batch learns nothing, and the last one only its last token.
        batch(20, |i, j| i == 2 && j == 20),
    ];
    for family in Family::ALL {
        for lora in [Some(LORA), None] {
            compare(family, lora, Precision::Fp32, &batches);
        }
        compare(family, Some(LORA), Precision::Bf16, &batches[..3]);
    }
}

#[test]
fn sequences_that_are_trimmed_to_fewer_blocks_of_attention_equal_the_reference() {
    let batches = [150, 129, 128, 17].map(|last| batch(150, |i, j| (9..=last - i).contains(&j)));
    for precision in [Precision::Fp32, Precision::Bf16] {
        compare(Family::Llama, Some(LORA), precision, &batches);
    }
}

#[test]
fn packed_conversations_give_the_gradient_of_the_same_conversations_one_by_one() {
    // Conversations end within a tile of attention, at its border, and across a block of 128 queries.
    let starts: [&[usize]; 3] = [&[5, 16, 19, 64, 120, 140], &[], &[131]];
    let is_question = |i: usize, j: usize| starts[i].iter().any(|start| (*start..start + 2).contains(&j));
    let mut packed = batch(150, |i, j| j > 2 && j < 148 && !is_question(i, j));
    for (sequence, starts) in packed.iter_mut().zip(starts) {
        starts.iter().for_each(|start| sequence[*start] |= STARTS);
    }
    // The same buffers then read a batch without conversations.
    let batches = [packed, batch(150, |_, j| j < 40)];
    for family in Family::ALL {
        for lora in [Some(LORA), None] {
            compare(family, lora, Precision::Fp32, &batches);
        }
        compare(family, Some(LORA), Precision::Bf16, &batches[..1]);
    }
}
