//! A model of either kind, for the commands that generate, evaluate and export.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use observer::output::usage;
use observer::peer_dir::PeerDir;
use observer::slots;
use tch::Device;
use trainer::architecture::Architecture;
use trainer::checkpoint::adapters::{self, has_only_adapters};
use trainer::checkpoint::{Dtype, Origin, import_graph, import_parameters, is_captured};
use trainer::config::LoraConfig;
use trainer::graph::Graph;
use trainer::model::{Layout, Model};

use super::{IS_CAPTURED, LoadedModel, ModelArgs};
use crate::captured::{for_inference, read_graph};
use crate::capturing::{self, Shape};
use crate::device::model_for_inference;
use crate::hub::{is_model_file, on_disk, warn_of_unused_adapter, with_adapter};
use crate::learned::{self, with_end_tokens};
use crate::model_folder::ModelFolder;
use crate::peer_files::{load_model, vocabulary};
use crate::trainer_config::trainer_of;
use crate::vocabulary::Vocabulary;

pub(crate) struct AnyModel {
    /// With a graph, its `config` is only a stand-in.
    pub loaded: LoadedModel,
    graph: Option<Arc<Graph>>,
    origin: Origin,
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
            origin,
        }
    }

    /// See [`LoadedModel::open`].
    pub fn open(args: &ModelArgs) -> Result<Self> {
        match &args.model {
            Some(path) if path.ends_with(adapters::CONFIG) => super::adapters::open(&with_adapter(path)?, &args.dir),
            Some(path) => match on_disk(path, is_model_file, "--model")? {
                path if has_only_adapters(&path) => super::adapters::open(&path, &args.dir),
                path if !is_captured(&path) && capturing::is_needed(&path, false) => {
                    warn_of_unused_adapter(&path);
                    Self::captured(&path, None)
                }
                path => Self::of_path(&path, "--model"),
            },
            None => Self::of_dir(&slots::find(&args.dir)?),
        }
    }

    /// Captures a published model, with room for adapters of this size.
    pub(super) fn captured(source: &Path, lora: Option<LoraConfig>) -> Result<Self> {
        let folder = capturing::captured(source, Shape::for_reading(source, lora), false);
        Self::of_path(&folder.map_err(|error| usage(format!("--model: {error}")))?, "--model")
    }

    /// Does the same as [`Self::open`], but refuses a graph if the result is to be proven.
    pub fn open_for(args: &ModelArgs, proves: bool) -> Result<Self> {
        let any = Self::open(args)?;
        match proves && any.graph.is_some() {
            true => Err(usage(IS_CAPTURED)),
            false => Ok(any),
        }
    }

    /// See [`LoadedModel::of_dir`].
    pub fn of_dir(dir: &PeerDir) -> Result<Self> {
        if dir.protocol_8().is_some() {
            return Ok(Self::decoder(LoadedModel::of_dir(dir)?, learned::origin(dir)?));
        }
        let run = dir.run_config()?;
        let (architecture, training) = trainer_of(&run)?;
        let Architecture::Graph(outline) = &architecture else {
            return Ok(Self::decoder(LoadedModel::of_dir(dir)?, learned::origin(dir)?));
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
        if !is_captured(path) {
            return Ok(Self::decoder(
                LoadedModel::of_path(path, option)?,
                Origin::of_path(path),
            ));
        }
        let refused = |error| usage(format!("{option}: {error}"));
        let graph = import_graph(path).map_err(refused)?;
        let params = import_parameters(path, &graph).map_err(refused)?;
        Ok(Self::of_graph(Arc::new(graph), params, Vocabulary::of_path(path)))
    }

    pub(super) fn of_graph(graph: Arc<Graph>, params: Vec<f32>, vocabulary: Vocabulary) -> Self {
        let loaded = LoadedModel {
            config: graph.outline().stand_in(),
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

    /// See [`LoadedModel::for_tokens`]. A graph has a fixed length.
    pub fn for_tokens(self, tokens: usize) -> Self {
        match self.graph {
            Some(_) => self,
            None => Self::decoder(self.loaded.for_tokens(tokens), self.origin),
        }
    }

    /// See [`Origin::learned_context`].
    pub fn learned_context(&self) -> Option<usize> {
        self.origin.learned_context(&self.loaded.config)
    }

    /// Returns the model without the positions that it has not learned. It reads a longer text in windows.
    pub fn within_learned_context(mut self) -> Self {
        if let Some(context) = self.learned_context() {
            let LoadedModel { config, params, .. } = &mut self.loaded;
            if let Some(table) = Layout::new(config).get("model.embed_positions.weight") {
                params.drain(table.offset + context * config.dim..table.offset + table.len);
            }
            config.max_seq_len = context;
        }
        self
    }

    /// Returns the whole model, for an option that allows no windows. Warns if it has not learned as many positions.
    pub fn in_one_pass(self, tokens: usize, option: &str) -> Self {
        let is_exceeded = |context: &usize| (context + 1..=self.loaded.config.max_seq_len).contains(&tokens);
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
            None => model_for_inference(&self.loaded.config, device),
        }
    }

    /// See [`LoadedModel::writer`].
    pub fn writer(&self, device: Device) -> Result<Model> {
        let (mut model, loaded) = (self.on(device)?, &self.loaded);
        model.exclude(loaded.vocabulary.ids_without_text(loaded.config.vocab_size));
        Ok(model)
    }

    /// Writes the model and its vocabulary as a folder.
    pub fn export(&self, dtype: Dtype, path: &Path) -> Result<()> {
        let (loaded, vocabulary) = (&self.loaded, self.loaded.vocabulary.known());
        let folder = ModelFolder { path, vocabulary };
        match &self.graph {
            Some(graph) => folder.write_graph(dtype, graph, &loaded.params),
            None => folder.write_decoder(dtype, &loaded.config, &self.origin, &loaded.params),
        }
    }
}
