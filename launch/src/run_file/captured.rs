//! A run file whose `model.from` is the folder of a captured model, or a model that must be captured.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use anyhow::Result;
use datasets::Vocabulary;
use observer::output::usage;
use trainer::architecture::Architecture;
use trainer::checkpoint::{import_graph, is_captured};
use trainer::config::{LoraConfig, TrainingConfig};
use trainer::graph::{Graph, Outline};

use super::settings::ModelSettings;
use crate::model::capturing::{self, Shape};

/// A model with more tokens than this was not meant for bytes.
const MOST_TOKENS_FOR_BYTES: usize = 512;

/// Returns whether a run's stored graph is that of a module which was captured again. If the graphs `may_differ`, equal
/// sizes are enough.
pub(super) fn is_same(own: &Outline, stored: &Outline, may_differ: bool) -> bool {
    let sizes = |one: &Outline| (one.param_count(), one.vocab_size, one.seq_len);
    if own.hash == stored.hash || !may_differ || sizes(own) != sizes(stored) {
        return own.hash == stored.hash;
    }
    tracing::warn!(
        "the module now gives another graph than when this run was created; the run goes on with its stored graph"
    );
    true
}

/// Captures the published model in `source` with the run's shapes and adapters, and returns the graph's folder.
///
/// # Errors
/// The model cannot be captured (exit code 2).
pub(super) fn capture(source: &Path, training: &TrainingConfig) -> Result<PathBuf> {
    training.validate().map_err(usage)?;
    let shape = Shape {
        seq_len: training.seq_len,
        micro_batch: training.micro_batch.unwrap_or(1),
        lora: training.lora,
    };
    // `init` loads one model several times.
    static WARNED: Once = Once::new();
    WARNED.call_once(|| crate::model::hub::warn_of_unused_adapter(source));
    capturing::captured(source, shape, false).map_err(|error| usage(format!("model.from: {error}")))
}

/// Returns the size of a run's adapters. A module that peft has wrapped before it was captured counts as having the usual ones.
pub(super) fn adapters(training: &TrainingConfig, graph: Option<&Graph>) -> Option<LoraConfig> {
    let Some(graph) = graph else { return training.lora };
    let is_wrapped = graph.parameters().iter().all(|one| one.name.contains(".lora_"));
    graph.lora().or(is_wrapped.then(LoraConfig::default))
}

/// Reads the graph in `from`, if that is a captured model. `model` is the run file's value.
///
/// # Errors
/// The graph is refused, or the run file tries to change it (exit code 2).
pub(super) fn graph_in(from: Option<&Path>, model: &ModelSettings) -> Result<Option<Arc<Graph>>> {
    let Some(folder) = from.filter(|folder| is_captured(folder)) else {
        return Ok(None);
    };
    if let Some(key) = model.keys_of_shape().next() {
        return Err(usage(format!(
            "model.{key}: the shape of a captured model is fixed; leave this key out, or capture the model again"
        )));
    }
    let graph = import_graph(folder).map_err(|error| usage(format!("model.from: {error}")))?;
    Ok(Some(Arc::new(graph)))
}

/// Returns the vocabulary of a run that names none, for a captured model whose folder has none.
pub(super) fn default_vocabulary(outline: &Outline) -> Result<Vocabulary> {
    match outline.vocab_size {
        ..=MOST_TOKENS_FOR_BYTES => Ok(Vocabulary::bytes()),
        tokens => Err(usage(format!(
            "tokenizer is missing, and the captured model has {tokens} tokens; name the one that it is made for, such as tokenizer = \"gpt2\" or \"hf://ORG/NAME\""
        ))),
    }
}

/// Checks that the graph has a row for each token, and returns its architecture.
pub(super) fn shape_of(outline: &Outline, tokenizer: &Vocabulary) -> Result<Architecture> {
    match outline.vocab_size >= tokenizer.size() {
        true => Ok(Architecture::Graph(outline.clone())),
        false => Err(usage(format!(
            "tokenizer = \"{}\": it has {} tokens, and the captured model has {}; give the model more, or name another tokenizer",
            tokenizer.name(),
            tokenizer.size(),
            outline.vocab_size
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_graph_of_equal_sizes_is_the_same_only_if_it_may_differ() {
        let keys = serde_json::json!({
            "hash": "a", "bytes": 1, "vocab_size": 256, "micro_batch": 1, "seq_len": 8, "embeddings": 4, "vectors": 2,
            "matrices": 6, "flops_per_token": 1, "working_bytes": 1, "has_choices": false,
        });
        let stored: Outline = serde_json::from_value(keys.clone()).unwrap();
        assert!(is_same(&stored, &stored, true) && is_same(&stored, &stored, false));
        for (key, expected) in [
            ("bytes", true),
            ("matrices", false),
            ("vocab_size", false),
            ("seq_len", false),
        ] {
            let mut keys = keys.clone();
            (keys["hash"], keys[key]) = ("b".into(), 99.into());
            let own = serde_json::from_value(keys).unwrap();
            assert_eq!(is_same(&own, &stored, true), expected, "{key}");
            assert!(!is_same(&own, &stored, false), "{key}");
        }
    }
}
