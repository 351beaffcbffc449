//! The model and the vocabulary that a run file names.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use datasets::vocabulary::{ADDED_TOKENS, is_named_template, vocabulary_path};
use datasets::{Manifest, Vocabulary, manifest_path};
use observer::output::usage;
use toml::{Table, Value};
use trainer::checkpoint;
use trainer::config::ModelConfig;
use trainer::graph::Outline;

use super::settings::ModelSettings;
use super::table::path_in;
use crate::model::hub::{is_model_file, is_vocabulary_file, on_disk};
use crate::model::vocabulary::Vocabulary as AnyVocabulary;
use crate::trainer_config::plain;

/// The settings of a model that change none of its parameters, unless it has learned positions.
const FREE: [&str; 3] = ["max_seq_len", "rope_theta", "rope_scaling"];

/// The preset of a run file that names no model.
const DEFAULT_PRESET: &str = "demo";

/// Opens a vocabulary: `bytes`, `gpt2`, a path relative to `folder`, or that of a model on the Hugging Face Hub
/// (`hf://ORG/NAME`). `option` is the option or setting that gave `name`; error messages start with it.
///
/// # Errors
/// The file does not exist or cannot be read (exit code 2).
pub fn vocabulary(name: &str, folder: &Path, option: &str) -> Result<Vocabulary> {
    if let Some(built_in) = Vocabulary::named(name) {
        return Ok(built_in);
    }
    let path = on_disk(&path_in(folder, name), is_vocabulary_file, option)?;
    if !path.exists() {
        return Err(usage(format!(
            "{option} = {name:?}: there is no such file; use \"bytes\", \"gpt2\", the path of a tokenizer.json or a Hugging Face folder, or hf://ORG/NAME"
        )));
    }
    Vocabulary::open(&path).map_err(|error| usage(format!("{option} = {name:?}: {error}")))
}

/// Returns the vocabulary with which a model was trained.
pub(super) fn vocabulary_of_model(path: &Path) -> Result<Vocabulary> {
    match AnyVocabulary::of_path(path) {
        AnyVocabulary::Known(vocabulary) => Ok(vocabulary),
        AnyVocabulary::None(why) => Err(usage(format!(
            "model.from: the vocabulary of {} cannot be read: {why}; name another one with `tokenizer`",
            path.display()
        ))),
    }
}

/// Leaves out added tokens that only the files beside `tokenizer.json` name, if the model in `from` has no rows for them.
/// Many folders name a token for padding that their model lacks.
pub(super) fn within_model(tokenizer: Vocabulary, from: Option<&Path>, outline: Option<&Outline>) -> Vocabulary {
    let rows = |path| match outline {
        Some(outline) => Some(outline.vocab_size),
        None => Some(checkpoint::model_config(path).ok()?.vocab_size),
    };
    match from.and_then(rows) {
        Some(rows) if tokenizer.size() > rows => below(&tokenizer, rows).unwrap_or(tokenizer),
        _ => tokenizer,
    }
}

fn below(tokenizer: &Vocabulary, size: usize) -> Option<Vocabulary> {
    let mut files = tokenizer.files().clone();
    files.remove(ADDED_TOKENS);
    if let Some(text) = files.get_mut("tokenizer_config.json") {
        let mut config: serde_json::Value = serde_json::from_str(text).ok()?;
        let has_row = |id: &str| id.parse().is_ok_and(|id: usize| id < size);
        let added = config
            .get_mut("added_tokens_decoder")
            .and_then(|added| added.as_object_mut());
        if let Some(added) = added.filter(|added| !added.keys().all(|id| has_row(id))) {
            added.retain(|id, _| has_row(id));
            *text = config.to_string();
        }
    }
    Vocabulary::from_files(files).ok().filter(|fewer| fewer.size() <= size)
}

/// Returns the vocabulary of a prepared `text`, if it gives the same tokens as `tokenizer`, or a release made it from the
/// same files. Releases did not read `added_tokens.json` and further chat templates, and read less from a GGUF file.
pub(super) fn as_prepared(tokenizer: Vocabulary, text: &[String], folder: &Path, from: Option<&Path>) -> Vocabulary {
    let stored = || {
        let [path] = text else { return None };
        let path = path_in(folder, path);
        let Ok(bytes) = std::fs::read(vocabulary_path(&path)) else {
            let manifest = Manifest::from_bytes(&std::fs::read(manifest_path(&path)).ok()?).ok()?;
            return Vocabulary::named(&manifest.tokenizer).filter(|built_in| built_in.encodes_like(&tokenizer));
        };
        let stored: BTreeMap<String, String> = serde_json::from_slice(&bytes).ok()?;
        let mut ours = tokenizer.files().clone();
        ours.retain(|name, _| !is_named_template(name));
        let is_same = match from.is_some_and(Path::is_file) {
            true => {
                let released = AnyVocabulary::Known(tokenizer.clone()).as_released(true);
                released.files().get("tokenizer.json") == stored.get("tokenizer.json")
            }
            false => {
                ours.retain(|name, _| name != ADDED_TOKENS || stored.contains_key(name));
                ours == stored
            }
        };
        Vocabulary::from_files(stored)
            .ok()
            .filter(|stored| is_same || stored.encodes_like(&tokenizer))
    };
    stored().unwrap_or(tokenizer)
}

/// Returns the path of the model to start from, if there is one. Downloads it if it is on the Hub.
pub(super) fn start_of(model: &ModelSettings, folder: &Path) -> Result<Option<PathBuf>> {
    let fetch = |from: &str| on_disk(&path_in(folder, from), is_model_file, "model.from");
    model.from.as_deref().map(fetch).transpose()
}

/// Returns the shape of the model: that of a preset or of the model in `from`, changed by the `given` values.
///
/// The vocabulary's size and the longest sequence follow from the tokenizer and the training unless they are given.
pub(super) fn model_of(
    given: &ModelSettings,
    tokenizer: &Vocabulary,
    seq_len: usize,
    from: Option<&Path>,
) -> Result<ModelConfig> {
    let vocab = tokenizer.size();
    let model = match from {
        Some(path) => started(given, path)?,
        None => shaped(given, vocab, seq_len)?,
    };
    let found = model.vocab_size;
    if found >= vocab {
        return Ok(model);
    }
    let name = tokenizer.name();
    Err(usage(match from {
        Some(path) if vocabulary_of_model(path).is_ok_and(|own| own == *tokenizer) => format!(
            "model.from: the tokenizer in {} has {vocab} tokens, but its model has rows for {found}, and none for {:?}. Call resize_token_embeddings(len(tokenizer)) in transformers and save the model again, or remove the last tokens from the tokenizer",
            path.display(),
            tokenizer.decode(&[vocab as u32 - 1])
        ),
        Some(path) => format!(
            "tokenizer = \"{name}\": it has {vocab} tokens, and the model in {} has {found}; leave it out to take the model's own",
            path.display()
        ),
        None => format!("model.vocab_size = {found}: at least {vocab} for tokenizer \"{name}\"; leave it out"),
    }))
}

/// Tells the user what [`forces_other_tokenizer`] has found.
pub(crate) const QWEN_TOKENIZER_FORCED: &str = "transformers' AutoTokenizer splits texts by Qwen's rules for every model of the family qwen2, and this model's tokenizer has other rules. So texts get other tokens there than in training.";

/// Returns whether `transformers` would split texts for the exported model in another way than the run. Version 5 gives
/// every model of the family Qwen2 that family's rules for words, whatever its `tokenizer.json` says.
pub(crate) fn forces_other_tokenizer(model: &ModelConfig, tokenizer: &Vocabulary) -> bool {
    // Only Qwen's rule for words takes digits one by one in this place.
    let is_qwen = |json: &String| json.contains(r"\\p{L}+|\\p{N}| ?");
    // Without merges, each byte is a token however the text is split.
    let has_only_bytes = |json: &String| {
        let keys: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
        json.contains("ByteLevel") && keys["model"]["merges"].as_array().is_some_and(Vec::is_empty)
    };
    let json = tokenizer.files().get("tokenizer.json");
    model.family.forces_qwen_tokenizer() && !json.is_some_and(|json| is_qwen(json) || has_only_bytes(json))
}

pub(super) fn warn_of_forced_tokenizer(model: &ModelConfig, tokenizer: &Vocabulary) {
    if forces_other_tokenizer(model, tokenizer) {
        tracing::warn!(
            "{QWEN_TOKENIZER_FORCED} Choose the family llama or qwen3, or Qwen's tokenizer; otherwise `murmur export` needs --accept-differences"
        );
    }
}

/// Returns the shape of a preset, changed by the `given` values.
fn shaped(given: &ModelSettings, vocab: usize, seq_len: usize) -> Result<ModelConfig> {
    let preset = given.preset.as_deref().unwrap_or(DEFAULT_PRESET);
    let mut base = ModelConfig::preset(preset).ok_or_else(|| {
        let names: Vec<&str> = ModelConfig::presets().map(|(name, _)| name).collect();
        let names = names.join(", ");
        usage(format!(
            "model = {preset:?}: no such preset; there are {names}, or give a table [model]. To start from an existing model, write model.from = {preset:?}"
        ))
    })?;
    base.vocab_size = vocab;
    base.max_seq_len = base.max_seq_len.max(seq_len);
    // `heads` alone also sets the number of key and value heads.
    let mut shape = given.shape.clone();
    if let Some(heads) = given.shape.get("heads") {
        shape.entry("kv_heads").or_insert_with(|| heads.clone());
    }
    laid_over(&base, shape)
}

/// Returns the shape of the model at `path`, changed by the `given` values, which must not change its parameters.
fn started(given: &ModelSettings, path: &Path) -> Result<ModelConfig> {
    let base = checkpoint::model_config(path).map_err(|error| usage(format!("model.from: {error}")))?;
    if let Some(key) = given.keys_of_shape().find(|key| !FREE.contains(key)) {
        return Err(usage(format!(
            "model.{key}: with model.from, the shape is that of the model; leave this key out (only max_seq_len, rope_theta and rope_scaling can be set)"
        )));
    }
    let model = laid_over(&base, given.shape.clone())?;
    if model.param_count() != base.param_count() {
        let found = model.max_seq_len;
        return Err(usage(format!(
            "model.max_seq_len = {found}: the model has {} learned positions; leave it out",
            base.max_seq_len
        )));
    }
    Ok(model)
}

/// Returns the shape of a successor's model: that of its predecessor's, `base`. The `given` values may repeat that
/// shape, and may change the settings that change no parameter.
pub(super) fn continued(
    given: &ModelSettings,
    base: &ModelConfig,
    tokenizer: &Vocabulary,
    seq_len: usize,
) -> Result<ModelConfig> {
    if given.from.is_some() {
        return Err(usage(
            "model.from: with --continue, the run starts from its predecessor's model; leave this key out",
        ));
    }
    let names = |key: &str| given.shape.contains_key(key);
    let named = match given.preset {
        Some(_) => model_of(given, tokenizer, seq_len, None)?,
        None => laid_over(base, given.shape.clone())?,
    };
    let mut model = base.clone();
    if model.family.has_rope() {
        model.max_seq_len = model.max_seq_len.max(seq_len);
    }
    let (mut model, named) = (Table::try_from(model)?, Table::try_from(named)?);
    for key in base.family.has_rope().then_some(FREE).into_iter().flatten() {
        model.extend(given.shape.get(key).map(|value| (key.to_owned(), value.clone())));
    }
    let is_fixed = |key: &&String| !FREE.contains(&key.as_str()) || (names(key) && !base.family.has_rope());
    let mut keys = named.keys().chain(model.keys()).filter(is_fixed);
    if let Some(key) = keys.find(|key| named.get(*key) != model.get(*key)) {
        let [given, own] = [&named, &model].map(|shape| shape.get(key).map_or("the default".into(), Value::to_string));
        return Err(usage(format!(
            "model.{key} is {given}, and the predecessor's model has {own}. A successor keeps the model's shape; leave the model out of the run file"
        )));
    }
    laid_over(base, model)
}

fn laid_over(base: &ModelConfig, given: Table) -> Result<ModelConfig> {
    let mut table = Table::try_from(base).context("a preset cannot be written as TOML")?;
    table.extend(given);
    table
        .try_into()
        .map_err(|error| usage(format!("[model]: {}", plain(&error))))
}

#[cfg(test)]
mod tests {
    use trainer::config::Family;

    use super::super::tests::parse;
    use super::*;

    #[test]
    fn a_file_that_releases_did_not_read_refuses_neither_a_model_nor_prepared_text() {
        let json = format!("{} ", Vocabulary::bytes().files()["tokenizer.json"]);
        let mut files = BTreeMap::from([("tokenizer.json".to_owned(), json)]);
        let released = Vocabulary::from_files(files.clone()).unwrap();
        files.insert(ADDED_TOKENS.to_owned(), r#"{"<pad>": 256}"#.to_owned());
        let today = Vocabulary::from_files(files).unwrap();
        assert_eq!((today.size(), below(&today, 256)), (257, Some(released.clone())));
        let data = tempfile::tempdir().unwrap();
        std::fs::write(vocabulary_path(data.path()), released.to_bytes().unwrap()).unwrap();
        let chosen = |tokenizer| as_prepared(tokenizer, &[".".to_owned()], data.path(), None);
        assert_eq!(chosen(today), released);
        assert_eq!(chosen(Vocabulary::bytes()), Vocabulary::bytes());
    }

    #[test]
    fn a_preset_can_be_changed_value_by_value() {
        let plan = parse("model = \"demo\"", &["model.dim=64", "model.heads=2"]).unwrap();
        let model = plan.model.decoder().unwrap();
        assert_eq!(
            (model.dim, model.kv_heads, model.layers),
            (64, 2, ModelConfig::demo().layers)
        );
    }

    #[test]
    fn presets_go_by_name_take_the_tokenizers_vocabulary_and_tell_their_size() {
        let plan = parse("tokenizer = \"gpt2\"\n[model]\npreset = \"135m\"\nlayers = 2", &[]).unwrap();
        let model = plan.model.decoder().unwrap();
        assert_eq!((model.dim, model.layers, model.vocab_size), (576, 2, 50_257));
        let message = parse("model = \"5m\"", &[]).unwrap().size();
        assert!(
            message.contains("5,230,336 parameters") && message.contains("million operations per token"),
            "{message}"
        );
    }

    #[test]
    fn the_tables_of_every_family_read_back_as_agreed() {
        for (text, family) in [
            ("family = \"qwen2\"", Family::Qwen2),
            ("family = \"gpt2\"", Family::Gpt2),
            ("preset = \"1b\"\nlayers = 1", Family::Llama),
        ] {
            let plan = parse(&format!("[model]\n{text}"), &[]).unwrap();
            let model = plan.model.decoder().unwrap();
            assert_eq!(model.family, family);
            let table = Table::try_from(model).unwrap();
            let again: ModelConfig = table.to_string().parse::<Table>().unwrap().try_into().unwrap();
            assert_eq!(&again, model);
        }
    }
}
