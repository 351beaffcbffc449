//! Turns conversations into text. The chat template of a model writes them in the form that the model knows.
//!
//! The model is trained to write only the answers, which are the assistant's messages. So each conversation is split
//! into pieces: the text before an answer, which the model only reads, then the answer, then the text before the next
//! answer, and so on.
//!
//! Templates may come from untrusted authors. A template can read nothing but the messages and the special tokens, and
//! the number of its steps is limited. Its memory is not: the library has no such limit. Peers that join a run never run
//! its template, because they get tokens.

use minijinja::{Environment, Error, ErrorKind, Value as Jinja, context};
use minijinja_contrib::pycompat::unknown_method_callback;
use serde_json::Value;

/// The largest number of steps that a template may take to write one text. Today's templates take about a hundred steps
/// for a message.
const FUEL: u64 = 50_000_000;
const NAME: &str = "chat";

/// A piece of a conversation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub text: String,
    /// Whether the model learns to write this piece.
    pub is_answer: bool,
}

/// Why a conversation cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ChatError {
    #[error("the chat template cannot be used: {0}")]
    Template(String),
    #[error("no message has the role assistant, so there is nothing to learn")]
    NoAnswer,
    #[error("the chat template changes the text before an answer when the answer follows")]
    NotAPrefix,
}

/// A chat template that is ready for use.
#[derive(Debug)]
pub struct ChatTemplate {
    environment: Environment<'static>,
    /// The special tokens that templates refer to, such as `bos_token`.
    tokens: Vec<(String, String)>,
}

impl ChatTemplate {
    /// Reads a template in Jinja. `tokens` are the names and texts of special tokens.
    pub fn new(template: &str, tokens: Vec<(String, String)>) -> Result<Self, ChatError> {
        let mut environment = Environment::new();
        environment.set_trim_blocks(true);
        environment.set_lstrip_blocks(true);
        environment.set_unknown_method_callback(unknown_method_callback);
        environment.set_fuel(Some(FUEL));
        environment.add_function("raise_exception", |reason: String| -> Result<String, Error> {
            Err(Error::new(ErrorKind::InvalidOperation, reason))
        });
        // Some templates mark the answers with `generation` tags. They are removed, since `pieces` finds the answers
        // without them.
        let template = template
            .replace("{% generation %}", "")
            .replace("{% endgeneration %}", "");
        let template = template
            .replace("{%- generation %}", "")
            .replace("{%- endgeneration %}", "");
        environment
            .add_template_owned(NAME, template)
            .map_err(|error| explain(&error))?;
        Ok(Self { environment, tokens })
    }

    /// Writes messages as text. If `asks` is set, the template adds the words with which the next answer begins, such
    /// as `<|im_start|>assistant`.
    pub fn render(&self, messages: &[Value], asks: bool) -> Result<String, ChatError> {
        let template = self.environment.get_template(NAME).map_err(|error| explain(&error))?;
        let tokens = self
            .tokens
            .iter()
            .map(|(name, text)| (name.clone(), Jinja::from(text.clone())));
        let given = context! { messages => messages, add_generation_prompt => asks, ..Jinja::from_iter(tokens) };
        template.render(given).map_err(|error| explain(&error))
    }

    /// Splits a conversation into pieces. Messages after the last answer are left out.
    ///
    /// Some templates leave out a part of earlier answers, such as the thoughts of reasoning models. Then only the last
    /// answer is trained on.
    pub fn pieces(&self, messages: &[Value]) -> Result<Vec<Piece>, ChatError> {
        let is_answer = |at: &usize| messages[*at]["role"] == "assistant";
        let answers: Vec<usize> = (0..messages.len()).filter(is_answer).collect();
        let last = answers.last().ok_or(ChatError::NoAnswer)?;
        match self.pieces_of(messages, &answers) {
            Err(ChatError::NotAPrefix) if answers.len() > 1 => self.pieces_of(messages, &[*last]),
            pieces => pieces,
        }
    }

    /// Splits a conversation into pieces. `answers` are the indices of the messages that the model learns to write.
    fn pieces_of(&self, messages: &[Value], answers: &[usize]) -> Result<Vec<Piece>, ChatError> {
        let (mut pieces, mut before) = (Vec::new(), String::new());
        for &at in answers {
            for (count, is_answer) in [(at, false), (at + 1, true)] {
                let text = self.render(&messages[..count], !is_answer)?;
                let piece = text.strip_prefix(&before).ok_or(ChatError::NotAPrefix)?.to_owned();
                pieces.push(Piece { text: piece, is_answer });
                before = text;
            }
        }
        Ok(pieces)
    }
}

fn explain(error: &Error) -> ChatError {
    let reason = error.detail().map_or_else(|| error.kind().to_string(), str::to_owned);
    ChatError::Template(match error.line() {
        Some(line) => format!("{reason} (line {line})"),
        None => reason,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The template of SmolLM2 and Qwen2, without its system message.
    const CHATML: &str = "{% for message in messages %}{{'<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>' + '\n'}}{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}";
    /// A template that leaves out the thoughts in all answers but the last, as Qwen3 and DeepSeek-R1 do.
    const FORGETFUL: &str = "{%- for message in messages %}[{{ message.role }}]{%- if loop.last %}{{ message.content }}{%- else %}{{ message.content.split('</think>')[-1].lstrip('\n') }}{%- endif %}{{ '\n' }}{%- endfor %}{%- if add_generation_prompt %}[assistant]{%- endif %}";

    fn talk() -> Vec<Value> {
        let message = |role: &str, content: &str| json!({"role": role, "content": content});
        vec![
            message("user", "Hi"),
            message("assistant", "<think>A greeting.</think>\nHello"),
            message("user", "Bye"),
            message("assistant", "<think>It ends.</think>\nGoodbye"),
            message("user", "?"),
        ]
    }

    fn pieces(template: &str) -> Vec<(bool, String)> {
        let template = ChatTemplate::new(template, Vec::new()).unwrap();
        let pieces = template.pieces(&talk()).unwrap();
        pieces.into_iter().map(|piece| (piece.is_answer, piece.text)).collect()
    }

    #[test]
    fn only_answers_are_trained_on_and_together_the_pieces_are_the_conversation() {
        let pieces = pieces(CHATML);
        assert_eq!(
            pieces[0],
            (
                false,
                "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n".to_owned()
            )
        );
        assert_eq!(
            pieces[1],
            (true, "<think>A greeting.</think>\nHello<|im_end|>\n".to_owned())
        );
        let whole = ChatTemplate::new(CHATML, Vec::new())
            .unwrap()
            .render(&talk()[..4], false)
            .unwrap();
        assert_eq!(pieces.into_iter().map(|(_, text)| text).collect::<String>(), whole);
    }

    #[test]
    fn if_earlier_answers_change_only_the_last_one_is_trained_on() {
        let pieces = pieces(FORGETFUL);
        assert_eq!(
            pieces,
            [
                (false, "[user]Hi\n[assistant]Hello\n[user]Bye\n[assistant]".to_owned()),
                (true, "<think>It ends.</think>\nGoodbye\n".to_owned())
            ]
        );
    }

    #[test]
    fn templates_of_strangers_end_in_errors() {
        let fails = |template: &str| {
            let template = ChatTemplate::new(template, Vec::new());
            template
                .and_then(|template| template.pieces(&talk()))
                .unwrap_err()
                .to_string()
        };
        assert!(fails("{{ raise_exception('no system role') }}").contains("no system role"));
        assert!(
            fails("{% for a in range(100000) %}{% for b in range(100000) %}x{% endfor %}{% endfor %}").contains("fuel")
        );
        assert!(fails("{% if %}").contains("line 1"));
        let nobody = ChatTemplate::new(CHATML, Vec::new())
            .unwrap()
            .pieces(&talk()[..1])
            .unwrap_err();
        assert!(nobody.to_string().contains("assistant"));
    }
}
