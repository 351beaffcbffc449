//! The operations of a decoder's hand-written passes and of the optimizers, with one backend for each kind of device.
//!
//! | backend | computes with | serves |
//! |---|---|---|
//! | [`Plain`] | libtorch's operators | tests and checks as the reference, and GPUs on which the CUDA kernels fail |
//! | [`Cpu`] | the passes of [`crate::cpu`] | processors |
//! | [`Cuda`] | fused kernels, which NVRTC compiles for the card | GPUs |
//!
//! [`compare`] holds a backend against the plain one, and [`crate::backend`] chooses one for a device.
//!
//! `interface.rs` lists the operations. Matrix products are not among them, because all backends take
//! [`product`](crate::cpu::product).

mod check;
mod cpu;
mod cuda;
mod interface;
mod libtorch;
mod memory;
mod muon;
mod newton_schulz;
mod norm;
mod plain;

pub use check::{Case, CheckError};
pub(crate) use check::{compare, must_agree};
pub(crate) use cpu::Cpu;
pub use cuda::compile;
pub(crate) use cuda::{Cuda, Module};
pub(crate) use interface::{
    AdamWStep, Attention, AttentionShape, CachedAttention, Gate, Kernels, NormBackward, Reading, SgdScalars,
};
pub(crate) use memory::Memory;
pub(crate) use muon::{Batch as MuonBatch, MuonStep, Stack};
pub(crate) use newton_schulz::operations as newton_schulz_operations;
#[cfg(test)]
pub(crate) use newton_schulz::{COEFFICIENTS, ITERATIONS};
pub(crate) use norm::{norm_of, norm_of_parts, partial_norms};
pub(crate) use plain::Plain;
