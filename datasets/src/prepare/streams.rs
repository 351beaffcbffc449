//! Writes the tokens of all documents to a training part and a held-out part, and counts them.

use std::path::Path;

use crate::layout::Layout;
use crate::manifest::{Part, token_bytes};
use crate::progress::{self, Progress};
use crate::shuffle::{FileError, Sequences};
use crate::tokenize::Preprocessed;

pub(super) struct Parts {
    pub masked: bool,
    pub train: Sequences,
    pub held_out: Sequences,
}

impl Parts {
    /// Opens the files with the tokens of both parts. Keeps the tokens that `begun` counts, and removes later ones.
    pub fn open(dir: &Path, vocab_size: usize, seq_len: usize, begun: &Progress) -> Result<Self, FileError> {
        let width = token_bytes(vocab_size, begun.masked);
        let open = |part| Sequences::open(dir, part, width, seq_len, begun.tokens(part));
        Ok(Self {
            masked: begun.masked,
            train: open(Part::Train)?,
            held_out: open(Part::HeldOut)?,
        })
    }

    pub fn of(&mut self, part: Part) -> &mut Sequences {
        match part {
            Part::Train => &mut self.train,
            Part::HeldOut => &mut self.held_out,
        }
    }
}

pub(super) struct Streams<'a> {
    dir: &'a Path,
    pub layout: Layout,
    pub parts: Parts,
    /// For each file, its numbers of training tokens and of held-out tokens.
    pub counts: Vec<[u64; 2]>,
    /// The file of the last document.
    file: usize,
}

impl<'a> Streams<'a> {
    /// Begins after the documents that `begun` counts. `files` is the number of all source files.
    pub fn new(dir: &'a Path, layout: Layout, parts: Parts, files: usize, begun: &Progress) -> Self {
        let mut counts = vec![[0; 2]; files];
        for (count, entry) in counts.iter_mut().zip(&begun.entries) {
            *count = [entry.train_tokens, entry.held_out_tokens];
        }
        Self {
            dir,
            layout: begun.layout.clone().unwrap_or(layout),
            parts,
            counts,
            file: begun.entries.len().saturating_sub(1),
        }
    }

    /// Writes the tokens that `progress` counts to the disk, then saves `progress`.
    pub fn save(&mut self, mut progress: Progress) -> Result<(), FileError> {
        self.parts.train.sync()?;
        self.parts.held_out.sync()?;
        progress.masked = self.parts.masked;
        progress.layout = Some(self.layout.clone());
        progress.count(&self.counts);
        progress.save(self.dir)
    }

    pub fn add(&mut self, document: &Preprocessed, tokens: &[u32]) -> Result<(), FileError> {
        if document.is_chat() && !self.parts.masked {
            // The tokens need room for the bit `NO_LOSS` now. The saved state would not fit the rewritten files.
            progress::forget(self.dir)?;
            self.parts.train.widen()?;
            self.parts.held_out.widen()?;
            self.parts.masked = true;
        }
        if document.file != self.file {
            self.end_file()?;
            self.file = document.file;
        }
        let mut sink = sink(&mut self.parts, &mut self.counts[self.file]);
        self.layout.push(tokens, document.hash, document.is_packed(), &mut sink)
    }

    /// Writes the last conversations. A sequence needs the first token of the next, so the last one gets padding for it.
    pub fn finish(&mut self) -> Result<(), FileError> {
        self.end_file()?;
        for sequences in [&mut self.parts.train, &mut self.parts.held_out] {
            let tokens = sequences.tokens();
            if self.parts.masked && tokens > 0 && tokens.is_multiple_of(sequences.seq_len() as u64) {
                sequences.push(&[self.layout.pad])?;
            }
        }
        Ok(())
    }

    fn end_file(&mut self) -> Result<(), FileError> {
        match self.counts.get_mut(self.file) {
            Some(counts) => self.layout.end_file(&mut sink(&mut self.parts, counts)),
            None => Ok(()),
        }
    }
}

fn sink(parts: &mut Parts, counts: &mut [u64; 2]) -> impl FnMut(Part, &[u32]) -> Result<(), FileError> {
    move |part, tokens| {
        counts[part as usize] += tokens.len() as u64;
        parts.of(part).push(tokens)
    }
}
