//! Reads the rows of a CSV or TSV file.
//!
//! Valid files give the cells that pandas gives. This module splits them itself, because `csv` and `csv-core` take almost
//! twice as long for long texts, and turn the rest of a file into one cell if a quotation never ends.

use std::io::{self, BufRead, Cursor};
use std::path::{Path, PathBuf};
use std::{iter, mem};

use encoding_rs::UTF_8;
use memchr::memchr3;

use super::file::{Reader, SourceError, extension};
use super::row::{At, MAX_ROW_BYTES, Pick, Row, Rows, too_large, utf8};
use super::stream::peek;
use crate::json::Json;

/// Number of rows at the start of a file among which the header is looked for.
const HEAD: usize = 32;
/// The largest number of cells in a row.
const MAX_CELLS: usize = 1 << 20;
const DELIMITERS: [u8; 4] = *b",;\t|";

/// How the cells of a row are separated.
#[derive(Clone, Copy)]
struct Dialect {
    delimiter: u8,
    /// Whether a space follows each delimiter.
    is_spaced: bool,
    /// Whether the table has one column, so that a comma in a cell needs no quotation marks.
    is_single: bool,
}

/// The header of a table.
struct Header {
    dialect: Dialect,
    /// Number of rows above it.
    above: usize,
    names: Vec<String>,
}

/// Returns the number of rows with text above the header, such as a title, and the rows below it.
pub(super) fn rows(name: &Path, reader: Reader, pick: Pick<'_>) -> Result<(usize, Rows), SourceError> {
    let (start, reader) = peek(name, reader)?;
    if start.trim_ascii().is_empty() {
        return Ok((0, Box::new(iter::empty())));
    }
    let Header { dialect, above, .. } = header(name, &start, pick);
    let (mut cells, mut titles) = (Cells::new(name, reader, dialect), 0);
    for _ in 0..above {
        titles += usize::from(!is_filler(&cells.row()?.unwrap_or_default()));
    }
    let at = At("line", cells.line);
    let names = names(&cells.row()?.unwrap_or_default());
    let picked = pick(&names.iter().map(String::as_str).collect::<Vec<_>>());
    let picked = picked.map_err(|fault| at.error(name, fault))?;
    cells.dialect.is_single = names.len() == 1 && dialect.delimiter != b'\t';
    let mut cells = Some(cells);
    let rows = iter::from_fn(move || {
        loop {
            let open = cells.as_mut()?;
            let at = At("line", open.line);
            match open.row().transpose()? {
                Ok(row) if is_filler(&row) || is_header_again(&row, &names) => {}
                Ok(row) => {
                    let row = object(row, &names, &picked).map(|value| Row { at, value });
                    return Some(row.map_err(|fault| at.error(&open.name, fault)));
                }
                Err(error) => {
                    cells = None;
                    return Some(Err(error));
                }
            }
        }
    });
    Ok((titles, Box::new(rows)))
}

/// Returns whether the start of a file is a table although its name does not say so, as spreadsheets save them as
/// `.txt`: it begins with a header, and the next rows have as many cells.
pub(super) fn is_table(name: &Path, start: &[u8], pick: Pick<'_>) -> bool {
    let line = start.split(|byte| b"\r\n".contains(byte)).next().unwrap_or_default();
    DELIMITERS
        .into_iter()
        .filter(|sign| line.contains(sign))
        .any(|delimiter| {
            let dialect = Dialect::new(delimiter);
            let first = head(name, line, dialect).pop().unwrap_or_default();
            // In a sentence, a space follows a comma.
            if first.len() < 2 || first.iter().any(|cell| cell.starts_with(b" ")) || !is_picked(&names(&first), pick) {
                return false;
            }
            let rows = head(name, start, dialect);
            // The last row may be cut off.
            rows.len() > 2 && rows[..rows.len() - 1].iter().all(|row| row.len() == first.len())
        })
}

impl Dialect {
    fn new(delimiter: u8) -> Self {
        Self {
            delimiter,
            is_spaced: false,
            is_single: false,
        }
    }
}

fn head(name: &Path, start: &[u8], dialect: Dialect) -> Vec<Vec<Vec<u8>>> {
    let mut cells = Cells::new(name, Box::new(Cursor::new(start.to_vec())), dialect);
    iter::from_fn(|| cells.row().ok()?).take(HEAD).collect()
}

/// Finds the delimiter and the row that has the wanted columns. If no row has, returns the one that most looks like a
/// header, for the message.
fn header(name: &Path, start: &[u8], pick: Pick<'_>) -> Header {
    let own = if extension(name) == "tsv" { b'\t' } else { b',' };
    let mut candidates = Vec::new();
    for delimiter in iter::once(own).chain(DELIMITERS) {
        let plain = Dialect::new(delimiter);
        let spaced = Dialect {
            is_spaced: true,
            ..plain
        };
        let (rows, raw) = (head(name, start, spaced), head(name, start, plain));
        // A title has fewer cells than the header, or a blank row below it. Otherwise the first row is the header, and
        // a later row only happens to have a word such as "text".
        let (mut widest, mut is_after_blank) = (0, false);
        for (above, row) in rows.iter().enumerate() {
            let width = row.iter().filter(|cell| !cell.trim_ascii().is_empty()).count();
            // The column in which pandas numbers the rows has no name.
            let width = width + usize::from(width + 1 == row.len() && row[0].is_empty());
            if is_filler(row) {
                is_after_blank = true;
                continue;
            }
            let has_space = |cell: &Vec<u8>| cell.starts_with(b" ");
            let others = raw.get(above).and_then(|row| row.get(1..)).unwrap_or_default();
            let is_spaced = !others.is_empty() && others.iter().all(has_space);
            // Below other rows, spaces after the delimiters show a sentence.
            if (width > widest || is_after_blank) && (widest == 0 || !is_spaced) {
                let (dialect, names) = (Dialect { is_spaced, ..plain }, names(row));
                candidates.push((width, Header { dialect, above, names }));
            }
            is_after_blank = false;
            widest = if row[0].starts_with(b"#") {
                widest
            } else {
                widest.max(width)
            };
        }
    }
    let rank = |(width, header): &(usize, Header)| {
        // A spreadsheet fills up the row of a title with empty cells.
        let may_be_title = *width == 1 && header.names.len() > 1 && !header.names[0].is_empty();
        let is_picked = is_picked(&header.names, pick);
        let is_doubtful = may_be_title || (!is_picked && *width == 1);
        (!is_picked, is_doubtful, header.above, usize::MAX - width)
    };
    let best = candidates.into_iter().min_by_key(rank);
    best.map_or_else(
        || Header {
            dialect: Dialect::new(own),
            above: 0,
            names: Vec::new(),
        },
        |(_, header)| header,
    )
}

fn is_picked(names: &[String], pick: Pick<'_>) -> bool {
    pick(&names.iter().map(String::as_str).collect::<Vec<_>>()).is_ok()
}

fn names(row: &[Vec<u8>]) -> Vec<String> {
    // In files that were joined, a repeated header has a byte-order mark.
    let name = |cell: &Vec<u8>| UTF_8.decode_with_bom_removal(cell).0.trim().to_owned();
    row.iter().map(name).collect()
}

/// Returns whether a row is blank, the fence of a table that was pasted from Markdown, or Excel's line `sep=;`.
fn is_filler(row: &[Vec<u8>]) -> bool {
    let mut filled = row.iter().map(|cell| cell.trim_ascii()).filter(|cell| !cell.is_empty());
    let is_mark = |cell: &[u8]| {
        matches!(
            cell,
            b"```" | b"```csv" | b"```tsv" | b"sep=" | [b's', b'e', b'p', b'=', _]
        )
    };
    filled.next().is_none_or(is_mark) && filled.next().is_none()
}

/// Returns whether a row repeats the header, as in files that were joined.
fn is_header_again(row: &[Vec<u8>], header: &[String]) -> bool {
    let is_same = |(cell, name): (&Vec<u8>, &String)| cell.trim_ascii() == name.as_bytes();
    row.len() > 1 && row.len() == header.len() && row.iter().zip(header).skip(1).all(is_same) && {
        names(&row[..1])[0].trim_matches('"') == header[0]
    }
}

fn object(mut row: Vec<Vec<u8>>, names: &[String], picked: &[usize]) -> Result<Json, String> {
    let is_long = row.iter().skip(names.len()).any(|cell| !cell.trim_ascii().is_empty());
    // Some programs leave out empty cells at the end of a row. A word in such a row may be the rest of a broken one.
    let has_words = || {
        row.iter()
            .flatten()
            .any(|byte| byte.is_ascii_alphabetic() || !byte.is_ascii())
    };
    if is_long || (picked.iter().all(|at| *at >= row.len()) && has_words()) {
        return Err(format!(
            "the header has {} columns, and this row has {}: put quotation marks around a text with a delimiter or a line break",
            names.len(),
            row.len()
        ));
    }
    let field = |at: &usize| {
        let text = utf8(row.get_mut(*at).map(mem::take).unwrap_or_default())?;
        Ok((names[*at].clone(), Json::Text(text)))
    };
    Ok(Json::Object(picked.iter().map(field).collect::<Result<_, String>>()?))
}

/// Splits a file into rows of cells.
struct Cells {
    name: PathBuf,
    reader: Reader,
    dialect: Dialect,
    line: u64,
    /// Number of bytes of the current row.
    size: usize,
}

impl Cells {
    fn new(name: &Path, reader: Reader, dialect: Dialect) -> Self {
        Self {
            name: name.to_owned(),
            reader,
            dialect,
            line: 1,
            size: 0,
        }
    }

    /// Returns the next row. After an error, nobody knows where the next row begins.
    fn row(&mut self) -> Result<Option<Vec<Vec<u8>>>, SourceError> {
        let (at, mut row) = (At("line", self.line), Vec::new());
        self.size = 0;
        let read = self.peek().and_then(|first| {
            let mut goes_on = first.is_some();
            while goes_on {
                let mut cell = Vec::new();
                goes_on = self.cell(&mut cell, row.is_empty())?;
                row.push(cell);
                if row.len() > MAX_CELLS {
                    return Err(fault(format!("this row has more than {MAX_CELLS} cells")));
                }
            }
            Ok(first.map(|_| row))
        });
        read.map_err(|error| match error.downcast::<Fault>() {
            Ok(Fault(fault)) => at.error(&self.name, fault),
            Err(error) => SourceError::io(&self.name, error),
        })
    }

    /// Reads a cell, and returns whether its row has another.
    fn cell(&mut self, cell: &mut Vec<u8>, is_first: bool) -> io::Result<bool> {
        let delimiter = self.dialect.delimiter;
        if self.dialect.is_spaced && !is_first {
            self.skip(b' ')?;
        }
        let mut end = if self.dialect.is_single { b'\n' } else { delimiter };
        if self.skip(b'"')? {
            self.quoted(cell)?;
            end = if self.peek()? == Some(delimiter) {
                delimiter
            } else {
                end
            };
        }
        let stop = self.until([end, b'\n', b'\r'], cell)?;
        if stop == Some(b'\r') {
            self.skip(b'\n')?;
        }
        self.line += u64::from(matches!(stop, Some(b'\r' | b'\n')));
        Ok(stop == Some(delimiter))
    }

    /// Reads up to the quotation mark that closes a cell.
    fn quoted(&mut self, cell: &mut Vec<u8>) -> io::Result<()> {
        let first = self.line;
        let unclosed = |what: String| {
            fault(format!(
                "a cell begins with a quotation mark, {what}, so the rest of the file cannot be read: put quotation marks around that cell, and write those in it twice (\"\")"
            ))
        };
        loop {
            match self.until(*b"\"\n\n", cell)? {
                None => return Err(unclosed("which is never closed".to_owned())),
                Some(b'\n') => {
                    self.line += 1;
                    cell.push(b'\n');
                }
                _ if self.skip(b'"')? => cell.push(b'"'),
                _ => break,
            }
        }
        // Within one line, pandas drops the marks and reads on, as in: "Wait," she said.
        match self.peek()? {
            None | Some(b'\r' | b'\n') => Ok(()),
            Some(next) if next == self.dialect.delimiter => Ok(()),
            _ if cell.ends_with(b"\\") => Err(unclosed("and has another after a backslash (\\\")".to_owned())),
            _ if self.line > first => Err(unclosed(format!("and the next is within a cell in line {}", self.line))),
            _ => Ok(()),
        }
    }

    /// Adds to `cell` the bytes before the next of `stops`, and reads that one, too.
    fn until(&mut self, stops: [u8; 3], cell: &mut Vec<u8>) -> io::Result<Option<u8>> {
        loop {
            let buffer = self.reader.fill_buf()?;
            let found = memchr3(stops[0], stops[1], stops[2], buffer);
            let (stop, length) = (found.map(|at| buffer[at]), found.unwrap_or(buffer.len()));
            self.size += length + usize::from(found.is_some());
            if self.size > MAX_ROW_BYTES {
                return Err(fault(format!("{}. Or is a quotation never closed?", too_large())));
            }
            cell.try_reserve(length + 1)?;
            cell.extend_from_slice(&buffer[..length]);
            self.reader.consume(length + usize::from(found.is_some()));
            if found.is_some() || length == 0 {
                return Ok(stop);
            }
        }
    }

    fn peek(&mut self) -> io::Result<Option<u8>> {
        Ok(self.reader.fill_buf()?.first().copied())
    }

    /// Reads the next byte if it is `byte`.
    fn skip(&mut self, byte: u8) -> io::Result<bool> {
        let is_next = self.peek()? == Some(byte);
        self.reader.consume(usize::from(is_next));
        Ok(is_next)
    }
}

/// A fault of the table itself, as opposed to one of the disk.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Fault(String);

fn fault(text: String) -> io::Error {
    io::Error::other(Fault(text))
}
