//! How [`Rules::First`](crate::Rules) wrote conversations: with the library's own filters, and by writing every
//! beginning of a conversation. Only the check of earlier data sets uses this.

use minijinja::value::{Kwargs, Serde};
use minijinja::{Environment, Error, Value as Jinja, context, filters};
use minijinja_contrib::pycompat::unknown_method_callback;
use serde_json::Value;

use super::engine::{FUEL, syntax};

pub(super) struct FirstWriter(Environment<'static>);

impl FirstWriter {
    /// Reads a template, or returns `None` if these rules refused it.
    pub fn new(template: &str, tokens: Vec<(String, String)>) -> Option<Self> {
        let mut environment = Environment::new();
        environment.set_syntax(syntax().ok()?);
        environment.set_unknown_method_callback(unknown_method_callback);
        environment.set_fuel(Some(FUEL));
        environment.add_filter("tojson", tojson);
        for (name, text) in tokens {
            environment.add_global(name, text);
        }
        let tags = [
            "{% generation %}",
            "{% endgeneration %}",
            "{%- generation %}",
            "{%- endgeneration %}",
        ];
        let template = tags.iter().fold(template.to_owned(), |text, tag| text.replace(tag, ""));
        environment.add_template_owned("chat", template).ok()?;
        Some(Self(environment))
    }

    /// Returns the pieces of a conversation, and for each whether it is an answer. Returns `None` if these rules refused the
    /// conversation.
    pub fn pieces(&self, messages: &[Value]) -> Option<Vec<(String, bool)>> {
        let template = self.0.get_template("chat").ok()?;
        // Gives `Some(None)` if a text does not begin with the one before it.
        let pieces_of = |answers: &[usize]| {
            let (mut pieces, mut before) = (Vec::new(), String::new());
            for (count, is_answer) in answers.iter().flat_map(|&at| [(at, false), (at + 1, true)]) {
                let given = context! { messages => Serde(&messages[..count]), add_generation_prompt => !is_answer };
                let text = template.render(given).ok()?;
                let Some(piece) = text.strip_prefix(&before) else {
                    return Some(None);
                };
                pieces.push((piece.to_owned(), is_answer));
                before = text;
            }
            Some(Some(pieces))
        };
        let is_answer = |at: &usize| messages[*at]["role"] == "assistant";
        let answers: Vec<usize> = (0..messages.len()).filter(is_answer).collect();
        let last = *answers.last()?;
        pieces_of(&answers)?.or_else(|| pieces_of(&[last])?)
    }
}

/// Writes JSON with sorted keys, with no spaces unless it is indented, and with escapes for the characters of HTML.
fn tojson(value: Jinja, indent: Option<Jinja>, options: Kwargs) -> Result<Jinja, Error> {
    let sorted = serde_json::to_value(value).unwrap_or_default();
    if indent.is_some() || options.has("indent") {
        return filters::tojson(&Serde(sorted).into(), indent, options);
    }
    let escape = |text: String, c: char| text.replace(c, &format!("\\u{:04x}", u32::from(c)));
    Ok("<>&'".chars().fold(sorted.to_string(), escape).into())
}
