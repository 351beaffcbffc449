//! Puts the model that a new run starts from into its founder's directory, in one of the forms of [`crate::model::start_model`].

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use coordinatorless::config::RunConfig;
use coordinatorless::types::Hash;
use datasets::source::hub::Pinned;
use observer::output::usage;
use observer::peer_dir::{PeerDir, write_whole};

use super::any::AnyModel;
use crate::model::hub;
use crate::model::start_model::{self, Published, StartFile};
use crate::model::vocabulary::Vocabulary;
use crate::peer_files::hash_of_file;
use crate::run_file::RunPlan;
use crate::trainer_config::PUBLISHED_KEY;

/// Text that two tokenizers must split into the same tokens to count as equal.
const SAMPLE: &str = "Hello world, it's 1789 already!\n\n\tnaïve café (don't)";

/// A start model in its founder's directory.
pub(crate) struct Installed {
    pub root: Hash,
    pub model: AnyModel,
    published: Option<Published>,
}

/// The files in which a run's start model was published, each with the name that the run gives it.
pub(crate) struct Originals {
    pub hub: Option<Pinned>,
    files: Vec<(String, PathBuf)>,
    /// The length of all files.
    pub bytes: u64,
}

impl Originals {
    /// Finds the files of `model.from`. Returns `None` if the run takes a snapshot instead, because the files are
    /// neither on the Hub nor shorter.
    pub fn of(plan: &RunPlan) -> Option<Self> {
        let from = plan.from.as_ref()?;
        // The weights of such a graph are its constants; see `start_model::frozen`.
        if plan.graph().is_some_and(|graph| graph.lora().is_some()) {
            return None;
        }
        let paths = hub::weights_in(from).ok()?;
        let names: Option<Vec<&str>> = paths.iter().map(|path| path.file_name()?.to_str()).collect();
        let names = names.filter(|names| names.iter().all(|name| Pinned::is_file_name(name)));
        let hub = Pinned::of_folder(paths.first()?.parent()?, &hub::cache()).filter(|_| names.is_some());
        // The names of the founder's own files are nobody's business.
        let name = |at: usize| match &names {
            Some(names) if hub.is_some() => names[at].to_owned(),
            _ if from.is_file() => "model.gguf".to_owned(),
            _ if paths.len() == 1 => hub::WEIGHTS.to_owned(),
            _ => format!("model-{}.safetensors", at + 1),
        };
        let files: Vec<_> = paths
            .iter()
            .enumerate()
            .map(|(at, path)| (name(at), path.clone()))
            .collect();
        let lens = paths.iter().map(|path| Some(path.metadata().ok()?.len()));
        let (lens, layout) = (lens.collect::<Option<Vec<u64>>>()?, plan.model.layout());
        let listed = files.iter().zip(&lens).map(|((name, _), len)| (name.as_str(), *len));
        Published::check(listed, &layout).ok()?;
        let bytes: u64 = lens.iter().sum();
        let is_shorter = bytes < 4 * layout.total as u64;
        (hub.is_some() || is_shorter).then_some(Self { hub, files, bytes })
    }

    /// Returns [`RunPlan::draft`] with the lengths of the start model's files, which decide the disk and the memory that it needs.
    pub fn draft_of(plan: &RunPlan) -> Result<RunConfig> {
        let mut config = plan.draft()?;
        if let Some(Self { bytes, .. }) = Self::of(plan) {
            let all = StartFile {
                name: hub::WEIGHTS.to_owned(),
                bytes,
                hash: Hash::default(),
            };
            let table = toml::Value::try_from(Published {
                hub: None,
                files: vec![all],
            })?;
            config.model.insert(PUBLISHED_KEY.to_owned(), table);
        }
        Ok(config)
    }

    fn install(&self, dir: &PeerDir) -> Result<Published> {
        let install = |(name, from): &(String, PathBuf)| {
            let to = start_model::folder(dir).join(name);
            match self.hub {
                Some(_) => start_model::adopt(from, &to)?,
                // The user may save another model under the same name, which would change a link too.
                None => start_model::place(&to, || datasets::copy_file(from, &to))?,
            }
            Ok(StartFile {
                name: name.clone(),
                bytes: to.metadata()?.len(),
                hash: hash_of_file(&to).with_context(|| format!("cannot read {}", to.display()))?,
            })
        };
        Ok(Published {
            hub: self.hub.as_ref().map(Pinned::to_string),
            files: self.files.iter().map(install).collect::<Result<_>>()?,
        })
    }
}

impl Installed {
    /// Installs the model of `model.from`, if there is one: as these files, or else as a snapshot.
    ///
    /// # Errors
    /// The model cannot be read, or its tokenizer is not the run's (exit code 2).
    pub fn of_plan(plan: &RunPlan, originals: Option<&Originals>, dir: &PeerDir) -> Result<Option<Self>> {
        let Some(path) = &plan.from else {
            return Ok(None);
        };
        let model = AnyModel::unread_at(path, "model.from")?;
        let loaded = &model.loaded;
        must_read_alike(plan, path, &loaded.vocabulary)?;
        let (rows, tokens) = (loaded.architecture.vocab_size(), plan.tokenizer.size());
        if loaded.vocabulary.known().is_none() && rows > tokens + (tokens / 8).max(256) {
            tracing::warn!(
                "the model has rows for {rows} tokens, but the run's tokenizer has only {tokens}, so it was probably made for another one; name that with `tokenizer`"
            );
        }
        let named = plan.original.as_ref().unwrap_or(path);
        if let Some(pinned) = Pinned::of_folder(named, &hub::cache()) {
            hub::note_origin(&pinned, dir)?;
        }
        Self::new(plan, model, originals, dir).map(Some)
    }

    /// Installs this model, and the graph of a captured model.
    pub fn new(plan: &RunPlan, model: AnyModel, originals: Option<&Originals>, dir: &PeerDir) -> Result<Self> {
        let layout = plan.model.layout();
        ensure!(model.layout() == layout, "the model has just changed; try again");
        let root = model.root()?;
        let published = originals.map(|originals| originals.install(dir)).transpose()?;
        if published.is_none() {
            model.save_snapshot(&dir.start_model())?;
        }
        if let Some(graph) = plan.graph() {
            write_whole(&dir.start_graph(), graph.bytes())?;
        }
        Ok(Self { root, model, published })
    }

    /// Lists the published files in the settings of the new run.
    pub fn list_in(&self, config: &mut RunConfig) -> Result<()> {
        if let Some(published) = &self.published {
            let table = toml::Value::try_from(published)?;
            config.model.insert(PUBLISHED_KEY.to_owned(), table);
        }
        Ok(())
    }
}

/// Copies the model that the run starts from to the peer's directory, as a snapshot in single precision. Returns its model
/// root, or `None` if the run starts from random parameters.
///
/// # Errors
/// The model cannot be read, or its tokenizer is not the run's (exit code 2).
pub fn install_start_model(plan: &RunPlan, dir: &PeerDir) -> Result<Option<Hash>> {
    Ok(Installed::of_plan(plan, None, dir)?.map(|installed| installed.root))
}

/// Checks that the model was trained with the run's tokenizer. A model without a tokenizer passes.
pub(crate) fn must_read_alike(plan: &RunPlan, path: &Path, theirs: &Vocabulary) -> Result<()> {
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
