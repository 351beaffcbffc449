//! Finds the document in a record: a text, a conversation or tokens.

use std::collections::BTreeMap;
use std::mem;

use super::conversation::{self, loss};
use super::file::{Document, Label};
use super::item::Item;
use crate::json::Json;

/// The usual names of columns with a text, in any letter case.
const TEXTS: [&str; 2] = ["text", "content"];
const TOKENS: &str = "input_ids";
/// The column that marks padding among tokens with 0.
const PADDING: &str = "attention_mask";
/// Columns that mark tokens as not to be learned, each with its mark.
const MASKS: [(&str, i64); 9] = [
    ("labels", -100),
    ("completion_mask", 0),
    ("assistant_masks", 0),
    ("assistant_mask", 0),
    ("assistant_tokens_mask", 0),
    ("loss_mask", 0),
    ("loss_masks", 0),
    ("label_mask", 0),
    ("action_mask", 0),
];
/// The largest number of columns in a message, and of characters in the name of each.
const SHOWN: usize = 20;
const SHOWN_CHARACTERS: usize = 40;
/// The advice for a table in which no column is known to have the text.
pub(crate) const COLUMN_ADVICE: &str = "Name the one with the text: --column NAME, or `column` in the run file";

/// Returns the positions of the columns that [`item`] needs. `column` is the column that the user named.
pub(super) fn pick(names: &[&str], column: Option<&str>) -> Result<Vec<usize>, String> {
    if let Some((question, answer)) = pair(names, column) {
        let mut picked = [pick(names, Some(question))?, pick(names, Some(answer))?].concat();
        picked.sort_unstable();
        picked.dedup();
        return Ok(picked);
    }
    let mut picked = texts(names, column);
    let is_needed = |name: &str| {
        (conversation::needs(name.trim(), column) || loss::is_column(name)) && texts(&[name], None).is_empty()
    };
    let all = 0..names.len();
    if column.is_none() || !picked.is_empty() {
        picked.extend(all.clone().filter(|at| is_needed(names[*at])));
    }
    let lacks_text = column.is_none() && !conversation::fits(names);
    if names.contains(&TOKENS) && (column == Some(TOKENS) || lacks_text) {
        let is_for_tokens = |name| name == TOKENS || name == PADDING || MASKS.iter().any(|mask| mask.0 == name);
        picked.extend(all.filter(|at| is_for_tokens(names[*at])));
    } else if picked.is_empty() || lacks_text {
        return Err(missing(names, column));
    }
    picked.sort_unstable();
    picked.dedup();
    // Of two columns with one name, the first counts.
    picked.retain(|at| !names[..*at].contains(&names[*at]));
    Ok(picked)
}

/// Returns the columns of a question and of its answer, if the user has named two.
fn pair<'a>(names: &[&str], column: Option<&'a str>) -> Option<(&'a str, &'a str)> {
    let (question, answer) = column.filter(|_| texts(names, column).is_empty())?.split_once(',')?;
    Some((question.trim(), answer.trim()))
}

/// Returns the fields that have values in some of these records, but change none of their documents.
pub(super) fn unused(records: impl Iterator<Item = Json>, column: Option<&str>, label: Option<Label>) -> Vec<String> {
    let mut is_used: BTreeMap<String, bool> = BTreeMap::new();
    for record in records {
        let (Json::Object(fields), Ok(whole)) = (&record, item(record.clone(), column, label)) else {
            continue;
        };
        for (name, value) in fields.iter().take(2 * SHOWN).filter(|(_, value)| !is_blank(value)) {
            let mut without = record.clone();
            without.take(name);
            let is_mark = loss::read(name, value, loss::Level::Record).is_ok_and(|mark| mark.is_some());
            let is_obeyed = is_mark && matches!(whole, Item::Conversation(_));
            let has_effect = is_obeyed || item(without, column, label).ok().as_ref() != Some(&whole);
            *is_used.entry(listed(&[name])).or_default() |= has_effect;
        }
    }
    is_used.retain(|_, is_used| !*is_used);
    is_used.into_keys().take(SHOWN).collect()
}

fn is_blank(value: &Json) -> bool {
    *value == Json::Null || value.as_str().is_some_and(|text| text.trim().is_empty())
}

/// Returns the positions of the columns that may have the text, best first.
pub(super) fn texts(names: &[&str], column: Option<&str>) -> Vec<usize> {
    let wanted = column.as_ref().map_or(&TEXTS[..], std::slice::from_ref);
    let exact = |wanted: &&str| names.iter().position(|name| name == wanted);
    let similar = |wanted: &&str| names.iter().position(|name| name.trim().eq_ignore_ascii_case(wanted));
    let mut found: Vec<usize> = wanted.iter().filter_map(exact).collect();
    if found.is_empty() {
        found.extend(wanted.iter().filter_map(similar));
    }
    if found.is_empty() {
        // `a.b` names the field `b` within the column `a`.
        found.extend(column.and_then(|column| exact(&column.split_once('.')?.0)));
    }
    found
}

fn missing(names: &[&str], column: Option<&str>) -> String {
    let wanted = column.unwrap_or("text, content or messages");
    format!(
        "no column {wanted}; there are: {}. {COLUMN_ADVICE}. QUESTION,ANSWER names the two of a conversation",
        listed(names)
    )
}

/// Lists the names of columns for a message. They come from the file, and may be anything.
pub(super) fn listed(names: &[&str]) -> String {
    let shown = |name: &&str| {
        let name: String = name.chars().take(SHOWN_CHARACTERS).collect();
        name.replace(char::is_control, "\u{fffd}")
    };
    names.iter().take(SHOWN).map(shown).collect::<Vec<_>>().join(", ")
}

/// Returns the document in a record. It may be empty.
pub(super) fn item(mut record: Json, column: Option<&str>, label: Option<Label>) -> Result<Item, String> {
    let item = document(&mut record, column, label)?;
    if !matches!(item, Item::Conversation(_)) {
        return Ok(item);
    }
    Ok(match loss::of_record(&record, column, label)? {
        Some(mark) if !mark.learns => {
            Item::Skipped(format!("conversations that {:?} marks as not to be learned", mark.name))
        }
        _ => item,
    })
}

/// Returns the document in a record, whatever the record's marks say. It may take the text out of the record.
fn document(record: &mut Json, column: Option<&str>, label: Option<Label>) -> Result<Item, String> {
    let fields = match record {
        Json::Text(own) => return Ok(text(mem::take(own))),
        Json::Object(fields) => fields,
        Json::List(items) if matches!(items.first(), Some(Json::Number(_))) => return tokens(items, &Json::Null),
        _ => {
            let fault = || format!("expected an object with a text, found {}", record.kind());
            return conversation::read(record, None)
                .ok_or_else(fault)?
                .map(Item::Conversation);
        }
    };
    // Of two fields with one name, the last counts in JSON.
    let names: Vec<&str> = fields.iter().rev().map(|(name, _)| name.as_str()).collect();
    if let Some((question, answer)) = pair(&names, column) {
        pick(&names, column)?;
        return conversation::of_pair(record, question, answer).map(Item::Conversation);
    }
    let found = texts(&names, column).into_iter().map(|at| names.len() - 1 - at);
    let at = found.min_by_key(|at| fields[*at].1 == Json::Null);
    if let Some(at) = at
        && let (None, Json::Text(own)) = (column, &mut fields[at].1)
        && !own.trim().is_empty()
    {
        return Ok(text(mem::take(own)));
    }
    let Some(at) = at else {
        return without_text(record, column);
    };
    let name = fields[at].0.clone();
    let value = &mut fields[at].1;
    if let Some(path) = column.and_then(|column| column.strip_prefix(&name)?.strip_prefix('.')) {
        return match mem::take(value) {
            Json::Null => Ok(text(String::new())),
            inner @ Json::Object(_) => item(inner, Some(path), label),
            other => Err(format!("{name:?} is {}, and has no field {path:?}", other.kind())),
        };
    }
    let is_for_text = !texts(&[&name], None).is_empty() || !conversation::fits(&[&name]);
    if let Some(sentences) = sentences(value).filter(|_| is_for_text) {
        return Ok(text(sentences));
    }
    let (is_null, is_blank) = (*value == Json::Null, value.as_str().is_some());
    let is_list = |(name, value): &(String, Json)| {
        conversation::fits(&[name]) && value.as_str().is_none_or(|text| !text.trim().is_empty()) && *value != Json::Null
    };
    // A row without the usual column may have a conversation. Beside a blank text, only a list of messages counts.
    let is_only = column.is_some() || !(is_null || (is_blank && fields.iter().any(is_list)));
    if let Some(Json::List(ids)) = record.get(&name)
        && matches!(ids.first(), Some(Json::Number(_)))
    {
        return tokens(ids, record);
    }
    if let Some(conversation) = conversation::read(record, is_only.then_some(&name)) {
        return conversation.map(Item::Conversation);
    }
    match record.get(&name) {
        None => Ok(text(String::new())),
        Some(Json::Text(own)) => Ok(text(own.clone())),
        Some(inner) if inner.get("0").is_some() => Err(format!(
            "{name:?} is a whole column, as pandas writes it: use to_json(orient=\"records\", lines=True)"
        )),
        Some(Json::Object(inner)) if !inner.is_empty() => Err(format!(
            "{name:?} is an object, not text: name one of its fields, as in --column {}",
            listed(&[&format!("{name}.{}", inner[0].0)])
        )),
        Some(other) => Err(format!("{name:?} is {}, not text; choose another column", other.kind())),
    }
}

/// Returns the document in an object that has no column with a text.
fn without_text(record: &Json, column: Option<&str>) -> Result<Item, String> {
    let Json::Object(fields) = record else {
        return Err(missing(&[], column));
    };
    if column.is_none() {
        if let Some(conversation) = conversation::read(record, None) {
            return conversation.map(Item::Conversation);
        }
        if let Some(Json::List(ids)) = record.get(TOKENS) {
            return tokens(ids, record);
        }
    }
    let names: Vec<&str> = fields.iter().map(|(name, _)| name.as_str()).collect();
    let mut picked = pick(&names, column)?.into_iter().map(|at| &fields[at]);
    match picked.find(|(name, value)| !is_blank(value) && !loss::is_column(name)) {
        None => Ok(text(String::new())),
        Some((name, value)) => Err(format!(
            "{name:?} is {}, not a list of messages or a whole conversation; name the column with the text with --column",
            value.kind()
        )),
    }
}

fn text(text: String) -> Item {
    Item::Document(Document::Text(text))
}

/// Returns a list of sentences or paragraphs as one text, with a line for each.
fn sentences(value: &Json) -> Option<String> {
    let Json::List(items) = value else { return None };
    let lines: Vec<&str> = items.iter().map(Json::as_str).collect::<Option<_>>()?;
    // Messages may be stored as JSON in texts.
    let is_json = !lines.is_empty() && lines.iter().all(|line| line.starts_with("{\"") && line.ends_with('}'));
    (!is_json).then(|| lines.join("\n"))
}

/// Returns the tokens of a record without their padding.
fn tokens(ids: &[Json], record: &Json) -> Result<Item, String> {
    let number = |value: &Json| match value {
        Json::Number(number) => {
            let whole = || {
                number
                    .as_f64()
                    .filter(|float| float.fract() == 0.0)
                    .map(|float| float as i64)
            };
            number.as_i64().or_else(whole)
        }
        Json::Bool(value) => Some((*value).into()),
        _ => None,
    };
    let is_marked = |column: &str, at: usize, mark: i64| match record.get(column) {
        Some(Json::List(marks)) => marks.get(at).and_then(number) == Some(mark),
        _ => false,
    };
    let kept: Vec<usize> = (0..ids.len()).filter(|at| !is_marked(PADDING, *at, 0)).collect();
    // No model predicts the first token, so its mark says nothing.
    let hides = |(column, mark): &&(&str, i64)| kept.iter().skip(1).any(|at| is_marked(column, *at, *mark));
    if let Some((column, _)) = MASKS.iter().find(hides) {
        return Err(format!(
            "{column:?} marks tokens that are not to be learned, and Murmur would learn them: give the conversations themselves, or remove that column"
        ));
    }
    let id = |at: &usize| u32::try_from(number(&ids[*at])?).ok();
    let ids = kept.iter().map(id).collect::<Option<_>>();
    let ids = ids.ok_or("expected tokens, which are whole numbers from 0")?;
    Ok(Item::Document(Document::Tokens { ids, is_whole: true }))
}
