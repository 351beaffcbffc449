//! Models with their vocabularies: a peer's current model, one from elsewhere (a Hugging Face folder, a GGUF file, or a name on
//! the Hugging Face Hub), and the model that a run starts from.
//!
//! `[model] from = "PATH"` in RUN.toml names a model to start from. `murmur new` puts it into the peer's directory. The run's
//! configuration contains its hash (the model root), by which every peer checks it.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use coordinatorless::released::protocol_8;
use coordinatorless::types::Hash;
use gradient_verify::proof::{Identity, shape_of};
use observer::output::usage;
use observer::peer_dir::{DirArg, PeerDir};
use tch::Device;
use trainer::architecture::Architecture;
use trainer::checkpoint::{Dtype, model_root_with};
use trainer::model::{Layout, Model};

use crate::device::model_for_inference;
use crate::model::start_model::{StartModel, load_snapshot};
use crate::model::vocabulary::Vocabulary;
use crate::peer_files::{ModelVersion, load_model, with_stored_outer_state};
use crate::trainer_config::model_of;

mod adapters;
mod any;
mod install;

pub(crate) use any::AnyModel;
pub use install::install_start_model;
pub(crate) use install::{Installed, Originals, must_read_alike};

/// The public functions of [`LoadedModel`] and proofs know only the built-in families.
const IS_CAPTURED: &str = "this is a captured model, and proofs work only with the built-in families";

/// Options that select a model: a peer's, or one from elsewhere.
#[derive(Debug, Args)]
pub struct ModelArgs {
    #[command(flatten)]
    pub dir: DirArg,
    /// Use a model from elsewhere: a Hugging Face folder (config.json, *.safetensors, tokenizer.json), a folder with adapters, a GGUF file, or
    /// hf://ORG/NAME. If an adapter lies beside a model, MODEL/adapter_config.json names both, and MODEL/config.json the model alone.
    #[arg(long, value_name = "PATH")]
    pub model: Option<PathBuf>,
}

/// A model with its vocabulary.
pub struct LoadedModel {
    pub architecture: Architecture,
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
        Ok(AnyModel::open_for_proof(args)?.loaded)
    }

    /// Reduces the model's maximum sequence length to `tokens`, which saves memory: `config.json` may allow 100,000 tokens, and the tables for rotary
    /// position embeddings cover the maximum length. A model with learned positions stays as it is, because its positions are parameters, and so does a graph.
    pub fn for_tokens(mut self, tokens: usize) -> Self {
        if let Architecture::Decoder(config) = &mut self.architecture
            && config.family.has_rope()
        {
            config.max_seq_len = config.max_seq_len.min(tokens.max(2));
        }
        self
    }

    /// Creates a model for generating text. It never generates token ids that stand for no text. The caller loads its
    /// parameters.
    ///
    /// # Errors
    /// The device has too little memory.
    pub fn writer(&self, device: Device) -> Result<Model> {
        let mut model = model_for_inference(self.architecture.decoder()?, device)?;
        model.exclude(self.vocabulary.ids_without_text(self.architecture.vocab_size()));
        Ok(model)
    }

    /// Returns the identity by which proofs name the model.
    ///
    /// # Errors
    /// The model is captured.
    pub fn identity(&self) -> Result<Identity> {
        // This model root covers only the parameters. The model root in a run's records may also cover the outer momentum, which an exported model
        // does not have.
        Ok(Identity {
            model_root: Hash(model_root_with(&self.architecture.layout(), &self.params, 1)),
            shape: shape_of(self.architecture.decoder()?),
            tokenizer: self.vocabulary.hash(),
            round: self.version.map(|version| (version.branch, version.round)),
        })
    }

    /// Opens a peer's current model. If the run trains adapters, they are merged into the model that it started from.
    ///
    /// # Errors
    /// The peer has no model yet (exit code 2), or the file is damaged.
    pub fn of_dir(dir: &PeerDir) -> Result<Self> {
        Ok(AnyModel::decoder_in_dir(dir)?.read()?.loaded)
    }

    fn of_protocol_8(dir: &PeerDir, settings: &protocol_8::Settings) -> Result<Self> {
        let config = model_of(&settings.model)?;
        config.validate().map_err(usage)?;
        let (mut params, version) = load_model(dir, &with_stored_outer_state(dir, Layout::new(&config)))?;
        params.truncate(config.param_count());
        Ok(Self {
            architecture: Architecture::Decoder(config),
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
        let model = AnyModel::decoder_at(path, option)?.read()?;
        crate::model::hub::warn_of_unused_adapter(path);
        Ok(model.loaded)
    }
}

/// Reads the model that the run starts from. `path` is [`PeerDir::start_model`], also in a directory that keeps the model's
/// published files in place of that snapshot.
///
/// # Errors
/// A file is missing or damaged.
pub fn load_start_model(path: &Path, layout: &Layout, root: Hash) -> Result<Vec<f32>> {
    let dir = PeerDir::new(path.parent().unwrap_or(path));
    let of_run = || StartModel::of(&dir.run_config().ok()?).ok()?;
    match (!path.exists() && path == dir.start_model()).then(of_run).flatten() {
        Some(start) if start.root == root => start.load(&dir),
        _ => load_snapshot(path, layout, root),
    }
}
