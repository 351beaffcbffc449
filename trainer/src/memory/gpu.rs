//! Estimates the bytes of the tensors that a GPU holds at the peak of a training step. `tests/memory.rs` compares the
//! estimate with the simulated GPU. CUDA's context, workspaces and the gaps in libtorch's allocator come on top.
//!
//! Parameters, gradient and optimizer state stay during the whole step. On top of them, the step has several phases
//! that follow each other, so only the largest of these counts. On a busy machine, autograd's own thread may free its
//! gradients a little late; the peak is then higher by up to their size.

use super::{MemoryEstimate, frozen_bytes, packed_bytes, streamed_rows};
use crate::config::{ModelConfig, OptimizerKind, TrainingConfig};
use crate::decoder::Training;
use crate::device::attends_in_fp32;
use crate::gradient::{LOGITS_ON_GPU, own_pass};
use crate::model::{Layout, adapted_matrices};
use crate::optimizer::muon_bytes_on_gpu;
use crate::packed::AT_ONCE_ON_GPU;
use crate::placement::{Frozen, Placement};

/// Estimates the bytes that training needs on each GPU of a placement. Both configurations must be valid.
pub fn on_gpu(model: &ModelConfig, training: &TrainingConfig, placement: &Placement) -> u64 {
    let (training, devices) = (&placement.limit(training), placement.devices());
    let [rows, all_rows] = streamed_rows(training, devices.len()).map(|rows| rows as u128);
    let layout = Layout::trained(model, training);
    let step = Step {
        model,
        rows,
        width: training.precision.kind().elt_size_in_bytes() as u128,
        attends_in_fp32: devices
            .iter()
            .any(|device| attends_in_fp32(model.head_dim(), training.precision.kind(), *device)),
        is_trained: training.lora.is_none(),
        matrices: layout.matrices.len() as u128,
        thin: training
            .lora
            .map_or(0, |lora| lora.rank * adapted_matrices(model).len()) as u128,
    };
    let optimizer = u128::from(match training.optimizer.kind {
        OptimizerKind::Muon => muon_bytes_on_gpu(&layout, training.precision, placement),
        _ => 0,
    });
    let whole = MemoryEstimate::of_training(model, training);
    let parameters = 4 * layout.total as u64 + frozen_bytes(model, training, placement.frozen());
    let lasting = u128::from(!placement.is_streamed()) * u128::from(parameters + whole.gradient + whole.state);
    let saved_inputs = (model.layers as u128 + 3) * step.stream();
    let pass = match (placement.frozen(), placement.is_streamed()) {
        (Frozen::Expanded, true) => step.streamed(all_rows),
        (Frozen::Expanded, false) if training.recompute => saved_inputs + step.blockwise(),
        (Frozen::Expanded, false) => step.whole_graph(),
        (Frozen::Packed { .. }, _) => saved_inputs + step.expanding(0),
        (Frozen::InFiles { file_bytes }, true) => step.streams(all_rows) + step.expanding(file_bytes),
        (Frozen::InFiles { file_bytes }, false) => saved_inputs + step.expanding(file_bytes),
    };
    let rope = u128::from(model.family.has_rope()) * 4 * (model.max_seq_len * model.head_dim()) as u128;
    // Any run may get conversations. Their attention mask is made from one byte for each pair of positions.
    let mask = rows * training.seq_len as u128 * (1 + if step.attends_in_fp32 { 4 } else { step.width });
    let pass = own_pass(model, training, placement).map_or(pass + mask, |plan| Training::bytes(&plan));
    u64::try_from(rope + lasting + pass.max(optimizer)).unwrap_or(u64::MAX)
}

/// The forward and backward pass of one micro-batch by autograd. All functions return bytes, unless they say otherwise.
struct Step<'a> {
    model: &'a ModelConfig,
    /// Number of tokens.
    rows: u128,
    /// Bytes of a number in the working precision.
    width: u128,
    attends_in_fp32: bool,
    /// Whether the model itself gets gradients. With adapters, it does not.
    is_trained: bool,
    /// Number of trained parameters in all blocks: their matrices, or the adapters.
    matrices: u128,
    /// Number of values that the adapters of a block keep for each token.
    thin: u128,
}

impl Step<'_> {
    /// Autograd on the whole model. The backward pass replaces the activations by the gradients, block by block.
    fn whole_graph(&self) -> u128 {
        let layers = self.model.layers as u128;
        let converted = self.if_converted(self.width * (self.matrices + self.head()));
        let activations = layers * self.kept_by_block() + 3 * self.stream();
        let first_block = activations + self.head_gradient() + self.block_temporaries();
        let end = self.width * self.matrices + self.if_trained(4 * self.head()) + self.head_gradient();
        converted + (activations + self.cross_entropy()).max(first_block).max(end)
    }

    /// One block at a time, with all weights on the GPU.
    fn blockwise(&self) -> u128 {
        let gradients = self.if_trained(4 * self.block());
        let converted = self.if_trained(self.if_converted(self.width * self.block()));
        let in_block = gradients.max(self.kept_by_block() + self.block_temporaries() + converted + gradients / 2);
        let after_loss = self
            .if_trained(self.if_converted(4 * self.head()))
            .max(self.cross_entropy());
        let in_head = self.if_converted(self.width * self.head()) + after_loss;
        in_block.max(in_head)
    }

    /// One frozen block at a time, which is expanded first. Files of `streamed_bytes` pass through the GPU meanwhile.
    fn expanding(&self, streamed_bytes: u64) -> u128 {
        let packed = |values: u128| u128::from(packed_bytes(self.model, streamed_bytes, values as usize));
        let slab = (2 + self.width) * self.head().min(AT_ONCE_ON_GPU as u128);
        let backward = self.kept_by_block() + self.block_temporaries() + packed(self.block());
        let before_head = 2 * self.block_temporaries() + packed(self.head());
        let in_block = self.width * self.block() + backward.max(before_head);
        let in_head = self.cross_entropy().max(self.cross_entropy() / 2 + slab) + packed(self.head() + self.block());
        in_block.max(in_head)
    }

    /// One block at a time, for micro-batches with `all_rows` tokens together. The weights of the next stage arrive
    /// during each stage, and the summed gradients of the last one leave.
    fn streamed(&self, all_rows: u128) -> u128 {
        let (block, head, has_sums) = (self.block(), self.head(), u128::from(all_rows > self.rows));
        let sums = |numbers: u128| self.if_trained(4 * numbers);
        let at_work = sums(block).max(self.kept_by_block() + self.block_temporaries() + sums(block) / 2);
        let in_block = self.width * block + at_work + has_sums * sums(block);
        // A frozen embedding stays in main memory.
        let table = sums(head).max(self.width * head);
        let beside_block = (self.width * block + sums(head.max(block))).max(table + sums(block));
        let in_head = self.width * (head + block) + self.cross_entropy() + has_sums * sums(head);
        let in_embedding = (2 + has_sums) * sums(head) + sums(block);
        self.streams(all_rows) + (in_block + beside_block).max(in_head).max(in_embedding)
    }

    /// Each of `all_rows` tokens has its input to this block and to the next one, and its gradient.
    fn streams(&self, all_rows: u128) -> u128 {
        3 * self.stream() * all_rows / self.rows
    }

    /// The activations that autograd keeps for one block.
    fn kept_by_block(&self) -> u128 {
        let (model, width) = (self.model, self.width);
        let [dim, q, kv, ffn] = [model.dim, model.q_dim(), model.kv_dim(), model.ffn].map(|n| n as u128);
        let (qkv, rotated) = (q + 2 * kv, u128::from(model.family.has_rope()) * (q + kv));
        // Attention keeps its queries, keys, values and output. A view keeps the whole tensor that it is a part of.
        let attention = match (self.attends_in_fp32, width, q == kv) {
            (true, 2, _) => 4 * 4 * q + 2 * q,
            (true, _, false) => 4 * (rotated.max(qkv - kv) + 3 * q),
            // With a mask, keys and values are repeated for their query heads.
            _ => width * (qkv + rotated + q).max(4 * q),
        };
        let head_norms = u128::from(model.family.facts().has_qk_norm) * 4 * (q + kv);
        let feed_forward = if model.family.facts().has_gate { 4 } else { 2 } * width * ffn;
        self.rows * (2 * (4 + width) * dim + attention + head_norms + feed_forward + width * self.thin)
    }

    /// The gradients of activations that exist at once in the backward pass of a block.
    fn block_temporaries(&self) -> u128 {
        2 * self.rows * self.width * self.model.ffn as u128
    }

    /// The logits of some rows and their softmax, or later their gradient and that of the head.
    fn cross_entropy(&self) -> u128 {
        let pieces = self.pieces_of_logits();
        let logits = self.rows.div_ceil(pieces) * self.model.vocab_size as u128;
        let sum = u128::from(pieces > 1) * 4 * self.head();
        let softmax = 2 * self.width * logits;
        if !self.is_trained {
            return softmax;
        }
        let gradients = self.width * logits + self.width * self.head();
        // In bf16, the sum is still as narrow as its first part while the second softmax is computed.
        let early_sum = if pieces == 2 { self.width * self.head() } else { sum };
        let widened = u128::from(pieces > 1) * self.if_converted(self.width * self.head());
        (softmax + early_sum).max(gradients + sum + widened)
    }

    fn head_gradient(&self) -> u128 {
        self.if_trained(self.head() * if self.pieces_of_logits() > 1 { 4 } else { self.width })
    }

    /// Returns the number of pieces in which the logits are computed.
    fn pieces_of_logits(&self) -> u128 {
        let most_rows = (LOGITS_ON_GPU / (4 * self.model.vocab_size)).max(1);
        self.rows.div_ceil(most_rows as u128)
    }

    /// The residual stream, which is in fp32.
    fn stream(&self) -> u128 {
        4 * self.rows * self.model.dim as u128
    }

    /// Returns the number of parameters in the matrices of a block.
    fn block(&self) -> u128 {
        self.model.layer_matrix_params() as u128
    }

    /// Returns the number of parameters in the output head.
    fn head(&self) -> u128 {
        (self.model.vocab_size * self.model.dim) as u128
    }

    /// Counts `bytes` only if the working precision is not fp32, so that conversions make copies.
    fn if_converted(&self, bytes: u128) -> u128 {
        u128::from(self.width < 4) * bytes
    }

    fn if_trained(&self, bytes: u128) -> u128 {
        u128::from(self.is_trained) * bytes
    }
}
