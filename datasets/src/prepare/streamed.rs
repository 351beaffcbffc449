//! Reads remote files once, and writes a [streamed](crate::stream) data set. Memory and disk hardly grow with the text.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::documents::one_ahead;
use super::held_out::{HeldOut, Quota};
use super::{PrepareError, PrepareOptions, SHOWN, make_aside};
use crate::dataset::{cache_path, list_path, manifest_path, write_whole};
use crate::manifest::{LEGACY_STREAMED, MAX_BLOCKS, Manifest, PACKED_STREAMED, Part, STREAMED, file_name, token_bytes};
use crate::progress::{self, Report};
use crate::provenance::{MAX_PROVENANCE_BYTES, SourceEntry, provenance_path};
use crate::rules::Rules;
use crate::shuffle::{FileError, places};
use crate::source::hub::Origin;
use crate::source::spans::{Format, divide, open_local};
use crate::source::{Place, SourceError, SourceFile, kind};
use crate::stream::{Index, Listed, Portion, Span, Stream, read_span, to_block};
use crate::vocabulary::vocabulary_path;

/// The most vanished files in a row that are replaced. More mean that the whole source fails.
const MAX_GONE: usize = 16;
/// The kind under which a report counts what cannot be read.
const DAMAGED: &str = "damaged rows or parts";

/// The task of making a streamed data set.
pub struct Streaming<'a> {
    pub portion: &'a Portion,
    pub options: &'a PrepareOptions,
    pub origin: &'a Arc<Origin>,
    /// Whether members of protocol 18 must be able to read the data set.
    pub is_legacy: bool,
    /// The hashes of the documents that an earlier portion has held out.
    pub held_out: &'a BTreeSet<u64>,
    /// The first training blocks stay in the folder's cache, up to so many bytes.
    pub kept_bytes: u64,
    /// Interrupts the work once it is set.
    pub stop: &'a AtomicBool,
}

/// The state after a file, from which an interrupted task continues.
#[derive(Serialize, Deserialize)]
struct State {
    /// Identifies the files and the options.
    key: String,
    /// The task's portion, in which vanished files are replaced.
    portion: Portion,
    /// Counts the sequences of the finished blocks.
    manifest: Manifest,
    index: Index,
    hashes: Vec<u8>,
    /// The training tokens that fill no block yet.
    rest: Vec<u32>,
    held_out: HeldOut,
    report: Report,
}

impl Streaming<'_> {
    /// Writes the data set to the folder `out`, where it appears complete or not at all.
    pub fn run(&self, out: &Path) -> Result<(Manifest, Report), PrepareError> {
        make_aside(out, |dir| self.write(dir))
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<(Manifest, Report), PrepareError> {
        self.options.check()?;
        let (mut state, mut gone) = (self.resume(dir)?, Vec::new());
        while let Some(failure) = self.read_rest(&mut state, dir)? {
            let next = state.index.files.len();
            let may_skip = self.options.skips_bad && !gone.ends_with(&[next; MAX_GONE]);
            if !(may_skip && self.origin.is_gone(&state.portion.replace(next)) == Some(true)) {
                return Err(failure.into());
            }
            tracing::warn!("a file has vanished, and the next one takes its place: {failure}");
            gone.push(next);
        }
        // Voters would refuse a portion without a file that is back.
        if self.portion.admits(&state.portion, self.origin) == Some(false) {
            progress::clear(dir, &[])?;
            let (name, reason) = (
                "the text".to_owned(),
                "a file that had vanished is back: start again".to_owned(),
            );
            return Err(SourceError::Remote { name, reason }.into());
        }
        self.finish(state, dir)
    }

    /// Reads the remaining files until a download fails, and returns that failure.
    fn read_rest(&self, state: &mut State, dir: &Path) -> Result<Option<SourceError>, PrepareError> {
        let downloads = tempfile::tempdir_in(dir).map_err(|error| FileError::new(dir, error))?;
        let folder = downloads.path().to_owned();
        let origin = self.origin.clone();
        let mut saved = Instant::now();
        let files = state.portion.files[state.index.files.len()..].to_vec();
        let arrivals = one_ahead(files.clone(), move |number, file| {
            let path = folder.join(number.to_string());
            origin.download(&file, &path).map(|()| path)
        });
        for (file, path) in files.iter().zip(arrivals) {
            let Ok(path) = path else { return Ok(path.err()) };
            self.read_file(state, file, &path, dir)?;
            fs::remove_file(&path).map_err(|error| FileError::new(&path, error))?;
            if saved.elapsed() >= self.options.save_every {
                write(progress::state_path(dir), &to_json(state))?;
                saved = Instant::now();
            }
        }
        Ok(None)
    }

    fn resume(&self, dir: &Path) -> Result<State, FileError> {
        let (options, path) = (self.options, progress::state_path(dir));
        let task = (Rules::CURRENT, self.portion, options, self.is_legacy, self.held_out);
        let key = blake3::hash(format!("{task:?}").as_bytes()).to_string();
        let saved = fs::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<State>(&bytes).ok());
        if let Some(mut state) = saved.filter(|state| state.key == key) {
            progress::clear(dir, &[path, cache_path(dir)])?;
            let files = state.index.files.len();
            state.report.earlier = Some(format!(
                "This continued a preparation that was interrupted after file {files}."
            ));
            return Ok(state);
        }
        progress::clear(dir, &[])?;
        let token_bytes = token_bytes(options.tokenizer.size(), false);
        Ok(State {
            key,
            portion: self.portion.clone(),
            manifest: Manifest {
                version: if self.is_legacy { LEGACY_STREAMED } else { STREAMED },
                tokenizer: options.tokenizer.name().to_owned(),
                vocab_size: options.tokenizer.size(),
                seq_len: options.seq_len,
                masked: false,
                packing: crate::Packing::Joined,
                token_bytes,
                block_sequences: (options.block_bytes / ((options.seq_len + 1) * token_bytes) as u64).max(1),
                file_blocks: options.file_blocks,
                documents: 0,
                text_bytes: 0,
                train_sequences: 0,
                held_out_sequences: 0,
                blocks: [0; 32],
                sources: [0; 32],
            },
            index: Index {
                rules: Rules::CURRENT.number(),
                reading: options.reading.clone(),
                held_out_permille: options.held_out_permille,
                files: Vec::new(),
                stream: Stream {
                    held_out: self.held_out.clone(),
                    ..Stream::default()
                },
            },
            hashes: Vec::new(),
            rest: Vec::new(),
            held_out: HeldOut::default(),
            report: Report::default(),
        })
    }

    fn read_file(&self, state: &mut State, listed: &Listed, path: &Path, dir: &Path) -> Result<(), PrepareError> {
        let (name, failed) = (Path::new(&listed.name), |error| SourceError::io(path, error));
        let mut faults = Vec::new();
        let divided = divide(listed, path, &self.options.reading, self.is_legacy, &mut faults);
        let (format, spans) = divided.unwrap_or_else(|fault| {
            faults.push(fault);
            (Format::JsonLines, Vec::new())
        });
        for fault in faults {
            self.pass_over(&mut state.report, fault, 1)?;
        }
        let (before, all) = (
            state.index.files.iter().map(|file| file.bytes).sum::<u64>(),
            state.portion.bytes(),
        );
        let source = SourceFile {
            name: name.to_owned(),
            bytes: Some(listed.bytes),
            place: Place::Here(path.to_owned()),
        };
        state.index.files.push(SourceEntry::new(&source, path).map_err(failed)?);
        let whole = 0..spans.last().map_or(0, |last| last.end);
        let mut reader = format
            .open(listed.bytes, whole.clone(), |stored, _| open_local(path, stored))
            .map_err(failed)?;
        let mut stored_per_byte = 1.0;
        if format.is_packed() {
            state.manifest.version = PACKED_STREAMED;
            stored_per_byte = listed.bytes as f64 / whole.end as f64;
        }
        state.index.stream.formats.push(format);
        state.report.used.add(kind(name));
        let mut at = 0;
        for span in spans {
            if self.stop.load(Ordering::Relaxed) {
                return Err(failed(io::ErrorKind::Interrupted.into()).into());
            }
            let bytes = read_span(&mut reader, span.start - at, span.end - span.start).map_err(failed)?;
            at = span.end;
            let share = ((before as f64 + at as f64 * stored_per_byte) / all as f64).min(1.0);
            self.add_span(state, span, bytes, share)?;
            while state.waiting_sequences() >= state.manifest.block_sequences {
                self.end_block(state, dir)?;
            }
        }
        Ok(())
    }

    /// Adds a span of the last file. `share` of all bytes are read with it.
    fn add_span(&self, state: &mut State, span: Range<u64>, bytes: Vec<u8>, share: f64) -> Result<(), SourceError> {
        let (file, seq_len) = (state.index.files.len() - 1, self.options.seq_len);
        let mut text = state.index.text_of(file, bytes, &self.options.tokenizer);
        if let Some(fault) = text.fault.take() {
            self.pass_over(&mut state.report, fault, text.damaged)?;
        }
        if text.tokens.is_empty() {
            return Ok(());
        }
        // The held-out sequences come evenly from all of the text, and fill one block at most.
        let position = state.manifest.tokens(Part::Train) + state.rest.len() as u64;
        let allowed = (position + text.tokens.len() as u64) * u64::from(self.options.held_out_permille);
        let due = allowed
            .div_ceil(1000 * seq_len as u64)
            .min((share * state.manifest.block_sequences as f64).ceil() as u64);
        let quota = Quota {
            wanted: due as usize * (seq_len + 1),
            // Twice the share leaves room for the unused ends of documents.
            most_withheld: 2 * allowed / 1000,
            sequence: seq_len + 1,
        };
        let before = state.held_out.tokens.len() / quota.sequence;
        let (held_out, train) = if self.is_legacy {
            let count = state.held_out.take_start(&text, &quota);
            (count, text.tokens.split_off(count))
        } else {
            (
                0,
                state
                    .held_out
                    .take_documents(&text, &quota, &mut state.index.stream.held_out),
            )
        };
        let count = state.held_out.tokens.len() / quota.sequence - before;
        state.rest.extend_from_slice(&train);
        if !train.is_empty() {
            state.index.stream.spans.push(Span {
                file,
                start: span.start,
                end: span.end,
                held_out,
                position,
            });
        }
        let entry = &mut state.index.files[file];
        entry.documents += text.documents;
        entry.train_tokens += train.len() as u64;
        entry.held_out_tokens += (count * seq_len) as u64;
        state.manifest.documents += text.documents;
        state.manifest.text_bytes += text.bytes as u64;
        Ok(())
    }

    /// Reports the first of `count` faults of the text if the options leave such text out, and returns it otherwise.
    fn pass_over(&self, report: &mut Report, fault: SourceError, count: u64) -> Result<(), SourceError> {
        if !self.options.skips_bad || fault.needs_choice() || matches!(fault, SourceError::Io { .. }) {
            return Err(fault);
        }
        *report.skipped.0.entry(DAMAGED.to_owned()).or_default() += count;
        if report.refused.len() < SHOWN {
            tracing::warn!("not used as text: {fault}");
            report.refused.push(fault.to_string());
        }
        Ok(())
    }

    fn end_block(&self, state: &mut State, dir: &Path) -> Result<(), FileError> {
        let sequences = state.waiting_sequences().min(state.manifest.block_sequences);
        let (number, tokens) = (
            state.manifest.blocks_of(Part::Train),
            sequences as usize * self.options.seq_len,
        );
        let block = to_block(&state.manifest, &state.rest[..=tokens]);
        state.rest.drain(..tokens);
        state.hashes.extend(blake3::hash(&block).as_bytes());
        state.manifest.train_sequences += sequences;
        if state.manifest.total_bytes() <= self.kept_bytes {
            let cache = cache_path(dir);
            let kept = fs::create_dir_all(&cache).and_then(|()| fs::write(cache.join(number.to_string()), block));
            kept.map_err(|error| FileError::new(&cache, error))?;
        }
        Ok(())
    }

    fn finish(&self, mut state: State, dir: &Path) -> Result<(Manifest, Report), PrepareError> {
        if state.waiting_sequences() > 0 {
            self.end_block(&mut state, dir)?;
        }
        let needed = self.options.seq_len as u64 + 1;
        let held_out = Vec::from_iter(state.held_out.tokens.chunks_exact(needed as usize));
        let count = held_out.len() as u64;
        if state.manifest.train_sequences == 0 {
            return Err(PrepareError::TooShort {
                part: "training",
                found: state.rest.len() as u64,
                needed,
            });
        }
        if count > 0 {
            let order = places(count);
            let block =
                Vec::from_iter((0..count).flat_map(|at| to_block(&state.manifest, held_out[order.at(at) as usize])));
            state.hashes.extend(blake3::hash(&block).as_bytes());
            write(dir.join(file_name(Part::HeldOut, 0)), &block)?;
        } else if self.options.held_out_permille > 0 {
            return Err(PrepareError::TooShort {
                part: "held-out",
                found: 0,
                needed,
            });
        }
        state.index.stream.unread.clone_from(&state.portion.unread);
        if !self.is_legacy {
            state.index.stream.hashes = state.portion.files.iter().map(|file| file.hash.clone()).collect();
            state.index.stream.damaged = state.report.skipped.0.get(DAMAGED).copied();
        }
        let sources = to_json(&state.index);
        let manifest = Manifest {
            held_out_sequences: count,
            blocks: *blake3::hash(&state.hashes).as_bytes(),
            sources: *blake3::hash(&sources).as_bytes(),
            ..state.manifest
        };
        let found = manifest.block_count();
        let limit = MAX_BLOCKS.min(found * MAX_PROVENANCE_BYTES as u64 / sources.len() as u64);
        if found > limit {
            return Err(PrepareError::TooLong { found, limit });
        }
        if let Some(bytes) = self.options.tokenizer.to_bytes() {
            write(vocabulary_path(dir), &bytes)?;
        }
        write(provenance_path(dir), &sources)?;
        write(list_path(dir), &state.hashes)?;
        write(manifest_path(dir), &manifest.to_bytes())?;
        progress::remove(dir)?;
        Ok((manifest, state.report))
    }
}

impl State {
    fn waiting_sequences(&self) -> u64 {
        (self.rest.len().saturating_sub(1) / self.manifest.seq_len) as u64
    }
}

fn write(path: PathBuf, bytes: &[u8]) -> Result<(), FileError> {
    write_whole(&path, bytes).map_err(|error| FileError::new(&path, error))
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_else(|error| unreachable!("numbers, texts and lists serialize: {error}"))
}
