//! `murmur data`: training text as tokens.

mod check;
mod format_1;
mod further;
mod sets;
pub(super) mod show;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Subcommand;
use coordinatorless::config::RunConfig;
use coordinatorless::config::mix::{MAIN, Mix};
use coordinatorless::released::protocol_8::text::Text;
use coordinatorless::types::Hash;
use datasets::intake::{Demand, Intake};
use datasets::{Dataset, Manifest, NO_LOSS, Part, PrepareOptions, Reading, Report, STARTS, token_id};
use observer::output::{Bytes, count, must_be_new, print_json, thousands, usage};
use observer::peer_dir::{OwnSettings, PeerDir};
use serde_json::json;

use self::format_1::Batch;
pub(crate) use self::further::{ChosenSets, ChosenText};
use crate::forecast::text::is_remote;
use crate::peer::context::RunContext;
use crate::prepared_ahead::Prepared;
use crate::run_file::{RunPlan, vocabulary};

#[derive(Debug, Subcommand)]
pub enum DataCommand {
    /// Turns text into the tokens that a run trains on. A run file can name the folder as its text.
    ///
    /// Files of more than 16 GiB in all (MURMUR_PIECE_BYTES) are prepared in pieces. Copies of the command on several machines then share the work.
    #[command(after_help = "Example:\n  murmur data prepare ./texts --out ./data --tokenizer gpt2 --seq-len 512")]
    Prepare {
        /// Files and folders with text, conversations or tables, also compressed, or hf://datasets/ORG/NAME,
        /// s3://BUCKET/PATH, or URLs of files.
        #[arg(required = true, value_name = "PATH")]
        sources: Vec<PathBuf>,
        /// Folder to write, new or empty.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// How text becomes tokens: bytes, gpt2, or the path of a tokenizer.json or a Hugging Face folder.
        #[arg(long, default_value = "bytes")]
        tokenizer: String,
        /// Number of tokens that a model predicts per sequence.
        #[arg(long, default_value_t = 128, value_name = "N")]
        seq_len: usize,
        /// Keep this many thousandths of the text for evaluation.
        #[arg(long, default_value_t = 20, value_name = "N")]
        held_out_permille: u32,
        /// Field or column that has the text, in JSON and tables. QUESTION,ANSWER names the two of a conversation. Default: text, content, or a conversation.
        #[arg(long, value_name = "NAME")]
        column: Option<String>,
        /// The meaning of a number in a conversation's field `label`: class uses every row, and verdict leaves out those with 0.
        #[arg(long, value_name = "class|verdict")]
        label: Option<datasets::Label>,
        /// Text between two documents in one file; \n is a line break. Empty: each file is one document.
        #[arg(
            long,
            default_value = "<|endoftext|>",
            value_name = "TEXT",
            allow_hyphen_values = true
        )]
        separator: String,
        /// Leave out what cannot be used, instead of stopping.
        #[arg(long)]
        skip_bad: bool,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
    },
    /// Shows what a data folder or a peer's directory contains.
    #[command(after_help = "Example:\n  murmur data inspect ./data")]
    Inspect {
        /// Data folder, or a peer's directory.
        dir: PathBuf,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
    },
    /// Prints a few sequences as text, and marks what the model learns.
    #[command(after_help = "Example:\n  murmur data show ./data --count 5")]
    Show(show::ShowArgs),
    /// Shows the sequences in a run's batches, so that other programs can train on them too.
    #[command(after_help = "Example:\n  murmur data batches ~/murmur --from 0 --count 8 --tokens --json")]
    Batches {
        /// A peer's directory.
        dir: PathBuf,
        /// First batch. The run assigns its batches in this order.
        #[arg(long, default_value_t = 0, value_name = "I")]
        from: u64,
        /// Number of batches.
        #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1 << 32))]
        count: u64,
        /// Show the tokens, too. A sequence has one token more than seq_len: the last one is only predicted.
        #[arg(long)]
        tokens: bool,
        /// Print one JSON object per batch.
        #[arg(long)]
        json: bool,
    },
    /// Checks that a data set was made from the files that it names.
    #[command(after_help = "Example:\n  murmur data check ./data ./texts")]
    Check(check::CheckArgs),
    /// Checks that no data file is damaged.
    #[command(after_help = "Example:\n  murmur data verify ./data")]
    Verify {
        /// Data folder, or a peer's directory.
        dir: PathBuf,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
    },
}

pub fn run(command: DataCommand) -> Result<()> {
    match command {
        DataCommand::Prepare {
            sources,
            out,
            tokenizer,
            seq_len,
            held_out_permille,
            column,
            label,
            separator,
            skip_bad,
            json,
        } => {
            let tokenizer = vocabulary(&tokenizer, Path::new(""), "--tokenizer")?;
            // Another task may have finished this data set.
            if !datasets::pieces_path(&out).exists() {
                must_be_new(&out, "--out")?;
            }
            let options = PrepareOptions {
                tokenizer,
                seq_len,
                held_out_permille,
                reading: Reading {
                    column,
                    label,
                    separator: crate::run_file::typed_separator(&separator).into(),
                },
                skips_bad: skip_bad,
                ..PrepareOptions::default()
            };
            let (manifest, report) =
                datasets::prepare_in_pieces(&sources, &out, &options, piece_bytes()?).map_err(usage)?;
            print_manifest(&out, &manifest, Some(&report), json)
        }
        DataCommand::Inspect { dir, json } => {
            let dir = folder(&dir);
            match Text::open(&dir).map_err(usage)? {
                Some(text) => format_1::inspect(&dir, &text, json),
                None => print_manifest(&dir, &manifest_of(&dir)?, None, json),
            }
        }
        DataCommand::Batches {
            dir,
            from,
            count,
            tokens,
            json,
        } => batches(&dir, from..from.saturating_add(count), tokens, json),
        DataCommand::Check(args) => {
            let dir = folder(&args.dir);
            if Text::open(&dir).map_err(usage)?.is_some() {
                return Err(usage(format!(
                    "{} has format 1, which does not list the files that it was made from; `murmur data verify` checks that it is intact",
                    dir.display()
                )));
            }
            check::run(&args, &dir, &manifest_of(&dir)?)
        }
        DataCommand::Show(args) => {
            let dir = folder(&args.dir);
            show::run(&args, &dir, &manifest_of(&dir)?)
        }
        DataCommand::Verify { dir, json } => verify(&folder(&dir), json),
    }
}

/// Reads `MURMUR_PIECE_BYTES`.
fn piece_bytes() -> Result<u64> {
    let Some(text) = std::env::var_os("MURMUR_PIECE_BYTES") else {
        return Ok(datasets::PIECE_BYTES);
    };
    let text = text.to_string_lossy();
    let bytes = text.parse::<Bytes>().ok().filter(|bytes| bytes.0 > 0);
    Ok(bytes
        .ok_or_else(|| usage(format!("MURMUR_PIECE_BYTES={text}: expected a size, such as 4G")))?
        .0)
}

fn batches(dir: &Path, range: Range<u64>, tokens: bool, json: bool) -> Result<()> {
    let dir = PeerDir::find(Some(dir))?;
    if let Some(settings) = dir.protocol_8() {
        let mut text = Text::of_run(&dir.data(), &settings)?;
        return print_batches(range, false, None, json, |batch| {
            format_1::batch(&mut text, &settings, batch, tokens)
        });
    }
    let context = RunContext::open(dir.checked_config()?, &dir, 1)?;
    let mix = sets::present_mix(&dir, &context.config)?;
    let batches = context.batches(&mix);
    let several = mix.further_sets().next().map(|_| &mix);
    print_batches(range, batches.are_masked(), several, json, |batch| {
        let tokens = tokens.then(|| batches.tokens(batch, Instant::now())).transpose()?;
        Ok((batches.sequences(batch)?, tokens))
    })
}

fn print_batches(
    range: Range<u64>,
    masked: bool,
    mix: Option<&Mix>,
    json: bool,
    mut read: impl FnMut(u64) -> Result<Batch>,
) -> Result<()> {
    for batch in range {
        let (sequences, mut tokens) = read(batch)?;
        let predicted: Option<Vec<Vec<bool>>> = tokens.as_ref().filter(|_| masked).map(|tokens| {
            let is_predicted = |sequence: &Vec<u32>| sequence.iter().map(|token| token & NO_LOSS == 0).collect();
            tokens.iter().map(is_predicted).collect()
        });
        let starts: Option<Vec<Vec<usize>>> = tokens.as_ref().filter(|_| masked).map(|tokens| {
            let starts = |sequence: &Vec<u32>| (0..sequence.len()).filter(|at| sequence[*at] & STARTS != 0).collect();
            tokens.iter().map(starts).collect()
        });
        tokens
            .iter_mut()
            .flatten()
            .flatten()
            .for_each(|token| *token = token_id(*token));
        let sets: Option<Vec<&str>> = mix.map(|mix| mix.batch(batch).map(|(name, _)| name).collect());
        if json {
            let mut line = json!({"batch": batch, "sequences": sequences, "tokens": tokens});
            if let Some(predicted) = predicted {
                line["predicted"] = json!(predicted);
                line["starts"] = json!(starts);
            }
            if let Some(sets) = sets {
                line["sets"] = json!(sets);
            }
            print_json(&line)?;
            continue;
        }
        let sets = sets.map_or(String::new(), |sets| format!(" of the sets {sets:?}"));
        println!("batch {batch}: sequences {sequences:?}{sets}");
        for sequence in tokens.iter().flatten() {
            println!("  {sequence:?}");
        }
    }
    Ok(())
}

/// Writes a run's text as tokens to the folder `out`. The text may be a folder that `murmur data prepare` has written.
///
/// # Errors
/// The files contain no text or too little, or were prepared for other settings (exit code 2).
pub fn prepare(plan: &RunPlan, sources: &[PathBuf], out: &Path) -> Result<(Manifest, Report)> {
    prepare_with(
        &plan.prepare_options(),
        plan.demand(MAIN, &OwnSettings::default()),
        sources,
        out,
    )
}

fn prepare_with(
    options: &PrepareOptions,
    demand: Demand,
    sources: &[PathBuf],
    out: &Path,
) -> Result<(Manifest, Report)> {
    if let Some(folder) = prepared(sources) {
        return Ok((take(options, folder, out)?, Report::default()));
    }
    match Prepared::find(sources, options).filter(|_| demand.stream.is_none()) {
        Some(ahead) => Ok((take(options, &ahead.folder, out)?, ahead.report)),
        None if demand.stream.is_some() || is_remote(sources) => Intake::of(sources, out, options, demand)
            .and_then(|intake| intake.prepare(sources, out, options))
            .map_err(usage),
        None => datasets::prepare(sources, out, options).map_err(usage),
    }
}

/// Writes the further sets of a run file into the folder `data`, and returns the new run's settings with them.
///
/// # Errors
/// See [`prepare`].
pub fn prepare_sets(plan: &RunPlan, data: &Path, config: RunConfig) -> Result<RunConfig> {
    ChosenSets::of(plan, &OwnSettings::default(), data)?.install(plan, data, config)
}

/// Returns the folder if `sources` is a single folder that `murmur data prepare` has written.
pub fn prepared(sources: &[PathBuf]) -> Option<&Path> {
    match sources {
        [folder] if datasets::manifest_path(folder).is_file() => Some(folder),
        _ => None,
    }
}

/// Returns how many bytes a prepared folder adds to the disk of a new run. `can_link` says whether the run's directory
/// can have hard links to its files.
///
/// # Errors
/// See [`manifest_of`].
pub fn size_in_run(folder: &Path, can_link: bool) -> Result<u64> {
    match Text::open(folder).map_err(usage)? {
        Some(text) => Ok(format_1::conversion_bytes(&text)),
        None => manifest_of(folder).map(|manifest| if can_link { 0 } else { manifest.total_bytes() }),
    }
}

/// Copies a prepared folder to `out`, if it was prepared with the run's tokenizer and sequence length. Converts a folder
/// of format 1.
fn take(options: &PrepareOptions, from: &Path, out: &Path) -> Result<Manifest> {
    if let Some(text) = Text::open(from).map_err(usage)? {
        must_fit(
            options,
            from,
            (&text.manifest.tokenizer, text.manifest.seq_len as usize),
        )?;
        return format_1::convert(&text, options.clone(), out);
    }
    let manifest = manifest_of(from)?;
    must_fit(options, from, (&manifest.tokenizer, manifest.seq_len))?;
    copy_folder(from, out).with_context(|| format!("cannot copy {} to {}", from.display(), out.display()))?;
    Ok(manifest)
}

/// Checks that a folder was prepared with the run's tokenizer and sequence length.
fn must_fit(options: &PrepareOptions, from: &Path, found: (&str, usize)) -> Result<()> {
    let expected = (options.tokenizer.name(), options.seq_len);
    if found != expected {
        return Err(usage(format!(
            "{} was prepared with tokenizer {} and seq_len {}, and this run has tokenizer {} and seq_len {}: set them alike, or prepare the text again",
            from.display(),
            found.0,
            found.1,
            expected.0,
            expected.1
        )));
    }
    Ok(())
}

/// Copies prepared data, by hard link if the file system supports it. This is safe because prepared files never change.
///
/// # Errors
/// The disk fails.
pub fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else if fs::hard_link(entry.path(), &target).is_err() {
            datasets::copy_file(&entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Returns the data folder: `dir` itself, or `dir/data` for a peer's directory.
fn folder(dir: &Path) -> PathBuf {
    let inner = dir.join("data");
    if datasets::manifest_path(&inner).is_file() {
        inner
    } else {
        dir.to_owned()
    }
}

/// # Errors
/// The folder has no manifest, or an invalid one (exit code 2).
pub fn manifest_of(dir: &Path) -> Result<Manifest> {
    let path = datasets::manifest_path(dir);
    let bytes = std::fs::read(&path).map_err(|error| {
        usage(format!(
            "{} contains no data: {}: {error}; make some with `murmur data prepare`",
            dir.display(),
            path.display()
        ))
    })?;
    Manifest::from_bytes(&bytes).map_err(|error| usage(format!("{}: {error}", path.display())))
}

fn print_manifest(dir: &Path, manifest: &Manifest, report: Option<&Report>, json: bool) -> Result<()> {
    let root = Hash(manifest.root());
    if json {
        return print_json(&json!({
            "report": report,
            "dir": dir.to_string_lossy(), "root": root, "tokenizer": manifest.tokenizer, "seq_len": manifest.seq_len,
            "documents": manifest.documents, "text_bytes": manifest.text_bytes, "blocks": manifest.block_count(),
            "shards": manifest.block_count(),
            "train_tokens": manifest.tokens(Part::Train), "held_out_tokens": manifest.tokens(Part::HeldOut),
            "train_sequences": manifest.train_sequences, "held_out_sequences": manifest.held_out_sequences,
        }));
    }
    if let Some(report) = report {
        println!("used       {}", report.used);
        if !report.skipped.is_empty() {
            println!("skipped    {}", report.skipped);
        }
        report
            .refused
            .iter()
            .for_each(|refused| println!("unusable   {refused}"));
        report.earlier.iter().for_each(|earlier| println!("{earlier}"));
    }
    println!("hash       {root}");
    println!(
        "text       {}, {}",
        count(manifest.documents, "document"),
        Bytes(manifest.text_bytes)
    );
    println!(
        "tokens     {} to train on, {} held out ({})",
        thousands(manifest.tokens(Part::Train)),
        thousands(manifest.tokens(Part::HeldOut)),
        manifest.tokenizer
    );
    println!(
        "sequences  {} of {} tokens",
        thousands(manifest.train_sequences),
        manifest.seq_len
    );
    println!(
        "blocks     {}, {}",
        thousands(manifest.block_count()),
        Bytes(manifest.total_bytes())
    );
    Ok(())
}

fn verify(dir: &Path, json: bool) -> Result<()> {
    if let Some(text) = Text::open(dir).map_err(usage)? {
        return format_1::verify(dir, &text, json);
    }
    let started = Instant::now();
    let manifest = manifest_of(dir)?;
    let root = manifest.root();
    let verified = Dataset::open(dir, &root)
        .map_err(anyhow::Error::from)
        .and_then(|data| Ok(data.verify()?));
    let secs = started.elapsed().as_secs_f64();
    if json {
        let missing = verified.as_ref().ok().map(|found| found.missing);
        let fault = verified.as_ref().err().map(ToString::to_string);
        print_json(
            &json!({"ok": fault.is_none(), "root": Hash(root), "blocks": manifest.block_count(), "shards": manifest.block_count(), "missing": missing, "fault": fault, "secs": secs}),
        )?;
    }
    let found = verified.with_context(|| format!("{} is damaged", dir.display()))?;
    if !json {
        println!(
            "All data here are intact: {} of {} of the data set {} ({secs:.1} s).",
            thousands(found.intact),
            count(manifest.block_count(), "block"),
            Hash(root)
        );
    }
    Ok(())
}
