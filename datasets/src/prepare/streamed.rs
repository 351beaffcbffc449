//! Reads remote files once, and writes a [streamed](crate::stream) data set. Memory and disk hardly grow with the text.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};

use super::documents::one_ahead;
use super::{PrepareError, PrepareOptions, make_aside};
use crate::dataset::{cache_path, list_path, manifest_path, write_whole};
use crate::manifest::{MAX_BLOCKS, Manifest, Part, STREAMED, file_name, token_bytes};
use crate::progress::{self, Report};
use crate::provenance::{MAX_PROVENANCE_BYTES, SourceEntry, provenance_path};
use crate::rules::Rules;
use crate::shuffle::{FileError, places};
use crate::source::hub::public;
use crate::source::spans::{Format, divide};
use crate::source::{Place, SourceError, SourceFile, kind};
use crate::stream::{Index, Listed, Portion, Span, to_block};
use crate::vocabulary::vocabulary_path;

/// The most vanished files in a row that are replaced. More mean that the whole source fails.
const MAX_GONE: usize = 16;

/// The task of making a streamed data set.
pub struct Streaming<'a> {
    pub portion: &'a Portion,
    pub options: &'a PrepareOptions,
    /// Judges the URLs of other servers than the user's Hub.
    pub allows: fn(&str) -> bool,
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
    /// The bytes of each held-out sequence.
    held_out: Vec<Vec<u8>>,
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
            if !(may_skip && public::is_gone(&state.portion.replace(next).name, self.allows) == Some(true)) {
                return Err(failure.into());
            }
            tracing::warn!("a file has vanished, and the next one takes its place: {failure}");
            gone.push(next);
        }
        // Voters would refuse a portion without a file that is back.
        if self.portion.admits(&state.portion, self.allows) == Some(false) {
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
        let (folder, allows, mut saved) = (downloads.path().to_owned(), self.allows, Instant::now());
        let files = state.portion.files[state.index.files.len()..].to_vec();
        let arrivals = one_ahead(files.clone(), move |number, file| {
            let (url, path) = (public::url_of(&file.name, allows)?, folder.join(number.to_string()));
            public::download(Path::new(&file.name), &url, file.bytes, &path).map(|()| path)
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
        let key = blake3::hash(format!("{:?} {:?} {options:?}", Rules::CURRENT, self.portion).as_bytes()).to_string();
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
                version: STREAMED,
                tokenizer: options.tokenizer.name().to_owned(),
                vocab_size: options.tokenizer.size(),
                seq_len: options.seq_len,
                masked: false,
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
                ..Index::default()
            },
            hashes: Vec::new(),
            rest: Vec::new(),
            held_out: Vec::new(),
            report: Report::default(),
        })
    }

    fn read_file(&self, state: &mut State, listed: &Listed, path: &Path, dir: &Path) -> Result<(), PrepareError> {
        let (name, failed) = (Path::new(&listed.name), |error| SourceError::io(path, error));
        let (format, spans) = divide(name, path, &self.options.reading)
            .or_else(|fault| self.pass_over(fault).map(|()| (Format::JsonLines, Vec::new())))?;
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
        state.index.stream.formats.push(format);
        state.report.used.add(kind(name));
        let file = File::open(path).map_err(failed)?;
        for span in spans {
            if self.stop.load(Ordering::Relaxed) {
                return Err(failed(io::ErrorKind::Interrupted.into()).into());
            }
            let mut bytes = vec![0; (span.end - span.start) as usize];
            file.read_exact_at(&mut bytes, span.start).map_err(failed)?;
            let share = (before + span.end) as f64 / all as f64;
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
        let text = state.index.text_of(file, bytes, &self.options.tokenizer);
        text.fault.map_or(Ok(()), |fault| self.pass_over(fault))?;
        if text.tokens.is_empty() {
            return Ok(());
        }
        // The held-out sequences come evenly from all of the text, and fill one block at most.
        let position = state.manifest.tokens(Part::Train) + state.rest.len() as u64;
        let allowed = (position + text.tokens.len() as u64) * u64::from(self.options.held_out_permille);
        let due = allowed
            .div_ceil(1000 * seq_len as u64)
            .min((share * state.manifest.block_sequences as f64).ceil() as u64);
        let count = (due as usize)
            .saturating_sub(state.held_out.len())
            .min(text.tokens.len() / 2 / (seq_len + 1));
        let (held_out, train) = text.tokens.split_at(count * (seq_len + 1));
        state.held_out.extend(
            held_out
                .chunks(seq_len + 1)
                .map(|tokens| to_block(&state.manifest, tokens)),
        );
        state.rest.extend_from_slice(train);
        state.index.stream.spans.push(Span {
            file,
            start: span.start,
            end: span.end,
            held_out: held_out.len(),
            position,
        });
        let entry = &mut state.index.files[file];
        entry.documents += text.documents;
        entry.train_tokens += train.len() as u64;
        entry.held_out_tokens += (count * seq_len) as u64;
        state.manifest.documents += text.documents;
        state.manifest.text_bytes += text.bytes as u64;
        Ok(())
    }

    /// Logs a fault of the text if the options leave such text out, and returns it otherwise.
    fn pass_over(&self, fault: SourceError) -> Result<(), SourceError> {
        if !self.options.skips_bad || matches!(fault, SourceError::Io { .. }) {
            return Err(fault);
        }
        tracing::warn!("not used as text: {fault}");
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
        let (needed, count) = (self.options.seq_len as u64 + 1, state.held_out.len() as u64);
        if state.manifest.train_sequences == 0 {
            return Err(PrepareError::TooShort {
                part: "training",
                found: state.rest.len() as u64,
                needed,
            });
        }
        if count > 0 {
            let order = places(count);
            let block = Vec::from_iter(
                (0..count)
                    .flat_map(|at| &state.held_out[order.at(at) as usize])
                    .copied(),
            );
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
