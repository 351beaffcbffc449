//! Makes a data set from tokens that are already split into a training part and a held-out part, such as those of a
//! data set of an earlier format.

use std::fs;
use std::path::{Path, PathBuf};

use super::streams::Parts;
use super::{Lock, PrepareError, PrepareOptions, publish, unfinished_path, write_files};
use crate::manifest::{Manifest, Part};
use crate::progress::Progress;
use crate::provenance::{Provenance, SourceEntry};
use crate::rules::Rules;

/// A data set that is being written. It appears complete with [`finish`](Self::finish), or not at all.
pub struct FromTokens {
    out: PathBuf,
    options: PrepareOptions,
    parts: Parts,
    aside: Aside,
}

/// The temporary folder, which is removed when this value is dropped.
struct Aside {
    path: PathBuf,
    _lock: Lock,
}

impl Drop for Aside {
    fn drop(&mut self) {
        // After a success the folder is gone. A folder that stays is used again by the next attempt.
        let _ = fs::remove_dir_all(&self.path);
    }
}

impl FromTokens {
    /// Begins a data set in the folder `out`. The tokens must be ids of `options.tokenizer`.
    pub fn begin(out: &Path, options: PrepareOptions) -> Result<Self, PrepareError> {
        options.check()?;
        let path = unfinished_path(out);
        let aside = Aside {
            _lock: Lock::take(&path, out)?,
            path,
        };
        // Without a key, this removes what a killed process left.
        let begun = Progress::resume(&aside.path, None, options.tokenizer.size())?;
        Ok(Self {
            out: out.to_owned(),
            parts: Parts::open(&aside.path, options.tokenizer.size(), options.seq_len, &begun)?,
            options,
            aside,
        })
    }

    /// Adds the next tokens of a part.
    pub fn push(&mut self, part: Part, tokens: &[u32]) -> Result<(), PrepareError> {
        Ok(self.parts.of(part).push(tokens)?)
    }

    /// Writes the data set. Its list of sources has one entry: `name`, with the size of the original text.
    pub fn finish(self, name: String, documents: u64, text_bytes: u64) -> Result<Manifest, PrepareError> {
        let provenance = Provenance {
            reading: self.options.reading.clone(),
            held_out_permille: self.options.held_out_permille,
            system: None,
            files: vec![SourceEntry {
                name,
                bytes: text_bytes,
                hash: None,
                documents,
                train_tokens: self.parts.train.tokens(),
                held_out_tokens: self.parts.held_out.tokens(),
                copies: Vec::new(),
            }],
        };
        let (dir, text) = (&self.aside.path, (documents, text_bytes));
        // No rules apply to finished tokens. Naming none gives the same root as in every release.
        let manifest = write_files(dir, &self.options, (&provenance, Rules::First), text, self.parts)?;
        publish(manifest, dir, &self.out)
    }
}
