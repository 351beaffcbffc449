//! Reads the documents of a text file piece by piece, so that memory does not grow with the file.

use std::io::Read;
use std::mem;
use std::path::{Path, PathBuf};

use memchr::{memchr, memmem};

use super::file::{Document, Reader, SourceError, record};
use super::item::{Item, Items};

/// Number of bytes that are read at once. A longer document is handed on in parts of about this size.
const PIECE: usize = 1 << 20;
/// How often one byte may repeat. A small compressed file can hold any number of them.
const MAX_REPEATS: usize = 64 << 20;

/// Returns the texts between the separators, or the whole file if it has none. Lines end as on Unix, so that a file from
/// another system gives the same text.
pub(super) fn items(name: &Path, reader: Reader, separator: &str) -> Items {
    Box::new(Texts {
        name: name.to_owned(),
        reader: Some(reader),
        separator: memmem::Finder::new(separator).into_owned(),
        offset: 0,
        unfinished: Vec::new(),
        text: String::new(),
        start: 0,
        has_separator: false,
        has_part: false,
        repeated: (0, 0),
        is_over: false,
    })
}

struct Texts {
    name: PathBuf,
    /// `None` once the end was read.
    reader: Option<Reader>,
    separator: memmem::Finder<'static>,
    /// The position of `unfinished` in the file.
    offset: usize,
    /// Bytes at the end of the last piece that the next piece may complete: part of a character, or a carriage return.
    unfinished: Vec<u8>,
    /// What was read. The current document goes on at `start`.
    text: String,
    start: usize,
    has_separator: bool,
    /// Whether a part of the current document was handed on.
    has_part: bool,
    /// The byte that fills the latest pieces, and their size.
    repeated: (u8, usize),
    is_over: bool,
}

impl Iterator for Texts {
    type Item = Result<Item, SourceError>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.is_over {
            let (rest, length) = (&self.text[self.start..], self.separator.needle().len());
            let end = self.separator.find(rest.as_bytes()).filter(|_| length > 0);
            if end.is_some() || self.reader.is_none() {
                self.has_separator |= end.is_some();
                self.is_over = end.is_none();
                let mut text = &rest[..end.unwrap_or(rest.len())];
                self.start += text.len() + length;
                // The separator often stands on a line of its own, so the blank lines around it are removed.
                if self.has_separator {
                    text = without_last_breaks(text);
                    text = if self.has_part {
                        text
                    } else {
                        without_first_breaks(text)
                    };
                }
                self.has_part = false;
                return Some(Ok(Item::Document(Document::Text(text.to_owned()))));
            }
            if let Some(part) = self.part() {
                return Some(Ok(Item::Part(part)));
            }
            if let Err(error) = self.read() {
                self.is_over = true;
                return Some(Err(error));
            }
        }
        None
    }
}

impl Texts {
    /// Takes the start of a long document. Leaves what may be the start of a separator, and the blank lines before it.
    fn part(&mut self) -> Option<String> {
        let (rest, length) = (&self.text[self.start..], self.separator.needle().len());
        if rest.len() <= PIECE + length {
            return None;
        }
        let all = &rest[..rest.floor_char_boundary(rest.len() - length)];
        let part = Some(all.trim_ascii_end())
            .filter(|part| !part.is_empty())
            .unwrap_or(all);
        self.start += part.len();
        let is_first = !mem::replace(&mut self.has_part, true);
        match is_first && self.has_separator {
            true => Some(without_first_breaks(part).to_owned()),
            false => Some(part.to_owned()),
        }
    }

    fn read(&mut self) -> Result<(), SourceError> {
        let Some(reader) = &mut self.reader else { return Ok(()) };
        let (path, mut bytes) = (self.name.clone(), mem::take(&mut self.unfinished));
        let read = reader.take(PIECE as u64).read_to_end(&mut bytes);
        let is_last = read.map_err(|error| SourceError::io(&path, error))? < PIECE;
        if let Some(at) = memchr(0, &bytes) {
            let offset = self.offset + at;
            return Err(SourceError::Binary { path, offset });
        }
        if is_last {
            self.reader = None;
        } else if let Some(last) = bytes.iter().rev().take(4).position(|byte| byte & 0xc0 != 0x80) {
            let last = bytes.len() - 1 - last;
            // A carriage return before the last character may belong to it.
            let is_pair = bytes[last] == b'\n' && bytes[last - 1] == b'\r';
            self.unfinished = bytes.split_off(last - usize::from(is_pair));
        }
        let piece = str::from_utf8(&bytes).map_err(|error| SourceError::NotUtf8 {
            path,
            offset: self.offset + error.valid_up_to(),
        })?;
        self.offset += piece.len();
        self.count_repeats(&bytes)?;
        self.text.drain(..mem::take(&mut self.start));
        match memchr(b'\r', &bytes) {
            Some(_) => self.text += &piece.replace("\r\n", "\n").replace('\r', "\n"),
            None => self.text += piece,
        }
        Ok(())
    }

    fn count_repeats(&mut self, piece: &[u8]) -> Result<(), SourceError> {
        let (byte, before) = self.repeated;
        self.repeated = match piece.iter().all(|own| *own == byte) {
            true => (byte, before + piece.len()),
            false => (piece[0], 0),
        };
        if self.repeated.1 <= MAX_REPEATS {
            return Ok(());
        }
        let fault = format!(
            "more than {} MiB of one character is no text: remove them",
            MAX_REPEATS >> 20
        );
        Err(record(
            &self.name,
            format!("offset {}", self.offset - self.repeated.1),
            fault,
        ))
    }
}

/// Removes blank lines at the start, and keeps the indentation of the first line.
fn without_first_breaks(text: &str) -> &str {
    let blank = &text[..text.len() - text.trim_ascii_start().len()];
    blank.rfind('\n').map_or(text, |last| &text[last + 1..])
}

fn without_last_breaks(text: &str) -> &str {
    let end = text.trim_ascii_end().len();
    text[end..].find('\n').map_or(text, |first| &text[..end + first])
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Cursor, repeat};

    use super::*;

    #[test]
    fn separators_line_ends_and_characters_may_lie_across_pieces() {
        let (middle, long) = ("ö𝄞\r\n<|end|> \r\n\r\n  x\r", "words ".repeat(PIECE / 2));
        for shift in 0..middle.len() + 2 {
            let first = &long[..2 * PIECE - shift];
            let file = Cursor::new(format!("{first}{middle}{long}").into_bytes());
            let mut texts = vec![String::new()];
            for item in items(Path::new("a"), Box::new(file), "<|end|>") {
                let item = item.unwrap();
                let (Item::Part(text) | Item::Document(Document::Text(text))) = &item else {
                    panic!("{item:?}")
                };
                assert!(text.len() < 3 * PIECE);
                texts.last_mut().unwrap().push_str(text);
                texts.extend(matches!(item, Item::Document(_)).then(String::new));
            }
            let expected = [format!("{first}ö𝄞"), format!("  x\n{long}"), String::new()];
            assert!(texts == expected, "shift {shift}");
        }
    }

    #[test]
    fn one_character_without_end_is_refused() {
        let mut items = items(Path::new("a"), Box::new(BufReader::new(repeat(b'a'))), "");
        let error = items.find_map(Result::err).unwrap().to_string();
        assert!(error.contains("64 MiB of one character"), "{error}");
        assert!(items.next().is_none());
    }
}
