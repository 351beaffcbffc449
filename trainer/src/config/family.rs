//! The built-in families of models. All that tells one from another is in its [`Facts`].

use serde::{Deserialize, Serialize};

/// The design of the decoder. `model.rs` implements all families.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// RMSNorm, RoPE, grouped-query attention, SwiGLU, no biases (arXiv 2302.13971, 2407.21783). Mistral has the same
    /// design, apart from its sliding attention window.
    #[default]
    Llama,
    /// Llama with biases on queries, keys and values (arXiv 2407.10671).
    Qwen2,
    /// Llama with an RMSNorm on every head's query and key before the rotation (arXiv 2505.09388).
    Qwen3,
    /// LayerNorm with biases, learned positions, GELU in its tanh form, biases everywhere (Radford and others 2019).
    Gpt2,
}

/// The facts of a family.
pub(crate) struct Facts {
    /// Whether queries and keys are rotated by position (RoPE). Otherwise learned positions are added to the embedding.
    has_rope: bool,
    pub has_qkv_bias: bool,
    /// Whether each head's query and key are normalised.
    pub has_qk_norm: bool,
    /// Whether the feed-forward layer is gated (SwiGLU, three matrices). Otherwise it has two matrices with GELU between them.
    pub has_gate: bool,
    /// Whether every norm and every matrix of the blocks has a bias. The norms are LayerNorms then.
    pub has_biases_everywhere: bool,
    has_own_pass: bool,
    /// Its classes in transformers, each with its `model_type`. Exports use the first.
    pub classes: &'static [(&'static str, &'static str)],
    /// Whether its files use GPT-2's names and keys, and store q, k and v as one transposed matrix. Otherwise they are as Llama's.
    pub has_gpt2_files: bool,
    /// The start of its tensors' names in transformers, and that of its blocks.
    pub prefix: &'static str,
    pub blocks: &'static str,
    /// Whether `config.json` must name `head_dim`.
    pub needs_head_dim: bool,
    /// Its `general.architecture` in GGUF files, and whether they store the rows of queries and keys in pairs.
    pub gguf_name: &'static str,
    pub pairs_rows_in_gguf: bool,
    /// Whether transformers 5 gives it Qwen's rules for words, whatever its `tokenizer.json` says.
    forces_qwen_tokenizer: bool,
}

const LLAMA: Facts = Facts {
    has_rope: true,
    has_qkv_bias: false,
    has_qk_norm: false,
    has_gate: true,
    has_biases_everywhere: false,
    has_own_pass: true,
    classes: &[("LlamaForCausalLM", "llama"), ("MistralForCausalLM", "mistral")],
    has_gpt2_files: false,
    prefix: "model.",
    blocks: "model.layers",
    needs_head_dim: false,
    gguf_name: "llama",
    pairs_rows_in_gguf: true,
    forces_qwen_tokenizer: false,
};

const QWEN2: Facts = Facts {
    has_qkv_bias: true,
    classes: &[("Qwen2ForCausalLM", "qwen2")],
    gguf_name: "qwen2",
    pairs_rows_in_gguf: false,
    forces_qwen_tokenizer: true,
    ..LLAMA
};

const QWEN3: Facts = Facts {
    has_qk_norm: true,
    classes: &[("Qwen3ForCausalLM", "qwen3")],
    needs_head_dim: true,
    gguf_name: "qwen3",
    pairs_rows_in_gguf: false,
    ..LLAMA
};

const GPT2: Facts = Facts {
    has_rope: false,
    has_qkv_bias: true,
    has_qk_norm: false,
    has_gate: false,
    has_biases_everywhere: true,
    has_own_pass: false,
    classes: &[("GPT2LMHeadModel", "gpt2")],
    has_gpt2_files: true,
    prefix: "transformer.",
    blocks: "transformer.h",
    needs_head_dim: false,
    gguf_name: "gpt2",
    pairs_rows_in_gguf: false,
    forces_qwen_tokenizer: false,
};

impl Family {
    pub(crate) const ALL: [Self; 4] = [Self::Llama, Self::Qwen2, Self::Qwen3, Self::Gpt2];

    pub(crate) fn facts(self) -> &'static Facts {
        match self {
            Self::Llama => &LLAMA,
            Self::Qwen2 => &QWEN2,
            Self::Qwen3 => &QWEN3,
            Self::Gpt2 => &GPT2,
        }
    }

    /// Returns whether queries and keys are rotated by position (RoPE). Otherwise learned positions are added to the
    /// embedding.
    pub fn has_rope(self) -> bool {
        self.facts().has_rope
    }

    /// Returns whether the hand-written passes of `decoder.rs` take the family.
    pub(crate) fn has_own_pass(self) -> bool {
        self.facts().has_own_pass
    }

    /// Returns whether transformers 5 splits words by Qwen's rules for this family, whatever its `tokenizer.json` says.
    pub fn forces_qwen_tokenizer(self) -> bool {
        self.facts().forces_qwen_tokenizer
    }
}
