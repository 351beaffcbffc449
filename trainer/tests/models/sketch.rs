//! Every way to compute a step gives the same sketch, and no other batch does.

use datasets::NO_LOSS;
use tch::Device;
use trainer::config::{Family, LoraConfig, ModelConfig, TrainingConfig};
use trainer::data_parallel::Replicas;
use trainer::local_round::{RoundInputs, round_in_parts, sketched_round};
use trainer::model::{Layout, Model, init_flat};
use trainer::placement::Placement;
use trainer::sketch::{Jitter, SKETCH_VALUES, Sketch, StepSums};

fn shape() -> ModelConfig {
    ModelConfig {
        dim: 32,
        layers: 2,
        ffn: 64,
        ..ModelConfig::demo()
    }
}

fn training() -> TrainingConfig {
    TrainingConfig {
        seq_len: 64,
        max_inner_steps: 2,
        ..TrainingConfig::default()
    }
}

fn batch(salt: u8) -> Vec<Vec<u32>> {
    let mut bytes = [0; 8 * 65];
    blake3::Hasher::new().update(&[salt]).finalize_xof().fill(&mut bytes);
    bytes.map(u32::from).chunks(65).map(<[u32]>::to_vec).collect()
}

fn with_inputs<R>(params: &[f32], batch: &[Vec<u32>], train: impl FnOnce(RoundInputs<'_>) -> R) -> R {
    train(RoundInputs {
        params: Some(params),
        state: &[],
        tokens_seen: 1 << 20,
        batches: &mut |_| Some(batch.to_vec()),
        keep_going: &mut |_| true,
        observe: &mut |_, _| (),
    })
}

/// Returns the sketch of a round's last step.
fn sketch(models: Vec<Model>, training: &TrainingConfig, batch: &[Vec<u32>]) -> Sketch {
    let mut params = init_flat(models[0].decoder().unwrap(), 1);
    params.truncate(Layout::trained(models[0].decoder().unwrap(), training).total);
    let mut replicas = Replicas::new(models, 1).unwrap();
    let (_, mut sketches) = with_inputs(&params, batch, |inputs| replicas.sketched_round(training, inputs)).unwrap();
    assert_eq!(sketches.len(), 2);
    sketches.remove(1)
}

fn on_cpu(shape: &ModelConfig) -> Model {
    Model::new(shape, Device::Cpu).unwrap()
}

#[test]
fn pieces_recomputation_streaming_and_two_devices_give_the_same_sketch() {
    // The last sequences end early, as conversations do.
    let mut batch = batch(0);
    batch[5..]
        .iter_mut()
        .flat_map(|row| &mut row[40..])
        .for_each(|token| *token |= NO_LOSS);
    for family in [Family::Llama, Family::Qwen3, Family::Gpt2] {
        let shape = ModelConfig { family, ..shape() };
        let expected = sketch(vec![on_cpu(&shape)], &training(), &batch);
        let streamed = Model::new(&shape, Placement::streamed(&[Device::Cpu; 2])).unwrap();
        let ways = [
            (vec![on_cpu(&shape)], Some(2), false),
            (vec![on_cpu(&shape)], Some(4), true),
            (vec![streamed], Some(1), false),
            (vec![on_cpu(&shape), on_cpu(&shape)], Some(2), false),
        ];
        for (way, (models, micro_batch, recompute)) in ways.into_iter().enumerate() {
            let training = TrainingConfig {
                micro_batch,
                recompute,
                ..training()
            };
            let flips = sketch(models, &training, &batch).flips(&expected);
            assert!(
                flips.inputs.max(flips.weights) < 0.01,
                "{family:?}, way {way}: {flips:?}"
            );
        }
    }
}

#[test]
fn another_batch_flips_half_of_the_signs_and_one_other_sequence_shows_in_the_inputs() {
    for lora in [None, Some(LoraConfig::default())] {
        let training = TrainingConfig { lora, ..training() };
        let model = || match lora {
            None => on_cpu(&shape()),
            Some(lora) => {
                Model::with_adapters(&shape(), lora, &init_flat(&shape(), 2), training.precision, Device::Cpu).unwrap()
            }
        };
        let of = |batch: &[Vec<u32>]| sketch(vec![model()], &training, batch);
        let (expected, mut mixed) = (of(&batch(0)), batch(0));
        let other = of(&batch(1)).flips(&expected);
        assert!(other.inputs > 0.45 && other.weights > 0.35, "{other:?}");
        mixed[6] = batch(1).remove(6);
        let one = of(&mixed).flips(&expected);
        assert!(one.inputs > 0.4 && one.weights < 0.3, "{one:?}");
    }
}

#[test]
fn the_parts_of_a_batch_add_up_to_the_signs_of_its_step() {
    let params = init_flat(&shape(), 1);
    for (sequences, recompute, parts) in [(8, false, 8), (12, true, 6), (11, false, 1)] {
        let training = TrainingConfig {
            batch_sequences: sequences,
            recompute,
            ..training()
        };
        let batch = &[batch(0), batch(1)].concat()[..sequences];
        let streamed = Model::new(&shape(), Placement::streamed(&[Device::Cpu])).unwrap();
        for mut model in [on_cpu(&shape()), streamed] {
            let steps = with_inputs(&params, batch, |inputs| round_in_parts(&mut model, &training, inputs)).unwrap();
            let sums = &steps[1].0;
            let total = |i: usize| sums.iter().map(|part| part[i]).sum();
            let (inputs, weights) = (Vec::new(), (0..sums[0].len()).map(total).collect());
            let whole = sketch(vec![on_cpu(&shape())], &training, batch);
            let flips = StepSums { inputs, weights }.sketch().flips(&whole);
            assert!(sums.len() == parts && flips.weights < 0.01, "{sequences}: {flips:?}");
        }
    }
}

#[test]
fn jitter_moves_a_round_a_little_and_its_seed_says_where() {
    let params = init_flat(&shape(), 1);
    let round = |jitter| {
        let train = |inputs: RoundInputs<'_>| sketched_round(&mut on_cpu(&shape()), &training(), inputs, jitter);
        with_inputs(&params, &batch(0), train).unwrap().0.pseudo_gradient
    };
    let jittered = |seed| round(Some(Jitter { seed, number: 0 }));
    let (plain, moved) = (round(None), jittered(1));
    let squares = |values: &mut dyn Iterator<Item = f32>| values.map(|x| x * x).sum::<f32>();
    let apart = squares(&mut plain.iter().zip(&moved).map(|(a, b)| a - b)) / squares(&mut plain.iter().copied());
    assert!((1e-5..1e-2).contains(&apart.sqrt()), "{apart}");
    assert!(moved == jittered(1) && moved != jittered(2));
}

/// Auditors of later releases must read the sketches of this one.
#[test]
fn stored_sketches_keep_their_bits_and_are_finite() {
    let wave = |count: u32| (0..count).map(|i| ((i * i + 7 * i) % 23) as f32 - 10.5).collect();
    let sums = StepSums {
        inputs: wave(8 * 512),
        weights: wave(1920),
    };
    let values = Sketch::to_values(&[sums.sketch()], 3);
    assert!(values.len() == 3 * SKETCH_VALUES && values.iter().all(|value| value.is_finite()));
    assert_eq!(Sketch::from_values(&values)[0], sums.sketch());
    let hash = blake3::hash(trainer::codec::accumulator_as_bytes(&values));
    assert_eq!(&hash.to_hex()[..16], "5702847f1f1fe20b");

    // The signs of a real step, within rounding.
    let real = Sketch::to_values(&[sketch(vec![on_cpu(&shape())], &training(), &batch(0))], 1);
    let found = [0, 63, 64, 127].map(|at| real[at].to_bits());
    let stored: [u32; 4] = [247_306_258, 294_043_228, 976_344_925, 731_867_315];
    let flips: u32 = found.iter().zip(stored).map(|(a, b)| (a ^ b).count_ones()).sum();
    assert!(flips <= 2, "{found:?}");
}

#[test]
fn a_step_without_targets_stays_in_the_trace_and_out_of_the_mean_loss() {
    let mut batches = [batch(0), batch(1)];
    batches[0].iter_mut().flatten().for_each(|token| *token |= NO_LOSS);
    let inputs = RoundInputs {
        params: Some(&init_flat(&shape(), 1)),
        state: &[],
        tokens_seen: 1 << 20,
        batches: &mut |step| Some(batches[step as usize].clone()),
        keep_going: &mut |_| true,
        observe: &mut |_, _| (),
    };
    let (round, _) = sketched_round(&mut on_cpu(&shape()), &training(), inputs, None).unwrap();
    assert_eq!((round.numbers.len(), round.numbers[0]), (2, (0.0, 0.0)));
    assert!(
        round.mean_loss > 5.0 && round.mean_loss == round.last_loss,
        "{}",
        round.mean_loss
    );
}
