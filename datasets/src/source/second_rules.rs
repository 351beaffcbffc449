//! Reads a span of JSON lines by [`Rules::Second`](crate::Rules), so that a stored streamed run keeps its tokens.
//!
//! Those rules take records from some broken JSON that `serde_json` refuses. What matters is only which texts a span
//! gives, so a broken record counts as null. Do not mend anything here.

use super::objects::{is_gap, is_one_record, role_of, unwrapped};
use super::row::{At, Row, Rows};
use crate::json::{Json, without_nan};

pub(super) fn rows(span: Vec<u8>, is_record: impl Fn(&[&str]) -> bool) -> Rows {
    let row = |(number, value)| {
        let at = At("document", number);
        Ok(Row { at, value })
    };
    unwrapped(Box::new((1..).zip(records(span)).map(row)), is_record)
}

fn records(mut span: Vec<u8>) -> Vec<Json> {
    let (mut records, mut list, mut has_lines, mut at) = (Vec::new(), None, false, 0);
    while at < span.len() {
        let rest = &mut span[at..];
        at += match (&*rest, &mut list) {
            ([b'/', b'/', ..] | [b'`', b'`', ..], _) => length_before(rest, b"\r\n"),
            _ if is_gap(rest[0]) => 1,
            ([b'[', ..], None) => {
                list = Some(Vec::new());
                1
            }
            ([b']', ..], Some(_)) => {
                records.extend(list.take().into_iter().flat_map(records_in));
                1
            }
            (_, list) => {
                let length = match rest[0] {
                    b'{' | b'[' | b'"' => nested(rest, has_lines),
                    _ => length_before(rest, if list.is_some() { b",]\r\n" } else { b"\r\n" }),
                };
                let text = &rest[..length];
                let value = Json::parse(&without_nan(text));
                has_lines |= value.is_ok() && list.is_none() && length_before(text, b"\r\n") == length;
                list.as_mut().unwrap_or(&mut records).push(value.unwrap_or_default());
                length
            }
        };
    }
    let unclosed = list.filter(|items| !matches!(&items[..], [only] if role_of(only).is_some()));
    records.extend(unclosed.into_iter().flat_map(records_in));
    records
}

fn records_in(list: Vec<Json>) -> Vec<Json> {
    match list.first().is_some_and(|first| is_one_record(first, list.get(1))) {
        true => vec![Json::List(list)],
        false => list,
    }
}

fn length_before(text: &[u8], stops: &[u8]) -> usize {
    text.iter().take_while(|byte| !stops.contains(byte)).count()
}

/// Returns the length of the object, list or string with which `text` begins, and removes its trailing commas.
fn nested(text: &mut [u8], has_lines: bool) -> usize {
    // `sign` is the position of the last byte that is no white space.
    let (mut at, mut sign, mut depth, mut is_string) = (0, 0, 0, false);
    while let Some(&byte) = text.get(at) {
        let is_in_list = !has_lines && b"[,".contains(&text[sign]);
        match byte {
            b'\n' if is_string => break,
            b'\\' if is_string && text.get(at + 1).is_some_and(|next| *next != b'\n') => at += 1,
            b'"' => is_string = !is_string,
            _ if is_string => {}
            b'{' if at > 0 && b"\r\n".contains(&text[at - 1]) && !is_in_list => break,
            b'{' | b'[' => depth += 1,
            b'}' | b']' => {
                depth -= 1;
                if text[sign] == b',' {
                    text[sign] = b' ';
                }
            }
            _ => {}
        }
        sign = if byte.is_ascii_whitespace() { sign } else { at };
        at += 1;
        if depth == 0 && !is_string {
            break;
        }
    }
    at
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::stream::Index;
    use crate::{Rules, Vocabulary};

    /// Returns the texts that a span gives in a streamed data set, with `|` after each.
    fn texts(rules: Rules, span: &str) -> String {
        let file = json!({
            "name": "a.jsonl", "bytes": 0, "documents": 0, "train_tokens": 0, "held_out_tokens": 0, "copies": [],
        });
        let index = json!({
            "rules": rules.number(), "reading": {"separator": ""}, "held_out_permille": 0, "files": [file],
            "stream": {"formats": ["json_lines"], "spans": [], "unread": []},
        });
        let index: Index = serde_json::from_value(index).unwrap();
        let text = index.text_of(0, span.replace('|', "\n").into(), &Vocabulary::bytes());
        String::from_iter(text.tokens.into_iter().filter_map(char::from_u32)).replace('\n', "|")
    }

    #[test]
    fn a_stored_stream_keeps_the_texts_of_broken_lines() {
        for (span, stored, present) in [
            (r#"{"text": "a", "n": [NaN,],}|// note|{"text": "b"},"#, "a|b|", "b|"),
            (r#"{"text": ?} {"text": "a"}|{"text": "cut|{"text": "b"}"#, "a|b|", "b|"),
            (r#"[?, {"text": "a"}]|[{"role": "user", "content": "Q"}]"#, "a|", ""),
            (r#"{"data": [{"text": "a"},]}"#, "a|", ""),
        ] {
            assert_eq!(texts(Rules::Second, span), stored, "{span}");
            assert_eq!(texts(Rules::CURRENT, span), present, "{span}");
        }
    }
}
