//! Reads a run file as people and their editors write it: in the encodings of Windows, and with values such as `500M`,
//! `1e9` and `2min`. See [`observer::typed`] for the forms of numbers.

use anyhow::Result;
use observer::output::usage;
use observer::typed;
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};
use toml_parser::Source;
use toml_parser::lexer::{Token, TokenKind};

/// Settings that are texts, even if they look like numbers.
const TEXTS: [&str; 13] = [
    "name",
    "notice",
    "notice_link",
    "stewards",
    "barred",
    "text",
    "tokenizer",
    "column",
    "separator",
    "label",
    "model",
    "preset",
    "from",
];
/// The table whose values have forms of their own, such as the card `4090` and the line `20M`.
const PLAN: &str = "plan";

/// Returns the text of a file in UTF-8, or in UTF-16 with a byte-order mark, as PowerShell writes it.
pub(super) fn decoded(bytes: &[u8]) -> Result<String, String> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let wrong = text
        .lines()
        .position(|line| line.contains('\0') || (is_malformed && line.contains('\u{fffd}')));
    match wrong {
        Some(at) => Err(format!(
            "line {} is not text in UTF-8; save the file with that encoding",
            at + 1
        )),
        None => Ok(text.into_owned()),
    }
}

/// # Errors
/// The text is not TOML (exit code 2). The message has the line.
pub(super) fn table(text: &str) -> Result<Table> {
    let text = with_quotes(text);
    text.parse().map_err(|error: toml::de::Error| {
        let at = text.floor_char_boundary(error.span().map_or(0, |span| span.start));
        let line = text.lines().nth(text[..at].matches('\n').count());
        let advice = advice_on(line.unwrap_or_default());
        usage(format!("the run file is not valid TOML: {error}{advice}"))
    })
}

/// Puts quotes around values such as `500M`. The book allows them, and TOML does not.
fn with_quotes(text: &str) -> String {
    let is_readable = |value: &str| {
        let is_number = typed::number(value.trim_end_matches('%')).is_ok();
        is_number || typed::seconds(value, 1.0).is_ok() || typed::bytes(value).is_ok() || flag(value).is_some()
    };
    let is_bare = |token: &&Token| matches!(token.kind(), TokenKind::Atom | TokenKind::Dot | TokenKind::Whitespace);
    let tokens = Vec::from_iter(Source::new(text).lex());
    let (mut quoted, mut copied) = (String::new(), 0);
    for after_equals in tokens.split(|token| token.kind() == TokenKind::Equals).skip(1) {
        let Some(last) = after_equals.iter().take_while(is_bare).last() else {
            continue;
        };
        let (start, end) = (after_equals[0].span().start(), last.span().end());
        let value = text[start..end].trim();
        if is_readable(value) && value.parse::<Value>().is_err() {
            quoted += &format!("{} \"{value}\" ", &text[copied..start]);
            copied = end;
        }
    }
    quoted + &text[copied..]
}

/// Says how to mend a line that is not TOML, if it has a common mistake.
fn advice_on(line: &str) -> &'static str {
    let has_comma = |three: &[u8]| three[0].is_ascii_digit() && three[1] == b',' && three[2].is_ascii_digit();
    if line.contains(['\u{201c}', '\u{201d}', '\u{201e}', '\u{a0}']) {
        "Type the quotation marks and blanks of this line again, in an editor for plain text."
    } else if line.contains('\\') {
        "Write a path with / instead of \\, or put it between single quotes."
    } else if line.as_bytes().windows(3).any(has_comma) {
        "Write a point before decimals and _ between thousands, not a comma."
    } else {
        ""
    }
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
                "1.5e9|1500M|1.5B|\"1,500,000,000\"|\"1.5G\"",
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
        ] {
            let bytes: Vec<u8> = bytes;
            assert_eq!(run(&decoded(&bytes).unwrap(), &[]), run(text, &[]));
        }
        let latin = decoded(b"seed = 1\r\nname = \"caf\xe9\"").unwrap_err();
        assert!(latin.starts_with("line 2 is not text in UTF-8"), "{latin}");
    }

    #[test]
    fn a_broken_file_is_refused_with_its_line() {
        for (line, words) in [
            ("name = \u{201c}plays\u{201d}", "quotation marks"),
            ("```", "```"),
            ("seed = 1,000", "not a comma"),
            ("seed = 7up", "7up"),
            ("stream_first_bytes = 1", "duplicate key"),
        ] {
            let message = refused(&format!("stream_first_bytes = 10GiB\r\n\r\n{line}\r\n"), &[]);
            assert!(message.contains("line 3") && message.contains(words), "{message}");
        }
    }

    #[test]
    fn only_bare_values_get_quotes() {
        let text = "a = { b = 1.5k, c = 0x1B }\nd = '''\ne = 5M\n''' # f = 5M\ng = 90 min";
        let meant = "a = { b = '1.5k', c = 27 }\nd = \"e = 5M\\n\"\ng = '90 min'";
        assert_eq!(table(text).unwrap(), meant.parse().unwrap());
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
