//! Tells which parts of a conversation a template has left out.

use super::engine::Engine;
use super::marks::Marked;
use crate::json::Json;
use crate::message::{THOUGHTS, calls, is_answer, role, texts};

/// The roles that most templates know.
const ROLES: [&str; 5] = ["system", "developer", "user", "assistant", "tool"];

/// Returns a phrase for each part of `messages` that is not in `text`. The phrases follow a count in the report.
/// `answers` are the texts of the answers as the template has written them.
pub(super) fn missing(messages: &[Json], marked: &Marked, text: &str, answers: &[&str]) -> Vec<String> {
    let mut missing = Vec::new();
    let mut lacks = |what: &str| missing.push(format!("{what} that the chat template leaves out"));
    // Some templates join answers. Then each is looked for in all.
    let is_one_each = answers.len() == messages.iter().filter(|message| is_answer(message)).count();
    let (mut each, all) = (answers.iter().filter(|_| is_one_each), answers.concat());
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
        let written = each.next().copied().unwrap_or(&all);
        let has = |wanted: &str| written.contains(wanted.trim());
        let parts = texts(message)
            .into_iter()
            .map(|part| part.rsplit_once("</think>").unwrap_or(("", part)));
        let (mut thoughts, said): (Vec<&str>, Vec<&str>) = parts.unzip();
        thoughts.extend(message.get(THOUGHTS).and_then(Json::as_str));
        if !said.into_iter().all(has) {
            lacks("answers");
        }
        if !thoughts
            .iter()
            .all(|thought| has(thought.trim_start().trim_start_matches("<think>")))
        {
            lacks("thoughts");
        }
        for call in calls(message) {
            if !has(call.get("name").and_then(Json::as_str).unwrap_or_default()) {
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
