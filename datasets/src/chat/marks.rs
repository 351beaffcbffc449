//! Finds where a template has written each part of a conversation. The conversation is written a second time, with marks
//! in its texts. If the marks are all that changes, their places are those of the parts.

use std::collections::BTreeSet;
use std::mem;
use std::ops::Range;

use minijinja::Value;

use super::engine::{ANSWER_BEGINS, ANSWER_ENDS, Engine, Variables};
use crate::json::Json;
use crate::message::{THOUGHT_FIELDS, calls, calls_mut, is_answer, role, texts, texts_mut};

/// The digits with which every mark begins. Templates neither escape digits nor change their case.
const SIGN: &str = "907180452613";
/// Number of digits of a mark's id.
const DIGITS: usize = 9;
/// The ids of the marks that stand for the template's `generation` tags.
const TAGS: [usize; 2] = [999_999_998, 999_999_999];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A text that the model does not say: a question, a system prompt or a tool's result.
    Given,
    /// Thoughts in a field of their own.
    Thoughts,
    /// Thoughts within the text of an answer, before `</think>`.
    InlineThoughts,
    Text,
    /// The name of a called tool.
    Call,
}

/// A text within a message.
pub(super) struct Part {
    pub message: usize,
    pub kind: Kind,
    /// The text without spaces at its ends.
    pub text: String,
    /// Number of marks that the part has got: one at each end, one inside, or none.
    pub marks: usize,
}

/// A mark that the template has written.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    /// Twice the index of its part, plus one unless the mark stands before the part.
    pub id: usize,
    /// Its place in the text without marks.
    pub place: usize,
}

impl Mark {
    pub fn part(self) -> usize {
        self.id / 2
    }

    /// Returns the place of the neighbouring byte that belongs to the mark's part.
    pub fn byte(self) -> usize {
        self.place.saturating_sub(self.id % 2)
    }
}

/// The places that get marks. Some templates look at whether a text is empty, at its ends, or at the name of a tool.
#[derive(Clone, Copy, PartialEq)]
enum Spot {
    EndsOfAll,
    EndsOfFilled,
    FirstWord,
    Nowhere,
}

/// A conversation with marks.
pub(super) struct Marked {
    spot: Spot,
    pub messages: Vec<Json>,
    pub parts: Vec<Part>,
    /// The marks in the order of the text.
    pub marks: Vec<Mark>,
    /// The places that the template's `generation` tags enclose.
    pub tagged: Vec<Range<usize>>,
}

impl Marked {
    /// Marks `messages`, for which the template has written `text`. Sets no marks if all marks change the text.
    pub fn new(engine: &Engine, messages: &[Json], variables: &Variables, text: &str) -> Self {
        let mut with_tags = variables.clone();
        for (name, id) in [ANSWER_BEGINS, ANSWER_ENDS].into_iter().zip(TAGS) {
            with_tags.push((name.to_owned(), Value::from(mark(id))));
        }
        for spot in [Spot::EndsOfAll, Spot::EndsOfFilled, Spot::FirstWord] {
            let mut marked = Self::at(spot, messages);
            for variables in engine.has_tags().then_some(&with_tags).into_iter().chain([variables]) {
                let written = engine.render(&marked.messages, variables, false);
                let (plain, marks) = marked.strip(&written.unwrap_or_default());
                if plain == text {
                    let places = |id| marks.iter().filter(move |mark| mark.id == id).map(|mark| mark.place);
                    let borders = places(TAGS[0]).zip(places(TAGS[1]));
                    marked.tagged = borders.map(|(start, end)| start..end).collect();
                    marked.marks = marks;
                    marked.marks.retain(|mark| mark.part() < marked.parts.len());
                    return marked;
                }
            }
        }
        Self::at(Spot::Nowhere, messages)
    }

    fn at(spot: Spot, messages: &[Json]) -> Self {
        let mut marked = Self {
            spot,
            messages: Vec::new(),
            parts: Vec::new(),
            marks: Vec::new(),
            tagged: Vec::new(),
        };
        for message in messages {
            let mut message = message.clone();
            if is_answer(&message) {
                marked.mark_answer(&mut message);
            } else if let Some(content) = message.field_mut("content") {
                let known = marked.parts.len();
                marked.mark_given(content);
                // A result without any text is known by the name of its first field.
                if let Some((name, _)) = content.fields().first().filter(|_| marked.parts.len() == known) {
                    marked.parts.push(Part {
                        message: marked.messages.len(),
                        kind: Kind::Given,
                        text: name.clone(),
                        marks: 0,
                    });
                }
            }
            marked.messages.push(message);
        }
        marked
    }

    fn mark_given(&mut self, value: &mut Json) {
        match value {
            Json::Text(text) => *text = self.add(Kind::Given, text),
            Json::List(items) => items.iter_mut().for_each(|item| self.mark_given(item)),
            Json::Object(fields) => {
                let others = fields.iter_mut().filter(|(name, _)| name != "type");
                others.for_each(|(_, field)| self.mark_given(field));
            }
            _ => {}
        }
    }

    fn mark_answer(&mut self, answer: &mut Json) {
        let thoughts = answer.get(THOUGHT_FIELDS[0]).and_then(Json::as_str);
        if let Some(thoughts) = thoughts.filter(|text| !text.trim().is_empty()) {
            let thoughts = self.add(Kind::Thoughts, thoughts);
            for name in THOUGHT_FIELDS {
                if let Some(Json::Text(text)) = answer.field_mut(name) {
                    text.clone_from(&thoughts);
                }
            }
        }
        let has_calls = !calls(answer).is_empty();
        for text in texts_mut(answer) {
            if !has_calls || !text.trim().is_empty() {
                *text = self.add_said(text);
            }
        }
        for function in calls_mut(answer) {
            if let Some(Json::Text(name)) = function.field_mut("name") {
                *name = self.add(Kind::Call, name);
            }
        }
        // The layout of Gemma 4 has the results within the answer.
        if let Some(results) = answer.field_mut("tool_responses") {
            self.mark_given(results);
        }
    }

    /// Marks the thoughts in the text of an answer apart from the rest, because many templates drop them.
    fn add_said(&mut self, text: &str) -> String {
        let Some((before, said)) = text.rsplit_once("</think>") else {
            return self.add(Kind::Text, text);
        };
        let thoughts = before.trim_start().strip_prefix("<think>").unwrap_or(before);
        let opening = &before[..before.len() - thoughts.len()];
        let [thoughts, said] = [(Kind::InlineThoughts, thoughts), (Kind::Text, said)].map(|(kind, text)| {
            if text.trim().is_empty() {
                text.to_owned()
            } else {
                self.add(kind, text)
            }
        });
        format!("{opening}{thoughts}</think>{said}")
    }

    /// Adds a part of the next message, and returns its text with marks.
    fn add(&mut self, kind: Kind, text: &str) -> String {
        let (id, core) = (2 * self.parts.len(), text.trim());
        let end = text.trim_end().len();
        let spots = match self.spot {
            Spot::EndsOfFilled if core.is_empty() => vec![],
            Spot::EndsOfAll | Spot::EndsOfFilled => vec![(end, id + 1), (end - core.len(), id)],
            Spot::FirstWord if kind != Kind::Call => Vec::from_iter(in_first_word(text).map(|at| (at, id + 1))),
            Spot::FirstWord | Spot::Nowhere => vec![],
        };
        self.parts.push(Part {
            message: self.messages.len(),
            kind,
            text: core.to_owned(),
            marks: spots.len(),
        });
        let mut marked = text.to_owned();
        for (at, id) in spots {
            marked.insert_str(at, &mark(id));
        }
        marked
    }

    /// Returns a text without its marks, and the marks. The name of a tool counts only once, because templates repeat it
    /// in the header of the result.
    pub fn strip(&self, mut text: &str) -> (String, Vec<Mark>) {
        let (mut plain, mut marks, mut names) = (String::new(), Vec::new(), BTreeSet::new());
        while let Some((before, after)) = text.split_once(SIGN)
            && let Some((digits, rest)) = after.split_at_checked(DIGITS)
            && let Ok(id) = digits.parse()
        {
            plain += before;
            let mark = Mark { id, place: plain.len() };
            let is_name = self.parts.get(mark.part()).is_some_and(|part| part.kind == Kind::Call);
            if !is_name || names.insert(id) {
                marks.push(mark);
            }
            text = rest;
        }
        (plain + text, marks)
    }

    /// Makes the text beside each call an answer of its own, behind the results of that call.
    pub fn move_texts_behind_results(&mut self) {
        let mut rest = mem::take(&mut self.messages).into_iter().peekable();
        // For each message, its new index and that of its text.
        let mut indices = Vec::new();
        while let Some(mut message) = rest.next() {
            let is_result = |next: &Json| role(next) == "tool";
            let has_text = texts(&message).iter().any(|text| !text.trim().is_empty());
            let at = self.messages.len();
            if !has_text || calls(&message).is_empty() || !rest.peek().is_some_and(is_result) {
                indices.push([at; 2]);
                self.messages.push(message);
                continue;
            }
            let mut said = message.clone();
            for name in THOUGHT_FIELDS.into_iter().chain(["tool_calls"]) {
                said.take(name);
            }
            message.put("content", Json::Text(String::new()));
            self.messages.push(message);
            self.messages.extend(std::iter::from_fn(|| rest.next_if(is_result)));
            indices.push([at, self.messages.len()]);
            indices.extend((at + 1..self.messages.len()).map(|result| [result; 2]));
            self.messages.push(said);
        }
        for part in &mut self.parts {
            let is_in_text = matches!(part.kind, Kind::Text | Kind::InlineThoughts);
            part.message = indices[part.message][usize::from(is_in_text)];
        }
    }
}

fn mark(id: usize) -> String {
    format!("{SIGN}{id:0DIGITS$}")
}

/// Returns the place behind the first letter of the first word that is neither a marker nor a command such as `/think`.
fn in_first_word(text: &str) -> Option<usize> {
    let begins_word = |at: usize| at == 0 || text[..at].ends_with(|c: char| c.is_whitespace() || c == '>');
    let (at, letter) = text
        .char_indices()
        .find(|(at, c)| c.is_alphanumeric() && begins_word(*at))?;
    Some(at + letter.len_utf8())
}
