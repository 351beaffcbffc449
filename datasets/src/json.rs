//! JSON values as Python holds them: objects keep the order of their keys, and whole numbers keep all their digits. Chat
//! templates write tools and arguments so. `serde_json` parses the text.
//!
//! `serde_json::Value` does the same only with features that would change all other JSON, also in hashed files.

use std::cell::Cell;
use std::ops::Range;
use std::{fmt, iter};

use memchr::{memchr2, memchr2_iter};
use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde::ser::{Serialize, Serializer};
use serde_json::Number;

/// The most values in one text, which then take at most 512 MiB. A value may have only two bytes in the text.
const MAX_VALUES: usize = (512 << 20) / size_of::<(String, Json)>();

/// A JSON value. A record is an [`Object`](Self::Object) with one field for each column.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Json {
    #[default]
    Null,
    Bool(bool),
    Number(Number),
    /// The digits of a whole number that needs more than 64 bits.
    LargeInteger(String),
    Text(String),
    List(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    /// Reads JSON text.
    pub fn parse(text: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(text).map(|value: Self| value.with_all_digits(text))
    }

    /// Restores the large whole numbers that `serde_json` has rounded while it read this value from `text`.
    pub fn with_all_digits(mut self, text: &[u8]) -> Self {
        let mut is_rounded = false;
        self.each_number(&mut |number| is_rounded |= number.is_large_float());
        if is_rounded {
            // The numbers of the value are in the order of those in the text.
            let mut spellings = words(text)
                .filter_map(|word| str::from_utf8(&text[word]).ok())
                .filter(|word| !word.starts_with(char::is_alphabetic));
            self.each_number(&mut |number| {
                let digits = spellings.next().filter(|digits| !digits.contains(['.', 'e', 'E']));
                if let Some(digits) = digits.filter(|_| number.is_large_float()) {
                    *number = Self::LargeInteger(digits.to_owned());
                }
            });
        }
        self
    }

    fn each_number(&mut self, visit: &mut impl FnMut(&mut Self)) {
        match self {
            Self::Number(_) => visit(self),
            Self::List(items) => items.iter_mut().for_each(|item| item.each_number(visit)),
            Self::Object(fields) => fields.iter_mut().for_each(|(_, value)| value.each_number(visit)),
            _ => {}
        }
    }

    fn is_large_float(&self) -> bool {
        let Self::Number(number) = self else { return false };
        number.is_f64() && number.as_f64().is_some_and(|float| float.abs() >= i64::MAX as f64)
    }

    /// Returns the fields of an object. Other values have none.
    pub fn fields(&self) -> &[(String, Self)] {
        match self {
            Self::Object(fields) => fields,
            _ => &[],
        }
    }

    /// Returns a field of an object, unless it is missing or null. The last field of that name counts.
    pub fn get(&self, name: &str) -> Option<&Self> {
        let Self::Object(fields) = self else { return None };
        let (_, value) = fields.iter().rfind(|(key, _)| key == name)?;
        Some(value).filter(|value| **value != Self::Null)
    }

    pub fn field_mut(&mut self, name: &str) -> Option<&mut Self> {
        let Self::Object(fields) = self else { return None };
        fields.iter_mut().rfind(|(key, _)| key == name).map(|(_, value)| value)
    }

    /// Removes a field of an object, and returns it unless it is null.
    pub fn take(&mut self, name: &str) -> Option<Self> {
        let value = std::mem::take(self.field_mut(name)?);
        if let Self::Object(fields) = self {
            fields.retain(|(key, _)| key != name);
        }
        Some(value).filter(|value| *value != Self::Null)
    }

    /// Sets a field of an object.
    pub fn put(&mut self, name: &str, value: Self) {
        if let Some(field) = self.field_mut(name) {
            *field = value;
        } else if let Self::Object(fields) = self {
            fields.push((name.to_owned(), value));
        }
    }

    /// Replaces a text that is a list or an object in JSON by that list or object.
    pub fn parse_text(&mut self) {
        let parsed = self.as_str().map(|text| Self::parse(text.as_bytes()));
        if let Some(Ok(value @ (Self::List(_) | Self::Object(_)))) = parsed {
            *self = value;
        }
    }

    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the kind of the value, for messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Bool(_) => "true or false",
            Self::Number(_) | Self::LargeInteger(_) => "a number",
            Self::Text(_) => "text",
            Self::List(_) => "a list",
            Self::Object(_) => "an object",
        }
    }
}

/// Replaces `NaN` and `Infinity` by null. Python's `json.dumps` writes them, and `serde_json` cannot read them.
pub(crate) fn without_nan(text: &[u8]) -> Vec<u8> {
    let (mut out, mut start) = (Vec::with_capacity(text.len()), 0);
    // An unclosed string must not change how the next lines are read.
    for end in memchr2_iter(b'\r', b'\n', text).chain([text.len()]) {
        let (line, mut copied) = (&text[start..end], 0);
        for word in words(line).filter(|word| matches!(&line[word.clone()], b"NaN" | b"Infinity" | b"-Infinity")) {
            out.extend_from_slice(&line[copied..word.start]);
            out.extend_from_slice(b"null");
            copied = word.end;
        }
        out.extend_from_slice(&line[copied..]);
        start = end;
    }
    out
}

/// Returns the places of the numbers and other words outside strings.
fn words(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let (mut at, mut is_string) = (0, false);
    iter::from_fn(move || {
        while is_string || !is_letter(text.get(at)?) {
            if is_string {
                at += memchr2(b'"', b'\\', text.get(at..)?)?;
            }
            is_string ^= text[at] == b'"';
            at += if text[at] == b'\\' { 2 } else { 1 };
        }
        let start = at;
        at += text[at..].iter().take_while(|byte| is_letter(byte)).count();
        Some(start..at)
    })
}

/// Writes JSON text without spaces.
impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LargeInteger(digits) => f.write_str(digits),
            Self::List(items) => write!(f, "[{}]", Vec::from_iter(items.iter().map(Self::to_string)).join(",")),
            Self::Object(fields) => {
                let field = |(name, value): &(String, Self)| format!("{}:{value}", Self::Text(name.clone()));
                write!(f, "{{{}}}", Vec::from_iter(fields.iter().map(field)).join(","))
            }
            plain => f.write_str(&serde_json::to_string(plain).map_err(|_| fmt::Error)?),
        }
    }
}

/// Rounds large whole numbers, because `serde_json::Value` cannot hold them.
impl Serialize for Json {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Null => serializer.serialize_unit(),
            Self::Bool(value) => value.serialize(serializer),
            Self::Number(number) => number.serialize(serializer),
            Self::LargeInteger(digits) => serializer.serialize_f64(digits.parse().unwrap_or(f64::NAN)),
            Self::Text(text) => text.serialize(serializer),
            Self::List(items) => items.serialize(serializer),
            Self::Object(fields) => serializer.collect_map(fields.iter().map(|(key, value)| (key, value))),
        }
    }
}

impl<'de> Deserialize<'de> for Json {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        AnyValue(&Cell::new(0)).deserialize(deserializer)
    }
}

/// Builds a value, and counts it among those of its text.
#[derive(Clone, Copy)]
struct AnyValue<'a>(&'a Cell<usize>);

impl<'de> DeserializeSeed<'de> for AnyValue<'_> {
    type Value = Json;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Json, D::Error> {
        self.0.update(|count| count + 1);
        if self.0.get() > MAX_VALUES {
            return Err(D::Error::custom(format!("more than {MAX_VALUES} values")));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for AnyValue<'_> {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Json, E> {
        Ok(Json::Number(number.into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Json, E> {
        Ok(Json::Number(number.into()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Json, E> {
        Ok(Number::from_f64(number).map_or(Json::Null, Json::Number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Json, E> {
        Ok(Json::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Json, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(self)? {
            items.push(item);
        }
        Ok(Json::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Json, A::Error> {
        let mut fields = Vec::new();
        while let Some(name) = object.next_key()? {
            fields.push((name, object.next_value_seed(self)?));
        }
        Ok(Json::Object(fields))
    }
}
