//! Lets a model write answers, and counts the right ones.
//!
//! The questions are conversations as training reads them. All tokens before the last learned answer are the prompt, and that
//! answer is the expected one. The model always takes its most likely token.

mod first;
mod json;
mod latex;
mod number;
mod patterns;
mod scorer;

use std::collections::BTreeSet;

use anyhow::Result;
use datasets::source::Tally;
use datasets::{Vocabulary, conversations};
use trainer::generate::{GenerateOptions, Prompt, generate_all};
use trainer::model::Model;

pub use self::scorer::Scorer;
use crate::chat::Turn;

/// The most held-out sequences of a run that give questions.
pub const HELD_OUT_SEQUENCES: u64 = 200;
/// The reason for which the questions after the wanted number are left out.
pub const BEYOND_LIMIT: &str = "beyond --limit";
/// An answer may have twice the tokens of the longest expected one, and so many more.
const SPARE_TOKENS: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    pub prompt: Vec<u32>,
    pub expected: String,
}

/// The last questions of some conversations.
pub struct Questions {
    pub all: Vec<Question>,
    /// The tokens that end an answer, in ascending order.
    pub ends: Vec<u32>,
    /// The tokens of each expected answer, with its thoughts and its end.
    pub lengths: Vec<usize>,
    /// The conversations that give no question, by reason.
    pub left_out: Tally,
    turn: Turn,
}

impl Questions {
    /// Finds the questions in sequences of training. Passes over plain text, and counts the other conversations that give none.
    pub fn of(sequences: &[Vec<u32>], vocabulary: &Vocabulary, turn: Turn, context: usize) -> Self {
        let each = sequences.iter().flat_map(|sequence| conversations(sequence));
        let pairs = Vec::from_iter(each.filter_map(|conversation| turn.last_answer(vocabulary, conversation)));
        // A base model's vocabulary may not name the token with which the chat template ends an answer.
        let closing = pairs.iter().filter_map(|(_, answer)| {
            let last = answer
                .iter()
                .rfind(|token| !vocabulary.decode(&[**token]).trim().is_empty());
            last.filter(|token| vocabulary.text_len([**token]) == 0)
        });
        let ends = BTreeSet::from_iter(closing.chain(vocabulary.ends()).copied());
        let (mut all, mut lengths, mut left_out) = (Vec::new(), Vec::new(), Tally::default());
        for (prompt, answer) in pairs {
            let Some(end) = answer.iter().position(|token| ends.contains(token)) else {
                left_out.add("conversations whose last answer has no end token");
                continue;
            };
            let expected = turn.answer_in(vocabulary, &prompt, &vocabulary.decode(&answer[..end]));
            let prompt = turn.asking(vocabulary, prompt);
            if expected.is_empty() {
                left_out.add("conversations with an empty answer");
            } else if prompt.len() > context {
                left_out.add("conversations longer than the model's context");
            } else {
                all.push(Question { prompt, expected });
                lengths.push(end + 1);
            }
        }
        Self {
            all,
            ends: Vec::from_iter(ends),
            lengths,
            left_out,
            turn,
        }
    }

    /// Returns the scorer that fits the expected answers.
    pub fn scorer(&self) -> Option<Scorer> {
        Scorer::choose(&Vec::from_iter(self.all.iter().map(|one| one.expected.as_str())))
    }

    /// Returns the task of the questions whose expected answers the scorer can read.
    pub fn into_task(mut self, scorer: Scorer, context: usize) -> GenerationTask {
        for _ in self.all.extract_if(.., |question| !scorer.fits(&question.expected)) {
            self.left_out
                .add("conversations whose expected answer the scorer cannot read");
        }
        GenerationTask {
            left_out: self.left_out,
            shortened: 0,
            turn: self.turn,
            questions: self.all,
            ends: self.ends,
            max_tokens: 2 * self.lengths.into_iter().max().unwrap_or(0) + SPARE_TOKENS,
            scorer,
            context,
        }
    }
}

/// Questions, and the rules by which their answers are written and scored.
pub struct GenerationTask {
    pub questions: Vec<Question>,
    pub scorer: Scorer,
    /// The tokens that end an answer.
    pub ends: Vec<u32>,
    pub max_tokens: usize,
    /// The most tokens that the model reads at once. No prompt is longer.
    pub context: usize,
    pub turn: Turn,
    /// The further rows of the source, by the reason for which they are not asked.
    pub left_out: Tally,
    /// The number of prompts that have lost their start, because they are longer than the context.
    pub shortened: usize,
}

/// An answer that a model has written.
pub struct Answer {
    pub tokens: Vec<u32>,
    /// The text without its thoughts and its end.
    pub text: String,
    /// Whether the answer has reached the length limit before its end.
    pub is_cut: bool,
    pub is_right: bool,
}

impl GenerationTask {
    /// Returns the most tokens that the model reads for one question.
    pub fn longest(&self) -> usize {
        let lengths = self.questions.iter().map(|one| one.prompt.len() + self.limit(one));
        lengths.max().unwrap_or(0)
    }

    /// Returns the most tokens of an answer. The model need not read the last one.
    fn limit(&self, question: &Question) -> usize {
        self.max_tokens
            .min((self.context + 1).saturating_sub(question.prompt.len()))
    }

    /// Lets the model answer some of the questions, with its current parameters.
    ///
    /// # Errors
    /// A prompt has a token that the model lacks, or the device fails.
    pub fn ask(&self, model: &Model, vocabulary: &Vocabulary, questions: &[Question]) -> Result<Vec<Answer>> {
        let prompts = Vec::from_iter(questions.iter().map(|question| Prompt {
            tokens: question.prompt.clone(),
            seed: 0,
        }));
        let mut written = vec![Vec::new(); questions.len()];
        let options = GenerateOptions::greedy(self.max_tokens);
        generate_all(model, &prompts, &options, &mut |index, token| {
            written[index].push(token);
            !self.is_over(vocabulary, &questions[index], &written[index])
        })?;
        let answers = questions.iter().zip(written);
        Ok(answers
            .map(|(question, tokens)| self.score(vocabulary, question, tokens))
            .collect())
    }

    /// Returns whether the model adds no token to this answer.
    pub fn is_over(&self, vocabulary: &Vocabulary, question: &Question, tokens: &[u32]) -> bool {
        tokens.len() >= self.limit(question) || self.has_ended(vocabulary, tokens)
    }

    fn has_ended(&self, vocabulary: &Vocabulary, tokens: &[u32]) -> bool {
        let stops = self.scorer.stops();
        tokens.iter().any(|token| self.ends.contains(token))
            || (!stops.is_empty() && first_stop(&vocabulary.decode(tokens), stops).is_some())
    }

    pub fn score(&self, vocabulary: &Vocabulary, question: &Question, tokens: Vec<u32>) -> Answer {
        let end = tokens.iter().position(|token| self.ends.contains(token));
        let mut text = vocabulary.decode(&tokens[..end.unwrap_or(tokens.len())]);
        text.truncate(first_stop(&text, self.scorer.stops()).unwrap_or(text.len()));
        let text = self.turn.answer_in(vocabulary, &question.prompt, &text);
        Answer {
            is_cut: !self.has_ended(vocabulary, &tokens),
            is_right: self.scorer.is_right(&text, &question.expected),
            tokens,
            text,
        }
    }
}

fn first_stop(text: &str, stops: &[&str]) -> Option<usize> {
    stops.iter().filter_map(|stop| text.find(stop)).min()
}

#[cfg(test)]
mod tests {
    use datasets::{NO_LOSS, STARTS, token_id};

    use super::*;

    /// Turns a text into tokens. Each `|` switches between given and learned text, and `$` is the end token.
    fn tokens(text: &str) -> Vec<u32> {
        let id = |byte| if byte == b'$' { 255 } else { u32::from(byte) };
        let parts = text.split('|').zip([NO_LOSS, 0].into_iter().cycle());
        Vec::from_iter(parts.flat_map(|(part, mark)| part.bytes().map(move |byte| id(byte) | mark)))
    }

    fn vocabulary() -> Vocabulary {
        Vocabulary::bytes().for_conversations().clone()
    }

    #[test]
    fn the_last_answer_of_each_packed_conversation_is_a_question() {
        let mut packed = tokens("Q1|a$\n|Q2|<think>Hm.</think> b$\n|Q3|c$|    ");
        packed[29] |= STARTS;
        assert_eq!(token_id(packed[29]), u32::from(b'Q'));
        let others = ["|plain text$", "p|lain text$", "Q4| $", "Q5|no end"].map(tokens);
        let sequences = [&[packed][..], &others].concat();
        let questions = Questions::of(&sequences, &vocabulary(), Turn::default(), 100);
        let found = Vec::from_iter(questions.all.iter().map(|one| (one.prompt.len(), &*one.expected)));
        assert_eq!(found, [(7, "b"), (2, "c")]);
        let within = Questions::of(&sequences, &vocabulary(), Turn::default(), 6);
        assert_eq!(
            (within.all.len(), within.left_out.0.len(), within.left_out.total()),
            (1, 3, 3)
        );
    }

    #[test]
    fn an_answer_ends_at_an_end_token_a_stop_or_the_context() {
        let vocabulary = vocabulary();
        let task =
            Questions::of(&[tokens("Q1|#### 12$")], &vocabulary, Turn::default(), 30).into_task(Scorer::Gsm8k, 20);
        let question = &task.questions[0];
        for (text, is_over, is_cut, is_right) in [
            ("|#### 12", false, true, true),
            ("|#### 12$", true, false, true),
            ("|<think>#### 12", false, true, false),
            ("|Question:#### 12", true, false, false),
            ("|#### 12 and so on..", true, true, true),
        ] {
            assert_eq!(task.is_over(&vocabulary, question, &tokens(text)), is_over, "{text}");
            let answer = task.score(&vocabulary, question, tokens(text));
            assert_eq!((answer.is_cut, answer.is_right), (is_cut, is_right), "{text}");
        }
    }
}
