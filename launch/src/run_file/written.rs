//! Reads a run file as people and their editors write it: in the encodings of Windows, and with values such as `500M`,
//! `1e9`, `2min` and `True`. See [`observer::typed`] for the forms of numbers.

use anyhow::Result;
use observer::output::usage;
use observer::typed;
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};

/// Settings that are texts, even if they look like numbers.
const TEXTS: [&str; 10] = [
    "name",
    "stewards",
    "barred",
    "text",
    "tokenizer",
    "column",
    "separator",
    "model",
    "preset",
    "from",
];
/// The table whose values have forms of their own, such as the card `4090` and the line `20M`.
const PLAN: &str = "plan";
/// The largest number of lines that are mended. Each costs one reading of the file.
const MAX_MENDED: usize = 200;

/// Returns the text of a file in UTF-8, or in UTF-16 with a byte-order mark, as PowerShell writes it.
pub(super) fn decoded(bytes: Vec<u8>) -> Result<String, String> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed || text.contains('\0') {
        return Err("it is not text in UTF-8; save it with that encoding".to_owned());
    }
    Ok(text.into_owned())
}

/// Reads TOML. A line that is not TOML is mended if its meaning is certain.
///
/// # Errors
/// The text is not valid (exit code 2).
pub(super) fn table(text: &str) -> Result<Table> {
    let mut text = match text.contains('\n') {
        true => text.to_owned(),
        false => text.replace('\r', "\n"),
    };
    let mut tries = 0..MAX_MENDED;
    loop {
        let error = match text.parse::<Table>() {
            Ok(table) => return Ok(table),
            Err(error) => error,
        };
        let at = text.floor_char_boundary(error.span().map_or(0, |span| span.start));
        let start = text[..at].rfind('\n').map_or(0, |end| end + 1);
        let end = text[at..].find(['\r', '\n']).map_or(text.len(), |rest| at + rest);
        let line = &text[start..end];
        match tries.next().and_then(|_| mended(line)).filter(|new| new != line) {
            Some(new) => text.replace_range(start..end, &new),
            None => {
                let is_digit = |byte: &u8| byte.is_ascii_digit();
                let has_comma = |three: &[u8]| is_digit(&three[0]) && three[1] == b',' && is_digit(&three[2]);
                let advice = match line.contains('\\') {
                    true => "Write a path with / instead of \\, or put it between single quotes.",
                    false if line.as_bytes().windows(3).any(has_comma) => "Write a point before decimals, not a comma.",
                    false => "",
                };
                return Err(usage(format!("the run file is not valid TOML: {error}{advice}")));
            }
        }
    }
}

/// Returns a line with the quotation marks and blanks of TOML, or with quotes around a value such as `500M`. The fence
/// around a code block of Markdown becomes an empty line.
fn mended(line: &str) -> Option<String> {
    if line.starts_with("```") {
        return Some(String::new());
    }
    // From the first straight quote on, such characters may be meant.
    let (start, rest) = line.split_at(line.find(['"', '\'']).unwrap_or(line.len()));
    let plain = start
        .replace(['\u{201c}', '\u{201d}', '\u{201e}'], "\"")
        .replace('\u{a0}', " ");
    if plain != start {
        return Some(plain + rest);
    }
    let (key, value) = line.split_once('=')?;
    let value = value.split('#').next()?.trim();
    let is_value = typed::number(value.trim_end_matches('%')).is_ok()
        || typed::seconds(value, 1.0).is_ok()
        || typed::bytes(value).is_ok();
    (is_value || flag(value).is_some()).then(|| format!("{key}= \"{value}\""))
}

/// Returns the value of `--set key=text`: TOML or, if it is not valid TOML, a string.
fn value_of_set(key: &str, text: &str) -> Value {
    let parsed = format!("v = {text}").parse::<Table>().ok();
    let value = parsed
        .filter(|parsed| parsed.len() == 1)
        .and_then(|mut parsed| parsed.remove("v"));
    let is_text = TEXTS.contains(&key.rsplit('.').next().unwrap_or(key));
    let fits = |value: &Value| !is_text || value.is_str() || value.is_array() || value.is_table();
    value.filter(fits).unwrap_or_else(|| match key {
        "separator" => typed_separator(text).into(),
        _ => text.into(),
    })
}

/// Reads `\n`, `\r`, `\t` and `\\` in a separator from the command line. A word such as `\newpage` stays as it is.
pub(crate) fn typed_separator(text: &str) -> String {
    let is_escape = |rest: &str| {
        let after = rest.strip_prefix(['n', 'r', 't']);
        after.is_some_and(|after| !after.starts_with(char::is_lowercase))
    };
    if !text.split('\\').skip(1).any(is_escape) {
        return text.to_owned();
    }
    let read = |part: &str| part.replace(r"\n", "\n").replace(r"\r", "\r").replace(r"\t", "\t");
    text.split(r"\\").map(read).collect::<Vec<_>>().join(r"\")
}

/// Returns the value of `--set key=text` with the type that its setting takes.
pub(crate) fn typed_value(key: &str, text: &str) -> Value {
    let mut value = value_of_set(key, text);
    let (table, name) = key.rsplit_once('.').unwrap_or(("", key));
    if table != PLAN {
        make_value_plain(name, &mut value, text);
    }
    value
}

/// Reads a list of texts, or one text that stands for such a list.
pub(super) fn one_or_many<'de, D: Deserializer<'de>, T: From<String>>(from: D) -> Result<Vec<T>, D::Error> {
    let values = match Value::deserialize(from)? {
        Value::Array(values) => values,
        one => vec![one],
    };
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(values.iter().map(|value| text(value).into()).collect())
}

fn flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// Gives each value the type that its setting takes. A whole number becomes an integer, which settings of both numeric
/// types take. Other values stay, so that the error message shows them. `written` is all that the user wrote.
pub(super) fn make_plain(table: &mut Table, written: &str) {
    for (key, value) in table {
        make_value_plain(key, value, written);
    }
}

fn make_value_plain(key: &str, value: &mut Value, written: &str) {
    match value {
        Value::Table(_) if key == PLAN => {}
        // These keys are the names of datasets, which say nothing about a type.
        Value::Table(weights) if key == "mix" => {
            for (_, weight) in weights {
                make_value_plain("", weight, written);
            }
        }
        Value::Table(inner) => make_plain(inner, written),
        Value::Array(all) => {
            for inner in all.iter_mut().filter_map(Value::as_table_mut) {
                make_plain(inner, written);
            }
        }
        Value::Integer(_) | Value::Datetime(_) if TEXTS.contains(&key) => *value = value.to_string().into(),
        _ if TEXTS.contains(&key) => {}
        Value::String(text) => {
            if let Some(plain) = of_text(key, text) {
                *value = plain;
            }
        }
        Value::Float(float) if float.fract() == 0.0 && float.abs() < 9e18 => {
            let grouped = format!("{float}.000");
            let is_unclear = typed::may_be_thousands(&grouped) && written.contains(&grouped);
            if !is_unclear {
                *value = Value::Integer(*float as i64);
            }
        }
        _ => {}
    }
}

/// Reads a text as a flag, or as a number in the unit with which the name of its setting ends.
fn of_text(key: &str, text: &str) -> Option<Value> {
    if let Some(flag) = flag(text) {
        return Some(Value::Boolean(flag));
    }
    if let Some(remark) = typed::remark_on_length(text).filter(|_| key.ends_with("seq_len")) {
        tracing::warn!("{key} = {remark}");
    }
    let plain = match (key.rsplit('_').next()?, text.trim().strip_suffix('%')) {
        ("secs", _) => typed::seconds(text, 1.0).ok()?.to_string(),
        ("bytes", _) => typed::bytes(text).ok()?.to_string(),
        ("permille", Some(percent)) => typed::number(&format!("{}e1", percent.trim())).ok()?,
        _ if typed::may_be_thousands(text) => return None,
        _ => typed::number(text).ok()?,
    };
    plain
        .parse()
        .map(Value::Integer)
        .or_else(|_| plain.parse().map(Value::Float))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{parse, refused};
    use super::*;

    /// Returns what the run file and the options agree on.
    fn run(text: &str, sets: &[&str]) -> impl PartialEq + std::fmt::Debug + use<> {
        let plan = parse(text, sets).unwrap();
        (
            plan.name,
            plan.held_out_permille,
            plan.model,
            plan.training,
            plan.shared,
        )
    }

    #[test]
    fn a_value_means_the_same_in_every_usual_form_in_the_file_and_with_set() {
        for (key, plain, forms) in [
            (
                "training.schedule.total_tokens",
                "1500000000",
                "1.5e9|1500M|1.5B|1,500,000,000|\"1.5G\"",
            ),
            ("training.optimizer.lr", "0.001", ".001|1E-3|\"1e-3\""),
            ("training.recompute", "true", "True|yes|\"true\""),
            ("training.seq_len", "1024", "1Ki|1024.0"),
            ("timing.train_secs", "90.0", "90|90s|1.5min|1m30s"),
            ("storage.max_contribution_bytes", "16777216", "16MiB"),
            ("held_out_permille", "25", "2.5%"),
            ("name", "\"2025\"", "2025"),
            ("model", "\"5m\"", "5m"),
        ] {
            let expected = run(&format!("{key} = {plain}"), &[]);
            assert_ne!(expected, run("", &[]));
            for form in forms.split('|') {
                assert_eq!(run(&format!("{key} = {form} # why\r\n"), &[]), expected, "{form}");
                assert_eq!(run("", &[&format!("{key}={form}")]), expected, "{form}");
            }
        }
        assert_eq!(parse("", &["name=1.10"]).unwrap().name, "1.10");
    }

    #[test]
    fn a_value_with_two_meanings_is_refused() {
        for value in ["500.000", "1,5", "1.5"] {
            let message = refused("", &[&format!("training.schedule.total_tokens={value}")]);
            assert!(message.contains("total_tokens"), "{message}");
        }
        let comma = refused("training.optimizer.lr = 0,001", &[]);
        assert!(comma.contains("line 1") && comma.contains("not a comma"), "{comma}");
        assert!(refused("", &["training.optimizer.lr=0,001"]).contains("point before its decimals"));
        assert!(refused(r#"text = "C:\Users\me""#, &[]).contains("single quotes"));
    }

    #[test]
    fn editors_do_not_change_the_run() {
        let text = "name = \"caf\u{e9}\"\n[training]\nseq_len = 64\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect();
        for bytes in [
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            format!("\u{feff}{text}").replace('\n', "\r\n").into(),
            text.replace('\n', "\r").into(),
            format!("```toml\n{text}```").replace(' ', "\u{a0}").into(),
            text.replacen('"', "\u{201c}", 1)
                .replace('"', "\u{201d}")
                .replace(' ', "\u{a0}")
                .into(),
        ] {
            assert_eq!(run(&decoded(bytes).unwrap(), &[]), run(text, &[]));
        }
        assert!(decoded(b"name = \"caf\xe9\"".to_vec()).unwrap_err().contains("UTF-8"));
    }

    #[test]
    fn a_typed_separator_may_have_line_breaks() {
        for (typed, meant) in [
            (r"\n\n\n", "\n\n\n"),
            (r"\r\n--\tend", "\r\n--\tend"),
            (r"\\n", r"\n"),
            (r"\newpage", r"\newpage"),
        ] {
            assert_eq!(value_of_set("separator", typed).as_str(), Some(meant));
        }
    }
}
