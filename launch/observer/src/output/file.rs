//! Writes files whose path a user has named, without overwriting anything but an earlier result of the same kind.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use anyhow::{Context, Result};

use super::usage;

/// The number of first bytes by which a file's kind is told.
const START_BYTES: u64 = 1024;

/// A kind of file that a command writes.
pub struct FileKind {
    /// The kind in words, such as "proof".
    pub name: &'static str,
    /// Returns whether a file with these first bytes is of this kind.
    pub matches: fn(&[u8]) -> bool,
}

impl FileKind {
    /// Checks that `path` is new, an empty file, or a file of this kind. Call this before long work.
    ///
    /// # Errors
    /// Something else is there (exit code 2).
    pub fn must_be_replaceable(&self, path: &Path) -> Result<()> {
        let why = match self.is_at(path) {
            Ok(true) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Ok(false) => format!("it exists, and is no {}", self.name),
            Err(error) => error.to_string(),
        };
        Err(usage(format!(
            "{} is not overwritten: {why}; name a new file, or remove this one first",
            path.display()
        )))
    }

    /// Writes a file, which appears whole.
    ///
    /// # Errors
    /// See [`Self::must_be_replaceable`]. Or the disk fails.
    pub fn write(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        self.must_be_replaceable(path)?;
        murmur_files::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        // Reading a pipe or a device could wait for ever.
        if !fs::metadata(path)?.is_file() {
            return Ok(false);
        }
        let mut start = Vec::new();
        File::open(path)?.take(START_BYTES).read_to_end(&mut start)?;
        Ok(start.is_empty() || (self.matches)(&start))
    }
}
