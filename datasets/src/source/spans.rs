//! Divides a file into *spans*: ranges of bytes that give their documents without the rest of the file. A span is about a
//! megabyte of JSON lines, or of the pages that hold the text's column in one row group of a Parquet file.
//!
//! The spans of compressed lines count unpacked bytes. To reach one, a reader unpacks the file from its start.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;

use encoding_rs::UTF_8;
use flate2::bufread::MultiGzDecoder;
use serde::{Deserialize, Serialize};

use super::chunks::{self, Column};
use super::documents::{failed, is_record, of_rows};
use super::file::{Reading, SourceError, extension, is_compressed, kind};
use super::hub::{Listed, Origin, Undelivered};
use super::item::Items;
use super::pages::{PageHeader, skip};
use super::row::{guarded, in_header};
use super::signatures::{GZIP, is_zstd};
use super::stream::BUFFER;
use super::{objects, second_rules};
use crate::rules::Rules;

/// The least size of a span in bytes, unless its file or row group ends.
const LEAST_SPAN_BYTES: u64 = 1 << 20;
/// The largest size of a span in bytes. A member fetches at least one span for each block.
pub(crate) const MAX_SPAN_BYTES: u64 = 32 << 20;
/// The largest file of compressed lines, and the most that is unpacked of it. A member fetches about one in each round.
pub(crate) const MAX_PACKED_BYTES: u64 = 1 << 30;
pub(crate) const MAX_UNPACKED_BYTES: u64 = 16 << 30;
/// So many bytes hold the header of a page, or a whole block of zstd.
const HEAD_BYTES: u64 = 256 << 10;

/// The bytes of a range of a file.
pub type Opened<'a> = io::Result<Box<dyn Read + 'a>>;

/// How the spans of a file are read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Format {
    JsonLines,
    /// JSON lines in gzip or zstd, with their unpacked size.
    PackedLines(u64),
    Parquet(Column),
}

/// The format of a file, and the ranges that have its text.
pub(crate) type Outline = (Format, Vec<Range<u64>>);

impl Format {
    pub fn is_packed(&self) -> bool {
        matches!(self, Self::PackedLines(_))
    }

    /// Whether a file with this name can have this format. Voters sample compressed files less, so no other may pass for one.
    pub fn suits(&self, name: &str) -> bool {
        !self.is_packed() || is_compressed(Path::new(name))
    }

    /// Returns the documents that the bytes of a span give by `rules`.
    pub fn items(&self, rules: Rules, name: &Path, bytes: Vec<u8>, how: &Reading) -> Items {
        let rows = match self {
            Self::Parquet(column) => column.rows(name, bytes),
            _ if rules <= Rules::Second => Ok(second_rules::rows(bytes, is_record(how))),
            _ => Ok(objects::rows(name, Box::new(Cursor::new(bytes)), is_record(how))),
        };
        rows.map_or_else(failed, |rows| of_rows(name, rows, how))
    }

    /// Returns a range of spans in a file of `size` bytes. `open` takes a range of the stored bytes, and the byte at which
    /// reading will probably end.
    pub fn open<'a>(
        &self,
        size: u64,
        range: Range<u64>,
        open: impl FnOnce(Range<u64>, u64) -> Opened<'a>,
    ) -> Opened<'a> {
        let Self::PackedLines(unpacked_size) = self else {
            return open(range.clone(), range.end);
        };
        let share = (range.end as f64 / *unpacked_size as f64 + 0.01).min(1.0);
        let mut reader = unpack(open(0..size, (share * size as f64) as u64 + HEAD_BYTES)?)?;
        skip(&mut reader, range.start)?;
        Ok(Box::new(reader.take(range.end - range.start)))
    }

    /// Appends the spans in `range`, whose bytes `reader` gives. After an error, `spans` has those before the fault.
    pub fn cut(&self, reader: impl Read, range: Range<u64>, spans: &mut Vec<Range<u64>>) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(BUFFER, reader).take(range.end - range.start);
        let first = spans.len();
        while !reader.fill_buf()?.is_empty() {
            let mut start = range.end - reader.limit();
            if let Self::Parquet(_) = self {
                let page = PageHeader::read(&mut reader)?;
                skip(&mut reader, page.body_bytes)?;
                if !page.is_plain {
                    // The dictionary is the chunk's first page.
                    spans.truncate(first);
                    start = range.start;
                } else if spans.len() > first
                    && let Some(short) = spans.pop_if(|last| len(last) < LEAST_SPAN_BYTES)
                {
                    start = short.start;
                }
            } else {
                io::copy(&mut reader.by_ref().take(LEAST_SPAN_BYTES), &mut io::sink())?;
                reader.skip_until(b'\n')?;
            }
            spans.push(start..range.end - reader.limit());
        }
        Ok(())
    }
}

pub(crate) fn len(range: &Range<u64>) -> u64 {
    range.end - range.start
}

/// Returns whether an error comes from the bytes of a file, and not from the disk or the network.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.raw_os_error().is_none()
        && !error
            .get_ref()
            .is_some_and(|inner| inner.is::<Undelivered>() || inner.is::<SourceError>())
}

/// Unpacks a stranger's file. zstd keeps its default limit of 128 MiB for the window.
fn unpack<'a>(mut reader: impl Read + 'a) -> Opened<'a> {
    let mut start = Vec::new();
    reader.by_ref().take(8).read_to_end(&mut start)?;
    let whole = BufReader::with_capacity(BUFFER, Cursor::new(start.clone()).chain(reader));
    if start.starts_with(GZIP) {
        Ok(Box::new(MultiGzDecoder::new(whole)))
    } else if is_zstd(&start) {
        Ok(Box::new(zstd::Decoder::with_buffer(whole)?))
    } else {
        Ok(Box::new(whole))
    }
}

/// Opens a range of a file on this machine.
pub fn open_local(path: &Path, range: Range<u64>) -> Opened<'static> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(range.start))?;
    Ok(Box::new(file.take(len(&range))))
}

/// Checks that the name and the size of a file allow spans. `is_legacy` stands for the rules of protocol 18.
pub(crate) fn must_have_spans(file: &Listed, is_legacy: bool) -> Result<(), &'static str> {
    let name = Path::new(&file.name);
    if [".parquet", ".jsonl", ".ndjson"].contains(&kind(name).as_str()) {
        Ok(())
    } else if !["json", "jsonl", "ndjson"].contains(&extension(name).as_str()) {
        Err("only Parquet and JSON lines can be streamed")
    } else if is_legacy {
        Err("a run of protocol 18 streams only .parquet, .jsonl and .ndjson")
    } else if is_compressed(name) && file.bytes > MAX_PACKED_BYTES {
        Err("it is compressed and larger than 1 GiB, too much for a member to fetch in each round")
    } else {
        Ok(())
    }
}

/// Finds the text in a file. `part` takes a first byte and a length, and returns those bytes.
pub(crate) fn outline(
    file: &Listed,
    how: &Reading,
    part: impl Fn(u64, u64) -> Result<Vec<u8>, SourceError>,
) -> Result<Outline, SourceError> {
    let name = Path::new(&file.name);
    let whole = |format, size| Ok((format, Vec::from_iter(Some(0..size))));
    if is_compressed(name) {
        return whole(Format::PackedLines(MAX_UNPACKED_BYTES), MAX_UNPACKED_BYTES);
    } else if kind(name) != ".parquet" {
        return whole(Format::JsonLines, file.bytes);
    }
    let footer = chunks::footer(|len| part(file.bytes.saturating_sub(len), len))?;
    let found = guarded(|| Column::find(&chunks::decode(&footer)?, how));
    let (column, chunks) = found.map_err(|fault| in_header(name, fault))?;
    let borders = chunks.iter().flat_map(|chunk| [chunk.start, chunk.end]);
    if !borders.chain([file.bytes]).is_sorted() {
        return Err(in_header(name, "its row groups are out of order"));
    }
    Ok((Format::Parquet(column), chunks))
}

/// Returns the format and the spans of the file at `path`. Adds to `faults` why a part of it is left out.
pub(crate) fn divide(
    file: &Listed,
    path: &Path,
    how: &Reading,
    is_legacy: bool,
    faults: &mut Vec<SourceError>,
) -> Result<Outline, SourceError> {
    let name = Path::new(&file.name);
    let part = |from, len| {
        let mut bytes = Vec::new();
        let read = open_local(path, from..from + len).and_then(|mut part| part.read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| SourceError::io(path, error))
    };
    let (mut format, ranges) = outline(file, how, part)?;
    let mut spans = Vec::new();
    for range in ranges {
        if is_legacy && format != Format::JsonLines {
            spans.push(range);
            continue;
        }
        let reader = format.open(file.bytes, range.clone(), |stored, _| open_local(path, stored));
        match reader.and_then(|reader| format.cut(reader, range, &mut spans)) {
            Err(error) if is_damage(&error) => faults.push(in_header(name, format!("the file is damaged: {error}"))),
            cut => cut.map_err(|error| SourceError::io(path, error))?,
        }
    }
    if is_legacy {
        must_suit_legacy(file, &spans)?;
    }
    if let Format::PackedLines(size) = &mut format {
        *size = spans.last().map_or(0, |last| last.end);
    }
    faults.extend(
        spans
            .extract_if(.., |span| len(span) > MAX_SPAN_BYTES)
            .map(|_| too_large(file, "page or line")),
    );
    Ok((format, spans))
}

fn too_large(file: &Listed, what: &str) -> SourceError {
    let fault = format!(
        "a {what} has more than {} MiB of text, too much to stream",
        MAX_SPAN_BYTES >> 20
    );
    in_header(file.name.as_ref(), fault)
}

fn must_suit_legacy(file: &Listed, spans: &[Range<u64>]) -> Result<(), SourceError> {
    if spans.iter().any(|span| len(span) > MAX_SPAN_BYTES) {
        Err(too_large(file, "row group or line"))
    } else if file.bytes > MAX_SPAN_BYTES && spans.iter().map(len).sum::<u64>() < file.bytes / 8 {
        Err(in_header(
            file.name.as_ref(),
            "less than an eighth of it is text, too little to stream",
        ))
    } else {
        Ok(())
    }
}

/// The properties of a file that decide how many bytes a member fetches for its text.
pub(crate) struct Access {
    pub is_packed: bool,
    /// The share of the file's bytes that lie in spans.
    pub text_share: f64,
    /// The mean bytes that a request fetches beside the wanted ones.
    pub excess_bytes: u64,
}

/// Checks that anybody can fetch the spans of a remote file. Downloads only small parts of it.
pub(crate) fn probe(file: &Listed, origin: &Origin, how: &Reading, is_legacy: bool) -> Result<Access, SourceError> {
    let (format, ranges) = outline(file, how, |from, len| origin.part(file, from, len))?;
    if !matches!(format, Format::Parquet(_)) {
        origin.part(file, file.bytes.saturating_sub(1), 1)?;
        if format.is_packed() || extension(file.name.as_ref()) == "json" {
            must_be_lines(&origin.part(file, 0, HEAD_BYTES)?).map_err(|fault| in_header(file.name.as_ref(), fault))?;
        }
        return Ok(Access {
            is_packed: format.is_packed(),
            text_share: 1.0,
            excess_bytes: if format.is_packed() {
                file.bytes / 2
            } else {
                file.bytes.min(LEAST_SPAN_BYTES)
            },
        });
    }
    let largest = ranges
        .iter()
        .max_by_key(|chunk| len(chunk))
        .cloned()
        .unwrap_or_default();
    let mut span_bytes = len(&largest);
    if is_legacy {
        must_suit_legacy(file, &ranges)?;
    } else if span_bytes > LEAST_SPAN_BYTES
        && let Ok(page) = PageHeader::read(&mut &origin.part(file, largest.start, HEAD_BYTES)?[..])
    {
        span_bytes = LEAST_SPAN_BYTES.next_multiple_of(page.body_bytes.max(1));
        if span_bytes > MAX_SPAN_BYTES {
            return Err(too_large(file, "page"));
        }
    }
    Ok(Access {
        is_packed: false,
        text_share: ranges.iter().map(len).sum::<u64>() as f64 / file.bytes as f64,
        excess_bytes: span_bytes,
    })
}

/// Checks that the `head` of a file can be unpacked, and that its first two lines begin objects.
fn must_be_lines(head: &[u8]) -> Result<(), String> {
    let mut text = Vec::new();
    let read = unpack(head).and_then(|reader| reader.take(HEAD_BYTES).read_to_end(&mut text));
    if let (Err(error), []) = (read, &text[..]) {
        return Err(format!("members could not unpack it: {error}"));
    }
    let (text, _) = UTF_8.decode_with_bom_removal(&text);
    let lines = text.lines().map(str::trim_ascii).filter(|line| !line.is_empty());
    if lines.take(2).any(|line| !line.starts_with('{')) {
        return Err("only JSON with one object in each line can be streamed".to_owned());
    }
    Ok(())
}
