//! Shows the answers that a model has written: their score, some misses, and all of them for a file.

use std::fmt;
use std::time::Instant;

use anyhow::{Context, Result};
use datasets::source::Tally;
use observer::accuracy::Accuracy;
use observer::output::count;
use observer::output::file::FileKind;
use serde::Serialize;
use serde_json::{Value, json};
use trainer::generate::PROMPTS_AT_ONCE;
use trainer::model::Model;

use crate::model::vocabulary::Vocabulary;
use crate::scoring::{Answer, GenerationTask, Question, Scorer};

const MISSES: usize = 3;
/// The most characters that a miss shows of a text.
const SHOWN: usize = 100;

pub(super) const ANSWERS_FILE: FileKind = FileKind {
    name: "file of answers",
    matches: |start| start.starts_with(br#"{"number":1,"right":"#),
};

/// A line of `--answers`. The order of the fields identifies such a file.
#[derive(Serialize)]
struct Line<'a> {
    number: usize,
    right: bool,
    cut: bool,
    answer: &'a str,
    expected: &'a str,
    prompt: String,
    task: Option<&'a str>,
}

pub(super) struct WrittenAnswers<'a> {
    task: &'a GenerationTask,
    vocabulary: &'a datasets::Vocabulary,
    pub answers: Vec<Answer>,
}

impl<'a> WrittenAnswers<'a> {
    /// Asks a model all questions.
    pub fn of(model: &Model, vocabulary: &'a Vocabulary, name: &str, task: &'a GenerationTask) -> Result<Self> {
        let vocabulary = vocabulary.required()?.for_conversations();
        let (mut answers, mut shown) = (Vec::new(), Instant::now());
        for some in task.questions.chunks(PROMPTS_AT_ONCE) {
            let written = task.ask(model, vocabulary, some);
            answers.extend(written.with_context(|| format!("cannot answer {name}"))?);
            if shown.elapsed().as_secs() >= 60 {
                tracing::info!(
                    "{name}: answered {} of {} questions",
                    answers.len(),
                    task.questions.len()
                );
                shown = Instant::now();
            }
        }
        Ok(Self {
            task,
            vocabulary,
            answers,
        })
    }

    /// Returns each question with its number and its answer.
    fn each(&self) -> impl Iterator<Item = (usize, (&Question, &Answer))> {
        (1..).zip(self.task.questions.iter().zip(&self.answers))
    }

    fn accuracy_by(&self, scorer: &Scorer) -> Accuracy {
        let right = self
            .each()
            .filter(|(_, (question, answer))| scorer.is_right(&answer.text, &question.expected));
        Accuracy {
            right: right.count(),
            questions: self.answers.len(),
        }
    }

    /// Returns the second result that the harness gives for GSM8K.
    fn flexible(&self) -> Option<Accuracy> {
        matches!(self.task.scorer, Scorer::Gsm8k).then(|| self.accuracy_by(&Scorer::Gsm8kFlexible))
    }

    fn cut(&self) -> usize {
        self.answers.iter().filter(|answer| answer.is_cut).count()
    }

    /// Returns the number of answers in which the scorer finds nothing to compare.
    fn unreadable(&self) -> usize {
        let verdicts = self
            .each()
            .map(|(_, (question, answer))| self.task.scorer.judge(&answer.text, &question.expected));
        verdicts.filter(Option::is_none).count()
    }

    fn misses(&self) -> impl Iterator<Item = (usize, (&Question, &Answer))> {
        self.each().filter(|(_, (_, answer))| !answer.is_right).take(MISSES)
    }

    fn line<'b>(
        &self,
        task: Option<&'b str>,
        (number, (question, answer)): (usize, (&'b Question, &'b Answer)),
    ) -> Line<'b> {
        Line {
            number,
            right: answer.is_right,
            cut: answer.is_cut,
            answer: &answer.text,
            expected: &question.expected,
            prompt: self.vocabulary.decode(&question.prompt),
            task,
        }
    }

    /// Returns one JSON object a line.
    pub fn lines(&self, task: &str) -> String {
        let lines = self
            .each()
            .filter_map(|one| serde_json::to_string(&self.line(Some(task), one)).ok());
        lines.map(|line| line + "\n").collect()
    }

    pub fn report(&self) -> Value {
        let accuracy = self.accuracy_by(&self.task.scorer);
        let mut report = json!({
            "questions": accuracy.questions, "right": accuracy.right, "accuracy": accuracy.share(),
            "accuracy_error": accuracy.error(), "accuracy_interval": accuracy.interval(),
            "scorer": self.task.scorer.to_string(), "max_tokens": self.task.max_tokens, "cut": self.cut(),
            "left_out": self.task.left_out.total(), "left_out_reasons": self.task.left_out,
            "unreadable": self.unreadable(), "shortened": self.task.shortened,
            "misses": Vec::from_iter(self.misses().map(|miss| self.line(None, miss))),
        });
        if let Some(flexible) = self.flexible() {
            report["benchmark"] = json!("GSM8K");
            report["accuracy_flexible"] = json!(flexible.share());
        }
        report
    }

    /// Returns a prompt without the tokens with which all prompts begin and end: the template and the system message.
    fn own_part(&self, prompt: &[u32]) -> String {
        let (mut start, mut end) = (prompt.len(), prompt.len());
        for other in self.task.questions.iter().map(|question| &question.prompt) {
            start = start.min(prompt.iter().zip(other).take_while(|(a, b)| a == b).count());
            end = end.min(
                prompt
                    .iter()
                    .rev()
                    .zip(other.iter().rev())
                    .take_while(|(a, b)| a == b)
                    .count(),
            );
        }
        let own = prompt.get(start..prompt.len() - end).filter(|own| !own.is_empty());
        self.vocabulary.decode(own.unwrap_or(prompt))
    }
}

/// Returns the end of a result's line that accounts for the rows without a part in it.
pub(super) fn left_out_in_words(left_out: &Tally) -> String {
    match left_out.total() {
        0 => String::new(),
        total => format!("; {total} left out ({left_out})"),
    }
}

/// Returns the end of a result's line that counts the prompts without their start.
pub(super) fn shortened_in_words(prompts: usize) -> String {
    match prompts {
        0 => String::new(),
        prompts => format!(
            "; the model's context cut off the start of {}",
            count(prompts as u64, "prompt")
        ),
    }
}

/// Returns a text in quotes, with escapes for line breaks and control characters. Of a long text, it shows both ends.
fn shown(text: &str) -> String {
    let starts = || text.char_indices().map(|(start, _)| start);
    match (starts().nth(SHOWN / 2), starts().nth_back(SHOWN / 2)) {
        (Some(head), Some(tail)) if head < tail => format!("{:?} … {:?}", &text[..head], &text[tail..]),
        _ => format!("{text:?}"),
    }
}

impl fmt::Display for WrittenAnswers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scorer = &self.task.scorer;
        write!(f, "{}, compared {}", self.accuracy_by(scorer), scorer.in_words())?;
        if let Some(flexible) = self.flexible() {
            write!(f, "; {flexible} {}", Scorer::Gsm8kFlexible.in_words())?;
        }
        if self.unreadable() > 0 {
            let answers = count(self.unreadable() as u64, "answer");
            write!(f, "; {answers} in a form that this scorer cannot read counted as wrong")?;
        }
        f.write_str(&left_out_in_words(&self.task.left_out))?;
        f.write_str(&shortened_in_words(self.task.shortened))?;
        if self.cut() > 0 {
            write!(
                f,
                "\n{} reached the limit of {} or the model's context, and counted up to there. --max-tokens raises the limit.",
                count(self.cut() as u64, "answer"),
                count(self.task.max_tokens as u64, "token")
            )?;
        }
        for (number, (question, answer)) in self.misses() {
            write!(f, "\nquestion {number}: {}", shown(&self.own_part(&question.prompt)))?;
            write!(
                f,
                "\n  expected {}\n  answered {}",
                shown(&question.expected),
                shown(&answer.text)
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_answer_shows_both_ends_and_no_control_character() {
        assert_eq!(shown("é\u{1b}[2J\n"), r#""é\u{1b}[2J\n""#);
        let long = shown(&format!("Yes {} so 42", "é".repeat(10 * SHOWN)));
        assert!(long.starts_with("\"Yes é") && long.ends_with("é so 42\""), "{long}");
        assert!(
            long.contains("é\" … \"é") && long.chars().count() < SHOWN + 10,
            "{long}"
        );
    }
}
