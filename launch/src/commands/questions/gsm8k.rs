//! GSM8K, as lm-evaluation-harness 0.4.13 asks it: each question follows five examples from the training split.

use std::path::Path;

use anyhow::Result;
use datasets::source::Tally;
use observer::output::usage;
use rand_mt::Mt;

use super::layout;
use super::plain::{self, Record};
use crate::chat::{Chat, Turn};
use crate::model::vocabulary::Vocabulary;
use crate::scoring::{BEYOND_LIMIT, GenerationTask, Question, Scorer};

pub const NAME: &str = "gsm8k";
/// The test split and the training split on the Hub.
pub const FILES: [&str; 2] = [
    "openai/gsm8k/main/test-00000-of-00001.parquet",
    "openai/gsm8k/main/train-00000-of-00001.parquet",
];
const EXAMPLES: usize = 5;
/// The harness's seed for examples.
const SEED: u32 = 1234;
/// The harness's limit for an answer.
pub const MAX_TOKENS: usize = 256;

/// What decides how the questions become tokens.
pub struct Prompting<'a> {
    pub vocabulary: &'a Vocabulary,
    pub chat: Option<&'a Chat>,
    pub context: usize,
    pub max_tokens: usize,
    /// The most questions.
    pub limit: usize,
}

/// # Errors
/// A file has other fields than GSM8K's (exit code 2).
pub fn read(test: &Path, train: &Path, how: &Prompting<'_>) -> Result<GenerationTask> {
    let (test, examples) = (pairs(test)?, pairs(train)?);
    if examples.len() < EXAMPLES {
        return Err(usage(format!(
            "{}: expected at least {EXAMPLES} examples",
            train.display()
        )));
    }
    let room = how.context.saturating_sub(how.max_tokens).max(how.context.div_ceil(2));
    let (mut random, mut questions) = (Mt::new_with_key([SEED]), Vec::new());
    let (mut shortened, mut left_out) = (0, Tally::default());
    (how.limit..test.len()).for_each(|_| left_out.add(BEYOND_LIMIT));
    for (question, expected) in test.into_iter().take(how.limit) {
        let mut text = String::new();
        for (question, answer) in sample(&mut random, examples.len()).into_iter().map(|at| &examples[at]) {
            text += &format!("Question: {question}\nAnswer: {answer}\n\n");
        }
        text += &format!("Question: {question}\nAnswer:");
        let mut prompt = match how.chat {
            Some(chat) => chat.question(None, &text)?,
            None => how.vocabulary.encode(&text)?,
        };
        shortened += usize::from(prompt.len() > room);
        prompt.drain(..prompt.len().saturating_sub(room));
        questions.push(Question { prompt, expected });
    }
    Ok(GenerationTask {
        questions,
        scorer: Scorer::Gsm8k,
        ends: how.vocabulary.required()?.ends().to_vec(),
        max_tokens: how.max_tokens,
        context: how.context,
        turn: Turn::of(how.vocabulary.required()?.for_conversations()),
        left_out,
        shortened,
    })
}

fn pairs(file: &Path) -> Result<Vec<(String, String)>> {
    let pair = |(place, record): &Record| {
        let pair = layout::text(&record["question"]).zip(layout::text(&record["answer"]));
        pair.ok_or_else(|| {
            usage(format!(
                "{}, {place}: expected a question and its answer",
                file.display()
            ))
        })
    };
    plain::needed_records(file)?.iter().map(pair).collect()
}

/// Draws different indices below `count`, as Python's `random.sample` does from more than 21.
fn sample(random: &mut Mt, count: usize) -> Vec<usize> {
    let mut drawn = Vec::new();
    while drawn.len() < EXAMPLES {
        let index = (random.next_u32() >> (count as u32).leading_zeros()) as usize;
        if index < count && !drawn.contains(&index) {
            drawn.push(index);
        }
    }
    drawn
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_are_those_that_python_draws() {
        let mut random = Mt::new_with_key([SEED]);
        assert_eq!(sample(&mut random, 7473), [6374, 3610, 957, 61, 742]);
        assert_eq!(sample(&mut random, 7473), [7462, 6610, 4769, 286, 5501]);
    }
}
