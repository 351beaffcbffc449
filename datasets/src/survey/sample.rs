//! Copies the beginnings of some files, which stand for a large text.
//!
//! The files are chosen at even steps through the bytes of the text, so a large file is likelier to be among them. A copy is
//! read until it breaks off. That gives the tokens for each byte of the file, whatever its format and compression.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use crate::source::{Place, SourceError, SourceFile, chunks, hub};

/// A sample has at least so many steps, and at most so many. Servers get only the fewest requests.
const STEPS: [u64; 2] = [8, 4096];
/// Bytes that are copied of a file, at least.
const LEAST_HEAD: u64 = 16 << 10;
/// Files that begin with these bytes have an index at their end: Parquet and Arrow.
const INDEXED: [&[u8]; 2] = [b"PAR1", b"ARROW1"];
/// Bytes that are copied of each end of such a file, at least. They must hold some whole pages, or the index.
const INDEXED_END: u64 = 8 << 20;
/// Row groups of Parquet are copied whole up to this size.
const LARGEST_GROUP: u64 = 16 << 20;

pub(super) struct Sample {
    /// Files on this machine.
    pub files: Vec<SourceFile>,
    /// For each file, the bytes of the text for which each of its bytes stands.
    pub weights: Vec<f64>,
    pub is_whole: bool,
}

impl Sample {
    /// Takes about `most` bytes of the files, with copies in `folder`. Returns `None` if the size of a file is unknown.
    pub fn take(files: &[SourceFile], most: u64, folder: &Path) -> Result<Option<Self>, SourceError> {
        let size = |file: &SourceFile| match (&file.place, file.bytes) {
            (Place::There(url), None) => hub::size_of(&file.name, url),
            (_, bytes) => Ok(bytes),
        };
        let Some(sizes) = files.iter().map(size).collect::<Result<Option<Vec<u64>>, _>>()? else {
            return Ok(None);
        };
        let total = sizes.iter().fold(0, |total: u64, size| total.saturating_add(*size));
        let is_remote = files.iter().any(|file| matches!(file.place, Place::There(_)));
        let [fewest, most_steps] = STEPS;
        let steps = (most / (total / files.len().max(1) as u64).max(1))
            .clamp(fewest, if is_remote { fewest } else { most_steps });
        let mut sample = Self {
            files: Vec::new(),
            weights: Vec::new(),
            is_whole: total <= most,
        };
        let (step, mut start) = (total as f64 / steps as f64, 0.0);
        for (index, (file, size)) in files.iter().zip(sizes).enumerate() {
            let hits = ((start + size as f64) / step).round() - (start / step).round();
            start += size as f64;
            let (wanted, stands_for) = match sample.is_whole {
                true => (size, size as f64),
                false if hits > 0.0 => ((hits as u64 * (most / steps)).max(LEAST_HEAD), hits * step),
                false => continue,
            };
            let (copy, bytes) = copy_of(file, size, wanted, &folder.join(format!("{index}.sample")))?;
            sample.files.push(copy);
            sample.weights.push(stands_for / bytes.max(1) as f64);
        }
        Ok(Some(sample))
    }
}

/// Returns a file on this machine with about the first `wanted` bytes of `file`, and the number of those bytes.
fn copy_of(file: &SourceFile, size: u64, wanted: u64, to: &Path) -> Result<(SourceFile, u64), SourceError> {
    let mut copy = SourceFile {
        name: file.name.clone(),
        bytes: Some(size),
        place: Place::Here(to.to_owned()),
    };
    if wanted >= size {
        match &file.place {
            Place::Here(_) => copy = file.clone(),
            Place::There(url) => hub::fetch(&file.name, url, file.bytes, to)?,
        }
        return Ok((copy, size));
    }
    let mut head = part_of(file, 0, wanted.saturating_add(8))?;
    let is_indexed = INDEXED.iter().any(|start| head.starts_with(start));
    let mut tail = Vec::new();
    if is_indexed && size <= wanted.max(INDEXED_END) + INDEXED_END {
        return copy_of(file, size, size, to);
    } else if is_indexed {
        let end = |len: u64| part_of(file, size.saturating_sub(len), len);
        let (index, borders) = match head.starts_with(INDEXED[0]) {
            true => chunks::footer(end).map(|footer| (footer.clone(), chunks::group_ends(&footer)))?,
            false => (end(INDEXED_END)?, Vec::new()),
        };
        // A cut within a row group loses text whose bytes are counted.
        let border = borders
            .into_iter()
            .find(|border| (wanted..wanted.saturating_add(LARGEST_GROUP)).contains(border));
        head = part_of(file, 0, border.unwrap_or(wanted.max(INDEXED_END)))?;
        // Zeros end the page that the cut has damaged.
        tail = [vec![0; INDEXED_END as usize], index].concat();
    } else {
        // The cut lies between two characters, in UTF-8 and in UTF-16.
        let is_border = |at: &usize| at.is_multiple_of(2) && head[*at] & 0xc0 != 0x80;
        head.truncate((0..head.len()).rfind(is_border).unwrap_or(0));
    }
    let written = File::create(to).and_then(|mut out| out.write_all(&head).and_then(|()| out.write_all(&tail)));
    written.map_err(|error| SourceError::io(to, error))?;
    Ok((copy, head.len() as u64))
}

/// Returns up to `len` bytes of a file, from the byte `from` on.
fn part_of(file: &SourceFile, from: u64, len: u64) -> Result<Vec<u8>, SourceError> {
    let read = |path| -> io::Result<Vec<u8>> {
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        file.seek(SeekFrom::Start(from))?;
        file.take(len).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    match &file.place {
        Place::Here(path) => read(path).map_err(|error| SourceError::io(path, error)),
        Place::There(url) => hub::part_of(&file.name, url, from, len),
    }
}
