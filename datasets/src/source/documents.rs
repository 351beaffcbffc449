//! Finds out the format of a file, by its content where that shows it, and reads its documents one after the other.

use std::io::Cursor;
use std::iter;
use std::path::Path;

use serde_json::{Value, json};

use super::file::{
    Document, Documents, Label, MAX_DOCUMENT_BYTES, Reader, Reading, SourceError, extension, kind, too_large,
};
use super::item::{Item, Items};
use super::row::{Pick, Rows, in_header};
use super::{
    arrow, columns, first_rules, objects, records, selection, shards, signatures, stream, table, text, tokens,
};
use crate::json::Json;
use crate::rules::Rules;

/// Returns the documents of the file at `path`, each as a whole. Messages call the file `name`, and the extension of
/// `name` tells its format if the content does not. Some documents may be empty.
pub fn documents(name: &Path, path: &Path, how: &Reading) -> Documents {
    let (mut items, name) = (items(Rules::CURRENT, name, path, how).fuse(), name.to_owned());
    let mut is_over = false;
    Box::new(iter::from_fn(move || {
        let mut start = String::new();
        while !is_over {
            match items.next()? {
                Ok(Item::Skipped(_)) => {}
                Ok(Item::Part(part)) if (start.len() + part.len()) as u64 <= MAX_DOCUMENT_BYTES => start += &part,
                Ok(Item::Part(_)) => {
                    is_over = true;
                    return Some(Err(too_large(&name)));
                }
                Ok(Item::Document(Document::Text(end))) if !start.is_empty() => {
                    return Some(Ok(Document::Text(start + &end)));
                }
                Ok(Item::Document(document)) => return Some(Ok(document)),
                Ok(Item::Conversation(chat)) => {
                    return Some(Ok(Document::Chat(chat.messages.iter().map(|one| json!(one)).collect())));
                }
                Err(error) => return Some(Err(error)),
            }
        }
        None
    }))
}

/// Returns what the file at `path` gives by `rules`; see [`documents`].
pub(crate) fn items(rules: Rules, name: &Path, path: &Path, how: &Reading) -> Items {
    if rules == Rules::First {
        return Box::new(first_rules::documents(name, path, how).map(|document| document.map(Item::Document)));
    }
    let pick = |names: &[&str]| records::pick(names, how.column.as_deref());
    let opened = match seekable(name, path, &pick) {
        Some(rows) => rows.map(|rows| of_rows(name, rows, how)),
        None if extension(name) == "bin" => tokens::read(rules, name, path)
            .map(|documents| Box::new(documents.map(|document| document.map(Item::Document))) as Items),
        None => stream::open(name, path).and_then(|reader| of_stream(name, reader, how, false)),
    };
    opened.unwrap_or_else(failed)
}

/// Returns the records of a JSON, CSV, TSV, Parquet or Arrow file, each with its place, such as `line 3`. The cells of a
/// CSV or TSV file are texts. `is_needed` tells the columns to read, and `is_header` tells by the names of all columns
/// whether they are the expected ones; if not, its error says what is expected.
pub fn read_records(
    path: &Path,
    is_header: fn(&[&str]) -> Result<(), String>,
    is_needed: fn(&str) -> bool,
) -> Result<impl Iterator<Item = Result<(String, Value), SourceError>> + use<>, SourceError> {
    let pick = |names: &[&str]| match is_header(names) {
        Ok(()) => Ok((0..names.len()).filter(|at| is_needed(names[*at])).collect()),
        Err(expected) => Err(format!("{expected}; found the columns {}", records::listed(names))),
    };
    let rows = all_rows(path, path, &pick, is_header)?;
    Ok(rows.map(|row| row.map(|row| (row.at.to_string(), json!(row.value)))))
}

fn all_rows(
    name: &Path,
    path: &Path,
    pick: Pick<'_>,
    is_header: fn(&[&str]) -> Result<(), String>,
) -> Result<Rows, SourceError> {
    seekable(name, path, pick).unwrap_or_else(|| {
        let (start, reader) = stream::peek(name, stream::unpacked(name, stream::open(name, path)?)?)?;
        if is_arrow(name, &start) {
            return arrow::stream(Rules::CURRENT, name, reader, pick);
        }
        let (start, reader) = stream::peek(name, stream::in_utf8(name, reader)?)?;
        match is_named_json(name) || matches!(start.trim_ascii_start(), [b'{' | b'[', ..]) {
            true => Ok(objects::rows(name, reader, move |names| is_header(names).is_ok())),
            false => Ok(table::rows(name, reader, pick)?.1),
        }
    })
}

/// Returns the names of the fields that have values in the first records of a file, but change none of their documents.
pub(crate) fn unused_fields(name: &Path, path: &Path, how: &Reading) -> Vec<String> {
    let has_records = is_named_json(name) || ["csv", "tsv", "parquet", "arrow"].contains(&extension(name).as_str());
    let pick = |names: &[&str]| Ok(Vec::from_iter(0..names.len()));
    let rows = has_records.then(|| all_rows(name, path, &pick, |_| Ok(())).ok());
    let first = rows.flatten().into_iter().flatten().take(100).flatten();
    records::unused(first.map(|row| row.value), how.column.as_deref(), how.label)
}

pub(super) fn failed(error: SourceError) -> Items {
    Box::new(iter::once(Err(error)))
}

fn skipped(reason: String) -> Items {
    Box::new(iter::once(Ok(Item::Skipped(reason))))
}

pub(super) fn of_rows(name: &Path, rows: Rows, how: &Reading) -> Items {
    let (name, column, label) = (name.to_owned(), how.column.clone(), how.label);
    Box::new(rows.map(move |row| {
        let row = row?;
        records::item(row.value, column.as_deref(), label).map_err(|fault| row.at.error(&name, fault))
    }))
}

/// Returns the rows of a file that is read by the index at its end, or `None` for another file.
fn seekable(name: &Path, path: &Path, pick: Pick<'_>) -> Option<Result<Rows, SourceError>> {
    if stream::begins_with(path, columns::PARQUET) {
        return Some(columns::rows(Rules::CURRENT, name, path, pick));
    }
    stream::begins_with(path, arrow::FILE).then(|| arrow::indexed(Rules::CURRENT, name, path, pick))
}

fn is_arrow(name: &Path, start: &[u8]) -> bool {
    let is_named = ["arrow", "feather"].contains(&extension(name).as_str());
    start.starts_with(arrow::FILE) || start.starts_with(arrow::STREAM) || is_named
}

/// Returns the documents of a file that can be read from its beginning to its end. `is_member` says that it lies in an
/// archive.
fn of_stream(name: &Path, reader: Reader, how: &Reading, is_member: bool) -> Result<Items, SourceError> {
    let pick = |names: &[&str]| records::pick(names, how.column.as_deref());
    let (start, reader) = stream::peek(name, stream::unpacked(name, reader)?)?;
    let own = extension(name);
    if signatures::is_tar(&start) || own == "tar" || own == "tgz" {
        // Archives can be nested without end.
        return match is_member {
            true => Err(SourceError::NotText {
                path: name.to_owned(),
                kind: "an archive within an archive: unpack the outer one",
            }),
            false => Ok(of_archive(name, reader, how)),
        };
    }
    if own == "mds" {
        return Ok(of_rows(name, shards::mds(name, reader, &pick)?, how));
    }
    signatures::must_be_readable(name, &start)?;
    if is_arrow(name, &start) {
        return Ok(of_rows(name, arrow::stream(Rules::CURRENT, name, reader, &pick)?, how));
    }
    let (start, reader) = stream::peek(name, stream::in_utf8(name, reader)?)?;
    signatures::must_be_text(name, &start)?;
    if own == "parquet" {
        return Err(in_header(name, "not a Parquet file: download it again, or rename it"));
    }
    // A user who names a separator expects text.
    let may_guess = how.separator == Reading::default().separator;
    let is_named_table = own == "csv" || own == "tsv";
    if is_named_json(name) || ((may_guess || is_named_table) && is_json(name, &start, how)) {
        let mut items = of_rows(name, objects::rows(name, reader, is_record(how)), how).peekable();
        if let Some(Err(SourceError::Record { fault, .. })) = items.peek_mut()
            && !is_named_json(name)
            && !is_named_table
        {
            *fault += ". The file looks like JSON; to read it as plain text, give an empty separator";
        }
        return Ok(Box::new(items));
    }
    if is_named_table || (may_guess && table::is_table(name, &start, &pick)) {
        let (titles, rows) = table::rows(name, reader, &pick)?;
        let titles = (0..titles).flat_map(|_| skipped("above a header".to_owned()));
        return Ok(Box::new(titles.chain(of_rows(name, rows, how))));
    }
    Ok(text::items(name, reader, &how.separator))
}

/// Returns the test whether an object with these fields has a document.
pub(super) fn is_record(how: &Reading) -> impl Fn(&[&str]) -> bool + use<> {
    let column = how.column.clone();
    move |names| records::pick(names, column.as_deref()).is_ok()
}

fn is_named_json(name: &Path) -> bool {
    ["json", "jsonl", "ndjson", "jl"].contains(&extension(name).as_str())
}

/// Returns whether the start of a file shows records in JSON: two objects in a row, one with a document, or one that is
/// longer than the start. A text may well be or begin with some other JSON.
fn is_json(name: &Path, start: &[u8], how: &Reading) -> bool {
    let mut signs = start
        .iter()
        .filter(|byte| !byte.is_ascii_whitespace())
        .skip_while(|byte| **byte == b'[');
    if (signs.next(), signs.next()) != (Some(&b'{'), Some(&b'"')) {
        return false;
    }
    let mut rows = objects::rows(name, Box::new(Cursor::new(start.to_vec())), is_record(how));
    let is_cut = start.len() == stream::BUFFER;
    match (rows.next(), rows.next()) {
        (Some(Ok(_)), Some(Ok(second))) => matches!(second.value, Json::Object(_) | Json::List(_)),
        (Some(Ok(first)), second) => {
            let is_last = second.is_none() || (is_cut && rows.nth(1).is_none());
            is_last && records::item(first.value, how.column.as_deref(), Some(Label::Class)).is_ok()
        }
        _ => is_cut && serde_json::from_slice::<Json>(start).is_err_and(|error| error.is_eof()),
    }
}

/// Returns the documents of the files in a tar archive, and counts those that a folder would not give either.
fn of_archive(name: &Path, reader: Reader, how: &Reading) -> Items {
    let (name, how) = (name.to_owned(), how.clone());
    Box::new(shards::tar(reader).flat_map(move |member| {
        let (path, reader) = match member {
            Ok(member) => member,
            Err(error) => return failed(SourceError::io(&name, error)),
        };
        // The name comes from the archive, and appears in messages.
        let own = path.to_string_lossy().replace(char::is_control, "\u{fffd}");
        if let Some(reason) = selection::leaves_out_member(&name, &own) {
            return skipped(reason);
        }
        let read = of_stream(&name.join(own), reader, &how, true);
        let mut items = read.unwrap_or_else(failed).peekable();
        // In WebDataset, a `.json` file without a document describes another file.
        match items.peek() {
            Some(Err(SourceError::Record { .. })) if extension(&path) == "json" => skipped(kind(&path)),
            _ => Box::new(items),
        }
    }))
}

#[cfg(test)]
mod tests;
