//! Functions of Python and `transformers` that templates use, and that the library for Jinja lacks or does otherwise.

use std::fmt::{self, Write};
use std::sync::Arc;

use chrono::NaiveDate;
use minijinja::value::{Enumerator, Kwargs, Object, ObjectRepr, Serde, ValueKind, from_args};
use minijinja::{Environment, Error, ErrorKind, Value};
use minijinja_contrib::pycompat::unknown_method_callback;

use crate::json::Json;

/// The day that templates take for today, so that a text gives the same tokens on every day. The templates of Llama 3
/// use this day if they have no clock.
const TODAY: Option<NaiveDate> = NaiveDate::from_ymd_opt(2024, 7, 26);

pub(super) fn add_to(environment: &mut Environment<'_>) {
    environment.set_unknown_method_callback(|state, value, method, args| match (method, value.as_str()) {
        ("title", Some(text)) => Ok(title(text).into()),
        ("splitlines", Some(text)) => {
            let (keeps_ends, options): (Option<Value>, Kwargs) = from_args(args)?;
            let keeps_ends = keeps_ends.or(options.get("keepends")?).is_some_and(|on| on.is_true());
            let kept = |line| if keeps_ends { line } else { without_break(line) };
            Ok(lines(text).map(kept).collect())
        }
        _ => unknown_method_callback(state, value, method, args),
    });
    environment.set_formatter(|out, _, value| Ok(out.write_str(string(value)?.as_str().unwrap_or_default())?));
    environment.add_function("raise_exception", |reason: String| Err::<String, _>(invalid(reason)));
    environment.add_function("strftime_now", strftime_now);
    environment.add_filter("tojson", tojson);
    environment.add_filter("string", string);
    environment.add_filter("indent", indent);
    environment.add_filter("escape", escape);
    environment.add_filter("e", escape);
    environment.add_test("iterable", |value: &Value| !value.is_none() && value.try_iter().is_ok());
    environment.add_test("sequence", |value: &Value| !value.is_none() && value.try_iter().is_ok());
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidOperation, reason.into())
}

/// Python's `str.title`, which begins a word after every character that has no case.
fn title(text: &str) -> String {
    let (mut out, mut is_in_word) = (String::new(), false);
    for c in text.chars() {
        match is_in_word {
            true => out.extend(c.to_lowercase()),
            false => out.extend(c.to_uppercase()),
        }
        is_in_word = c.is_lowercase() || c.is_uppercase();
    }
    out
}

/// The characters at which Python's `str.splitlines` ends a line.
const BREAKS: [char; 10] = [
    '\n', '\r', '\u{b}', '\u{c}', '\u{1c}', '\u{1d}', '\u{1e}', '\u{85}', '\u{2028}', '\u{2029}',
];

/// Returns the lines of a text, each with its break.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let mut end = rest.split_inclusive(BREAKS).next()?.len();
        end += usize::from(rest[..end].ends_with('\r') && rest[end..].starts_with('\n'));
        let line;
        (line, rest) = rest.split_at(end);
        Some(line)
    })
}

fn without_break(line: &str) -> &str {
    line.trim_end_matches(BREAKS)
}

/// Returns the indentation that a number of spaces or a text stands for.
fn indentation(width: &Value) -> String {
    match width.as_str() {
        Some(text) => text.to_owned(),
        None => " ".repeat(width.as_usize().unwrap_or(0)),
    }
}

/// Jinja's `indent`, which keeps a last line break.
fn indent(
    text: &str,
    width: Option<Value>,
    first: Option<Value>,
    blank: Option<Value>,
    options: Kwargs,
) -> Result<String, Error> {
    let indentation = indentation(&width.or(options.get("width")?).unwrap_or(4.into()));
    let first = first.or(options.get("first")?).is_some_and(|on| on.is_true());
    let blank = blank.or(options.get("blank")?).is_some_and(|on| on.is_true());
    options.assert_all_used()?;
    let indented = |(at, line): (usize, &str)| {
        let is_indented = if at == 0 { first } else { blank || !line.is_empty() };
        [if is_indented { &indentation } else { "" }, line].concat()
    };
    let text = format!("{text}\n");
    Ok(Vec::from_iter(lines(&text).map(without_break).enumerate().map(indented)).join("\n"))
}

/// Jinja's `escape`, which spells quotes in another way than the library, and leaves slashes.
fn escape(value: &Value) -> Result<Value, Error> {
    if value.is_safe() {
        return Ok(value.clone());
    }
    let names = [
        ('&', "&amp;"),
        ('<', "&lt;"),
        ('>', "&gt;"),
        ('\'', "&#39;"),
        ('"', "&#34;"),
    ];
    let text = string(value)?.to_string();
    let escaped = names.iter().fold(text, |text, (c, name)| text.replace(*c, name));
    Ok(Value::from_safe_string(escaped))
}

fn strftime_now(format: &str) -> Result<String, Error> {
    let now = TODAY.unwrap_or_default().and_time(chrono::NaiveTime::MIN).and_utc();
    let mut text = String::new();
    write!(text, "{}", now.format(format)).map_err(|_| invalid("strftime_now does not know this format"))?;
    Ok(text)
}

/// Returns JSON as a value for a template.
pub(super) fn value(json: &Json) -> Value {
    match json {
        Json::Null => Value::from(()),
        Json::Bool(value) => Value::from(*value),
        Json::Number(number) => Value::from(Serde(number)),
        Json::LargeInteger(digits) => match digits.parse::<i128>() {
            Ok(number) => Value::from(number),
            Err(_) => Value::from_object(Digits(digits.clone())),
        },
        Json::Text(text) => Value::from(text.as_str()),
        Json::List(items) => Value::from_object(Given(items.iter().map(value).collect())),
        Json::Object(fields) => {
            let fields = fields.iter().map(|(key, field)| (key.as_str(), value(field)));
            Value::from_object(Given(Value::from_pairs(fields)))
        }
    }
}

/// A whole number that is too large for the library. A template can write it, but cannot compute with it.
#[derive(Debug)]
struct Digits(String);

impl Object for Digits {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A list or an object of a conversation. Wherever a template turns it into text, it is spelled as in Python.
#[derive(Debug)]
struct Given(Value);

impl Object for Given {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        self.0.as_object().map_or(ObjectRepr::Plain, |inner| inner.repr())
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.0.as_object()?.get_value(key)
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        self.0.as_object().map_or(Enumerator::Empty, |inner| inner.enumerate())
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Spelling::python().of(&self.0).map_err(|_| fmt::Error)?)
    }
}

/// Python's `str`.
fn string(value: &Value) -> Result<Value, Error> {
    match value.kind() {
        ValueKind::String => Ok(value.clone()),
        ValueKind::Undefined => Ok(Value::from("")),
        _ => Spelling::python().of(value).map(Value::from),
    }
}

/// Python's `json.dumps`, with the defaults of `transformers`.
fn tojson(value: &Value, ensure_ascii: Option<Value>, options: Kwargs) -> Result<String, Error> {
    let option = |name| options.get::<Option<Value>>(name);
    let indent = option("indent")?.as_ref().map(indentation);
    let separators = option("separators")?;
    let separator = |at| Some(separators.as_ref()?.get_item_by_index(at).ok()?.to_string());
    let spelling = Spelling {
        is_json: true,
        only_ascii: ensure_ascii.or(option("ensure_ascii")?).is_some_and(|on| on.is_true()),
        sorts_keys: option("sort_keys")?.is_some_and(|on| on.is_true()),
        comma: separator(0).unwrap_or_else(|| if indent.is_some() { "," } else { ", " }.to_owned()),
        colon: separator(1).unwrap_or_else(|| ": ".to_owned()),
        indent,
    };
    options.assert_all_used()?;
    spelling.of(value)
}

/// Returns a value as Python's `json.dumps` writes it.
pub(super) fn json_text(json: &Json) -> Result<String, Error> {
    let spelling = Spelling {
        is_json: true,
        ..Spelling::python()
    };
    spelling.of(&value(json))
}

/// How a value is written: as JSON, or as by Python's `repr`.
#[derive(Default)]
struct Spelling {
    is_json: bool,
    only_ascii: bool,
    sorts_keys: bool,
    indent: Option<String>,
    comma: String,
    colon: String,
}

impl Spelling {
    fn python() -> Self {
        Self {
            comma: ", ".to_owned(),
            colon: ": ".to_owned(),
            ..Self::default()
        }
    }

    fn of(&self, value: &Value) -> Result<String, Error> {
        let mut out = String::new();
        self.write(value, 0, &mut out).map(|()| out)
    }

    fn write(&self, value: &Value, depth: usize, out: &mut String) -> Result<(), Error> {
        match value.kind() {
            ValueKind::Undefined if self.is_json => return Err(invalid("tojson gets a value that is not defined")),
            ValueKind::None if self.is_json => *out += "null",
            ValueKind::Bool if self.is_json => write!(out, "{}", value.is_true())?,
            ValueKind::Number if !value.is_integer() => *out += &float(f64::try_from(value.clone())?),
            ValueKind::String => self.quote(value.as_str().unwrap_or_default(), out)?,
            ValueKind::Seq | ValueKind::Iterable | ValueKind::Map => self.write_items(value, depth, out)?,
            _ => write!(out, "{value}")?,
        }
        Ok(())
    }

    fn write_items(&self, value: &Value, depth: usize, out: &mut String) -> Result<(), Error> {
        let is_map = value.kind() == ValueKind::Map;
        let mut items: Vec<Value> = value.try_iter()?.collect();
        if is_map && self.sorts_keys {
            items.sort();
        }
        let new_line = |depth: usize, out: &mut String| {
            if let Some(indent) = &self.indent {
                out.extend(["\n", &indent.repeat(depth)]);
            }
        };
        let (open, close) = match value.is_tuple() && !self.is_json {
            true => ("(", if items.len() == 1 { ",)" } else { ")" }),
            false if is_map => ("{", "}"),
            false => ("[", "]"),
        };
        *out += open;
        for (at, item) in items.iter().enumerate() {
            *out += if at > 0 { &self.comma } else { "" };
            new_line(depth + 1, out);
            if is_map {
                match self.is_json {
                    true => self.quote(&item.to_string(), out)?,
                    false => self.write(item, depth + 1, out)?,
                }
                *out += &self.colon;
                self.write(&value.get_item(item)?, depth + 1, out)?;
            } else {
                self.write(item, depth + 1, out)?;
            }
        }
        if !items.is_empty() {
            new_line(depth, out);
        }
        *out += close;
        Ok(())
    }

    fn quote(&self, text: &str, out: &mut String) -> fmt::Result {
        let is_double = self.is_json || text.contains('\'') && !text.contains('"');
        let mark = if is_double { '"' } else { '\'' };
        out.push(mark);
        for c in text.chars() {
            match c {
                '\n' => *out += "\\n",
                '\r' => *out += "\\r",
                '\t' => *out += "\\t",
                '\u{8}' if self.is_json => *out += "\\b",
                '\u{c}' if self.is_json => *out += "\\f",
                _ if c == mark || c == '\\' => out.extend(['\\', c]),
                _ if self.is_json && (c < ' ' || self.only_ascii && c > '~') => {
                    for unit in c.encode_utf16(&mut [0; 2]) {
                        write!(out, "\\u{unit:04x}")?;
                    }
                }
                _ if !self.is_json && c != ' ' && (c.is_control() || c.is_whitespace()) => match u32::from(c) {
                    code @ ..256 => write!(out, "\\x{code:02x}")?,
                    code => write!(out, "\\u{code:04x}")?,
                },
                _ => out.push(c),
            }
        }
        out.write_char(mark)
    }
}

/// Returns a number as Python writes it. Rust's `Debug` differs only in the exponent: `1e-5` for `1e-05`.
fn float(number: f64) -> String {
    let text = format!("{number:?}");
    let Some((digits, exponent)) = text.split_once('e') else {
        return text;
    };
    format!("{digits}e{:+03}", exponent.parse::<i32>().unwrap_or(0))
}
