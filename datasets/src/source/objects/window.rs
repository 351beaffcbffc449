//! The part of a JSON file that is in memory: the current record, and what was read with it.
//!
//! `serde_json::from_reader` has no limit on a record, and cannot go on after an error.

use std::io::{self, Read};
use std::mem;
use std::path::{Path, PathBuf};

use memchr::memchr2_iter;
use serde::de::DeserializeOwned;

use crate::json::without_nan;
use crate::source::file::{Reader, SourceError};
use crate::source::row::{At, MAX_ROW_BYTES, too_large};

/// The size of a window in bytes, unless its records need more.
const USUAL_BYTES: usize = 256 << 10;
/// An error this close to the end of the window may come from a word that is cut in two.
const LONGEST_WORD: usize = "-Infinity".len();

/// Positions count from the start of [`text`](Self::text).
pub(super) struct Window {
    name: PathBuf,
    reader: Reader,
    /// The error of the reader. It is reported after the records before it.
    failure: Option<io::Error>,
    /// What was read. The window begins at `start`, in this `line`.
    bytes: Vec<u8>,
    start: usize,
    line: u64,
    /// Number of bytes that the window has after it was filled.
    size: usize,
    may_have_nan: bool,
}

impl Window {
    pub fn new(name: &Path, reader: Reader) -> Self {
        Self {
            name: name.to_owned(),
            reader,
            failure: None,
            bytes: Vec::new(),
            start: 0,
            line: 1,
            size: USUAL_BYTES,
            may_have_nan: false,
        }
    }

    pub fn text(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    pub fn line(&self) -> u64 {
        self.line
    }

    /// Returns an error for the line that lies so many `lines` below the start of the window.
    pub fn error(&self, lines: u64, fault: impl Into<String>) -> SourceError {
        At("line", self.line + lines).error(&self.name, fault)
    }

    /// Drops the text before `end`.
    pub fn advance(&mut self, end: usize) {
        let text = self.text();
        let breaks = memchr2_iter(b'\r', b'\n', &text[..end]).filter(|at| !text[*at..].starts_with(b"\r\n"));
        self.line += breaks.count() as u64;
        self.start += end;
    }

    /// Returns the position of the next wanted byte, or of the end of the file.
    pub fn find(&mut self, mut from: usize, is_wanted: impl Fn(u8) -> bool) -> Result<usize, SourceError> {
        loop {
            from += self.text()[from..].iter().take_while(|byte| !is_wanted(**byte)).count();
            if from < self.text().len() || !self.fill()? {
                return Ok(from);
            }
        }
    }

    /// Parses the value at `from`. Returns it with its end, or the error with the position at which the parser stopped.
    pub fn parse<T: DeserializeOwned>(&mut self, from: usize) -> Result<(serde_json::Result<T>, usize), SourceError> {
        loop {
            let mut parser = serde_json::Deserializer::from_slice(&self.text()[from..]);
            let value = T::deserialize(&mut parser);
            let end = from + parser.into_iter::<T>().byte_offset();
            match value {
                Err(_) if end + LONGEST_WORD > self.text().len() && self.fill()? => {}
                Err(_) if self.may_have_nan => {
                    self.bytes = without_nan(self.text());
                    (self.start, self.may_have_nan) = (0, false);
                }
                value => return Ok((value, end)),
            }
        }
    }

    /// Reads more of the file, and returns whether there was more.
    fn fill(&mut self) -> Result<bool, SourceError> {
        self.bytes.drain(..mem::take(&mut self.start));
        let held = self.bytes.len();
        if held > MAX_ROW_BYTES {
            return Err(self.error(0, too_large()));
        }
        if self.failure.is_none() {
            // The record at the end of a window is parsed twice, so a window holds several.
            self.size = self.size.max(4 * held).min(MAX_ROW_BYTES + 1);
            let mut more = self.reader.by_ref().take((self.size - held) as u64);
            self.failure = more.read_to_end(&mut self.bytes).err();
        }
        if self.bytes.len() > held {
            self.may_have_nan = true;
            return Ok(true);
        }
        let failure = self.failure.take();
        failure.map_or(Ok(false), |error| Err(SourceError::io(&self.name, error)))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::source::objects::rows;

    #[test]
    fn words_escapes_and_line_ends_may_lie_across_windows() {
        let second = r#"{"a": "ö\ud834\udd1e NaN", "b": [-Infinity, NaN, 1.5, true, 123456789012345678901234567890]}"#;
        let expected = r#"line 2 {"a":"ö𝄞 NaN","b":[null,null,1.5,true,123456789012345678901234567890]}"#;
        for shift in 0..second.len() + 12 {
            let file = format!("\"{}\"\r\n{second}\r\n\"c\"", "a".repeat(USUAL_BYTES - shift));
            let rows = rows(Path::new("a"), Box::new(Cursor::new(file)), |_| true).map(Result::unwrap);
            let found = Vec::from_iter(rows.skip(1).map(|row| format!("{} {}", row.at, row.value)));
            assert_eq!(found, [expected, "line 3 \"c\""], "shift {shift}");
        }
    }

    #[test]
    fn a_window_does_not_grow_with_its_file() {
        let record = format!("\"{}\"", "a".repeat(1000));
        let mut window = Window::new(Path::new("a"), Box::new(Cursor::new(record.repeat(10_000))));
        for _ in 0..10_000 {
            let (value, end) = window.parse::<String>(0).unwrap();
            assert_eq!(value.unwrap().len(), 1000);
            assert!(window.bytes.len() <= USUAL_BYTES);
            window.advance(end);
        }
    }
}
