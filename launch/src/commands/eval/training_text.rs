//! `murmur eval --file` for conversations, tokens, folders and URLs. The reader of training prepares them.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use datasets::provenance::Pieces;
use datasets::source::{Document, documents, hub};
use datasets::{Dataset, NO_LOSS, PrepareOptions, Reading, Survey};
use observer::output::{count, print_json, usage};
use observer::slots;
use serde_json::json;
use tch::Device;
use tempfile::TempPath;
use trainer::eval::{bits_per_byte, validation_loss};

use crate::commands::data::{manifest_of, prepared};
use crate::device::is_pipe;
use crate::forecast::text::SURVEYED;
use crate::model_source::{AnyModel, ModelArgs};

/// The longest sequences that are read, and the number of them that are in memory at once.
const LONGEST: usize = 8192;
const AT_ONCE: usize = 64;

/// Copies standard input (`-`) or another pipe to a file, because it must be read twice.
pub(super) fn copy_of_pipe(file: &Path) -> Result<Option<TempPath>> {
    let path = if file == Path::new("-") {
        Path::new("/dev/stdin")
    } else {
        file
    };
    if !is_pipe(file) {
        return Ok(None);
    }
    let mut copy = tempfile::Builder::new()
        .prefix("input-")
        .suffix(&file.file_name().unwrap_or_default())
        .tempfile()?;
    let copied = File::open(path).and_then(|mut pipe| io::copy(&mut pipe, &mut copy));
    copied.with_context(|| format!("cannot read {}", file.display()))?;
    Ok(Some(copy.into_temp_path()))
}

/// Returns how a source must be prepared, or `None` if it is one file with nothing but plain text. A file that the usual
/// rules cannot read gets the `column` of the peer's run.
pub(super) fn reading_of(model: &ModelArgs, file: &Path) -> Option<Reading> {
    let usual = Reading::default();
    if hub::url(file).is_some() || file.is_dir() {
        return Some(usual);
    }
    let of_run = || {
        let data = slots::find(&model.dir).ok()?.data();
        let pieces = Pieces::open(&data, &manifest_of(&data).ok()?).ok()?;
        Some(pieces.all().first()?.list.reading.clone()).filter(|reading| reading.column.is_some())
    };
    match documents(file, file, &usual).find(|document| !matches!(document, Ok(Document::Text(_))))? {
        Ok(_) => Some(usual),
        Err(_) => of_run(),
    }
}

/// Prints the loss on the tokens of `source` that a run would learn.
pub(super) fn measure(model: &ModelArgs, source: &Path, reading: Reading, device: Device, json: bool) -> Result<()> {
    let any = AnyModel::open(model)?.within_learned_context();
    let vocabulary = any.loaded.vocabulary.required()?.clone();
    let (sources, aside) = ([source.to_owned()], tempfile::tempdir()?);
    let folder = match prepared(&sources) {
        Some(folder) => folder.to_owned(),
        None => prepare(&sources, reading, &any, aside.path().join("data"))?,
    };
    let manifest = manifest_of(&folder)?;
    if !datasets::Vocabulary::of_dataset(&folder, &manifest.tokenizer)?.encodes_like(&vocabulary) {
        return Err(usage(format!(
            "{} was prepared with another tokenizer than the model's; name the original files",
            source.display()
        )));
    }
    let (data, any) = (
        Dataset::open(&folder, &manifest.root())?,
        any.for_tokens(manifest.seq_len),
    );
    let (mut model, mut sum, mut tokens, mut bytes) = (any.on(device)?, 0.0, 0, 0);
    for first in (0..manifest.train_sequences).step_by(AT_ONCE) {
        let some = (first..manifest.train_sequences).take(AT_ONCE).map(|at| data.train(at));
        let sequences = some.collect::<Result<Vec<_>, _>>()?;
        let learned = sequences
            .iter()
            .flat_map(|sequence| &sequence[1..])
            .filter(|token| *token & NO_LOSS == 0);
        let count = learned.clone().count();
        sum += validation_loss(&mut model, &any.loaded.params, &sequences).map_err(usage)? * count as f64;
        (tokens, bytes) = (tokens + count, bytes + vocabulary.text_len(learned.copied()));
    }
    let loss = sum / tokens.max(1) as f64;
    let bits = bits_per_byte(loss, tokens, bytes);
    if json {
        return print_json(
            &json!({"loss": loss, "perplexity": loss.exp(), "bits_per_byte": bits, "tokens": tokens, "documents": manifest.documents}),
        );
    }
    println!(
        "loss {loss:.4} nats per token (perplexity {:.2}, {bits:.4} bits per byte) on {} that a run would learn of {}",
        loss.exp(),
        count(tokens as u64, "token"),
        count(manifest.documents, "document")
    );
    Ok(())
}

/// Writes the tokens to `out`, in the shortest sequences that hold all conversations.
fn prepare(sources: &[PathBuf], reading: Reading, any: &AnyModel, out: PathBuf) -> Result<PathBuf> {
    let mut options = PrepareOptions {
        tokenizer: any.loaded.vocabulary.required()?.clone(),
        seq_len: any.loaded.config.max_seq_len.min(LONGEST),
        held_out_permille: 0,
        reading,
        ..PrepareOptions::default()
    };
    let files = datasets::source::list(sources).map_err(usage)?.files;
    if let Some(survey) = Survey::of(&files, &options, SURVEYED)
        .map_err(usage)?
        .filter(|survey| survey.is_whole)
    {
        // Plain text counts only in whole sequences, so a short one gets short sequences.
        let for_text = (survey.tokens(options.seq_len) as usize / 16).max(2);
        options.seq_len = survey.conversations().max().unwrap_or(for_text).min(options.seq_len);
    }
    let (_, report) = datasets::prepare(sources, &out, &options).map_err(usage)?;
    if !report.skipped.is_empty() {
        tracing::warn!("not used as text: {}", report.skipped);
    }
    Ok(out)
}
