//! Reads texts that another program has turned into tokens: the `.bin` files of nanoGPT, llm.c and Megatron. That
//! program must have used the vocabulary of the run.
//!
//! ```text
//! nanoGPT    tokens, u16 LE; or u32 LE or i64 LE, which their zeros show
//! llm.c      256 numbers, i32 LE, of which the first tells the version; tokens, u16 LE or u32 LE
//! Megatron   tokens; a file .idx beside them tells their size, and where documents end
//! ```

use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::Path;

use super::file::{Document, Documents, MAX_DOCUMENT_BYTES, SourceError, is_compressed, record};
use super::signatures::must_be_readable;
use super::stream::{BUFFER, begins_with};
use crate::rules::Rules;

/// Number of tokens that are read at once from files that do not say where documents end.
const PIECE: usize = 1 << 20;
/// The numbers with which files of llm.c begin, each with the size of a token in bytes.
const LLM_C: [(i32, usize); 2] = [(20_240_520, 2), (20_240_801, 4)];
const LLM_C_HEADER: usize = 1024;
const MEGATRON: &[u8] = b"MMIDIDX\0\0\x01\0\0\0\0\0\0\0";

/// The high half of a token of 4 bytes is below this number, since no vocabulary has 2^20 ids.
const HIGH_HALF: u8 = 16;

pub(super) fn read(rules: Rules, name: &Path, path: &Path) -> Result<Documents, SourceError> {
    let failed = |error| SourceError::io(name, error);
    let file = File::open(path).map_err(failed)?;
    let mut reader = BufReader::with_capacity(1 << 20, file);
    // A compressed file cannot be read with its index. The first rules knew no index of a download.
    let may_have_index = match rules {
        Rules::First => path.extension().is_some_and(|own| own.eq_ignore_ascii_case("bin")),
        _ => !is_compressed(name),
    };
    if may_have_index && begins_with(&path.with_extension("idx"), MEGATRON) {
        return megatron(name, path, reader);
    }
    let mut start = Vec::new();
    let read = reader.by_ref().take(BUFFER as u64).read_to_end(&mut start);
    read.map_err(failed)?;
    must_be_readable(name, &start)?;
    let first = start.first_chunk().map(|first| i32::from_le_bytes(*first));
    let (width, rest) = match LLM_C.iter().find(|(version, _)| first == Some(*version)) {
        Some((_, width)) => (*width, start.split_off(LLM_C_HEADER.min(start.len()))),
        None if rules == Rules::First => (2, start),
        None => (width(name, &start)?, start),
    };
    let size = fs::metadata(path).map_err(failed)?.len();
    if rules != Rules::First && size % width as u64 != 0 {
        let fault = format!("its {size} bytes are no whole number of tokens of {width} bytes. Was it cut short?");
        return Err(record(name, "its end".to_owned(), fault));
    }
    let (name, mut reader) = (name.to_owned(), Some(std::io::Cursor::new(rest).chain(reader)));
    Ok(Box::new(std::iter::from_fn(move || {
        match take(reader.as_mut()?, PIECE, width) {
            Ok(ids) => (!ids.is_empty()).then_some(Ok(Document::Tokens { ids, is_whole: false })),
            Err(error) => {
                reader = None;
                Some(Err(SourceError::io(&name, error)))
            }
        }
    })))
}

/// Returns the size in bytes of the tokens in a file without a header. `start` are its first bytes.
fn width(name: &Path, start: &[u8]) -> Result<usize, SourceError> {
    let is_text = start.iter().all(|byte| *byte >= b' ' || byte.is_ascii_whitespace());
    if is_text && start.len() >= 64 && str::from_utf8(start).map_or_else(|error| error.error_len().is_none(), |_| true)
    {
        return Err(SourceError::NotText {
            path: name.to_owned(),
            kind: "text, and not tokens of 2 bytes or more: name it .txt",
        });
    }
    // No text has one of the first 16 tokens in every second place.
    let is_wide = |width: usize| {
        let is_token = |bytes: &[u8]| bytes[2] < HIGH_HALF && bytes[3..].iter().all(|byte| *byte == 0);
        start.len() >= 8 * width && start.chunks_exact(width).all(is_token)
    };
    let is_blank = start.iter().all(|byte| *byte == 0);
    Ok([8, 4]
        .into_iter()
        .find(|width| !is_blank && is_wide(*width))
        .unwrap_or(2))
}

/// Reads up to `count` tokens of `width` bytes each.
fn take(reader: &mut impl Read, count: usize, width: usize) -> std::io::Result<Vec<u32>> {
    let mut bytes = Vec::new();
    reader.take((count * width) as u64).read_to_end(&mut bytes)?;
    let id = |bytes: &[u8]| bytes.iter().rev().fold(0, |id, &byte| id << 8 | u64::from(byte));
    // An id that does not fit lies outside every vocabulary, and is refused as such.
    let id = |bytes: &[u8]| u32::try_from(id(bytes)).unwrap_or(u32::MAX);
    Ok(bytes.chunks_exact(width).map(id).collect())
}

/// Reads the documents of a Megatron file one after the other. The index tells where each document ends.
///
/// ```text
/// index   `MEGATRON`; type of the tokens, u8; s, the number of sequences, u64 LE; d, the number of documents plus 1,
///         u64 LE; s lengths of sequences in tokens, i32 LE; s offsets of sequences in bytes, i64 LE;
///         d numbers, i64 LE: the first sequence of each document, and at the end the number of all sequences
/// ```
fn megatron(name: &Path, path: &Path, mut reader: BufReader<File>) -> Result<Documents, SourceError> {
    let place = path.with_extension("idx");
    let index = fs::read(&place).map_err(|error| SourceError::io(&place, error))?;
    let damaged = || {
        record(
            &place,
            "its header".to_owned(),
            "damaged, or of a kind that this version cannot read".to_owned(),
        )
    };
    let number = |at: usize, width: usize| {
        let bytes = index.get(at..at.checked_add(width)?)?;
        let value = bytes
            .iter()
            .rev()
            .fold(0, |value: u64, &byte| value << 8 | u64::from(byte));
        usize::try_from(value).ok()
    };
    let width = match index.get(MEGATRON.len()) {
        Some(1) => 1,
        Some(8) => 2,
        Some(4) => 4,
        Some(5) => 8,
        _ => return Err(damaged()),
    };
    let head = MEGATRON.len() + 1;
    let (sequences, documents) = number(head, 8).zip(number(head + 8, 8)).ok_or_else(damaged)?;
    let lengths = head + 16;
    let expected = sequences.checked_mul(12).zip(documents.checked_mul(8));
    let expected = expected.and_then(|(lengths, firsts)| lengths.checked_add(firsts)?.checked_add(head + 16));
    if expected != Some(index.len()) {
        return Err(damaged());
    }
    let firsts = lengths + 12 * sequences;
    let mut sizes = Vec::new();
    for document in 0..documents.saturating_sub(1) {
        let first = number(firsts + 8 * document, 8).ok_or_else(damaged)?;
        let end = number(firsts + 8 * document + 8, 8).filter(|end| (first..=sequences).contains(end));
        let lengths = (first..end.ok_or_else(damaged)?).map(|sequence| number(lengths + 4 * sequence, 4));
        let size = lengths
            .sum::<Option<usize>>()
            .filter(|size| (size * width) as u64 <= MAX_DOCUMENT_BYTES);
        sizes.push(size.ok_or_else(damaged)?);
    }
    let name = name.to_owned();
    let documents = sizes.into_iter().map(move |size| match take(&mut reader, size, width) {
        Ok(ids) if ids.len() == size => Ok(Document::Tokens { ids, is_whole: true }),
        Ok(_) => Err(record(
            &name,
            "its end".to_owned(),
            "it is shorter than its index says".to_owned(),
        )),
        Err(error) => Err(SourceError::io(&name, error)),
    });
    Ok(Box::new(documents))
}
