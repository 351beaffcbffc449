//! `murmur eval --file` for conversations, tokens, folders and URLs. The reader of training tokenizes them.

use std::fs::File;
use std::io;
use std::path::Path;

use anyhow::{Context, Result};
use datasets::provenance::Pieces;
use datasets::source::{Document, Tally, documents, hub};
use datasets::{Dataset, NO_LOSS, PrepareError, PrepareOptions, Reading, Vocabulary};
use observer::output::{count, print_json, usage};
use observer::slots;
use serde_json::json;
use tch::Device;
use tempfile::TempPath;
use trainer::eval::{bits_per_byte, loss};

use super::written::left_out_in_words;
use crate::commands::data::{manifest_of, prepared};
use crate::device::is_pipe;
use crate::model::source::{AnyModel, ModelArgs};

/// The number of prepared sequences that are in memory at once.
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
/// rules cannot read gets the `column` and the `label` of the peer's run.
pub(super) fn reading_of(model: &ModelArgs, file: &Path, label: Option<datasets::Label>) -> Option<Reading> {
    let usual = Reading {
        label,
        ..Reading::default()
    };
    if hub::url(file).is_some() || file.is_dir() {
        return Some(usual);
    }
    let of_run = || {
        let data = slots::find(&model.dir).ok()?.data();
        let pieces = Pieces::open(&data, &manifest_of(&data).ok()?).ok()?;
        Some(pieces.all().first()?.list.reading.clone())
            .filter(|reading| reading.column.is_some() || reading.label.is_some())
    };
    match documents(file, file, &usual).find(|document| !matches!(document, Ok(Document::Text(_))))? {
        Ok(_) => Some(usual),
        Err(_) => of_run(),
    }
}

/// Prints the loss on the tokens of `source` that a run would learn.
pub(super) fn measure(model: &ModelArgs, source: &Path, reading: Reading, device: Device, json: bool) -> Result<()> {
    let mut any = AnyModel::unread(model)?;
    let vocabulary = any.loaded.vocabulary.required()?.clone();
    let read = |seq_len: usize, score: Score<'_>| match prepared(&[source.to_owned()]) {
        Some(folder) => Ok((read_prepared(folder, &vocabulary, score)?, Tally::default())),
        None => {
            let options = PrepareOptions {
                tokenizer: vocabulary.clone(),
                seq_len,
                reading: reading.clone(),
                ..PrepareOptions::default()
            };
            read_files(source, &options, score)
        }
    };
    if any.longest_context() > any.loaded.architecture.context() {
        let mut longest = 0;
        read(any.longest_context(), &mut |sequences| {
            longest = sequences.iter().map(Vec::len).fold(longest, usize::max);
            Ok(())
        })?;
        any = any.reaching(model, longest)?;
    }
    let any = any.within_learned_context();
    let (model, _) = any.into_model(device)?;
    let (mut sum, mut tokens, mut bytes) = (0.0, 0, 0);
    let mut score = |sequences: Vec<Vec<u32>>| {
        let learned = sequences
            .iter()
            .flat_map(|sequence| &sequence[1..])
            .filter(|token| *token & NO_LOSS == 0);
        let count = learned.clone().count();
        if count > 0 {
            sum += loss(&model, &sequences).map_err(usage)? * count as f64;
        }
        (tokens, bytes) = (tokens + count, bytes + vocabulary.text_len(learned.copied()));
        Ok(())
    };
    let (documents, left_out) = read(model.context(), &mut score)?;
    if tokens == 0 {
        return Err(usage(format!(
            "{} has no token to predict; name a longer text",
            source.display()
        )));
    }
    let loss = sum / tokens.max(1) as f64;
    let bits = bits_per_byte(loss, tokens, bytes);
    if json {
        return print_json(
            &json!({"loss": loss, "perplexity": loss.exp(), "bits_per_byte": bits, "tokens": tokens, "documents": documents,
                "left_out": left_out.total(), "left_out_reasons": left_out}),
        );
    }
    println!(
        "loss {loss:.4} nats per token (perplexity {:.2}, {bits:.4} bits per byte) on {} that a run would learn of {}{}",
        loss.exp(),
        count(tokens as u64, "token"),
        count(documents, "document"),
        left_out_in_words(&left_out)
    );
    Ok(())
}

/// Takes the next sequences of a test set.
type Score<'a> = &'a mut dyn FnMut(Vec<Vec<u32>>) -> Result<()>;

/// Reads the training sequences of a data folder. Returns its number of documents.
fn read_prepared(folder: &Path, vocabulary: &Vocabulary, score: Score<'_>) -> Result<u64> {
    let manifest = manifest_of(folder)?;
    if !Vocabulary::of_dataset(folder, &manifest.tokenizer)?.encodes_like(vocabulary) {
        return Err(usage(format!(
            "{} was prepared with another tokenizer than the model's; name the original files",
            folder.display()
        )));
    }
    let data = Dataset::open(folder, &manifest.root())?;
    for first in (0..manifest.train_sequences).step_by(AT_ONCE) {
        let some = (first..manifest.train_sequences).take(AT_ONCE).map(|at| data.train(at));
        score(some.collect::<Result<_, _>>()?)?;
    }
    Ok(manifest.documents)
}

/// Reads a file, a folder or a URL. Returns the number of its documents that were read, and the others.
fn read_files(source: &Path, options: &PrepareOptions, score: Score<'_>) -> Result<(u64, Tally)> {
    let read = datasets::prepare::read_test_set(&[source.to_owned()], options, score);
    let (documents, report) =
        read.map_err(|error| error.downcast::<PrepareError>().map_or_else(|other| other, usage))?;
    Ok((documents, report.skipped))
}
