//! A model of either kind, for the commands that generate, evaluate and export.
//!
//! The constructors named `unread` leave a decoder's parameters in its files if they can. Such a model can be hashed, saved and
//! exported in little memory, and [`AnyModel::into_model`] computes with the mapped files.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use coordinatorless::types::Hash;
use observer::output::usage;
use observer::peer_dir::PeerDir;
use observer::slots;
use tch::Device;
use trainer::architecture::Architecture;
use trainer::backend::generates_in_bf16;
use trainer::checkpoint::adapters::{self, has_only_adapters};
use trainer::checkpoint::gguf::Gguf;
use trainer::checkpoint::{
    self, Dtype, ImportError, Origin, StoredModel, import_graph, import_parameters, is_captured, model_root_with,
};
use trainer::config::{LoraConfig, ModelConfig};
use trainer::graph::Graph;
use trainer::model::{FrozenModel, Layout, Model, ModelError, merge_adapters};

use super::{IS_CAPTURED, LoadedModel, ModelArgs};
use crate::device::{holds_in_bf16, model_for_inference};
use crate::model::base_model::{BaseModel, Place};
use crate::model::captured::{for_inference, read_graph};
use crate::model::capturing::{self, Shape};
use crate::model::folder::ModelFolder;
use crate::model::hub::{is_model_file, on_disk, warn_of_unused_adapter, with_adapter};
use crate::model::learned::{self, with_end_tokens};
use crate::model::start_model::StartModel;
use crate::model::vocabulary::Vocabulary;
use crate::peer_files::{load_model, vocabulary};
use crate::trainer_config::trainer_of;

/// The file by which `--model` names a model without the adapter that lies beside it.
const MODEL_CONFIG: &str = "config.json";

pub(crate) struct AnyModel {
    pub loaded: LoadedModel,
    graph: Option<Arc<Graph>>,
    /// The context of a published model that was captured for fewer tokens.
    published_context: Option<usize>,
    origin: Origin,
    /// The files that hold the parameters, while `loaded.params` is still empty.
    unread: Option<Unread>,
    /// The places from which the model was put together.
    places: Vec<Place>,
}

struct Unread {
    model: StoredModel,
    /// The option or setting that named the model. Error messages start with it.
    option: String,
}

impl Unread {
    fn refused(&self, error: ImportError) -> anyhow::Error {
        usage(format!("{}: {error}", self.option))
    }
}

impl From<LoadedModel> for AnyModel {
    fn from(loaded: LoadedModel) -> Self {
        Self::decoder(loaded, Origin::default())
    }
}

impl AnyModel {
    pub(super) fn decoder(loaded: LoadedModel, origin: Origin) -> Self {
        Self {
            loaded,
            graph: None,
            published_context: None,
            unread: None,
            origin,
            places: Vec::new(),
        }
    }

    pub(super) fn found_in(mut self, place: Place) -> Self {
        self.places.push(place);
        self
    }

    /// Returns the published model from which this one descends, as the first of its places that knows one describes it.
    pub fn base_model(&self) -> BaseModel {
        let mut described = self.places.iter().map(|place| match place {
            Place::Run(dir) => BaseModel::of_peer(dir),
            Place::Path(path) => BaseModel::of_path(path),
        });
        described.find(|base| !base.is_empty()).unwrap_or_default()
    }

    pub fn unread(args: &ModelArgs) -> Result<Self> {
        Self::unread_for(args, 0)
    }

    /// Returns the most tokens that the model can read at once, if necessary after [`Self::reaching`].
    pub fn longest_context(&self) -> usize {
        self.published_context.unwrap_or(self.loaded.architecture.context())
    }

    /// Captures the model of `args` again if its graph reads fewer than `tokens`, and its context is longer.
    pub fn reaching(self, args: &ModelArgs, tokens: usize) -> Result<Self> {
        if tokens.min(self.longest_context()) <= self.loaded.architecture.context() {
            return Ok(self);
        }
        drop(self);
        Self::unread_for(args, tokens)
    }

    /// A model that must be captured gets a graph for so many tokens.
    fn unread_for(args: &ModelArgs, tokens: usize) -> Result<Self> {
        match &args.model {
            Some(path) if path.ends_with(adapters::CONFIG) => {
                super::adapters::open(&with_adapter(path)?, &args.dir, tokens)
            }
            Some(path) if path.ends_with(MODEL_CONFIG) => {
                let folder = path.parent().filter(|folder| *folder != Path::new(""));
                Self::without_adapter(
                    &on_disk(folder.unwrap_or(Path::new(".")), is_model_file, "--model")?,
                    tokens,
                )
            }
            Some(path) => match on_disk(path, is_model_file, "--model")? {
                path if has_only_adapters(&path) => super::adapters::open(&path, &args.dir, tokens),
                folder if folder.join(adapters::CONFIG).exists() => Err(usage(format!(
                    "--model: {} has both a model and an adapter, which give different results. Name {} for the adapted model, as transformers loads it, or {} for the model alone",
                    path.display(),
                    path.join(adapters::CONFIG).display(),
                    path.join(MODEL_CONFIG).display()
                ))),
                path => Self::without_adapter(&path, tokens),
            },
            None => {
                let dir = slots::find(&args.dir)?;
                Ok(Self::unread_in_dir(&dir)?.found_in(Place::Run(dir)))
            }
        }
    }

    /// Opens the model of `--model` at a place on the disk, and captures it if it is not built in.
    fn without_adapter(path: &Path, tokens: usize) -> Result<Self> {
        if !is_captured(path) && capturing::is_needed(path, false) {
            return Self::captured(path, None, tokens);
        }
        Self::unread_at(path, "--model")
    }

    /// Captures a published model, with room for adapters of this size.
    pub(super) fn captured(source: &Path, lora: Option<LoraConfig>, tokens: usize) -> Result<Self> {
        let folder = capturing::captured(source, Shape::for_reading(source, lora, tokens), false);
        let mut model = Self::of_path(&folder.map_err(|error| usage(format!("--model: {error}")))?, "--model")?;
        model.published_context = capturing::longest_context(source);
        model.places = vec![Place::Path(source.to_owned())];
        Ok(model)
    }

    /// Reads a model into memory for a proof, and refuses a graph.
    pub fn open_for_proof(args: &ModelArgs) -> Result<Self> {
        let any = Self::unread(args)?.read()?;
        match any.graph.is_some() {
            true => Err(usage(IS_CAPTURED)),
            false => Ok(any),
        }
    }

    /// See [`LoadedModel::of_dir`].
    pub fn unread_in_dir(dir: &PeerDir) -> Result<Self> {
        if dir.protocol_8().is_some() {
            return Self::decoder_in_dir(dir);
        }
        let run = dir.run_config()?;
        let (architecture, training) = trainer_of(&run)?;
        let Architecture::Graph(outline) = &architecture else {
            return Self::decoder_in_dir(dir);
        };
        let (mut params, version) = load_model(dir, &architecture.agreed_layout(&training))?;
        params.truncate(outline.param_count());
        let mut model = Self::of_graph(
            read_graph(dir, outline)?,
            params,
            Vocabulary::Known(with_end_tokens(dir, &vocabulary(dir, &run)?)?),
        );
        model.loaded.version = Some(version);
        Ok(model)
    }

    /// See [`LoadedModel::of_path`].
    pub fn of_path(path: &Path, option: &str) -> Result<Self> {
        Self::unread_at(path, option)?.read()
    }

    pub fn unread_at(path: &Path, option: &str) -> Result<Self> {
        if !is_captured(path) {
            return Self::decoder_at(path, option).inspect(|_| warn_of_unused_adapter(path));
        }
        let refused = |error| usage(format!("{option}: {error}"));
        let graph = import_graph(path).map_err(refused)?;
        let params = import_parameters(path, &graph).map_err(refused)?;
        let model = Self::of_graph(Arc::new(graph), params, Vocabulary::of_path(path));
        Ok(model.found_in(Place::Path(path.to_owned())))
    }

    /// Opens a peer's current decoder. With adapters, it stays unread.
    pub(super) fn decoder_in_dir(dir: &PeerDir) -> Result<Self> {
        if let Some(settings) = dir.protocol_8() {
            return Ok(Self::decoder(
                LoadedModel::of_protocol_8(dir, &settings)?,
                learned::origin(dir)?,
            ));
        }
        let run = dir.run_config()?;
        let (architecture, training) = trainer_of(&run)?;
        if architecture.outline().is_some() {
            return Err(usage(IS_CAPTURED));
        }
        let (mut params, version) = load_model(dir, &architecture.agreed_layout(&training))?;
        params.truncate(architecture.trained_layout(&training).total);
        let vocabulary = Vocabulary::Known(with_end_tokens(dir, &vocabulary(dir, &run)?)?);
        let origin = learned::origin(dir)?;
        let Some((lora, start)) = training.lora.zip(StartModel::of(&run)?) else {
            let loaded = LoadedModel {
                architecture,
                params,
                dtype: Dtype::F32,
                vocabulary,
                version: Some(version),
            };
            return Ok(Self::decoder(loaded, origin));
        };
        let mut model = Self::of_stored(start.open(dir)?, "--dir", vocabulary, origin);
        model.merge(lora, params)?;
        model.loaded.version = Some(version);
        Ok(model)
    }

    /// Opens a Hugging Face folder or a GGUF file, unread and without an adapter that lies beside it.
    pub(super) fn decoder_at(path: &Path, option: &str) -> Result<Self> {
        if is_captured(path) {
            return Err(usage(format!("{option}: {IS_CAPTURED}")));
        }
        let stored = if path.is_dir() {
            StoredModel::of_folder(path)
        } else {
            let gguf = Gguf::open(path)
                .map_err(|error| usage(format!("{option}: {error}; name a Hugging Face folder or a GGUF file")))?;
            StoredModel::of_gguf(&gguf)
        };
        let stored = stored.map_err(|error| usage(format!("{option}: {error}")))?;
        if let Some(limit) = stored.limit {
            tracing::info!(
                "{}: Murmur reads at most {} tokens at once with this model. For longer texts the model uses {limit}, which Murmur does not support",
                path.display(),
                stored.config.max_seq_len
            );
        }
        let model = Self::of_stored(stored, option, Vocabulary::of_path(path), Origin::of_path(path));
        Ok(model.found_in(Place::Path(path.to_owned())))
    }

    pub(super) fn of_stored(model: StoredModel, option: &str, vocabulary: Vocabulary, origin: Origin) -> Self {
        let loaded = LoadedModel {
            architecture: (&model.config).into(),
            params: Vec::new(),
            dtype: model.dtype(),
            vocabulary,
            version: None,
        };
        let option = option.to_owned();
        Self {
            unread: Some(Unread { model, option }),
            ..Self::decoder(loaded, origin)
        }
    }

    /// Reads the parameters into memory, unless they are there.
    pub fn read(mut self) -> Result<Self> {
        if let Some(unread) = self.unread.take() {
            self.loaded.params = unread.model.params().map_err(|error| unread.refused(error))?;
            let context = self.loaded.architecture.context();
            drop_positions(&unread.model.config, context, &mut self.loaded.params);
        }
        Ok(self)
    }

    /// Adds adapters to a decoder.
    pub(super) fn merge(&mut self, lora: LoraConfig, adapters: Vec<f32>) -> Result<()> {
        self.loaded.dtype = Dtype::F32;
        match &mut self.unread {
            Some(unread) => unread.model.merge(lora, adapters),
            None => merge_adapters(
                self.loaded.architecture.decoder()?,
                lora,
                &adapters,
                &mut self.loaded.params,
            ),
        }
        Ok(())
    }

    /// Returns the layout of the model's snapshot.
    pub fn layout(&self) -> Layout {
        self.loaded.architecture.layout()
    }

    /// Returns whole rows of the parameters.
    pub fn values(&self, range: Range<usize>) -> Result<Vec<f32>> {
        match &self.unread {
            Some(unread) => unread.model.values(range).map_err(|error| unread.refused(error)),
            None => Ok(self.loaded.params[range].to_vec()),
        }
    }

    /// Returns the hash of the model's snapshot.
    pub fn root(&self) -> Result<Hash> {
        match &self.unread {
            Some(unread) => unread.model.root().map(Hash).map_err(|error| unread.refused(error)),
            None => Ok(Hash(model_root_with(&self.layout(), &self.loaded.params, 1))),
        }
    }

    pub fn save_snapshot(&self, path: &Path) -> Result<()> {
        match &self.unread {
            Some(unread) => Ok(unread.model.save(path)?),
            None => Ok(checkpoint::save(path, &self.layout(), &self.loaded.params)?),
        }
    }

    pub(super) fn of_graph(graph: Arc<Graph>, params: Vec<f32>, vocabulary: Vocabulary) -> Self {
        let loaded = LoadedModel {
            architecture: Architecture::Graph(graph.outline().clone()),
            params,
            dtype: Dtype::F32,
            vocabulary,
            version: None,
        };
        let graph = Some(graph);
        Self { graph, ..loaded.into() }
    }

    pub fn graph(&self) -> Option<&Arc<Graph>> {
        self.graph.as_ref()
    }

    /// See [`LoadedModel::for_tokens`].
    pub fn for_tokens(mut self, tokens: usize) -> Self {
        self.loaded = self.loaded.for_tokens(tokens);
        self
    }

    /// See [`Origin::learned_context`].
    pub fn learned_context(&self) -> Option<usize> {
        self.origin.learned_context(self.loaded.architecture.decoder().ok()?)
    }

    /// Returns the model without the positions that it has not learned. It reads a longer text in windows.
    pub fn within_learned_context(mut self) -> Self {
        if let Some(context) = self.learned_context()
            && let Architecture::Decoder(config) = &mut self.loaded.architecture
        {
            if self.unread.is_none() {
                drop_positions(config, context, &mut self.loaded.params);
            }
            config.max_seq_len = context;
        }
        self
    }

    /// Returns the whole model, for an option that allows no windows. Warns if it has not learned as many positions.
    pub fn in_one_pass(self, tokens: usize, option: &str) -> Self {
        let is_exceeded = |context: &usize| (context + 1..=self.loaded.architecture.context()).contains(&tokens);
        if let Some(context) = self.learned_context().filter(is_exceeded) {
            tracing::warn!(
                "with {option}, the model reads up to {tokens} tokens at once, but it has learned only {context}. It is poor beyond them; use fewer tokens"
            );
        }
        self
    }

    /// Creates a model for evaluating. The caller loads its parameters.
    pub fn on(&self, device: Device) -> Result<Model> {
        match &self.graph {
            Some(graph) => for_inference(graph, device),
            None => model_for_inference(self.loaded.architecture.decoder()?, device),
        }
    }

    /// Creates a model for evaluating, with its parameters, which the returned description lacks. On a CPU, a decoder
    /// computes with them where they are: in its mapped files, or in the memory into which they were read.
    pub fn into_model(mut self, device: Device) -> Result<(Model, LoadedModel)> {
        if device != Device::Cpu || self.graph.is_some() {
            self = self.read()?;
            let mut model = self.on(device)?;
            model.load_flat(&std::mem::take(&mut self.loaded.params))?;
            return Ok((model, self.loaded));
        }
        self.into_frozen(Model::in_place)
    }

    /// Does the same as [`Self::into_model`] for generating. A GPU holds a decoder in bf16 if its files do, and if it can.
    pub fn into_generator(self, device: Device) -> Result<(Model, LoadedModel)> {
        if self.generates_in_bf16(device)? {
            return self.into_frozen(|config, source, context| Model::in_bf16(config, source, context, device));
        }
        self.into_model(device)
    }

    /// Returns whether [`Self::into_generator`] takes bf16 on this device.
    pub fn generates_in_bf16(&self, device: Device) -> Result<bool> {
        match (self.loaded.architecture.decoder(), self.loaded.dtype) {
            (Ok(config), Dtype::Bf16) if device.is_cuda() && holds_in_bf16(config, device) => {
                Ok(generates_in_bf16(config, device)?)
            }
            _ => Ok(false),
        }
    }

    /// Creates a model from a decoder's shape, its parameters where they are, and its context.
    fn into_frozen(
        self,
        create: impl FnOnce(&ModelConfig, &FrozenModel, usize) -> Result<Model, ModelError>,
    ) -> Result<(Model, LoadedModel)> {
        let mut loaded = self.loaded;
        let (config, source) = match self.unread {
            Some(Unread { model, option }) => (
                model.config.clone(),
                model
                    .into_mapped()
                    .map_err(|error| usage(format!("{option}: {error}")))?,
            ),
            None => {
                let config = loaded.architecture.decoder()?;
                (
                    config.clone(),
                    FrozenModel::of_values(config, std::mem::take(&mut loaded.params)),
                )
            }
        };
        Ok((create(&config, &source, loaded.architecture.context())?, loaded))
    }

    /// Writes the model and its vocabulary as a folder.
    pub fn export(&self, dtype: Dtype, path: &Path) -> Result<()> {
        let (loaded, vocabulary) = (&self.loaded, self.loaded.vocabulary.known());
        let folder = ModelFolder { path, vocabulary };
        match (&self.graph, &self.unread) {
            (Some(graph), _) => folder.write_graph(dtype, graph, &loaded.params),
            (None, None) => folder.write_decoder(dtype, loaded.architecture.decoder()?, &self.origin, &loaded.params),
            (None, Some(unread)) => {
                // A model from elsewhere is checked before anything is written. A run's own has been checked.
                if loaded.version.is_none() {
                    self.root()?;
                }
                folder.write_stored(dtype, &unread.model, &self.origin)
            }
        }
    }
}

/// Removes the learned positions from `context` on, if the model has any.
fn drop_positions(config: &ModelConfig, context: usize, params: &mut Vec<f32>) {
    if let Some(table) = Layout::new(config).get("model.embed_positions.weight") {
        params.drain(table.offset + context * config.dim..table.offset + table.len);
    }
}
