//! Downloads models and vocabularies from the Hugging Face Hub, if the user names them as `hf://ORG/NAME`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use datasets::source::hub::{self, Model, Pinned};
use datasets::vocabulary::{ADDED_TOKENS, FILES, is_named_template};
use observer::folders::{cache_home, create_cache};
use observer::output::{describe, usage};
use observer::peer_dir::{PeerDir, write_whole};
use serde_json::{Value, json};
use trainer::checkpoint::{adapters, is_companion, model_config};
use trainer::config::ModelConfig;

use crate::model::base_files::{CARD, is_passed_on};
use crate::model::capturing;

/// The file in a peer's directory that names the model from which its run starts.
pub(crate) const ORIGIN: &str = "start.json";
pub(crate) const WEIGHTS: &str = "model.safetensors";
const INDEX: &str = "model.safetensors.index.json";

/// Sees a built-in model's shape before its weights are downloaded, and may refuse it.
type Admit<'a> = &'a dyn Fn(&ModelConfig) -> Result<()>;

/// Returns the path of a model's files: `path` itself, or the folder or file to which `hf://ORG/NAME` is downloaded. `wanted` selects the files to
/// download by their names. `option` is the option or setting that named `path`; error messages start with it.
///
/// # Errors
/// The download fails, or Murmur does not support the model (exit code 2).
pub fn on_disk(path: &Path, wanted: fn(&str) -> bool, option: &str) -> Result<PathBuf> {
    fetched(path, wanted, option, false, &|_| Ok(()))
}

/// Does the same as [`on_disk`]. With `trusts_code`, a model may consist of Python files in its repository.
pub(crate) fn fetched(
    path: &Path,
    wanted: fn(&str) -> bool,
    option: &str,
    trusts_code: bool,
    admit: Admit<'_>,
) -> Result<PathBuf> {
    let Some(address) = hub::url(path) else {
        return Ok(path.to_owned());
    };
    download(address, wanted, trusts_code, admit).map_err(|error| usage(format!("{option}: {}", describe(&error))))
}

/// Does the same as [`on_disk`] for the folder of an adapter's `config`, and includes the adapter's weights.
pub(crate) fn with_adapter(config: &Path) -> Result<PathBuf> {
    let folder = config.parent().filter(|folder| *folder != Path::new(""));
    let folder = folder.unwrap_or(Path::new("."));
    on_disk(folder, |name| name == adapters::WEIGHTS, "--model")?;
    on_disk(folder, is_model_file, "--model")
}

/// Warns that the model in `folder` is read without an adapter that lies there too. Stored runs and proofs name the model
/// alone, so the adapter counts only on request.
pub(crate) fn warn_of_unused_adapter(folder: &Path) {
    if folder.join(adapters::CONFIG).exists() {
        tracing::warn!(
            "{}: Murmur reads this model without the adapter beside it, which transformers would apply. To merge the two: murmur export --model MODEL/{} OUT",
            folder.display(),
            adapters::CONFIG
        );
    }
}

/// Does the same as [`on_disk`] for an address, but only with files that were downloaded earlier.
///
/// # Errors
/// No cache has the model (exit code 2).
pub(crate) fn downloaded(address: &str, option: &str) -> Result<PathBuf> {
    Model::downloaded(address, &cache()).ok_or_else(|| {
        usage(format!(
            "{option} = {address:?}: this model has not been downloaded, and this command uses no network. Put its config.json and tokenizer.json into a folder, and add --set {option}=FOLDER"
        ))
    })
}

/// Returns the folder in which Murmur keeps files of the Hub.
pub(crate) fn cache() -> PathBuf {
    cache_home().join("hub")
}

/// Downloads the small files first, and the weights only of a model that is built in or can be captured.
fn download(address: &str, wanted: fn(&str) -> bool, trusts_code: bool, admit: Admit<'_>) -> Result<PathBuf> {
    create_cache();
    let model = Model::open(address, &cache())?;
    let has = |wanted: &str| model.names().any(|name| name == wanted);
    let ggufs: Vec<&str> = model.names().filter(|name| name.ends_with(".gguf")).collect();
    if model.is_file() {
        if ggufs.is_empty() || !wanted(WEIGHTS) {
            bail!("{address} is one file; name its repository or folder");
        }
        return Ok(model.fetch(|_| true)?);
    }
    if !wanted(WEIGHTS) {
        return Ok(model.fetch(wanted)?);
    }
    if !has(WEIGHTS) && !has(INDEX) && !ggufs.is_empty() {
        let some = &ggufs[..ggufs.len().min(30)];
        bail!(
            "{address} has GGUF files; add a slash and one of them to its name: {}",
            some.join(", ")
        );
    }
    let folder = model.fetch(|name| name == adapters::CONFIG || (wanted(name) && !name.ends_with(".safetensors")))?;
    let is_for_exports = |name: &str| name == CARD || is_passed_on(name);
    if model.names().any(is_for_exports) {
        model.fetch(is_for_exports)?;
    }
    if adapters::has_only_adapters(&folder) && has(adapters::WEIGHTS) {
        return Ok(model.fetch(|name| name == adapters::WEIGHTS)?);
    }
    let is_foreign = capturing::why_foreign(&folder).is_some();
    if !is_foreign {
        admit(&model_config(&folder)?)?;
    }
    let weights = match (has(WEIGHTS), has(INDEX)) {
        (true, _) => BTreeSet::from([WEIGHTS.to_owned()]),
        (false, true) => shards(&folder.join(INDEX))?,
        (false, false) if model.is_offline() => {
            bail!("{address}: its weights were not downloaded, and the Hub is not available")
        }
        (false, false) => bail!(
            "{address} has no {WEIGHTS}; open the model with transformers, write it again with save_pretrained, and name that folder"
        ),
    };
    if is_foreign {
        model.fetch(|name| name == "config.json" || is_companion(name) || (trusts_code && name.ends_with(".py")))?;
        if !weights.iter().all(|name| folder.join(name).exists()) {
            capturing::foresee(&folder, trusts_code)?;
        }
    }
    Ok(model.fetch(|name| weights.contains(name))?)
}

/// Returns the files with the weights of a model on this machine: a GGUF file itself, or those in a folder.
pub(crate) fn weights_in(model: &Path) -> Result<Vec<PathBuf>> {
    Ok(match model.join(WEIGHTS) {
        _ if model.is_file() => vec![model.to_owned()],
        whole if whole.exists() => vec![whole],
        _ => Vec::from_iter(shards(&model.join(INDEX))?.iter().map(|name| model.join(name))),
    })
}

/// Returns the files that an index names. Some repositories have a second copy of the weights beside them.
fn shards(index: &Path) -> Result<BTreeSet<String>> {
    let index: Value = serde_json::from_slice(&fs::read(index)?).unwrap_or_default();
    let Some(files) = index["weight_map"].as_object() else {
        bail!("its {INDEX} has no weight_map");
    };
    Ok(files.values().filter_map(Value::as_str).map(str::to_owned).collect())
}

/// Notes in a peer's directory which model of the Hub its run starts from, unless that is only a folder of a repository.
pub(crate) fn note_origin(model: &Pinned, dir: &PeerDir) -> Result<()> {
    let Some(commit) = model.whole_commit() else {
        return Ok(());
    };
    let origin = json!({"base_model_name_or_path": model.name(), "revision": commit});
    write_whole(&dir.path().join(ORIGIN), origin.to_string().as_bytes())
}

/// Returns whether a model may need the file `name` of its repository on the Hub.
pub fn is_model_file(name: &str) -> bool {
    let is_weight = name.ends_with(".safetensors") || name.ends_with(".safetensors.index.json");
    is_weight || is_vocabulary_file(name)
}

/// Returns whether a vocabulary needs the file `name` of its repository on the Hub.
pub fn is_vocabulary_file(name: &str) -> bool {
    name == "config.json" || name == ADDED_TOKENS || FILES.contains(&name) || is_named_template(name)
}
