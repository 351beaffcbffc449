//! Imports a model from a Hugging Face folder (`config.json` and safetensors) or a GGUF file.
//!
//! Such files may come from anyone. A malformed file gives an error that names what was expected and found. It can
//! cause neither a panic, nor reads outside the file, nor allocations much larger than the file.

use std::io::Read;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::gguf::{self, Gguf};
use super::hf_config::read_with_limit;
use super::stored::StoredModel;
use super::tensors::{self, Archive, ImportError, Part, gguf_parts, hf_parts, read_error, unexpected};
use super::{Dtype, safetensors};
use crate::config::ModelConfig;
use crate::model::Layout;

/// Longest `config.json` that is read, in bytes. Usual files have about a thousand.
const MAX_CONFIG: u64 = 1 << 20;

/// A model that was read from files.
#[derive(Debug)]
pub struct Imported {
    pub config: ModelConfig,
    /// In the order of the layout.
    pub params: Vec<f32>,
    /// The smallest type in which the model can be written without loss.
    pub dtype: Dtype,
    /// The name of the model's method for long texts, if Murmur does not support that method. For texts of up to
    /// `max_seq_len` tokens, the method makes no difference.
    pub limit: Option<&'static str>,
}

/// Imports the model at `path`: a Hugging Face folder or a GGUF file.
pub fn import(path: &Path) -> Result<Imported, ImportError> {
    if path.is_dir() {
        return import_folder(path);
    }
    import_gguf(&Gguf::open(path)?)
}

/// Reads the shape of the model at `path`, without its parameters.
pub fn model_config(path: &Path) -> Result<ModelConfig, ImportError> {
    let (config, _) = match path.is_dir() {
        true => folder_config(path)?,
        false => gguf::model_config(&Gguf::open(path)?)?,
    };
    Ok(config)
}

/// Imports a Hugging Face folder.
pub fn import_folder(folder: &Path) -> Result<Imported, ImportError> {
    StoredModel::of_folder(folder)?.import()
}

/// Imports a GGUF file.
pub fn import_gguf(gguf: &Gguf) -> Result<Imported, ImportError> {
    StoredModel::of_gguf(gguf)?.import()
}

/// Reads the parameters of a model whose shape is known: from one GGUF file, or from safetensors files.
pub fn import_weights(config: &ModelConfig, files: &[PathBuf]) -> Result<Vec<f32>, ImportError> {
    StoredModel::of_files(config, files)?.params()
}

impl StoredModel {
    /// Opens a Hugging Face folder.
    pub fn of_folder(folder: &Path) -> Result<Self, ImportError> {
        let (config, limit) = folder_config(folder)?;
        let mut model = in_safetensors(&config, safetensors::open_folder(folder)?)?;
        model.limit = limit;
        Ok(model)
    }

    pub fn of_gguf(gguf: &Gguf) -> Result<Self, ImportError> {
        let (config, limit) = gguf::model_config(gguf)?;
        let mut model = in_gguf(&config, gguf.archive.try_clone()?, config.rope_scaling.is_some())?;
        model.limit = limit;
        Ok(model)
    }

    /// Opens a model whose shape is known: one GGUF file, or safetensors files.
    pub fn of_files(config: &ModelConfig, files: &[PathBuf]) -> Result<Self, ImportError> {
        match files {
            [file] if file.extension().is_some_and(|ending| ending == "gguf") => {
                in_gguf(config, Gguf::open(file)?.archive, true)
            }
            _ => in_safetensors(config, safetensors::open_files(files)?),
        }
    }

    pub fn of_snapshot(config: &ModelConfig, path: &Path) -> Result<Self, ImportError> {
        let archive = safetensors::open_files(&[path.to_owned()])?;
        let parts = tensors::parts(&Layout::new(config), str::to_owned);
        archive.must_hold(&parts, |_| false)?;
        Ok(Self::new(config, archive, parts))
    }

    fn import(self) -> Result<Imported, ImportError> {
        Ok(Imported {
            params: self.params()?,
            dtype: self.dtype(),
            limit: self.limit,
            config: self.config,
        })
    }
}

fn in_gguf(config: &ModelConfig, archive: Archive, may_scale_rope: bool) -> Result<StoredModel, ImportError> {
    let parts = gguf_parts(config, &Layout::new(config));
    archive.must_hold(&parts, |name| may_scale_rope && name == gguf::ROPE_FACTORS)?;
    Ok(StoredModel::new(config, archive, parts))
}

fn in_safetensors(config: &ModelConfig, archive: Archive) -> Result<StoredModel, ImportError> {
    let mut parts = hf_parts(config, &Layout::new(config));
    // The names of tensors lack the prefix if the model was saved without its head, as by the class `LlamaModel` and in
    // OpenAI's files of GPT-2.
    let prefix = config.family.facts().prefix;
    let short = |name: &str| name.strip_prefix(prefix).unwrap_or(name).to_owned();
    if parts
        .iter()
        .any(|part| part.name.starts_with(prefix) && archive.tensors.contains_key(&short(&part.name)))
    {
        parts.iter_mut().for_each(|part| part.name = short(&part.name));
    }
    if !config.tied_embeddings && !archive.tensors.contains_key("lm_head.weight") {
        let expected = "the model's head, since tie_word_embeddings is false. The model was saved without it, from a class such as LlamaModel: save the original again from AutoModelForCausalLM";
        return Err(unexpected(&archive.path, "tensor lm_head.weight", "absent", expected));
    }
    let copy = archive.tensors.contains_key("lm_head.weight") && config.tied_embeddings;
    // A file may hold either of two tied tensors.
    if copy && !archive.tensors.contains_key(&parts[0].name) {
        "lm_head.weight".clone_into(&mut parts[0].name);
    }
    archive.must_hold(&parts, |name| is_ignored(name) || (copy && name == "lm_head.weight"))?;
    if copy {
        must_be_the_embedding(&archive, &parts)?;
    }
    Ok(StoredModel::new(config, archive, parts))
}

/// Reads the model's configuration from the `config.json` in `folder`. If the model handles long texts by a method that
/// Murmur does not support, also returns the method's name; see [`Imported::limit`].
fn folder_config(folder: &Path) -> Result<(ModelConfig, Option<&'static str>), ImportError> {
    let path = folder.join("config.json");
    if super::adapters::has_only_adapters(folder) {
        return Err(only_adapters(folder));
    }
    let len = std::fs::metadata(&path).map_err(read_error(&path))?.len();
    if len > MAX_CONFIG {
        return Err(unexpected(
            &path,
            "the file",
            format!("{len} bytes long"),
            format!("at most {MAX_CONFIG}"),
        ));
    }
    let text = std::fs::read_to_string(&path).map_err(read_error(&path))?;
    read_with_limit(&text).map_err(|source| ImportError::Config {
        path: folder.to_owned(),
        source,
    })
}

/// Makes the error for a folder of `peft`, which has adapters without their model.
fn only_adapters(folder: &Path) -> ImportError {
    let file = std::fs::File::open(folder.join("adapter_config.json"));
    let config: Option<Value> = file
        .ok()
        .and_then(|file| serde_json::from_reader(file.take(MAX_CONFIG)).ok());
    let found = match config
        .as_ref()
        .and_then(|config| config["base_model_name_or_path"].as_str())
    {
        Some(base) => format!("an adapter for the model {base:?}"),
        None => "an adapter".to_owned(),
    };
    let expected =
        "a whole model. Merge the adapter into its model with `murmur export --model ADAPTER OUT`, and name OUT";
    unexpected(folder, "the folder", found, expected)
}

/// Returns whether a tensor of older files can be skipped: wavelengths and causal masks follow from the configuration.
fn is_ignored(name: &str) -> bool {
    [".rotary_emb.inv_freq", ".attn.bias", ".attn.masked_bias"]
        .iter()
        .any(|end| name.ends_with(end))
}

/// Checks that a head stored beside a tied embedding equals the embedding.
fn must_be_the_embedding(archive: &Archive, parts: &[Part]) -> Result<(), ImportError> {
    let Some(embedding) = parts.first() else { return Ok(()) };
    let mut head = embedding.clone();
    head.name = "lm_head.weight".to_owned();
    archive.check_tensor(&head)?;
    let mut is_same = true;
    for slab in embedding.slabs() {
        let [mut ours, mut copy] = [Vec::new(), Vec::new()];
        archive.append(&embedding.name, slab.clone(), &mut ours)?;
        archive.append(&head.name, slab, &mut copy)?;
        // A value that is not a number gets its own error when the model is read.
        is_same &= ours.iter().zip(&copy).all(|(ours, copy)| ours == copy || ours.is_nan());
    }
    if is_same {
        return Ok(());
    }
    let expected = format!(
        "the same as {}, since tie_word_embeddings is true. If the head was trained by itself, set tie_word_embeddings to false in config.json",
        embedding.name
    );
    Err(unexpected(&archive.path, "tensor lm_head.weight", "another", expected))
}
