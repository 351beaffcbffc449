//! Reads the records of a JSON file one by one: JSON lines, a list, or objects that follow each other.
//!
//! `serde_json` parses each record in a [`Window`] on the file. So memory does not grow with the file, and reading goes on
//! after a broken record.

mod window;

use std::path::Path;
use std::{iter, mem};

use serde::de::IgnoredAny;

use self::window::Window;
use super::file::{Reader, SourceError};
use super::row::{At, NOT_UTF8, Row, Rows, too_large};
use crate::json::Json;

/// The names under which a file that is one object has its records, as in `{"version": 1, "data": [{…}, {…}]}`.
const WRAPPERS: [&str; 8] = [
    "data",
    "rows",
    "records",
    "examples",
    "items",
    "documents",
    "instances",
    "questions",
];

/// Returns the records of a file. `is_record` tells by the names of its fields whether an object is a record.
pub(super) fn rows(name: &Path, reader: Reader, is_record: impl Fn(&[&str]) -> bool + 'static) -> Rows {
    let mut records = Some(Records {
        window: Window::new(name, reader),
        is_in_list: false,
        count: 0,
    });
    let rows = iter::from_fn(move || match records.as_mut()?.next() {
        Ok(row) => row,
        Err(error) => {
            records = None;
            Some(Err(error))
        }
    });
    unwrapped(Box::new(rows), is_record)
}

/// Replaces the first row by its records, if it only wraps them.
pub(super) fn unwrapped(mut rows: Rows, is_record: impl Fn(&[&str]) -> bool) -> Rows {
    let mut first = rows.next();
    if let Some(Ok(Row { value, .. })) = &mut first
        && let Some(records) = wrapped(value, is_record)
    {
        let row = |(number, value)| {
            let at = At("document", number);
            Ok(Row { at, value })
        };
        return Box::new((1..).zip(records).map(row).chain(rows));
    }
    Box::new(first.into_iter().chain(rows))
}

/// Takes the records from an object that only wraps them.
fn wrapped(value: &mut Json, is_record: impl Fn(&[&str]) -> bool) -> Option<Vec<Json>> {
    let Json::Object(fields) = value else { return None };
    if is_record(&fields.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>()) {
        return None;
    }
    let mut lists = fields.iter_mut().filter_map(|(name, value)| match value {
        Json::List(items) if matches!(items.first(), Some(Json::Object(_))) => Some((name, items)),
        _ => None,
    });
    let (name, records) = lists.next().filter(|_| lists.next().is_none())?;
    (WRAPPERS.contains(&name.as_str()) && !records.iter().take(2).any(is_message)).then(|| mem::take(records))
}

pub(super) fn role_of(value: &Json) -> Option<&str> {
    let role = value.get("role").or(value.get("from")).and_then(Json::as_str);
    // Logs and lists of posts name roles, too.
    role.filter(|_| value.get("text").is_none())
}

fn is_message(value: &Json) -> bool {
    let roles = ["system", "developer", "user", "human", "assistant", "gpt"];
    role_of(value).is_some_and(|role| roles.iter().any(|known| known.eq_ignore_ascii_case(role)))
}

/// Returns whether a list with these first two items is one record: messages or tokens.
pub(super) fn is_one_record(first: &Json, second: Option<&Json>) -> bool {
    // The first message may have an unusual or mistyped role. The second tells.
    let is_second_message = role_of(first).is_some() && second.is_some_and(is_message);
    is_message(first) || is_second_message || matches!(first, Json::Number(_))
}

/// Returns whether a byte may stand between records. Files that were joined have byte-order marks there.
pub(super) fn is_gap(byte: u8) -> bool {
    byte.is_ascii_whitespace() || ",\u{feff}".as_bytes().contains(&byte)
}

fn is_line_end(byte: u8) -> bool {
    byte == b'\r' || byte == b'\n'
}

/// Returns the indentation of what follows `gap`.
fn indentation(gap: &[u8]) -> usize {
    gap.iter().rev().take_while(|byte| b" \t".contains(byte)).count()
}

struct Records {
    window: Window,
    /// Whether the window begins within a list of records.
    is_in_list: bool,
    /// Number of records so far.
    count: u64,
}

impl Records {
    /// The outer error ends the file. The inner error concerns one record.
    fn next(&mut self) -> Result<Option<Result<Row, SourceError>>, SourceError> {
        let Some(indent) = self.go_to_record()? else {
            return Ok(None);
        };
        self.count += 1;
        let at = match self.is_in_list {
            true => At("document", self.count),
            false => At("line", self.window.line()),
        };
        let (row, end) = match self.window.parse::<Json>(0)? {
            (Ok(value), end) => {
                let value = value.with_all_digits(&self.window.text()[..end]);
                (Ok(Row { at, value }), end)
            }
            (Err(error), _) => {
                let end = self.end_of_broken(indent)?;
                let text = self.window.text()[..end].trim_ascii_end();
                // The first error may lie in the next record, which the parser took for a part of this one.
                let error = Json::parse(text).err().unwrap_or(error);
                let lines = if error.is_eof() { 1 } else { error.line().max(1) };
                (Err(self.window.error(lines as u64 - 1, explain(&error, text))), end)
            }
        };
        self.window.advance(end);
        Ok(Some(row))
    }

    /// Moves the window to the next record, and returns its indentation.
    fn go_to_record(&mut self) -> Result<Option<usize>, SourceError> {
        loop {
            let start = self.window.find(0, |byte| !is_gap(byte))?;
            let indent = indentation(&self.window.text()[..start]);
            self.window.advance(start);
            match (self.window.text().first().copied(), self.is_in_list) {
                (None, false) => return Ok(None),
                (None, true) => {
                    let fault = "not JSON: the file ends before its list does. Was it cut short?";
                    return Err(self.window.error(0, fault));
                }
                (Some(b'['), false) if !self.list_is_one_record()? => self.is_in_list = true,
                (Some(b']'), true) => self.is_in_list = false,
                _ => return Ok(Some(indent)),
            }
            self.window.advance(1);
        }
    }

    fn list_is_one_record(&mut self) -> Result<bool, SourceError> {
        let (Ok(first), end) = self.window.parse::<Json>(1)? else {
            return Ok(false);
        };
        if role_of(&first).is_none() || is_message(&first) {
            return Ok(is_one_record(&first, None));
        }
        let start = self.window.find(end, |byte| !is_gap(byte))?;
        let (second, _) = self.window.parse::<Json>(start)?;
        Ok(is_one_record(&first, second.ok().as_ref()))
    }

    /// Returns the end of a record that cannot be parsed: the end of its last line. Its further lines are indented more
    /// deeply, or go on with its object.
    fn end_of_broken(&mut self, indent: usize) -> Result<usize, SourceError> {
        let mut from = 0;
        // A whole list may stand on one line. If only a text in the record is invalid, the parser still finds its end.
        if self.is_in_list {
            match self.window.parse::<IgnoredAny>(0)? {
                (Ok(_), end) => return Ok(end),
                (Err(_), end) => from = end.saturating_sub(1),
            }
        }
        loop {
            let end = self.window.find(from, is_line_end)?;
            from = self.window.find(end, |byte| !is_gap(byte))?;
            let text = self.window.text();
            let Some(next) = text.get(from) else { return Ok(end) };
            let continues_object = text[0] == b'{' && b"\"}".contains(next);
            if indentation(&text[end..from]) <= indent && !continues_object {
                return Ok(end);
            }
        }
    }
}

fn explain(error: &serde_json::Error, json: &[u8]) -> String {
    let text = error.to_string();
    let reason = text.split(" at line ").next().unwrap_or_default();
    let advice = match reason {
        _ if error.is_data() => return too_large(),
        _ if str::from_utf8(json).is_err() => return NOT_UTF8.to_owned(),
        _ if reason.contains("hex escape") => {
            "A text has half of a surrogate pair, as when an emoji was cut in two: remove that \\u escape"
        }
        _ if error.is_eof() => "The record is cut short, or a text has a line break that is not written as \\n",
        _ if json.starts_with(b"{'") => "Python's print writes single quotes: write the file with json.dumps",
        _ => return format!("not JSON: {reason}, at column {}", error.column()),
    };
    format!("not JSON: {reason}. {advice}")
}
