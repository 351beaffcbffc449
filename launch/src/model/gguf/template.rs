//! Translates a chat template from Jinja to Go's `text/template`, which Ollama reads.
//!
//! In nearly all templates, the text between two messages depends only on their roles. So this module renders short
//! conversations whose messages are marks, and takes the text between the marks. Then it compares both templates on these
//! and on longer conversations.

use std::collections::BTreeMap;
use std::fmt;

use datasets::Vocabulary;
use datasets::chat::ChatTemplate;
use serde_json::json;

use super::differences::Differences;

/// The role before the first message.
const START: &str = "start";
const SYSTEM: &str = "system";
const USER: &str = "user";
const ASSISTANT: &str = "assistant";

/// The roles of the conversations from which the template is learned. The first one with a pair of roles counts.
const SAMPLES: [&[&str]; 10] = [
    &[USER],
    &[SYSTEM, USER],
    &[USER, ASSISTANT, USER],
    &[ASSISTANT, USER],
    &[SYSTEM, ASSISTANT, USER],
    &[USER, ASSISTANT, SYSTEM, USER],
    &[USER, SYSTEM, USER],
    &[USER, USER],
    &[USER, ASSISTANT, USER, ASSISTANT, USER],
    &[SYSTEM, USER, ASSISTANT, USER, ASSISTANT, USER],
];
/// A message that some templates escape.
const PUNCTUATED: &str = "\"Ä\" & b's\n\n<c>";
/// A message that some templates trim or shorten.
const UNTIDY: &str = " <think>\nHm.\n</think>\n\nb\n";

type Message = (&'static str, String);

#[derive(Default)]
pub struct GoTemplate {
    /// The text before a message, by the role of the previous message and its own. Other messages are left out.
    between: BTreeMap<(&'static str, &'static str), String>,
    /// The text between the last question and its answer.
    before_answer: String,
}

impl GoTemplate {
    /// Translates a vocabulary's template, if it has one. `begin` is the token that Ollama itself puts before a prompt.
    pub fn of(vocabulary: &Vocabulary, begin: Option<&str>, differences: &mut Differences) -> Option<Self> {
        let jinja = vocabulary.chat_template().transpose()?.ok();
        let prompt = |messages: &[Message]| {
            let text = render(jinja.as_ref()?, messages)?;
            Some(text.strip_prefix(begin.unwrap_or_default()).unwrap_or(&text).to_owned())
        };
        let template = Self::learned(prompt);
        let mut found = Differences::default();
        let is_replaced = ollama_prefers_jinja(vocabulary);
        let ollama = if is_replaced { "Ollama before 0.30" } else { "Ollama" };
        match &template {
            Some(template) => template.compare(prompt, ollama, &mut found),
            None => found.add_major(format!(
                "Ollama's templates cannot express this model's chat template, so {ollama} gives the model each question as it is. Write a TEMPLATE into the Modelfile."
            )),
        }
        match is_replaced {
            true => differences.minor.extend(found.major),
            false => differences.major.extend(found.major),
        }
        differences.minor.extend(found.minor);
        template
    }

    fn learned(prompt: impl Fn(&[Message]) -> Option<String>) -> Option<Self> {
        let mut template = Self::default();
        for roles in SAMPLES {
            let messages = marked(roles);
            let Some(mut pieces) = prompt(&messages).and_then(|text| around(&text, &messages)) else {
                continue;
            };
            if roles == [USER] {
                template.before_answer = pieces.pop()?;
            }
            let pairs = [START].iter().chain(roles).zip(roles);
            for ((previous, role), piece) in pairs.zip(pieces) {
                template.between.entry((previous, role)).or_insert(piece);
            }
            template.between.get(&(START, USER))?;
        }
        // Ollama joins two questions in a row like this. No question may get lost.
        template.between.entry((USER, USER)).or_insert("\n\n".to_owned());
        template.between.contains_key(&(START, USER)).then_some(template)
    }

    /// Returns what Ollama makes of the Go template.
    fn prompt(&self, messages: &[Message]) -> String {
        let (mut text, mut last) = (String::new(), START);
        for (role, content) in messages {
            if let Some(piece) = self.between.get(&(last, role)) {
                text.extend([piece.as_str(), content]);
                last = role;
            }
        }
        if last == USER {
            text += &self.before_answer;
        }
        text
    }

    /// Adds the ways in which this template differs from the `expected` prompts. `ollama` names the versions that use it.
    fn compare(&self, expected: impl Fn(&[Message]) -> Option<String>, ollama: &str, found: &mut Differences) {
        let differs = |messages: &[Message]| expected(messages).is_some_and(|text| text != self.prompt(messages));
        let changes = |text: &str| differs(&[USER, ASSISTANT, USER].map(|role| (role, text.to_owned())));
        let for_roles = |roles: &[&str]| {
            format!(
                "Ollama's templates cannot express all of this model's chat template, so the prompt of {ollama} differs from that of training for messages with the roles {}.",
                roles.join(", ")
            )
        };
        let differing = Vec::from_iter(SAMPLES.into_iter().filter(|roles| differs(&marked(roles))));
        if let Some(roles) = differing.iter().find(|roles| is_ordinary(roles)) {
            found.add_major(for_roles(roles));
        } else if changes(PUNCTUATED) {
            found.add_major(format!(
                "The chat template rewrites punctuation, accents or line breaks in messages. {ollama} gives them to the model as they are."
            ));
        } else if changes(UNTIDY) {
            found.add_minor(format!(
                "The chat template changes some messages, such as by trimming spaces or removing thoughts. {ollama} gives them to the model as they are."
            ));
        }
        if let Some(roles) = differing.first().filter(|_| found.major.is_empty()) {
            found.add_minor(for_roles(roles));
        }
        for (pair, what) in [
            ((START, SYSTEM), "system messages"),
            ((USER, ASSISTANT), "earlier answers"),
        ] {
            if !self.between.contains_key(&pair) {
                found.add_minor(format!(
                    "The Modelfile has no place for {what}, so {ollama} leaves them out."
                ));
            }
        }
    }
}

impl fmt::Display for GoTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{{{{- $last := \"{START}\" }}}}")?;
        writeln!(f, "{{{{- range .Messages }}}}")?;
        writeln!(f, "  {{{{- $turn := print $last \" \" .Role }}}}")?;
        for (at, ((previous, role), piece)) in self.between.iter().enumerate() {
            let (branch, piece) = (if at == 0 { "if" } else { "else if" }, go_string(piece));
            write!(f, "  {{{{- {branch} eq $turn \"{previous} {role}\" }}}}")?;
            writeln!(f, "{{{{ {piece} }}}}{{{{ .Content }}}}{{{{ $last = .Role }}}}")?;
        }
        writeln!(f, "  {{{{- end }}}}\n{{{{- end }}}}")?;
        // If the last message is an answer, the model continues it.
        let before_answer = go_string(&self.before_answer);
        write!(
            f,
            "{{{{- if eq $last \"{USER}\" }}}}{{{{ {before_answer} }}}}{{{{ end }}}}"
        )
    }
}

/// Returns whether Ollama from 0.30 on takes the Jinja template in place of the Modelfile's. It does so if that template has
/// tools or thoughts (`server/images.go` in Ollama).
fn ollama_prefers_jinja(vocabulary: &Vocabulary) -> bool {
    let template = vocabulary
        .description()
        .ok()
        .and_then(|description| description.template);
    let has = |word: &str| template.as_ref().is_some_and(|template| template.contains(word));
    has("tools") || has("tool_call") || (has("<think>") && has("</think>"))
}

/// Returns whether the user and the assistant speak in turn, after one system message at most.
fn is_ordinary(roles: &[&str]) -> bool {
    let turns = roles.strip_prefix(&[SYSTEM]).unwrap_or(roles);
    turns
        .iter()
        .zip([USER, ASSISTANT].iter().cycle())
        .all(|(role, usual)| role == usual)
}

/// Returns the prompt of a conversation with a question, an answer and another question, or else that of one question.
pub fn sample_prompt(vocabulary: &Vocabulary) -> Option<String> {
    let jinja = vocabulary.chat_template().ok()??;
    render(&jinja, &marked(&[USER, ASSISTANT, USER])).or_else(|| render(&jinja, &marked(&[USER])))
}

fn render(jinja: &ChatTemplate, messages: &[Message]) -> Option<String> {
    let messages = messages
        .iter()
        .map(|(role, text)| json!({"role": role, "content": text}));
    jinja.render(&Vec::from_iter(messages), true).ok()
}

fn marked(roles: &[&'static str]) -> Vec<Message> {
    let marks = (0..).map(|at| format!("Murmur{at}Mark"));
    roles.iter().copied().zip(marks).collect()
}

/// Returns the pieces of a text around the messages, if it has each of them once, and in their order.
fn around(mut text: &str, messages: &[Message]) -> Option<Vec<String>> {
    if messages.iter().any(|(_, mark)| text.matches(mark).count() != 1) {
        return None;
    }
    let mut pieces = Vec::new();
    for (_, mark) in messages {
        let (piece, rest) = text.split_once(mark)?;
        pieces.push(piece.to_owned());
        text = rest;
    }
    pieces.push(text.to_owned());
    Some(pieces)
}

/// Returns a string literal of Go that has only printable ASCII, and no quotation mark inside.
fn go_string(text: &str) -> String {
    let escape = |letter: char| match letter {
        '"' => r"\x22".to_owned(),
        '\\' => r"\\".to_owned(),
        '\n' => r"\n".to_owned(),
        ' '..='~' => letter.to_string(),
        ..='\u{ffff}' => format!(r"\u{:04x}", u32::from(letter)),
        _ => format!(r"\U{:08x}", u32::from(letter)),
    };
    format!("\"{}\"", String::from_iter(text.chars().map(escape)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(turn: &str, before: &str) -> (Option<GoTemplate>, String) {
        let jinja = format!("<s>{before}{{% for m in messages %}}{turn}{{% endfor %}}[assistant]");
        let mut files = Vocabulary::bytes().for_conversations().files().clone();
        files.insert("chat_template.jinja".to_owned(), jinja);
        let mut differences = Differences::default();
        let template = GoTemplate::of(&Vocabulary::from_files(files).unwrap(), Some("<s>"), &mut differences);
        (template, differences.listed())
    }

    #[test]
    fn a_default_system_message_stays_and_the_first_token_comes_once() {
        let default = "{% if messages[0].role != 'system' %}[system]Help.{% endif %}";
        let (template, differences) = translated("[{{ m.role }}]{{ m.content }}", default);
        assert_eq!(differences, "");
        let prompt = |roles: &[&'static str]| {
            let messages = Vec::from_iter(roles.iter().map(|role| (*role, role.to_uppercase())));
            template.as_ref().unwrap().prompt(&messages)
        };
        assert_eq!(prompt(&[USER]), "[system]Help.[user]USER[assistant]");
        assert_eq!(
            prompt(&[SYSTEM, USER, ASSISTANT]),
            "[system]SYSTEM[user]USER[assistant]ASSISTANT"
        );
    }

    #[test]
    fn all_that_go_cannot_express_is_named() {
        let refusal = "{% if m.role == 'system' %}{{ raise_exception('no') }}{% endif %}{{ m.content }}";
        for (turn, is_usable, words) in [
            ("{{ m.content | trim }};", true, "trimming"),
            (
                "{{ loop.index }}. {{ m.content }}",
                true,
                "differs from that of training",
            ),
            (refusal, true, "no place for system messages"),
            ("{{ m.content | upper }}", false, "Write a TEMPLATE"),
            ("{{ m.content }}{{ m.content }}", false, "Write a TEMPLATE"),
            ("{% if %}", false, "Write a TEMPLATE"),
        ] {
            let (template, differences) = translated(turn, "");
            assert!(differences.contains(words), "{turn}: {differences}");
            assert_eq!(template.is_some(), is_usable, "{turn}");
        }
    }

    #[test]
    fn a_difference_is_major_if_an_ordinary_conversation_meets_it_in_a_present_ollama() {
        let numbered = "{{ loop.index }}. {{ m.content }}";
        let late_system =
            "{% if m.role != 'system' or loop.first %}{{ m.content }};{% else %}{{ m.content | upper }}{% endif %}";
        for (turn, before, is_major) in [
            (numbered, "", true),
            ("{{ m.content | replace('&', '&amp;') }};", "", true),
            ("{{ m.content | upper }}", "", true),
            ("{{ m.content | trim }};", "", false),
            (late_system, "", false),
            (numbered, "{% if tools %}Call them.{% endif %}", false),
            ("{{ m.content | upper }}", "<think></think>", false),
        ] {
            let (_, said) = translated(turn, before);
            assert!(
                said.starts_with(if is_major { "major" } else { "minor" }),
                "{turn}: {said}"
            );
            assert_eq!(said.contains("Ollama before 0.30"), !before.is_empty(), "{said}");
        }
    }
}
