//! The model that a run starts from: how the run names it, and where a peer keeps it.
//!
//! `[model]` has its model root, the hash of its parameters in single precision. A model has one of two forms:
//!
//! | form | in the run's settings | in a peer's directory |
//! |---|---|---|
//! | the files in which it was published | `[model.published]` with their names, lengths and hashes, and their place on the Hub | `start/NAME` |
//! | a snapshot, whose hash is the root | nothing more | `start.safetensors` |

pub mod frozen;
pub mod skeleton;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use coordinatorless::config::RunConfig;
use coordinatorless::types::Hash;
use datasets::source::hub::{Pinned, link_or_copy};
use observer::output::usage;
use observer::peer_dir::PeerDir;
use serde::{Deserialize, Serialize};
use trainer::architecture::Architecture;
use trainer::checkpoint::{self, StoredModel, import_parameters, import_weights, model_root_with};
use trainer::graph::Graph;
use trainer::model::Layout;

use crate::model::captured::read_graph;
use crate::run_file::Workload;
use crate::trainer_config::{PUBLISHED_KEY, plain, start_root, trainer_of};

/// The folder of the published files in a peer's directory.
pub const FOLDER: &str = "start";
/// The most files of a model. Their list must fit into the run's settings.
const MAX_FILES: usize = 512;
/// Published files may be twice as long as a snapshot, and this much more. They may hold a second copy of a tied head,
/// masks, or a vocabulary.
const SPARE_BYTES: u64 = 32 << 20;
const PROBLEM: &str = "the model that the run starts from cannot be used; join again in a new directory to fetch it";

/// The table `[model.published]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Published {
    /// `hf://ORG/NAME@COMMIT`, and perhaps a folder in that repository.
    pub hub: Option<String>,
    pub files: Vec<StartFile>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StartFile {
    pub name: String,
    pub bytes: u64,
    /// The BLAKE3 hash of the file, by which peers fetch it.
    pub hash: Hash,
}

impl Published {
    /// Checks files of these names and lengths for a model. A stranger may have listed them.
    pub fn check<'a>(files: impl IntoIterator<Item = (&'a str, u64)>, layout: &Layout) -> Result<()> {
        let (mut names, mut bytes) = (BTreeSet::new(), 0_u64);
        for (name, len) in files {
            let is_weights = name.ends_with(".safetensors") || name.ends_with(".gguf");
            ensure!(
                is_weights && Pinned::is_file_name(name) && names.insert(name.to_lowercase()),
                "a file is named {name:?}, expected distinct plain names that end with .safetensors or .gguf"
            );
            bytes = bytes.saturating_add(len);
        }
        let (found, most) = (names.len(), 2 * checkpoint::snapshot_len(layout) + SPARE_BYTES);
        ensure!(
            (1..=MAX_FILES).contains(&found),
            "it lists {found} files, expected 1 to {MAX_FILES}"
        );
        ensure!(bytes <= most, "its files have {bytes} bytes, expected at most {most}");
        Ok(())
    }
}

/// The start model of a run.
#[derive(Clone, Debug)]
pub struct StartModel {
    pub root: Hash,
    pub hub: Option<Pinned>,
    /// The published files, or the snapshot.
    pub files: Vec<StartFile>,
    is_published: bool,
    architecture: Architecture,
}

impl StartModel {
    /// Returns the start model of a run, or `None` if the run starts from random parameters.
    ///
    /// # Errors
    /// The run names it wrongly (exit code 2).
    pub fn of(config: &RunConfig) -> Result<Option<Self>> {
        let Some(root) = start_root(config)? else {
            return Ok(None);
        };
        let (architecture, _) = trainer_of(config)?;
        let layout = architecture.layout();
        let table = config.model.get(PUBLISHED_KEY);
        let (hub, files) = match table {
            Some(table) => read_published(table, &layout).map_err(|error| {
                usage(format!(
                    "[model.{PUBLISHED_KEY}] of the run: {error}; this run cannot be joined"
                ))
            })?,
            None => {
                let (name, bytes) = (String::new(), checkpoint::snapshot_len(&layout));
                let hash = root;
                (None, vec![StartFile { name, bytes, hash }])
            }
        };
        Ok(Some(Self {
            root,
            hub,
            files,
            is_published: table.is_some(),
            architecture,
        }))
    }

    /// Returns the length of all files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }

    /// Returns the place of one of the files in a peer's directory.
    pub fn path(&self, dir: &PeerDir, file: &StartFile) -> PathBuf {
        match self.is_published {
            true => folder(dir).join(&file.name),
            false => dir.start_model(),
        }
    }

    pub fn paths(&self, dir: &PeerDir) -> Vec<PathBuf> {
        self.files.iter().map(|file| self.path(dir, file)).collect()
    }

    /// Opens a decoder's files in a peer's directory, and checks them against the root. It holds only a few rows at a time.
    ///
    /// # Errors
    /// A file is missing or damaged.
    pub fn open(&self, dir: &PeerDir) -> Result<StoredModel> {
        let shape = self.architecture.decoder()?;
        let (stored, place) = match self.is_published {
            true => (StoredModel::of_files(shape, &self.paths(dir)), folder(dir)),
            false => (StoredModel::of_snapshot(shape, &dir.start_model()), dir.start_model()),
        };
        let stored = stored.context(PROBLEM)?;
        must_have_root(Hash(stored.root().context(PROBLEM)?), self.root, &place)?;
        Ok(stored)
    }

    /// Reads the parameters from a peer's directory, and checks them against the root.
    ///
    /// # Errors
    /// A file is missing or damaged.
    pub fn load(&self, dir: &PeerDir) -> Result<Vec<f32>> {
        let layout = self.architecture.layout();
        if !self.is_published {
            return load_snapshot(&dir.start_model(), &layout, self.root);
        }
        let params = match self.architecture.outline() {
            Some(outline) => import_parameters(&folder(dir), &*read_graph(dir, outline)?).context(PROBLEM)?,
            None => import_weights(self.architecture.decoder()?, &self.paths(dir)).context(PROBLEM)?,
        };
        with_root(params, &layout, self.root, &folder(dir))
    }
}

/// Returns the work of a run. A peer that has a captured model's `graph` passes it.
pub(crate) fn workload_of(config: &RunConfig, graph: Option<&Arc<Graph>>) -> Result<Workload> {
    let (model, training) = trainer_of(config)?;
    Ok(Workload {
        frozen_file_bytes: training.lora.and(StartModel::of(config)?).map(|start| start.bytes()),
        ..Workload::new(model, graph, &training)
    })
}

fn read_published(table: &toml::Value, layout: &Layout) -> Result<(Option<Pinned>, Vec<StartFile>)> {
    let read = table.clone().try_into();
    let Published { hub, files } = read.map_err(|error| anyhow::Error::msg(plain(&error)))?;
    Published::check(files.iter().map(|file| (file.name.as_str(), file.bytes)), layout)?;
    let pinned = |hub: String| Pinned::parse(&hub).context("its hub is not of the form hf://ORG/NAME@COMMIT");
    Ok((hub.map(pinned).transpose()?, files))
}

/// Returns the folder of the published files in a peer's directory.
pub fn folder(dir: &PeerDir) -> PathBuf {
    dir.path().join(FOLDER)
}

/// Reads a snapshot, and checks it against its root.
pub fn load_snapshot(path: &Path, layout: &Layout, root: Hash) -> Result<Vec<f32>> {
    with_root(checkpoint::load(path, layout).context(PROBLEM)?, layout, root, path)
}

fn with_root(params: Vec<f32>, layout: &Layout, root: Hash, path: &Path) -> Result<Vec<f32>> {
    must_have_root(Hash(model_root_with(layout, &params, 1)), root, path)?;
    Ok(params)
}

fn must_have_root(found: Hash, root: Hash, path: &Path) -> Result<()> {
    ensure!(
        found == root,
        "{PROBLEM}: {} has the root {found}, expected {root}",
        path.display()
    );
    Ok(())
}

/// Gives the file `from`, which never changes, the second name `to`. Across file systems, copies it.
pub fn adopt(from: &Path, to: &Path) -> Result<()> {
    place(to, || link_or_copy(from, to))
}

/// Lets `write` create the file `to`, in a folder that need not exist yet, and flushes both.
pub fn place(to: &Path, write: impl FnOnce() -> std::io::Result<()>) -> Result<()> {
    let folder = to.parent().unwrap_or(Path::new("."));
    let flush = |path: &Path| File::open(path)?.sync_all();
    let written = fs::create_dir_all(folder).and_then(|()| write());
    let flushed = written.and_then(|()| flush(to)).and_then(|()| flush(folder));
    flushed.with_context(|| format!("cannot write {}", to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run_file::RunPlan;
    use crate::trainer_config::START_KEY;

    #[test]
    fn a_strangers_list_names_only_weights_that_fit_the_model() {
        let read = |hub: &str, files: &[(&str, u64)]| {
            let mut config = RunPlan::parse("", &[], Path::new(".")).unwrap().draft().unwrap();
            let hash = Hash::of(b"start");
            let file = |&(name, bytes): &(&str, u64)| StartFile {
                name: name.to_owned(),
                bytes,
                hash,
            };
            let published = Published {
                hub: Some(hub.to_owned()),
                files: files.iter().map(file).collect(),
            };
            let table = toml::Value::try_from(published).unwrap();
            config.model.insert(START_KEY.to_owned(), hash.to_string().into());
            config.model.insert(PUBLISHED_KEY.to_owned(), table);
            StartModel::of(&config).map(|start| start.unwrap().bytes()).ok()
        };
        let hub = format!("hf://a/b@{}", "0".repeat(40));
        assert_eq!(read(&hub, &[("a.safetensors", 5), ("b.safetensors", 7)]), Some(12));
        assert_eq!(read("https://example.org/a/b", &[("a.safetensors", 5)]), None);
        let half = i64::MAX as u64;
        for files in [
            &[][..],
            &[("token", 5)],
            &[("../a.safetensors", 5)],
            &[("/a.safetensors", 5)],
            &[("a.safetensors", 5), ("A.safetensors", 5)],
            &[("a.safetensors", 1 << 30)],
            &[("a.gguf", half), ("b.gguf", half), ("c.gguf", 3)],
        ] {
            assert_eq!(read(&hub, files), None, "{files:?}");
        }
    }
}
