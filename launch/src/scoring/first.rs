//! The keys by which release 0.5.0 compared numbers and JSON. Only its stored proofs of scores are checked with them.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use super::patterns::regex;

static NUMBER: LazyLock<Regex> = LazyLock::new(|| regex(r"(?:\B-)?(?:[0-9]+(?:,[0-9]{3}\b)*(?:\.[0-9]+)?|\B\.[0-9]+)"));

pub(super) fn last_number(text: &str) -> Option<String> {
    Some(plain_number(NUMBER.find_iter(text).last()?.as_str()))
}

/// Writes equal numbers alike, with all their digits: `1,200.50` becomes `1200.5`.
fn plain_number(number: &str) -> String {
    let digits = number.replace([',', '-'], "");
    let (whole, fraction) = digits.split_once('.').unwrap_or((&digits, ""));
    let plain = format!("{}.{}", whole.trim_start_matches('0'), fraction.trim_end_matches('0'));
    match number.starts_with('-') && plain != "." {
        true => format!("-{plain}"),
        false => plain,
    }
}

/// Reads a text that is JSON, or else the object or list that begins at its first bracket, as in a block of code.
pub(super) fn json_in(text: &str) -> Option<Value> {
    let embedded = || {
        let rest = &text[text.find(['{', '['])?..];
        serde_json::Deserializer::from_str(rest)
            .into_iter::<Value>()
            .next()?
            .ok()
    };
    let mut value = serde_json::from_str(text).ok().or_else(embedded)?;
    make_whole(&mut value);
    Some(value)
}

/// Turns numbers such as `2.0` into `2`.
fn make_whole(value: &mut Value) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(make_whole),
        Value::Object(all) => all.values_mut().for_each(make_whole),
        Value::Number(number) if number.is_f64() => {
            let whole = number.as_f64().filter(|float| *float as i64 as f64 == *float);
            if let Some(whole) = whole {
                *number = (whole as i64).into();
            }
        }
        _ => {}
    }
}
