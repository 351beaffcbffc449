//! On a CUDA device, gradients, rounds and sums equal those of the CPU, within the limits of each precision.
//!
//! The tests use the machine's own GPUs if it has enough, and else simulated ones.
#![allow(clippy::unwrap_used)]

mod simulated_gpu;

use std::sync::{Mutex, PoisonError};

use datasets::{NO_LOSS, STARTS};
use simulated_gpu::is_repeated_with;
use tch::Device;
use trainer::backend::{has_own_kernels, use_plain_on_gpus};
use trainer::config::{Family, LoraConfig, ModelConfig, OptimizerKind, Precision, TrainingConfig};
use trainer::device::gpus;
use trainer::eval::validation_loss;
use trainer::exact_matmul::RoundedProducts;
use trainer::generate::{GenerateOptions, Prompt, generate_all, prefill};
use trainer::gradient::Gradients;
use trainer::local_round::{LocalRound, RoundInputs, sketched_round};
use trainer::model::{FrozenModel, Model, init_adapters, init_flat};
use trainer::placement::{Frozen, Placement};
use trainer::sketch::SUMS_PER_TOKEN;

const FAMILIES: [Family; 4] = [Family::Llama, Family::Qwen2, Family::Qwen3, Family::Gpt2];

/// Runs `test` with at least `count` GPUs. If this process has fewer, another one repeats the calling test on simulated
/// GPUs.
fn with_gpus(count: usize, test: impl FnOnce()) {
    if gpus() >= count {
        // The switch for TF32 holds for the whole process.
        static ALONE: Mutex<()> = Mutex::new(());
        let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        return test();
    }
    let is_repetition = is_repeated_with(&[("COUNT", &count.to_string())]);
    assert!(!is_repetition, "{}", trainer::device::why_no_gpu());
}

/// The size of a model and its round. `dim` is also the length of the sequences.
#[derive(Clone, Copy)]
struct Size {
    dim: usize,
    sequences: usize,
    steps: u32,
    /// The bound of distances in TF32. The first steps of AdamW magnify rounding the most.
    tf32_bound: f64,
}

const SHORT: Size = Size {
    dim: 32,
    sequences: 4,
    steps: 3,
    tf32_bound: 4e-2,
};
const LONGER: Size = Size {
    dim: 128,
    sequences: 8,
    steps: 15,
    tf32_bound: 2e-2,
};

fn model(family: Family, size: Size) -> ModelConfig {
    ModelConfig {
        family,
        vocab_size: 512,
        dim: size.dim,
        layers: 3,
        heads: 4,
        kv_heads: if family == Family::Gpt2 { 4 } else { 2 },
        ffn: 2 * size.dim,
        max_seq_len: size.dim,
        ..ModelConfig::demo()
    }
}

fn training(kind: OptimizerKind, precision: Precision, size: Size) -> TrainingConfig {
    let mut training = TrainingConfig {
        seq_len: size.dim,
        batch_sequences: size.sequences,
        max_inner_steps: size.steps,
        precision,
        ..TrainingConfig::default()
    };
    training.optimizer.kind = kind;
    training.optimizer.lr = 2e-3;
    training.schedule.warmup_tokens = 0;
    training
}

fn batch(step: u32, sequences: usize, seq_len: usize) -> Vec<Vec<u32>> {
    let token = |i: u32, j: u32| (step * 17 + i * 31 + j * j * (i + 3) + j) % 97 * 5;
    (0..sequences as u32)
        .map(|i| (0..=seq_len as u32).map(|j| token(i, j)).collect())
        .collect()
}

fn round(config: &ModelConfig, training: &TrainingConfig, placement: impl Into<Placement>) -> LocalRound {
    let mut model = Model::new(config, placement).unwrap();
    let inputs = RoundInputs {
        params: Some(&init_flat(config, 1)),
        state: &[],
        tokens_seen: 0,
        batches: &mut |step| Some(batch(step, training.batch_sequences, training.seq_len)),
        keep_going: &mut |_| true,
        observe: &mut |_, _| (),
    };
    sketched_round(&mut model, training, inputs, None).unwrap().0
}

fn distance(a: &[f32], b: &[f32]) -> f64 {
    let norm = |x: &mut dyn Iterator<Item = f32>| x.map(|x| f64::from(x).powi(2)).sum::<f64>().sqrt();
    norm(&mut a.iter().zip(b).map(|(a, b)| a - b)) / norm(&mut b.iter().copied())
}

fn with_plain<T>(work: impl FnOnce() -> T) -> T {
    use_plain_on_gpus(true);
    let result = work();
    use_plain_on_gpus(false);
    result
}

/// Compares rounds on GPUs with the CPU's: resident, with `recompute`, streamed to all GPUs, and with the plain backend.
fn compare_rounds(size: Size) {
    let all: Vec<Device> = (0..gpus()).map(Device::Cuda).collect();
    for family in FAMILIES {
        for kind in [OptimizerKind::Muon, OptimizerKind::AdamW, OptimizerKind::Sgd] {
            for (precision, bound) in [
                (Precision::Fp32, 1e-3),
                (Precision::Tf32, size.tf32_bound),
                (Precision::Bf16, 2e-1),
            ] {
                let (config, training) = (model(family, size), training(kind, precision, size));
                let recomputing = TrainingConfig {
                    recompute: true,
                    ..training.clone()
                };
                let here = round(&config, &training, Device::Cpu);
                let there = [
                    round(&config, &training, Device::Cuda(0)),
                    round(&config, &recomputing, Device::Cuda(0)),
                    round(&config, &training, Placement::streamed(&all)),
                    with_plain(|| round(&config, &training, Device::Cuda(0))),
                ];
                let apart = there.map(|there| distance(&there.pseudo_gradient, &here.pseudo_gradient));
                let [resident, recomputed, streamed, plain] = apart;
                assert!(has_own_kernels(Device::Cuda(0), precision).unwrap());
                let found = format!(
                    "{family:?} {kind:?} {precision:?}: resident {resident:.1e}, recomputed {recomputed:.1e}, streamed {streamed:.1e}, plain {plain:.1e}"
                );
                println!("{found}");
                assert!(apart.iter().all(|apart| *apart < bound), "{found}");
            }
        }
    }
}

#[test]
fn a_round_on_a_gpu_is_that_of_the_cpu_within_its_precision() {
    with_gpus(1, || compare_rounds(SHORT));
}

#[test]
#[ignore = "nightly"]
fn longer_rounds_on_a_gpu_are_those_of_the_cpu() {
    with_gpus(1, || compare_rounds(LONGER));
}

#[test]
fn the_loss_on_a_gpu_is_that_of_the_cpu() {
    with_gpus(1, || {
        // Another test of this process may have trained in TF32.
        trainer::device::allow_tf32(false);
        for family in FAMILIES {
            let config = model(family, LONGER);
            let (params, batch) = (init_flat(&config, 2), batch(0, LONGER.sequences, LONGER.dim));
            let loss = |device| validation_loss(&mut Model::new(&config, device).unwrap(), &params, &batch).unwrap();
            let (here, there) = (loss(Device::Cpu), loss(Device::Cuda(0)));
            assert!((here - there).abs() < 1e-5 * here, "{family:?}: {here} {there}");
        }
    });
}

#[test]
fn a_long_model_reaches_the_gpu_and_returns_unchanged() {
    with_gpus(1, || {
        let config = ModelConfig {
            vocab_size: 140_001,
            ..model(Family::Llama, LONGER)
        };
        let params = Vec::from_iter((0..config.param_count()).map(|i| (i % 1_000_003) as f32));
        let mut model = Model::new(&config, Device::Cuda(0)).unwrap();
        model.load_flat(&params).unwrap();
        assert!(params.len() > 1 << 24 && model.read_flat() == params);
    });
}

#[test]
fn quantized_weights_give_the_gradient_of_the_cpu_in_every_form_on_a_gpu() {
    with_gpus(1, || {
        let config = model(Family::Llama, SHORT);
        let lora = LoraConfig { rank: 4, alpha: 8 };
        let file_bytes = config.param_count() as u64 * 2 / 3;
        let frozen = FrozenModel::random(&config, file_bytes);
        let all: Vec<Device> = (0..gpus()).map(Device::Cuda).collect();
        for (precision, bound) in [(Precision::Fp32, 1e-4), (Precision::Bf16, 3e-2)] {
            let training = TrainingConfig {
                lora: Some(lora),
                ..training(OptimizerKind::AdamW, precision, SHORT)
            };
            let gradient = |placement: Placement| {
                let mut model = Model::adapting(&config, lora, &frozen, precision, placement).unwrap();
                model.load_flat(&init_adapters(&config, lora, 2)).unwrap();
                let mut gradients = Gradients::new(&model, &training).unwrap();
                let (_, gradient) = gradients
                    .compute(&model, &batch(0, SHORT.sequences, SHORT.dim))
                    .unwrap();
                Vec::<f32>::try_from(gradient.to_device(Device::Cpu)).unwrap()
            };
            let expected = gradient(Device::Cpu.into());
            for placement in [
                all[0].into(),
                Placement::from(all[0]).with_frozen(Frozen::Packed { file_bytes }),
                Placement::streamed(&all).with_frozen(Frozen::InFiles { file_bytes }),
            ] {
                let apart = distance(&gradient(placement.clone().with_limits(2, false)), &expected);
                assert!(apart < bound, "{placement:?} in {precision:?}: {apart:e}");
            }
        }
    });
}

#[test]
fn the_simulated_gpu_finds_the_mistakes_that_it_should() {
    let mut self_test = simulated_gpu::command(simulated_gpu::folder().join("self_test"));
    self_test.envs([("SIMULATED_GPU_COUNT", "2"), ("SIMULATED_GPU_MEMORY", "1e6")]);
    let output = self_test.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// On a machine with one card, this is the only test of the real NCCL.
#[cfg(feature = "nccl")]
#[test]
fn one_rank_gets_its_own_values() {
    with_gpus(1, || sum_over(1));
}

#[cfg(feature = "nccl")]
#[test]
fn ranks_on_gpus_get_the_sum() {
    with_gpus(2, || sum_over(gpus()));
}

#[cfg(feature = "nccl")]
#[test]
fn a_first_sum_that_hangs_ends_with_the_cure() {
    if !is_repeated_with(&[("COUNT", "2"), ("BROKEN_P2P", "1")]) {
        return;
    }
    assert_eq!(gpus(), 2);
    let limit = std::time::Duration::from_millis(500);
    let error = trainer::collective::nccl::Nccl::tested_group(&[0, 1], limit).unwrap_err();
    let said = error.to_string();
    assert!(
        said.contains("did not end") && said.contains("NCCL_P2P_DISABLE=1"),
        "{said}"
    );
}

#[cfg(feature = "nccl")]
fn sum_over(count: usize) {
    use tch::{Kind, Tensor};
    use trainer::collective::Collective;
    use trainer::collective::nccl::Nccl;

    let devices: Vec<usize> = (0..count).collect();
    let ranks = Nccl::group(&devices).unwrap();
    let size = ranks.len() as i64;
    let sum = move |rank: Nccl| {
        let own = (Kind::Float, Device::Cuda(rank.rank()));
        for _ in 0..20 {
            let values = Tensor::arange(100_000, own) * (rank.rank() as i64 + 1);
            let mut sum = values.copy();
            rank.sum(&mut sum).unwrap();
            assert_eq!(sum, Tensor::arange(100_000, own) * (size * (size + 1) / 2));
        }
    };
    std::thread::scope(|scope| {
        let all: Vec<_> = ranks.into_iter().map(|rank| scope.spawn(move || sum(rank))).collect();
        all.into_iter().for_each(|one| one.join().unwrap());
    });
}

/// Returns a function that reads the counters of the simulated GPU. If there are none, another process repeats the
/// calling test with them, and the result is `None`.
fn counters() -> Option<impl Fn(&str) -> usize> {
    let file = tempfile::NamedTempFile::new().unwrap();
    is_repeated_with(&[("REPORT", file.path().to_str().unwrap())]).then_some(())?;
    let report = std::env::var_os("SIMULATED_GPU_REPORT").unwrap();
    assert_eq!(gpus(), 1);
    Some(move |name: &str| {
        let all: serde_json::Value = serde_json::from_slice(&std::fs::read(&report).unwrap()).unwrap();
        all[name].as_u64().unwrap() as usize
    })
}

#[test]
fn adapters_on_a_gpu_multiply_only_what_learned_tokens_need_and_get_the_gradient_of_the_cpu() {
    let Some(counter) = counters() else { return };
    let (config, lora) = (model(Family::Llama, LONGER), LoraConfig { rank: 4, alpha: 8 });
    let training = TrainingConfig {
        lora: Some(lora),
        batch_sequences: 2,
        ..training(OptimizerKind::AdamW, Precision::Fp32, LONGER)
    };
    // Each sequence has a question, an answer of 20 tokens, and padding. The model needs 49 of its 128 positions, which
    // a GPU rounds up to 64.
    let (mut batch, learned) = (batch(0, 2, LONGER.dim), 2 * 20);
    for (position, token) in batch.iter_mut().flat_map(|sequence| sequence.iter_mut().enumerate()) {
        *token |= if (30..50).contains(&position) { 0 } else { NO_LOSS };
    }
    let adapters: Vec<f32> = init_adapters(&config, lora, 2).iter().map(|x| x + 0.01).collect();
    let step = |placement: Placement| {
        let base = init_flat(&config, 1);
        let mut model = Model::with_adapters(&config, lora, &base, Precision::Fp32, placement).unwrap();
        model.load_flat(&adapters).unwrap();
        let mut gradients = Gradients::new(&model, &training).unwrap();
        let gradient = gradients.compute(&model, &batch).unwrap().1.to_device(Device::Cpu);
        (
            Vec::<f32>::try_from(gradient).unwrap(),
            gradients.sums(&model).unwrap().inputs,
        )
    };
    let (expected, gpu) = (step(Device::Cpu.into()), Device::Cuda(0));
    assert!(has_own_kernels(gpu, Precision::Fp32).unwrap());
    // The multiplications of a row in each block's attention and feed-forward layer, with so many forward passes.
    let (dim, kv, ffn) = (config.dim, config.dim / 2, config.ffn);
    let of = |forward: usize, frozen: usize, sides: usize| (forward + 1) * frozen + (forward + 2) * lora.rank * sides;
    let attention = |forward| of(forward, 2 * dim * (dim + kv), 6 * dim + 2 * kv);
    let feed = |forward| of(forward, 3 * dim * ffn, 3 * (dim + ffn));
    // The last block is never recomputed, and its feed-forward layer gets only the learned rows. Recomputing ends before `down`.
    let own = |forward| {
        let block = attention(forward) + feed(forward) - (forward - 1) * (dim * ffn + lora.rank * (dim + ffn));
        2 * 64 * (2 * block + attention(1) + dim * SUMS_PER_TOKEN) + learned * feed(1)
    };
    for (placement, in_blocks) in [
        (gpu.into(), own(1)),
        (Placement::from(gpu).with_limits(2, true), own(2)),
        (
            Placement::streamed(&[gpu]),
            2 * 64 * (3 * (attention(2) + feed(2)) + dim * SUMS_PER_TOKEN),
        ),
    ] {
        let before = counter("multiplications");
        let found = step(placement);
        assert!(distance(&found.0, &expected.0) < 1e-4 && distance(&found.1, &expected.1) < 1e-4);
        let needed = in_blocks + 2 * learned * config.vocab_size * dim;
        assert_eq!(counter("multiplications") - before, needed);
    }
}

#[test]
fn adapters_on_conversations_need_no_mask_and_get_the_gradient_of_the_cpu() {
    let Some(counter) = counters() else { return };
    let (lora, mut batch) = (LoraConfig { rank: 4, alpha: 8 }, batch(0, SHORT.sequences, SHORT.dim));
    for (row, start) in [(0, 5), (0, 6), (0, 20), (2, 31)] {
        batch[row][start] |= STARTS | NO_LOSS;
    }
    for family in &FAMILIES[..3] {
        for (precision, bound) in [(Precision::Fp32, 1e-4), (Precision::Bf16, 3e-2)] {
            let config = model(*family, SHORT);
            let training = TrainingConfig {
                lora: Some(lora),
                ..training(OptimizerKind::AdamW, precision, SHORT)
            };
            let gradient = |device: Device| {
                let mut model = Model::with_adapters(&config, lora, &init_flat(&config, 1), precision, device).unwrap();
                let adapters = Vec::from_iter(init_adapters(&config, lora, 2).iter().map(|x| x + 0.01));
                let mut gradients = Gradients::new(&model, &training).unwrap();
                model.load_flat(&adapters).unwrap();
                let masks = counter("masks");
                let gradient = gradients.compute(&model, &batch).unwrap().1.to_device(Device::Cpu);
                (Vec::<f32>::try_from(gradient).unwrap(), counter("masks") - masks)
            };
            let [own, plain] = [gradient(Device::Cuda(0)), with_plain(|| gradient(Device::Cuda(0)))];
            assert_eq!([own.1, plain.1], [0, config.layers], "{family:?} {precision:?}");
            let expected = gradient(Device::Cpu).0;
            let apart = [own, plain].map(|(found, _)| distance(&found, &expected));
            assert!(
                apart.iter().all(|apart| *apart < bound),
                "{family:?} {precision:?}: {apart:?}"
            );
        }
    }
}

#[test]
fn a_step_that_fits_the_gpu_uploads_only_its_tokens_and_waits_once() {
    let Some(counter) = counters() else { return };
    let training = training(OptimizerKind::Muon, Precision::Bf16, SHORT);
    for micro in [SHORT.sequences, 1] {
        let placement = Placement::from(Device::Cuda(0)).with_limits(micro, false);
        let mut model = Model::new(&model(Family::Llama, SHORT), placement).unwrap();
        let mut counted = Vec::new();
        let inputs = RoundInputs {
            params: None,
            state: &[],
            tokens_seen: 0,
            batches: &mut |step| Some(batch(step, SHORT.sequences, SHORT.dim)),
            keep_going: &mut |_| true,
            observe: &mut |_, _| counted.push(["waits", "uploaded"].map(&counter)),
        };
        sketched_round(&mut model, &training, inputs, None).unwrap();
        // The tokens go up as inputs and as targets, and with their order for the embedding's gradient.
        let last_step = [0, 1].map(|i| counted[2][i] - counted[1][i]);
        assert_eq!(last_step, [1, 4 * 8 * SHORT.sequences * SHORT.dim], "{micro}");
    }
}

/// Returns a model's parameters, large enough for attention to matter, and rounded to bf16.
fn in_bf16(config: &ModelConfig) -> Vec<f32> {
    let enlarged = init_flat(config, 3)
        .into_iter()
        .map(|x| if x == 1.0 { x } else { 8.0 * x });
    enlarged.map(|x| half::bf16::from_f32(x).to_f32()).collect()
}

/// Three prompts with a shared start and different lengths.
fn prompts() -> Vec<Prompt> {
    let prompt = |len: u32| Prompt {
        tokens: (0..6).chain((0..len).map(|i| 40 * len + i)).collect(),
        seed: len.into(),
    };
    [1, 9, 4].map(prompt).into()
}

#[test]
fn generating_on_a_gpu_copies_only_the_tokens_to_the_host() {
    let Some(counter) = counters() else { return };
    let (config, gpu) = (model(Family::Qwen3, SHORT), Device::Cuda(0));
    let (params, mut in_fp32) = (in_bf16(&config), Model::new(&config, gpu).unwrap());
    in_fp32.load_flat(&params).unwrap();
    let narrow = Model::in_bf16(&config, &FrozenModel::of_values(&config, params), SHORT.dim, gpu).unwrap();
    assert!(has_own_kernels(gpu, Precision::Bf16).unwrap());
    let options = GenerateOptions {
        max_tokens: 10,
        top_p: 0.9,
        repetition_penalty: 1.2,
        ..GenerateOptions::default()
    };
    for (model, masks) in [(narrow, 0), (in_fp32, 10 * config.layers)] {
        let before = ["downloaded", "masks"].map(&counter);
        let answers = generate_all(&model, &prompts(), &options, &mut |_, _| true).unwrap();
        assert_eq!(answers.concat().len(), 30);
        assert_eq!(
            [counter("downloaded") - before[0], counter("masks") - before[1]],
            [8 * 30, masks]
        );
    }
}

#[test]
fn a_gpu_in_bf16_takes_the_tokens_that_the_cpu_finds_likeliest() {
    with_gpus(1, || {
        for family in &FAMILIES[..3] {
            // With one block, keys that were shifted equal those of a text without the dropped tokens.
            for (layers, max_tokens) in [(3, 15), (1, 40)] {
                let config = ModelConfig {
                    layers,
                    ..model(*family, SHORT)
                };
                let source = FrozenModel::of_values(&config, in_bf16(&config));
                let here = Model::in_place(&config, &source, SHORT.dim).unwrap();
                let there = Model::in_bf16(&config, &source, SHORT.dim, Device::Cuda(0)).unwrap();
                // The first text ends early, so that the others go on without it.
                let mut count = 0;
                let mut goes_on = |text, _| text > 0 || std::mem::replace(&mut count, 1) == 0;
                let answers =
                    generate_all(&there, &prompts(), &GenerateOptions::greedy(max_tokens), &mut goes_on).unwrap();
                assert_eq!(
                    Vec::from_iter(answers.iter().map(Vec::len)),
                    [2, max_tokens, max_tokens]
                );
                for (Prompt { mut tokens, .. }, answer) in prompts().into_iter().zip(answers) {
                    for token in answer {
                        if tokens.len() > SHORT.dim {
                            tokens.drain(4..18);
                        }
                        let read = prefill(&here, &tokens, Precision::Fp32, 1).unwrap();
                        let scores = read.scores(tokens.len() - 1..tokens.len()).concat();
                        let below_top = scores.iter().copied().fold(f32::MIN, f32::max) - scores[token as usize];
                        assert!(
                            below_top < 0.1,
                            "{family:?}, {layers} blocks, token {}: {below_top}",
                            tokens.len()
                        );
                        tokens.push(token);
                    }
                }
            }
        }
    });
}

#[test]
fn the_products_of_the_lottery_have_the_same_bits_as_on_the_cpu() {
    with_gpus(1, || {
        let numbers = |count: usize| Vec::from_iter((0..count).map(|at| (at * at % 509) as i16 - 254));
        let [cpu, gpu] = [Device::Cpu, Device::Cuda(0)].map(|device| {
            let products = RoundedProducts::new(&numbers(256 * 256), 256, 509, device).unwrap();
            products.through(&numbers(8 * 64), 64, 4, 32).unwrap()
        });
        assert!(cpu == gpu && cpu.iter().any(|value| *value != cpu[0]));
    });
}
