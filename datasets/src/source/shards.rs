//! Reads files that hold many small texts: tar archives, as WebDataset writes them, and MosaicML's MDS shards.

use std::io::{self, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;

use serde::Deserialize;

use super::file::{Reader, SourceError, whole};
use super::row::{At, Pick, Row, Rows, in_header, object};
use crate::json::Json;

/// Number of files that the thread for a tar archive may read before the caller takes them.
const WAITING: usize = 16;
/// Number of bytes of a file that this thread hands on at once.
const PIECE: usize = 1 << 20;

/// A file in an archive: its path there, and its bytes.
type Member = io::Result<(PathBuf, Reader)>;

/// Returns the files in a tar archive. The caller must drop each before it takes the next.
pub(super) fn tar(reader: Reader) -> impl Iterator<Item = Member> {
    // The files of an archive borrow from the archive, so an iterator over them cannot be returned. Instead, a thread
    // reads them and sends their bytes.
    let (sender, receiver) = mpsc::sync_channel(WAITING);
    thread::spawn(move || {
        if let Err(error) = members(reader, &sender) {
            // Sending fails if nobody takes the files any more. Then nobody needs the error.
            let _ = sender.send(Err(error));
        }
    });
    receiver.into_iter()
}

fn members(reader: Reader, sender: &SyncSender<Member>) -> io::Result<()> {
    for member in tar::Archive::new(reader).entries()? {
        let mut member = member?;
        if !member.header().entry_type().is_file() {
            continue;
        }
        let (path, mut left) = (member.path()?.into_owned(), member.size());
        let mut piece = |left: &mut u64| {
            let mut bytes = vec![0; (*left).min(PIECE as u64) as usize];
            *left -= bytes.len() as u64;
            member.read_exact(&mut bytes).map(|()| bytes)
        };
        let (more, rest) = mpsc::sync_channel(1);
        let first = Cursor::new(piece(&mut left)?);
        let reader: Reader = match left {
            0 => Box::new(first),
            _ => Box::new(BufReader::with_capacity(PIECE, Pieces { now: first, rest })),
        };
        if sender.send(Ok((path, reader))).is_err() {
            break;
        }
        while left > 0 && more.send(piece(&mut left)?).is_ok() {}
    }
    Ok(())
}

/// Reads a large file of an archive as its pieces arrive.
struct Pieces {
    now: Cursor<Vec<u8>>,
    rest: Receiver<Vec<u8>>,
}

impl Read for Pieces {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.now.position() == self.now.get_ref().len() as u64 {
            self.now = Cursor::new(self.rest.recv().unwrap_or_default());
        }
        self.now.read(buffer)
    }
}

/// The header of an MDS shard, which describes the columns of its samples.
#[derive(Deserialize)]
struct Columns {
    column_names: Vec<String>,
    column_encodings: Vec<String>,
    /// For each column, the size of its values in bytes, or `None` if it varies.
    column_sizes: Vec<Option<usize>>,
}

/// Reads the picked columns of an MDS shard.
///
/// ```text
/// shard    number of samples n, u32 LE; n + 1 offsets of samples in the shard, u32 LE; the description of the columns,
///          in JSON; samples
/// sample   the size of each value in a column without a fixed size, u32 LE; the values
/// ```
pub(super) fn mds(name: &Path, reader: Reader, pick: Pick<'_>) -> Result<Rows, SourceError> {
    let bytes = whole(name, reader)?;
    let damaged = || in_header(name, "not an MDS shard, or a damaged one");
    let count = number(&bytes, 0).ok_or_else(damaged)?;
    let offsets = (0..=count)
        .map(|i| number(&bytes, 4 + 4 * i))
        .collect::<Option<Vec<usize>>>();
    let offsets = offsets.ok_or_else(damaged)?;
    let header = bytes.get(4 + 4 * offsets.len()..offsets[0]).ok_or_else(damaged)?;
    let columns: Columns = serde_json::from_slice(header).map_err(|_| damaged())?;
    let names: Vec<&str> = columns.column_names.iter().map(String::as_str).collect();
    let picked = pick(&names).map_err(|fault| in_header(name, fault))?;
    let name = name.to_owned();
    let samples = (0..count).map(move |i| {
        let field = |column: &usize| {
            let (title, sample) = (&columns.column_names[*column], bytes.get(offsets[i]..offsets[i + 1]));
            let value = sample.and_then(|sample| value_at(sample, &columns.column_sizes, *column));
            let value = value.and_then(|value| match columns.column_encodings.get(*column) {
                Some(encoding) if encoding == "json" => serde_json::from_slice(value).ok(),
                _ => String::from_utf8(value.to_vec()).ok().map(Json::Text),
            });
            (
                title.clone(),
                value.ok_or_else(|| format!("{title:?} is not text, or damaged")),
            )
        };
        let at = At("sample", i as u64 + 1);
        let value = object(picked.iter().map(field)).map_err(|fault| at.error(&name, fault))?;
        Ok(Row { at, value })
    });
    Ok(Box::new(samples))
}

fn number(bytes: &[u8], at: usize) -> Option<usize> {
    let bytes = bytes.get(at..at.checked_add(4)?)?;
    Some(u32::from_le_bytes(bytes.try_into().ok()?) as usize)
}

/// Returns the bytes of one column of a sample.
fn value_at<'a>(sample: &'a [u8], sizes: &[Option<usize>], column: usize) -> Option<&'a [u8]> {
    let mut start = 4 * sizes.iter().filter(|size| size.is_none()).count();
    let mut next_size = 0;
    for (at, size) in sizes.iter().enumerate() {
        let size = match size {
            Some(size) => *size,
            None => {
                next_size += 4;
                number(sample, next_size - 4)?
            }
        };
        let end = start.checked_add(size)?;
        if at == column {
            return sample.get(start..end);
        }
        start = end;
    }
    None
}
