//! Opens a file as a stream of bytes: decompresses it, and converts its text to UTF-8.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;

use super::file::{Reader, SourceError};
use super::signatures::{GZIP, is_zstd, must_be_readable};

/// Size of the read buffer in bytes, and of the start of a file that shows its format.
pub(super) const BUFFER: usize = 64 << 10;

pub(super) fn open(name: &Path, path: &Path) -> Result<Reader, SourceError> {
    let file = File::open(path).map_err(|error| SourceError::io(name, error))?;
    Ok(buffered(file))
}

fn buffered(reader: impl Read + Send + 'static) -> Reader {
    Box::new(BufReader::with_capacity(BUFFER, reader))
}

/// Returns whether a regular file begins with `start`. Pipes are left alone, since bytes read from them would be lost.
pub(super) fn begins_with(path: &Path, start: &[u8]) -> bool {
    let mut found = vec![0; start.len()];
    path.is_file()
        && File::open(path)
            .and_then(|mut file| file.read_exact(&mut found))
            .is_ok()
        && found == start
}

/// Returns the first [`BUFFER`] bytes, however few each read gives, and a reader that still has them.
pub(super) fn peek(name: &Path, mut reader: Reader) -> Result<(Vec<u8>, Reader), SourceError> {
    let mut start = Vec::new();
    let read = reader.by_ref().take(BUFFER as u64).read_to_end(&mut start);
    let rest: Reader = match read {
        Ok(_) => reader,
        Err(error) if start.is_empty() => return Err(SourceError::io(name, error)),
        // The documents before the fault can still be read.
        Err(error) => Box::new(BufReader::new(Failing(Some(error)))),
    };
    Ok((start.clone(), Box::new(Cursor::new(start).chain(rest))))
}

struct Failing(Option<io::Error>);

impl Read for Failing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), Err)
    }
}

/// Decompresses a file, if it is compressed.
pub(super) fn unpacked(name: &Path, mut reader: Reader) -> Result<Reader, SourceError> {
    let failed = |error| SourceError::io(name, error);
    let start = reader.fill_buf().map_err(failed)?;
    if start.starts_with(GZIP) {
        return Ok(buffered(MultiGzDecoder::new(reader)));
    }
    if is_zstd(start) {
        let mut unpacked = zstd::Decoder::with_buffer(reader).map_err(failed)?;
        // `zstd --long=31` needs a window of 2 GiB, the most that the library supports.
        unpacked.window_log_max(31).map_err(failed)?;
        return Ok(buffered(unpacked));
    }
    Ok(reader)
}

/// Converts a text to UTF-8 without a byte-order mark. Refuses files that are known not to be text, even if they were
/// compressed.
pub(super) fn in_utf8(name: &Path, mut reader: Reader) -> Result<Reader, SourceError> {
    let start = reader.fill_buf().map_err(|error| SourceError::io(name, error))?;
    must_be_readable(name, start)?;
    Ok(buffered(decoded(reader)))
}

/// Reads UTF-8, or UTF-16 with a byte-order mark, as UTF-8 without that mark.
pub fn decoded<R: Read>(reader: R) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(reader)
}

/// Opens a text file, which may be compressed or in UTF-16, for reading as UTF-8.
///
/// # Errors
/// The file cannot be read, or is known not to be text.
pub fn open_text(path: &Path) -> Result<impl Read + use<>, SourceError> {
    in_utf8(path, unpacked(path, open(path, path)?)?)
}
