//! Estimates the memory of a local round (what one peer trains between two exchanges) before anything is allocated.
//!
//! With the hand-written backward pass ([`crate::gradient`], on a CPU), nearly every byte is known in advance:
//! parameters, gradient, optimizer state and the buffers of the pass. The estimate leaves out libtorch itself and,
//! apart from [`MemoryEstimate::temporary`], the temporary memory of its operators. It covers what training adds to a
//! process that has already loaded the code.
//!
//! [`on_gpu`] is the estimate for a GPU.

use tch::{Device, Kind};

use crate::config::{ModelConfig, OptimizerKind, Precision, TrainingConfig};
use crate::cpu::{WIDENED_AT_ONCE, has_fast_bf16};
use crate::decoder::{Head, Plan, Training};
use crate::gradient::{LOGITS_ON_GPU, LOGITS_ON_HOST, own_pass, streamed_together};
use crate::model::Layout;
use crate::optimizer::muon_temporary_bytes;
use crate::placement::Frozen;

mod gpu;
pub mod spare;

pub use gpu::on_gpu;

/// Memory of one local round, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryEstimate {
    /// The trained parameters, and the frozen ones of a model with adapters.
    pub parameters: u64,
    pub gradient: u64,
    pub state: u64,
    /// Activations, working space, logits, and in bf16 a copy of the weights.
    pub activations: u64,
    /// Temporary memory of the optimizer's step.
    pub temporary: u64,
}

/// The machine has too little memory.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "training this model needs {} MB and the machine has {} MB to spare; take a smaller micro_batch, recompute = true, precision = \"bf16\", or a smaller model",
    .need / 1_000_000, .available / 1_000_000
)]
pub struct MemoryError {
    pub need: u64,
    pub available: u64,
}

impl MemoryEstimate {
    /// Estimates the memory to train a model on a CPU. Both configurations must be valid.
    ///
    /// A model with adapters can do with the estimate for `recompute`, which it switches on if memory is short.
    pub fn of_training(model: &ModelConfig, training: &TrainingConfig) -> Self {
        let layout = Layout::trained(model, training);
        let activations = match own_pass(model, training, &Device::Cpu.into()) {
            Some(plan) => Training::bytes(&plan) + widened_product(&plan),
            None => by_autograd(model, training),
        };
        let all = 4 * layout.total as u64;
        let matrices = 4 * layout.matrices.len() as u64;
        let (state, temporary) = match training.optimizer.kind {
            OptimizerKind::AdamW => (2 * all, 0),
            OptimizerKind::Sgd => (all, 0),
            OptimizerKind::Muon => (2 * (all - matrices) + matrices, muon_temporary_bytes(&layout)),
        };
        Self {
            parameters: all + frozen_bytes(model, training, Frozen::Expanded),
            gradient: all,
            state,
            activations: u64::try_from(activations).unwrap_or(u64::MAX),
            temporary,
        }
    }

    /// Estimates the main memory to train a streamed model ([`crate::placement`]).
    pub fn of_streaming(model: &ModelConfig, training: &TrainingConfig, devices: usize) -> Self {
        let tokens = (devices * streamed_rows(training, devices)[1]) as u64;
        let saved_inputs = tokens.saturating_mul(4 * (model.layers * model.dim) as u64);
        let largest_download = 4 * match training.lora {
            Some(_) => Layout::trained(model, training).block_len,
            None => (model.vocab_size * model.dim).max(model.layer_matrix_params()),
        } as u64;
        Self {
            activations: saved_inputs.saturating_add(largest_download),
            ..Self::of_training(model, training)
        }
    }

    /// Changes an estimate for expanded frozen weights into one for weights that stay in their files. Main memory then has the
    /// packed tensors of two stages. On a CPU, it also has the largest stage in fp32.
    #[must_use]
    pub fn reading_files(
        mut self,
        model: &ModelConfig,
        training: &TrainingConfig,
        file_bytes: u64,
        is_on_cpu: bool,
    ) -> Self {
        let largest = (model.vocab_size * model.dim).max(model.layer_matrix_params());
        self.parameters -= frozen_bytes(model, training, Frozen::Expanded);
        self.temporary += packed_bytes(model, file_bytes, largest + model.layer_matrix_params());
        self.temporary += u64::from(is_on_cpu) * 4 * largest as u64;
        self
    }

    pub fn total(&self) -> u64 {
        let rest = self.parameters + self.gradient + self.state + self.temporary;
        rest.saturating_add(self.activations)
    }

    /// Fails if the machine has less free memory than the round needs. The parameters do not count, because the caller
    /// has already allocated them. Succeeds if the system does not report its free memory.
    pub fn must_fit(&self) -> Result<(), MemoryError> {
        let need = self.total() - self.parameters;
        match available() {
            Some(available) if available < need => Err(MemoryError { need, available }),
            _ => Ok(()),
        }
    }
}

/// Returns the bytes of frozen weights that a device holds between steps; 0 without adapters.
pub fn frozen_bytes(model: &ModelConfig, training: &TrainingConfig, form: Frozen) -> u64 {
    match (training.lora, form) {
        (None, _) | (_, Frozen::InFiles { .. }) => 0,
        (_, Frozen::Packed { file_bytes }) => {
            let left_in_files = usize::from(!model.tied_embeddings) * model.vocab_size * model.dim;
            packed_bytes(model, file_bytes, model.param_count() - left_in_files)
        }
        (_, Frozen::Expanded) => {
            let saved = 4 - training.precision.kind().elt_size_in_bytes();
            (4 * model.param_count() - saved * model.layers * model.layer_matrix_params()) as u64
        }
    }
}

/// Returns the share of `file_bytes` that so many of a model's `values` take.
fn packed_bytes(model: &ModelConfig, file_bytes: u64, values: usize) -> u64 {
    (file_bytes as f64 * values as f64 / model.param_count() as f64) as u64
}

/// Returns the bytes of temporary memory that bf16 matrix products take on processors without instructions for
/// them, where the factors are converted to fp32. Returns 0 on other processors. The result is the size of
/// the largest product's pieces in fp32, plus half, because the allocator returns only part of what is freed.
fn widened_product(plan: &Plan) -> u128 {
    if plan.kind == Kind::Float || has_fast_bf16() {
        return 0;
    }
    let (model, rows) = (&plan.config, plan.batch * plan.seq);
    let (dim, up, vocab) = (model.dim as u128, 2 * model.ffn as u128, model.vocab_size as u128);
    let rows = rows.min(WIDENED_AT_ONCE as usize);
    let feed_forward = 4 * (rows as u128 * (dim + up) + dim * up);
    let head = 2 * Head::bytes(&Plan {
        batch: 1,
        seq: rows,
        ..plan.clone()
    }) + 4 * dim * vocab;
    feed_forward.max(head) * 3 / 2
}

/// Returns whether a CPU must recompute activations that the run's settings would keep. That concerns only adapters,
/// whose activations may be larger than all the rest. Keeping them may take half of the memory that is otherwise left.
pub(crate) fn must_recompute(model: &ModelConfig, training: &TrainingConfig, free: u64) -> bool {
    let [kept, least] = [false, true].map(|recompute| {
        let training = TrainingConfig {
            recompute,
            ..training.clone()
        };
        let estimate = MemoryEstimate::of_training(model, &training);
        estimate.total() - estimate.parameters
    });
    training.lora.is_some() && kept.saturating_sub(least) > free.saturating_sub(least) / 2
}

/// Returns the bytes that autograd takes, for models without the hand-written pass.
///
/// Besides activations, autograd allocates the gradients of all trained parameters in its graph, or keeps frozen ones
/// that it has converted to fp32. With `recompute` the graph has one block. This is a rough estimate, because the
/// allocator reuses only part of what operators free.
fn by_autograd(model: &ModelConfig, training: &TrainingConfig) -> u128 {
    let rows = (training.sequences_at_once() * training.seq_len) as u128;
    let has_copies = u128::from(training.lora.is_none() || training.precision == Precision::Bf16);
    let head = has_copies * (model.vocab_size * model.dim) as u128;
    let block = rows * kept_by_block(model) + has_copies * model.layer_matrix_params() as u128;
    let blocks = match training.recompute {
        true => 2 * block + rows * (model.layers * model.dim) as u128,
        false => model.layers as u128 * block,
    };
    let logits = (4 * rows * model.vocab_size as u128).min(LOGITS_ON_HOST as u128);
    let attention_mask = 5 * rows * training.seq_len as u128;
    4 * (blocks + 2 * head) + 2 * logits + attention_mask
}

/// Returns the number of activations that autograd keeps for one token in one block: the residual stream and its norms;
/// queries, keys and values before and after rotation, and attention's output; and the feed-forward layer before and
/// after its activation.
fn kept_by_block(model: &ModelConfig) -> u128 {
    let feed_forward = if model.family.facts().has_gate { 4 } else { 2 } * model.ffn;
    (6 * model.dim + 3 * (model.q_dim() + model.kv_dim()) + feed_forward) as u128
}

/// Returns the tokens of a micro-batch, and those of all micro-batches that pass through a streamed block on one device.
fn streamed_rows(training: &TrainingConfig, devices: usize) -> [usize; 2] {
    let sequences = training.batch_sequences.div_ceil(devices);
    let rows = sequences.min(training.sequences_at_once()) * training.seq_len;
    let together = streamed_together(rows, training.lora.is_some());
    [rows, (rows * together).min(sequences * training.seq_len)]
}

/// Estimates the bytes that a streamed model ([`crate::placement`]) needs on each of `devices` devices. The depth of the
/// model does not matter. The estimate is for fp32 on any device; [`on_gpu`] is closer for a GPU.
pub fn streamed_on_device(model: &ModelConfig, training: &TrainingConfig, devices: usize) -> u64 {
    let [rows, all_rows] = streamed_rows(training, devices).map(|n| n as u128);
    let [dim, vocab, block] = [model.dim, model.vocab_size, model.layer_matrix_params()].map(|n| n as u128);
    // Every token has its input to this block and to the next one, and its gradient.
    let stream = 3 * all_rows * dim;
    // A stage holds its weights, one gradient and the sum of gradients. The next weights and the last sum are in transit.
    let in_block = 4 * block + block.max(vocab * dim) + rows * kept_by_block(model) * 5 / 4;
    let in_head = 4 * vocab * dim + block + 2 * (rows * vocab).min(LOGITS_ON_GPU as u128 / 4) + 4 * rows * dim;
    u64::try_from(4 * (stream + in_block.max(in_head))).unwrap_or(u64::MAX)
}

/// Returns the bytes that new work can use without swapping, as the system estimates them (Linux: `MemAvailable`).
pub fn available() -> Option<u64> {
    kib_of("/proc/meminfo", "MemAvailable:")
}

/// Returns the memory that this process holds, in bytes.
pub fn resident() -> Option<u64> {
    kib_of("/proc/self/status", "VmRSS:")
}

/// Returns the most memory, in bytes, that this process has held since its start or the last [`forget_peak`].
pub fn peak() -> Option<u64> {
    kib_of("/proc/self/status", "VmHWM:")
}

/// Returns [`peak`] of another process, or `None` if it has ended.
pub fn peak_of(pid: u32) -> Option<u64> {
    kib_of(&format!("/proc/{pid}/status"), "VmHWM:")
}

/// Restarts the measurement of [`peak`]. Does nothing if the system does not allow it.
pub fn forget_peak() {
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}

/// Reads the value after `name` from a Linux table such as `/proc/meminfo`, and converts it from KiB to bytes.
pub(crate) fn kib_of(path: &str, name: &str) -> Option<u64> {
    let table = std::fs::read_to_string(path).ok()?;
    let line = table.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_fit_is_told_with_both_numbers_and_what_to_try() {
        let need = MemoryEstimate {
            parameters: 0,
            gradient: 1 << 60,
            state: 0,
            activations: 0,
            temporary: 0,
        };
        let Some(available) = available() else { return };
        assert!(available > 0);
        let told = need.must_fit().map_err(|error| error.to_string());
        assert!(
            told.as_ref().is_err_and(|told| told.contains("micro_batch")),
            "{told:?}"
        );
    }

    #[test]
    fn the_largest_shape_a_stranger_may_ask_for_overflows_nothing() {
        let model = ModelConfig {
            dim: 16_384,
            layers: 256,
            heads: 1024,
            kv_heads: 1,
            ffn: 8,
            max_seq_len: 1 << 20,
            ..ModelConfig::demo()
        };
        let training = TrainingConfig {
            seq_len: 1 << 20,
            batch_sequences: 65_536,
            ..TrainingConfig::default()
        };
        training.validate_with(&model).unwrap();
        let need = MemoryEstimate::of_training(&model, &training);
        assert!(need.total() > 1 << 55);
        assert!(need.must_fit().is_err() || available().is_none());
    }

    #[test]
    fn adapters_recompute_only_if_memory_is_short() {
        let model = ModelConfig::preset("135m").unwrap();
        let whole = TrainingConfig {
            seq_len: 1024,
            batch_sequences: 2,
            ..TrainingConfig::default()
        };
        let adapters = TrainingConfig {
            lora: Some(crate::config::LoraConfig::default()),
            ..whole.clone()
        };
        // The activations take 1.2 GB.
        let short = [0, 2 << 30, 4 << 30].map(|free| must_recompute(&model, &adapters, free));
        assert_eq!(short, [true, true, false]);
        assert!(!must_recompute(&model, &whole, 0));
    }

    #[test]
    fn smaller_pieces_and_blocks_that_run_again_need_less() {
        let model = ModelConfig::demo();
        let need = |micro_batch, recompute| {
            let training = TrainingConfig {
                micro_batch,
                recompute,
                ..TrainingConfig::default()
            };
            MemoryEstimate::of_training(&model, &training).total()
        };
        assert!(need(Some(2), false) < need(None, false));
        assert!(need(None, true) < need(None, false));
    }
}
