//! Reads all JSON objects and lists of a text, with exact numbers.

use std::sync::LazyLock;

use regex::{Captures, Regex};
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Value};

use super::number::decimal;
use super::patterns::regex;

/// A string or a number within valid JSON.
static SCALAR: LazyLock<Regex> = LazyLock::new(|| regex(r#""((?:[^"\\]|\\.)*)"|-?[0-9][-+.0-9eE]*"#));
/// A bracket that begins JSON, and not a remark.
static BEGINS: LazyLock<Regex> = LazyLock::new(|| regex(r#"^(?:\{\s*"|\[\s*[-"{\[0-9])"#));
/// The characters that may stand between the values of a text that is only JSON.
static FRAME: LazyLock<Regex> = LazyLock::new(|| regex(r"^(?:\s|,|```(?i:jsonl?)?)*$"));

/// The objects and lists of a text.
pub(super) struct Found {
    pub values: Vec<Value>,
    /// Whether the text has nothing else, apart from the marks of a block of code.
    pub is_all: bool,
}

/// Returns `None` if the text has no object or list, or a broken one.
pub(super) fn read(mut text: &str) -> Option<Found> {
    let (mut values, mut is_all) = (Vec::new(), true);
    while let Some(start) = text.find(['{', '[']) {
        is_all &= FRAME.is_match(&text[..start]);
        text = &text[start..];
        let mut stream = Deserializer::from_str(text).into_iter::<IgnoredAny>();
        if stream.next()?.is_ok() {
            let (whole, rest) = text.split_at(stream.byte_offset());
            values.push(exact(whole)?);
            text = rest;
        } else if BEGINS.is_match(text) {
            return None;
        } else {
            (text, is_all) = (&text[1..], false);
        }
    }
    is_all &= FRAME.is_match(text);
    (!values.is_empty()).then_some(Found { values, is_all })
}

/// Parses JSON with each number as a text, which no rounding changes. A first letter tells such texts from strings.
fn exact(json: &str) -> Option<Value> {
    let marked = SCALAR.replace_all(json, |scalar: &Captures<'_>| {
        match (scalar.get(1), decimal(&scalar[0])) {
            (Some(string), _) => format!("\"s{}\"", string.as_str()),
            (None, Some(number)) => format!("\"n{number}\""),
            (None, None) => format!("\"n{}\"", &scalar[0]),
        }
    });
    serde_json::from_str(&marked).ok()
}

impl Found {
    /// Returns whether these are the `expected` values. A list such as `[1]` is a remark if only objects are expected.
    pub fn equals(&self, expected: &Self) -> bool {
        let has_lists = expected.values.iter().any(Value::is_array);
        let is_remark = |value: &Value| value.as_array().is_some_and(|list| list.iter().all(Value::is_string));
        let own = self.values.iter().filter(|value| has_lists || !is_remark(value));
        own.eq(&expected.values)
    }
}
