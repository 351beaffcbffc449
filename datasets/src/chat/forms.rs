//! Chooses the form in which a template gets a conversation.
//!
//! A text can be given as a list of parts, and the arguments of a call as JSON text. A template that expects the other
//! form writes the list's brackets, or quotes the JSON once more, and the model would learn that.

use minijinja::Error;

use super::engine::{Engine, Variables};
use crate::json::Json;
use crate::message::{CALL_AS_TEXT, calls, texts};

/// Returns the messages in the first form that the template writes properly, and their text. The given form comes first.
pub(super) fn render(engine: &Engine, given: &[Json], variables: &Variables) -> Result<(Vec<Json>, String), Error> {
    let in_parts = |message: &&Json| matches!(message.get("content"), Some(Json::List(_)));
    let parts: Vec<&str> = given.iter().filter(in_parts).flat_map(texts).collect();
    let arguments = given
        .iter()
        .flat_map(calls)
        .filter_map(|call| call.get("arguments")?.as_str());
    let arguments: Vec<&str> = arguments.collect();
    let mut form = (false, false);
    loop {
        let messages: Vec<Json> = given.iter().map(|message| converted(engine, message, form)).collect();
        let text = engine.render(&messages, variables, false);
        let has_parts = |text: &String| {
            let is_spelled = text.contains("'text': ") || text.contains("\"text\": ");
            !is_spelled && parts.iter().all(|part| text.contains(part.trim()))
        };
        let has_arguments = |text: &String| {
            let is_verbatim =
                |json: &&str| text.contains(json) && !text.contains(&serde_json::Value::from(*json).to_string());
            arguments.iter().all(is_verbatim)
        };
        if !form.0 && given.iter().any(|message| in_parts(&message)) && !text.as_ref().is_ok_and(has_parts) {
            form.0 = true;
        } else if !form.1 && !arguments.is_empty() && !text.as_ref().is_ok_and(has_arguments) {
            form.1 = true;
        } else {
            return Ok((messages, text?));
        }
    }
}

fn converted(engine: &Engine, given: &Json, (joins_parts, parses_arguments): (bool, bool)) -> Json {
    let mut message = given.clone();
    if let Some(text) = message.take(CALL_AS_TEXT)
        && !engine.mentions("tool_calls")
    {
        message.take("tool_calls");
        message.put("content", text);
    }
    if joins_parts && matches!(given.get("content"), Some(Json::List(_))) {
        message.put("content", Json::Text(texts(given).concat()));
    }
    if parses_arguments && let Some(Json::List(calls)) = message.field_mut("tool_calls") {
        for call in calls {
            let arguments = match call.get("function").is_some() {
                true => call
                    .field_mut("function")
                    .and_then(|function| function.field_mut("arguments")),
                false => call.field_mut("arguments"),
            };
            if let Some(arguments) = arguments {
                arguments.parse_text();
            }
        }
    }
    message
}
