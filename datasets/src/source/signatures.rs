//! Recognizes files by their first bytes, whatever their names say.

use std::path::Path;

use super::file::{SourceError, extension};

/// The first bytes of compressed files that Murmur can read.
pub(super) const GZIP: &[u8] = b"\x1f\x8b\x08";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";

/// The first bytes of common files that give neither text nor tokens, each with a description for the error message.
/// Compressed text is decompressed before this check. So a file that still looks compressed was compressed twice, or
/// holds tokens, which are never decompressed.
const UNREADABLE: [(&[u8], &str); 17] = [
    (GZIP, "compressed twice, or a compressed file of tokens; decompress it"),
    (ZSTD, "compressed twice, or a compressed file of tokens; decompress it"),
    (
        b"PAR1",
        "a Parquet file that is compressed as a whole, in an archive or in a pipe; save it as a file of its own",
    ),
    (
        b"\x93NUMPY",
        "an array of NumPy; write its tokens to a .bin file: array.astype('uint16').tofile('tokens.bin')",
    ),
    (
        b"version https://git-lfs",
        "only the pointer that git-lfs left for a file; run git lfs pull",
    ),
    (b"%PDF-", "a PDF file; convert it with pdftotext"),
    (
        b"PK\x03\x04",
        "a zip archive, an office document or a model of PyTorch; unpack it, or save it as CSV or as text",
    ),
    (b"FEA1", "in the first version of Feather; save it again with pandas"),
    (b"\xd0\xcf\x11\xe0", "an old office document; save it as CSV or as text"),
    (b"\xfd7zXZ", "compressed with xz; decompress it"),
    (b"\x04\x22\x4d\x18", "compressed with lz4; decompress it"),
    (b"7z\xbc\xaf", "a 7z archive; unpack it"),
    (b"Rar!\x1a\x07", "a RAR archive; unpack it"),
    (b"SQLite format 3", "a database of SQLite; export its text"),
    (b"\x89PNG", "an image, not text"),
    (b"\xff\xd8\xff", "an image, not text"),
    (b"\x7fELF", "a program, not text"),
];

/// Returns whether a file begins with a frame of zstd, or with one of the 16 kinds of frame that its readers skip.
pub(super) fn is_zstd(start: &[u8]) -> bool {
    start.starts_with(ZSTD) || matches!(start, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..])
}

pub(super) fn is_tar(start: &[u8]) -> bool {
    let magic = start.get(257..).unwrap_or_default();
    magic.starts_with(b"ustar\0") || magic.starts_with(b"ustar  \0")
}

/// Refuses a file that is known to give neither text nor tokens. `start` are its first bytes.
pub(super) fn must_be_readable(path: &Path, start: &[u8]) -> Result<(), SourceError> {
    let is_bzip2 = start.starts_with(b"BZh") && start.get(4..10) == Some(b"1AY&SY");
    match UNREADABLE.iter().find(|(first, _)| start.starts_with(first)) {
        Some((_, kind)) => refuse(path, kind),
        None if is_bzip2 => refuse(path, "compressed with bzip2; decompress it"),
        None => Ok(()),
    }
}

/// Refuses a file that would pass for text, or fail with a misleading message. `start` are its first bytes.
pub(super) fn must_be_text(path: &Path, start: &[u8]) -> Result<(), SourceError> {
    let first = start.trim_ascii_start().get(..14).unwrap_or_default();
    let is_page = first.eq_ignore_ascii_case(b"<!doctype html") && !extension(path).contains("htm");
    match start {
        [1..=255, 0, 1..=255, 0, ..] | [0, 1..=255, 0, 1..=255, ..] => refuse(
            path,
            "not UTF-8 text: if it is UTF-16 without a byte-order mark, convert it with iconv; if it has tokens, name it .bin",
        ),
        _ if start.starts_with(b"{\\rtf") => refuse(path, "formatted text (RTF); save it as plain text"),
        _ if is_page => refuse(
            path,
            "a web page: download the raw file that it shows. To train on the page itself, name it .html",
        ),
        _ => Ok(()),
    }
}

fn refuse(path: &Path, kind: &'static str) -> Result<(), SourceError> {
    let path = path.to_owned();
    Err(SourceError::NotText { path, kind })
}
