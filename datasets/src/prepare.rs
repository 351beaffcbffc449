//! Turns documents into a data set. The same texts and options give the same manifest on every machine.
//!
//! 1. Each document becomes tokens, which end with the token for the end of a document; see
//!    [`tokenize`](crate::tokenize).
//! 2. The last tokens of some documents go to the held-out stream, all other tokens to the training stream.
//!    Conversations are packed whole; see [`layout`](crate::layout).
//! 3. Each stream is cut into sequences. The last token of a sequence is only a target, and is also the first token of
//!    the next sequence.
//! 4. The sequences of each part are shuffled and written as blocks; see [`shuffle`].
//!
//! A preparation that was killed continues where it was; see [`progress`].

mod documents;
mod error;
mod held_out;
mod options;
mod pieces;
pub(crate) mod pins;
mod scored;
mod streamed;
mod streams;
mod tokens;

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;

pub(crate) use self::documents::{Batch, read_documents};
pub use self::error::PrepareError;
use self::error::SHOWN;
pub use self::options::PrepareOptions;
pub use self::pieces::{PIECE_BYTES, pieces_path, prepare_in_pieces};
pub use self::scored::read_test_set;
pub use self::streamed::Streaming;
use self::streams::{Parts, Streams};
pub use self::tokens::FromTokens;
use crate::dataset::{Dataset, Verified, list_path, manifest_path, write_whole};
use crate::layout::Layout;
use crate::manifest::{MAX_BLOCKS, Manifest, VERSION, token_bytes};
use crate::progress::{self, Progress, Report};
use crate::provenance::{Provenance, provenance_path};
use crate::rules::Rules;
use crate::shuffle::{FileError, Sequences, shuffle};
use crate::source::{self, Found, Place, SourceError, SourceFile};
use crate::tokenize::tokens;
use crate::vocabulary::vocabulary_path;

/// Makes a data set from text files and folders (see [`source::list`]) in the folder `out`.
///
/// The data set is written to a temporary folder and then renamed, so it appears complete or not at all. A folder that
/// already holds the same data set stays as it is; any other content is an error. Documents with the same text count
/// once, so that no copy of a held-out text is trained on.
///
/// If the process is killed, the disk is full or a server cannot be reached, the temporary folder stays. The next call
/// with the same arguments continues from there, unless the program, or the size or the time of a source file, has
/// changed. It keeps the commit at which it began to read a data set on the Hub.
pub fn prepare(sources: &[PathBuf], out: &Path, options: &PrepareOptions) -> Result<(Manifest, Report), PrepareError> {
    prepare_found(sources, found_in(sources, out, options)?, out, options)
}

/// Checks the options, and lists the files.
pub(crate) fn found_in(sources: &[PathBuf], out: &Path, options: &PrepareOptions) -> Result<Found, PrepareError> {
    options.check()?;
    if sources.is_empty() {
        return Err(PrepareError::NoSources);
    }
    let found = pins::list(sources, &unfinished_path(out))?;
    options.tokenizer.end_of_document()?;
    Ok(found)
}

pub(crate) fn prepare_found(
    sources: &[PathBuf],
    found: Found,
    out: &Path,
    options: &PrepareOptions,
) -> Result<(Manifest, Report), PrepareError> {
    make_aside(out, |aside| {
        pins::save(sources, &found.files, aside)?;
        write_dataset(sources, found, aside, options)
    })
}

/// Lets `write` make a data set in the temporary folder of `out`, and renames that folder.
pub(crate) fn make_aside(
    out: &Path,
    write: impl FnOnce(&Path) -> Result<(Manifest, Report), PrepareError>,
) -> Result<(Manifest, Report), PrepareError> {
    let aside = unfinished_path(out);
    let lock = Lock::take(&aside, out)?;
    let made = write(&aside).and_then(|(manifest, report)| Ok((publish(manifest, &aside, out)?, report)));
    if matches!(&made, Err(error) if error.may_pass()) && progress::is_saved(&aside) {
        tracing::info!(
            "{} keeps what is prepared: the same command continues there",
            aside.display()
        );
    } else if let Err(e) = fs::remove_dir_all(&aside)
        && e.kind() != io::ErrorKind::NotFound
    {
        // After a success the folder is gone, unless `out` already had this data set.
        tracing::warn!(path = %aside.display(), "not removed: {e}");
    }
    drop(lock);
    made
}

/// Returns the path of the temporary folder in which [`prepare`] makes the data set `out`. It lies beside `out`, on the
/// same file system.
pub fn unfinished_path(out: &Path) -> PathBuf {
    let name = out.file_name().unwrap_or_default().to_string_lossy();
    out.with_file_name(format!(".{name}.unfinished"))
}

/// Keeps other processes out of a temporary folder until this lock is dropped. A file beside the folder is locked,
/// because network file systems lock files for all machines, but folders only for one machine.
struct Lock {
    path: PathBuf,
    _file: File,
}

impl Lock {
    /// Creates the temporary folder `dir` for the data set `out`, and locks it.
    fn take(dir: &Path, out: &Path) -> Result<Self, PrepareError> {
        let path = dir.with_extension("lock");
        let file = fs::create_dir_all(dir).and_then(|()| File::create(&path));
        let file = file.map_err(|e| FileError::new(&path, e))?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => Err(PrepareError::Busy { path: out.to_owned() }),
            // Some network file systems have no locks, and the preparation works without one.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(Self { path, _file: file }),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // A file that stays does no harm: its lock ends with this process.
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns a hash of everything on which the tokens depend: the program, the settings, and the names, sizes and times
/// of the files. Returns `None` for files without a known size, such as pipes, since nobody can tell later whether they
/// have changed.
///
/// This function is internal: only Murmur's own crates may use it, and any release may change it.
pub fn key(files: &[SourceFile], options: &PrepareOptions) -> Option<String> {
    let mut hasher = blake3::Hasher::new();
    // Another build of the program may divide the text in another way.
    let program = fs::metadata("/proc/self/exe").and_then(|found| found.modified());
    hasher.update(format!("{VERSION} {:?} {options:?}", program.ok()).as_bytes());
    for file in files {
        file.bytes?;
        let changed = match &file.place {
            Place::Here(path) => Some(fs::metadata(path).and_then(|found| found.modified()).ok()?),
            Place::There(_) => None,
        };
        hasher.update(format!("{file:?} {changed:?}").as_bytes());
    }
    Some(hasher.finalize().to_hex().to_string())
}

fn no_text(sources: &[PathBuf], report: &Report, advice: Option<String>) -> PrepareError {
    let named: Vec<String> = sources
        .iter()
        .take(SHOWN)
        .map(|source| source.display().to_string())
        .collect();
    let named = named.join(", ");
    PrepareError::Source(match advice {
        Some(advice) => source::record(
            Path::new(&named),
            report.skipped.to_string(),
            format!("nothing is left. {advice}"),
        ),
        None => SourceError::NoText {
            named,
            skipped: report.skipped.to_string(),
        },
    })
}

/// Tokenizes all documents of the files that were `found`, and writes a data set to `dir`.
fn write_dataset(
    sources: &[PathBuf],
    found: Found,
    dir: &Path,
    options: &PrepareOptions,
) -> Result<(Manifest, Report), PrepareError> {
    match write_if_text(found, dir, options)? {
        (Written::Data(manifest), report) => Ok((manifest, report)),
        (Written::NoText { advice }, report) => Err(no_text(sources, &report, advice)),
    }
}

enum Written {
    Data(Manifest),
    NoText { advice: Option<String> },
}

/// Does the same as [`write_dataset`], but files without any text are no error.
fn write_if_text(found: Found, dir: &Path, options: &PrepareOptions) -> Result<(Written, Report), PrepareError> {
    let (vocabulary, seq_len) = (&options.tokenizer, options.seq_len);
    let begun = Progress::resume(dir, key(&found.files, options), vocabulary.size())?;
    let layout = Layout::new(
        options.held_out_permille,
        seq_len,
        vocabulary.end_of_document()?,
        [0; 2],
    )
    .with_packing(options.packing);
    let parts = Parts::open(dir, vocabulary.size(), seq_len, &begun)?;
    let mut streams = Streams::new(dir, layout, parts, found.files.len(), &begun);
    // While one batch is tokenized, the next one is read.
    let (sender, batches) = mpsc::sync_channel::<Batch>(1);
    let (read, streams) = thread::scope(|scope| {
        let tokenizing = scope.spawn(move || {
            for batch in batches {
                for (document, tokens) in tokens(batch.documents, vocabulary)? {
                    streams.add(&document, &tokens)?;
                }
                if let Some(progress) = batch.progress {
                    streams.save(progress)?;
                }
            }
            Ok::<_, PrepareError>(streams)
        });
        let read = read_documents(&found.files, dir, options, begun, sender);
        let streams = tokenizing.join();
        (read, streams.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    let (mut read, mut streams) = (read?, streams?);
    streams.finish()?;
    read.count(&streams.counts);
    let report = Report {
        skipped: found.skipped.and(read.report.skipped),
        ..read.report
    };
    if read.documents == 0 {
        let advice = read.warnings.too_long(seq_len);
        return Ok((Written::NoText { advice }, report));
    }
    let parts = streams.parts;
    let all = parts.train.tokens() + parts.held_out.tokens();
    read.warnings
        .log(seq_len, streams.layout.avoidable_padding() as f64 / all as f64);
    let mut entries = read.entries;
    entries.retain(|entry| entry.train_tokens + entry.held_out_tokens > 0);
    let provenance = Provenance {
        reading: options.reading.clone(),
        held_out_permille: options.held_out_permille,
        files: entries,
        system: read.system.noted(),
    };
    let text = (read.documents, read.text_bytes);
    let manifest = write_files(dir, options, (&provenance, Rules::CURRENT), text, parts)?;
    Ok((Written::Data(manifest), report))
}

/// Writes the files of a data set to `dir`. `documents` and `text_bytes` give the size of its text.
fn write_files(
    dir: &Path,
    options: &PrepareOptions,
    (provenance, rules): (&Provenance, Rules),
    (documents, text_bytes): (u64, u64),
    parts: Parts,
) -> Result<Manifest, PrepareError> {
    let Parts {
        masked,
        train,
        held_out,
    } = parts;
    let provenance = provenance.to_bytes(rules);
    enough("training", &train)?;
    if options.held_out_permille > 0 {
        enough("held-out", &held_out)?;
    }
    let token_bytes = token_bytes(options.tokenizer.size(), masked);
    let sequence_bytes = (options.seq_len as u64 + 1) * token_bytes as u64;
    if let Some(bytes) = options.tokenizer.to_bytes() {
        let path = vocabulary_path(dir);
        write_whole(&path, &bytes).map_err(|e| FileError::new(&path, e))?;
    }
    let path = provenance_path(dir);
    write_whole(&path, &provenance).map_err(|e| FileError::new(&path, e))?;
    let manifest = Manifest {
        version: VERSION,
        tokenizer: options.tokenizer.name().to_owned(),
        vocab_size: options.tokenizer.size(),
        seq_len: options.seq_len,
        masked,
        packing: options.packing_if(masked),
        token_bytes,
        block_sequences: (options.block_bytes / sequence_bytes).max(1),
        file_blocks: options.file_blocks,
        documents,
        text_bytes,
        train_sequences: train.count(),
        held_out_sequences: held_out.count(),
        blocks: [0; 32],
        sources: *blake3::hash(&provenance).as_bytes(),
    };
    finish(manifest, dir, train, held_out)
}

/// Shuffles the sequences and writes all files.
fn finish(mut manifest: Manifest, dir: &Path, train: Sequences, held_out: Sequences) -> Result<Manifest, PrepareError> {
    let found = manifest.block_count();
    if found > MAX_BLOCKS {
        return Err(PrepareError::TooLong {
            found,
            limit: MAX_BLOCKS,
        });
    }
    let mut hashes = Vec::new();
    for sequences in [train, held_out] {
        hashes.extend(shuffle(&manifest, sequences, dir)?);
    }
    progress::remove(dir)?;
    manifest.blocks = *blake3::hash(&hashes).as_bytes();
    for (path, bytes) in [(list_path(dir), &hashes), (manifest_path(dir), &manifest.to_bytes())] {
        write_whole(&path, bytes).map_err(|e| FileError::new(&path, e))?;
    }
    Ok(manifest)
}

fn enough(part: &'static str, found: &Sequences) -> Result<(), PrepareError> {
    match found.count() {
        0 => Err(PrepareError::TooShort {
            part,
            found: found.tokens(),
            needed: found.seq_len() as u64 + 1,
        }),
        _ => Ok(()),
    }
}

/// Renames the temporary folder to `out`.
fn publish(manifest: Manifest, aside: &Path, out: &Path) -> Result<Manifest, PrepareError> {
    // Renaming succeeds if `out` is missing or empty. Otherwise it fails and changes nothing.
    let Err(error) = fs::rename(aside, out) else {
        return Ok(manifest);
    };
    if !out.exists() {
        return Err(FileError::new(out, error).into());
    }
    let complete = |data: Dataset| matches!(data.verify(), Ok(Verified { missing: 0, .. }));
    if Dataset::open(out, &manifest.root()).is_ok_and(complete) {
        Ok(manifest)
    } else {
        Err(PrepareError::OutputInUse { path: out.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;
    use std::io::Write;
    use std::time::Duration;

    use super::documents::BATCH;
    use super::*;
    use crate::vocabulary::Vocabulary;

    #[test]
    fn a_killed_preparation_continues_with_the_same_result_unless_its_text_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let sources = [dir.path().join("text")];
        fs::create_dir(&sources[0]).unwrap();
        // A batch is full in the middle of the second document.
        let long: String = (0..1_200_000).map(|i| format!("{i:08}\n")).collect();
        fs::write(sources[0].join("0.txt"), "The first document.").unwrap();
        fs::write(sources[0].join("1.txt"), long).unwrap();
        let (last, text) = (sources[0].join("2.txt"), "The last document. ".repeat(1000));
        fs::write(&last, &text).unwrap();
        let time = fs::metadata(&last).unwrap().modified().unwrap();
        let replace = |text: &[u8]| {
            fs::write(&last, text).unwrap();
            let file = OpenOptions::new().write(true).open(&last).unwrap();
            file.set_modified(time).unwrap();
        };
        let options = PrepareOptions {
            save_every: Duration::ZERO,
            ..PrepareOptions::default()
        };
        let (expected, report) = prepare(&sources, &dir.path().join("at once"), &options).unwrap();
        assert_eq!(report.earlier, None);

        let out = dir.path().join("data");
        let aside = unfinished_path(&out);
        // A bad document ends the work. `write_dataset` then leaves all files as they are, as if the process was
        // killed.
        let stop = || {
            replace(&vec![0; text.len()]);
            fs::create_dir(&aside).unwrap();
            let found = source::list(&sources).unwrap();
            write_dataset(&sources, found, &aside, &options).unwrap_err();
            replace(text.as_bytes());
        };
        stop();
        let torn = OpenOptions::new().append(true).open(aside.join("train.part"));
        torn.unwrap().write_all(b"tokens after the saved state").unwrap();
        fs::write(aside.join("0.part"), "a half-written bucket").unwrap();
        let (continued, report) = prepare(&sources, &out, &options).unwrap();
        assert_eq!(continued, expected);
        assert!(report.earlier.unwrap().contains("killed after document 1."));
        assert_eq!(
            Dataset::open(&out, &expected.root()).unwrap().verify().unwrap().missing,
            0
        );
        assert!(!out.join("0.part").exists());

        fs::remove_dir_all(&out).unwrap();
        stop();
        fs::write(&last, text.to_uppercase()).unwrap();
        let (changed, report) = prepare(&sources, &out, &options).unwrap();
        assert!(report.earlier.unwrap().contains("began anew"));
        assert_ne!(changed, expected);
    }

    #[test]
    fn conversations_that_wait_for_packing_survive_a_killed_preparation() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = Vocabulary::named("gpt2").unwrap().files().clone();
        let template = "{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}";
        files.insert("chat_template.jinja".to_owned(), template.to_owned());
        let options = PrepareOptions {
            tokenizer: Vocabulary::from_files(files).unwrap(),
            save_every: Duration::ZERO,
            ..PrepareOptions::default()
        };
        let chat = |i| format!("{{\"prompt\": \"Is it {i}?\", \"completion\": \"Yes.\"}}\n");
        let long = format!("{{\"text\": \"{}\"}}\n", "and understanding ".repeat(BATCH / 16));
        let sources = ["a.jsonl", "b.txt"].map(|name| dir.path().join(name));
        fs::write(&sources[0], [chat(1), long, chat(2)].concat()).unwrap();
        let write_last = |text: &str| {
            fs::write(&sources[1], text).unwrap();
            let file = OpenOptions::new().write(true).open(&sources[1]).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        let out = dir.path().join("data");
        write_last("\0\0\0");
        fs::create_dir(unfinished_path(&out)).unwrap();
        write_dataset(
            &sources,
            source::list(&sources).unwrap(),
            &unfinished_path(&out),
            &options,
        )
        .unwrap_err();
        write_last("End");
        let (continued, report) = prepare(&sources, &out, &options).unwrap();
        assert!(report.earlier.unwrap().contains("killed after document 1."));
        assert_eq!(
            continued,
            prepare(&sources, &dir.path().join("at once"), &options).unwrap().0
        );
    }
}
