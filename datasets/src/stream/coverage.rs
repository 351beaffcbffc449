//! Checks by samples that an index leaves out no text of its files. Rebuilding blocks shows only that nothing was added.

use std::io::{self, Read};
use std::ops::Range;

use super::{Index, Span};
use crate::source::SourceError;
use crate::source::hub::Origin;
use crate::source::spans::{Format, MAX_SPAN_BYTES, MAX_UNPACKED_BYTES, Opened, is_damage, len, outline};
use crate::vocabulary::Vocabulary;

impl Index {
    /// Returns whether the index counts the text around one byte of its files, which two random numbers choose. Blocks.
    ///
    /// # Errors
    /// The source does not answer.
    pub fn covers(&self, draws: [u64; 2], origin: &Origin, vocabulary: &Vocabulary) -> io::Result<bool> {
        let files = Vec::from_iter(self.files.iter().map(|file| 0..file.bytes));
        let Some((file, _)) = draw(&files, draws[0]) else {
            return Ok(true);
        };
        let listed = self.listed(file);
        let (format, ranges) = match outline(&listed, &self.reading, |from, len| origin.part(&listed, from, len)) {
            Err(SourceError::Record { .. }) => return Ok(self.stream.spans.iter().all(|span| span.file != file)),
            found => found.map_err(io::Error::other)?,
        };
        let sample = Sample {
            index: self,
            file,
            origin,
            vocabulary,
        };
        match (&self.stream.formats[file], draw(&ranges, draws[1])) {
            // Only the index names the unpacked size, so the text beyond that is sampled too.
            (&Format::PackedLines(size), _) if format.is_packed() => {
                let whole = 0..MAX_UNPACKED_BYTES;
                Ok(sample.covers(draws[1] % size.max(1), &whole)? && sample.is_empty(size..whole.end)?)
            }
            (claimed, _) if *claimed != format => Ok(false),
            (_, Some((range, byte))) => sample.covers(byte, &ranges[range]),
            (_, None) => Ok(true),
        }
    }
}

/// Chooses one of all bytes in `ranges`, and returns it after the index of its range.
fn draw(ranges: &[Range<u64>], random: u64) -> Option<(usize, u64)> {
    let mut rest = random.checked_rem(ranges.iter().map(len).fold(0, u64::saturating_add))?;
    for (index, range) in ranges.iter().enumerate() {
        match rest.checked_sub(len(range)) {
            Some(later) => rest = later,
            None => return Some((index, range.start + rest)),
        }
    }
    None
}

struct Sample<'a> {
    index: &'a Index,
    file: usize,
    origin: &'a Origin,
    vocabulary: &'a Vocabulary,
}

impl Sample<'_> {
    /// Checks the span that has a byte of `text`, or else the gap between spans.
    fn covers(&self, byte: u64, text: &Range<u64>) -> io::Result<bool> {
        let spans = &self.index.stream.spans;
        let (before, after) = spans.split_at(spans.partition_point(|span| (span.file, span.end) <= (self.file, byte)));
        let is_own = |span: &&Span| span.file == self.file;
        let next = after.first().filter(is_own);
        if let Some(span) = next.filter(|span| span.start <= byte) {
            let all = self
                .index
                .files
                .iter()
                .map(|file| file.train_tokens)
                .fold(0, u64::saturating_add);
            let end = after.get(1).map_or(all, |next| next.position);
            return Ok(end > span.position && end - span.position == self.tokens(span.start..span.end)?);
        }
        // A false span could end inside a page's header, so that the gap after it looks damaged.
        if let Some(last) = before.last().filter(is_own)
            && last.end > text.start
            && !self.covers(last.start, text)?
        {
            return Ok(false);
        }
        let start = before.last().filter(is_own).map_or(0, |span| span.end).max(text.start);
        self.is_empty(start..next.map_or(u64::MAX, |span| span.start).min(text.end))
    }

    /// Returns whether an honest reader leaves out the first spans of a gap too: they are damaged, too large or empty.
    fn is_empty(&self, gap: Range<u64>) -> io::Result<bool> {
        const CHECKED_SPANS: usize = 2;
        let head = gap.start..gap.end.min(gap.start.saturating_add(2 * MAX_SPAN_BYTES));
        let format = &self.index.stream.formats[self.file];
        let mut spans = Vec::new();
        // An index that names more bytes than its file has fails here.
        let reader = self.open(head.clone())?;
        match format.cut(reader, head, &mut spans) {
            Err(error) if !is_damage(&error) => return Err(error),
            _ => spans.truncate(CHECKED_SPANS),
        }
        for span in spans.into_iter().take_while(|span| len(span) <= MAX_SPAN_BYTES) {
            if self.tokens(span)? > 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn tokens(&self, span: Range<u64>) -> io::Result<u64> {
        let mut bytes = Vec::new();
        self.open(span)?.read_to_end(&mut bytes)?;
        Ok(self.index.text_of(self.file, bytes, self.vocabulary).tokens.len() as u64)
    }

    fn open(&self, range: Range<u64>) -> Opened<'_> {
        let listed = self.index.listed(self.file);
        let open = |stored, likely_end| self.origin.open(&listed, stored, likely_end);
        self.index.stream.formats[self.file].open(listed.bytes, range, open)
    }
}
