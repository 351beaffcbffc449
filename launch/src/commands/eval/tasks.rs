//! `murmur eval --tasks`: reads all tasks, lets the model answer them, and prints the results.

use std::path::Path;

use anyhow::Result;
use coordinatorless::notice::printable;
use gradient_verify::proof::Statement;
use observer::output::{print_json, usage};
use serde_json::{Value, json};
use tch::Device;
use trainer::eval::HeldOut;
use trainer::model::Model;

use super::answers::Answers;
use super::args::EvalArgs;
use super::written::{ANSWERS_FILE, WrittenAnswers, left_out_in_words, shortened_in_words};
use crate::commands::audit::{self, proof};
use crate::commands::questions::Task;
use crate::commands::questions::open_ended::{Asking, OpenEnded};
use crate::commands::questions::sources::{Source, sources};
use crate::model::source::{AnyModel, LoadedModel};

const PROSE: &str = "The expected answers are free text, so no scorer can tell whether another answer is right. \
    If one part of them counts, name it with --pattern or --scorer";

enum AnyTask {
    Choices(Task),
    OpenEnded(OpenEnded),
}

/// The result of one task.
struct Outcome {
    text: String,
    report: Value,
    /// The lines for `--answers`.
    answers: String,
}

impl AnyTask {
    fn read(args: &EvalArgs, any: &AnyModel, name: &str, source: &Source) -> Result<Self> {
        Ok(match source {
            Source::Choices(file) => {
                let task = Task::read(file, &any.loaded.vocabulary, &args.chat)?;
                Self::Choices(task.ignoring(&args.ignore_fields, file)?.within(any.learned_context()))
            }
            _ => Self::OpenEnded(asking(args, any)?.read(name, source)?),
        })
    }

    fn longest(&self) -> usize {
        match self {
            Self::Choices(task) => task.longest(),
            Self::OpenEnded(OpenEnded::Scored(task)) => task.longest(),
            Self::OpenEnded(OpenEnded::Prose(sequences, _)) => sequences.iter().map(Vec::len).max().unwrap_or(0),
        }
    }

    fn run(&self, args: &EvalArgs, name: &str, model: &mut Model, loaded: &LoadedModel) -> Result<Outcome> {
        let (text, report, answers) = match self {
            Self::Choices(task) => {
                let (result, likelihoods) = Answers::of(model, name, task)?;
                let mut report = result.report();
                if args.logits {
                    report["log_likelihoods"] = json!(likelihoods);
                }
                report["shortened"] = json!(task.shortened);
                (
                    format!("{result}{}", shortened_in_words(task.shortened)),
                    report,
                    String::new(),
                )
            }
            Self::OpenEnded(OpenEnded::Scored(task)) => {
                model.exclude(loaded.vocabulary.ids_without_text(loaded.architecture.vocab_size()));
                let written = WrittenAnswers::of(model, &loaded.vocabulary, name, task)?;
                model.exclude(Vec::new());
                (written.to_string(), written.report(), written.lines(name))
            }
            Self::OpenEnded(OpenEnded::Prose(sequences, left_out)) => {
                let found = HeldOut::measure(model, sequences, loaded.vocabulary.required()?);
                let HeldOut { loss, bits_per_byte } = found.map_err(usage)?;
                let text = format!(
                    "loss {loss:.4} nats per token (perplexity {:.2}){}\n{PROSE}.",
                    loss.exp(),
                    left_out_in_words(left_out)
                );
                let report = json!({"loss": loss, "perplexity": loss.exp(), "bits_per_byte": bits_per_byte, "scorer": null, "why": PROSE,
                    "left_out": left_out.total(), "left_out_reasons": left_out});
                (text, report, String::new())
            }
        };
        Ok(Outcome { text, report, answers })
    }
}

fn asking<'a>(args: &'a EvalArgs, any: &'a AnyModel) -> Result<Asking<'a>> {
    Ok(Asking {
        model: &args.source,
        vocabulary: &any.loaded.vocabulary,
        context: any.learned_context().unwrap_or(any.longest_context()),
        chat: &args.chat,
        label: args.label,
        scorer: args.scoring.scorer()?,
        max_tokens: args.scoring.max_tokens.map(|tokens| tokens as usize),
        limit: args.scoring.limit.map_or(usize::MAX, |limit| limit as usize),
    })
}

/// Refuses the options for written answers if all tasks have choices.
pub(super) fn must_fit<'a>(args: &EvalArgs, mut sources: impl Iterator<Item = &'a Source>) -> Result<()> {
    if (args.scoring.is_given() || args.answers.is_some()) && sources.all(|one| matches!(one, Source::Choices(_))) {
        return Err(usage(
            "--scorer, --pattern, --max-tokens, --limit and --answers are for answers that the model writes, but these questions have choices; leave the option out",
        ));
    }
    Ok(())
}

/// Answers the questions of all tasks. Reads all of them first, so that a bad file does not end hours of work.
pub(super) fn answer(args: &EvalArgs, device: Device, given: &Path, can_repeat: &mut bool) -> Result<()> {
    let sources = sources(given)?;
    let any = AnyModel::unread(&args.source)?;
    let read = |(name, source): &(String, Source)| AnyTask::read(args, &any, name, source);
    let tasks: Vec<AnyTask> = sources.iter().map(read).collect::<Result<_>>()?;
    must_fit(args, sources.iter().map(|(_, source)| source))?;
    let longest = tasks.iter().map(AnyTask::longest).max().unwrap_or(0);
    let any = any.reaching(&args.source, longest)?.for_tokens(longest);
    let (mut model, loaded) = any.into_model(device)?;
    let (mut reports, mut answers) = (Vec::new(), String::new());
    for ((name, _), task) in sources.iter().zip(&tasks) {
        let mut outcome = task.run(args, name, &mut model, &loaded)?;
        outcome.report["task"] = json!(name);
        outcome.report["round"] = json!(loaded.version.map(|version| version.round));
        reports.push(outcome.report);
        answers += &outcome.answers;
        *can_repeat &= args.json;
        match (args.json, tasks.len()) {
            (true, _) => {}
            (false, 1) => println!("{}", outcome.text),
            (false, _) => println!("{}: {}", printable(name), outcome.text),
        }
    }
    write_answers(args, &answers)?;
    match &reports[..] {
        _ if !args.json => Ok(()),
        [only] => print_json(only),
        all => print_json(&json!({"tasks": all})),
    }
}

fn write_answers(args: &EvalArgs, lines: &str) -> Result<()> {
    match &args.answers {
        Some(file) if lines.is_empty() => {
            tracing::warn!("the model wrote no answer, so {} is not written", file.display())
        }
        Some(file) => ANSWERS_FILE.write(file, lines.as_bytes())?,
        None => {}
    }
    Ok(())
}

/// Lets the model write the answers of one task, and writes a proof of their score.
pub(super) fn prove(args: &EvalArgs, device: Device, name: &str, source: &Source, file: &Path) -> Result<()> {
    if args.open.is_some() {
        return Err(usage(
            "--open: a proof of written answers has all of them; make it smaller with --limit",
        ));
    }
    let any = AnyModel::open_for_proof(&args.source)?;
    let OpenEnded::Scored(task) = asking(args, &any)?.read(name, source)? else {
        return Err(usage(format!("--prove: there is no score to prove. {PROSE}")));
    };
    let identity = any.loaded.identity()?;
    let (mut model, loaded) = any.for_tokens(task.longest()).into_model(device)?;
    model.exclude(loaded.vocabulary.ids_without_text(loaded.architecture.vocab_size()));
    let written = WrittenAnswers::of(&model, &loaded.vocabulary, name, &task)?;
    let statement = audit::score::statement(&model, source.hash()?, &task, &written.answers)?;
    let proof = proof::write(file, &identity, &Statement::Score(statement), &args.source)?;
    write_answers(args, &written.lines(name))?;
    if args.json {
        let mut report = written.report();
        report["round"] = json!(loaded.version.map(|version| version.round));
        report["proof"] = proof.report();
        return print_json(&report);
    }
    println!("{written}");
    eprintln!("{proof}");
    Ok(())
}
