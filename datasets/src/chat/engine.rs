//! Runs a template as `apply_chat_template` of `transformers` does.

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, Value};

use super::python;
use crate::json::Json;

/// The largest number of steps that a template may take to write one text. Making 64 bytes counts as a step, too. Today's
/// templates take about a hundred steps for a message.
pub(super) const FUEL: u64 = 50_000_000;
const NAME: &str = "chat";
/// The variables that are written in place of the tags with which some templates mark the answers.
pub(super) const ANSWER_BEGINS: &str = "murmur_answer_begins";
pub(super) const ANSWER_ENDS: &str = "murmur_answer_ends";

/// Variables of a template, by name.
pub(super) type Variables = Vec<(String, Value)>;

#[derive(Debug)]
pub(super) struct Engine {
    environment: Environment<'static>,
    source: String,
}

impl Engine {
    /// Reads a template. `tokens` are the names and texts of special tokens.
    pub fn new(template: &str, tokens: &[(String, String)]) -> Result<Self, Error> {
        let mut environment = Environment::new();
        environment.set_fuel(Some(FUEL));
        environment.set_syntax(syntax()?);
        python::add_to(&mut environment);
        for (name, text) in tokens {
            environment.add_global(name.clone(), text.clone());
        }
        for name in ["tools", "documents"] {
            environment.add_global(name, ());
        }
        let source = without_generation_tags(&template.replace("\r\n", "\n"))?;
        environment.add_template_owned(NAME, source.clone())?;
        Ok(Self { environment, source })
    }

    /// Returns whether the template has this word anywhere.
    pub fn mentions(&self, word: &str) -> bool {
        self.source.contains(word)
    }

    /// Returns whether the template marks the answers with `generation` tags.
    pub fn has_tags(&self) -> bool {
        self.mentions(ANSWER_BEGINS)
    }

    /// Writes messages as text. If `asks` is set, the template adds the words with which the next answer begins.
    pub fn render<'a>(
        &self,
        messages: impl IntoIterator<Item = &'a Json>,
        variables: &[(String, Value)],
        asks: bool,
    ) -> Result<String, Error> {
        let own = [
            ("messages".to_owned(), messages.into_iter().map(python::value).collect()),
            ("add_generation_prompt".to_owned(), Value::from(asks)),
        ];
        let given = Value::from_pairs(variables.iter().cloned().chain(own));
        self.environment.get_template(NAME)?.render(given)
    }
}

/// Returns the syntax that `transformers` gives to templates.
pub(super) fn syntax() -> Result<SyntaxConfig, Error> {
    SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()
}

/// Replaces the `generation` tags, which the library lacks, by a block that writes [`ANSWER_BEGINS`] and [`ANSWER_ENDS`].
fn without_generation_tags(template: &str) -> Result<String, Error> {
    let (mut out, mut copied, mut begins_tag) = (String::new(), 0, false);
    for token in tokenize(template, false, syntax()?) {
        let (token, span) = token?;
        let is_name = std::mem::replace(&mut begins_tag, matches!(token, Token::BlockStart));
        let (first, variable, last) = match token {
            Token::Ident("generation") if is_name => ("with %}{% if true", ANSWER_BEGINS, "endif"),
            Token::Ident("endgeneration") if is_name => ("if true", ANSWER_ENDS, "endif %}{% endwith"),
            _ => continue,
        };
        out += &template[copied..span.start_offset as usize];
        out += &format!("{first} %}}{{{{ {variable} }}}}{{% {last}");
        copied = span.end_offset as usize;
    }
    Ok(out + &template[copied..])
}
