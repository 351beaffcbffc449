//! Captures a published model of a family that is not built in, and keeps its [graph](trainer::graph) in the cache.
//!
//! A request to Python names the model's folder as `source`, and says whether the user `trusts_code` in it. With a `folder`,
//! a [`Shape`] and the `companions`, Python writes the graph there. Without them, it only lists the model's `operations`.

mod python;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use datasets::Vocabulary;
use observer::folders::{cache_home, create_cache};
use observer::output::{describe, usage};
use observer::plain::for_terminal;
use serde::Serialize;
use serde_json::{Value, json};
use trainer::checkpoint::{HfConfigError, ImportError, is_captured, is_companion, model_config};
use trainer::config::LoraConfig;
use trainer::graph::is_operation;

use crate::cache::Shelf;

/// An empty file in the folder of a graph that has passed its trial in bf16.
const BF16: &str = "trains-in-bf16";
/// The smallest context of a model that is captured only to read and write text. Each token may cost a pass over all of it.
const READING_CONTEXT: usize = 512;

/// The settings that are fixed in a graph.
#[derive(Clone, Copy, Serialize)]
pub struct Shape {
    pub seq_len: usize,
    pub micro_batch: usize,
    pub lora: Option<LoraConfig>,
}

impl Shape {
    /// Returns a shape for evaluating and generating up to so many tokens, as far as the model's context allows. New adapters change nothing, and spare the trial the model's gradient.
    pub fn for_reading(source: &Path, lora: Option<LoraConfig>, tokens: usize) -> Self {
        // Powers of two keep the graphs in the cache few.
        let wanted = tokens
            .checked_next_power_of_two()
            .unwrap_or(tokens)
            .max(READING_CONTEXT);
        Self {
            seq_len: longest_context(source).map_or(READING_CONTEXT, |most| most.min(wanted)),
            micro_batch: 1,
            lora: lora.or(Some(LoraConfig { rank: 1, alpha: 1 })),
        }
    }
}

/// Returns why no built-in family fits the model in a folder, if transformers may know it.
pub fn why_foreign(folder: &Path) -> Option<String> {
    let ImportError::Config { source, .. } = model_config(folder).err()? else {
        return None;
    };
    match source {
        HfConfigError::Key {
            key: "quantization_config",
            ..
        }
        | HfConfigError::Bound(_) => None,
        HfConfigError::Key { .. } => Some(source.to_string()),
        HfConfigError::Json(_) => config_of(folder).map(|_| "config.json has an infinite number".to_owned()),
    }
}

/// Returns whether a run must capture the model in a folder. That includes the export of such a run, and a model of
/// transformers that was captured by hand and is to get adapters.
pub fn is_needed(folder: &Path, wants_adapters: bool) -> bool {
    let is_of_transformers = || config_of(folder).is_some_and(|config| config["model_type"].is_string());
    match graph_of(folder) {
        Some(graph) => {
            (graph["format"] == 2 && folder.join("config.json").exists()) || (wants_adapters && is_of_transformers())
        }
        None => !is_captured(folder) && why_foreign(folder).is_some(),
    }
}

fn graph_of(folder: &Path) -> Option<Value> {
    let file = Some(folder.join("graph.json")).filter(|file| {
        file.metadata()
            .is_ok_and(|found| found.len() <= trainer::graph::MAX_JSON as u64)
    });
    serde_json::from_slice(&fs::read(file?).ok()?).ok()
}

/// Reads a model's `config.json`, in which Python may have written numbers that JSON lacks.
fn config_of(folder: &Path) -> Option<Value> {
    let of_graph = || Some(graph_of(folder)?["config"].as_str()?.to_owned());
    let text = fs::read_to_string(folder.join("config.json")).ok().or_else(of_graph)?;
    serde_json::from_str(&text.replace("Infinity", "0")).ok()
}

/// Returns the most tokens that the model in a folder reads at once, if its configuration says so. With LongRoPE, that is the
/// original context, because a graph cannot change its frequencies with the length of a text.
pub fn longest_context(folder: &Path) -> Option<usize> {
    let config = config_of(folder)?;
    let of_text = config.get("text_config").unwrap_or(&config);
    let rope = ["rope_parameters", "rope_scaling"]
        .iter()
        .find_map(|key| of_text.get(key));
    let original = rope
        .filter(|rope| rope["long_factor"] != rope["short_factor"])
        .and_then(|rope| {
            let mut places = [rope, of_text].into_iter();
            places.find_map(|place| place["original_max_position_embeddings"].as_u64())
        });
    let keys = [
        "/text_config/max_position_embeddings",
        "/max_position_embeddings",
        "/n_positions",
        "/max_seq_len",
    ];
    let most = original.or_else(|| keys.iter().find_map(|key| config.pointer(key)?.as_u64()));
    most.filter(|most| *most >= 2).map(|most| most as usize)
}

/// Returns whether Murmur has captured this folder, and has found that its graph trains in bf16.
pub fn trains_in_bf16(folder: &Path) -> bool {
    folder.join(BF16).exists()
}

/// Checks a model of which only the small files are here.
///
/// # Errors
/// Capturing would fail (exit code 2).
pub fn foresee(source: &Path, trusts_code: bool) -> Result<()> {
    let check = || {
        let answer = python::ask(&json!({"source": std::path::absolute(source)?, "trusts_code": trusts_code}))?;
        let mut operations = answer["operations"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        match operations.find(|name| !is_operation(name)) {
            Some(name) => bail!(
                "it uses the operation {}, which members do not run. Choose another model",
                for_terminal(name)
            ),
            None => Ok(()),
        }
    };
    check().map_err(|error| refusal(source, &error))
}

/// Returns the folder with the graph of the model in `source`, and with its vocabulary. Captures it unless the cache has it.
///
/// # Errors
/// The model cannot be captured (exit code 2).
pub fn captured(source: &Path, shape: Shape, trusts_code: bool) -> Result<PathBuf> {
    let find = || {
        let (source, mut files) = (source.canonicalize()?, Vec::new());
        for entry in fs::read_dir(&source)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_read = is_companion(&name)
                || [".json", ".safetensors", ".jinja", ".py"]
                    .iter()
                    .any(|end| name.ends_with(end));
            if let Some(found) = entry.path().metadata().ok().filter(|found| is_read && found.is_file()) {
                files.push((name, found.len(), found.modified()?));
            }
        }
        files.sort();
        let trusts_code = remembered_trust(&blake3::hash(format!("{source:?} {files:?}").as_bytes()), trusts_code)?;
        let key = blake3::hash(format!("{source:?} {files:?} {} {:?}", json!(shape), python::MODULES).as_bytes());
        Shelf::named("captured").find_or_make(&key.to_hex()[..32], |folder| {
            let companions = Vec::from_iter(files.iter().map(|file| &file.0).filter(|name| is_companion(name)));
            let mut request = json!(shape);
            for (key, value) in [
                ("source", serde_json::to_value(&source)?),
                ("folder", serde_json::to_value(folder)?),
                ("companions", json!(companions)),
                ("trusts_code", json!(trusts_code)),
            ] {
                request[key] = value;
            }
            capture(&source, &request, folder)
        })
    };
    find().map_err(|error| refusal(source, &error))
}

/// Returns whether the user trusts the code of a model with these files, now or by an earlier command.
fn remembered_trust(files: &blake3::Hash, trusts_code: bool) -> Result<bool> {
    let folder = cache_home().join("trusted");
    let note = folder.join(files.to_string());
    if trusts_code {
        create_cache();
        fs::create_dir_all(folder).and_then(|()| fs::write(&note, ""))?;
    }
    Ok(note.exists())
}

fn capture(source: &Path, request: &Value, folder: &Path) -> Result<()> {
    let vocabulary = source.join("tokenizer.json").exists().then(|| Vocabulary::open(source));
    let vocabulary = vocabulary.transpose().context("its tokenizer cannot be read")?;
    if python::ask(request)?["bf16_failure"].is_null() {
        fs::write(folder.join(BF16), "")?;
    }
    for (name, text) in vocabulary.iter().flat_map(Vocabulary::files) {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().ok_or_else(|| anyhow!("{name} is no file"))?)?;
        fs::write(path, text)?;
    }
    Ok(())
}

fn refusal(source: &Path, error: &anyhow::Error) -> anyhow::Error {
    let why = why_foreign(source).map(|why| format!(" fits no built-in family ({why}), so it"));
    usage(format!(
        "the model{} must be captured, but {}",
        why.unwrap_or_default(),
        describe(error)
    ))
}
