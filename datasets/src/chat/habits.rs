//! Learns how a template writes its turns, from a few short conversations.

use minijinja::Value;
use serde::{Deserialize, Serialize};

use super::engine::Engine;
use super::markers::{exact_end, follows, marker_at, similar_end};
use crate::json::Json;
use crate::message::{in_parts, message};

/// The texts of the short conversations. Templates neither escape digits nor change their case.
const QUESTION: &str = "907181";
const ANSWER: &str = "907182";
const NEXT_QUESTION: &str = "907183";
const CALL: &str = "907184";
const RESULT: &str = "907185";
const THOUGHT: &str = "907186";
/// The two forms of the arguments of a call.
const AS_OBJECT: &str = "{}";
const AS_TEXT: &str = r#""{}""#;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Habits {
    /// Whether the template writes a text only if it gets a list of parts.
    pub needs_parts: bool,
    /// The values of `content` with which the template writes a call that has no text. `None` is a missing field.
    /// Only the template's process knows them.
    #[serde(skip)]
    pub contents_of_calls: Vec<Option<Json>>,
    /// Whether the template writes a call only if it gets the arguments as JSON text.
    pub needs_json_text: bool,
    /// Whether the text beside a call is written behind the results of that call, as Gemma 4 does.
    pub text_follows_results: bool,
    /// The words before a question.
    pub question_header: String,
    /// The words between a question and the header of its answer.
    pub question_ending: String,
    /// The words that ask for an answer.
    pub request: String,
    /// The beginning of the request that stands before finished answers too. The rest may open the thoughts.
    pub header: String,
    /// The words between the header and a last answer without thoughts.
    pub lead: String,
    /// Whether every conversation ends with the request.
    pub always_asks: bool,
    /// The words that follow every answer.
    pub ending: String,
    /// The words that follow the ending only at the end of a conversation.
    pub trailer: String,
    /// The marker that ends an answer only if more messages follow.
    pub inner_ending: String,
    /// The words before and behind the thoughts of an answer, if the template writes a field with thoughts.
    pub thoughts: Option<[String; 2]>,
}

impl Habits {
    /// Returns no habits if the template cannot write a single question.
    pub fn of(engine: &Engine) -> Self {
        let no_tools = [("tools".to_owned(), Value::from(Vec::<Value>::new()))];
        let ways = [(&[][..], false), (&no_tools[..], false), (&[][..], true)];
        let mut probes = ways.into_iter().map(|(variables, needs_parts)| Probe {
            engine,
            variables,
            needs_parts,
        });
        let writes_question = |probe: &Probe<'_>| {
            let text = probe.render(&[says("user", QUESTION)], false);
            let spells_parts = probe.needs_parts && (text.contains("'text': ") || text.contains("\"text\": "));
            text.contains(QUESTION) && !spells_parts
        };
        let Some(probe) = probes.find(writes_question) else {
            return Self::default();
        };
        let with_objects = probe.contents_of_calls(AS_OBJECT);
        let takes_objects = !with_objects.is_empty();
        let arguments = if takes_objects { AS_OBJECT } else { AS_TEXT };
        let contents_of_calls = if takes_objects {
            with_objects
        } else {
            probe.contents_of_calls(AS_TEXT)
        };
        let with_text = probe.call(Some(Json::Text(ANSWER.to_owned())), arguments);
        let turns = probe.turns();
        Self {
            thoughts: probe.thoughts(&turns.header, arguments),
            needs_parts: probe.needs_parts,
            needs_json_text: !takes_objects && !contents_of_calls.is_empty(),
            contents_of_calls,
            text_follows_results: after(&with_text, RESULT).contains(ANSWER),
            ..turns
        }
    }

    /// Returns the text of an answer without the marker that the template puts behind it anyway.
    pub fn without_ending<'a>(&self, text: &'a str) -> &'a str {
        let endings = [&self.ending, &self.inner_ending].map(|ending| ending.trim());
        let mut markers = endings.into_iter().filter(|ending| !marker_at(ending).is_empty());
        let open = markers.find_map(|marker| text.trim_end().strip_suffix(marker));
        open.unwrap_or(text)
    }
}

/// A way in which the template can write the short conversations.
struct Probe<'a> {
    engine: &'a Engine,
    variables: &'a [(String, Value)],
    needs_parts: bool,
}

impl Probe<'_> {
    /// Returns an empty text if the template refuses the messages.
    fn render(&self, messages: &[Json], asks: bool) -> String {
        let mut messages = messages.to_vec();
        if self.needs_parts {
            messages.iter_mut().for_each(in_parts);
        }
        self.engine.render(&messages, self.variables, asks).unwrap_or_default()
    }

    /// Returns the habits that concern the borders of turns.
    fn turns(&self) -> Habits {
        let talk = [("user", QUESTION), ("assistant", ANSWER), ("user", NEXT_QUESTION)];
        let talk = talk.map(|(role, text)| says(role, text));
        let [plain, asking] = [false, true].map(|asks| self.render(&talk[..1], asks));
        let [plain, asking] = [&plain, &asking].map(|text| after(text, QUESTION));
        let [two, three] = [2, 3].map(|count| self.render(&talk[..count], false));
        let leads = [&two, &three].map(|text| before(after(text, QUESTION), ANSWER));
        let (last, inner) = (after(&two, ANSWER), before(after(&three, ANSWER), NEXT_QUESTION));

        let (mut ending, mut trailer) = last.split_at(follows(last, inner));
        let ends_alike = !trailer.trim().is_empty() && plain.ends_with(trailer);
        let always_asks = ends_alike && plain == asking && leads[0].starts_with(plain);
        // The last of several markers opens the next turn, whoever speaks.
        let opener = ending.rfind('<').filter(|at| ending[..*at].contains('<'));
        if let Some(at) = opener.filter(|at| always_asks && plain.ends_with(&last[*at..])) {
            (ending, trailer) = last.split_at(at);
        }
        let inner_ending = match ending.trim().is_empty() {
            true => closing_marker(&inner[ending.len()..]),
            false => "",
        };
        let request = match always_asks {
            true => trailer,
            false => &asking[follows(asking, plain)..],
        };
        let request = request.strip_prefix(inner_ending).unwrap_or(request);
        let question_ending = &asking[..asking.len() - request.len()];
        let shared = |lead: &str| {
            let end = exact_end(lead, question_ending).or_else(|| similar_end(lead, question_ending));
            // Spaces may stand between the question's ending and the request.
            let rest = &lead[end.unwrap_or(lead.len())..];
            follows(rest, request).max(follows(rest.trim_start(), request))
        };
        let header = &request[..shared(leads[0]).min(shared(leads[1]))];
        let lead = leads[0].split_once(header).filter(|_| !header.trim().is_empty());
        Habits {
            lead: lead.map_or("", |(_, lead)| lead).to_owned(),
            question_header: inner[ending.len() + inner_ending.len()..].to_owned(),
            question_ending: question_ending.to_owned(),
            request: request.to_owned(),
            header: if header.trim().is_empty() { "" } else { header }.to_owned(),
            always_asks,
            ending: ending.to_owned(),
            trailer: trailer.to_owned(),
            inner_ending: inner_ending.to_owned(),
            ..Habits::default()
        }
    }

    /// Returns the words around thoughts. Some templates write thoughts only beside a call.
    fn thoughts(&self, header: &str, arguments: &str) -> Option<[String; 2]> {
        let around = |mut answer: Json| {
            for field in ["reasoning_content", "reasoning", "thinking"] {
                answer.put(field, Json::Text(THOUGHT.to_owned()));
            }
            let text = self.render(&[says("user", QUESTION), answer], false);
            let (lead, rest) = after(&text, QUESTION).split_once(THOUGHT)?;
            let opening = match lead.split_once(header).filter(|_| !header.is_empty()) {
                Some((_, opening)) => opening,
                None => &lead[lead.rfind(['<', '['])?..],
            };
            let closing = match rest.contains(CALL) {
                true => marker_at(rest),
                false => before(rest, ANSWER),
            };
            let words = [opening, closing].map(|words| words.trim().to_owned());
            words.iter().all(|words| !words.is_empty()).then_some(words)
        };
        around(says("assistant", ANSWER)).or_else(|| around(calling(Some(Json::Text(String::new())), arguments)))
    }

    /// Some templates fail on null or spell it as `None`, and others write calls only beside null.
    fn contents_of_calls(&self, arguments: &str) -> Vec<Option<Json>> {
        let contents = [Some(Json::Text(String::new())), Some(Json::Null), None];
        let texts = contents.clone().map(|content| self.call(content, arguments));
        let nones = |text: &str| text.matches("None").count();
        let is_proper = |text: &str| text.contains(CALL) && nones(text) <= nones(&texts[0]);
        let proper = contents.into_iter().zip(&texts).filter(|(_, text)| is_proper(text));
        proper.map(|(content, _)| content).collect()
    }

    /// Writes a question, a call with this content, and its result.
    fn call(&self, content: Option<Json>, arguments: &str) -> String {
        let call = calling(content, arguments);
        let mut result = says("tool", RESULT);
        result.put("name", Json::Text("tool".to_owned()));
        result.put("tool_call_id", Json::Text("call12345".to_owned()));
        self.render(&[says("user", QUESTION), call, result], false)
    }
}

/// Returns an answer with this content and a call.
fn calling(content: Option<Json>, arguments: &str) -> Json {
    let function = format!(r#"{{"name": "{CALL}", "arguments": {arguments}}}"#);
    let calls = format!(r#"[{{"id": "call12345", "type": "function", "function": {function}}}]"#);
    let mut call = message("assistant", Json::Null);
    if let Some(content) = content {
        call.put("content", content);
    }
    call.put("tool_calls", Json::parse(calls.as_bytes()).unwrap_or_default());
    call
}

fn says(role: &str, text: &str) -> Json {
    message(role, Json::Text(text.to_owned()))
}

fn after<'a>(text: &'a str, word: &str) -> &'a str {
    text.rsplit_once(word).map_or("", |(_, after)| after)
}

fn before<'a>(text: &'a str, word: &str) -> &'a str {
    text.split_once(word).map_or("", |(before, _)| before)
}

/// Returns the first marker of the words between an answer and a question, unless it belongs to the question's header.
fn closing_marker(words: &str) -> &str {
    let marker = marker_at(words);
    let rest = &words[marker.len()..];
    let is_header = rest.trim().is_empty() || rest.starts_with(char::is_alphanumeric);
    if is_header { "" } else { marker }
}
