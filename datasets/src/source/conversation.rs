//! Recognizes a conversation in a record, and reads it into the form that chat templates expect.
//!
//! | layout | fields |
//! |---|---|
//! | OpenAI, ShareGPT | a list of messages in one of [`LISTS`] |
//! | Alpaca, prompt and completion, and the like | one of [`PAIRS`], each a text or a list of messages |
//!
//! Both may have the fields in [`BESIDE`], and a last answer in one of [`LAST_ANSWERS`]. Names may be in any case, and lists
//! and objects may be JSON text.

mod fields;
pub(super) mod loss;
mod messages;

use self::fields::{field, is_named, value};
use self::messages::{futile_mark, is_list, objects, read_list};
use crate::json::Json;
use crate::message::{Conversation, calls, hide, is_answer, is_void, message, role, texts};

/// The fields that hold a list of messages. The first two can hold nothing else.
const LISTS: [&str; 7] = [
    "messages",
    "conversations",
    "conversation",
    "chat",
    "dialog",
    "text",
    "content",
];
/// The fields of a question and of its answer.
const PAIRS: [(&str, &str); 8] = [
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "completion"),
    ("prompt", "response"),
    ("question", "answer"),
    ("question", "response"),
    ("query", "response"),
    ("input", "output"),
];
/// The fields that add to a conversation. `choices` and `options` show that a question is incomplete without them.
const BESIDE: [&str; 10] = [
    "system",
    "system_prompt",
    "history",
    "context",
    "tools",
    "functions",
    "documents",
    "chat_template_kwargs",
    "choices",
    "options",
];
/// The fields that can hold the answer to a list of messages. The first two hold the better of two answers.
const LAST_ANSWERS: [&str; 6] = [
    "chosen",
    "chosen_response",
    "completion",
    "response",
    "answer",
    "output",
];

/// Returns whether [`read`] may need the column `name`. `column` is the column that the user named.
pub(super) fn needs(name: &str, column: Option<&str>) -> bool {
    let pairs = PAIRS.iter().flat_map(|(question, answer)| [question, answer]);
    let mut usual = LISTS.iter().chain(&BESIDE).chain(&LAST_ANSWERS).chain(pairs);
    column == Some(name) || usual.any(|usual| is_named(name, usual))
}

/// Returns whether a table with these columns can have texts or conversations.
pub(super) fn fits(names: &[&str]) -> bool {
    let has = |wanted: &str| names.iter().any(|name| is_named(name, wanted));
    LISTS.into_iter().any(has) || PAIRS.iter().any(|(question, answer)| has(question) && has(answer))
}

/// Returns the conversation in a record, or `None` if the record has no layout of a conversation. `column` is the
/// column that the user named.
pub(crate) fn read(record: &Json, column: Option<&str>) -> Option<Result<Conversation, String>> {
    let mut unused = Vec::new();
    let messages = match (record, column) {
        (Json::List(_), _) => listed(record.clone(), "")?,
        (_, Some(column)) => listed(value(record, column)?, column)?.and_then(|list| after_prompt(record, list)),
        (_, None) => match LISTS.iter().find_map(|name| listed(value(record, name)?, name)) {
            Some(list) => {
                unused.extend(
                    ["history", "context"]
                        .into_iter()
                        .filter(|name| value(record, name).is_some()),
                );
                list
            }
            None => paired(record, &mut unused)?,
        },
    };
    let messages = messages.and_then(|messages| with_last_answer(record, messages, column));
    Some(messages.map(|messages| complete(record, messages, unused)))
}

/// Adds the answer that stands beside the messages. A chosen answer also replaces their last one, unless the user has named
/// their `column`.
fn with_last_answer(record: &Json, mut messages: Vec<Json>, column: Option<&str>) -> Result<Vec<Json>, String> {
    let is_answered = messages.last().is_some_and(is_answer);
    let names = match is_answered {
        true if column.is_some() => &[],
        true => &LAST_ANSWERS[..2],
        false => &LAST_ANSWERS[..],
    };
    let has_answer = |name: &&&str| {
        let is_column = column.is_some_and(|column| is_named(column, name));
        let is_flag = |given: &Json| loss::read(name, given, loss::Level::Record).is_ok_and(|mark| mark.is_some());
        let may_be_flag = is_answered && !loss::has_two_answers(record);
        !is_column && value(record, name).is_some_and(|given| !(may_be_flag && is_flag(&given)))
    };
    let Some(name) = names.iter().find(has_answer) else {
        return Ok(messages);
    };
    let answers = side(record, name, "assistant")?;
    let is_same = |(a, b): (&Json, &Json)| (role(a), texts(a), calls(a)) == (role(b), texts(b), calls(b));
    if answers.len() <= messages.len() && messages.iter().rev().zip(answers.iter().rev()).all(is_same) {
        return Ok(messages);
    }
    if !answers.first().is_some_and(is_answer) {
        // The field has the whole conversation.
        return Ok(answers);
    }
    messages.pop_if(|last| is_answer(last));
    messages.iter_mut().filter(|one| is_answer(one)).for_each(hide);
    Ok([messages, answers].concat())
}

/// Returns the messages in the field `name`, or `None` if it has something else and may have it.
fn listed(mut value: Json, name: &str) -> Option<Result<Vec<Json>, String>> {
    if name != "text" && name != "content" {
        value.parse_text();
    }
    (LISTS[..2].contains(&name) || is_list(&value)).then(|| read_list(value, name))
}

/// Puts the field `prompt` before messages that have no question.
fn after_prompt(record: &Json, answers: Vec<Json>) -> Result<Vec<Json>, String> {
    if answers.iter().any(|message| role(message) == "user") || value(record, "prompt").is_none() {
        return Ok(answers);
    }
    Ok([side(record, "prompt", "user")?, answers].concat())
}

/// Returns the messages of a record with a question and an answer. Adds the other questions in it to `unused`.
fn paired(record: &Json, unused: &mut Vec<&'static str>) -> Option<Result<Vec<Json>, String>> {
    // A blank text belongs to a data set of texts.
    let is_text = matches!(field(record, "text"), Some(Json::Text(_)));
    if is_text || value(record, "choices").or(value(record, "options")).is_some() {
        return None;
    }
    let has_text = |(question, answer): &&(&str, &str)| value(record, question).and(value(record, answer)).is_some();
    let exists = |(question, answer): &&(&str, &str)| field(record, question).and(field(record, answer)).is_some();
    let (question, answer) = PAIRS.iter().find(has_text).or_else(|| PAIRS.iter().find(exists))?;
    let others = ["instruction", "prompt", "question", "query"].into_iter();
    unused.extend(others.filter(|name| name != question && value(record, name).is_some()));
    Some(exchange(record, question, answer))
}

/// Returns the conversation in a record whose question and answer are in the fields that the user named.
pub(super) fn of_pair(record: &Json, question: &str, answer: &str) -> Result<Conversation, String> {
    let has = |word| [question, answer].iter().any(|name| name.to_lowercase().contains(word));
    if has("chosen") && has("rejected") {
        return Err(format!(
            "{question:?} and {answer:?} are two answers, and Murmur has no preference tuning. To learn the better ones, name only their column, or the column of the questions before it"
        ));
    }
    Ok(complete(record, exchange(record, question, answer)?, Vec::new()))
}

/// Returns the earlier turns, the question with its input or context, and the answer.
fn exchange(record: &Json, question: &str, answer: &str) -> Result<Vec<Json>, String> {
    let mut asked = side(record, question, "user")?;
    let is_other = |name: &&str| !is_named(question, name) && !is_named(answer, name);
    for name in ["input", "context"].into_iter().filter(is_other) {
        let (Some(more), [only]) = (value(record, name), &mut asked[..]) else {
            continue;
        };
        if let Some(Json::Text(text)) = only.field_mut("content") {
            text.extend(["\n\n", &text_of(more, name)?]);
        }
    }
    Ok([history(record)?, asked, side(record, answer, "assistant")?].concat())
}

/// Returns the messages of a question or an answer. The model does not learn the answers within a question.
fn side(record: &Json, name: &str, role: &str) -> Result<Vec<Json>, String> {
    let Some(value) = value(record, name) else {
        return Ok(vec![message(role, Json::Null)]);
    };
    let mut single = value.clone();
    single.parse_text();
    let single = Json::List(vec![single]);
    // A text may well be JSON with a field `role`, so only a preferred answer can be one message in JSON text.
    let is_single = is_list(&single) && !is_list(&value) && (value.as_str().is_none() || is_named(name, "chosen"));
    let Some(messages) = listed(if is_single { single } else { value.clone() }, name) else {
        return Ok(vec![message(role, Json::Text(text_of(value, name)?))]);
    };
    let mut messages = messages?;
    for earlier in messages.iter_mut().filter(|one| role == "user" && is_answer(one)) {
        hide(earlier);
    }
    Ok(messages)
}

fn text_of(value: Json, name: &str) -> Result<String, String> {
    match value {
        Json::Text(text) => Ok(text),
        Json::Number(_) | Json::LargeInteger(_) => Ok(value.to_string()),
        other => Err(format!("{name:?} is {}; expected a text or messages", other.kind())),
    }
}

/// Returns the earlier turns in the field `history`: messages, or pairs of a question and an answer.
fn history(record: &Json) -> Result<Vec<Json>, String> {
    let Some(mut history) = value(record, "history") else {
        return Ok(Vec::new());
    };
    history.parse_text();
    let turn = |pair: &Json| match pair {
        Json::List(pair) if pair.len() == 2 && pair.iter().all(|text| text.as_str().is_some()) => {
            Some([message("user", pair[0].clone()), message("assistant", pair[1].clone())])
        }
        _ => None,
    };
    let turns = match &history {
        Json::List(pairs) => pairs.iter().map(turn).collect::<Option<Vec<_>>>(),
        _ => None,
    };
    turns.map_or_else(|| read_list(history, "history"), |turns| Ok(turns.concat()))
}

/// Adds what a record has beside its messages. Fields that cannot be used are added to `unused`.
fn complete(record: &Json, mut messages: Vec<Json>, mut unused: Vec<&'static str>) -> Conversation {
    messages.retain(|message| role(message) != "system" || !is_void(message));
    for name in ["system", "system_prompt"] {
        let (Some(system), Some(first)) = (value(record, name), messages.first()) else {
            continue;
        };
        match system.as_str() {
            Some(_) if role(first) != "system" => messages.insert(0, message("system", system.clone())),
            Some(text) if texts(first).concat().trim() == text.trim() => {}
            _ => unused.push(name),
        }
    }
    unused.extend(messages.iter().find_map(futile_mark));
    let mut variables: Vec<(String, Json)> = Vec::new();
    for name in ["chat_template_kwargs", "tools", "functions", "documents"] {
        let Some(mut given) = value(record, name) else { continue };
        given.parse_text();
        let variable = if name == "functions" { "tools" } else { name };
        let is_new = variables.iter().all(|(known, _)| known != variable);
        match given {
            Json::Object(more) if name == "chat_template_kwargs" => variables = more,
            list => match objects(list).filter(|_| is_new && name != "chat_template_kwargs") {
                Some(list) => variables.push((variable.to_owned(), Json::List(list))),
                None => unused.push(name),
            },
        }
    }
    Conversation {
        messages,
        variables,
        unused,
    }
}
