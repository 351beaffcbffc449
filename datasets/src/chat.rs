//! Turns conversations into text. The chat template of a model writes them in the form that the model knows.
//!
//! A conversation is written as a whole, as by `apply_chat_template` of `transformers`. The model is trained to write
//! only the answers, which are the assistant's messages with their calls of tools. A template may mark them with
//! `generation` tags; otherwise they are looked for in the text. Either way the result is checked, and a conversation
//! that fails the check is [left out](LeftOut).
//!
//! Templates may come from untrusted authors. A template can read nothing but the conversation and the special tokens.
//! It runs in a process of its own, whose memory and time are limited (see `process.rs`). Peers that join a run get tokens,
//! so training never runs its template. Scores, exports, kept models and `generate` do.

mod answers;
mod applied;
mod arrival;
mod check;
mod engine;
mod first;
mod forms;
mod habits;
mod left_out;
mod markers;
mod marks;
mod outcome;
mod process;
mod python;
mod requests;
mod writer;

use serde::Deserialize;
use serde_json::Value;

use self::habits::Habits;
pub use self::left_out::LeftOut;
pub use self::outcome::ChatError;
pub(crate) use self::outcome::Written;
use self::process::Process;
pub use self::process::run_templates_in;
use self::requests::Request;
#[cfg(test)]
pub(crate) use self::writer::Writer;
use crate::json::Json;
use crate::message::{Conversation, is_answer};

/// A piece of a conversation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub text: String,
    /// Whether the model learns to write this piece.
    pub is_answer: bool,
}

/// A chat template that is ready for use.
#[derive(Debug)]
pub struct ChatTemplate {
    process: Process,
    /// The habits of the template for conversations without tools.
    habits: Habits,
}

impl ChatTemplate {
    /// Reads a template in Jinja. `tokens` are the names and texts of special tokens.
    pub fn new(template: &str, tokens: Vec<(String, String)>) -> Result<Self, ChatError> {
        Self::with_tools(template, None, &tokens)
    }

    /// Reads a template, and another one for conversations with tools.
    pub(crate) fn with_tools(
        usual: &str,
        for_tools: Option<&str>,
        tokens: &[(String, String)],
    ) -> Result<Self, ChatError> {
        let process = Process::start()?;
        let habits = process.ask(&Request::Read {
            usual: usual.to_owned(),
            for_tools: for_tools.map(str::to_owned),
            tokens: tokens.to_vec(),
        })?;
        Ok(Self { process, habits })
    }

    /// Writes messages as text. If `asks` is set, the template adds the words with which the next answer begins, such
    /// as `<|im_start|>assistant`.
    pub fn render(&self, messages: &[Value], asks: bool) -> Result<String, ChatError> {
        self.process.ask(&Request::Render(as_json(messages), asks))
    }

    /// Splits the text of a conversation into pieces: the text before an answer, the answer, and so on. Messages after
    /// the last answer are left out.
    pub fn pieces(&self, messages: &[Value]) -> Result<Vec<Piece>, ChatError> {
        let mut messages = as_json(messages);
        messages.truncate(messages.iter().rposition(is_answer).map_or(0, |last| last + 1));
        let Written { text, answers, .. } = self.write(&Conversation {
            messages,
            ..Conversation::default()
        })?;
        let (mut pieces, mut done) = (Vec::new(), 0);
        for answer in answers {
            for (place, is_answer) in [(done..answer.start, false), (answer.clone(), true)] {
                let text = text[place].to_owned();
                pieces.push(Piece { text, is_answer });
            }
            done = answer.end;
        }
        Ok(pieces)
    }

    /// Writes a conversation as text, and finds its answers.
    pub(crate) fn write(&self, conversation: &Conversation) -> Result<Written, ChatError> {
        self.process.ask(&Request::write(conversation))
    }

    /// Returns a prompt and a completion as they are, if they were written with this template already.
    pub(crate) fn applied(&self, conversation: &Conversation) -> Option<Written> {
        let (prompt, completion) = applied::pair(&self.habits, &conversation.messages)?;
        let text = [prompt, completion].concat();
        Some(Written {
            answers: Vec::from_iter(std::iter::once(prompt.len()..text.len())),
            text,
            ..Written::default()
        })
    }

    /// Returns the words with which the template asks for an answer, in two parts: the header that stands before finished
    /// answers too, and the rest, which may open or skip the thoughts.
    pub fn request(&self) -> [&str; 2] {
        let habits = &self.habits;
        [&habits.header, &habits.request[habits.header.len()..]]
    }

    /// Returns the words between the header and an answer without thoughts, and the words behind every answer.
    pub fn frame(&self) -> [&str; 2] {
        [self.habits.lead.trim(), self.habits.ending.trim()]
    }

    /// Returns the words before and behind an answer's thoughts, if the template writes thoughts.
    pub fn thoughts(&self) -> Option<&[String; 2]> {
        self.habits.thoughts.as_ref()
    }

    /// Returns the words before a question and before an answer. They may be empty.
    pub(crate) fn headers(&self) -> [&str; 2] {
        let habits = &self.habits;
        [habits.question_header.trim(), habits.header.trim()]
    }

    /// Returns the text of an answer without the marker that the template puts behind it anyway.
    pub(crate) fn without_ending<'a>(&self, text: &'a str) -> &'a str {
        self.habits.without_ending(text)
    }
}

/// A chat template that writes conversations as [`Rules::First`](crate::Rules) did.
pub(crate) struct FirstTemplate(Process);

impl FirstTemplate {
    /// Reads a template, or returns `None` if these rules refused it.
    pub fn new(template: &str, tokens: Vec<(String, String)>) -> Result<Option<Self>, ChatError> {
        let process = Process::start()?;
        let is_read: bool = process.ask(&Request::ReadFirst(template.to_owned(), tokens))?;
        Ok(is_read.then_some(Self(process)))
    }

    /// Returns the pieces of a conversation, and for each whether it is an answer. Returns `None` if these rules refused the
    /// conversation.
    pub fn pieces(&self, messages: &[Value]) -> Result<Option<Vec<(String, bool)>>, ChatError> {
        self.0.ask(&Request::FirstPieces(messages.to_vec()))
    }
}

fn as_json(messages: &[Value]) -> Vec<Json> {
    let each = messages.iter().map(Json::deserialize);
    each.map(Result::unwrap_or_default).collect()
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
    fn a_template_that_needs_parts_gets_them_when_it_asks() {
        let template =
            "{% for m in messages %}[{{ m.role }}]{% for part in m.content %}{{ part.text }}{% endfor %}{% endfor %}";
        let template = ChatTemplate::new(template, Vec::new()).unwrap();
        assert_eq!(template.render(&talk()[..1], true).unwrap(), "[user]Hi");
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

    fn answers(template: &str, messages: &[Value]) -> Vec<String> {
        let pieces = ChatTemplate::new(template, Vec::new())
            .unwrap()
            .pieces(messages)
            .unwrap();
        let answers = pieces.into_iter().filter(|piece| piece.is_answer);
        answers.map(|piece| piece.text).collect()
    }

    #[test]
    fn every_answer_is_found_even_if_later_messages_change_it() {
        assert_eq!(
            answers(FORGETFUL, &talk()),
            ["Hello\n", "<think>It ends.</think>\nGoodbye\n"]
        );
        let same =
            ["user", "assistant", "user", "assistant", "assistant"].map(|role| json!({"role": role, "content": "a"}));
        let turn = "<|{{ m.role }}|>{{ m.content }}<|end|>";
        let with = |turn: &str, asks: &str, last: &str| {
            format!(
                "{{% for m in messages %}}{turn}{{% endfor %}}{{{{ '{asks}' if add_generation_prompt else '{last}' }}}}"
            )
        };
        let all = ["a<|end|>"; 3];
        assert_eq!(answers(&with(turn, "<|assistant|><think>", ""), &same), all);
        let closed = answers(&with(turn, "<|assistant|>", "<|stop|>"), &same);
        assert_eq!(closed, ["a<|end|>", "a<|end|>", "a<|end|><|stop|>"]);
        let always = answers(&with(turn, "<|assistant|>", "<|assistant|>"), &same);
        assert_eq!(always, all);
        let other = turn.replace(
            "<|end|>",
            "{{ '<|return|>' if loop.last and m.role != 'user' else '<|end|>' }}",
        );
        let other = answers(&with(&other, "<|assistant|>", ""), &same[..4]);
        assert_eq!(other, ["a<|end|>", "a<|return|>"]);
        let tagged = "{% for m in messages %}{{ m.role }}:{% if m.role != 'user' %} {%+ generation -%} {{ m.content }}{% endgeneration %}{% endif %};{% endfor %}";
        assert_eq!(answers(tagged, &same), ["a"; 3]);
    }

    fn written(template: &str) -> Result<String, ChatError> {
        let message =
            r#"{"role": "user", "content": "", "call": {"z": "L'Anse <é>\n", "a": [1e-5, 2.0, null, true, {}]}}"#;
        let template = format!("{{% set c = messages[0].call %}}{template}");
        let process = Process::start()?;
        let (usual, for_tools, tokens) = (template, None, Vec::new());
        process.ask::<Habits>(&Request::Read {
            usual,
            for_tools,
            tokens,
        })?;
        process.ask(&Request::Render(vec![serde_json::from_str(message).unwrap()], false))
    }

    /// The expected texts are those of Python.
    #[test]
    fn values_are_written_as_by_transformers() {
        let python = r#"{'z': "L'Anse <é>\n", 'a': [1e-05, 2.0, None, True, {}]}"#;
        for (template, expected) in [
            (
                "{{ c|tojson }}",
                r#"{"z": "L'Anse <é>\n", "a": [1e-05, 2.0, null, true, {}]}"#,
            ),
            ("{{ c.z|tojson(ensure_ascii=True) }}", r#""L'Anse <\u00e9>\n""#),
            (
                "{{ {'b': 1, 'a': [2]}|tojson(indent=1) }}",
                "{\n \"b\": 1,\n \"a\": [\n  2\n ]\n}",
            ),
            (
                "{{ {'b': 1, 'a': 2}|tojson(sort_keys=true, separators=(',', ':')) }}",
                r#"{"a":2,"b":1}"#,
            ),
            ("{{ c }}", python),
            (
                "{{ 'tool_CALL 2a'.title() }} {{ 'tool_CALL a-b'|title }}",
                "Tool_Call 2A Tool_call A-B",
            ),
            (
                "{{ {'a': (1,)}|items|list }} {{ (1, 2)|tojson }}",
                "[('a', (1,))] [1, 2]",
            ),
            ("{{ c.b|items|list }} {{ true is number }}", "[] True"),
            ("{{ '' ~ c }}", python),
            (
                r"{{ 'a\n\nb\n'|indent(2) }}|{{ 'a\rb\n'|indent('>', true, blank=true) }}",
                "a\n\n  b\n|>a\n>b\n>",
            ),
            (
                r"{{ 'a\rb\r\n\u2028c\n'.splitlines() }} {{ 'a\r\n\rb'.splitlines(true) }}",
                r"['a', 'b', '', 'c'] ['a\r\n', '\r', 'b']",
            ),
            (r#"{{ (c.z ~ '"/&')|e|escape }}"#, "L&#39;Anse &lt;é&gt;\n&#34;/&amp;"),
            ("{{ strftime_now('%d %b %Y') }}", "26 Jul 2024"),
            (
                "{{ tools is none }} {{ none is iterable }} {{ c is sequence }} {{ c.b|length }}",
                "True False True 0",
            ),
            (
                "{% set a, b = -1 + 2 * 3, 'x' ~ 1 %}{% set d | upper %}y{% endset %}{{ a }}{{ b }}{{ d }}",
                "5x1Y",
            ),
            (
                "\n  {% if c %}\r\n{# no #}\n\"\\n{% raw %}{{{% endraw %}\n  {% endif %}\n",
                "\"\\n{{",
            ),
        ] {
            assert_eq!(written(template).unwrap(), expected, "{template}");
        }
        assert!(
            written("a\nb\n{{ raise_exception('c') }}")
                .unwrap_err()
                .to_string()
                .ends_with("c (line 3)")
        );
    }

    #[test]
    fn a_template_cannot_fill_the_memory() {
        let begin = "{% set big = 'ab' * 500000 %}{% set n = namespace(s='ab', l=[1]) %}";
        let often = |body: &str| format!("{{% for i in range(50000) %}}{body}{{% endfor %}}");
        let raw = "x".repeat(100_000);
        for template in [
            often("{% set n.s = n.s ~ n.s %}"),
            often("{% set n.s = n.s + n.s %}"),
            often("{% set n.s = [n.s, n.s]|join %}"),
            often("{% set n.l = [n.l, big ~ i] %}"),
            "{% set n.l = n %}{{ n|tojson }}".to_owned(),
            "{% if '' ~ [big] * 20000 %}{% endif %}".to_owned(),
            "{% set l = [big] * 20000 %}{{ l|upper|length }}".to_owned(),
            often("{% set n.s %}{{ n.s }}{{ n.s }}{% endset %}"),
            often("{{ big }}"),
            format!("{{% set s %}}{}{{% endset %}}", often(&raw)),
            "{% macro m(s) %}{{ m(s ~ s) }}{% endmacro %}{{ m(big) }}".to_owned(),
            "{% macro m(l, d) %}{{ m([l, l], d - 1) if d else l ~ '' }}{% endmacro %}{{ m(big, 40) }}".to_owned(),
            "{{ '{:4000000000}'.format(1) }}".to_owned(),
            "{{ ('{0}' * 100000).format(big) }}".to_owned(),
            "{{ ''.join([big] * 100000) }}".to_owned(),
            "{{ big|replace('a', big) }}".to_owned(),
            "{{ big.replace('', big) }}".to_owned(),
            "{{ big.join(big) }}".to_owned(),
            "{{ big|indent(4000000000, true) }}".to_owned(),
            "{{ [1]|tojson(indent=4000000000) }}".to_owned(),
            "{{ [1]|batch(4000000000, 0)|length }}".to_owned(),
            "{{ '%4000000000s'|format(1) }}".to_owned(),
            "{{ ([big] * 100000)|join }}".to_owned(),
            "{{ ([big] * 100000)|upper }}".to_owned(),
        ] {
            let error = written(&format!("{begin}{template}")).unwrap_err().to_string();
            let is_limit = ["more than 256 MiB", "fuel", "too large", "too deeply"]
                .iter()
                .any(|words| error.contains(words));
            assert!(is_limit, "{:.80}: {error}", template);
        }
    }

    #[test]
    fn a_template_whose_few_steps_take_long_is_stopped() {
        // Each comparison is one step.
        let slow = "{% set a, b = [1] * 100000, [1] * 100000 %}{% set a, b = [a] * 100000, [b] * 100000 %}{{ a == b }}";
        let error = written(slow).unwrap_err().to_string();
        assert!(
            error.contains("more than 20 seconds") || error.contains("fuel"),
            "{error}"
        );
    }

    #[test]
    fn a_template_that_is_hostile_only_to_some_texts_ends_at_the_first_of_them() {
        let hostile = "{% if messages[0].content == 'Hi' %}{% if '' ~ ['x' * 100000] * 40000 %}{% endif %}{% endif %}";
        let template = ChatTemplate::new(&format!("{hostile}{CHATML}"), Vec::new()).unwrap();
        assert_eq!(template.pieces(&talk()[2..]).unwrap().len(), 2);
        for _ in 0..2 {
            let error = template.pieces(&talk()).unwrap_err().to_string();
            assert!(error.contains("more than 256 MiB"), "{error}");
        }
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
