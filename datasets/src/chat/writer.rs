//! Runs a template, and finds the answers in its text. This code runs only in the template's process.

use std::ops::Range;

use minijinja::Error;

use super::engine::{Engine, Variables};
use super::habits::Habits;
use super::left_out::LeftOut;
use super::marks::Marked;
use super::outcome::{ChatError, Written};
use super::{answers, arrival, check, forms, python};
use crate::json::Json;
use crate::message::{Conversation, in_parts, is_answer, is_learned};

pub(crate) struct Writer {
    usual: (Engine, Habits),
    /// The template for conversations with tools, which some tokenizers have.
    for_tools: Option<(Engine, Habits)>,
}

impl Writer {
    pub fn new(usual: &str, for_tools: Option<&str>, tokens: &[(String, String)]) -> Result<Self, ChatError> {
        let read = |template| {
            let engine = Engine::new(template, tokens).map_err(explain)?;
            let habits = Habits::of(&engine);
            Ok::<_, ChatError>((engine, habits))
        };
        Ok(Self {
            usual: read(usual)?,
            for_tools: for_tools.map(read).transpose()?,
        })
    }

    pub(super) fn habits(&self) -> &Habits {
        &self.usual.1
    }

    pub fn render(&self, mut messages: Vec<Json>, asks: bool) -> Result<String, ChatError> {
        let (engine, habits) = &self.usual;
        messages.iter_mut().filter(|_| habits.needs_parts).for_each(in_parts);
        engine.render(&messages, &[], asks).map_err(explain)
    }

    /// Writes a conversation as text, and finds its answers.
    pub fn write(&self, conversation: &Conversation) -> Result<Written, ChatError> {
        if !conversation.messages.iter().any(is_learned) {
            return Err(ChatError::NoAnswer);
        }
        let given = conversation.variables.iter();
        let mut variables: Variables = given
            .map(|(name, value)| (name.clone(), python::value(value)))
            .collect();
        let has_tools = variables.iter().any(|(name, _)| name == "tools");
        let (engine, habits) = self.for_tools.as_ref().filter(|_| has_tools).unwrap_or(&self.usual);
        let (messages, text) = forms::render(engine, habits, &conversation.messages, &variables).map_err(explain)?;
        let mut marked = Marked::new(engine, &messages, &variables, &text);
        if habits.text_follows_results {
            marked.move_texts_behind_results();
        }
        let arrived = arrival::arrived(&marked, &text);
        let mut missing = arrival::missing(&marked, &arrived)?;
        let checked = |mut places: Vec<Range<usize>>| {
            // A template can nest its tags, or write their marks in any order.
            places.retain(|place| !place.is_empty());
            places.dedup_by(|next, before| next.start < before.end);
            check::check(&marked, &arrived, &text, &places).map(|()| places)
        };
        let found = || checked(answers::find(engine, habits, &marked, &variables, &text).ok_or(LeftOut::Borders)?);
        let learns_all = messages.iter().all(|message| is_learned(message) == is_answer(message));
        let answers = match learns_all && !marked.tagged.is_empty() {
            true => checked(marked.tagged.clone()).or_else(|_| found())?,
            false => found()?,
        };
        for name in ["tools", "documents"] {
            let Some(at) = variables.iter().position(|(given, _)| given == name) else {
                continue;
            };
            let (_, list) = variables.remove(at);
            if list.is_true()
                && engine
                    .render(&messages, &variables, false)
                    .is_ok_and(|without| without == text)
            {
                missing.push(format!("lists of {name} that the chat template leaves out"));
            }
            variables.push((name.to_owned(), list));
        }
        Ok(Written {
            unknown_roles: arrival::unknown_roles(engine, &messages).collect(),
            text,
            answers,
            missing,
        })
    }
}

fn explain(error: Error) -> ChatError {
    let reason = error.detail().map_or_else(|| error.kind().to_string(), str::to_owned);
    // The reason can be any text of the template's author.
    let reason: String = reason.replace(char::is_control, " ").chars().take(500).collect();
    ChatError::Template(match error.line() {
        Some(line) => format!("{reason} (line {line})"),
        None => reason,
    })
}
