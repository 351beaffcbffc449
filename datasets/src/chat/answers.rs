//! Finds the answers in the text of a whole conversation, for templates that do not mark them.
//!
//! Many templates write an answer differently once more messages follow, so the beginning of a conversation does not
//! give the beginning of its text. Instead, each answer is looked for between the [marks](super::marks) of the messages
//! around it:
//!
//! - It begins where the text stops following the prompt that asks for this answer.
//! - It ends as it would end if it were the last message.
//!
//! Both are learned from a few messages around the answer, so the work grows linearly with the conversation.

use std::ops::Range;

use super::engine::{Engine, Variables};
use super::marks::Marked;
use crate::json::Json;
use crate::message::{is_answer, message, role};

/// How a template begins and ends an answer.
#[derive(Debug)]
pub(super) struct Habits {
    /// The words that ask for an answer.
    header: String,
    /// Whether every conversation ends with these words.
    always_asks: bool,
    /// The text that follows an answer only at the end of a conversation.
    trailer: String,
    /// Whether the trailer stands in place of the marker that ends other answers.
    replaces_marker: bool,
}

impl Habits {
    pub fn of(engine: &Engine) -> Self {
        let [question, answer] =
            [("user", "?"), ("assistant", "90718")].map(|(role, text)| message(role, Json::Text(text.to_owned())));
        let render = |messages: &[&Json], asks| engine.render(messages.iter().copied(), &[], asks).unwrap_or_default();
        let [plain, asking] = [false, true].map(|asks| render(&[&question], asks));
        let texts = [
            render(&[&question, &answer], false),
            render(&[&question, &answer, &question], false),
        ];
        let [last, earlier] = texts
            .each_ref()
            .map(|text| text.rsplit_once("90718").map_or("", |(_, after)| after));
        let (shared, trailer) = last.split_at(follows(last, earlier));
        let header = &asking[follows(&asking, &plain)..];
        let always_asks = header.is_empty() && trailer.contains("assistant");
        Self {
            header: if always_asks { trailer } else { header }.to_owned(),
            always_asks,
            trailer: trailer.to_owned(),
            replaces_marker: shared.trim().is_empty() && !trailer.trim().is_empty(),
        }
    }

    /// Returns the length of the answer with which `text` begins. `alone` is this answer as the last message.
    fn length(&self, text: &str, alone: &str) -> usize {
        let open = alone.strip_suffix(&self.trailer);
        let end = after_ending(text, open.unwrap_or(alone));
        let is_open = open.is_some() && self.replaces_marker && text[end..].starts_with('<');
        end + text[end..].find('>').filter(|_| is_open).map_or(0, |at| at + 1)
    }
}

/// Returns the index of each answer, and its place in `text`.
pub(super) fn find(
    engine: &Engine,
    habits: &Habits,
    marked: &Marked,
    variables: &Variables,
    text: &str,
) -> Vec<(usize, Range<usize>)> {
    let messages = &marked.messages;
    let mut found: Vec<(usize, Range<usize>)> = Vec::new();
    let (mut question, mut from) = (None, 0);
    for (at, answer) in messages.iter().enumerate() {
        if role(answer) == "user" {
            question = Some(at);
        }
        if !is_answer(answer) {
            continue;
        }
        // Renders the chosen messages, or all up to the last of them if the template needs more.
        let render = |chosen: &[usize], asks| {
            let few = engine.render(chosen.iter().map(|at| &messages[*at]), variables, asks);
            let all = |_| engine.render(&messages[..chosen.last().map_or(0, |last| last + 1)], variables, asks);
            marked.strip(&few.or_else(all).unwrap_or_default())
        };
        let anchor = at.checked_sub(1).and_then(|before| marked.places.get(&before));
        let anchor = anchor.copied().filter(|place| *place >= from);
        let earlier = marked.places.range(found.last().map_or(0, |last| last.0)..at);
        from = anchor.unwrap_or_else(|| earlier.map(|mark| *mark.1).fold(from, usize::max));
        let later = marked.places.range(at..).map(|mark| *mark.1);
        let to = later.into_iter().find(|place| *place >= from).unwrap_or(text.len());

        let start = if anchor.is_some() {
            // The prompt needs the question, and the last call with its results.
            let since = found.last().map_or(0, |last| last.0).max(question.unwrap_or(0));
            let chosen: Vec<usize> = question.filter(|at| *at < since).into_iter().chain(since..at).collect();
            let (prompt, places) = render(&chosen, true);
            let place = places.iter().rfind(|mark| mark.0 + 1 == at);
            from + follows(&text[from..to], place.map_or("", |mark| &prompt[mark.1..]))
        } else {
            from + after_header(&text[from..to], &habits.header)
        };
        let end = if at + 1 == messages.len() && !habits.always_asks {
            text.len()
        } else {
            let (alone, places) = render(&question.into_iter().chain([at]).collect::<Vec<_>>(), false);
            let alone = &alone[places.last().map_or(0, |mark| mark.1)..];
            start + habits.length(&text[start..to], &alone[after_header(alone, &habits.header)..])
        };
        found.push((at, start..end));
        from = end;
    }
    found
}

/// Returns for how many bytes `text` follows `prompt`. A part of a marker such as `<think>` does not count.
fn follows(text: &str, prompt: &str) -> usize {
    let same = text.bytes().zip(prompt.bytes()).take_while(|(a, b)| a == b).count();
    let same = text.floor_char_boundary(same);
    if same == prompt.len() {
        return same;
    }
    let last = text[..same].rfind(|c: char| matches!(c, '<' | '>' | '[' | ']') || c.is_whitespace());
    last.filter(|at| text[*at..].starts_with(['<', '['])).unwrap_or(same)
}

/// Returns the place after the first occurrence of the longest beginning of `header`.
fn after_header(text: &str, header: &str) -> usize {
    let beginning = |bytes| &header[..header.floor_char_boundary(bytes)];
    let bytes = largest(header.len(), |bytes| text.contains(beginning(bytes)));
    let at = text.find(beginning(bytes)).unwrap_or(0);
    at + follows(&text[at..], header)
}

/// Returns the place after the first occurrence of the longest ending of `other`.
fn after_ending(text: &str, other: &str) -> usize {
    let ending = |bytes| &other[other.ceil_char_boundary(other.len() - bytes)..];
    let found = ending(largest(other.len().min(text.len()), |bytes| {
        text.contains(ending(bytes))
    }));
    text.find(found).unwrap_or(0) + found.len()
}

/// Returns the largest number up to `most` for which `holds` is true. It must be true for all smaller numbers.
fn largest(most: usize, holds: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, most);
    while low < high {
        let middle = (low + high).div_ceil(2);
        match holds(middle) {
            true => low = middle,
            false => high = middle - 1,
        }
    }
    low
}
