//! Finds where a template has written each message that is no answer. The conversation is written a second time, with
//! a mark in each such message. If the marks are all that changes, their places are those of the messages.

use std::collections::BTreeMap;
use std::ops::Range;

use minijinja::Value;

use super::engine::{Engine, Variables};
use super::rewrite::{ANSWER_BEGINS, ANSWER_ENDS};
use crate::json::Json;
use crate::message::is_answer;

/// Number of digits with which a mark names its message.
const DIGITS: usize = 9;

/// A conversation with marks, and their places in the text without marks.
pub(super) struct Marked {
    /// The digits with which every mark begins. Templates neither escape digits nor change their case.
    sign: String,
    pub messages: Vec<Json>,
    /// For each message whose mark the template has written, the last place of that mark.
    pub places: BTreeMap<usize, usize>,
    /// The parts that the template itself marks as answers.
    pub tagged: Vec<Range<usize>>,
}

/// The place of a mark in a message. Some templates look at the end of a text, or at whether it is empty.
#[derive(Clone, Copy, PartialEq)]
enum Spot {
    End,
    Middle,
}

impl Marked {
    /// Marks `messages`, for which the template has written `text`. Sets no marks if all marks change the text.
    pub fn new(engine: &Engine, messages: &[Json], variables: &Variables, text: &str) -> Self {
        let mut sign = "90718".to_owned();
        while text.contains(&sign) {
            sign = format!("{sign}{}", &sign[1..]);
        }
        let mut marked = Self {
            sign,
            messages: Vec::new(),
            places: BTreeMap::new(),
            tagged: Vec::new(),
        };
        let mut with_tags = variables.clone();
        for (name, index) in [(ANSWER_BEGINS, messages.len()), (ANSWER_ENDS, messages.len() + 1)] {
            with_tags.push((name.to_owned(), Value::from(marked.mark(index))));
        }
        for variables in engine.has_tags().then_some(&with_tags).into_iter().chain([variables]) {
            for spot in [Spot::End, Spot::Middle] {
                let each = messages.iter().enumerate();
                marked.messages = each.map(|(at, one)| with_mark(one, &marked.mark(at), spot)).collect();
                let written = engine.render(&marked.messages, variables, false);
                let (plain, places) = marked.strip(&written.unwrap_or_default());
                if plain == text {
                    let of = |index| places.iter().filter(move |mark| mark.0 == index).map(|mark| mark.1);
                    let borders = of(messages.len()).zip(of(messages.len() + 1));
                    marked.tagged = borders.map(|(start, end)| start..end).collect();
                    marked.places = places.into_iter().filter(|mark| mark.0 < messages.len()).collect();
                    return marked;
                }
            }
        }
        marked.messages = messages.to_vec();
        marked
    }

    fn mark(&self, index: usize) -> String {
        format!("{}{index:0DIGITS$}", self.sign)
    }

    /// Returns a text without its marks, and for each mark its message and its place.
    pub fn strip(&self, mut text: &str) -> (String, Vec<(usize, usize)>) {
        let (mut plain, mut places) = (String::new(), Vec::new());
        while let Some((before, after)) = text.split_once(&self.sign)
            && let Some((digits, rest)) = after.split_at_checked(DIGITS)
            && let Ok(index) = digits.parse()
        {
            plain += before;
            places.push((index, plain.len()));
            text = rest;
        }
        (plain + text, places)
    }
}

fn with_mark(message: &Json, mark: &str, spot: Spot) -> Json {
    let mut marked = message.clone();
    let content = match marked.field_mut("content").filter(|_| !is_answer(message)) {
        Some(Json::List(parts)) => parts.last_mut().and_then(|part| part.field_mut("text")),
        content => content,
    };
    if let Some(Json::Text(text)) = content {
        let end = text.trim_end().len();
        let middle = text.ceil_char_boundary((text.len() - text.trim_start().len() + end).div_ceil(2));
        match spot {
            Spot::End => text.insert_str(end, mark),
            Spot::Middle if end > 0 => text.insert_str(middle, mark),
            Spot::Middle => {}
        }
    }
    marked
}
