//! Proofs of a score of written answers: makes their statement, and checks the parts that need the vocabulary.

use anyhow::Result;
use coordinatorless::types::Hash;
use datasets::Vocabulary;
use datasets::source::Tally;
use gradient_verify::proof::evaluation::MAX_ITEMS;
use gradient_verify::proof::inference::Inference;
use gradient_verify::proof::score::{self, MAX_ENDS, MAX_TEXT_BYTES, Score};
use observer::output::usage;
use trainer::generate::GenerateOptions;
use trainer::model::Model;

use crate::commands::questions::open_ended::turn_for;
use crate::scoring::{Answer, GenerationTask, Question, Scorer};

/// Makes the statement that `model` has written these answers.
///
/// # Errors
/// The proof would be too large (exit code 2), or the model computes values that are not finite.
pub fn statement(model: &Model, source: Hash, task: &GenerationTask, answers: &[Answer]) -> Result<Score> {
    if answers.len() > MAX_ITEMS {
        return Err(usage(format!(
            "--prove: a proof has at most {MAX_ITEMS} answers; add --limit"
        )));
    }
    if task.ends.len() > MAX_ENDS || task.questions.iter().any(|one| one.expected.len() > MAX_TEXT_BYTES) {
        return Err(usage(format!(
            "--prove: a proof has at most {MAX_ENDS} end tokens, and {MAX_TEXT_BYTES} bytes in an expected answer"
        )));
    }
    let proven = |(question, answer): (&Question, &Answer)| {
        let options = GenerateOptions::greedy(answer.tokens.len());
        Ok(score::Answer {
            expected: question.expected.clone(),
            inference: Inference::of_text(model, &question.prompt, &answer.tokens, &options)?,
        })
    };
    Ok(Score {
        source,
        scorer: task.scorer.in_proof(),
        max_tokens: task.max_tokens,
        context: task.context,
        ends: task.ends.clone(),
        right: answers.iter().filter(|answer| answer.is_right).count(),
        answers: task.questions.iter().zip(answers).map(proven).collect::<Result<_>>()?,
    })
}

/// Returns the task that a proof claims to have answered.
///
/// # Errors
/// The proof names an unknown scorer (exit code 2).
pub fn claimed_task(score: &Score, vocabulary: &Vocabulary) -> Result<GenerationTask> {
    let question = |answer: &score::Answer| Question {
        prompt: answer.inference.prompt.clone(),
        expected: answer.expected.clone(),
    };
    let unknown = |_| usage("the proof names a scorer that this release does not know; update Murmur");
    let scorer = Scorer::of_proof(&score.scorer).map_err(unknown)?;
    Ok(GenerationTask {
        turn: turn_for(Some(&scorer), vocabulary),
        questions: score.answers.iter().map(question).collect(),
        scorer,
        ends: score.ends.clone(),
        max_tokens: score.max_tokens,
        context: score.context,
        left_out: Tally::default(),
        shortened: 0,
    })
}

/// Returns why the answers do not give the claimed score, if they do not.
pub fn flaw_of_score(score: &Score, task: &GenerationTask, vocabulary: &Vocabulary) -> Option<String> {
    let mut right = 0;
    for (number, (question, answer)) in (1..).zip(task.questions.iter().zip(&score.answers)) {
        // A prover could otherwise stop an answer at a moment when it is right.
        let tokens = &answer.inference.answer;
        let is_over = |length: usize| task.is_over(vocabulary, question, &tokens[..length]);
        if is_over(tokens.len() - 1) || !is_over(tokens.len()) {
            return Some(format!(
                "answer {number} does not end at its first end token or at its limit"
            ));
        }
        right += usize::from(task.score(vocabulary, question, tokens.clone()).is_right);
    }
    (right != score.right).then(|| format!("{right} answers are right, but the proof claims {}", score.right))
}

/// Returns how the claimed task differs from the first questions of its source.
pub fn difference(claimed: &GenerationTask, source: &GenerationTask) -> Option<String> {
    let mut indices = 0..claimed.questions.len();
    if let Some(index) = indices.find(|index| source.questions.get(*index) != claimed.questions.get(*index)) {
        return Some(format!(
            "question {} differs from that of --tasks. If `eval` had --chat, --system or --label, give them here too",
            index + 1
        ));
    }
    let has_same_limits = claimed.ends == source.ends && claimed.context == source.context;
    (!has_same_limits).then(|| "the proof names other end tokens or another context than the model has".to_owned())
}
