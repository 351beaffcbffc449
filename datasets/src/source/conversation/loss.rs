//! Reads the fields with which other trainers mark what a model is not to learn: on a record, on a message, or on a part
//! of a message.
//!
//! Murmur learns an answer wholly or not at all. A mark that asks for anything else is refused, and so is a field that
//! looks like a mark and has no certain meaning.

use super::fields::{field, is_named};
use crate::json::Json;
use crate::source::file::{Label, UNCERTAIN_LABEL};

/// The marks that are true if the model learns. OpenAI has `weight`, ms-swift and XTuner have `loss`, Axolotl has `train`
/// and `training`, and slime has `step_loss_mask`.
const LEARNS: [&str; 16] = [
    "weight",
    "loss",
    "train",
    "training",
    "trainable",
    "learn",
    "loss_mask",
    "step_loss_mask",
    "loss_weight",
    "loss_scale",
    "sample_weight",
    "has_loss",
    "compute_loss",
    "calculate_loss",
    "do_train",
    "kto_tag",
];
/// The marks that are true if the model only reads. torchtune has `masked`.
const HIDES: [&str; 5] = ["masked", "no_loss", "ignore_loss", "ignore", "skip"];
/// The verdicts of data for KTO, each with its value for a good answer. These fields may also hold a topic or an answer.
const VERDICTS: [(&str, bool); 3] = [("label", true), ("chosen", true), ("rejected", false)];
const TWO_ANSWERS: [&str; 2] = ["chosen", "rejected"];
/// The words with which `label` condemns an answer.
const BAD: [&str; 3] = ["bad", "undesirable", "rejected"];
/// The words in the name of a field that make it look like a mark.
const WORDS: [&str; 5] = ["loss", "mask", "masks", "masked", "weights"];
/// Further such words for the fields of a message. On a record, they mostly name its split.
const WORDS_OF_MESSAGES: [&str; 5] = ["train", "training", "trainable", "learn", "weight"];
/// The columns that describe the tokens of a record, which Murmur does not read beside a conversation.
const OF_TOKENS: [&str; 3] = ["attention_mask", "completion_mask", "assistant_masks"];

#[derive(Clone, Copy, PartialEq)]
pub(in crate::source) enum Level {
    Record,
    Message,
}

/// A field that says whether the model learns its record, message or part.
#[derive(Clone, Copy)]
pub(in crate::source) struct Mark {
    pub name: &'static str,
    pub learns: bool,
}

/// Returns whether a column can mark its record.
pub(in crate::source) fn is_column(name: &str) -> bool {
    let name = name.trim().to_ascii_lowercase();
    known(&name).is_some() || looks_like_mark(&name, Level::Record)
}

/// Returns the mark of a record. The columns that the user has named in `column` are no marks.
pub(in crate::source) fn of_record(
    record: &Json,
    column: Option<&str>,
    label: Option<Label>,
) -> Result<Option<Mark>, String> {
    let mut texts = Vec::from_iter(column.into_iter().flat_map(|column| column.split(',')));
    if has_two_answers(record) {
        texts.extend(TWO_ANSWERS);
    }
    texts.extend((label == Some(Label::Class)).then_some("label"));
    let is_text = |name: &str| texts.iter().any(|text| is_named(name, text.trim()));
    let marks = record.fields().iter().filter(|(name, _)| !is_text(name));
    let is_uncertain = |(name, value): &(String, Json)| is_named(name, "label") && may_be_class(value);
    if label.is_none() && marks.clone().any(is_uncertain) {
        return Err(UNCERTAIN_LABEL.to_owned());
    }
    among(marks, Level::Record)
}

/// Returns whether a value would count as a verdict, and is neither true nor false.
fn may_be_class(value: &Json) -> bool {
    match value {
        Json::Text(text) => is_bad(text) || text.trim().parse().is_ok_and(f64::is_finite),
        value => matches!(value, Json::Number(_)),
    }
}

fn is_bad(text: &str) -> bool {
    BAD.iter().any(|bad| bad.eq_ignore_ascii_case(text.trim()))
}

/// Returns whether `chosen` and `rejected` are answers, even if they spell a flag.
pub(super) fn has_two_answers(record: &Json) -> bool {
    let is_answer = |name| field(record, name).is_some_and(|value| !matches!(value, Json::Null | Json::Bool(_)));
    TWO_ANSWERS.into_iter().all(is_answer)
}

/// Returns the mark among these fields. If they contradict each other, the model does not learn.
pub(super) fn among<'a>(
    fields: impl IntoIterator<Item = &'a (String, Json)>,
    level: Level,
) -> Result<Option<Mark>, String> {
    let each = fields.into_iter().map(|(name, value)| read(name, value, level));
    let marks = each.collect::<Result<Vec<_>, _>>()?;
    Ok(marks.into_iter().flatten().min_by_key(|mark| mark.learns))
}

/// Returns the mark of an answer, which may stand on each of its `parts`: its texts and calls.
pub(super) fn of_answer(answer: &Json, parts: &[&Json]) -> Result<Option<Mark>, String> {
    let whole = among(answer.fields(), Level::Message)?;
    let each = parts.iter().map(|part| among(part.fields(), Level::Message));
    let marks = each.collect::<Result<Vec<_>, _>>()?;
    let Some(first) = marks.iter().flatten().next() else {
        return Ok(whole);
    };
    let by_default = whole.is_none_or(|mark| mark.learns);
    if marks
        .iter()
        .any(|mark| mark.map_or(by_default, |mark| mark.learns) != first.learns)
    {
        return Err(format!(
            "{:?} marks only a part of this answer, and Murmur learns an answer wholly or not at all: mark the whole message, or split it",
            first.name
        ));
    }
    Ok(whole.filter(|mark| !mark.learns).or(Some(*first)))
}

/// Reads one field, which need not be a mark.
pub(in crate::source) fn read(name: &str, value: &Json, level: Level) -> Result<Option<Mark>, String> {
    let name = name.trim().to_ascii_lowercase();
    if *value == Json::Null || value.as_str().is_some_and(|text| text.trim().is_empty()) {
        return Ok(None);
    }
    let Some((name, for_learning)) = known(&name) else {
        return match looks_like_mark(&name, level) && could_mark(value) {
            true => Err(format!(
                "{:?} seems to mark what the model is to learn, and Murmur cannot tell how: put \"weight\": 0 on each answer that is not to be learned, and remove that field",
                name.chars().take(40).collect::<String>()
            )),
            false => Ok(None),
        };
    };
    let is_verdict = VERDICTS.iter().any(|verdict| verdict.0 == name);
    let learns = match number(value) {
        Some(number) if number == 0.0 || number == 1.0 => (number == 1.0) == for_learning,
        Some(_) if is_verdict && name != "label" => return Ok(None),
        None if name == "label" && value.as_str().is_some_and(is_bad) => false,
        None if is_verdict => return Ok(None),
        _ => {
            return Err(format!(
                "{name:?} is {}, but Murmur reads this field as a mark that is true or 1 to learn an answer, and false or 0 not to: change it, or rename it if it means something else",
                number(value).map_or(value.kind().to_owned(), |number| number.to_string())
            ));
        }
    };
    Ok(Some(Mark { name, learns }))
}

/// Returns the name of a known mark, and its value if the model learns.
fn known(name: &str) -> Option<(&'static str, bool)> {
    let learns = LEARNS.into_iter().map(|name| (name, true));
    let hides = HIDES.into_iter().map(|name| (name, false));
    learns.chain(hides).chain(VERDICTS).find(|known| known.0 == name)
}

fn looks_like_mark(name: &str, level: Level) -> bool {
    let is_telling = |word| WORDS.contains(&word) || (level == Level::Message && WORDS_OF_MESSAGES.contains(&word));
    !OF_TOKENS.contains(&name) && (name.starts_with("train_on") || name.split(['_', '-', ' ']).any(is_telling))
}

/// Returns whether a value is a flag, a list, or the assistant's role. NeMo's `"mask": "User"` asks for what Murmur does.
fn could_mark(value: &Json) -> bool {
    match value {
        Json::List(items) => !items.is_empty(),
        Json::Text(text) if text.starts_with('[') || text.to_ascii_lowercase().contains("assistant") => true,
        _ => number(value).is_some_and(|number| number == 0.0 || number == 1.0),
    }
}

/// Returns a number or a flag as a number. The cells of a CSV file are texts.
fn number(value: &Json) -> Option<f64> {
    match value {
        Json::Bool(flag) => Some(u8::from(*flag).into()),
        Json::Number(number) => number.as_f64(),
        Json::Text(text) if text.trim().eq_ignore_ascii_case("true") => Some(1.0),
        Json::Text(text) if text.trim().eq_ignore_ascii_case("false") => Some(0.0),
        Json::Text(text) => text.trim().parse().ok().filter(|number: &f64| number.is_finite()),
        _ => None,
    }
}
