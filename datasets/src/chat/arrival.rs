//! Tells which parts of a conversation a template has left out.

use super::engine::Engine;
use super::marks::Marked;
use crate::json::Json;
use crate::message::{THOUGHTS, calls, is_answer, role, texts};

/// The roles that most templates know.
const ROLES: [&str; 5] = ["system", "developer", "user", "assistant", "tool"];

/// Returns a phrase for each part of `messages` that is not in `text`. The phrases follow a count in the report.
/// `answers` is the text of all answers.
pub(super) fn missing(messages: &[Json], marked: &Marked, text: &str, answers: &str) -> Vec<String> {
    let mut missing = Vec::new();
    let mut lacks = |what: &str| missing.push(format!("{what} that the chat template leaves out"));
    let mut rest = answers;
    // Answers keep their order, so each is looked for after the one before.
    let mut is_next = |wanted: &str| {
        let found = rest.find(wanted.trim());
        rest = &rest[found.map_or(0, |at| at + wanted.trim().len())..];
        found.is_some()
    };
    for (at, message) in messages.iter().enumerate() {
        if !is_answer(message) {
            let is_marked =
                marked.messages[at] != *message && texts(message).iter().any(|text| !text.trim().is_empty());
            let has_arrived = match is_marked {
                true => marked.places.contains_key(&at),
                false => texts(message).iter().all(|part| text.contains(part.trim())),
            };
            if !has_arrived {
                lacks(&format!("messages of the role {}", shown(role(message))));
            }
            continue;
        }
        let mut thoughts: Vec<&str> = message.get(THOUGHTS).and_then(Json::as_str).into_iter().collect();
        let mut has_arrived = true;
        for part in texts(message) {
            let (thought, said) = part.rsplit_once("</think>").unwrap_or(("", part));
            thoughts.push(thought.trim_start().trim_start_matches("<think>"));
            // Templates write the text before the calls or after them.
            has_arrived &= if calls(message).is_empty() {
                is_next(said)
            } else {
                answers.contains(said.trim())
            };
        }
        if !has_arrived {
            lacks("answers");
        }
        if !thoughts.iter().all(|thought| text.contains(thought.trim())) {
            lacks("thoughts");
        }
        for call in calls(message) {
            if !is_next(call.get("name").and_then(Json::as_str).unwrap_or_default()) {
                lacks("calls of tools");
            }
        }
    }
    missing
}

/// Returns the roles that neither Murmur nor the template knows, which may be mistyped.
pub(super) fn unknown_roles<'a>(engine: &'a Engine, messages: &'a [Json]) -> impl Iterator<Item = String> {
    let is_known =
        |role: &str| ROLES.contains(&role) || ['\'', '"'].iter().any(|q| engine.mentions(&format!("{q}{role}{q}")));
    messages.iter().map(role).filter(move |role| !is_known(role)).map(shown)
}

fn shown(role: &str) -> String {
    format!("{:?}", role.chars().take(20).collect::<String>())
}
