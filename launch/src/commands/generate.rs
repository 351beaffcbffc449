//! `murmur generate`.

mod prompts;

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use datasets::Dataset;
use gradient_verify::proof::Statement;
use gradient_verify::proof::inference::Inference;
use observer::output::{count, print_json, usage};
use observer::peer_dir::PeerDir;
use observer::plain;
use serde_json::{Value, json};
use tch::Device;
use trainer::eval::HeldOut;
use trainer::generate::{GenerateOptions, PROMPTS_AT_ONCE, Prompt, check_prompt, generate_all};
use trainer::model::Model;

use self::prompts::Line;
use super::audit::proof;
use crate::chat::{Chat, ChatArgs, with_end_of_turn};
use crate::device::fault::catch;
use crate::device::{ComputeArgs, device_for_generating};
use crate::model::source::{AnyModel, ModelArgs};
use crate::model::vocabulary::Vocabulary;
use crate::peer_files::ModelVersion;

#[derive(Debug, Args)]
pub struct GenerateArgs {
    /// The text to continue, or the question for a model that has learned conversations.
    #[arg(required_unless_present_any = ["ids", "prompts"])]
    pub prompt: Option<String>,
    /// Continue each line of this file, or of standard input for `-`, many at once. JSON, tables, Parquet and Arrow have the field `prompt`, and may have `system` and `id`.
    /// A prompt gets the answer that it gets alone, on a GPU up to rounding; each repetition of it takes the next seed.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["prompt", "ids", "prove"])]
    pub prompts: Option<PathBuf>,
    #[command(flatten)]
    pub source: ModelArgs,
    #[command(flatten)]
    pub chat: ChatArgs,
    /// Continue these token ids in place of a text. The output is token ids, too.
    #[arg(long, value_name = "ID,…", value_delimiter = ',', conflicts_with_all = ["prompt", "chat", "system"])]
    pub ids: Vec<u32>,
    /// Add at most this many tokens.
    #[arg(long, default_value_t = 300, value_name = "N")]
    pub max_tokens: usize,
    /// Higher values make the text more varied; 0 always takes the most likely token.
    #[arg(long, default_value_t = 0.8, value_name = "X")]
    pub temperature: f64,
    /// Choose among the N most likely tokens only; 0 for all.
    #[arg(long, default_value_t = 50, value_name = "N")]
    pub top_k: usize,
    /// Choose among the most likely tokens that together reach this probability.
    #[arg(long, default_value_t = 1.0, value_name = "P")]
    pub top_p: f64,
    /// Values above 1 make tokens less likely that the text contains already. Usual are 1.1 to 1.3.
    #[arg(long, default_value_t = 1.0, value_name = "X")]
    pub repetition_penalty: f64,
    /// Seed of the random choices: the same seed gives the same text.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub seed: u64,
    /// Write a proof of the text to this file, for `murmur audit`. A peer signs it with its key.
    #[arg(long, value_name = "FILE")]
    pub prove: Option<PathBuf>,
    #[command(flatten)]
    pub compute: ComputeArgs,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

impl GenerateArgs {
    fn options(&self) -> GenerateOptions {
        GenerateOptions {
            max_tokens: self.max_tokens,
            temperature: self.temperature,
            top_k: self.top_k,
            top_p: self.top_p,
            repetition_penalty: self.repetition_penalty,
            seed: self.seed,
        }
    }

    /// Returns the way in which the prompts become tokens. Token ids are never a question.
    fn format(&self, vocabulary: &Vocabulary) -> Result<Format<'_>> {
        let chat = match self.ids.is_empty() {
            true => self.chat.chat(vocabulary)?,
            false => None,
        };
        Ok(Format { args: self, chat })
    }
}

/// Prompts as questions of a chat, or else as texts to continue.
struct Format<'a> {
    args: &'a GenerateArgs,
    chat: Option<Chat>,
}

impl Format<'_> {
    /// Returns the model for prompts of up to `longest` tokens, and the device on which it should generate.
    fn fitted(&self, any: AnyModel, longest: usize, device: Device) -> Result<(AnyModel, Device)> {
        let (args, length) = (self.args, longest.saturating_add(self.args.max_tokens));
        let mut any = match args.prove {
            Some(_) => any.in_one_pass(length.saturating_sub(1), "--prove"),
            None => any.reaching(&args.source, length)?.within_learned_context(),
        };
        if self.chat.is_some()
            && let Some(vocabulary) = with_end_of_turn(any.loaded.vocabulary.required()?)?
        {
            any.loaded.vocabulary = Vocabulary::Known(vocabulary);
        }
        let device = match args.prove.is_none() && any.generates_in_bf16(device)? {
            true => device,
            false => device_for_generating(any.layout().total, device, &args.compute.device),
        };
        Ok((any.for_tokens(length), device))
    }

    /// Returns how many tokens at the start of a text lie beyond the model's context.
    ///
    /// # Errors
    /// The prompt is a question, which the model must read whole (exit code 2).
    fn unread(&self, model: &Model, prompt: &[u32]) -> Result<usize> {
        match prompt.len().saturating_sub(model.context()) {
            1.. if self.chat.is_some() => Err(usage(format!(
                "the question has {} tokens with its template, but the model's context has only {}; shorten it",
                prompt.len(),
                model.context()
            ))),
            unread => Ok(unread),
        }
    }

    /// Returns the tokens of a prompt, or those of `--ids` without one.
    fn tokens(&self, vocabulary: &Vocabulary, prompt: Option<&str>) -> Result<Vec<u32>> {
        match self.chat.as_ref().zip(prompt) {
            Some((chat, question)) => chat.question(None, question),
            None => tokens_of(vocabulary, prompt, &self.args.ids),
        }
    }

    /// Returns the tokens whose text the new ones continue. An answer stands by itself.
    fn continued<'a>(&self, prompt: &'a [u32]) -> &'a [u32] {
        if self.chat.is_some() { &[] } else { prompt }
    }

    /// Prints a text that the model continues, unless that has happened.
    fn echo(&self, prompt: &mut Option<&str>) {
        print!("{}", prompt.take().filter(|_| self.chat.is_none()).unwrap_or_default());
    }

    /// Returns a function that prints the text of the only prompt's new tokens; see [`show`].
    fn show(&self, vocabulary: &Vocabulary, prompt: &[u32], has_printed: &mut bool) -> impl FnMut(u32) -> bool {
        let stream = !self.args.json && self.args.prompt.is_some();
        show(vocabulary, self.continued(prompt), stream, has_printed)
    }
}

/// Prints the prompt and the model's continuation, token by token. Prints those of a file's prompts batch by batch.
pub fn generate(args: &GenerateArgs) -> Result<()> {
    if let Some(file) = &args.prompts {
        let lines = prompts::read(file, args.seed)?;
        return args
            .compute
            .run(|device, can_repeat| generate_many(args, &lines, device, can_repeat));
    }
    proof::must_be_writable(args.prove.as_deref())?;
    let mut echo = args.prompt.as_deref().filter(|_| !args.json);
    args.compute.run(|device, can_repeat| {
        let mut has_printed = false;
        let result = catch(|| match &args.prove {
            Some(file) => generate_proven(args, file, device, &mut echo, &mut has_printed),
            None => generate_one(args, device, &mut echo, &mut has_printed),
        });
        // Another device may choose other tokens than those that were printed.
        *can_repeat &= !has_printed;
        result
    })
}

/// `echo` is the prompt, until it is printed.
fn generate_one(args: &GenerateArgs, device: Device, echo: &mut Option<&str>, has_printed: &mut bool) -> Result<()> {
    let any = AnyModel::unread(&args.source)?;
    let format = args.format(&any.loaded.vocabulary)?;
    let tokens = format.tokens(&any.loaded.vocabulary, args.prompt.as_deref())?;
    let (any, device) = format.fitted(any, tokens.len(), device)?;
    let speaker = Speaker::of(any, device)?;
    let unread = format.unread(&speaker.model, &tokens)?;
    warn_of_unread(&speaker.model, usize::from(unread > 0));
    format.echo(echo);
    let show = format.show(&speaker.vocabulary, &tokens, has_printed);
    let ids = speaker.add(&tokens, &args.options(), show)?;
    if args.json {
        let text = speaker.vocabulary.decode_continuation(format.continued(&tokens), &ids);
        return print_json(&report(args.prompt.as_deref(), text, &ids, unread, speaker.version));
    }
    end_line(args, &ids);
    Ok(())
}

/// Does the same as [`generate_one`], and writes a proof that this model wrote the text.
fn generate_proven(
    args: &GenerateArgs,
    file: &Path,
    device: Device,
    echo: &mut Option<&str>,
    has_printed: &mut bool,
) -> Result<()> {
    let any = AnyModel::open_for_proof(&args.source)?;
    let identity = any.loaded.identity()?;
    let format = args.format(&any.loaded.vocabulary)?;
    let tokens = format.tokens(&any.loaded.vocabulary, args.prompt.as_deref())?;
    let (AnyModel { loaded, .. }, device) = format.fitted(any, tokens.len(), device)?;
    let mut model = loaded.writer(device)?;
    format.echo(echo);
    let mut show = format.show(&loaded.vocabulary, &tokens, has_printed);
    let inference = Inference::prove(&mut model, &loaded.params, &tokens, &args.options(), &mut show);
    let inference = inference.map_err(usage).context("cannot generate")?;
    let (ids, fingerprints) = (inference.answer.clone(), inference.fingerprint_bytes());
    let written = proof::write(file, &identity, &Statement::Inference(inference), &args.source)?;
    if args.json {
        let text = loaded.vocabulary.decode_continuation(format.continued(&tokens), &ids);
        let mut report = report(args.prompt.as_deref(), text, &ids, 0, loaded.version);
        report["proof"] = written.report();
        report["proof"]["fingerprint_bytes"] = json!(fingerprints);
        return print_json(&report);
    }
    end_line(args, &ids);
    eprintln!("{written}, {fingerprints} of them fingerprints");
    Ok(())
}

/// Continues the prompts of a file. Checks all of them first, so that a bad line does not end hours of work.
fn generate_many(args: &GenerateArgs, lines: &[Line], device: Device, can_repeat: &mut bool) -> Result<()> {
    let any = AnyModel::unread(&args.source)?;
    let format = args.format(&any.loaded.vocabulary)?;
    let place = |line: &Line| format!("--prompts: {}", line.place);
    let mut prompts = Vec::new();
    for line in lines {
        let tokens = match (&line.system, &format.chat) {
            (Some(system), Some(chat)) => chat.question(Some(system), &line.text),
            (Some(_), None) => Err(usage("a system message needs the chat template; add --chat")),
            (None, _) => format.tokens(&any.loaded.vocabulary, Some(&line.text)),
        };
        prompts.push(Prompt {
            tokens: tokens.with_context(|| place(line))?,
            seed: line.seed,
        });
    }
    let longest = prompts
        .iter()
        .fold(0, |longest, prompt| prompt.tokens.len().max(longest));
    let (any, device) = format.fitted(any, longest, device)?;
    let Speaker {
        vocabulary,
        model,
        version,
    } = Speaker::of(any, device)?;
    let mut shortened = 0;
    for (line, prompt) in lines.iter().zip(&prompts) {
        let checked = check_prompt(&model, &prompt.tokens).map_err(usage);
        let unread = checked.and_then(|()| format.unread(&model, &prompt.tokens));
        shortened += usize::from(unread.with_context(|| place(line))? > 0);
    }
    warn_of_unread(&model, shortened);
    let mut reports = Vec::new();
    for (lines, prompts) in lines.chunks(PROMPTS_AT_ONCE).zip(prompts.chunks(PROMPTS_AT_ONCE)) {
        let answers = generate_all(&model, prompts, &args.options(), &mut |_, token| {
            !vocabulary.is_end(token)
        });
        let answers = answers.map_err(usage).context("cannot generate")?;
        for ((line, prompt), ids) in lines.iter().zip(prompts).zip(answers) {
            let text = vocabulary.decode_continuation(format.continued(&prompt.tokens), &ids);
            if args.json {
                let unread = format.unread(&model, &prompt.tokens)?;
                reports.push(report(Some(&line.text), text, &ids, unread, version));
                continue;
            }
            let between = if format.chat.is_some() { "\n" } else { "" };
            let whole = format!("{}{between}{}\n", line.text, text.unwrap_or_default());
            println!("{}", plain::for_stdout(&whole));
            *can_repeat = false;
        }
    }
    if args.json {
        print_json(&json!({"generations": reports}))?;
    }
    Ok(())
}

fn warn_of_unread(model: &Model, prompts: usize) {
    if prompts > 0 {
        tracing::warn!(
            "the model's context has {} tokens, so it does not read the start of {}",
            model.context(),
            count(prompts as u64, "prompt")
        );
    }
}

fn report(
    prompt: Option<&str>,
    text: Option<String>,
    ids: &[u32],
    unread: usize,
    version: Option<ModelVersion>,
) -> Value {
    json!({
        "prompt": prompt.unwrap_or_default(), "text": text, "ids": ids, "unread_tokens": unread,
        "branch": version.map(|version| version.branch),
        "round": version.map(|version| version.round), "model_root": version.map(|version| version.model_root),
    })
}

/// Ends the printed text. After `--ids`, prints the new ids first.
fn end_line(args: &GenerateArgs, ids: &[u32]) {
    if args.prompt.is_none() {
        let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
        print!("{}", ids.join(","));
    }
    println!();
}

/// Returns the tokens of `text`, or `ids` if there is no text.
///
/// # Errors
/// The model's vocabulary cannot be read (exit code 2).
pub fn tokens_of(vocabulary: &Vocabulary, text: Option<&str>, ids: &[u32]) -> Result<Vec<u32>> {
    match text {
        Some(text) => vocabulary.encode(text),
        None => Ok(ids.to_vec()),
    }
}

/// A model that generates text.
pub struct Speaker {
    vocabulary: Vocabulary,
    model: Model,
    /// The round that the model belongs to, if it comes from a run.
    pub version: Option<ModelVersion>,
}

impl Speaker {
    /// Opens the current model of a peer's directory.
    ///
    /// # Errors
    /// The peer has no model yet (exit code 2), or the file is damaged.
    pub fn open(dir: &PeerDir, device: Device) -> Result<Self> {
        Self::of(AnyModel::unread_in_dir(dir)?.within_learned_context(), device)
    }

    pub(super) fn of(any: AnyModel, device: Device) -> Result<Self> {
        let (mut model, loaded) = any.into_generator(device)?;
        model.exclude(loaded.vocabulary.ids_without_text(loaded.architecture.vocab_size()));
        Ok(Self {
            model,
            vocabulary: loaded.vocabulary,
            version: loaded.version,
        })
    }

    /// Returns the model's continuation of `prompt`. With `stream`, prints it token by token.
    ///
    /// # Errors
    /// An empty prompt, or an option out of range (exit code 2).
    pub fn say(&mut self, prompt: &str, options: &GenerateOptions, stream: bool) -> Result<String> {
        let tokens = self.vocabulary.encode(prompt)?;
        let added = self.add(&tokens, options, show(&self.vocabulary, &tokens, stream, &mut false))?;
        Ok(self.vocabulary.decode_continuation(&tokens, &added).unwrap_or_default())
    }

    /// Returns the model's continuation of `tokens`. `on_token` gets each new token, and returns whether to go on.
    fn add(
        &self,
        tokens: &[u32],
        options: &GenerateOptions,
        mut on_token: impl FnMut(u32) -> bool,
    ) -> Result<Vec<u32>> {
        let prompt = Prompt {
            tokens: tokens.to_vec(),
            seed: options.seed,
        };
        let answers = generate_all(&self.model, &[prompt], options, &mut |_, token| on_token(token));
        Ok(answers.map_err(usage).context("cannot generate")?.concat())
    }

    /// Returns the model's loss on up to `count` held-out sequences.
    ///
    /// # Errors
    /// The held-out text is not on this machine, or was made with another tokenizer.
    pub fn held_out(&mut self, data: &Dataset, count: u64) -> Result<HeldOut> {
        self.loss(&data.held_out_sample(count)?)
    }

    /// Returns the model's loss on held-out sequences.
    ///
    /// # Errors
    /// There are none, or they were made with another tokenizer.
    pub fn loss(&self, sequences: &[Vec<u32>]) -> Result<HeldOut> {
        let vocabulary = self.vocabulary.known().context("the model has no vocabulary")?;
        Ok(HeldOut::measure(&self.model, sequences, vocabulary)?)
    }
}

/// Returns a function that is called with each new token, and returns whether to generate another one. The function prints the text if `stream` is
/// set.
fn show(vocabulary: &Vocabulary, prompt: &[u32], stream: bool, has_printed: &mut bool) -> impl FnMut(u32) -> bool {
    let (mut so_far, mut shown) = (Vec::new(), 0);
    move |token: u32| {
        if vocabulary.is_end(token) {
            return false;
        }
        so_far.push(token);
        let Some(text) = stream
            .then(|| vocabulary.decode_continuation(prompt, &so_far))
            .flatten()
        else {
            return true;
        };
        // A character may take several tokens. Until all are there, it decodes to the replacement character.
        let whole = text.trim_end_matches('\u{fffd}');
        if let Some(news) = whole.get(shown..) {
            print!("{}", plain::for_stdout(news));
            let _ = std::io::stdout().flush();
            (shown, *has_printed) = (whole.len(), true);
        }
        true
    }
}
