//! What the readers of tables and of JSON have in common: they give rows with the columns that the caller picks.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use chrono::DateTime;

use super::file::{SourceError, record};
use crate::json::Json;

/// The largest size in bytes of a row of a table or an object in JSON. Each is read into memory as a whole.
pub(super) const MAX_ROW_BYTES: usize = 512 << 20;

/// A row of a table, as an object with one field for each column, or a value in a JSON file.
pub(super) struct Row {
    pub at: At,
    pub value: Json,
}

/// The rows of a file, in order. A row that cannot be read gives an error, and more rows may follow.
pub(super) type Rows = Box<dyn Iterator<Item = Result<Row, SourceError>>>;

/// Takes the names of all columns, and returns the positions of those to read, in order, or says which is missing.
pub(super) type Pick<'a> = &'a dyn Fn(&[&str]) -> Result<Vec<usize>, String>;

/// A place in a file: a unit, such as `line`, and a number from 1.
#[derive(Clone, Copy)]
pub(super) struct At(pub &'static str, pub u64);

impl At {
    pub fn error(self, name: &Path, fault: impl Into<String>) -> SourceError {
        record(name, self.to_string(), fault.into())
    }
}

impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.0, self.1)
    }
}

pub(super) fn in_header(name: &Path, fault: impl Into<String>) -> SourceError {
    record(name, "its header".to_owned(), fault.into())
}

pub(super) fn too_large() -> String {
    let limit = MAX_ROW_BYTES >> 20;
    format!("this record takes more than {limit} MiB: split it, or save its text as a text file")
}

/// Returns bytes as text, or says how to convert the file.
pub(super) fn utf8(bytes: Vec<u8>) -> Result<String, String> {
    String::from_utf8(bytes).map_err(|_| NOT_UTF8.to_owned())
}

pub(super) const NOT_UTF8: &str =
    "not UTF-8 text: save the text as UTF-8. If Windows wrote it, convert it: iconv -f WINDOWS-1252 -t UTF-8";

/// Runs `read`, and turns a panic into an error: the libraries for Parquet and Arrow panic on some damaged files.
pub(super) fn guarded<T>(read: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(read)).unwrap_or_else(|_| Err("it is damaged".to_owned()))
}

/// Returns the values of a row as an object. If the row has a text, faults in its other columns do not matter: those
/// were picked only in case it has none.
pub(super) fn object(fields: impl Iterator<Item = (String, Result<Json, String>)>) -> Result<Json, String> {
    let mut fields: Vec<_> = fields.collect();
    let is_text = |name: &str| name.eq_ignore_ascii_case("text");
    let has_text = fields.iter().any(|(name, value)| {
        let is_filled = matches!(value, Ok(Json::Text(text)) if !text.trim().is_empty());
        is_filled && (is_text(name) || name.eq_ignore_ascii_case("content"))
    });
    fields.retain(|(name, value)| value.is_ok() || !has_text || is_text(name));
    let fields = fields.into_iter().map(|(name, value)| Ok((name, value?)));
    fields.collect::<Result<_, _>>().map(Json::Object)
}

/// Returns a number, or null for NaN and infinity, which JSON lacks.
pub(super) fn float(number: f64) -> Json {
    serde_json::Number::from_f64(number).map_or(Json::Null, Json::Number)
}

/// Returns a map of Parquet or Arrow as an object.
pub(super) fn map(entries: impl Iterator<Item = Result<(Json, Json), String>>) -> Result<Json, String> {
    let field = |entry: Result<(Json, Json), String>| match entry? {
        (Json::Text(key), value) => Ok((key, value)),
        (Json::Number(key), value) => Ok((key.to_string(), value)),
        (key, _) => Err(format!("the key of a map is {}, not text", key.kind())),
    };
    Ok(Json::Object(entries.map(field).collect::<Result<_, _>>()?))
}

/// Returns a day, counted from 1970, as text such as `2024-01-31`.
pub(super) fn date(days: i64) -> Json {
    let time = DateTime::from_timestamp(days.saturating_mul(86_400), 0);
    time.map_or(Json::Null, |time| Json::Text(time.date_naive().to_string()))
}

/// Returns a time, counted from 1970, as text such as `2024-01-31 12:00:00`.
pub(super) fn time(ticks: i64, per_second: i64) -> Json {
    let nanoseconds = ticks.rem_euclid(per_second) * (1_000_000_000 / per_second);
    let time = DateTime::from_timestamp(ticks.div_euclid(per_second), nanoseconds as u32);
    time.map_or(Json::Null, |time| Json::Text(time.naive_utc().to_string()))
}
