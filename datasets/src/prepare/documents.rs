//! Reads the documents of all source files, leaves out copies and unusable ones, and passes the others on in batches.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::Instant;

use super::error::{PrepareError, SHOWN};
use super::options::PrepareOptions;
use crate::progress::Progress;
use crate::provenance::SourceEntry;
use crate::rules::Rules;
use crate::source::{self, Place, SourceError, SourceFile, kind};
use crate::tokenize::{Outcome, Preprocessed, Preprocessor, Slices};

/// Amount of text that is tokenized at once, in bytes.
pub(super) const BATCH: usize = 8 << 20;

/// Documents that are tokenized at once.
pub(crate) struct Batch {
    pub documents: Vec<Preprocessed>,
    /// The state after these documents, if it is time to save it.
    pub progress: Option<Progress>,
}

/// Reads the documents of `files` that the state `read` does not count yet, and sends them in batches to the thread
/// that tokenizes them. Returns early if that thread has failed, since it reports its own error.
pub(crate) fn read_documents(
    files: &[SourceFile],
    dir: &Path,
    options: &PrepareOptions,
    mut read: Progress,
    sender: SyncSender<Batch>,
) -> Result<Progress, PrepareError> {
    let (mut batch, mut batch_bytes, mut refused) = (Vec::new(), 0, Vec::new());
    let preprocessor = Preprocessor::new(&options.tokenizer, options.seq_len);
    let mut saved = Instant::now();
    // The last file in the saved state was perhaps not read to its end.
    let mut begun = read.entries.pop();
    let first = read.entries.len();
    let files = &files[first..];
    for ((index, file), arrived) in (first..).zip(files).zip(arrivals(files, dir)) {
        let path = arrived?;
        // Messages name a local file by its path, which says more than its name in the list of sources.
        let name = match &file.place {
            Place::Here(path) => path,
            Place::There(_) => &file.name,
        };
        let mut entry = SourceEntry::new(file, &path).map_err(|error| SourceError::io(name, error))?;
        if let Some(begun) = begun.take() {
            (entry.documents, entry.copies) = (begun.documents, begun.copies);
        }
        let done = std::mem::take(&mut read.next);
        let items = source::items(Rules::CURRENT, name, &path, &options.reading);
        let mut inputs = Slices::new(items, &options.tokenizer);
        inputs.by_ref().take(done as usize).for_each(drop);
        for number in done.. {
            let Some(input) = inputs.next() else { break };
            let ready = input.and_then(|input| {
                let ready = preprocessor.preprocess(input, index);
                ready.map_err(|fault| source::record(name, format!("document {}", inputs.documents), fault))
            });
            let document = match ready {
                Ok(ready) => ready,
                Err(error) if options.skips_bad && !error.needs_choice() => {
                    read.report.skipped.add("unusable");
                    if read.report.refused.len() < SHOWN {
                        read.report.refused.push(error.to_string());
                    }
                    continue;
                }
                Err(error) => {
                    refused.push(error);
                    break;
                }
            };
            if !refused.is_empty() {
                // After a first fault, the other files are only checked, so that one message names all faults.
                continue;
            }
            let Some(document) = admit(document, number, &mut entry, &mut read) else {
                continue;
            };
            read.warnings.add(&document, &mut read.report.skipped);
            batch_bytes += document.bytes;
            batch.push(document);
            if batch_bytes >= BATCH {
                batch_bytes = 0;
                let is_due = read.key.is_some() && saved.elapsed() >= options.save_every;
                let progress = is_due.then(|| {
                    saved = Instant::now();
                    let mut now = read.clone();
                    now.entries.push(entry.clone());
                    now.next = number + 1;
                    now
                });
                let documents = std::mem::take(&mut batch);
                if sender.send(Batch { documents, progress }).is_err() {
                    return Ok(read);
                }
            }
        }
        if matches!(file.place, Place::There(_)) {
            // An error is ignored: the file is removed with the temporary folder, or by the next preparation there.
            let _ = fs::remove_file(&path);
            let _ = fs::remove_file(path.with_extension("idx"));
        }
        if entry.documents > 0 {
            read.report.used.add(kind(&file.name));
        }
        read.entries.push(entry);
        if refused.len() > SHOWN {
            break;
        }
    }
    if !refused.is_empty() {
        return Err(PrepareError::Refused(refused));
    }
    if !batch.is_empty() {
        // Sending fails only if tokenizing has failed, which reports its own error.
        let _ = sender.send(Batch {
            documents: batch,
            progress: None,
        });
    }
    Ok(read)
}

/// Counts the document or slice with this number in its file. Returns it unless it is left out.
fn admit(outcome: Outcome, number: u64, entry: &mut SourceEntry, read: &mut Progress) -> Option<Preprocessed> {
    let reason = match outcome {
        Outcome::Ready(document) if read.copies.is_new(document.hash) => {
            read.documents += u64::from(document.ends_document());
            entry.documents += u64::from(document.ends_document());
            read.text_bytes += document.bytes as u64;
            read.system.add(&document.system);
            return Some(document);
        }
        Outcome::Ready(copy) => {
            entry.copies.push(number);
            match copy.ends_document() {
                true => "with the same text as another".into(),
                false => "megabytes that begin an earlier text too".into(),
            }
        }
        Outcome::TooLong(tokens) => {
            read.warnings.longest = read.warnings.longest.max(tokens);
            "conversations longer than seq_len".into()
        }
        Outcome::Skipped(reason) => reason,
    };
    read.report.skipped.add(reason);
    None
}

/// Returns the paths of all files, one after the other. Remote files are downloaded to `dir`: while one file is read,
/// the next one is downloaded.
pub(super) fn arrivals(files: &[SourceFile], dir: &Path) -> mpsc::IntoIter<Result<PathBuf, SourceError>> {
    let dir = dir.to_owned();
    one_ahead(files.to_vec(), move |index, file| match file.place {
        Place::Here(path) => Ok(path),
        Place::There(url) => {
            let path = dir.join(format!("{index}.download"));
            source::hub::fetch(&file.name, &url, file.bytes, &path)?;
            source::fetch_index(&file.name, &url, &path);
            Ok(path)
        }
    })
}

/// Calls `fetch` with each file and its index, one file ahead of the caller. Ends after an error.
pub(super) fn one_ahead<F: Send + 'static>(
    files: Vec<F>,
    fetch: impl Fn(usize, F) -> Result<PathBuf, SourceError> + Send + 'static,
) -> mpsc::IntoIter<Result<PathBuf, SourceError>> {
    let (sender, receiver) = mpsc::sync_channel(0);
    // Nobody joins this thread, so after an error the preparation ends without waiting for a download.
    thread::spawn(move || {
        for (index, file) in files.into_iter().enumerate() {
            let arrived = fetch(index, file);
            let failed = arrived.is_err();
            if sender.send(arrived).is_err() || failed {
                return;
            }
        }
    });
    receiver.into_iter()
}
