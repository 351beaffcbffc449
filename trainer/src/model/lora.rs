//! Low-rank adaptation (LoRA, arXiv 2106.09685). Each matrix `W` `[rows, columns]` of the blocks stays frozen and acts
//! as `W + scale B A`. The *adapter* consists of `A` `[rank, columns]` and `B` `[rows, rank]`.
//!
//! The adapters take the place of the model's parameters in everything that peers agree on, send and audit. The frozen
//! model is the *base*. Tensors have the names and shapes that Hugging Face's library PEFT gives them.

use super::layout::{Layout, block_matrices, fill};
use crate::config::{LoraConfig, ModelConfig, TrainingConfig};

/// Returns the adapted matrices of one block: Hugging Face's name, `[rows, columns]`. In this order they cover the
/// block's matrices without a gap.
pub(crate) fn adapted_matrices(config: &ModelConfig) -> Vec<(&'static str, [usize; 2])> {
    let (dim, ffn) = (config.dim, config.ffn);
    match config.family.facts().has_gpt2_files {
        true => vec![
            ("attn.c_attn", [3 * dim, dim]),
            ("attn.c_proj", [dim, dim]),
            ("mlp.c_fc", [ffn, dim]),
            ("mlp.c_proj", [dim, ffn]),
        ],
        false => block_matrices(config),
    }
}

impl Layout {
    /// Returns the layout of the parameters that a run trains: the adapters if it has any, otherwise the model's.
    pub fn trained(config: &ModelConfig, training: &TrainingConfig) -> Self {
        training
            .lora
            .map_or_else(|| Self::new(config), |lora| Self::of_adapters(config, lora))
    }

    pub(crate) fn of_adapters(config: &ModelConfig, lora: LoraConfig) -> Self {
        let blocks = config.family.facts().blocks;
        let mut layout = Self::default();
        for layer in 0..config.layers {
            for (name, [rows, columns]) in adapted_matrices(config) {
                let name = format!("base_model.model.{blocks}.{layer}.{name}");
                layout.push(format!("{name}.lora_A.weight"), &[lora.rank, columns]);
                layout.push(format!("{name}.lora_B.weight"), &[rows, lora.rank]);
            }
        }
        (layout.matrices, layout.block_len) = (0..layout.total, layout.total / config.layers);
        layout
    }
}

/// Returns the initial adapters, with the same bits on every machine. `A` has the variance that PEFT gives it. `B` is
/// zero, so training starts from the unchanged base.
pub fn init_adapters(config: &ModelConfig, lora: LoraConfig, seed: u64) -> Vec<f32> {
    let mut flat = Vec::new();
    for [a, b] in Layout::of_adapters(config, lora).entries.as_chunks().0 {
        fill(&mut flat, a, seed, 1.0 / (3.0 * a.shape[1] as f64).sqrt());
        flat.resize(flat.len() + b.len, 0.0);
    }
    flat
}

/// Adds the adapters to the parameters of their base, which gives an ordinary model. Proofs name a model by its hash,
/// so this uses plain loops, which give the same bits on every machine.
///
/// # Panics
/// `adapters` or `base` is shorter than its layout.
pub fn merge_adapters(config: &ModelConfig, lora: LoraConfig, adapters: &[f32], base: &mut [f32]) {
    merge_rows(config, lora, adapters, 0, &mut base[Layout::new(config).matrices]);
}

/// Adds the adapters to whole `rows` of the blocks' matrices, which begin `first` values after the start of the first block.
pub(crate) fn merge_rows(config: &ModelConfig, lora: LoraConfig, adapters: &[f32], first: usize, rows: &mut [f32]) {
    let wanted = first..first + rows.len();
    let mut start = 0;
    for pair in Layout::of_adapters(config, lora).entries.as_chunks::<2>().0 {
        let columns = pair[0].shape[1];
        let [a, b] = pair.each_ref().map(|entry| &adapters[entry.offset..][..entry.len]);
        for factors in b.chunks(lora.rank) {
            if wanted.contains(&start) {
                let row = &mut rows[start - first..][..columns];
                for (factor, a) in factors.iter().zip(a.chunks(columns)) {
                    let factor = lora.scale() as f32 * factor;
                    row.iter_mut().zip(a).for_each(|(weight, a)| *weight += factor * a);
                }
            }
            start += columns;
        }
    }
}
