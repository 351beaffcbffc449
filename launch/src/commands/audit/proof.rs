//! Proof files: `generate --prove` and `eval --prove` write them, and `murmur audit FILE` recomputes what they claim.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use clap::Args;
use coordinatorless::types::{Hash, PeerId};
use datasets::{NO_LOSS, token_id};
use gradient_verify::proof::evaluation::{Evaluation, Input, Item, Kind, Tolerance, Total};
use gradient_verify::proof::inference::{Bounds, Inference};
use gradient_verify::proof::score::Score;
use gradient_verify::proof::{Identity, MAX_BYTES, Proof, ProofError, Statement, encode};
use observer::accuracy::Accuracy;
use observer::output::file::FileKind;
use observer::output::{count, print_json, usage};
use observer::peer_dir::PeerDir;
use serde_json::{Value, json};
use tch::Device;
use trainer::eval::MultipleChoice;

use super::score::{claimed_task, difference, flaw_of_score};
use crate::chat::ChatArgs;
use crate::commands::questions::open_ended::{Asking, OpenEnded};
use crate::commands::questions::sources::{Source, one_source};
use crate::commands::questions::{Task, plain};
use crate::device::{ComputeArgs, is_pipe, model_for_inference};
use crate::model::source::{AnyModel, LoadedModel, ModelArgs};
use crate::model::vocabulary::Vocabulary;
use crate::peer_files::{held_out_sample, text_root};
use crate::scoring::Scorer;

#[derive(Debug, Args)]
pub struct ProofArgs {
    /// The proof must be about a continuation of exactly this text, or an answer to it.
    #[arg(long, value_name = "TEXT", help_heading = "For a proof of `generate`")]
    prompt: Option<String>,

    /// Recompute this many items.
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = "For a proof of `eval`")]
    sample: u32,
    /// Choose the items by these words, so that others can repeat the check [default: random words, shown in the result].
    #[arg(long, value_name = "WORDS", help_heading = "For a proof of `eval`")]
    seed: Option<String>,
    /// Compare the questions with those of this file or benchmark.
    #[arg(long, value_name = "FILE", help_heading = "For a proof of `eval`")]
    tasks: Option<PathBuf>,
    /// Read the field `label` of --tasks as `eval --label` has.
    #[arg(
        long,
        value_name = "class|verdict",
        requires = "tasks",
        help_heading = "For a proof of `eval`"
    )]
    label: Option<datasets::Label>,
    #[command(flatten)]
    chat: ChatArgs,
}

impl ProofArgs {
    fn seed(&self) -> String {
        self.seed
            .clone()
            .unwrap_or_else(|| format!("{:016x}", rand::random::<u64>()))
    }

    /// Returns the task of `--tasks`, with its name.
    ///
    /// # Errors
    /// Its file has another hash than the `expected` one of a proof (exit code 2).
    fn source(&self, expected: Hash) -> Result<Option<(String, Source)>> {
        let Some((name, source)) = self.tasks.as_deref().map(one_source).transpose()? else {
            return Ok(None);
        };
        match source.hash()? {
            found if found == expected => Ok(Some((name, source))),
            found => Err(usage(format!(
                "--tasks {name}: the proof was made with another file: expected the hash {expected}, found {found}"
            ))),
        }
    }
}

/// Maximum number of characters to show of a text.
const SHOWN: usize = 60;

const PROOF_FILE: FileKind = FileKind {
    name: "proof",
    matches: |start| !matches!(Proof::decode(start), Err(ProofError::Magic { .. })),
};

struct Outcome {
    holds: bool,
    /// The reason, in a sentence.
    why: String,
    /// Lines to print before the reason.
    lines: Vec<String>,
    /// The content of `lines` as a JSON object.
    report: Value,
}

/// Checks a proof against the model that the arguments name.
///
/// # Errors
/// The proof does not hold (exit code 1); the file is not a proof, or it is about another model (exit code 2).
pub fn run(file: &Path, args: &ProofArgs, source: &ModelArgs, compute: &ComputeArgs, json: bool) -> Result<()> {
    let proof = read(file)?;
    compute.run(|device, can_repeat| {
        *can_repeat &= !args.tasks.as_deref().is_some_and(is_pipe);
        check((&proof, file), args, source, device, json)
    })
}

fn check(
    (proof, file): (&Proof, &Path),
    args: &ProofArgs,
    source: &ModelArgs,
    device: Device,
    json: bool,
) -> Result<()> {
    let any = AnyModel::open_for_proof(source)?;
    let context = any.learned_context().unwrap_or(any.loaded.architecture.context());
    let mut loaded = any.loaded;
    let is_gguf = source.model.as_ref().is_some_and(|path| path.is_file());
    if is_gguf && !loaded.vocabulary.has_hash(proof.model.tokenizer) {
        loaded.vocabulary = loaded.vocabulary.as_released(true);
    }
    let mut identity = loaded.identity()?;
    if loaded.vocabulary.has_hash(proof.model.tokenizer) {
        identity.tokenizer = proof.model.tokenizer;
    }
    if let Some(differs) = proof.model.differs_from(&identity) {
        return Err(usage(format!(
            "{} is about another model than the one given: {differs}; name the right one with --dir or --model",
            file.display()
        )));
    }
    let outcome = match &proof.statement {
        Statement::Inference(inference) => of_inference(args, device, inference, loaded)?,
        Statement::Evaluation(evaluation) => of_evaluation(args, source, device, evaluation, loaded)?,
        Statement::Score(score) => of_score(args, source, device, score, loaded, context)?,
    };
    print_outcome(proof, &outcome, json)?;
    if outcome.holds {
        return Ok(());
    }
    Err(anyhow!("the proof does not hold"))
}

fn print_outcome(proof: &Proof, outcome: &Outcome, json: bool) -> Result<()> {
    if json {
        let mut report = outcome.report.clone();
        report["holds"] = json!(outcome.holds);
        report["why"] = json!(outcome.why);
        report["signer"] = json!(proof.signer);
        report["model_root"] = json!(proof.model.model_root);
        report["round"] = json!(proof.model.round.map(|(_, round)| round));
        return print_json(&report);
    }
    let signed = match proof.signer {
        Some(signer) => format!("signed by peer {signer}"),
        None => "not signed".to_owned(),
    };
    println!("{}, {signed}", describe(&proof.model));
    for line in &outcome.lines {
        println!("  {line}");
    }
    let verdict = if outcome.holds { "holds" } else { "does not hold" };
    println!("{verdict}: {}", outcome.why);
    Ok(())
}

fn describe(model: &Identity) -> String {
    let root = model.model_root.short();
    match model.round {
        Some((_, round)) => format!("by the model after round {round} (root {root})"),
        None => format!("by the model with root {root}"),
    }
}

fn of_inference(args: &ProofArgs, device: Device, inference: &Inference, loaded: LoadedModel) -> Result<Outcome> {
    let (prompt, answer, options) = (&inference.prompt, &inference.answer, &inference.options);
    let lines = vec![
        format!(
            "prompt: {}, {}",
            count(prompt.len() as u64, "token"),
            shown(&loaded.vocabulary, prompt)
        ),
        format!(
            "answer: {}, {}",
            count(answer.len() as u64, "token"),
            shown(&loaded.vocabulary, answer)
        ),
        format!(
            "drawn at temperature {}, top-k {}, top-p {}, repetition penalty {}, seed {}",
            options.temperature, options.top_k, options.top_p, options.repetition_penalty, options.seed
        ),
    ];
    let mut report = json!({
        "kind": "inference", "prompt_ids": prompt, "ids": answer, "prompt": loaded.vocabulary.decode(prompt),
        "text": loaded.vocabulary.decode(answer), "temperature": options.temperature, "top_k": options.top_k, "top_p": options.top_p,
        "repetition_penalty": options.repetition_penalty, "seed": options.seed, "fingerprint_bytes": inference.fingerprint_bytes(),
    });
    let refused = |why: String, lines: Vec<String>, report: Value| Outcome {
        holds: false,
        why,
        lines,
        report,
    };
    if let Some(asked) = &args.prompt {
        // Unless an option says otherwise, the text may also have been a question.
        let may_be_plain = args.chat.chat != Some(true) && args.chat.system.is_none();
        let chat = args.chat.chat_or(true, &loaded.vocabulary);
        let question = match chat.and_then(|chat| chat.map(|chat| chat.question(None, asked)).transpose()) {
            Err(_) if may_be_plain => None,
            question => question?,
        };
        let asked = loaded.vocabulary.encode(asked)?;
        if question.as_ref() != Some(prompt) && !(may_be_plain && asked == *prompt) {
            let why = format!(
                "the proof continues another text than that of --prompt, which has {}",
                count(asked.len() as u64, "token")
            );
            return Ok(refused(why, lines, report));
        }
    }
    let loaded = loaded.for_tokens(prompt.len() + answer.len());
    let mut model = loaded.writer(device)?;
    model.load_flat(&loaded.params)?;
    let bounds = Bounds::default();
    let mut checked = inference.check(&model, &bounds);
    let has_padding = !loaded
        .vocabulary
        .ids_without_text(loaded.architecture.vocab_size())
        .is_empty();
    if has_padding && !checked.as_ref().is_ok_and(|found| found.holds()) {
        // The release of protocol 8 also drew the token ids that have no text.
        model.exclude(Vec::new());
        checked = inference
            .check(&model, &bounds)
            .ok()
            .filter(|found| found.holds())
            .map_or(checked, Ok);
    }
    let found = match checked {
        Ok(found) => found,
        Err(error) => return Ok(refused(error.to_string(), lines, report)),
    };
    let (worst, (slack, token)) = (found.worst(), found.slack);
    report["fingerprints"] = json!({
        "count": found.spans.len(), "off": found.spans_off(), "exponents": worst.exponents, "mean": worst.mean, "median": worst.median,
        "overall": found.overall(),
    });
    report["tokens"] = json!({
        "count": found.tokens, "off": found.tokens_off, "first_off": found.token,
        "slack": slack.is_finite().then_some(slack), "slack_at": token,
    });
    report["bounds"] = json!({
        "exponents": bounds.exponents, "mean": bounds.mean, "median": bounds.median, "overall": bounds.overall, "slack": bounds.slack,
    });
    let mut lines = lines;
    lines.push(format!(
        "fingerprints: at most {} of {} exponents differ; the other values differ by {:.4} units on average ({} allowed)",
        worst.exponents,
        worst.compared,
        found.overall(),
        bounds.overall
    ));
    lines.push(format!(
        "tokens: chosen with a deviation of at most {slack:.1e} ({:.0e} allowed)",
        bounds.slack
    ));
    Ok(Outcome {
        holds: found.holds(),
        why: found.explain(),
        lines,
        report,
    })
}

fn of_evaluation(
    args: &ProofArgs,
    source: &ModelArgs,
    device: Device,
    evaluation: &Evaluation,
    loaded: LoadedModel,
) -> Result<Outcome> {
    let there = evaluation.items();
    let (known, benchmark) = inputs(args, source, evaluation, &loaded)?;
    let seed = args.seed();
    let loaded = loaded.for_tokens(there.iter().map(|(_, item)| item.input.tokens()).max().unwrap_or(0));
    let mut model = model_for_inference(loaded.architecture.decoder()?, device)?;
    model.load_flat(&loaded.params)?;
    let tolerance = Tolerance::default();
    let found = evaluation.check(
        &model,
        args.sample as usize,
        seed.as_bytes(),
        known.as_deref(),
        &tolerance,
    );
    let (what, total) = match evaluation.total {
        Total::Loss(loss) => ("text", json!({"loss": loss})),
        Total::Right(right, by_length) => ("question", json!({"right": right, "right_a_byte": by_length})),
    };
    let compared = match found.inputs_compared {
        true => "the texts in the file are those of the run or of --tasks",
        false => "the texts in the file were not compared with their source, which is not known here",
    };
    let lines = vec![
        format!(
            "claims {} on {}; the file contains {} of them",
            evaluation.total,
            count(evaluation.count as u64, what),
            there.len()
        ),
        compared.to_owned(),
        match found.added_up {
            true => format!(
                "{} recomputed; to repeat the check: --seed {seed} --sample {}",
                found.checked.len(),
                args.sample
            ),
            false => format!("{} recomputed: all that the file contains", found.checked.len()),
        },
        format!(
            "their log likelihoods, divided by the square root of the number of tokens, differ by at most {:.1e} ({:.0e} allowed), and by {:.1e} on average ({:.0e} allowed)",
            found.largest, tolerance.one, found.mean, tolerance.mean
        ),
    ];
    let report = json!({
        "kind": "evaluation", "total": total, "items": evaluation.count, "in_file": there.len(), "root": evaluation.root,
        "source": evaluation.source, "seed": seed, "checked": found.checked, "largest": found.largest, "mean": found.mean,
        "added_up": found.added_up, "inputs_compared": found.inputs_compared, "benchmark": benchmark,
        "tolerance": {"one": tolerance.one, "mean": tolerance.mean},
    });
    Ok(Outcome {
        holds: found.holds(),
        why: found.explain(evaluation.count),
        lines,
        report,
    })
}

/// `context` is the most tokens that the model has learned to read.
fn of_score(
    args: &ProofArgs,
    model: &ModelArgs,
    device: Device,
    score: &Score,
    loaded: LoadedModel,
    context: usize,
) -> Result<Outcome> {
    let claimed = claimed_task(score, loaded.vocabulary.required()?.for_conversations())?;
    let asking = Asking {
        model,
        vocabulary: &loaded.vocabulary,
        context,
        chat: &args.chat,
        label: args
            .label
            .or(matches!(claimed.scorer, Scorer::First(_)).then_some(datasets::Label::Verdict)),
        scorer: Some(claimed.scorer.clone()),
        max_tokens: Some(claimed.max_tokens),
        limit: usize::MAX,
    };
    let source = args
        .source(score.source)?
        .map(|(name, source)| asking.read(&name, &source));
    let known = match source.transpose()? {
        Some(OpenEnded::Scored(task)) => Some(*task),
        _ => None,
    };
    let flaw = flaw_of_score(score, &claimed, loaded.vocabulary.required()?.for_conversations());
    let flaw = flaw.or_else(|| difference(&claimed, known.as_ref()?));
    let loaded = loaded.for_tokens(claimed.longest());
    let mut writer = loaded.writer(device)?;
    writer.load_flat(&loaded.params)?;
    let (seed, sample) = (args.seed(), args.sample);
    let found = score.check(&writer, sample as usize, seed.as_bytes(), &Bounds::default());
    let unwritten = |(index, why)| format!("the model did not write answer {}: {why}", index + 1);
    let flaw = found.flaw.map(unwritten).or(flaw);

    let (right, questions) = (score.right, score.answers.len());
    let of_source = known.map(|task| task.questions.len() as u64 + task.left_out.total());
    let lines = vec![
        format!(
            "claims {}, by the scorer {:?}, with answers of up to {}",
            Accuracy { right, questions },
            score.scorer,
            count(score.max_tokens as u64, "token")
        ),
        match of_source {
            Some(all) => format!("--tasks has {all} questions, and the proof was compared with the first {questions} that this scorer fits"),
            None => {
                "the questions, their expected answers and the end tokens were not compared with their source; name it with --tasks"
                    .to_owned()
            }
        },
        format!(
            "{} recomputed; to repeat the check: --seed {seed} --sample {sample}",
            found.checked.len()
        ),
    ];
    let report = json!({
        "kind": "score", "total": {"right": right}, "items": questions, "scorer": score.scorer, "max_tokens": score.max_tokens,
        "source": score.source, "in_source": of_source, "inputs_compared": of_source.is_some(), "seed": seed, "checked": found.checked,
    });
    Ok(Outcome {
        holds: flaw.is_none(),
        why: flaw
            .unwrap_or_else(|| "the answers give this score, and the model wrote all that were recomputed".to_owned()),
        lines,
        report,
    })
}

/// Returns the inputs that an evaluation should have, if they are known: the questions of `--tasks`, or the held-out text of the peer's run.
/// Also returns the benchmark whose prompts the proof has.
///
/// # Errors
/// `--tasks` names another file than the proof (exit code 2).
fn inputs(
    args: &ProofArgs,
    source: &ModelArgs,
    evaluation: &Evaluation,
    loaded: &LoadedModel,
) -> Result<(Option<Vec<Input>>, Option<&'static str>)> {
    if let Some((name, source)) = args.source(evaluation.source)? {
        let Source::Choices(file) = &source else {
            return Err(usage(format!(
                "--tasks {name}: the proof is not about written answers; leave the option out"
            )));
        };
        let as_inputs = |items: Vec<MultipleChoice>| items.into_iter().map(Input::Question).collect::<Vec<_>>();
        let fits = |inputs: &[Input]| {
            let mut items = evaluation.items().into_iter();
            items.all(|(at, item)| inputs.get(at) == Some(&item.input))
        };
        let task = Task::read(file, &loaded.vocabulary, &args.chat);
        let benchmark = task.as_ref().ok().and_then(|task| task.benchmark);
        let today = task.and_then(Task::provable).map(as_inputs);
        if today.as_deref().is_ok_and(fits) {
            return Ok((Some(today?), benchmark));
        }
        // Releases turned some questions into other tokens.
        let released = loaded.vocabulary.as_released(false);
        let readers = [plain::read_as_protocol_8, plain::read_as_protocol_15, plain::read].into_iter();
        let readers = readers.zip([&released, &released, &loaded.vocabulary]);
        let mut earlier = readers.filter_map(|(read, vocabulary)| read(file, vocabulary).map(as_inputs).ok());
        let earlier = earlier.find(|inputs| fits(inputs));
        if let Some(name) = benchmark.filter(|_| earlier.is_some()) {
            tracing::warn!(
                "the proof's questions lack the prompts of {name}, so its score cannot be compared with published ones"
            );
        }
        return Ok((Some(earlier.map_or(today, Ok)?), None));
    }
    if source.model.is_some() || evaluation.kind() != Kind::Loss {
        return Ok((None, None));
    }
    let dir = source.dir.find()?;
    if text_root(&dir)? != evaluation.source {
        return Ok((None, None));
    }
    let texts = held_out_sample(&dir, evaluation.count as u64)?;
    // A stored proof may cover every token of packed conversations, without their marks.
    let is_marked =
        |item: &Item| matches!(&item.input, Input::Text(text) if text.iter().any(|token| token & NO_LOSS != 0));
    let has_marks = evaluation.items().into_iter().any(|(_, item)| is_marked(item));
    let as_proven = |text: Vec<u32>| match has_marks {
        true => Input::Text(text),
        false => Input::Text(text.into_iter().map(token_id).collect()),
    };
    Ok((Some(texts.into_iter().map(as_proven).collect()), None))
}

/// Returns the beginning of a text in quotes or, if the model has no vocabulary, the first token ids.
fn shown(vocabulary: &Vocabulary, tokens: &[u32]) -> String {
    let cut = |text: String| match text.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    };
    match vocabulary.decode(tokens) {
        Some(text) => format!("{:?}", cut(text)),
        None => cut(tokens.iter().map(u32::to_string).collect::<Vec<_>>().join(",")),
    }
}

/// A proof file that was written.
pub struct Written {
    pub file: PathBuf,
    pub bytes: usize,
    pub signer: Option<PeerId>,
}

impl Written {
    /// Returns the file, its size and its signer as JSON.
    pub fn report(&self) -> Value {
        json!({"file": self.file.to_string_lossy(), "bytes": self.bytes, "signer": self.signer})
    }
}

impl fmt::Display for Written {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let signed = match self.signer {
            Some(signer) => format!("signed by peer {}", signer.short()),
            None => "not signed".to_owned(),
        };
        let (file, bytes) = (self.file.display(), self.bytes);
        write!(f, "The proof is in {file}: {bytes} bytes, {signed}")
    }
}

/// Checks the value of `--prove` before the work begins.
///
/// # Errors
/// A proof would overwrite another kind of file (exit code 2).
pub fn must_be_writable(file: Option<&Path>) -> Result<()> {
    file.map_or(Ok(()), |file| PROOF_FILE.must_be_replaceable(file))
}

/// Writes a proof. If the model is a peer's, the peer signs it with its key.
///
/// # Errors
/// `file` is something else than a proof (exit code 2), the disk fails, or the key file is damaged.
pub fn write(file: &Path, model: &Identity, statement: &Statement, source: &ModelArgs) -> Result<Written> {
    let keys = match source.model {
        Some(_) => None,
        None => Some(PeerDir::find(source.dir.dir.as_deref())?.key()?),
    };
    let bytes = encode(model, statement, keys.as_ref());
    PROOF_FILE.write(file, &bytes)?;
    Ok(Written {
        file: file.to_owned(),
        bytes: bytes.len(),
        signer: keys.map(|keys| keys.id()),
    })
}

/// # Errors
/// The file is missing or not a proof (exit code 2), or its signature is wrong (exit code 1).
pub fn read(file: &Path) -> Result<Proof> {
    let cannot = |error: std::io::Error| usage(format!("cannot read {}: {error}", file.display()));
    let mut bytes = Vec::new();
    let opened = File::open(file).map_err(cannot)?;
    opened.take(MAX_BYTES + 1).read_to_end(&mut bytes).map_err(cannot)?;
    Proof::decode(&bytes).map_err(|error| match error {
        ProofError::Signature { .. } => anyhow!("{}: {error}", file.display()),
        error => usage(format!("{}: {error}", file.display())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_cut_between_characters() {
        let vocabulary = Vocabulary::Known(datasets::Vocabulary::bytes());
        let tokens = vocabulary.encode(&"é".repeat(70)).unwrap();
        assert_eq!(shown(&vocabulary, &tokens), format!("{:?}", "é".repeat(60) + "…"));
        assert_eq!(shown(&Vocabulary::None(String::new()), &[7, 8]), "7,8");
    }
}
