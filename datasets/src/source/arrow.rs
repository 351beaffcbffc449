//! Reads documents from a column of an Arrow file, such as `save_to_disk` of Hugging Face's `datasets` writes.
//!
//! This module reads only texts, lists and structs. It replaces the library `arrow`, which reads the whole format but
//! takes minutes to compile. The layout is that of Arrow's specification, "IPC streaming format". A file in the "IPC
//! file format" is such a stream between the bytes `ARROW1` and an index, which is not read.
//!
//! ```text
//! message   0xffffffff; length of the table, i32 LE (0: the end); a FlatBuffers table; values, if it has any
//! ```

use std::io::{self, BufRead, Read};
use std::path::Path;

use serde_json::{Map, Value};

use super::file::{Documents, MAX_DOCUMENT_BYTES, Reader, SourceError, record};
use super::records::{column_of, document};

/// The first bytes of a file in the "IPC file format". A file in the streaming format begins with a message, and each
/// message begins with [`STREAM`].
pub(super) const FILE: &[u8] = b"ARROW1\0\0";
pub(super) const STREAM: &[u8] = b"\xff\xff\xff\xff";
/// The largest depth of columns within columns.
const MAX_DEPTH: usize = 16;
/// The largest number of columns, including those within columns, and the largest size of a column's name in bytes.
const MAX_FIELDS: usize = 1 << 16;
const MAX_NAME_BYTES: usize = 1 << 10;
/// How many times larger than its batch a column may become in memory. A hostile file can describe any number of values
/// with the same few bytes.
const MAX_GROWTH: usize = 64;

/// Reads one column, batch by batch.
pub(super) fn arrow(name: &Path, mut reader: Reader, column: Option<&str>) -> Result<Documents, SourceError> {
    let failed = |error| SourceError::io(name, error);
    let damaged = || {
        record(
            name,
            "its header".to_owned(),
            "not an Arrow file, or one that this version cannot read".to_owned(),
        )
    };
    if reader.fill_buf().map_err(failed)?.starts_with(FILE) {
        reader.consume(FILE.len());
    }
    if !reader.fill_buf().map_err(failed)?.starts_with(STREAM) {
        return Err(damaged());
    }
    let schema = message(&mut reader).map_err(failed)?.ok_or_else(damaged)?;
    let fields = schema
        .header(1)
        .and_then(|schema| fields(schema, 1, 0, &mut 0))
        .ok_or_else(damaged)?;
    let names: Vec<&str> = fields.iter().map(|field| field.name.as_str()).collect();
    let at = column_of(&names, column).map_err(|fault| record(name, "its header".to_owned(), fault))?;
    let (name, title) = (name.to_owned(), names[at].to_owned());
    let (mut reader, mut number, mut rows) = (Some(reader), 0_u64, Vec::new().into_iter());
    Ok(Box::new(std::iter::from_fn(move || {
        loop {
            if let Some(value) = rows.next() {
                number += 1;
                let read = document(&title, value);
                return Some(read.map_err(|fault| record(&name, format!("row {number}"), fault)));
            }
            let batch = match message(reader.as_mut()?) {
                Ok(Some(batch)) => batch,
                Ok(None) => return None,
                Err(error) => {
                    reader = None;
                    return Some(Err(SourceError::io(&name, error)));
                }
            };
            match batch
                .header(3)
                .map(|header| column_values(header, &batch.body, &fields, at))
            {
                // A dictionary has no rows.
                None if batch.header(2).is_some() => {}
                Some(Some(values)) => rows = values.into_iter(),
                _ => {
                    reader = None;
                    let place = format!("after row {number}");
                    return Some(Err(record(&name, place, "damaged, or not text".to_owned())));
                }
            }
        }
    })))
}

struct Message {
    table: Vec<u8>,
    body: Vec<u8>,
}

impl Message {
    /// Returns the header of the message, if the message is of this kind: 1 schema, 2 dictionary, 3 batch of rows.
    fn header(&self, kind: u8) -> Option<Table<'_>> {
        let message = Table::root(&self.table)?;
        (message.byte(1) == Some(kind)).then(|| message.table(2))?
    }
}

/// Reads the next message, or returns `None` at the end.
fn message(reader: &mut Reader) -> io::Result<Option<Message>> {
    if reader.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let start = take(reader, 8)?;
    if !start.starts_with(STREAM) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is damaged"));
    }
    let length = u32::from_le_bytes([start[4], start[5], start[6], start[7]]);
    if length == 0 {
        return Ok(None);
    }
    let table = take(reader, length.into())?;
    let body = Table::root(&table).and_then(|message| message.long(3)).unwrap_or(0);
    let body = take(reader, body)?;
    Ok(Some(Message { table, body }))
}

/// Reads exactly `length` bytes. Memory grows with the bytes that arrive, since a damaged file may announce any length.
fn take(reader: &mut Reader, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.take(length.min(MAX_DOCUMENT_BYTES)).read_to_end(&mut bytes)?;
    match bytes.len() as u64 == length {
        true => Ok(bytes),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// A FlatBuffers table: an offset to a list of its fields' places, then the fields.
#[derive(Clone, Copy)]
struct Table<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Table<'a> {
    fn root(bytes: &'a [u8]) -> Option<Self> {
        let at = number(bytes, 0, 4)?;
        Some(Self { bytes, at })
    }

    /// Returns the position of a field in `bytes`, or `None` if the field is left out because it has its default value.
    fn field(&self, index: usize) -> Option<usize> {
        let back = i32::from_le_bytes(self.bytes.get(self.at..self.at.checked_add(4)?)?.try_into().ok()?);
        let places = usize::try_from(i64::try_from(self.at).ok()? - i64::from(back)).ok()?;
        let entry = 4 + 2 * index;
        if entry + 2 > number(self.bytes, places, 2)? {
            return None;
        }
        let offset = number(self.bytes, places.checked_add(entry)?, 2)?;
        (offset > 0).then(|| self.at.checked_add(offset))?
    }

    fn byte(&self, index: usize) -> Option<u8> {
        self.bytes.get(self.field(index)?).copied()
    }

    fn long(&self, index: usize) -> Option<u64> {
        number(self.bytes, self.field(index)?, 8).map(|number| number as u64)
    }

    /// Returns the position to which the offset at `place` points.
    fn follow(&self, place: usize) -> Option<usize> {
        place.checked_add(number(self.bytes, place, 4)?)
    }

    fn table(&self, index: usize) -> Option<Self> {
        let at = self.follow(self.field(index)?)?;
        Some(Self { at, ..*self })
    }

    /// Returns the position of a list's first element, and the number of elements.
    fn list(&self, index: usize) -> Option<(usize, usize)> {
        let at = self.follow(self.field(index)?)?;
        let len = number(self.bytes, at, 4)?;
        // Each element takes at least a byte, so if the list is longer than `bytes`, the file is damaged.
        (len <= self.bytes.len()).then_some((at + 4, len))
    }

    fn tables(&self, index: usize) -> Option<Vec<Self>> {
        let (start, len) = self.list(index)?;
        let one = |i| {
            Some(Self {
                at: self.follow(start + 4 * i)?,
                ..*self
            })
        };
        (0..len).map(one).collect()
    }

    fn text(&self, index: usize) -> Option<&'a str> {
        let (start, len) = self.list(index)?;
        std::str::from_utf8(self.bytes.get(start..start.checked_add(len)?)?).ok()
    }
}

/// Reads a little-endian number of `width` bytes.
fn number(bytes: &[u8], at: usize, width: usize) -> Option<usize> {
    let bytes = bytes.get(at..at.checked_add(width)?)?;
    let value = bytes
        .iter()
        .rev()
        .fold(0, |value: u64, &byte| value << 8 | u64::from(byte));
    usize::try_from(value).ok()
}

/// A column, or a part of a nested column.
struct Field {
    name: String,
    kind: Kind,
    parts: Vec<Self>,
}

#[derive(Clone, Copy)]
enum Kind {
    /// `width` is the size of an offset in bytes.
    Text {
        width: usize,
    },
    List {
        width: usize,
    },
    Struct,
    /// Another type, which is skipped. The number tells how many buffers it has in each batch.
    Other(usize),
}

/// Reads the list of fields that a schema or a field has at `index`. `depth` is their level of
/// nesting. `count` counts all fields of the file.
fn fields(table: Table<'_>, index: usize, depth: usize, count: &mut usize) -> Option<Vec<Field>> {
    let read = |field: Table<'_>| {
        *count += 1;
        let name = field.text(0).unwrap_or_default().to_owned();
        if *count > MAX_FIELDS || name.len() > MAX_NAME_BYTES {
            return None;
        }
        let is_dictionary = field.field(4).is_some();
        // The numbers are those of the specification's `Type`.
        let kind = match field.byte(2)? {
            _ if is_dictionary => Kind::Other(2),
            4 | 5 => Kind::Text { width: 4 },
            19 | 20 => Kind::Text { width: 8 },
            12 | 17 => Kind::List { width: 4 },
            21 => Kind::List { width: 8 },
            13 => Kind::Struct,
            1 | 22 => Kind::Other(0),
            16 => Kind::Other(1),
            2 | 3 | 6..=11 | 15 | 18 => Kind::Other(2),
            _ => return None,
        };
        let parts = match is_dictionary || field.field(5).is_none() {
            true => Vec::new(),
            false => fields(field, 5, depth + 1, count)?,
        };
        Some(Field { name, kind, parts })
    };
    (depth < MAX_DEPTH).then(|| table.tables(index)?.into_iter().map(read).collect())?
}

/// The values of a column in one batch, or of a part of a nested column.
enum Values<'a> {
    Text {
        offsets: &'a [u8],
        width: usize,
        bytes: &'a [u8],
    },
    List {
        offsets: &'a [u8],
        width: usize,
        items: Box<Self>,
    },
    Struct(Vec<(&'a str, Self)>),
    Other,
}

/// The buffers of a batch, taken in order.
struct Buffers<'a> {
    table: Table<'a>,
    places: (usize, usize),
    next: usize,
    body: &'a [u8],
}

impl<'a> Buffers<'a> {
    fn take(&mut self) -> Option<&'a [u8]> {
        let (start, len) = self.places;
        let place = (self.next < len).then_some(start + 16 * self.next)?;
        self.next += 1;
        let [offset, length] = [0, 8].map(|at| number(self.table.bytes, place + at, 8));
        self.body.get(offset?..offset?.checked_add(length?)?)
    }

    fn values(&mut self, field: &'a Field) -> Option<Values<'a>> {
        if let Kind::Other(buffers) = field.kind {
            for _ in 0..buffers {
                self.take()?;
            }
            field.parts.iter().try_for_each(|part| self.values(part).map(drop))?;
            return Some(Values::Other);
        }
        // The first buffer tells which values are null. That buffer is not needed, because null texts and lists are
        // stored as empty ones.
        self.take()?;
        Some(match field.kind {
            Kind::Text { width } => Values::Text {
                offsets: self.take()?,
                width,
                bytes: self.take()?,
            },
            Kind::List { width } => Values::List {
                offsets: self.take()?,
                width,
                items: Box::new(self.values(field.parts.first()?)?),
            },
            _ => {
                let parts = field
                    .parts
                    .iter()
                    .map(|part| Some((part.name.as_str(), self.values(part)?)));
                Values::Struct(parts.collect::<Option<_>>()?)
            }
        })
    }
}

impl Values<'_> {
    /// Returns a value, and subtracts its size in bytes from `room`. Returns `None` if it is damaged or too large.
    fn at(&self, i: usize, room: &mut usize) -> Option<Value> {
        *room = room.checked_sub(size_of::<Value>())?;
        let range = |offsets: &[u8], width: usize| {
            let offsets = offsets.get(i.checked_mul(width)?..)?;
            Some(number(offsets, 0, width)?..number(offsets, width, width)?)
        };
        Some(match self {
            Self::Text { offsets, width, bytes } => {
                let text = bytes.get(range(offsets, *width)?)?;
                *room = room.checked_sub(text.len())?;
                Value::from(std::str::from_utf8(text).ok()?)
            }
            Self::List { offsets, width, items } => {
                let range = range(offsets, *width)?;
                Value::Array(range.map(|item| items.at(item, room)).collect::<Option<_>>()?)
            }
            Self::Struct(parts) => {
                let each = parts.iter().map(|(name, values)| {
                    *room = room.checked_sub(name.len())?;
                    Some(((*name).to_owned(), values.at(i, room)?))
                });
                Value::Object(each.collect::<Option<Map<_, _>>>()?)
            }
            Self::Other => Value::Null,
        })
    }
}

/// Returns the values of one column of a batch.
fn column_values(batch: Table<'_>, body: &[u8], fields: &[Field], column: usize) -> Option<Vec<Value>> {
    // Compressed batches are not supported: they are rare, and each buffer would have to be decompressed.
    if batch.field(3).is_some() {
        return None;
    }
    let rows = usize::try_from(batch.long(0).unwrap_or(0)).ok()?;
    let mut buffers = Buffers {
        table: batch,
        places: batch.list(2)?,
        next: 0,
        body,
    };
    let mut values = Values::Other;
    for field in &fields[..=column] {
        values = buffers.values(field)?;
    }
    let mut room = MAX_GROWTH * body.len();
    match values {
        Values::Other => None,
        values => (0..rows).map(|row| values.at(row, &mut room)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eight_bytes_do_not_become_millions_of_values() {
        let list = Values::List {
            offsets: &[0, 0, 0, 0, 0, 0, 32, 0],
            width: 4,
            items: Box::new(Values::Other),
        };
        assert!(list.at(0, &mut (8 * MAX_GROWTH)).is_none());
    }
}
