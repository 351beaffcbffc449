//! Asks a model as it was trained: with its chat template and its system message.

mod turn;

use anyhow::Result;
use clap::Args;
use datasets::chat::ChatTemplate;
use datasets::vocabulary::{END_OF_DEFAULT_SYSTEM, asking_with, without_default_system};
use datasets::{NO_LOSS, conversations, token_id};
use observer::output::usage;
use serde_json::{Value, json};

pub use self::turn::Turn;
use crate::model::vocabulary::{CHAT_KEY, GENERATION, Vocabulary, generation};

/// The key with the system message that the chat template adds to a conversation without one.
const SYSTEM_KEY: &str = "murmur_system";
pub const TEMPLATE: &str = "chat_template.jinja";
const NO_SYSTEM: &str =
    "this model's chat template has no place for a system message; put that text into the questions";
/// Stand for two messages, so that the text which a template writes around them can be found.
const MARKS: [&str; 2] = ["SYSTEMMARK", "QUESTIONMARK"];

#[derive(Debug, Default, Args)]
pub struct ChatArgs {
    /// Ask questions in the format of the model's chat template [default: true if Murmur has trained the model on conversations].
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub chat: Option<bool>,
    /// The system message for each question that has none of its own [default: the one that all conversations of the model's training have].
    #[arg(long, value_name = "TEXT")]
    pub system: Option<String>,
}

impl ChatArgs {
    /// Returns the chat format in which to ask, or `None` for plain text.
    ///
    /// # Errors
    /// The options contradict each other, or the model has no chat template (exit code 2).
    pub fn chat(&self, vocabulary: &Vocabulary) -> Result<Option<Chat>> {
        self.chat_or(has_learned_chat(vocabulary), vocabulary)
    }

    /// Does the same as [`Self::chat`], with another default.
    pub fn chat_or(&self, default: bool, vocabulary: &Vocabulary) -> Result<Option<Chat>> {
        match (self.chat, self.system.as_deref()) {
            (Some(false), Some(_)) => Err(usage("--system needs the chat template; leave out --chat=false")),
            (chat, None) if !chat.unwrap_or(default) => Ok(None),
            (_, system) => Chat::new(vocabulary, system).map(Some),
        }
    }

    /// Returns the vocabulary that writes a file of conversations. With `--chat=false`, it writes them as plain text.
    pub fn for_conversations(&self, vocabulary: &Vocabulary) -> Result<datasets::Vocabulary> {
        let mut vocabulary = vocabulary.required()?.for_conversations().clone();
        let is_plain = self.chat == Some(false) || vocabulary.chat_template().map_err(usage)?.is_none();
        if let Some(plain) = vocabulary.plain_template().filter(|_| is_plain) {
            vocabulary = with_template(&vocabulary, plain, None)?;
        }
        match &self.system {
            Some(system) => with_system(&vocabulary, system),
            None => Ok(vocabulary),
        }
    }
}

/// Returns whether a run has trained the model on conversations.
pub fn has_learned_chat(vocabulary: &Vocabulary) -> bool {
    vocabulary
        .known()
        .is_some_and(|known| generation(known, &[])[CHAT_KEY] == true)
}

/// Returns the system message that a run has put into the chat template.
pub fn learned_system(vocabulary: &datasets::Vocabulary) -> Option<String> {
    generation(vocabulary, &[])[SYSTEM_KEY].as_str().map(str::to_owned)
}

/// A chat format.
pub struct Chat {
    vocabulary: datasets::Vocabulary,
    template: ChatTemplate,
}

impl Chat {
    /// # Errors
    /// The model has no chat template, or that template writes no system message (exit code 2).
    pub fn new(vocabulary: &Vocabulary, system: Option<&str>) -> Result<Self> {
        let vocabulary = vocabulary.required()?;
        let vocabulary = match system {
            Some(system) => with_system(vocabulary, system)?,
            None => vocabulary.clone(),
        };
        Ok(Self {
            template: template_of(&vocabulary)?,
            vocabulary,
        })
    }

    /// Returns the tokens of a question, up to where its answer begins. `system` replaces the usual system message.
    pub fn question(&self, system: Option<&str>, question: &str) -> Result<Vec<u32>> {
        let render = |system: Option<&str>| {
            let first = system.map(|system| message("system", system));
            let messages = Vec::from_iter(first.into_iter().chain([message("user", question)]));
            self.template.render(&messages, true).map_err(usage)
        };
        if system.is_some() && !render(Some(MARKS[0]))?.contains(MARKS[0]) {
            return Err(usage(NO_SYSTEM));
        }
        self.encode(&render(system)?)
    }

    /// Returns the tokens of a question and its answer, as training writes them, and the tokens before that answer.
    pub fn answered(&self, question: &str, answer: &str) -> Result<(Vec<u32>, Vec<u32>)> {
        let messages = [message("user", question), message("assistant", answer)];
        let pieces = self.template.pieces(&messages).map_err(usage)?;
        let texts = Vec::from_iter(pieces.iter().map(|piece| piece.text.as_str()));
        let before = texts.first().copied().unwrap_or_default();
        Ok((self.encode(&texts.concat())?, self.encode(before)?))
    }

    fn encode(&self, text: &str) -> Result<Vec<u32>> {
        Ok(self.vocabulary.encode_rendered(&[text]).map_err(usage)?.concat())
    }
}

fn message(role: &str, content: &str) -> Value {
    json!({"role": role, "content": content})
}

fn template_of(vocabulary: &datasets::Vocabulary) -> Result<ChatTemplate> {
    vocabulary.chat_template().map_err(usage)?.ok_or_else(|| {
        usage("this model has no chat template, so it was not made for questions; leave out --chat and --system")
    })
}

/// Returns the vocabulary with a chat template that adds `system` to each conversation without a system message. Every
/// program that reads the template then asks the model with that message.
///
/// # Errors
/// There is no template, or it has no place for the message (exit code 2).
pub fn with_system(vocabulary: &datasets::Vocabulary, system: &str) -> Result<datasets::Vocabulary> {
    let messages = [message("system", system), message("user", MARKS[1])];
    let expected = template_of(vocabulary)?.render(&messages, true).map_err(usage)?;
    let template = vocabulary.description()?.template.unwrap_or_default();
    let template = without_default_system(&template);
    // A template writes its tools into the system message, so a learned message may list them already.
    let without_tools = if template.contains("tools") {
        " and not tools"
    } else {
        ""
    };
    let template = format!(
        "{{% if messages and messages[0]['role'] != 'system'{without_tools} %}}\
         {{% set messages = [{}] + messages %}}{{% endif %}}{END_OF_DEFAULT_SYSTEM}{template}",
        messages[0]
    );
    let changed = with_template(vocabulary, template, Some(system))?;
    let found = template_of(&changed)?.render(&messages[1..], true);
    match found.is_ok_and(|found| found == expected && found.contains(system.trim())) {
        true => Ok(changed),
        false => Err(usage(NO_SYSTEM)),
    }
}

/// Replaces the usual chat template, and keeps the one for tools. `system` is the message that the new one adds.
fn with_template(
    vocabulary: &datasets::Vocabulary,
    template: String,
    system: Option<&str>,
) -> Result<datasets::Vocabulary> {
    let mut files = vocabulary.files().clone();
    files.remove("additional_chat_templates/default.jinja");
    files.insert(TEMPLATE.to_owned(), template);
    if let Some(for_tools) = vocabulary.description()?.template_for_tools {
        files.insert("additional_chat_templates/tool_use.jinja".to_owned(), for_tools);
    }
    let mut keys = generation(vocabulary, vocabulary.ends());
    keys[SYSTEM_KEY] = json!(system);
    files.insert(GENERATION.to_owned(), format!("{keys:#}\n"));
    Ok(datasets::Vocabulary::from_files(files)?.by_rules(vocabulary.rules())?)
}

/// Returns the token that the chat template puts after an answer, unless that is ordinary text.
pub fn end_of_answer(vocabulary: &datasets::Vocabulary) -> Option<u32> {
    let talk =
        [("user", "Which?"), ("assistant", "This one")].map(|(role, text)| json!({"role": role, "content": text}));
    let text = vocabulary.chat_template().ok()??.render(&talk, false).ok()?;
    let ids = vocabulary
        .encode_rendered(&[text.rsplit_once("This one")?.1])
        .ok()?
        .concat();
    let is_mark = |text: String| text.len() > 3 && text.starts_with('<') && text.ends_with('>');
    ids.into_iter()
        .find(|id| vocabulary.text_len([*id]) == 0 || is_mark(vocabulary.decode(&[*id])))
}

/// Returns the vocabulary in which the end of a turn also ends a generated text, unless it does so already.
pub fn with_end_of_turn(vocabulary: &datasets::Vocabulary) -> Result<Option<datasets::Vocabulary>> {
    let Some(end) = end_of_answer(vocabulary).filter(|end| !vocabulary.ends().contains(end)) else {
        return Ok(None);
    };
    let mut files = vocabulary.files().clone();
    let keys = generation(vocabulary, &[vocabulary.ends(), &[end]].concat());
    files.insert(GENERATION.to_owned(), format!("{keys:#}\n"));
    Ok(Some(
        datasets::Vocabulary::from_files(files)?.by_rules(vocabulary.rules())?,
    ))
}

/// Returns the vocabulary with a template that asks as `sequences` are written, unless it does so already. Some templates add
/// words only when they ask, such as an empty block of thoughts. The new one leaves them out if no answer follows them.
///
/// # Errors
/// The changed template does not ask as the conversations are written (exit code 2).
pub fn asking_as_written(
    vocabulary: &datasets::Vocabulary,
    sequences: &[Vec<u32>],
) -> Result<Option<datasets::Vocabulary>> {
    let (turn, all) = (
        Turn::of(vocabulary),
        sequences.iter().flat_map(|sequence| conversations(sequence)),
    );
    let mut prompts = all
        .filter_map(|one| Some(turn.last_answer(vocabulary, one)?.0))
        .peekable();
    if prompts.peek().is_none() || !prompts.all(|prompt| turn.lacks_opening(vocabulary, &prompt)) {
        return Ok(None);
    }
    let (template, question) = (template_of(vocabulary)?, [message("user", MARKS[1])]);
    let ([header, opening], asked) = (template.request(), template.render(&question, true).map_err(usage)?);
    let source = asking_with(&vocabulary.description()?.template.unwrap_or_default(), header);
    let changed = with_template(vocabulary, source, learned_system(vocabulary).as_deref())?;
    match template_of(&changed)?
        .render(&question, true)
        .is_ok_and(|found| found + opening == asked)
    {
        true => Ok(Some(changed)),
        false => Err(usage(format!("it adds {opening:?} to each question"))),
    }
}

/// Returns whether the template writes this system message for a conversation without one.
pub fn adds_by_itself(vocabulary: &datasets::Vocabulary, system: &str) -> bool {
    let messages = [message("system", system), message("user", MARKS[1])];
    template_of(vocabulary)
        .is_ok_and(|template| template.render(&messages, true).ok() == template.render(&messages[1..], true).ok())
}

/// Returns the system message of all conversations in `sequences`, unless the template writes that message by itself.
/// Finds none if there are fewer than `fewest` conversations.
pub fn shared_system(vocabulary: &datasets::Vocabulary, sequences: &[Vec<u32>], fewest: usize) -> Option<String> {
    let template = vocabulary.chat_template().ok()??;
    // Decoding may add or drop spaces, so the template's text takes the same way as the conversations have.
    let opening = |messages: &[Value]| {
        let text = template.render(messages, true).ok()?;
        let text = vocabulary.decode(&vocabulary.encode_rendered(&[&text]).ok()?.concat());
        Some(text.split_once(MARKS[1])?.0.to_owned())
    };
    let question = message("user", MARKS[1]);
    let opening_with = |system: &str| opening(&[message("system", system), question.clone()]);
    let marked = opening_with(MARKS[0])?;
    // If only a blank line ends the message, it looks like the first paragraph of a question.
    let (before, after) = marked
        .split_once(MARKS[0])
        .filter(|(_, after)| !after.trim().is_empty())?;

    let all = sequences.iter().flat_map(|sequence| conversations(sequence));
    let asked = all.filter(|tokens| tokens.get(1).is_some_and(|second| second & NO_LOSS != 0));
    let decode = |tokens: &[u32]| vocabulary.decode(&Vec::from_iter(tokens.iter().copied().map(token_id)));
    let texts = Vec::from_iter(asked.map(decode));
    let (system, _) = texts.first()?.strip_prefix(before)?.split_once(after)?;
    let shared = opening_with(system)?;
    let is_shared = texts.len() >= fewest && texts.iter().all(|text| text.starts_with(&shared));
    (is_shared && !adds_by_itself(vocabulary, system)).then(|| system.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHATML: &str = "{% if messages[0].role != 'system' %}<system>Be helpful.<end>{% endif %}\
        {% for m in messages %}<{{ m.role }}>{{ m.content }}<end>{% endfor %}\
        {% if add_generation_prompt %}<assistant>{% endif %}";

    fn vocabulary(template: &str) -> datasets::Vocabulary {
        let bytes = datasets::Vocabulary::bytes();
        with_template(bytes.for_conversations(), template.to_owned(), None).unwrap()
    }

    fn found(template: &str, systems: &[Option<&str>]) -> Option<String> {
        let vocabulary = vocabulary(template);
        let sequence = |system: &Option<&str>| {
            let messages = system.iter().map(|text| message("system", text));
            let messages = Vec::from_iter(messages.chain([message("user", "Which?")]));
            let text = template_of(&vocabulary).unwrap().render(&messages, true).unwrap();
            Vec::from_iter(text.bytes().map(|byte| u32::from(byte) | NO_LOSS).chain([97, 255]))
        };
        shared_system(&vocabulary, &Vec::from_iter(systems.iter().map(sequence)), 2)
    }

    #[test]
    fn only_a_message_that_all_conversations_have_is_learned() {
        let (brief, long) = (Some("Be brief.\n\nSay 0 or 1."), Some("Be brief.\n\nSay 0 or 1. Or 2."));
        assert_eq!(found(CHATML, &[brief, brief]).as_deref(), brief);
        for systems in [
            &[brief][..],
            &[brief, long],
            &[long, brief],
            &[brief, None],
            &[None, None],
        ] {
            assert_eq!(found(CHATML, systems), None, "{systems:?}");
        }
        let merged = "{% for m in messages %}{{ m.content }}{{ '\n\n' }}{% endfor %}";
        assert_eq!(found(merged, &[brief, brief]), None);
    }

    #[test]
    fn a_system_message_stays_text_and_yields_to_that_of_a_conversation() {
        let system = "Say \"{{ 1 + 1 }}\" %} \\n 'ü'\n\t🐦";
        let changed = with_system(&vocabulary(CHATML), system).unwrap();
        assert!(changed.encodes_like(&vocabulary(CHATML)));
        assert_eq!(learned_system(&changed).as_deref(), Some(system));
        let render = |messages: &[Value]| template_of(&changed).unwrap().render(messages, false).unwrap();
        let question = message("user", "Hi");
        let with_own = [message("system", "Own"), question.clone()];
        assert_eq!(render(&[question]), format!("<system>{system}<end><user>Hi<end>"));
        assert_eq!(render(&with_own), "<system>Own<end><user>Hi<end>");

        let deaf = "{% for m in messages if m.role != 'system' %}{{ m.content }}{% endfor %}";
        let error = with_system(&vocabulary(deaf), "Be brief.").unwrap_err();
        assert!(error.to_string().contains("no place"), "{error}");
    }
}
