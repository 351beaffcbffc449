//! The second step from a run file to a run: loads the model and the tokenizer that the file names. Only this step
//! downloads or captures a model.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use datasets::Vocabulary;
use observer::output::usage;
use trainer::architecture::Architecture;
use trainer::graph::Graph;

use super::captured;
use super::fine_tuning::FineTuning;
use super::inherited::Inherited;
use super::model::{self, vocabulary};
use super::parsed::RunFile;
use super::settings::ModelSettings;
use crate::model::capturing;

/// The fields of a plan that follow from the model's files.
#[derive(Clone)]
pub(super) struct RunModel {
    pub shape: Architecture,
    pub graph: Option<Arc<Graph>>,
    pub tokenizer: Vocabulary,
    pub from: Option<PathBuf>,
    /// The folder that the run file names, if `from` is the graph that Murmur has captured from it.
    pub original: Option<PathBuf>,
    pub fine_tuning: Option<FineTuning>,
}

impl RunModel {
    /// # Errors
    /// The model or the tokenizer cannot be read, or they do not suit each other or the settings (exit code 2).
    pub fn load(file: &RunFile, inherited: Option<&Inherited>) -> Result<Self> {
        let loaded = match inherited {
            Some(inherited) => Self::of_predecessor(file, inherited)?,
            None => Self::named_in(file)?,
        };
        if let Ok(decoder) = loaded.shape.decoder() {
            model::warn_of_forced_tokenizer(decoder, &loaded.tokenizer);
        }
        Ok(loaded)
    }

    fn named_in(RunFile { settings, folder, .. }: &RunFile) -> Result<Self> {
        let training = &settings.training;
        let named = model::start_of(&settings.model, folder)?;
        let original = named
            .clone()
            .filter(|path| capturing::is_needed(path, training.lora.is_some()));
        let from = match &original {
            Some(path) => Some(captured::capture(path, training)?),
            None => named,
        };
        let graph = captured::graph_in(from.as_deref(), &settings.model)?;
        let outline = graph.as_deref().map(Graph::outline);

        let tokenizer = match (&settings.tokenizer, &from, outline) {
            (Some(name), ..) => vocabulary(name, folder, "tokenizer")?,
            (None, Some(from), Some(outline)) if !from.join("tokenizer.json").exists() => {
                captured::default_vocabulary(outline)?
            }
            (None, Some(from), _) => model::vocabulary_of_model(from)?,
            (None, None, _) => Vocabulary::bytes(),
        };
        let tokenizer = model::within_model(tokenizer, from.as_deref(), outline);
        let tokenizer = model::as_prepared(tokenizer, &settings.text, folder, from.as_deref());

        let shape = match outline {
            Some(outline) => captured::shape_of(outline, &tokenizer)?,
            None => model::model_of(&settings.model, &tokenizer, training.seq_len, from.as_deref())
                .map(Architecture::Decoder)?,
        };
        let adapters = captured::adapters(training, graph.as_deref());
        Ok(Self {
            fine_tuning: from.as_deref().and_then(|from| FineTuning::of(from, adapters)),
            shape,
            graph,
            tokenizer,
            from,
            original,
        })
    }

    fn of_predecessor(RunFile { settings, folder, .. }: &RunFile, inherited: &Inherited) -> Result<Self> {
        if let Some(name) = &settings.tokenizer {
            inherited.must_read_alike(name, &vocabulary(name, folder, "tokenizer")?)?;
        }
        let tokenizer = model::as_prepared(inherited.tokenizer.clone(), &settings.text, folder, None);
        let shape = match &inherited.model {
            Architecture::Graph(_) if settings.model != ModelSettings::default() => {
                return Err(usage(
                    "model: with --continue, the run keeps its predecessor's captured model; leave the model out",
                ));
            }
            Architecture::Graph(outline) => captured::shape_of(outline, &tokenizer)?,
            Architecture::Decoder(before) => Architecture::Decoder(model::continued(
                &settings.model,
                before,
                &tokenizer,
                settings.training.seq_len,
            )?),
        };
        Ok(Self {
            shape,
            graph: inherited.graph.clone(),
            tokenizer,
            from: None,
            original: None,
            fine_tuning: None,
        })
    }
}
