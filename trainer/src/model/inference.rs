//! The forward pass without gradients, which serves generation, evaluation and proofs.
//!
//! A [`Pass`] reads a [`Batch`]: tokens of several texts, in any number for each. It can cache keys and values between
//! batches. There are three kinds:
//!
//! | file | for | computes with |
//! |---|---|---|
//! | `cpu.rs` | a decoder on a CPU, in fp32 | Murmur's kernels, on the weights as they are stored |
//! | `operators.rs` | a decoder on a GPU, or in bf16 | the blocks of `model.rs`, which autograd trains |
//! | `graph.rs` | a captured graph | its interpreter |
//!
//! `decoder/infer.rs` has a fourth, which only generates: for a decoder in bf16 on a GPU.

use tch::{Device, Kind, TchError};

use super::Model;
use crate::config::Precision;

mod cpu;
mod graph;
mod operators;
mod pass;
#[cfg(test)]
mod tests;

pub(crate) use pass::{Batch, Pass, log_probabilities_by};

impl Model {
    /// Returns the inference pass for the present parameters.
    pub(crate) fn inference(&self, precision: Precision) -> Result<Box<dyn Pass + '_>, TchError> {
        Ok(if self.outline().is_some() {
            Box::new(graph::GraphPass::new(self, precision))
        } else if self.device() == Device::Cpu && precision.kind() == Kind::Float {
            Box::new(cpu::CpuPass::new(self)?)
        } else {
            Box::new(operators::OperatorPass::new(self, precision.kind()))
        })
    }
}
