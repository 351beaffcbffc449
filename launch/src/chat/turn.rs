//! Tells the question, the thoughts and the answer apart in the tokens of a conversation, by the words of its chat template.

use datasets::{NO_LOSS, Vocabulary, token_id};

/// Models write their thoughts between these tags, even if their template does not know them.
const THINK: [&str; 2] = ["<think>", "</think>"];
/// The header of an answer, and the words that open its thoughts, have at most so many tokens each.
const MOST_TOKENS: usize = 64;

/// The words of a template around an answer. The default knows only [`THINK`].
#[derive(Clone, Debug, Default)]
pub struct Turn {
    /// The words before each answer.
    header: String,
    /// The words that the template adds to the header only when it asks.
    opening: String,
    thoughts: Option<[String; 2]>,
    /// The words right before and behind the text of an answer.
    frame: [String; 2],
}

impl Turn {
    /// Returns the turn with which a model is asked: as `generate` asks it.
    pub fn of(vocabulary: &Vocabulary) -> Self {
        let Ok(Some(template)) = vocabulary.chat_template() else {
            return Self::default();
        };
        let [header, opening] = template.request().map(str::to_owned);
        Self {
            header,
            opening,
            thoughts: template.thoughts().cloned(),
            frame: template.frame().map(str::to_owned),
        }
    }

    /// Returns the turn for a model that has learned the conversations as they are written.
    pub fn without_opening(self) -> Self {
        Self {
            opening: String::new(),
            ..self
        }
    }

    /// Splits a conversation into the tokens before its last learned answer, and that answer. The answer's header belongs
    /// to the first part, even if it is learned.
    pub fn last_answer<'a>(&self, vocabulary: &Vocabulary, conversation: &'a [u32]) -> Option<(Vec<u32>, &'a [u32])> {
        let end = conversation.iter().rposition(|token| token & NO_LOSS == 0)? + 1;
        let learned = conversation[..end].iter().rposition(|token| token & NO_LOSS != 0)? + 1;
        // Plain text is learned from its second token on.
        let ids = (learned > 1).then(|| Vec::from_iter(conversation[..end].iter().copied().map(token_id)))?;
        let mut starts =
            (learned..end).take_while(|start| vocabulary.decode(&ids[learned..*start]).len() <= self.header.len());
        let start = starts.find(|start| end_of(vocabulary, &ids[..*start]).ends_with(&self.header));
        let start = start.unwrap_or(learned);
        Some((ids[..start].to_vec(), &conversation[start..end]))
    }

    /// Returns whether a prompt lacks the words that the template adds only when it asks.
    pub fn lacks_opening(&self, vocabulary: &Vocabulary, prompt: &[u32]) -> bool {
        !self.opening.is_empty() && !self.header.is_empty() && end_of(vocabulary, prompt).ends_with(&self.header)
    }

    /// Completes the prompt of a written conversation, so that it asks for the answer.
    pub fn asking(&self, vocabulary: &Vocabulary, mut prompt: Vec<u32>) -> Vec<u32> {
        if self.lacks_opening(vocabulary, &prompt) {
            prompt.extend(
                vocabulary
                    .encode_rendered(&[&self.opening])
                    .unwrap_or_default()
                    .concat(),
            );
        }
        prompt
    }

    /// Returns the answer in a text that follows `prompt`: the part after the thoughts, without the template's words. The answer
    /// is empty while the thoughts go on.
    pub fn answer_in(&self, vocabulary: &Vocabulary, prompt: &[u32], text: &str) -> String {
        let (before, [lead, ending]) = (end_of(vocabulary, prompt), &self.frame);
        let own = self.thoughts.iter().map(|marks| marks.each_ref().map(String::as_str));
        let all = own.filter(|marks| *marks != THINK).chain([THINK]);
        let text = all.fold(text, |text, marks| after_thoughts(&before, text, marks));
        let text = text.strip_prefix(lead).unwrap_or(text);
        // An end token may have cut the ending after any of its markers.
        let mut endings = ending.rmatch_indices(['>', ']']).map(|(at, _)| &ending[..=at]);
        let bare = endings.find_map(|ending| text.strip_suffix(ending));
        bare.unwrap_or(text).trim().to_owned()
    }
}

/// Returns the text after the thoughts between two marks. The text `before` it may have opened them.
fn after_thoughts<'a>(before: &str, text: &'a str, [opens, closes]: [&str; 2]) -> &'a str {
    match text.rsplit_once(closes) {
        Some((_, answer)) => answer.trim(),
        None if text.contains(opens) || before.trim_end().ends_with(opens) => "",
        None => text.trim(),
    }
}

fn end_of(vocabulary: &Vocabulary, prompt: &[u32]) -> String {
    vocabulary.decode(&prompt[prompt.len().saturating_sub(MOST_TOKENS)..])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Thoughts stand in a channel, and the request skips them.
    const CHANNEL: &str = "{% for m in messages %}<{{ m.role }}>{% if m.reasoning %}<c>thought {{ m.reasoning }}</c>{% endif %}\
        {{ m.content }}<end>{% endfor %}{% if add_generation_prompt %}<assistant><c>thought </c>{% endif %}";

    fn channel() -> (Vocabulary, Turn) {
        let mut files = Vocabulary::bytes().for_conversations().files().clone();
        files.insert("chat_template.jinja".to_owned(), CHANNEL.to_owned());
        let vocabulary = Vocabulary::from_files(files).unwrap();
        (vocabulary.clone(), Turn::of(&vocabulary))
    }

    #[test]
    fn thoughts_have_the_marks_of_the_template() {
        let (vocabulary, turn) = channel();
        for (text, answer) in [
            ("<c>thought Hm.</c> red", "red"),
            ("<c>thought red", ""),
            ("<think>a</think>b<end>", "b"),
        ] {
            assert_eq!(turn.answer_in(&vocabulary, &[], text), answer);
        }
    }

    #[test]
    fn a_learned_header_belongs_to_the_question_which_ends_as_the_template_asks() {
        let (vocabulary, turn) = channel();
        let given = "<user>Q<end>".bytes().map(|byte| u32::from(byte) | NO_LOSS);
        let conversation = Vec::from_iter(given.chain("<assistant>red".bytes().map(u32::from)));
        let (prompt, answer) = turn.last_answer(&vocabulary, &conversation).unwrap();
        assert_eq!(vocabulary.decode(answer), "red");
        let asked = |turn: Turn| vocabulary.decode(&turn.asking(&vocabulary, prompt.clone()));
        assert_eq!(asked(turn.clone()), "<user>Q<end><assistant><c>thought </c>");
        assert_eq!(asked(turn.without_opening()), "<user>Q<end><assistant>");
    }
}
