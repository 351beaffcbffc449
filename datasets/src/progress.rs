//! How far the preparation of a data set has come. This state is saved from time to time, so that a preparation that
//! was killed continues where it was.
//!
//! The tokens of the two parts, for training and held out, lie in two files that only grow; see
//! [`Sequences`](crate::shuffle::Sequences). These files are synced before the state is saved, so they always have the
//! tokens that the state counts. A preparation that continues cuts off all later tokens, because it reads their
//! documents again.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::dataset::write_whole;
use crate::layout::Layout;
use crate::manifest::{Part, token_bytes};
use crate::provenance::SourceEntry;
use crate::shuffle::{FileError, tokens_path};
use crate::source::Tally;
use crate::system::SharedSystem;
use crate::warnings::Warnings;

/// Tells which of the user's files are in the data set, and which were left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Number of files with text, by extension.
    pub used: Tally,
    /// Number of files and documents that were left out, by reason.
    pub skipped: Tally,
    /// Why files and records were left out: the first messages. Empty unless
    /// [`PrepareOptions::skips_bad`](crate::PrepareOptions::skips_bad) is set.
    pub refused: Vec<String>,
    /// If an earlier preparation was killed: a sentence that says whether this preparation continued the earlier one.
    pub earlier: Option<String>,
}

/// The state of a preparation after a document.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Identifies the settings and the source files. `None` if the files cannot be compared with those of a later
    /// preparation.
    pub key: Option<String>,
    pub documents: u64,
    pub text_bytes: u64,
    pub report: Report,
    /// The files read so far. The last one may have documents that were not read yet.
    pub entries: Vec<SourceEntry>,
    /// Number of documents that were read from the last file in `entries`.
    pub next: u64,
    pub copies: Copies,
    /// See [`Manifest::masked`](crate::Manifest::masked).
    pub masked: bool,
    /// `None` before the first document.
    pub layout: Option<Layout>,
    pub warnings: Warnings,
    pub system: SharedSystem,
}

impl Progress {
    /// Returns the state that a killed preparation has saved in `dir`, if it has the same `key`, or else a new state.
    /// Removes all files in `dir` that are of no use any more.
    pub fn resume(dir: &Path, key: Option<String>, vocab_size: usize) -> Result<Self, FileError> {
        let saved = fs::read(state_path(dir)).ok();
        let usable = saved
            .as_ref()
            .and_then(|bytes| serde_json::from_slice::<Self>(bytes).ok())
            .filter(|state| key.is_some() && state.key == key && state.has_tokens(dir, vocab_size));
        let own = files(dir);
        clear(dir, if usable.is_some() { &own } else { &[] })?;
        let earlier = match &usable {
            Some(state) => Some(format!(
                "This continued a preparation that was killed after document {}.",
                state.documents
            )),
            None => saved.map(|_| {
                "A preparation was killed here. This one began anew, because the text, the settings or the program have changed."
                    .to_owned()
            }),
        };
        if let Some(earlier) = &earlier {
            tracing::info!("{earlier}");
        }
        let mut state = usable.unwrap_or(Self { key, ..Self::default() });
        state.report.earlier = earlier;
        Ok(state)
    }

    /// Returns whether the disk has the tokens of all documents that this state counts.
    fn has_tokens(&self, dir: &Path, vocab_size: usize) -> bool {
        let width = token_bytes(vocab_size, self.masked) as u64;
        [Part::Train, Part::HeldOut].into_iter().all(|part| {
            let found = fs::metadata(tokens_path(dir, part));
            found.is_ok_and(|file| file.len() >= self.tokens(part) * width)
        })
    }

    /// Returns the number of tokens in a part.
    pub fn tokens(&self, part: Part) -> u64 {
        self.entries.iter().map(|entry| entry.tokens(part)).sum()
    }

    /// Sets the numbers of training tokens and of held-out tokens of each file.
    pub fn count(&mut self, tokens: &[[u64; 2]]) {
        for (entry, [train, held_out]) in self.entries.iter_mut().zip(tokens) {
            (entry.train_tokens, entry.held_out_tokens) = (*train, *held_out);
        }
    }

    pub fn save(&self, dir: &Path) -> Result<(), FileError> {
        // Cannot fail: all fields are numbers, texts, and lists of them.
        let bytes = serde_json::to_vec(self).unwrap_or_else(|e| unreachable!("a state serializes: {e}"));
        let path = state_path(dir);
        write_whole(&path, &bytes).map_err(|e| FileError::new(&path, e))
    }
}

/// Removes everything in `dir` but the commits of the sources, and these paths.
pub(crate) fn clear(dir: &Path, kept: &[PathBuf]) -> Result<(), FileError> {
    let failed = |e| FileError::new(dir, e);
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if !kept.contains(&path) && path != pins_path(dir) {
            let removed = if path.is_dir() {
                fs::remove_dir_all(&path)
            } else {
                fs::remove_file(&path)
            };
            removed.map_err(|e| FileError::new(&path, e))?;
        }
    }
    Ok(())
}

/// Whether a preparation can continue in `dir`.
pub(crate) fn is_saved(dir: &Path) -> bool {
    state_path(dir).exists()
}

/// Removes the files from which a killed preparation would continue.
pub(crate) fn remove(dir: &Path) -> Result<(), FileError> {
    files(dir).iter().try_for_each(|path| remove_file(path))
}

/// Removes the saved state, so that a killed preparation begins anew.
pub(crate) fn forget(dir: &Path) -> Result<(), FileError> {
    remove_file(&state_path(dir))
}

fn remove_file(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != ErrorKind::NotFound => Err(FileError::new(path, e)),
        _ => Ok(()),
    }
}

fn files(dir: &Path) -> [PathBuf; 4] {
    let [train, held_out] = [Part::Train, Part::HeldOut].map(|part| tokens_path(dir, part));
    [state_path(dir), pins_path(dir), train, held_out]
}

pub(crate) fn pins_path(dir: &Path) -> PathBuf {
    dir.join("commits.part")
}

pub(crate) fn state_path(dir: &Path) -> PathBuf {
    dir.join("state.part")
}

/// Finds documents with the same text. Remembers the hashes of up to 4 million documents, in about 72 MiB, then forgets
/// them all and begins again.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Copies(HashSet<u64>);

impl Copies {
    const MOST: usize = 1 << 22;

    /// Returns whether no remembered document has this hash, and remembers it.
    pub fn is_new(&mut self, hash: u64) -> bool {
        if self.0.len() == Self::MOST {
            self.0.clear();
        }
        self.0.insert(hash)
    }
}
