//! Evaluates models: loss on held-out text, and multiple-choice questions by likelihood.
//!
//! Multiple choice follows EleutherAI's lm-evaluation-harness ("A framework for few-shot language model evaluation",
//! 2021). The score of a choice is the sum of its tokens' log probabilities after the question. For *accuracy*, the
//! model's answer is the choice with the highest score. For *normalised accuracy*, it is the choice with the highest
//! score for the length of its text, which does not favour short choices.

use std::cmp::Reverse;

use datasets::{NO_LOSS, STARTS, Vocabulary, conversations, token_id};

use crate::config::Precision;
use crate::model::{Batch, Model, ModelError, Pass, learned};

mod scorer;

use scorer::Scorer;

/// Largest number of tokens per forward pass, unless a single sequence is longer.
const BATCH_TOKENS: usize = 4096;
/// Limits the tokens of a forward pass of [`loss`], times the size of the vocabulary. Peers compute this loss while they
/// take part in a run, so it must not need more memory than training.
const BATCH_LOGITS: usize = 1 << 25;

/// Why an evaluation failed.
#[derive(Debug, thiserror::Error)]
pub enum EvalError {
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error("no sequence to evaluate on")]
    Empty,
    /// A sequence is too long, too short, or not as long as the first.
    #[error("sequence {index} has {found} tokens, expected {expected}")]
    Length {
        index: usize,
        /// The allowed length.
        expected: String,
        found: usize,
    },
    #[error("sequence {index} has token {found} in a vocabulary of {vocab_size}")]
    Token {
        index: usize,
        found: u32,
        vocab_size: usize,
    },
}

/// Returns the [`loss`] under the parameters `params`.
pub fn validation_loss(model: &mut Model, params: &[f32], sequences: &[Vec<u32>]) -> Result<f64, EvalError> {
    model.load_flat(params)?;
    loss(model, sequences)
}

/// Returns the mean cross-entropy of `sequences` under the current parameters, in nats per predicted token. The first
/// token of each sequence is not predicted, and neither are tokens with the bit [`NO_LOSS`]. Packed conversations attend
/// only to themselves. The loss is not finite if the parameters are not. A graph returns its own loss, with any terms
/// that its author has added.
pub fn loss(model: &Model, sequences: &[Vec<u32>]) -> Result<f64, EvalError> {
    check(model, sequences)?;
    Ok(summed_loss(model, sequences)? / learned(sequences).count().max(1) as f64)
}

/// Returns the number of tokens in a sequence that the model is asked to predict.
pub fn predicted_tokens(sequence: &[u32]) -> usize {
    sequence.iter().skip(1).filter(|token| *token & NO_LOSS == 0).count()
}

/// Groups sequences, which are sorted by descending length, into batches. Pads each batch to its longest sequence.
fn padded_batches(sequences: Vec<Vec<u32>>, at_once: usize) -> Vec<Vec<Vec<u32>>> {
    let (mut rest, mut batches) = (sequences.into_iter().peekable(), Vec::new());
    while let Some(columns) = rest.peek().map(Vec::len) {
        let mut batch = Vec::from_iter(rest.by_ref().take(at_once));
        batch.iter_mut().for_each(|sequence| sequence.resize(columns, NO_LOSS));
        batches.push(batch);
    }
    batches
}

/// Gives each conversation a sequence of its own, so that no attention mask is needed. Leaves out those without a target.
fn unpacked(sequences: &[Vec<u32>]) -> Vec<Vec<u32>> {
    let all = sequences.iter().flat_map(|sequence| conversations(sequence));
    let with_targets = all.filter(|conversation| predicted_tokens(conversation) > 0);
    with_targets
        .map(|tokens| Vec::from_iter(tokens.iter().map(|token| token & !STARTS)))
        .collect()
}

/// Returns the summed cross-entropy of the learned tokens, in nats.
fn summed_loss(model: &Model, sequences: &[Vec<u32>]) -> Result<f64, ModelError> {
    let mut sequences = unpacked(sequences);
    sequences.sort_by_key(|sequence| Reverse(sequence.len()));
    if let Some(outline) = model.outline() {
        let batches = padded_batches(sequences, outline.micro_batch);
        let each = batches.iter().map(|batch| model.summed_graph_loss(batch));
        return Ok(each.sum::<Result<f64, _>>()?);
    }
    let rows = BATCH_TOKENS.min(BATCH_LOGITS / model.vocab_size());
    let mut scorer = Scorer::new(model, Precision::Fp32, rows)?;
    for sequence in &sequences {
        scorer.add_sequence(sequence)?;
    }
    Ok(-scorer.finish()?.iter().sum::<f64>())
}

/// How well a model predicts the held-out text of a data set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HeldOut {
    /// Mean cross-entropy in nats per token.
    pub loss: f64,
    /// The loss in bits per byte of text, which is comparable between models with different vocabularies.
    pub bits_per_byte: f64,
}

impl HeldOut {
    /// Measures the loss on held-out sequences: text on which no peer trains, as tokens of this vocabulary.
    pub fn measure(model: &Model, sequences: &[Vec<u32>], vocabulary: &Vocabulary) -> Result<Self, EvalError> {
        let loss = loss(model, sequences)?;
        let bytes = vocabulary.text_len(learned(sequences));
        Ok(Self {
            loss,
            bits_per_byte: bits_per_byte(loss, learned(sequences).count(), bytes),
        })
    }
}

/// Does [`HeldOut::measure`] under the parameters `params`.
pub fn held_out_loss(
    model: &mut Model,
    params: &[f32],
    sequences: &[Vec<u32>],
    vocabulary: &Vocabulary,
) -> Result<HeldOut, EvalError> {
    model.load_flat(params)?;
    HeldOut::measure(model, sequences, vocabulary)
}

/// Converts a loss in nats per token to bits per byte, for `tokens` tokens that stand for `bytes` bytes.
pub fn bits_per_byte(loss: f64, tokens: usize, bytes: usize) -> f64 {
    loss * tokens as f64 / bytes.max(1) as f64 / std::f64::consts::LN_2
}

/// Returns the log probability, in nats, of all tokens but the first, for each of `sequences`. All have the same
/// length. The model's current parameters are used. Conversations count as in [`validation_loss`], and always in fp32.
pub fn log_likelihoods(model: &Model, sequences: &[Vec<u32>], precision: Precision) -> Result<Vec<f64>, EvalError> {
    check(model, sequences)?;
    if sequences.iter().flatten().any(|token| token_id(*token) != *token) {
        let each = sequences.chunks(1).map(|one| Ok(-summed_loss(model, one)?));
        return each.collect();
    }
    let columns = sequences[0].len();
    if let Some((index, other)) = sequences.iter().enumerate().find(|(_, other)| other.len() != columns) {
        return Err(EvalError::Length {
            index,
            expected: columns.to_string(),
            found: other.len(),
        });
    }
    let mut scorer = Scorer::new(model, precision, BATCH_TOKENS)?;
    for sequence in sequences {
        scorer.add_sequence(sequence)?;
    }
    Ok(scorer.finish()?)
}

/// The model's predictions for one text.
#[derive(Debug, Clone, PartialEq)]
pub struct Reading {
    /// Logits of the token that would follow the last one, one for each token of the vocabulary.
    pub next: Vec<f32>,
    /// Mean cross-entropy in nats of every token but the first; `None` for a single token.
    pub loss: Option<f64>,
}

/// Returns the model's predictions for a text, with its current parameters. A text longer than `max_seq_len` is read
/// in [`windows`].
pub fn read(model: &Model, tokens: &[u32]) -> Result<Reading, EvalError> {
    let context = model.context();
    let end = &tokens[tokens.len().saturating_sub(context)..];
    check_text(model, end)?;
    check_tokens(model, 0, tokens.iter().copied())?;
    let mut pass = model.inference(Precision::Fp32).map_err(ModelError::from)?;
    let (mut loss, mut next) = (0.0, Vec::new());
    for window in windows(tokens, context) {
        let (sum, scores) = read_window(&mut *pass, window, 0)?;
        (loss, next) = (loss + sum, scores);
    }
    if tokens.len() > context {
        // The last window may be short. The next token is predicted from as much text as the model can read.
        next = read_window(&mut *pass, end, context - 1)?.1;
    }
    Ok(Reading {
        loss: (tokens.len() > 1).then(|| loss / (tokens.len() - 1) as f64),
        next,
    })
}

/// Cuts a text into consecutive windows of up to `context` tokens. Each window begins with the last token of the one
/// before, so every token but the text's first is predicted exactly once.
pub fn windows(tokens: &[u32], context: usize) -> impl Iterator<Item = &[u32]> {
    let starts = (0..tokens.len().saturating_sub(1).max(1)).step_by(context - 1);
    starts.map(move |start| &tokens[start..tokens.len().min(start + context)])
}

/// Returns the summed cross-entropy, in nats, of the tokens after the position `from`. Also returns the logits of the
/// token that would follow the last one.
fn read_window(pass: &mut dyn Pass, tokens: &[u32], from: usize) -> Result<(f64, Vec<f32>), ModelError> {
    let mut batch = Batch::of_text(tokens);
    batch.wanted.drain(..from);
    let (hidden, targets) = (pass.read(&batch)?, &tokens[from + 1..]);
    let last = targets.len() as i64;
    let mut loss = 0.0;
    if last > 0 {
        let each = pass.log_probabilities(&hidden.narrow(0, 0, last), targets)?;
        loss -= each.into_iter().map(f64::from).sum::<f64>();
    }
    Ok((loss, pass.logits(&hidden.narrow(0, last, 1))?))
}

/// Checks that the model can read the text in one pass.
pub(crate) fn check_text(model: &Model, tokens: &[u32]) -> Result<(), EvalError> {
    let most = model.context();
    if !(1..=most).contains(&tokens.len()) {
        return Err(EvalError::Length {
            index: 0,
            expected: format!("1 to {most}"),
            found: tokens.len(),
        });
    }
    check_tokens(model, 0, tokens.iter().copied())
}

/// Checks that all sequences have an allowed length, and that all tokens are in the vocabulary.
fn check(model: &Model, sequences: &[Vec<u32>]) -> Result<(), EvalError> {
    if sequences.is_empty() {
        return Err(EvalError::Empty);
    }
    let most = model.context() + 1;
    for (index, sequence) in sequences.iter().enumerate() {
        if !(2..=most).contains(&sequence.len()) {
            return Err(EvalError::Length {
                index,
                expected: format!("2 to {most}"),
                found: sequence.len(),
            });
        }
        check_tokens(model, index, sequence.iter().copied().map(token_id))?;
    }
    Ok(())
}

fn check_tokens(model: &Model, index: usize, mut sequence: impl Iterator<Item = u32>) -> Result<(), EvalError> {
    let vocab_size = model.vocab_size();
    match sequence.find(|token| *token as usize >= vocab_size) {
        None => Ok(()),
        Some(found) => Err(EvalError::Token {
            index,
            found,
            vocab_size,
        }),
    }
}

/// A multiple-choice question, as tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MultipleChoice {
    /// The question's tokens, at least one.
    pub question: Vec<u32>,
    /// At least two choices of at least one token each, with the length of their text: in bytes, or in characters for a benchmark.
    pub choices: Vec<(Vec<u32>, usize)>,
    /// Index of the right choice.
    pub answer: usize,
}

/// The scores of a question's choices.
#[derive(Debug, Clone, PartialEq)]
pub struct ChoiceScores {
    /// Log probability of each choice, in nats.
    pub log_likelihoods: Vec<f64>,
    /// Index of the likeliest choice.
    pub chosen: usize,
    /// Index of the choice with the highest log probability per byte, or per character for a benchmark.
    pub chosen_per_byte: usize,
}

impl ChoiceScores {
    /// Finds the choice of `item` with the highest log probability, and the one with the highest for its length.
    pub fn new(log_likelihoods: Vec<f64>, item: &MultipleChoice) -> Self {
        let by_length: Vec<f64> = log_likelihoods
            .iter()
            .zip(&item.choices)
            .map(|(score, (_, length))| score / (*length).max(1) as f64)
            .collect();
        Self {
            chosen: highest(&log_likelihoods),
            chosen_per_byte: highest(&by_length),
            log_likelihoods,
        }
    }
}

/// Scores every choice of a question; see [`score_questions`].
pub fn score_choices(model: &Model, item: &MultipleChoice, precision: Precision) -> Result<ChoiceScores, EvalError> {
    Ok(ChoiceScores::new(score_questions(model, &[item], precision)?, item))
}

/// Returns `log p(choice | question)` in nats for all choices of all questions in turn, with the model's current
/// parameters. The model reads a question once for all its choices, and several questions in one pass. A question that is
/// too long for the model loses its beginning, as in lm-evaluation-harness.
pub fn score_questions(model: &Model, items: &[&MultipleChoice], precision: Precision) -> Result<Vec<f64>, EvalError> {
    let mut scorer = Scorer::new(model, precision, BATCH_TOKENS)?;
    for item in items {
        check_question(model, item)?;
        // The model does not read the last token, so the text may be one token longer than its context.
        let lost = |choice: &[u32]| (item.question.len() + choice.len()).saturating_sub(model.context() + 1);
        let choices = Vec::from_iter(item.choices.iter().map(|(choice, _)| choice.as_slice()));
        for alike in choices.chunk_by(|one, next| lost(one) == lost(next)) {
            scorer.add_choices(&item.question[lost(alike[0])..], alike)?;
        }
    }
    Ok(scorer.finish()?)
}

/// Returns the index of the highest score, the first of equals. NaN is chosen only if all scores are NaN.
fn highest(scores: &[f64]) -> usize {
    let better = |best: usize, at: usize| {
        if scores[at] > scores[best] || scores[best].is_nan() {
            at
        } else {
            best
        }
    };
    (0..scores.len()).reduce(better).unwrap_or(0)
}

/// Checks that the model can read a question and its choices.
pub fn check_question(model: &Model, item: &MultipleChoice) -> Result<(), EvalError> {
    let context = model.context();
    for (index, (choice, _)) in item.choices.iter().enumerate() {
        if item.question.is_empty() || choice.is_empty() || choice.len() > context {
            return Err(EvalError::Length {
                index,
                expected: format!("a question of at least 1 token, and a choice of 1 to {context}"),
                found: choice.len(),
            });
        }
        check_tokens(model, index, item.question.iter().chain(choice).copied())?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::ModelConfig;
    use crate::model::{init_flat, token_tensor};
    use tch::{Device, Kind};

    fn model() -> (Model, Vec<f32>) {
        let config = ModelConfig {
            dim: 16,
            layers: 1,
            heads: 2,
            kv_heads: 2,
            ffn: 24,
            ..ModelConfig::demo()
        };
        (Model::new(&config, Device::Cpu).unwrap(), init_flat(&config, 3))
    }

    #[test]
    fn an_untrained_model_is_as_good_as_a_guess() {
        let (mut model, params) = model();
        let sequences: Vec<Vec<u32>> = (0..40)
            .map(|i| (0..129).map(|j| (i * 7 + j * 13) % 256).collect())
            .collect();
        let loss = validation_loss(&mut model, &params, &sequences).unwrap();
        assert!((loss - 256.0_f64.ln()).abs() < 0.05, "{loss}");
        // One sequence per pass gives the same mean.
        let single: f64 = sequences
            .iter()
            .map(|sequence| validation_loss(&mut model, &params, std::slice::from_ref(sequence)).unwrap())
            .sum();
        assert!((single / 40.0 - loss).abs() < 1e-5);
    }

    #[test]
    fn a_reading_has_the_loss_that_validation_has() {
        let (mut model, params) = model();
        let tokens: Vec<u32> = (0..60).map(|i| i * i % 256).collect();
        model.load_flat(&params).unwrap();
        let reading = read(&model, &tokens).unwrap();
        let expected = validation_loss(&mut model, &params, std::slice::from_ref(&tokens)).unwrap();
        assert!((reading.loss.unwrap() - expected).abs() < 1e-5);
        assert_eq!(reading.next.len(), 256);
        assert_eq!(read(&model, &tokens[..1]).unwrap().loss, None);
        let told = read(&model, &[]).unwrap_err().to_string();
        assert_eq!(told, "sequence 0 has 0 tokens, expected 1 to 256");
    }

    #[test]
    fn a_long_text_is_read_in_windows_that_predict_every_token_once() {
        let model = trained_model();
        let context = model.context();
        let tokens: Vec<u32> = (0..40).map(|i| i * i % 256).collect();
        let whole = read(&model, &tokens).unwrap();
        let mut sum = 0.0;
        let mut predicted = Vec::new();
        for window in windows(&tokens, context) {
            let loss = read(&model, window).unwrap().loss.unwrap();
            sum += loss * (window.len() - 1) as f64;
            predicted.extend_from_slice(&window[1..]);
        }
        assert_eq!(predicted, tokens[1..]);
        assert!((whole.loss.unwrap() - sum / 39.0).abs() < 1e-4);
        // The last window has 7 tokens. The next token is predicted from the last 12.
        let end = read(&model, &tokens[40 - context..]).unwrap().next;
        assert!(whole.next.iter().zip(&end).all(|(a, b)| (a - b).abs() < 1e-3));
    }

    #[test]
    fn log_likelihoods_add_up_to_the_loss() {
        let (model, params) = {
            let (mut model, params) = model();
            model.load_flat(&params).unwrap();
            (model, params)
        };
        let sequences: Vec<Vec<u32>> = (0..40).map(|i| (0..129).map(|j| (i * j) % 256).collect()).collect();
        let found = log_likelihoods(&model, &sequences, Precision::Fp32).unwrap();
        let mut again = self::model().0;
        let loss = validation_loss(&mut again, &params, &sequences).unwrap();
        assert!((found.iter().sum::<f64>() / (40.0 * 128.0) + loss).abs() < 1e-5);
        let one = log_likelihoods(&model, &sequences[7..8], Precision::Fp32).unwrap();
        assert!((one[0] - found[7]).abs() < 1e-3);
        assert!(log_likelihoods(&model, &[vec![1, 256]], Precision::Fp32).is_err());
    }

    #[test]
    fn bad_sequences_are_named() {
        let (mut model, params) = model();
        let mut told =
            |sequences: &[Vec<u32>]| validation_loss(&mut model, &params, sequences).unwrap_err().to_string();
        assert_eq!(told(&[]), "no sequence to evaluate on");
        assert_eq!(
            told(&[vec![1, 2, 3], vec![1]]),
            "sequence 1 has 1 tokens, expected 2 to 257"
        );
        assert_eq!(told(&[vec![1; 258]]), "sequence 0 has 258 tokens, expected 2 to 257");
        assert_eq!(told(&[vec![1, 256]]), "sequence 0 has token 256 in a vocabulary of 256");
    }

    fn trained_model() -> Model {
        let config = ModelConfig {
            dim: 16,
            layers: 1,
            heads: 2,
            kv_heads: 2,
            ffn: 24,
            max_seq_len: 12,
            ..ModelConfig::demo()
        };
        let mut model = Model::new(&config, Device::Cpu).unwrap();
        // With the small initial weights, all tokens would be almost equally likely.
        let params: Vec<f32> = init_flat(&config, 3).iter().map(|value| value * 20.0).collect();
        model.load_flat(&params).unwrap();
        model
    }

    /// Returns the log probability by the chain rule, one token at a time.
    fn chain_rule(model: &Model, question: &[u32], choice: &[u32]) -> f64 {
        let mut so_far = question.to_vec();
        let mut sum = 0.0;
        for &token in choice {
            let window = so_far.clone();
            let columns = window.len();
            let logits = model
                .logits(&token_tensor(&[window], columns, Device::Cpu))
                .select(1, -1)
                .view([-1]);
            sum += logits.log_softmax(-1, Kind::Double).double_value(&[i64::from(token)]);
            so_far.push(token);
        }
        sum
    }

    #[test]
    fn a_choice_is_as_likely_as_its_tokens_one_by_one() {
        let model = trained_model();
        let item = MultipleChoice {
            question: vec![1, 2, 3, 4],
            choices: vec![(vec![9], 1), (vec![5, 6, 7], 3), (vec![200, 100], 2)],
            answer: 0,
        };
        let scored = score_choices(&model, &item, Precision::Fp32).unwrap();
        for ((choice, _), found) in item.choices.iter().zip(&scored.log_likelihoods) {
            let expected = chain_rule(&model, &item.question, choice);
            assert!((found - expected).abs() < 1e-3, "expected {expected}, found {found}");
        }
        assert_eq!(scored.chosen, highest(&scored.log_likelihoods));
    }

    #[test]
    fn questions_in_batches_have_the_scores_that_each_choice_has_alone() {
        let model = trained_model();
        // The longest questions lose different beginnings, and the last one has more choices than one text takes.
        let item = |i: u32| MultipleChoice {
            question: (0..=i % 14).collect(),
            choices: Vec::from_iter(
                (0..if i < 400 { 4 } else { 999 }).map(|j| (vec![(i + j) % 256; 1 + j as usize % 4], 1)),
            ),
            answer: 0,
        };
        let items = Vec::from_iter((0..400).chain([406]).map(item));
        let found = score_questions(&model, &Vec::from_iter(&items), Precision::Fp32).unwrap();
        let pairs = Vec::from_iter(
            items
                .iter()
                .flat_map(|item| item.choices.iter().map(|choice| (&item.question, &choice.0))),
        );
        assert_eq!(found.len(), pairs.len());
        for ((question, choice), found) in pairs.into_iter().zip(found).step_by(7) {
            let lost = (question.len() + choice.len()).saturating_sub(13);
            let alone = MultipleChoice {
                question: question[lost..].to_vec(),
                choices: vec![(choice.clone(), 1)],
                answer: 0,
            };
            let expected = score_questions(&model, &[&alone], Precision::Fp32).unwrap()[0];
            assert!(
                (found - expected).abs() < 1e-5 * (1.0 - expected),
                "expected {expected}, found {found}"
            );
        }
    }

    #[test]
    fn long_choices_are_not_punished_when_counted_by_the_byte() {
        let model = trained_model();
        let two = |first: usize, second: usize| MultipleChoice {
            question: vec![1, 2],
            choices: vec![(vec![9], first), (vec![9, 8, 7], second)],
            answer: 0,
        };
        let scored = score_choices(&model, &two(1, 1000), Precision::Fp32).unwrap();
        assert_eq!((scored.chosen, scored.chosen_per_byte), (0, 1));
    }

    #[test]
    fn a_question_that_is_too_long_loses_its_beginning() {
        let model = trained_model();
        let long: Vec<u32> = (0..40).collect();
        let item = |question: &[u32]| MultipleChoice {
            question: question.to_vec(),
            choices: vec![(vec![9, 8], 2), (vec![7], 1)],
            answer: 0,
        };
        let (whole, end) = (
            score_choices(&model, &item(&long), Precision::Fp32).unwrap(),
            score_choices(&model, &item(&long[29..]), Precision::Fp32).unwrap(),
        );
        assert_eq!(whole.log_likelihoods[0], end.log_likelihoods[0]);
        assert!(score_choices(&model, &item(&[]), Precision::Fp32).is_err());
        assert!(score_choices(&model, &item(&[999]), Precision::Fp32).is_err());
    }

    #[test]
    fn what_is_not_a_number_is_not_the_highest() {
        assert_eq!(highest(&[f64::NAN, -3.0, -2.0, f64::NAN]), 2);
        assert_eq!(highest(&[-1.0, -1.0]), 0);
        assert_eq!(highest(&[f64::NAN]), 0);
    }

    #[test]
    fn bits_per_byte_are_those_of_the_text_not_of_the_tokens() {
        // A random guess costs eight bits per byte.
        assert!((bits_per_byte(256_f64.ln(), 10, 10) - 8.0).abs() < 1e-12);
        // With two bytes per token, it costs four bits per byte.
        assert!((bits_per_byte(256_f64.ln(), 10, 20) - 4.0).abs() < 1e-12);
    }
}
