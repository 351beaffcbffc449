//! Models with their vocabularies: a peer's current model, one from elsewhere (a Hugging Face folder, a GGUF file, or a name on
//! the Hugging Face Hub), and the model that a run starts from.
//!
//! `[model] from = "PATH"` in RUN.toml names a model to start from. `murmur new` copies it to `start.safetensors` in the peer's directory. The run's
//! configuration contains the file's hash (the model root), by which joining peers download it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use coordinatorless::released::protocol_8;
use coordinatorless::types::Hash;
use gradient_verify::proof::{Identity, shape_of};
use observer::output::usage;
use observer::peer_dir::{DirArg, PeerDir, write_whole};
use observer::slots;
use tch::Device;
use trainer::architecture::Architecture;
use trainer::checkpoint::gguf::Gguf;
use trainer::checkpoint::{self, Dtype, ImportError, import_folder, import_gguf, is_captured, model_root_with};
use trainer::config::ModelConfig;
use trainer::model::{Layout, Model, merge_adapters};
use trainer::outer_step::agreed_layout;

use crate::device::model_for_inference;
use crate::hub::{is_model_file, on_disk};
use crate::learned::with_end_tokens;
use crate::peer_files::{ModelVersion, load_model, vocabulary, with_stored_outer_state};
use crate::run_file::RunPlan;
use crate::trainer_config::{model_of, start_root, trainer_of};
use crate::vocabulary::Vocabulary;

mod any;

pub(crate) use any::AnyModel;

/// The public functions of [`LoadedModel`] and proofs know only the built-in families.
const IS_CAPTURED: &str = "this is a captured model, and proofs work only with the built-in families";

/// Options that select a model: a peer's, or one from elsewhere.
#[derive(Debug, Args)]
pub struct ModelArgs {
    #[command(flatten)]
    pub dir: DirArg,
    /// Use a model from elsewhere: a Hugging Face folder (config.json, *.safetensors, tokenizer.json), a GGUF file, or
    /// hf://ORG/NAME.
    #[arg(long, value_name = "PATH")]
    pub model: Option<PathBuf>,
}

/// A model with its vocabulary.
pub struct LoadedModel {
    pub config: ModelConfig,
    /// All parameters, tensor after tensor in the order of [`Layout`].
    pub params: Vec<f32>,
    /// The smallest type in which the parameters can be written without loss.
    pub dtype: Dtype,
    pub vocabulary: Vocabulary,
    /// The round that the model belongs to, if it comes from a run.
    pub version: Option<ModelVersion>,
}

impl LoadedModel {
    /// Opens the model that the arguments name.
    ///
    /// # Errors
    /// There is no such model, or it cannot be read (exit code 2).
    pub fn open(args: &ModelArgs) -> Result<Self> {
        match &args.model {
            Some(path) => Self::of_path(&on_disk(path, is_model_file, "--model")?, "--model"),
            None => Self::of_dir(&slots::find(&args.dir)?),
        }
    }

    /// Reduces the model's maximum sequence length to `tokens`, which saves memory: `config.json` may allow 100,000 tokens, and the tables for rotary
    /// position embeddings cover the maximum length. A model with learned positions stays as it is, because its positions are parameters.
    pub fn for_tokens(mut self, tokens: usize) -> Self {
        if self.config.family.has_rope() {
            self.config.max_seq_len = self.config.max_seq_len.min(tokens.max(2));
        }
        self
    }

    /// Creates a model for generating text. It never generates token ids that stand for no text. The caller loads its
    /// parameters.
    ///
    /// # Errors
    /// The device has too little memory.
    pub fn writer(&self, device: Device) -> Result<Model> {
        let mut model = model_for_inference(&self.config, device)?;
        model.exclude(self.vocabulary.ids_without_text(self.config.vocab_size));
        Ok(model)
    }

    /// Returns the identity by which proofs name the model.
    pub fn identity(&self) -> Identity {
        // This model root covers only the parameters. The model root in a run's records may also cover the outer momentum, which an exported model
        // does not have.
        Identity {
            model_root: Hash(model_root_with(&Layout::new(&self.config), &self.params, 1)),
            shape: shape_of(&self.config),
            tokenizer: self.vocabulary.hash(),
            round: self.version.map(|version| (version.branch, version.round)),
        }
    }

    /// Opens a peer's current model. If the run trains adapters, they are merged into the model that it started from.
    ///
    /// # Errors
    /// The peer has no model yet (exit code 2), or the file is damaged.
    pub fn of_dir(dir: &PeerDir) -> Result<Self> {
        if let Some(settings) = dir.protocol_8() {
            return Self::of_protocol_8(dir, &settings);
        }
        let run = dir.run_config()?;
        let (Architecture::Decoder(config), training) = trainer_of(&run)? else {
            return Err(usage(IS_CAPTURED));
        };
        let layout = agreed_layout(&config, &training);
        let (mut params, version) = load_model(dir, &layout)?;
        if let (Some(lora), Some(root)) = (training.lora, start_root(&run)?) {
            let mut base = load_start_model(&dir.start_model(), &Layout::new(&config), root)?;
            merge_adapters(&config, lora, &params, &mut base);
            params = base;
        }
        params.truncate(config.param_count());
        Ok(Self {
            config,
            params,
            dtype: Dtype::F32,
            vocabulary: Vocabulary::Known(with_end_tokens(dir, &vocabulary(dir, &run)?)?),
            version: Some(version),
        })
    }

    fn of_protocol_8(dir: &PeerDir, settings: &protocol_8::Settings) -> Result<Self> {
        let config = model_of(&settings.model)?;
        config.validate().map_err(usage)?;
        let (mut params, version) = load_model(dir, &with_stored_outer_state(dir, Layout::new(&config)))?;
        params.truncate(config.param_count());
        Ok(Self {
            config,
            params,
            dtype: Dtype::F32,
            vocabulary: datasets::Vocabulary::of_dataset(&dir.data(), &settings.data.tokenizer)
                .and_then(|vocabulary| vocabulary.by_rules(datasets::Rules::First))
                .into(),
            version: Some(version),
        })
    }

    /// Opens a Hugging Face folder or a GGUF file. `option` is the option or setting that named `path`; error messages start with it.
    ///
    /// # Errors
    /// `path` is neither a Hugging Face folder nor a GGUF file, or Murmur does not support the model (exit code 2).
    pub fn of_path(path: &Path, option: &str) -> Result<Self> {
        if is_captured(path) {
            return Err(usage(format!("{option}: {IS_CAPTURED}")));
        }
        let refused = |error: ImportError| usage(format!("{option}: {error}"));
        let read = if path.is_dir() {
            import_folder(path).map_err(refused)?
        } else {
            let gguf = Gguf::open(path)
                .map_err(|error| usage(format!("{option}: {error}; name a Hugging Face folder or a GGUF file")))?;
            import_gguf(&gguf).map_err(refused)?
        };
        if path.join("adapter_config.json").exists() {
            tracing::warn!(
                "{}: Murmur reads this model without the adapter beside it, which transformers would apply. To include it, merge it with peft's merge_and_unload(), and save the result to a new folder",
                path.display()
            );
        }
        if let Some(limit) = read.limit {
            tracing::info!(
                "{}: Murmur reads at most {} tokens at once with this model. For longer texts the model uses {limit}, which Murmur does not support",
                path.display(),
                read.config.max_seq_len
            );
        }
        Ok(Self {
            config: read.config,
            params: read.params,
            dtype: read.dtype,
            vocabulary: Vocabulary::of_path(path),
            version: None,
        })
    }
}

/// Text that two tokenizers must split into the same tokens to count as equal.
const SAMPLE: &str = "Hello world, it's 1789 already!\n\n\tnaïve café (don't)";

/// Copies the model that the run starts from to the peer's directory. Returns its model root, or `None` if the run starts from random parameters.
///
/// # Errors
/// The model cannot be read, or its tokenizer is not the run's (exit code 2).
pub fn install_start_model(plan: &RunPlan, dir: &PeerDir) -> Result<Option<Hash>> {
    let Some(path) = &plan.from else {
        return Ok(None);
    };
    let loaded = AnyModel::of_path(path, "model.from")?.loaded;
    must_read_alike(plan, path, &loaded.vocabulary)?;
    let (rows, tokens) = (loaded.config.vocab_size, plan.tokenizer.size());
    if loaded.vocabulary.known().is_none() && rows > tokens + (tokens / 8).max(256) {
        tracing::warn!(
            "the model has rows for {rows} tokens, but the run's tokenizer has only {tokens}, so it was probably made for another one; name that with `tokenizer`"
        );
    }
    crate::hub::note_origin(path, dir)?;
    save_start_model(plan, dir, &loaded.params).map(Some)
}

/// Writes the parameters that a run starts from, and the graph of a captured model. Returns the model root.
pub(crate) fn save_start_model(plan: &RunPlan, dir: &PeerDir, params: &[f32]) -> Result<Hash> {
    let layout = plan.architecture().layout();
    ensure!(params.len() == layout.total, "the model has just changed; try again");
    checkpoint::save(&dir.start_model(), &layout, params)?;
    if let Some(graph) = plan.graph() {
        write_whole(&dir.start_graph(), graph.bytes())?;
    }
    Ok(Hash(model_root_with(&layout, params, 1)))
}

/// Checks that the model was trained with the run's tokenizer. A model without a tokenizer passes.
fn must_read_alike(plan: &RunPlan, path: &Path, theirs: &Vocabulary) -> Result<()> {
    let Some(theirs) = theirs.known() else {
        return Ok(());
    };
    // The token that begins a text does not count: releases did not read it from GGUF files.
    let ours = plan.tokenizer.encode(SAMPLE).map_err(usage)?;
    let theirs = theirs.encode(SAMPLE).map_err(usage)?;
    if ours == theirs {
        return Ok(());
    }
    Err(usage(format!(
        "model.from: {} has another tokenizer than the run: it splits a sample text into {} tokens, tokenizer = \"{}\" into {} (or others); start from a model with the run's tokenizer",
        path.display(),
        theirs.len(),
        plan.tokenizer.name(),
        ours.len()
    )))
}

/// Reads the model that the run starts from.
///
/// # Errors
/// The file is missing or damaged.
pub fn load_start_model(path: &Path, layout: &Layout, root: Hash) -> Result<Vec<f32>> {
    let problem = "the model that the run starts from cannot be used; join again in a new directory to fetch it";
    let params = checkpoint::load(path, layout).context(problem)?;
    let found = Hash(model_root_with(layout, &params, 1));
    if found != root {
        bail!("{problem}: {} has the root {found}, expected {root}", path.display());
    }
    Ok(params)
}
