//! Finds the pages in a column chunk of Parquet without unpacking them. Each has a header in Thrift's compact protocol.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};

/// The numbers of a header's fields in Parquet's specification. Pages of version 1 and 2 have their own field for the encoding.
const COMPRESSED_SIZE: &[i64] = &[3];
const ENCODING: [&[i64]; 2] = [&[5, 2], &[8, 4]];
const PLAIN: i64 = 0;
/// Limits on a header, which a stranger may have written.
const MAX_DEPTH: usize = 4;
const MAX_FIELDS: usize = 64;

pub(super) struct PageHeader {
    /// The bytes of the page that follow its header.
    pub body_bytes: u64,
    /// Whether the page has values that need no dictionary.
    pub is_plain: bool,
}

impl PageHeader {
    pub fn read(reader: &mut impl Read) -> io::Result<Self> {
        let mut numbers = BTreeMap::new();
        read_struct(reader, &[], &mut numbers)?;
        let size = numbers.get(COMPRESSED_SIZE).and_then(|size| u64::try_from(*size).ok());
        Ok(Self {
            body_bytes: size.ok_or(ErrorKind::InvalidData)?,
            is_plain: ENCODING.iter().any(|field| numbers.get(*field) == Some(&PLAIN)),
        })
    }
}

/// Collects the integers of a struct under the paths of their fields.
fn read_struct(reader: &mut impl Read, parent: &[i64], numbers: &mut BTreeMap<Vec<i64>, i64>) -> io::Result<()> {
    const BINARY: u8 = 8;
    const STRUCT: u8 = 12;
    let mut field = 0_i64;
    while numbers.len() < MAX_FIELDS {
        let tag = byte(reader)?;
        field = match tag >> 4 {
            0 if tag == 0 => return Ok(()),
            0 => signed(reader)?,
            step => field.wrapping_add(step.into()),
        };
        let path = [parent, &[field]].concat();
        match tag & 0xf {
            // The tag holds a boolean's value.
            1 | 2 => {}
            // Integers of 16, 32 and 64 bits.
            4..=6 => _ = numbers.insert(path, signed(reader)?),
            BINARY => unsigned(reader).and_then(|len| skip(reader, len))?,
            STRUCT if path.len() < MAX_DEPTH => read_struct(reader, &path, numbers)?,
            _ => break,
        }
    }
    Err(ErrorKind::InvalidData.into())
}

/// Reads and drops exactly `len` bytes.
pub(crate) fn skip(reader: &mut impl Read, len: u64) -> io::Result<()> {
    if io::copy(&mut reader.take(len), &mut io::sink())? < len {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

fn byte(reader: &mut impl Read) -> io::Result<u8> {
    let mut byte = [0];
    reader.read_exact(&mut byte).map(|()| byte[0])
}

fn unsigned(reader: &mut impl Read) -> io::Result<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = byte(reader)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(ErrorKind::InvalidData.into())
}

fn signed(reader: &mut impl Read) -> io::Result<i64> {
    unsigned(reader).map(|zigzag| (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
}
