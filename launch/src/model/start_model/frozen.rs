//! Names the files on the Hub that have the frozen weights of a captured model with adapters.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coordinatorless::config::RunConfig;
use coordinatorless::types::Hash;
use datasets::source::hub::Pinned;
use observer::peer_dir::PeerDir;
use serde::{Deserialize, Serialize};

use super::{MAX_FILES, SPARE_BYTES, StartFile, StartModel, folder, place, skeleton};
use crate::model::hub;
use crate::peer_files::hash_of_file;
use crate::run_file::RunPlan;
use crate::trainer_config::FROZEN_KEY;

/// The table `[model.frozen]`. It only offers a shorter way to the graph, which peers also serve whole.
#[derive(Serialize, Deserialize)]
pub struct Frozen {
    hub: String,
    files: Vec<StartFile>,
    /// The hash and the length of the graph's [`skeleton`].
    pub skeleton: Hash,
    pub skeleton_bytes: u64,
}

pub fn skeleton_path(dir: &PeerDir) -> PathBuf {
    folder(dir).join("graph.skeleton")
}

impl Frozen {
    /// Writes the skeleton and the table for a new run, if the Hub has most of its graph.
    pub fn install(plan: &RunPlan, dir: &PeerDir, config: &mut RunConfig) -> Result<()> {
        let graph = plan.graph().filter(|graph| graph.lora().is_some());
        let Some((graph, original)) = graph.zip(plan.original.as_ref().or(plan.from.as_ref())) else {
            return Ok(());
        };
        let (Some(pinned), Ok(paths)) = (Pinned::of_folder(original, &hub::cache()), hub::weights_in(original)) else {
            return Ok(());
        };
        let mut parts = Vec::from_iter(graph.constants().map(|(one, bytes)| (one.dtype.as_str(), bytes)));
        let constants: usize = parts.iter().map(|(_, bytes)| bytes.len()).sum();
        parts.insert(0, ("U8", &graph.bytes()[..graph.bytes().len() - constants]));
        let bytes = skeleton::make(&parts, &paths).with_context(|| format!("cannot read the weights of {pinned}"))?;
        let frozen = Self {
            hub: pinned.to_string(),
            files: paths.iter().map(|path| describe(path)).collect::<Result<_>>()?,
            skeleton: Hash::of(&bytes),
            skeleton_bytes: bytes.len() as u64,
        };
        if frozen.suits(graph.outline().bytes) {
            place(&skeleton_path(dir), || fs::write(skeleton_path(dir), bytes))?;
            config
                .model
                .insert(FROZEN_KEY.to_owned(), toml::Value::try_from(frozen)?);
        }
        Ok(())
    }

    /// Reads the table, which a stranger may have written. Also returns its files in the form of a start model.
    pub fn of(config: &RunConfig, start: &StartModel) -> Option<(Self, StartModel)> {
        let frozen: Self = config.model.get(FROZEN_KEY)?.clone().try_into().ok()?;
        let files = StartModel {
            hub: Some(Pinned::parse(&frozen.hub)?),
            files: frozen.files.clone(),
            is_published: true,
            ..start.clone()
        };
        (frozen.suits(start.architecture.outline()?.bytes) && !start.is_published).then_some((frozen, files))
    }

    /// Returns whether the files have plain names, and are worth their download for a graph of this length.
    fn suits(&self, graph_bytes: u64) -> bool {
        let bytes = self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add);
        let is_weights = |file: &StartFile| Pinned::is_file_name(&file.name) && file.name.ends_with(".safetensors");
        (1..=MAX_FILES).contains(&self.files.len())
            && self.files.iter().all(is_weights)
            && bytes.saturating_sub(SPARE_BYTES) / 2 <= graph_bytes
            && self.skeleton_bytes <= graph_bytes / 2
    }
}

fn describe(path: &Path) -> Result<StartFile> {
    Ok(StartFile {
        name: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        bytes: path.metadata()?.len(),
        hash: hash_of_file(path)?,
    })
}
