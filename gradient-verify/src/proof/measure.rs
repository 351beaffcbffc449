//! Makes honest and false proofs, and measures how far each is from what a checker computes. The results set the bounds
//! of the checks, and show whether the bounds suit a given model.

use coordinatorless::types::Hash;
use trainer::config::Precision;
use trainer::eval::{EvalError, MultipleChoice};
use trainer::generate::{GenerateOptions, prefill};
use trainer::local_round::set_threads;
use trainer::model::Model;

use crate::proof::evaluation::{self, Evaluation, Input, Item, Tolerance, Total};
use crate::proof::fingerprint::Distance;
use crate::proof::inference::{self, Bounds, Inference, InferenceError};

/// A proof of an inference, made honestly or by one kind of cheat, and the result of checking it.
#[derive(Debug, Clone, PartialEq)]
pub struct InferenceCase {
    /// How the proof was made.
    pub name: String,
    /// Whether the check should accept the proof.
    pub honest: bool,
    /// The largest value of each number in [`Distance`], over all fingerprints (short digests of the model's hidden
    /// states).
    pub worst: Distance,
    /// The mean difference over all fingerprints, in the unit of [`Distance::mean`].
    pub overall: f64,
    /// The number of fingerprints that are out of bounds, and the number of all fingerprints.
    pub spans: (usize, usize),
    /// The largest slack of a token: the change of the model's logits that the token needs to be selected. Infinite for
    /// an impossible token.
    pub slack: f64,
    /// The number of tokens that are out of bounds, and the number of all tokens.
    pub tokens: (usize, usize),
    /// Whether the check accepted the proof.
    pub holds: bool,
}

impl InferenceCase {
    pub fn new(name: impl Into<String>, honest: bool, report: &inference::Report) -> Self {
        Self {
            name: name.into(),
            honest,
            worst: report.worst(),
            overall: report.overall(),
            spans: (report.spans_off(), report.spans.len()),
            slack: report.slack.0,
            tokens: (report.tokens_off, report.tokens),
            holds: report.holds(),
        }
    }

    /// Returns whether the check accepted an honest proof or refused a false one.
    #[must_use]
    pub fn right(&self) -> bool {
        self.holds == self.honest
    }
}

/// A model, a text to continue, and other models that pretend to be this one.
pub struct Subject<'a> {
    pub params: &'a [f32],
    /// At least two tokens.
    pub prompt: &'a [u32],
    pub options: &'a GenerateOptions,
    /// The names and parameters of models of the same shape.
    pub others: &'a [(String, Vec<f32>)],
    /// Honest proofs are made and checked on one thread and on this many.
    pub threads: usize,
}

/// Proves an inference in many ways, honest and false, and checks each proof within `bounds`. Changes the number of
/// threads while it works, and leaves it at `subject.threads`.
///
/// # Errors
/// The model cannot read the whole text at once, or a setting is out of range.
pub fn measure_inference(
    model: &mut Model,
    subject: &Subject<'_>,
    bounds: &Bounds,
) -> Result<Vec<InferenceCase>, InferenceError> {
    let mut cases = honest_inferences(model, subject, bounds)?;
    let own = Inference::prove(model, subject.params, subject.prompt, subject.options, &mut |_| true)?;
    let mut check = |name: &str, model: &mut Model, proof: &Inference| -> Result<(), InferenceError> {
        model.load_flat(subject.params).map_err(EvalError::from)?;
        cases.push(InferenceCase::new(name, false, &proof.check(model, bounds)?));
        Ok(())
    };
    let eight_bits = rounded_to_8_bits(model, subject.params);
    let others = subject
        .others
        .iter()
        .map(|(name, params)| (name.as_str(), params.as_slice()));
    for (name, params) in others.chain([("weights rounded to 8 bits", eight_bits.as_slice())]) {
        let proof = Inference::prove(model, params, subject.prompt, subject.options, &mut |_| true)?;
        check(name, model, &proof)?;
    }
    let (params, prompt, options) = (subject.params, subject.prompt, subject.options);
    let proof = Inference::prove_in(model, params, prompt, options, Precision::Bf16, &mut |_| true)?;
    check("computed in bf16", model, &proof)?;
    for (name, theirs) in other_prompts(model, prompt) {
        let mut proof = Inference::prove(model, params, &theirs, options, &mut |_| true)?;
        proof.prompt = prompt.to_vec();
        check(name, model, &proof)?;
    }
    // A cheat changes one token of the answer. First it keeps the old fingerprints, then it takes those of the changed
    // text.
    let mut proof = own;
    let middle = proof.answer.len() / 2;
    proof.answer[middle] = (proof.answer[middle] + 1) % model.vocab_size() as u32;
    check("one token of the answer changed", model, &proof)?;
    let text = [prompt, &proof.answer[..proof.answer.len() - 1]].concat();
    let hidden = prefill(model, &text, Precision::Fp32, 1)?.hidden();
    let forged = Inference::from_hidden(options, prompt, &proof.answer, &hidden, model.decoder()?.dim)?;
    check("the same, with the fingerprints of the changed text", model, &forged)?;
    Ok(cases)
}

/// Makes honest proofs on different numbers of threads, token by token and in one pass. Checks them on different
/// numbers of threads and in batches of different sizes.
fn honest_inferences(
    model: &mut Model,
    subject: &Subject<'_>,
    bounds: &Bounds,
) -> Result<Vec<InferenceCase>, InferenceError> {
    let (params, prompt, options) = (subject.params, subject.prompt, subject.options);
    let mut cases = Vec::new();
    let mut threads = vec![1, subject.threads];
    threads.dedup();
    for &provers in &threads {
        set_threads(provers);
        let proof = Inference::prove(model, params, prompt, options, &mut |_| true)?;
        for &checkers in &threads {
            set_threads(checkers);
            let name = format!("honest: {provers} threads, token by token; checked on {checkers} in one pass");
            cases.push(InferenceCase::new(name, true, &proof.check(model, bounds)?));
        }
        let name = format!("honest: {provers} threads; checked beside two other texts");
        cases.push(InferenceCase::new(
            name,
            true,
            &proof.check_with_copies(model, bounds, 3)?,
        ));
        let text = [prompt, &proof.answer[..proof.answer.len() - 1]].concat();
        set_threads(1);
        let hidden = prefill(model, &text, Precision::Fp32, 2)?.hidden();
        let at_once = Inference::from_hidden(options, prompt, &proof.answer, &hidden, model.decoder()?.dim)?;
        set_threads(subject.threads);
        let name = format!(
            "honest: text of {provers} threads read in one pass of two; checked on {}",
            subject.threads
        );
        cases.push(InferenceCase::new(name, true, &at_once.check(model, bounds)?));
    }
    set_threads(subject.threads);
    Ok(cases)
}

/// Returns other prompts of the same length, which a cheat could answer instead.
fn other_prompts(model: &Model, prompt: &[u32]) -> Vec<(&'static str, Vec<u32>)> {
    let vocab = model.vocab_size() as u32;
    let changed = |at: usize| {
        let mut theirs = prompt.to_vec();
        theirs[at] = (theirs[at] + 1) % vocab;
        theirs
    };
    vec![
        ("first token of the prompt changed", changed(0)),
        ("last token of the prompt changed", changed(prompt.len() - 1)),
        (
            "words of the prompt in another order",
            prompt.iter().rev().copied().collect(),
        ),
    ]
}

/// Rounds every matrix to 8 bits per value, with one scale per row, as quantised models do. Norms and biases stay.
fn rounded_to_8_bits(model: &Model, params: &[f32]) -> Vec<f32> {
    let mut rounded = params.to_vec();
    for entry in &model.layout().entries {
        if let [_, columns] = entry.shape[..] {
            for row in rounded[entry.offset..entry.offset + entry.len].chunks_mut(columns) {
                let scale = row.iter().fold(0.0, |most: f32, value| most.max(value.abs())) / 127.0;
                if scale > 0.0 {
                    row.iter_mut()
                        .for_each(|value| *value = (*value / scale).round() * scale);
                }
            }
        }
    }
    rounded
}

/// A proof of an evaluation, made honestly or by one kind of cheat, and the result of checking it.
#[derive(Debug, Clone, PartialEq)]
pub struct EvaluationCase {
    /// How the proof was made.
    pub name: String,
    /// Whether the check should accept the proof.
    pub honest: bool,
    /// The largest difference of a likelihood, in the unit of [`Tolerance::one`].
    pub largest: f64,
    /// The mean difference of the likelihoods, in the unit of [`Tolerance::one`].
    pub mean: f64,
    /// Whether the check accepted the proof.
    pub holds: bool,
    /// The explanation that the check gave.
    pub why: String,
}

impl EvaluationCase {
    fn new(name: &str, honest: bool, report: &evaluation::Report, count: usize) -> Self {
        Self {
            name: name.to_owned(),
            honest,
            largest: report.largest,
            mean: report.mean,
            holds: report.holds(),
            why: report.explain(count),
        }
    }

    /// Returns whether the check accepted an honest proof or refused a false one.
    #[must_use]
    pub fn right(&self) -> bool {
        self.holds == self.honest
    }
}

/// Cuts eight texts from `tokens`, or eight questions whose first choice is how the text continues. There must be at
/// least eight tokens.
#[must_use]
pub fn cut_inputs(tokens: &[u32], questions: bool) -> Vec<Input> {
    let length = (tokens.len() / 2).max(7);
    let cut = |i: usize| tokens[i * (tokens.len() - length) / 7..][..length].to_vec();
    let question = |i: usize| {
        let text = cut(i);
        let (question, choice) = text.split_at(length / 2);
        let other: Vec<u32> = choice.iter().rev().copied().collect();
        Input::Question(MultipleChoice {
            question: question.to_vec(),
            choices: vec![(choice.to_vec(), 5), (other, 5), (choice[..1].to_vec(), 1)],
            answer: i % 3,
        })
    };
    let input = |i| if questions { question(i) } else { Input::Text(cut(i)) };
    (0..8).map(input).collect()
}

/// Proves an evaluation of `inputs` in many ways, honest and false, and checks all items of each proof with the
/// parameters `params`. `others` are the names and parameters of other models.
///
/// # Errors
/// The model cannot read an input.
pub fn measure_evaluation(
    model: &mut Model,
    params: &[f32],
    inputs: &[Input],
    others: &[(String, Vec<f32>)],
    threads: usize,
    tolerance: &Tolerance,
) -> Result<Vec<EvaluationCase>, EvalError> {
    let mut cases = Vec::new();
    let source = Hash::of(b"measured");
    let all = inputs.len();
    for (provers, checkers) in [(1, threads), (threads, 1)] {
        model.load_flat(params)?;
        set_threads(provers);
        let proof = Evaluation::new(source, evaluated(model, inputs, Precision::Fp32)?);
        set_threads(checkers);
        let report = proof.check(model, all, &[], Some(inputs), tolerance);
        let name = format!("honest: {provers} threads; checked on {checkers}, one by one");
        cases.push(EvaluationCase::new(&name, true, &report, all));
    }
    set_threads(threads);
    let honest = evaluated(model, inputs, Precision::Fp32)?;
    let mut check = |name: &str, proof: &Evaluation, model: &Model| {
        let report = proof.check(model, all, &[], Some(inputs), tolerance);
        cases.push(EvaluationCase::new(name, false, &report, all));
    };
    let proof = Evaluation::new(source, evaluated(model, inputs, Precision::Bf16)?);
    check("computed in bf16", &proof, model);
    let eight_bits = rounded_to_8_bits(model, params);
    let others = others.iter().map(|(name, params)| (name.as_str(), params.as_slice()));
    for (name, other) in others.chain([("weights rounded to 8 bits", eight_bits.as_slice())]) {
        model.load_flat(other)?;
        let proof = Evaluation::new(source, evaluated(model, inputs, Precision::Fp32)?);
        model.load_flat(params)?;
        check(name, &proof, model);
    }
    let tampered = |change: fn(&mut Item)| {
        let mut items = honest.clone();
        change(&mut items[3]);
        Evaluation::new(source, items)
    };
    check(
        "one likelihood better by 0.1",
        &tampered(|item| item.scores[0] = (item.scores[0] + 0.1).min(0.0)),
        model,
    );
    check("one input changed", &tampered(change_input), model);
    let mut better = Evaluation::new(source, honest.clone());
    better.total = match better.total {
        Total::Loss(loss) => Total::Loss(loss * 0.999),
        Total::Right(right, by_length) => Total::Right(right + 1, by_length),
    };
    check("a better total than the items add up to", &better, model);
    let mut other = Evaluation::new(source, honest);
    other.root = Hash::of(b"other items");
    check("a root of other items", &other, model);
    Ok(cases)
}

/// Computes the likelihoods of all inputs.
fn evaluated(model: &Model, inputs: &[Input], precision: Precision) -> Result<Vec<Item>, EvalError> {
    Input::all_scores(model, inputs, precision).map(|scores| {
        let pairs = inputs.iter().cloned().zip(scores);
        pairs.map(|(input, scores)| Item { input, scores }).collect()
    })
}

/// Changes a text's first token, or a question's correct choice.
fn change_input(item: &mut Item) {
    match &mut item.input {
        Input::Text(tokens) => {
            let other = tokens.iter().position(|&token| token != tokens[0]).unwrap_or(0);
            tokens.swap(0, other);
        }
        Input::Question(question) => question.answer = (question.answer + 1) % question.choices.len(),
    }
}
