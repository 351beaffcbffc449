//! A model of either kind, for the commands that generate, evaluate and export.

use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use observer::output::usage;
use observer::peer_dir::PeerDir;
use tch::Device;
use trainer::architecture::Architecture;
use trainer::checkpoint::{Dtype, export_graph, export_hf_as, import_graph, import_parameters, is_captured};
use trainer::graph::Graph;
use trainer::model::{Layout, Model};

use super::{LoadedModel, ModelArgs};
use crate::captured::{for_inference, read_graph};
use crate::device::model_for_inference;
use crate::hub::{is_model_file, on_disk};
use crate::peer_files::{load_model, vocabulary};
use crate::trainer_config::trainer_of;
use crate::vocabulary::Vocabulary;

pub(crate) struct AnyModel {
    /// With a graph, its `config` is only a stand-in.
    pub loaded: LoadedModel,
    graph: Option<Arc<Graph>>,
}

impl From<LoadedModel> for AnyModel {
    fn from(loaded: LoadedModel) -> Self {
        Self { loaded, graph: None }
    }
}

impl AnyModel {
    /// See [`LoadedModel::open`].
    pub fn open(args: &ModelArgs) -> Result<Self> {
        match &args.model {
            Some(path) => Self::of_path(&on_disk(path, is_model_file, "--model")?, "--model"),
            None => Self::of_dir(&args.dir.find()?),
        }
    }

    /// Does the same as [`Self::open`], but refuses a graph if the result is to be proven.
    pub fn open_for(args: &ModelArgs, proves: bool) -> Result<Self> {
        match proves {
            true => LoadedModel::open(args).map(Self::from),
            false => Self::open(args),
        }
    }

    /// See [`LoadedModel::of_dir`].
    pub fn of_dir(dir: &PeerDir) -> Result<Self> {
        if dir.protocol_8().is_some() {
            return LoadedModel::of_dir(dir).map(Self::from);
        }
        let run = dir.run_config()?;
        let (architecture, training) = trainer_of(&run)?;
        let Architecture::Graph(outline) = &architecture else {
            return LoadedModel::of_dir(dir).map(Self::from);
        };
        let (mut params, version) = load_model(dir, &architecture.agreed_layout(&training))?;
        params.truncate(outline.param_count());
        let mut model = Self::of_graph(
            read_graph(dir, outline)?,
            params,
            Vocabulary::Known(vocabulary(dir, &run)?),
        );
        model.loaded.version = Some(version);
        Ok(model)
    }

    /// See [`LoadedModel::of_path`].
    pub fn of_path(path: &Path, option: &str) -> Result<Self> {
        if !is_captured(path) {
            return LoadedModel::of_path(path, option).map(Self::from);
        }
        let refused = |error| usage(format!("{option}: {error}"));
        let graph = import_graph(path).map_err(refused)?;
        let params = import_parameters(path, &graph).map_err(refused)?;
        Ok(Self::of_graph(Arc::new(graph), params, Vocabulary::of_path(path)))
    }

    fn of_graph(graph: Arc<Graph>, params: Vec<f32>, vocabulary: Vocabulary) -> Self {
        let loaded = LoadedModel {
            config: graph.outline().stand_in(),
            params,
            dtype: Dtype::F32,
            vocabulary,
            version: None,
        };
        let graph = Some(graph);
        Self { loaded, graph }
    }

    pub fn graph(&self) -> Option<&Arc<Graph>> {
        self.graph.as_ref()
    }

    /// See [`LoadedModel::for_tokens`]. A graph has a fixed length.
    pub fn for_tokens(self, tokens: usize) -> Self {
        match self.graph {
            Some(_) => self,
            None => self.loaded.for_tokens(tokens).into(),
        }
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
    pub fn export(&self, dtype: Dtype, folder: &Path) -> Result<()> {
        let (config, params, files) = (&self.loaded.config, &self.loaded.params, self.loaded.vocabulary.files());
        Ok(match &self.graph {
            Some(graph) => export_graph(dtype, folder, graph, params, &files),
            None => export_hf_as(dtype, folder, config, &Layout::new(config), params, &files),
        }?)
    }
}
