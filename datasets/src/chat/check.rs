//! Checks a mask: the learned text has all that the template has written of the learned answers, and no part of any
//! other message.

use std::ops::Range;

use super::left_out::LeftOut;
use super::marks::{Kind, Marked, Part};
use crate::json::Json;
use crate::message::{calls, is_learned};

/// Checks the places `learned` in `text`, which are in order. `arrived` tells for each part whether `text` has it.
pub(super) fn check(marked: &Marked, arrived: &[bool], text: &str, learned: &[Range<usize>]) -> Result<(), LeftOut> {
    // No model predicts the first token.
    if learned.first().is_some_and(|first| first.start == 0) {
        return Err(LeftOut::Borders);
    }
    let is_said = |part: &Part| part.kind != Kind::Given && is_learned(&marked.messages[part.message]);
    // For each message, the first and the last of the learned places that have its marks.
    let mut places: Vec<Option<Range<usize>>> = vec![None; marked.messages.len()];
    for mark in &marked.marks {
        let part = &marked.parts[mark.part()];
        let index = learned.partition_point(|place| place.end <= mark.byte());
        let is_inside = learned.get(index).is_some_and(|place| place.contains(&mark.byte()));
        if !part.text.is_empty() && is_inside != is_said(part) {
            let is_result = part.kind == Kind::Given && is_learned(&marked.messages[part.message]);
            return Err(if is_result { LeftOut::Results } else { LeftOut::Borders });
        }
        if !part.text.is_empty() && is_inside {
            places[part.message].get_or_insert(index..index).end = index + 1;
        }
    }
    let has = |message: usize, wanted: &str| {
        let own = places[message].clone().map_or(learned, |own| &learned[own]);
        own.iter().any(|place| text[place.clone()].contains(wanted))
    };
    // A part that has no mark at each end is looked for by its text.
    let mut parts = marked.parts.iter().zip(arrived);
    if parts.any(|(part, arrived)| *arrived && part.marks < 2 && is_said(part) && !has(part.message, &part.text)) {
        return Err(LeftOut::Borders);
    }
    for (at, answer) in marked.messages.iter().enumerate().filter(|(_, one)| is_learned(one)) {
        if !calls(answer)
            .into_iter()
            .all(|call| has_arguments(call, |word| has(at, word)))
        {
            return Err(LeftOut::Calls);
        }
    }
    Ok(())
}

/// Returns whether the learned text `has` the name or the value of each argument. Templates escape and arrange arguments
/// in many ways, so only the first word of each counts.
fn has_arguments(call: &Json, has: impl Fn(&str) -> bool) -> bool {
    let mut arguments = call.get("arguments").cloned().unwrap_or_default();
    arguments.parse_text();
    let has_word = |text: &str| {
        let mut words = text.split(|c: char| !c.is_ascii_alphanumeric());
        words.find(|word| !word.is_empty()).is_none_or(&has)
    };
    let has_value = |value: &Json| match value {
        Json::Null => true,
        Json::Text(text) => has_word(text),
        other => has_word(&other.to_string()),
    };
    match &arguments {
        Json::Object(fields) => fields.iter().all(|(name, value)| has_word(name) || has_value(value)),
        other => has_value(other),
    }
}
