//! Converts `config.json` of Hugging Face's `transformers` to [`ModelConfig`] and back.
//!
//! Supported are LlamaForCausalLM, MistralForCausalLM, Qwen2ForCausalLM, Qwen3ForCausalLM and GPT2LMHeadModel, and
//! their base classes such as LlamaModel, written by version 4 (`rope_theta`, `rope_scaling`) or 5 (`rope_parameters`).
//!
//! A key that changes the computation is refused if its value is not supported. If the key matters only for long texts,
//! as a sliding attention window does, the model's context is cut to the length up to which nothing changes. Other
//! unknown keys are ignored. A missing key gets the default of `transformers`, which depends on the type of the model;
//! only the main sizes must be there.

use serde_json::{Map, Value, json};

use crate::config::{ConfigError, Family, ModelConfig, RopeScaling};

/// The key for `max_seq_len`, if a model has learned a shorter context. Proofs and further training may use all of it.
pub(super) const LONGEST: &str = "murmur_max_seq_len";

/// Why a `config.json` was refused.
#[derive(Debug, thiserror::Error)]
pub enum HfConfigError {
    #[error("config.json is not JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// A key has a value that is not supported.
    #[error("config.json: {key} is {found}, expected {expected}")]
    Key {
        key: &'static str,
        expected: String,
        found: String,
    },
    /// A size is out of bounds.
    #[error("config.json: {0}")]
    Bound(#[from] ConfigError),
}

/// Returns the supported architectures: name, `model_type` and family.
fn architectures() -> impl Iterator<Item = (&'static str, &'static str, Family)> {
    let of = |family: Family| {
        family
            .facts()
            .classes
            .iter()
            .map(move |(name, model_type)| (*name, *model_type, family))
    };
    Family::ALL.into_iter().flat_map(of)
}

/// Returns the defaults of `transformers` for keys that may be missing. They are the same in versions 4 and 5.
fn defaults(model_type: &str) -> Map<String, Value> {
    object(match model_type {
        "llama" => json!({"max_position_embeddings": 2048, "rms_norm_eps": 1e-6}),
        "mistral" => json!({
            "max_position_embeddings": 131_072, "rms_norm_eps": 1e-6, "num_key_value_heads": 8, "sliding_window": 4096,
        }),
        "qwen2" => json!({
            "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "num_key_value_heads": 32, "sliding_window": 4096,
        }),
        "qwen3" => json!({
            "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "num_key_value_heads": 32, "sliding_window": 4096,
            "head_dim": 128,
        }),
        _ => json!({"n_positions": 1024, "layer_norm_epsilon": 1e-5}),
    })
}

/// Reads and checks a `config.json`.
///
/// # Errors
/// The first key that is missing, malformed or not supported.
pub fn read_hf_config(text: &str) -> Result<ModelConfig, HfConfigError> {
    read_with_limit(text).map(|(config, _)| config)
}

/// Does the same as [`read_hf_config`]. If the model handles long texts by a method that Murmur does not support, also
/// returns the method's name; see [`super::Imported::limit`].
pub(crate) fn read_with_limit(text: &str) -> Result<(ModelConfig, Option<&'static str>), HfConfigError> {
    let value: Value = serde_json::from_str(text)?;
    let given = value
        .as_object()
        .ok_or_else(|| refuse("the whole", "an object", &value))?;
    let (model_type, family) = architecture(Keys(given))?;
    let mut all = defaults(model_type);
    // A key that the file sets to null counts as absent, even if it has a default.
    all.extend(given.clone());
    let keys = Keys(&all);
    keys.must_be("quantization_config", &[Value::Null])?;
    keys.must_be("is_encoder_decoder", &[json!(false)])?;
    keys.must_be("is_causal", &[json!(true)])?;
    keys.must_be("add_cross_attention", &[json!(false)])?;
    let (config, limit) = match family.facts().has_gpt2_files {
        true => (gpt2(keys, family)?, None),
        false => llama(keys, model_type, family)?,
    };
    config.validate()?;
    Ok((config, limit))
}

/// Returns `model_type` and family. The keys `architectures` and `model_type` must agree.
fn architecture(keys: Keys<'_>) -> Result<(&'static str, Family), HfConfigError> {
    let known = || architectures().map(|(name, _, _)| name).collect::<Vec<_>>().join(", ");
    let (key, found) = match keys.get("architectures") {
        Some(names) => ("architectures", names.get(0).unwrap_or(names)),
        None => ("model_type", keys.get("model_type").unwrap_or(&Value::Null)),
    };
    let is_found = |name: &str, model_type: &str| {
        // A model without its head is saved under the name of the base class, such as `LlamaModel`.
        let base = name.trim_end_matches("ForCausalLM").trim_end_matches("LMHeadModel");
        match key {
            "architectures" => found == name || *found == format!("{base}Model"),
            _ => found == model_type,
        }
    };
    let (_, model_type, family) = architectures()
        .find(|(name, model_type, _)| is_found(name, model_type))
        .ok_or_else(|| refuse(key, format!("one of {}", known()), found))?;
    keys.must_be("model_type", &[json!(model_type)])?;
    Ok((model_type, family))
}

fn llama(
    keys: Keys<'_>,
    model_type: &str,
    family: Family,
) -> Result<(ModelConfig, Option<&'static str>), HfConfigError> {
    keys.must_be("hidden_act", &[json!("silu"), json!("swish")])?;
    keys.must_be("attention_bias", &[json!(false)])?;
    keys.must_be("mlp_bias", &[json!(false)])?;
    keys.must_be("partial_rotary_factor", &[json!(1.0), json!(1)])?;
    let (dim, heads) = (keys.size("hidden_size")?, keys.size("num_attention_heads")?);
    let kv_heads = match keys.get("num_key_value_heads") {
        None => heads,
        Some(_) => keys.size("num_key_value_heads")?,
    };
    let head_dim = match keys.get("head_dim") {
        None if !family.facts().needs_head_dim => None,
        _ => Some(keys.size("head_dim")?).filter(|width| width.checked_mul(heads) != Some(dim)),
    };
    let (max_seq_len, limit) = context(keys, model_type)?;
    let config = ModelConfig {
        family,
        vocab_size: keys.size("vocab_size")?,
        dim,
        layers: keys.size("num_hidden_layers")?,
        heads,
        kv_heads,
        head_dim,
        ffn: keys.size("intermediate_size")?,
        max_seq_len,
        rope_theta: rope_theta(keys)?,
        rope_scaling: rope_scaling(keys)?,
        norm_eps: keys.number("rms_norm_eps")?,
        tied_embeddings: keys.flag("tie_word_embeddings", false)?,
    };
    Ok((config, limit))
}

fn gpt2(keys: Keys<'_>, family: Family) -> Result<ModelConfig, HfConfigError> {
    keys.must_be("activation_function", &[json!("gelu_new"), json!("gelu_pytorch_tanh")])?;
    keys.must_be("scale_attn_weights", &[json!(true)])?;
    keys.must_be("scale_attn_by_inverse_layer_idx", &[json!(false)])?;
    let (dim, heads) = (keys.size("n_embd")?, keys.size("n_head")?);
    Ok(ModelConfig {
        family,
        vocab_size: keys.size("vocab_size")?,
        dim,
        layers: keys.size("n_layer")?,
        heads,
        kv_heads: heads,
        ffn: match keys.get("n_inner") {
            None => dim.saturating_mul(4),
            Some(_) => keys.size("n_inner")?,
        },
        max_seq_len: keys.size("n_positions")?,
        norm_eps: keys.number("layer_norm_epsilon")?,
        tied_embeddings: keys.flag("tie_word_embeddings", true)?,
        ..ModelConfig::demo()
    })
}

/// The names that messages use for two methods for long texts. Murmur supports neither method.
pub(crate) const SLIDING_WINDOW: &str = "a sliding attention window";
const DYNAMIC_ROPE: &str = "dynamic RoPE scaling";

/// Returns the length of the longest text for which Murmur computes the same as `transformers`. If the model treats
/// longer texts in a way that Murmur does not support, also returns the name of that way.
fn context(keys: Keys<'_>, model_type: &str) -> Result<(usize, Option<&'static str>), HfConfigError> {
    let whole = keys.size("max_position_embeddings")?;
    let mut context = (keys.size(LONGEST).map_or(whole, |longest| longest.max(whole)), None);
    for (_, table) in rope_tables(keys)? {
        if rope_type(table) == "dynamic" {
            let original = match table.get("original_max_position_embeddings") {
                None => whole,
                Some(_) => table.size("original_max_position_embeddings")?,
            };
            context = (original.min(whole), Some(DYNAMIC_ROPE));
        }
    }
    match window(keys, model_type)? {
        Some(window) if window < context.0 => Ok((window, Some(SLIDING_WINDOW))),
        _ => Ok(context),
    }
}

/// Returns the length of the attention window that some layers have. Llama has no key for a window; Qwen has a switch
/// for it, `use_sliding_window`.
fn window(keys: Keys<'_>, model_type: &str) -> Result<Option<usize>, HfConfigError> {
    let is_windowed = match model_type {
        "mistral" => true,
        "qwen2" | "qwen3" => keys.flag("use_sliding_window", false)?,
        _ => false,
    };
    let window = match keys.get("sliding_window") {
        Some(_) if is_windowed => Some(keys.size("sliding_window")?),
        _ => None,
    };
    let is_known = |one: &Value| one == "full_attention" || (window.is_some() && one == "sliding_attention");
    match keys.get("layer_types") {
        Some(types) if !types.as_array().is_some_and(|types| types.iter().all(is_known)) => {
            Err(refuse("layer_types", "\"full_attention\" in every layer", types))
        }
        _ => Ok(window),
    }
}

/// Returns the tables that may describe the rotary embedding: `rope_scaling` of `transformers` 4, and `rope_parameters`
/// of version 5.
fn rope_tables(keys: Keys<'_>) -> Result<Vec<(&'static str, Keys<'_>)>, HfConfigError> {
    let mut tables = Vec::new();
    for key in ["rope_scaling", "rope_parameters"] {
        if let Some(value) = keys.get(key) {
            let table = value.as_object().ok_or_else(|| refuse(key, "an object", value))?;
            tables.push((key, Keys(table)));
        }
    }
    Ok(tables)
}

/// Returns the base of the rotary embedding, 10000 by default. Fails if two places name different values.
fn rope_theta(keys: Keys<'_>) -> Result<f64, HfConfigError> {
    let mut tables: Vec<Keys<'_>> = rope_tables(keys)?.into_iter().map(|(_, table)| table).collect();
    tables.push(keys);
    let mut theta = None;
    for table in tables.iter().filter(|table| table.get("rope_theta").is_some()) {
        let found = table.number("rope_theta")?;
        if theta.is_some_and(|theta| theta != found) {
            return Err(refuse(
                "rope_theta",
                format!("{theta:?} as elsewhere in the file"),
                &json!(found),
            ));
        }
        theta = Some(found);
    }
    Ok(theta.unwrap_or(10_000.0))
}

/// Returns the scaling of the rotary embedding. Fails if `rope_scaling` and `rope_parameters` differ.
fn rope_scaling(keys: Keys<'_>) -> Result<Option<RopeScaling>, HfConfigError> {
    let mut scaling = None;
    for (key, table) in rope_tables(keys)? {
        let found = one_scaling(key, table)?;
        if scaling.is_some_and(|other| other != found) {
            return Err(refuse(
                key,
                "the same scaling as in rope_scaling",
                &Value::Object(table.0.clone()),
            ));
        }
        scaling = Some(found);
    }
    Ok(scaling.flatten())
}

/// Returns the name of a table's scaling.
fn rope_type(table: Keys<'_>) -> &str {
    let kind = table.get("rope_type").or(table.get("type"));
    kind.and_then(Value::as_str).unwrap_or("default")
}

fn one_scaling(key: &'static str, table: Keys<'_>) -> Result<Option<RopeScaling>, HfConfigError> {
    table.must_be("partial_rotary_factor", &[json!(1.0), json!(1)])?;
    match rope_type(table) {
        // Dynamic scaling changes only texts that are longer than the context; see `context`.
        "default" | "dynamic" => Ok(None),
        "linear" => Ok(Some(RopeScaling::Linear {
            factor: table.number("factor")?,
        })),
        "llama3" => Ok(Some(RopeScaling::Llama3 {
            factor: table.number("factor")?,
            low_freq_factor: table.number("low_freq_factor")?,
            high_freq_factor: table.number("high_freq_factor")?,
            original_max_position_embeddings: table.size("original_max_position_embeddings")?,
        })),
        _ => Err(refuse(
            key,
            "a rope_type of default, linear, llama3 or dynamic",
            &Value::Object(table.0.clone()),
        )),
    }
}

/// A JSON object. A key whose value is `null` counts as absent.
#[derive(Clone, Copy)]
struct Keys<'a>(&'a Map<String, Value>);

impl<'a> Keys<'a> {
    fn get(self, key: &str) -> Option<&'a Value> {
        self.0.get(key).filter(|value| !value.is_null())
    }

    /// Returns the value of a required key, which must be a whole number.
    fn size(self, key: &'static str) -> Result<usize, HfConfigError> {
        let found = self.get(key).unwrap_or(&Value::Null);
        let size = found.as_u64().and_then(|size| usize::try_from(size).ok());
        size.ok_or_else(|| refuse(key, "a whole number", found))
    }

    /// Returns the value of a required key, which must be a number.
    fn number(self, key: &'static str) -> Result<f64, HfConfigError> {
        let found = self.get(key).unwrap_or(&Value::Null);
        found.as_f64().ok_or_else(|| refuse(key, "a number", found))
    }

    fn flag(self, key: &'static str, absent: bool) -> Result<bool, HfConfigError> {
        match self.get(key) {
            None => Ok(absent),
            Some(found) => found.as_bool().ok_or_else(|| refuse(key, "true or false", found)),
        }
    }

    /// Checks that `key` is absent or one of `allowed`.
    fn must_be(self, key: &'static str, allowed: &[Value]) -> Result<(), HfConfigError> {
        match self.get(key) {
            Some(found) if !allowed.contains(found) => {
                let words: Vec<String> = allowed.iter().map(ToString::to_string).collect();
                Err(refuse(key, words.join(" or "), found))
            }
            _ => Ok(()),
        }
    }
}

/// Makes the error for an unsupported value. Long values are cut.
fn refuse(key: &'static str, expected: impl Into<String>, found: &Value) -> HfConfigError {
    let mut words = if found.is_null() {
        "absent".to_owned()
    } else {
        found.to_string()
    };
    if words.chars().count() > 120 {
        words = words.chars().take(120).chain("...".chars()).collect();
    }
    HfConfigError::Key {
        key,
        expected: expected.into(),
        found: words,
    }
}

/// Returns the `config.json` of a model. It describes the rotary embedding twice, for versions 4 and 5 of
/// `transformers`.
pub fn hf_config(config: &ModelConfig) -> Value {
    let facts = config.family.facts();
    let (architecture, model_type) = facts.classes[0];
    let mut keys = match facts.has_gpt2_files {
        true => gpt2_keys(config),
        false => llama_keys(config),
    };
    let common = json!({
        "architectures": [architecture],
        "model_type": model_type,
        "vocab_size": config.vocab_size,
        "tie_word_embeddings": config.tied_embeddings,
        "bos_token_id": null,
        "eos_token_id": null,
        "pad_token_id": null,
        "torch_dtype": "float32",
    });
    for (key, value) in common.as_object().into_iter().flatten() {
        keys.insert(key.clone(), value.clone());
    }
    Value::Object(keys)
}

fn llama_keys(config: &ModelConfig) -> Map<String, Value> {
    let mut scaling = config.rope_scaling.map(|scaling| json!(scaling));
    let mut rotation = scaling.clone().unwrap_or_else(|| json!({"rope_type": "default"}));
    rotation["rope_theta"] = json!(config.rope_theta);
    if let Some(scaling) = &mut scaling {
        // Ollama reads linear scaling only under this older key.
        scaling["type"] = scaling["rope_type"].clone();
    }
    object(json!({
        "hidden_size": config.dim,
        "intermediate_size": config.ffn,
        "num_hidden_layers": config.layers,
        "num_attention_heads": config.heads,
        "num_key_value_heads": config.kv_heads,
        "head_dim": config.head_dim(),
        "max_position_embeddings": config.max_seq_len,
        "rms_norm_eps": config.norm_eps,
        "rope_theta": config.rope_theta,
        "rope_scaling": scaling,
        "rope_parameters": rotation,
        "hidden_act": "silu",
        "attention_bias": false,
        "mlp_bias": false,
        "use_sliding_window": false,
    }))
}

fn gpt2_keys(config: &ModelConfig) -> Map<String, Value> {
    object(json!({
        "n_embd": config.dim,
        "n_inner": config.ffn,
        "n_layer": config.layers,
        "n_head": config.heads,
        "n_positions": config.max_seq_len,
        // The converter of llama.cpp reads this older key.
        "n_ctx": config.max_seq_len,
        "layer_norm_epsilon": config.norm_eps,
        "activation_function": "gelu_new",
        "scale_attn_weights": true,
        "scale_attn_by_inverse_layer_idx": false,
        // Murmur trains without dropout. Other trainers read these keys.
        "attn_pdrop": 0.0,
        "embd_pdrop": 0.0,
        "resid_pdrop": 0.0,
    }))
}

fn object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(keys) => keys,
        _ => unreachable!("only objects are passed"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn qwen2() -> Value {
        json!({
            "architectures": ["Qwen2ForCausalLM"], "model_type": "qwen2", "hidden_act": "silu", "hidden_size": 32, "intermediate_size": 48,
            "layer_types": ["full_attention"], "max_position_embeddings": 64, "num_attention_heads": 4, "num_hidden_layers": 1,
            "num_key_value_heads": 2, "rms_norm_eps": 1e-6, "rope_parameters": {"rope_theta": 1e6, "rope_type": "default"},
            "sliding_window": null, "use_sliding_window": false, "tie_word_embeddings": true, "vocab_size": 40, "torch_dtype": "bfloat16"
        })
    }

    /// Returns Qwen2's configuration with one key changed.
    fn with(key: &str, value: Value) -> String {
        let mut keys = qwen2();
        keys[key] = value;
        keys.to_string()
    }

    #[test]
    fn what_is_written_reads_back_as_the_same_model() {
        let llama3 = RopeScaling::Llama3 {
            factor: 8.0,
            low_freq_factor: 1.0,
            high_freq_factor: 4.0,
            original_max_position_embeddings: 64,
        };
        let demo = ModelConfig::demo;
        for config in [
            demo(),
            ModelConfig {
                rope_scaling: Some(llama3),
                kv_heads: 2,
                tied_embeddings: false,
                ..demo()
            },
            ModelConfig {
                rope_scaling: Some(RopeScaling::Linear { factor: 2.0 }),
                ..demo()
            },
            ModelConfig {
                family: Family::Qwen2,
                kv_heads: 1,
                rope_theta: 1e6,
                ..demo()
            },
            ModelConfig {
                family: Family::Qwen3,
                head_dim: Some(48),
                ..demo()
            },
            ModelConfig {
                family: Family::Gpt2,
                ..demo()
            },
        ] {
            let text = hf_config(&config).to_string();
            assert_eq!(read_hf_config(&text).unwrap(), config, "{text}");
        }
    }

    #[test]
    fn harmless_keys_are_left_alone() {
        let text = with("chat_template_hint", json!({"a": [1, 2]}));
        let config = read_hf_config(&text).unwrap();
        assert_eq!(
            (config.family, config.kv_heads, config.rope_theta),
            (Family::Qwen2, 2, 1e6)
        );
    }

    #[test]
    fn what_would_be_computed_otherwise_is_refused_with_key_expected_and_found() {
        for (key, value, words) in [
            (
                "architectures",
                json!(["MambaForCausalLM"]),
                &["architectures", "MambaForCausalLM", "LlamaForCausalLM"][..],
            ),
            (
                "model_type",
                json!("qwen3"),
                &["model_type is \"qwen3\"", "expected \"qwen2\""],
            ),
            (
                "hidden_act",
                json!("gelu"),
                &["hidden_act is \"gelu\"", "expected \"silu\""],
            ),
            (
                "attention_bias",
                json!(true),
                &["attention_bias is true", "expected false"],
            ),
            (
                "layer_types",
                json!(["sliding_attention"]),
                &["layer_types", "sliding_attention", "full_attention"],
            ),
            (
                "rope_parameters",
                json!({"rope_type": "yarn", "factor": 4.0}),
                &["rope_parameters", "yarn", "llama3"],
            ),
            (
                "rope_parameters",
                json!({"rope_type": "llama3", "factor": 4.0}),
                &["low_freq_factor is absent", "a number"],
            ),
            ("rope_theta", json!(5.0), &["rope_theta", "5.0", "1000000"]),
            (
                "rope_scaling",
                json!({"type": "linear", "factor": 2.0}),
                &["rope_parameters", "the same scaling"],
            ),
            (
                "quantization_config",
                json!({"bits": 4}),
                &["quantization_config", "bits", "null"],
            ),
            (
                "hidden_size",
                json!("many"),
                &["hidden_size is \"many\"", "a whole number"],
            ),
            ("hidden_size", json!(-4), &["hidden_size is -4"]),
            ("num_attention_heads", json!(0), &["heads is 0", "1 to 1024"]),
            ("num_hidden_layers", json!(u64::MAX), &["model.layers", "1 to 1024"]),
            ("partial_rotary_factor", json!(0.5), &["partial_rotary_factor is 0.5"]),
        ] {
            let told = read_hf_config(&with(key, value)).unwrap_err().to_string();
            assert!(words.iter().all(|word| told.contains(word)), "{words:?} in: {told}");
        }
        for text in ["", "[]", "{", "null", "{\"model_type\": \"llama\"}"] {
            assert!(read_hf_config(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_context_ends_where_a_window_or_a_scaling_begins_to_matter() {
        let mistral = |window: Value| {
            let mut keys = qwen2();
            keys["architectures"] = json!(["MistralForCausalLM"]);
            keys["model_type"] = json!("mistral");
            keys["sliding_window"] = window;
            let (config, limit) = read_with_limit(&keys.to_string()).unwrap();
            (config.max_seq_len, limit)
        };
        assert_eq!(mistral(Value::Null), (64, None));
        assert_eq!(mistral(json!(64)), (64, None));
        assert_eq!(mistral(json!(40)), (40, Some(SLIDING_WINDOW)));
        // Qwen ignores the window unless its switch is on.
        let qwen = |is_on: bool| {
            let mut keys = qwen2();
            keys["sliding_window"] = json!(8);
            keys["use_sliding_window"] = json!(is_on);
            read_hf_config(&keys.to_string()).unwrap().max_seq_len
        };
        assert_eq!([qwen(false), qwen(true)], [64, 8]);
        let dynamic = json!({"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e6});
        let (config, limit) = read_with_limit(&with("rope_parameters", dynamic)).unwrap();
        assert_eq!(
            (config.max_seq_len, config.rope_scaling, limit),
            (64, None, Some(DYNAMIC_ROPE))
        );
    }

    #[test]
    fn a_missing_key_has_the_default_of_its_type_of_model() {
        let read = |model_type: &str| {
            let keys = json!({
                "model_type": model_type, "vocab_size": 40, "hidden_size": 2048, "intermediate_size": 64,
                "num_attention_heads": 32, "num_hidden_layers": 1, "n_embd": 2048, "n_head": 32, "n_layer": 1,
            });
            let config = read_hf_config(&keys.to_string()).unwrap();
            (config.max_seq_len, config.norm_eps, config.kv_heads, config.head_dim())
        };
        assert_eq!(read("llama"), (2048, 1e-6, 32, 64));
        // The attention window is 4096 tokens if the file does not name another.
        assert_eq!(read("mistral"), (4096, 1e-6, 8, 64));
        assert_eq!(read("qwen2"), (32_768, 1e-6, 32, 64));
        assert_eq!(read("qwen3"), (32_768, 1e-6, 32, 128));
        assert_eq!(read("gpt2"), (1024, 1e-5, 32, 64));
    }

    #[test]
    fn a_model_that_attends_in_both_directions_is_refused() {
        let error = read_hf_config(&with("is_causal", json!(false))).unwrap_err();
        assert_eq!(error.to_string(), "config.json: is_causal is false, expected true");
    }

    #[test]
    fn exports_have_the_keys_that_llama_cpp_and_ollama_read() {
        let mut config = ModelConfig::demo();
        config.rope_scaling = Some(RopeScaling::Linear { factor: 2.0 });
        assert_eq!(hf_config(&config)["rope_scaling"]["type"], "linear");
        config.family = Family::Gpt2;
        assert_eq!(hf_config(&config)["n_ctx"], config.max_seq_len);
    }
}
