//! `murmur eval`: how well a model predicts a text, what it expects next, and how many questions it answers right.

mod answers;
mod args;
mod tasks;
mod training_text;
mod written;

use std::path::Path;

use anyhow::{Result, bail};
use coordinatorless::types::Hash;
use gradient_verify::proof::Statement;
use gradient_verify::proof::evaluation::{Evaluation, Input, Item, Total};
use observer::output::{count, print_json, usage};
use observer::slots;
use serde::Serialize;
use serde_json::{Value, json};
use tch::Device;
use trainer::config::Precision;
use trainer::eval::{HeldOut, Reading, bits_per_byte, read, windows};
use trainer::generate::prefill;

use self::answers::Answers;
pub use self::args::EvalArgs;
use self::args::SEQUENCES;
use super::audit::proof::{self, Written};
use super::generate::{Speaker, tokens_of};
use super::questions::Task;
use super::questions::open_ended;
use super::questions::sources::{Source, one_source};
use crate::device::is_pipe;
use crate::model::source::{AnyModel, LoadedModel};
use crate::model::vocabulary::Vocabulary;
use crate::peer_files::text_root;

impl EvalArgs {
    /// Returns whether the arguments name a text. Otherwise, the run's own text for evaluation is read.
    fn name_a_text(&self) -> bool {
        self.text.is_some() || self.file.is_some() || !self.ids.is_empty()
    }

    /// Returns the tokens of `file`, or else of the text that the arguments give.
    ///
    /// # Errors
    /// The file or the model's vocabulary cannot be read (exit code 2).
    fn tokens(&self, file: Option<&Path>, vocabulary: &Vocabulary) -> Result<Vec<u32>> {
        match file {
            Some(file) => vocabulary.encode_file(file),
            None => tokens_of(vocabulary, self.text.as_deref(), &self.ids),
        }
    }
}

pub fn run(args: &EvalArgs) -> Result<()> {
    proof::must_be_writable(args.prove.as_deref())?;
    if let Some(file) = &args.answers {
        if args.prove.as_ref() == Some(file) {
            return Err(usage("--answers and --prove name the same file; give each its own"));
        }
        written::ANSWERS_FILE.must_be_replaceable(file)?;
    }
    if args.tasks.is_none() && (args.chat.chat == Some(true) || args.chat.system.is_some()) {
        return Err(usage(
            "--chat and --system are for the questions of --tasks; for the loss on conversations, name their --file",
        ));
    }
    if args.sequences != SEQUENCES && (args.name_a_text() || args.tasks.is_some()) {
        tracing::warn!(
            "--sequences is only for the text that a run keeps for evaluation; `murmur eval` reads all that you gave it"
        );
    }
    args.compute.run(|device, can_repeat| {
        *can_repeat &= !args.file.iter().chain(&args.tasks).any(|file| is_pipe(file));
        evaluate(args, device, can_repeat)
    })
}

fn evaluate(args: &EvalArgs, device: Device, can_repeat: &mut bool) -> Result<()> {
    if let Some(given) = &args.tasks {
        let Some(proof) = &args.prove else {
            return tasks::answer(args, device, given, can_repeat);
        };
        let (name, source) = one_source(given)?;
        tasks::must_fit(args, [&source].into_iter())?;
        return match &source {
            Source::Choices(file) => prove_answers(args, device, file, source.hash()?, proof),
            _ => tasks::prove(args, device, &name, &source, proof),
        };
    }
    if let Some(file) = &args.prove {
        return prove_loss(args, device, file);
    }
    let Some(file) = &args.file else {
        return if args.name_a_text() {
            on_text(args, None, device)
        } else {
            held_out(args, device)
        };
    };
    let copy = training_text::copy_of_pipe(file)?;
    let file = copy.as_deref().unwrap_or(file);
    match training_text::reading_of(&args.source, file, args.label) {
        Some(_) if args.logits => Err(usage("--logits needs one file of plain text; leave it out")),
        Some(reading) => training_text::measure(&args.source, file, reading, device, args.json),
        None => on_text(args, Some(file), device),
    }
}

/// Measures the loss on a text, on token ids or on held-out data, and writes a proof of it.
fn prove_loss(args: &EvalArgs, device: Device, file: &Path) -> Result<()> {
    let any = AnyModel::open_for_proof(&args.source)?;
    let (context, loaded) = (
        any.learned_context().unwrap_or(any.loaded.architecture.context()),
        any.loaded,
    );
    let (source, texts) = match args.name_a_text() {
        true => {
            let tokens = args.tokens(args.file.as_deref(), &loaded.vocabulary)?;
            let texts = windows(&tokens, context).map(<[u32]>::to_vec);
            (Hash::default(), texts.collect())
        }
        false => held_out_texts(args, &loaded)?,
    };
    let inputs = texts.into_iter().map(Input::Text).collect();
    let (evaluation, written) = prove(args, device, file, loaded, source, inputs)?;
    if args.json {
        let Total::Loss(loss) = evaluation.total else {
            unreachable!("texts add up to a loss")
        };
        return print_json(&json!({
            "loss": loss, "perplexity": loss.exp(), "sequences": evaluation.count, "root": evaluation.root, "proof": written.report(),
        }));
    }
    println!("{} on {}", evaluation.total, count(evaluation.count as u64, "text"));
    eprintln!("{written}");
    Ok(())
}

/// Returns the held-out sequences to read, and the root of the data that they come from.
fn held_out_texts(args: &EvalArgs, model: &LoadedModel) -> Result<(Hash, Vec<Vec<u32>>)> {
    let texts = open_ended::held_out(&args.source, &model.vocabulary, args.sequences)?;
    Ok((text_root(&slots::find(&args.source.dir)?)?, texts))
}

/// Evaluates `inputs` and writes the proof.
///
/// # Errors
/// The model cannot read the inputs (exit code 2), or a likelihood is not a finite number.
fn prove(
    args: &EvalArgs,
    device: Device,
    file: &Path,
    loaded: LoadedModel,
    source: Hash,
    inputs: Vec<Input>,
) -> Result<(Evaluation, Written)> {
    let identity = loaded.identity()?;
    let loaded = loaded.for_tokens(inputs.iter().map(Input::tokens).max().unwrap_or(0));
    let (model, _) = AnyModel::from(loaded).into_model(device)?;
    let scores = Input::all_scores(&model, &inputs, Precision::Fp32).map_err(usage)?;
    if let Some(item) = scores
        .iter()
        .position(|scores| !scores.iter().all(|score| score.is_finite()))
    {
        bail!(
            "the likelihood of item {} is not a finite number; the model's parameters are broken",
            item + 1
        );
    }
    let items = inputs.into_iter().zip(scores);
    let evaluation = Evaluation::new(source, items.map(|(input, scores)| Item { input, scores }).collect());
    let opened = match args.open {
        Some(open) => evaluation.opened(open as usize),
        None => evaluation,
    };
    let statement = Statement::Evaluation(opened);
    let written = proof::write(file, &identity, &statement, &args.source)?;
    match statement {
        Statement::Evaluation(evaluation) => Ok((evaluation, written)),
        _ => unreachable!("an evaluation was made"),
    }
}

/// Measures the loss on the text that the run keeps for evaluation.
fn held_out(args: &EvalArgs, device: Device) -> Result<()> {
    open_ended::must_name_peer(&args.source)?;
    let any = AnyModel::unread(&args.source)?;
    let texts = open_ended::held_out(&args.source, &any.loaded.vocabulary, args.sequences)?;
    let longest = texts.iter().map(Vec::len).max().unwrap_or(0);
    let any = any
        .reaching(&args.source, longest.saturating_sub(1))?
        .within_learned_context();
    let speaker = Speaker::of(any, device)?;
    let (HeldOut { loss, bits_per_byte }, sequences) = (speaker.loss(&texts)?, texts.len());
    let round = speaker.version.map(|version| version.round);
    if args.json {
        return print_json(
            &json!({"loss": loss, "perplexity": loss.exp(), "bits_per_byte": bits_per_byte, "sequences": sequences, "round": round}),
        );
    }
    println!(
        "loss {loss:.4} nats per token (perplexity {:.2}, {bits_per_byte:.4} bits per byte) on {sequences} held-out sequences",
        loss.exp()
    );
    Ok(())
}

/// Measures the loss on the text that the arguments name, and shows what the model expects next.
fn on_text(args: &EvalArgs, file: Option<&Path>, device: Device) -> Result<()> {
    let any = AnyModel::unread(&args.source)?;
    let tokens = args.tokens(file, &any.loaded.vocabulary)?;
    if tokens.is_empty() {
        return Err(usage("eval: the text is empty; give at least one token"));
    }
    let any = any.reaching(&args.source, tokens.len())?;
    let any = match args.logits {
        true => any.in_one_pass(tokens.len(), "--logits"),
        false => any.within_learned_context(),
    };
    let context = any.loaded.architecture.context();
    let is_long = tokens.len() > context;
    if args.logits && is_long {
        let found = tokens.len();
        return Err(usage(format!(
            "--logits: the text has {found} tokens, but the model reads {context} at once; shorten the text, or leave out --logits"
        )));
    }
    let any = any.for_tokens(tokens.len());
    let (model, loaded) = any.into_model(device)?;
    let reading = read(&model, &tokens).map_err(usage)?;
    let next: Vec<Next> = likeliest(&reading.next, args.top)
        .into_iter()
        .map(|(id, logit, probability)| Next {
            id,
            logit,
            probability,
            text: loaded.vocabulary.decode(&[id]),
        })
        .collect();
    if args.json {
        let mut report = report(&tokens, &reading, &loaded.vocabulary, &next);
        if args.logits {
            let read = prefill(&model, &tokens, Precision::Fp32, 1)?;
            report["logits"] = json!(read.scores(0..tokens.len()));
        }
        return print_json(&report);
    }
    print!("{}", count(tokens.len() as u64, "token"));
    if is_long {
        print!(" in windows of {context}");
    }
    if let Some(loss) = reading.loss {
        print!(", loss {loss:.4} nats per token (perplexity {:.2}", loss.exp());
        if let Some(bits) = bits_of(&loaded.vocabulary, &tokens, loss) {
            print!(", {bits:.4} bits per byte");
        }
        print!(")");
    }
    println!();
    if !next.is_empty() {
        println!("Most likely next tokens:\n      id     score     share  text");
    }
    for one in next {
        let text = one.text.map(|text| format!("{text:?}")).unwrap_or_default();
        println!(
            "{:>8}  {:>8.3}  {:>6.2}%  {text}",
            one.id,
            one.logit,
            100.0 * one.probability
        );
    }
    if let Vocabulary::None(why) = &loaded.vocabulary {
        println!("The model has no vocabulary, so only token ids are shown: {why}");
    }
    Ok(())
}

/// A likely next token.
#[derive(Serialize)]
struct Next {
    id: u32,
    text: Option<String>,
    logit: f32,
    probability: f64,
}

/// Returns the loss in bits per byte of text, or `None` without a vocabulary. The first token is not predicted, so it does not count.
fn bits_of(vocabulary: &Vocabulary, tokens: &[u32], loss: f64) -> Option<f64> {
    let predicted = tokens.get(1..)?;
    let bytes = vocabulary.known()?.text_len(predicted.iter().copied());
    Some(bits_per_byte(loss, predicted.len(), bytes))
}

fn report(tokens: &[u32], reading: &Reading, vocabulary: &Vocabulary, next: &[Next]) -> Value {
    let mut report =
        json!({"ids": tokens, "loss": reading.loss, "perplexity": reading.loss.map(f64::exp), "next": next});
    if let Some(bits) = reading.loss.and_then(|loss| bits_of(vocabulary, tokens, loss)) {
        report["bits_per_byte"] = json!(bits);
    }
    report
}

/// Returns the `count` most likely tokens as (token, logit, probability). `scores` are the logits of all tokens.
fn likeliest(scores: &[f32], count: usize) -> Vec<(u32, f32, f64)> {
    let mut order: Vec<u32> = (0..scores.len() as u32).collect();
    order.sort_by(|&a, &b| scores[b as usize].total_cmp(&scores[a as usize]));
    let best = order.first().map_or(0.0, |&id| f64::from(scores[id as usize]));
    let weight = |score: f32| (f64::from(score) - best).exp();
    let total: f64 = scores.iter().map(|&score| weight(score)).sum();
    let entry = |id: u32| (id, scores[id as usize], weight(scores[id as usize]) / total);
    order.into_iter().take(count).map(entry).collect()
}

/// Answers every question of a file, and writes a proof of it.
fn prove_answers(args: &EvalArgs, device: Device, file: &Path, source: Hash, proof: &Path) -> Result<()> {
    let any = AnyModel::open_for_proof(&args.source)?;
    let task = Task::read(file, &any.loaded.vocabulary, &args.chat)?.ignoring(&args.ignore_fields, file)?;
    // A proof does not name the learned context, so its questions stay whole.
    let read = task.longest().saturating_sub(1).min(any.loaded.architecture.context());
    let any = any.in_one_pass(read, "--prove");
    let (benchmark, items, loaded) = (task.benchmark, task.provable()?, any.loaded);
    let chance = items.iter().map(|item| 1.0 / item.choices.len() as f64).sum();
    let round = loaded.version.map(|version| version.round);
    let inputs = items.into_iter().map(Input::Question).collect();
    let (evaluation, written) = prove(args, device, proof, loaded, source, inputs)?;
    let Total::Right(right, right_by_length) = evaluation.total else {
        unreachable!("questions add up to right answers")
    };
    let result = Answers {
        questions: evaluation.count,
        right: right as usize,
        right_by_length: right_by_length as usize,
        chance,
        benchmark,
    };
    if args.json {
        let mut report = result.report();
        report["round"] = json!(round);
        report["root"] = json!(evaluation.root);
        report["proof"] = written.report();
        return print_json(&report);
    }
    println!("{result}");
    eprintln!("{written}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_likeliest_come_first_with_their_share() {
        let found = likeliest(&[0.0, 2.0, 1.0], 2);
        assert_eq!((found[0].0, found[1].0, found.len()), (1, 2, 2));
        let total = 1.0 + 1.0_f64.exp() + 2.0_f64.exp();
        assert!((found[0].2 - 2.0_f64.exp() / total).abs() < 1e-12);
    }
}
