//! The shape of a model: its family and sizes, from which the numbers of its parameters and operations follow. Also the
//! error for settings out of bounds.

use serde::{Deserialize, Serialize};

use super::family::Family;
use super::setting::{is_default, settings};

/// A setting is out of bounds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {found}, but must be {bound}; {fix}")]
pub struct ConfigError {
    /// The field, as written in the run file, such as `model.dim`.
    pub field: &'static str,
    pub found: String,
    pub bound: String,
    /// Advice for the user.
    pub fix: &'static str,
}

impl ConfigError {
    pub(crate) fn out_of_bounds(field: &'static str, found: String, bound: String, fix: &'static str) -> Self {
        Self {
            field,
            found,
            bound,
            fix,
        }
    }
}

/// Returns an error for the user unless `allowed`.
pub(crate) fn require(
    allowed: bool,
    field: &'static str,
    value: impl ToString,
    bound: impl Into<String>,
    fix: &'static str,
) -> Result<(), ConfigError> {
    match allowed {
        true => Ok(()),
        false => Err(ConfigError::out_of_bounds(field, value.to_string(), bound.into(), fix)),
    }
}

/// The largest number of parameters of a model: far above what fits into memory, far below overflow.
const MAX_PARAMS: usize = 1 << 38;

/// How to stretch RoPE's wavelengths, so that the model reads longer texts than in its first training. The names are
/// those of `rope_scaling` in Hugging Face's `config.json`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "rope_type", rename_all = "lowercase", deny_unknown_fields)]
pub enum RopeScaling {
    /// Multiplies every wavelength by `factor` (position interpolation, arXiv 2306.15595).
    Linear {
        /// Bound: 1 to 1e6.
        factor: f64,
    },
    /// As in Llama 3.1: multiplies long wavelengths by `factor`, keeps short ones, and interpolates between them (arXiv
    /// 2407.21783 and its reference code).
    Llama3 {
        /// Bound: 1 to 1e6. Llama 3.1 uses 8, Llama 3.2 uses 32.
        factor: f64,
        /// Wavelengths above `original_max_position_embeddings / low_freq_factor` are fully stretched. Bound: above 0,
        /// below `high_freq_factor`.
        low_freq_factor: f64,
        /// Wavelengths below `original_max_position_embeddings / high_freq_factor` are not stretched. Bound: at most
        /// 1e6.
        high_freq_factor: f64,
        /// Longest sequence of the first training, in tokens. Bound: 2 to 2^20.
        original_max_position_embeddings: usize,
    },
}

settings! {
    /// The shape of a decoder. The default is [`Self::demo`].
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct ModelConfig in "model" {
        /// The family is the design of the model: `llama`, `qwen2`, `qwen3` or `gpt2`.
        #[serde(skip_serializing_if = "is_default")]
        pub family: Family = Family::Llama;
        /// The model knows this many different tokens. Bytes need 256, and GPT-2's vocabulary needs 50257.
        pub vocab_size: usize = 256, within 2..=1 << 20, fix "take the tokenizer's size";
        /// Each token's vector has this many values, the model's width. Without `head_dim` it must be a multiple of
        /// twice `heads`, or of `heads` for GPT-2.
        // RoPE rotates pairs within a head.
        pub dim: usize = 128, within 8..=32_768, fix "choose a width in that range";
        /// The model has this many decoder blocks.
        pub layers: usize = 4, within 1..=1024, fix "choose a depth in that range";
        /// Attention has this many query heads. Each is `dim / heads` wide, unless `head_dim` is set.
        pub heads: usize = 4, within 1..=1024, fix "choose a number in that range";
        /// Attention has this many key heads, and as many value heads. The number must divide `heads`.
        // Each serves `heads / kv_heads` query heads (grouped-query attention, arXiv 2305.13245).
        pub kv_heads: usize = 4, within 1..=heads, fix "at most one per query head";
        /// Each head has this even width instead of `dim / heads`, as in Qwen3.
        #[serde(skip_serializing_if = "is_default")]
        pub head_dim: Option<usize> = None, within 2..=1024, fix "leave it out for dim / heads";
        /// The feed-forward layer of each block has this inner width.
        pub ffn: usize = 384, within 8..=131_072, fix "usually 8/3 of dim";
        /// The model reads at most this many tokens at once. GPT-2 learns a vector for each of these positions.
        pub max_seq_len: usize = 256, within 2..=1 << 20, fix "choose a length in that range";
        /// The wavelengths of the rotary position embedding (RoPE) are powers of this base.
        // The default is that of RoFormer (arXiv 2104.09864) and Llama.
        pub rope_theta: f64 = 10_000.0, within 1.0..=1e9, fix "10000 is the usual value";
        /// This table stretches RoPE's wavelengths, so that the model reads longer texts. It has the keys of a Hugging
        /// Face `config.json`, with the `rope_type` `linear` or `llama3`.
        #[serde(skip_serializing_if = "is_default")]
        pub rope_scaling: Option<RopeScaling> = None;
        /// Each norm adds this number to the mean square or the variance, so that it never divides by zero.
        // The default is Llama's.
        pub norm_eps: f64 = 1e-5, within 1e-12..=0.1, fix "1e-5 is the usual value";
        /// If this is true, the output head shares the matrix of the token embedding, which saves `vocab_size * dim`
        /// parameters.
        pub tied_embeddings: bool = true;
    }
}

impl ModelConfig {
    /// The byte-level model of the demo, with 885,888 parameters. Two CPU cores teach it English in minutes.
    pub fn demo() -> Self {
        Self::default()
    }

    pub fn head_dim(&self) -> usize {
        self.head_dim.unwrap_or(self.dim / self.heads)
    }

    /// Returns the number of rows of the query projection.
    pub(crate) fn q_dim(&self) -> usize {
        self.heads * self.head_dim()
    }

    /// Returns the number of rows of the key projection, which is also that of the value projection.
    pub(crate) fn kv_dim(&self) -> usize {
        self.kv_heads * self.head_dim()
    }

    pub(crate) fn layer_matrix_params(&self) -> usize {
        let feed_forward = if self.family.facts().has_gate { 3 } else { 2 };
        self.dim * (2 * self.q_dim() + 2 * self.kv_dim()) + feed_forward * self.dim * self.ffn
    }

    pub(crate) fn layer_vector_params(&self) -> usize {
        let family = self.family;
        let mut params = 2 * self.dim;
        if family.facts().has_qk_norm {
            params += 2 * self.head_dim();
        }
        if family.facts().has_qkv_bias {
            params += self.q_dim() + 2 * self.kv_dim();
        }
        if family.facts().has_biases_everywhere {
            // The biases of both norms, of attention's output, and of the two matrices of the feed-forward layer.
            params += 2 * self.dim + self.dim + self.ffn + self.dim;
        }
        params
    }

    /// Returns the number of parameters. An output head that is tied to the embedding counts once.
    pub fn param_count(&self) -> usize {
        let tables = if self.tied_embeddings { 1 } else { 2 } * self.vocab_size;
        let positions = if self.family.has_rope() { 0 } else { self.max_seq_len };
        let last_norm = if self.family.facts().has_biases_everywhere {
            2
        } else {
            1
        };
        (tables + positions + last_norm) * self.dim
            + self.layers * (self.layer_vector_params() + self.layer_matrix_params())
    }

    /// Floating-point operations per token to train on sequences of full length; see [`Self::flops_per_token_at`].
    pub fn flops_per_token(&self) -> u64 {
        self.flops_per_token_at(self.max_seq_len)
    }

    /// Floating-point operations per token to train (forward and backward) on sequences of `seq_len` tokens.
    ///
    /// Matrix products take `6 N`, where N counts the parameters of the blocks' matrices and of the head. Each
    /// parameter costs a multiplication and an addition, once forward and twice backward. The embedding is only looked
    /// up. Attention takes `6 * layers * q_dim * seq_len`, because a token sees half of the sequence on average. PaLM
    /// (arXiv 2204.02311, appendix B) counts the whole sequence, twice as much.
    pub fn flops_per_token_at(&self, seq_len: usize) -> u64 {
        let products = self.layers * self.layer_matrix_params() + self.vocab_size * self.dim;
        6 * (products as u64) + 6 * (self.layers as u64) * (self.q_dim() as u64) * (seq_len as u64)
    }

    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_bounds()?;
        self.validate_heads()?;
        self.validate_positions()?;
        let params = self.param_count();
        require(
            params <= MAX_PARAMS,
            "model",
            format!("{params} parameters"),
            "at most 2^38",
            "make it smaller",
        )
    }

    /// Checks the width of a head: `head_dim`, or else `dim / heads`. It must be a whole number, and with rotary
    /// embedding an even one. Without rotary embedding, `head_dim` must not be set. Also checks that the number of key
    /// heads divides that of query heads; in GPT-2 the two must be equal.
    fn validate_heads(&self) -> Result<(), ConfigError> {
        let rope = self.family.has_rope();
        match self.head_dim {
            Some(width) => require(
                rope && width.is_multiple_of(2),
                "model.head_dim",
                width,
                "even, and not of GPT-2",
                "leave it out for dim / heads",
            )?,
            None => {
                let multiple = if rope { 2 * self.heads } else { self.heads };
                require(
                    self.dim.is_multiple_of(multiple),
                    "model.dim",
                    self.dim,
                    format!("a multiple of {multiple}"),
                    "change dim or heads",
                )?;
            }
        }
        let shared = self.heads.is_multiple_of(self.kv_heads) && (rope || self.heads == self.kv_heads);
        let divisor = if rope { "a divisor of" } else { "for GPT-2 equal to" };
        require(
            shared,
            "model.kv_heads",
            self.kv_heads,
            format!("{divisor} heads = {}", self.heads),
            "change heads or kv_heads",
        )
    }

    fn validate_positions(&self) -> Result<(), ConfigError> {
        let Some(scaling) = self.rope_scaling else {
            return Ok(());
        };
        let told = || serde_json::to_string(&scaling).unwrap_or_else(|_| format!("{scaling:?}"));
        require(
            self.family.has_rope(),
            "model.rope_scaling",
            told(),
            "absent for GPT-2, whose positions are learned",
            "leave it out",
        )?;
        require(
            scaling.within_bounds(),
            "model.rope_scaling",
            told(),
            "a factor of 1 to 1e6 and, for llama3, 0 < low_freq_factor < high_freq_factor <= 1e6 and an original length of 2 to 2^20",
            "take the values from the model's config.json",
        )
    }
}

impl RopeScaling {
    fn within_bounds(&self) -> bool {
        let fair = |factor: f64| (1.0..=1e6).contains(&factor);
        match *self {
            Self::Linear { factor } => fair(factor),
            Self::Llama3 {
                factor,
                low_freq_factor: low,
                high_freq_factor: high,
                original_max_position_embeddings: original,
            } => fair(factor) && low > 0.0 && low < high && high <= 1e6 && (2..=1 << 20).contains(&original),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::TrainingConfig;

    const LLAMA3: RopeScaling = RopeScaling::Llama3 {
        factor: 8.0,
        low_freq_factor: 1.0,
        high_freq_factor: 4.0,
        original_max_position_embeddings: 8192,
    };

    #[test]
    fn the_demo_has_about_nine_hundred_thousand_parameters() {
        assert_eq!(ModelConfig::demo().param_count(), 885_888);
        TrainingConfig::default().validate_with(&ModelConfig::demo()).unwrap();
    }

    #[test]
    fn a_bad_value_is_told_with_its_bound_and_its_fix() {
        let model = ModelConfig {
            kv_heads: 3,
            ..ModelConfig::demo()
        };
        let error = model.validate().unwrap_err();
        assert_eq!(error.field, "model.kv_heads");
        let told = error.to_string();
        assert_eq!(
            told,
            "model.kv_heads is 3, but must be a divisor of heads = 4; change heads or kv_heads"
        );
    }

    #[test]
    fn what_does_not_fit_the_family_is_refused() {
        let gpt2 = ModelConfig {
            family: Family::Gpt2,
            ..ModelConfig::demo()
        };
        gpt2.validate().unwrap();
        let refused = |model: ModelConfig| model.validate().unwrap_err().field;
        assert_eq!(
            refused(ModelConfig {
                kv_heads: 2,
                ..gpt2.clone()
            }),
            "model.kv_heads"
        );
        assert_eq!(
            refused(ModelConfig {
                head_dim: Some(32),
                ..gpt2.clone()
            }),
            "model.head_dim"
        );
        assert_eq!(
            refused(ModelConfig {
                rope_scaling: Some(LLAMA3),
                ..gpt2
            }),
            "model.rope_scaling"
        );
        assert_eq!(
            refused(ModelConfig {
                head_dim: Some(33),
                ..ModelConfig::demo()
            }),
            "model.head_dim"
        );
        assert_eq!(
            refused(ModelConfig {
                rope_scaling: Some(RopeScaling::Linear { factor: f64::NAN }),
                ..ModelConfig::demo()
            }),
            "model.rope_scaling"
        );
    }

    #[test]
    fn the_largest_admitted_shape_does_not_overflow() {
        for family in [Family::Llama, Family::Gpt2] {
            let huge = ModelConfig {
                family,
                vocab_size: 1 << 20,
                dim: 32_768,
                layers: 1024,
                heads: 1024,
                kv_heads: 1024,
                head_dim: family.has_rope().then_some(1024),
                ffn: 131_072,
                max_seq_len: 1 << 20,
                ..ModelConfig::demo()
            };
            assert_eq!(huge.validate().unwrap_err().field, "model");
        }
    }

    #[test]
    fn an_unknown_field_is_refused() {
        let text = r#"{"dim": 128, "depth": 4}"#;
        assert!(
            serde_json::from_str::<ModelConfig>(text)
                .unwrap_err()
                .to_string()
                .contains("depth")
        );
    }

    #[test]
    fn what_is_left_at_its_default_is_not_written_so_that_old_runs_keep_their_hashes() {
        let plain = serde_json::to_string(&ModelConfig::demo()).unwrap();
        assert_eq!(
            plain,
            r#"{"vocab_size":256,"dim":128,"layers":4,"heads":4,"kv_heads":4,"ffn":384,"max_seq_len":256,"rope_theta":10000.0,"norm_eps":0.00001,"tied_embeddings":true}"#
        );
        let full = ModelConfig {
            family: Family::Qwen3,
            head_dim: Some(64),
            rope_scaling: Some(LLAMA3),
            ..ModelConfig::demo()
        };
        let text = serde_json::to_string(&full).unwrap();
        assert!(
            text.contains(r#""rope_scaling":{"rope_type":"llama3","factor":8.0"#),
            "{text}"
        );
        assert_eq!(serde_json::from_str::<ModelConfig>(&text).unwrap(), full);
    }
}
