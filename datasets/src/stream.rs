//! A *streamed* data set keeps the order of its files, so that anybody can rebuild a block from a few ranges of them.
//! Its folder needs only the hashes of the blocks, one block of held-out text, and the [`Index`].
//!
//! A file consists of spans, such as some pages of a column. Some documents are held out, and the index lists their hashes.
//! The tokens of all others follow each other, and are cut into sequences and blocks. Their copies stay.
//!
//! This module is internal: only Murmur's own crates may use it, and any release may change it.

mod coverage;
mod reread;

use std::collections::{BTreeSet, HashSet};
use std::io::{self, Read};
use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub use self::reread::Reread;
use crate::manifest::Manifest;
use crate::provenance::{Provenance, ProvenanceError, SourceEntry, provenance_path, read_checked};
use crate::rules::Rules;
pub use crate::source::hub::Listed;
use crate::source::hub::Origin;
use crate::source::pages::skip;
use crate::source::spans::{Format, MAX_PACKED_BYTES, MAX_SPAN_BYTES, MAX_UNPACKED_BYTES, is_damage};
pub use crate::source::spans::{Opened, open_local};
use crate::source::{self, Reading, SourceError};
use crate::tokenize::{Input, Outcome, Preprocessor, Slices, tokens};
use crate::vocabulary::Vocabulary;

/// The most bytes that a member fetches for one block.
const MAX_FETCHED: u64 = 8 * MAX_SPAN_BYTES;
/// The most bytes of the compressed files that are opened for one group of blocks.
const MAX_OPENED: u64 = 4 * MAX_PACKED_BYTES;
/// One request fetches two spans if at most so many bytes lie between them.
const MAX_GAP: u64 = 256 << 10;
/// A data set is planned with at most so many spans and files, so that its index stays below 64 MiB.
const PLANNED_ENTRIES: (u64, usize) = (1 << 19, 1 << 15);

/// The files of a streamed data set that is yet to be read, and those that later data sets may take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portion {
    pub files: Vec<Listed>,
    pub unread: Vec<Listed>,
}

impl Portion {
    /// Takes the first files until they have `bytes`, and at least one.
    pub(crate) fn first(all: &[Listed], bytes: u64) -> Self {
        let count = count_for(all.iter().map(|file| file.bytes), bytes);
        let (files, unread) = all.split_at(count.min(PLANNED_ENTRIES.1));
        let mut files = files.to_vec();
        // Similar files stay neighbours, so the strata of the run's order follow the topics.
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Self {
            files,
            unread: unread.to_vec(),
        }
    }

    /// Drops the file at `index`, and appends the next unread one instead.
    pub(crate) fn replace(&mut self, index: usize) -> Listed {
        self.files.extend(self.unread.drain(..self.unread.len().min(1)));
        self.files.remove(index)
    }

    /// Returns whether `read` is this portion, except that files which have vanished are replaced. Asks their source, and
    /// blocks meanwhile. Returns `None` if the source gives no clear answer.
    pub fn admits(&self, read: &Self, origin: &Origin) -> Option<bool> {
        let (mut expected, kept) = (
            self.clone(),
            read.files.iter().map(|file| &file.name).collect::<HashSet<_>>(),
        );
        let mut dropped = Vec::new();
        while let Some(index) = expected.files.iter().position(|file| !kept.contains(&file.name)) {
            dropped.push(expected.replace(index));
        }
        let ask = |holds: bool, file: &Listed| Some(holds && origin.is_gone(file)?);
        dropped.iter().try_fold(expected == *read, ask)
    }

    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the disk space for downloads: one file is read while the next one arrives.
    pub fn scratch_bytes(&self) -> u64 {
        let largest = self.files.iter().map(|file| file.bytes).max();
        largest.unwrap_or(0).saturating_mul(2).min(self.bytes())
    }
}

/// Returns how many of the first `sizes` it takes to exceed `bytes`.
pub(crate) fn count_for(sizes: impl Iterator<Item = u64>, bytes: u64) -> usize {
    let before = sizes.scan(0_u64, |sum, size| {
        Some(std::mem::replace(sum, sum.saturating_add(size)))
    });
    before.take_while(|before| *before <= bytes).count()
}

/// The content of `sources.json`, which also reads as a [`Provenance`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Index {
    pub(crate) rules: Option<u32>,
    pub reading: Reading,
    pub(crate) held_out_permille: u32,
    pub files: Vec<SourceEntry>,
    pub(crate) stream: Stream,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Stream {
    /// One for each file.
    pub formats: Vec<Format>,
    pub spans: Vec<Span>,
    pub unread: Vec<Listed>,
    /// The Hub's hash of each file. Protocol 18 lacks this field and the next ones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hashes: Vec<Option<String>>,
    /// The hashes of the documents that no portion of this text trains on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub held_out: BTreeSet<u64>,
    /// Number of rows and larger parts that were left out because they are damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged: Option<u64>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(from = "StoredSpan", into = "StoredSpan")]
pub(crate) struct Span {
    pub file: usize,
    /// Its bytes within the file.
    pub start: u64,
    pub end: u64,
    /// Number of its first tokens that are held out, under protocol 18.
    pub held_out: usize,
    /// Number of training tokens in all earlier spans.
    pub position: u64,
}

type StoredSpan = (usize, u64, u64, usize, u64);

impl From<StoredSpan> for Span {
    fn from((file, start, end, held_out, position): StoredSpan) -> Self {
        Self {
            file,
            start,
            end,
            held_out,
            position,
        }
    }
}

impl From<Span> for StoredSpan {
    fn from(span: Span) -> Self {
        (span.file, span.start, span.end, span.held_out, span.position)
    }
}

impl Index {
    /// Reads and checks the index of a streamed data set, which a stranger may have written.
    pub fn open(dir: &Path, manifest: &Manifest) -> Result<Self, ProvenanceError> {
        let malformed = |reason| ProvenanceError::Malformed {
            path: provenance_path(dir),
            reason,
        };
        let bytes = read_checked(dir, manifest)?;
        Provenance::read(&bytes, manifest).map_err(malformed)?;
        let index: Self = serde_json::from_slice(&bytes).map_err(|error| malformed(error.to_string()))?;
        match index.is_sound(manifest) {
            true => Ok(index),
            false => Err(malformed("its spans do not fit its files".to_owned())),
        }
    }

    fn is_sound(&self, manifest: &Manifest) -> bool {
        let Stream {
            formats, spans, unread, ..
        } = &self.stream;
        let size_of = |file: usize| match (formats.get(file)?, self.files.get(file)?.bytes) {
            (&Format::PackedLines(size), bytes) => {
                (size <= MAX_UNPACKED_BYTES && bytes <= MAX_PACKED_BYTES).then_some(size)
            }
            (_, bytes) => Some(bytes),
        };
        let is_inside = |span: &Span| {
            size_of(span.file) >= Some(span.end) && (1..=MAX_SPAN_BYTES).contains(&span.end.saturating_sub(span.start))
        };
        // A member tokenizes the held-out text of a span only to drop it, so that text must fit its one block.
        let held_out = spans
            .iter()
            .map(|span| span.held_out as u64)
            .fold(0, u64::saturating_add);
        let held_by_position = manifest.held_out_sequences * u64::from(manifest.is_legacy_stream());
        formats.len() == self.files.len()
            && (0..formats.len()).all(|file| size_of(file).is_some())
            && formats
                .iter()
                .zip(&self.files)
                .all(|(format, file)| format.suits(&file.name))
            && formats.iter().any(Format::is_packed) == manifest.is_packed_stream()
            && manifest.held_out_sequences <= manifest.block_sequences
            && held_out == held_by_position * (manifest.seq_len as u64 + 1)
            && spans.first().is_some_and(|first| first.position == 0)
            && spans.iter().all(is_inside)
            && spans.is_sorted_by(|a, b| (a.file, a.end) <= (b.file, b.start) && a.position < b.position)
            && !unread.iter().any(|file| file.name.contains(char::is_control))
    }

    /// Whether earlier [`Rules`] have made the blocks, so that the same files may give other tokens today.
    pub fn has_earlier_rules(&self) -> bool {
        self.rules < Rules::CURRENT.number()
    }

    pub fn listed(&self, file: usize) -> Listed {
        Listed {
            name: self.files[file].name.clone(),
            bytes: self.files[file].bytes,
            hash: self.stream.hashes.get(file).cloned().flatten(),
        }
    }

    /// Returns the hashes of the documents that no portion of this text trains on.
    pub fn held_out(&self) -> &BTreeSet<u64> {
        &self.stream.held_out
    }

    /// Returns the positions of the tokens in some training blocks, and the spans that have them.
    fn locate(&self, manifest: &Manifest, blocks: &Range<u32>) -> (Range<u64>, &[Span]) {
        let start = |block: u32| {
            (u64::from(block) * manifest.block_sequences).min(manifest.train_sequences) * manifest.seq_len as u64
        };
        let tokens = start(blocks.start)..start(blocks.end) + 1;
        let spans = &self.stream.spans;
        let first = spans.partition_point(|span| span.position <= tokens.start) - 1;
        let end = spans.partition_point(|span| span.position < tokens.end);
        (tokens, &spans[first..end])
    }

    /// Groups the spans that one request fetches.
    fn requests<'a>(&'a self, spans: &'a [Span]) -> impl Iterator<Item = (Range<u64>, &'a [Span])> {
        let is_near = |a: &Span, b: &Span| {
            a.file == b.file && (b.start - a.end <= MAX_GAP || self.stream.formats[a.file].is_packed())
        };
        spans
            .chunk_by(is_near)
            .map(|spans| (spans[0].start..spans[spans.len() - 1].end, spans))
    }

    /// Returns the files that give some training blocks, or `None` if the blocks need too much of them.
    pub fn files_of(&self, manifest: &Manifest, blocks: &Range<u32>) -> Option<BTreeSet<usize>> {
        let spans = self.locate(manifest, blocks).1;
        let files = BTreeSet::from_iter(spans.iter().map(|span| span.file));
        let fetched: u64 = self.requests(spans).map(|(range, _)| range.end - range.start).sum();
        let packed = files.iter().filter(|file| self.stream.formats[**file].is_packed());
        let opened: u64 = packed.map(|file| self.files[*file].bytes).sum();
        (fetched <= MAX_FETCHED * blocks.len() as u64 && opened <= MAX_OPENED).then_some(files)
    }

    /// Makes training blocks. `open` takes a file, a range of its bytes, and the byte at which reading will probably end.
    /// Returns no blocks if the bytes do not give the tokens that the index counts. The caller must check the blocks' hashes.
    ///
    /// # Errors
    /// The bytes do not arrive.
    pub fn rebuild<'a>(
        &self,
        manifest: &Manifest,
        blocks: &Range<u32>,
        vocabulary: &Vocabulary,
        open: impl Fn(&Listed, Range<u64>, u64) -> Opened<'a>,
    ) -> Result<Vec<Vec<u8>>, SourceError> {
        let (wanted, spans) = self.locate(manifest, blocks);
        let first = spans[0].position;
        let mut all = Vec::new();
        let open = |file, range, likely_end| open(&self.listed(file), range, likely_end);
        let read = self.read_spans(spans, vocabulary, open, |span, tokens| {
            if span.position != first + all.len() as u64 {
                return Err(io::ErrorKind::InvalidData.into());
            }
            all.extend_from_slice(tokens);
            Ok(())
        });
        match read {
            Ok(()) => {}
            Err((_, error)) if is_damage(&error) => return Ok(Vec::new()),
            Err((file, error)) => {
                return Err(SourceError::Remote {
                    name: file.name,
                    reason: error.to_string(),
                });
            }
        }
        let tokens = all.get((wanted.start - first) as usize..(wanted.end - first) as usize);
        let bytes = to_block(manifest, tokens.unwrap_or_default());
        let block_bytes = manifest.block_sequences * manifest.sequence_bytes();
        Ok(bytes.chunks(block_bytes as usize).map(<[u8]>::to_vec).collect())
    }

    /// Gives each span with its training tokens to `take`. An error comes with the file in which it has occurred.
    fn read_spans<'a>(
        &self,
        spans: &[Span],
        vocabulary: &Vocabulary,
        open: impl Fn(usize, Range<u64>, u64) -> Opened<'a>,
        mut take: impl FnMut(&Span, &[u32]) -> io::Result<()>,
    ) -> Result<(), (Listed, io::Error)> {
        for (range, spans) in self.requests(spans) {
            let (file, mut at) = (spans[0].file, range.start);
            let open = |stored, likely_end| open(file, stored, likely_end);
            let reader = self.stream.formats[file].open(self.files[file].bytes, range, open);
            let read = reader.and_then(|mut reader| {
                for span in spans {
                    let bytes = read_span(&mut reader, span.start - at, span.end - span.start)?;
                    let tokens = self.text_of(file, bytes, vocabulary).tokens;
                    take(span, tokens.get(span.held_out..).unwrap_or_default())?;
                    at = span.end;
                }
                Ok(())
            });
            read.map_err(|error| (self.listed(file), error))?;
        }
        Ok(())
    }

    /// Tokenizes a span of a file. Leaves out held-out documents, and all that is not plain text.
    pub(crate) fn text_of(&self, file: usize, bytes: Vec<u8>, vocabulary: &Vocabulary) -> SpanText {
        /// Bytes of text that are tokenized at once.
        const BATCH: usize = 4 << 20;
        let name = Path::new(&self.files[file].name);
        let fault = |fault: String| source::record(name, "a document".to_owned(), fault);
        let rules = if self.has_earlier_rules() {
            Rules::Second
        } else {
            Rules::CURRENT
        };
        let items = self.stream.formats[file].items(rules, name, bytes, &self.reading.as_stored());
        let mut inputs = Slices::new(items, vocabulary).fuse();
        let (preprocessor, mut text) = (Preprocessor::new(vocabulary, 1), SpanText::default());
        loop {
            let (mut batch, full) = (Vec::new(), text.bytes + BATCH);
            while text.bytes < full
                && let Some(input) = inputs.next()
            {
                let outcome = input.and_then(|input| match input {
                    Input::Slice(_) | Input::Other(source::Item::Skipped(_)) => {
                        preprocessor.preprocess(input, file).map_err(fault)
                    }
                    Input::Other(_) => Err(fault("only plain text can be streamed".to_owned())),
                });
                match outcome {
                    Ok(Outcome::Ready(document)) if !self.stream.held_out.contains(&document.hash) => {
                        text.documents += u64::from(document.ends_document());
                        text.bytes += document.bytes;
                        batch.push(document);
                    }
                    Ok(_) => {}
                    Err(error) => text.add_fault(error),
                }
            }
            if batch.is_empty() {
                return text;
            }
            match tokens(batch, vocabulary) {
                Ok(all) => all
                    .iter()
                    .for_each(|(document, tokens)| text.add(document.hash, tokens)),
                Err(error) => text.add_fault(fault(error.to_string())),
            }
        }
    }

    /// Returns the files from which this data set was read.
    pub fn portion(&self) -> Portion {
        Portion {
            files: (0..self.files.len()).map(|file| self.listed(file)).collect(),
            unread: self.stream.unread.clone(),
        }
    }

    /// Returns the next files, which should give about so many `sequences`. All peers get the same answer.
    pub fn next_portion(&self, manifest: &Manifest, sequences: u64) -> Option<Portion> {
        let own = u128::from(self.portion().bytes());
        let scaled =
            |wanted: u64, found: u64| u64::try_from(own * u128::from(wanted) / u128::from(found)).unwrap_or(u64::MAX);
        let most = scaled(PLANNED_ENTRIES.0, self.stream.spans.len() as u64);
        let next = Portion::first(
            &self.stream.unread,
            scaled(sequences, manifest.train_sequences).min(most),
        );
        (!next.files.is_empty()).then_some(next)
    }

    /// Returns the training tokens for each byte of the files.
    pub fn tokens_per_byte(&self) -> f64 {
        self.files.iter().map(|file| file.train_tokens as f64).sum::<f64>() / self.portion().bytes() as f64
    }
}

#[derive(Default)]
pub(crate) struct SpanText {
    pub tokens: Vec<u32>,
    /// The hash of each document, and its place in `tokens`. Each megabyte of a long document counts as one.
    pub pieces: Vec<(u64, Range<usize>)>,
    pub documents: u64,
    /// The size of the documents in UTF-8.
    pub bytes: usize,
    /// Number of damaged rows, and the fault of the first.
    pub damaged: u64,
    pub fault: Option<SourceError>,
}

impl SpanText {
    fn add(&mut self, hash: u64, tokens: &[u32]) {
        self.pieces
            .push((hash, self.tokens.len()..self.tokens.len() + tokens.len()));
        self.tokens.extend_from_slice(tokens);
    }

    fn add_fault(&mut self, fault: SourceError) {
        self.damaged += 1;
        self.fault.get_or_insert(fault);
    }
}

/// Passes over `gap` bytes, and returns the next `len`.
pub(crate) fn read_span(reader: &mut impl Read, gap: u64, len: u64) -> io::Result<Vec<u8>> {
    skip(reader, gap)?;
    let mut bytes = vec![0; len as usize];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

/// Cuts tokens into whole sequences, each of which begins with the last token of the one before. Returns their bytes.
pub(crate) fn to_block(manifest: &Manifest, tokens: &[u32]) -> Vec<u8> {
    let all = tokens.windows(manifest.seq_len + 1).step_by(manifest.seq_len).flatten();
    all.flat_map(|token| token.to_le_bytes().into_iter().take(manifest.token_bytes))
        .collect()
}
