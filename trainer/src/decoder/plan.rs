//! The sizes and settings of a hand-written pass.

use tch::{Device, Kind};

use crate::config::{LoraConfig, ModelConfig};
use crate::cpu::passes::Heads;
use crate::kernels::{AttentionShape, Memory};

/// The shapes and settings of a pass, which decide its memory.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub config: ModelConfig,
    pub lora: Option<LoraConfig>,
    pub device: Device,
    /// The working precision.
    pub kind: Kind,
    /// The most sequences of a batch, and the most tokens of each.
    pub batch: usize,
    pub seq: usize,
    /// Whether only the input of each block is kept (the setting `recompute`).
    pub checkpoint: bool,
}

impl Plan {
    pub(super) fn rows(&self) -> usize {
        self.batch * self.seq
    }

    pub(super) fn memory(&self) -> Memory {
        Memory::of(self.device, self.kind)
    }

    /// Returns the number of blocks whose activations exist at once.
    pub(super) fn sets(&self) -> usize {
        if self.checkpoint { 1 } else { self.config.layers }
    }

    pub(super) fn attention(&self) -> AttentionShape {
        let config = &self.config;
        AttentionShape {
            h: Heads {
                seq: self.seq,
                heads: config.heads,
                kv_heads: config.kv_heads,
                hd: config.head_dim(),
            },
            batch: self.batch,
            sets: self.sets(),
            has_qk_norm: config.family.facts().has_qk_norm,
            eps: config.norm_eps as f32,
            kind: self.kind,
            device: self.device,
        }
    }
}
