//! Divides a file into *spans*: ranges of bytes that give their documents without the rest of the file. A span is a
//! megabyte of JSON lines, or the text's column in one row group of a Parquet file.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;

use parquet::file::metadata::ParquetMetaDataReader;
use serde::{Deserialize, Serialize};

use super::chunks::{self, Column};
use super::documents::{failed, objects, of_rows};
use super::file::{Reading, SourceError, kind};
use super::hub;
use super::item::Items;
use super::row::{guarded, in_header};

/// The least size of a span of JSON lines, in bytes.
const LINES: u64 = 1 << 20;
/// The largest size of a span in bytes. A member fetches at least one span for each block.
pub(crate) const MAX_SPAN_BYTES: u64 = 32 << 20;

/// How the spans of a file are read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    JsonLines,
    Parquet(Column),
}

impl Format {
    /// Returns the documents in the bytes of a span.
    pub fn items(&self, name: &Path, bytes: Vec<u8>, how: &Reading) -> Items {
        match self {
            Self::JsonLines => of_rows(name, objects(name, Box::new(Cursor::new(bytes)), how), how),
            Self::Parquet(column) => (column.rows(name, bytes)).map_or_else(failed, |rows| of_rows(name, rows, how)),
        }
    }
}

/// Returns whether the name of a file shows a format with spans.
pub(crate) fn has_spans(name: &Path) -> bool {
    [".parquet", ".jsonl", ".ndjson"].contains(&kind(name).as_str())
}

/// Returns the format and the spans of the file at `path`.
pub(crate) fn divide(name: &Path, path: &Path, how: &Reading) -> Result<(Format, Vec<Range<u64>>), SourceError> {
    let file = File::open(path).map_err(|error| SourceError::io(path, error))?;
    let size = file.metadata().map_err(|error| SourceError::io(path, error))?.len();
    let (format, spans) = if kind(name) == ".parquet" {
        let found = guarded(|| {
            let footer = ParquetMetaDataReader::new().parse_and_finish(&file);
            Column::find(&footer.map_err(|error| error.to_string())?, how)
        });
        let (column, spans) = found.map_err(|fault| in_header(name, fault))?;
        (Format::Parquet(column), spans)
    } else {
        (
            Format::JsonLines,
            lines(file, size).map_err(|error| SourceError::io(path, error))?,
        )
    };
    must_suit(&spans, size).map_err(|fault| in_header(name, fault))?;
    Ok((format, spans))
}

/// Checks that anybody can fetch the spans of a remote file of `size` bytes. Downloads only its end.
pub(crate) fn probe(name: &Path, url: &str, size: u64, how: &Reading) -> Result<(), SourceError> {
    let end = |len: u64| hub::public::end_of(name, url, size, len);
    if kind(name) != ".parquet" {
        return end(1).map(drop);
    }
    let footer = chunks::footer(end)?;
    let found = guarded(|| must_suit(&Column::find(&chunks::decode(&footer)?, how)?.1, size));
    found.map_err(|fault| in_header(name, fault))
}

fn must_suit(spans: &[Range<u64>], size: u64) -> Result<(), String> {
    let sizes = || spans.iter().map(|span| span.end - span.start);
    if !spans
        .iter()
        .flat_map(|span| [span.start, span.end])
        .chain([size])
        .is_sorted()
    {
        Err("its row groups are out of order".to_owned())
    } else if sizes().max() > Some(MAX_SPAN_BYTES) {
        Err(format!(
            "a row group or line has more than {} MiB of text, too much to stream",
            MAX_SPAN_BYTES >> 20
        ))
    } else if size > MAX_SPAN_BYTES && sizes().sum::<u64>() < size / 8 {
        Err("less than an eighth of it is text, too little to stream".to_owned())
    } else {
        Ok(())
    }
}

fn lines(file: File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let (mut file, mut spans, mut start) = (BufReader::new(file), Vec::new(), 0);
    while start < size {
        let end = file.seek(SeekFrom::Start(size.min(start + LINES)))? + file.skip_until(b'\n')? as u64;
        spans.push(start..end);
        start = end;
    }
    Ok(spans)
}
