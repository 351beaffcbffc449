//! `murmur plan`: prints the [`crate::forecast`] of a run.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::members::MAX_MEMBERS;
use observer::output::{Bytes, Progress, count, print_json, thousands, usage};
use serde::Serialize;

use crate::forecast::advice::{Advice, Adviser};
use crate::forecast::{Forecast, Limit, Line, Machine, planned_tokens};
use crate::run_file::{RunPlan, Variants};

/// Members are assumed to have a GPU for models with at least this many parameters.
const GPU_PARAMS: usize = 100_000_000;
/// Assumed operations a second. One core with AVX2 reaches 0.04e12, and an H100 in bf16 350e12
/// (`launch/lab/results/trainer-speed.md`).
const CPU_FLOPS: f64 = 0.1e12;
const GPU_FLOPS: f64 = 20e12;

#[derive(Debug, Args)]
pub struct PlanArgs {
    /// File that describes the run, or the name of an example: small or demo.
    run: PathBuf,
    /// Change one value of the run file, such as timing.train_secs=600. Repeat it to change several.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Number of members. Several, such as 4,16,64, give a table, and advice for the largest.
    #[arg(long, value_name = "N", default_value = "4,16,64", value_parser = members)]
    members: Vec<Counts>,
    /// Each member's line in Mbit/s, down and up. One number holds for both. Units are possible: 1G/100M (bits), 12MB/s.
    #[arg(long, value_name = "DOWN/UP", default_value = "100/20")]
    line: Line,
    /// Tokens that one member trains in a second; `murmur train` prints the tokens and seconds of each round [default: a guess from the model's size].
    #[arg(long, value_name = "TOKENS")]
    tokens_per_sec: Option<f64>,
    /// Each member's CPU cores, which encode and add up the updates.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=4096))]
    cores: u32,
    /// One JSON object on stdout.
    #[arg(long)]
    json: bool,
}

/// The numbers in one `--members`.
#[derive(Clone, Debug)]
struct Counts(Vec<usize>);

fn members(text: &str) -> Result<Counts, String> {
    let one = |text: &str| {
        // A leading zero means that a comma stands between thousands.
        let number = observer::typed::number(text).ok().filter(|_| !text.starts_with('0'))?;
        number
            .parse()
            .ok()
            .filter(|members| (1..=MAX_MEMBERS).contains(members))
    };
    let counts = one(text).map(|members| vec![members]);
    let counts = counts.or_else(|| text.split(',').map(one).collect()).map(Counts);
    counts.ok_or_else(|| format!("expected a number from 1 to {MAX_MEMBERS}, or several, such as 4,16,64"))
}

#[derive(Serialize)]
struct Report {
    parameters: usize,
    /// The tokens after which the run or its schedule ends.
    tokens: Option<u64>,
    /// Whether the run stops then.
    ends: bool,
    machine: Machine,
    /// The computer that was assumed without `--tokens-per-sec`.
    assumed: Option<String>,
    /// Sorted by members. Warnings and advice are for the last.
    forecasts: Vec<Forecast>,
    warnings: Vec<String>,
    advice: Vec<Advice>,
}

pub fn run(args: &PlanArgs) -> Result<()> {
    if let Some(speed) = args.tokens_per_sec.filter(|speed| !(0.01..=1e9).contains(speed)) {
        return Err(usage(format!(
            "--tokens-per-sec {speed}: expected 0.01 to 1e9; `murmur train RUN --rounds 3` measures it"
        )));
    }
    let report = report(args)?;
    if args.json {
        return print_json(&report);
    }
    Progress::new(false).line(&report.lines().join("\n"));
    Ok(())
}

fn report(args: &PlanArgs) -> Result<Report> {
    let (variants, plan) = Variants::load(&args.run, &args.sets)?;
    let (guess, computer) = guess_speed(&plan);
    let machine = Machine {
        line: args.line,
        tokens_per_sec: args.tokens_per_sec.unwrap_or(guess),
        cores: args.cores,
    };
    let mut counts: Vec<usize> = args.members.iter().flat_map(|counts| counts.0.clone()).collect();
    counts.sort_unstable();
    counts.dedup();
    let forecasts = counts.iter().map(|members| Forecast::of(&plan, *members, &machine));
    let forecasts = forecasts.collect::<Result<Vec<_>>>()?;
    let largest = forecasts.last().ok_or_else(|| usage("--members: name a number"))?;
    let (adviser, config) = (Adviser::new(&variants, &plan, &machine, largest)?, plan.draft()?);
    Ok(Report {
        parameters: plan.architecture().param_count(),
        tokens: planned_tokens(&plan, &config),
        ends: config.end_tokens().is_some(),
        machine,
        assumed: args.tokens_per_sec.is_none().then_some(computer),
        warnings: adviser.warnings(),
        advice: adviser.advice(),
        forecasts,
    })
}

/// Returns the tokens a second of a usual computer for this model, and the computer in words.
fn guess_speed(plan: &RunPlan) -> (f64, String) {
    let (flops, computer) = match plan.architecture().param_count() < GPU_PARAMS {
        true => (CPU_FLOPS, "a home computer without a GPU"),
        false => (GPU_FLOPS, "a GPU for games"),
    };
    let speed = flops / plan.architecture().flops_per_token_at(plan.training.seq_len) as f64;
    let words = format!("{computer}, with {} trillion operations a second", flops / 1e12);
    (speed.round().max(1.0), words)
}

impl Report {
    fn lines(&self) -> Vec<String> {
        let length = match self.tokens.map(|tokens| count(tokens, "token")) {
            Some(tokens) if self.ends => format!("ends after {tokens}"),
            Some(tokens) => format!("is planned for {tokens}"),
            None => "has no planned end".to_owned(),
        };
        let Machine { line, cores, .. } = self.machine;
        let speed = self.machine.tokens_per_sec;
        let speed = if speed < 100.0 {
            speed.to_string()
        } else {
            thousands(speed as u64)
        };
        let mut lines = vec![
            format!(
                "The model has {} parameters, and the run {length}.",
                thousands(self.parameters as u64)
            ),
            format!(
                "Each member has {line}, {}, and trains {speed} tokens a second.",
                count(cores, "core")
            ),
        ];
        lines.extend(self.assumed.iter().map(|computer| {
            format!(
                "This speed is a guess: {computer}.\nMeasure yours with `murmur train`, and give it with --tokens-per-sec."
            )
        }));
        lines.push(String::new());
        lines.extend(table(&self.forecasts));
        lines.extend(self.warnings.iter().map(|warning| format!("\nWarning: {warning}")));
        if let Some(base) = self.forecasts.last().filter(|_| !self.advice.is_empty()) {
            let members = count(base.members as u64, "member");
            lines.push(format!(
                "\nEach of these changes to the run file would help with {members}. Make one, then plan again."
            ));
            lines.extend(self.advice.iter().flat_map(|advice| as_toml(advice, base)));
        }
        lines
    }
}

/// Returns the figures of a forecast with their names. The flag marks those that show the effect of advice.
fn rows(of: &Forecast) -> [(&'static str, String, bool); 16] {
    let limit = match of.steps_limited_by {
        Limit::TrainSecs => "train_secs",
        Limit::MaxInnerSteps => "max_inner_steps",
        Limit::RoundBatches => "round_batches",
        Limit::MemberBatches => "member_batches",
    };
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let end = of.days.map(|days| match of.meets_deadline {
        true => time(days * 86_400.0),
        false => "never".to_owned(),
    });
    [
        ("members", thousands(of.members as u64), false),
        ("steps in a round", thousands(of.steps), false),
        ("  limited by", limit.to_owned(), false),
        ("size of an update", Bytes(of.contribution_bytes).to_string(), false),
        ("  k", or_none(of.k.map(|k| k.to_string())), true),
        (
            "  summed in slices",
            or_none(of.slices.map(|slices| slices.to_string())),
            false,
        ),
        ("download in a round", Bytes(of.down_bytes).to_string(), false),
        ("upload in a round", Bytes(of.up_bytes).to_string(), true),
        ("length of a round", time(of.round_secs), false),
        ("  training", time(of.train_secs), false),
        ("  exchange", time(of.exchange_secs), false),
        ("  encoding, outer step", time(of.compute_secs), false),
        (
            "time spent training",
            format!("{:.0}%", 100.0 * of.training_share),
            true,
        ),
        ("rounds", or_none(of.rounds.map(thousands)), true),
        ("time until the end", or_none(end), true),
        ("disk, without the text", Bytes(of.disk_bytes).to_string(), true),
    ]
}

/// Returns a table with a column for each forecast.
fn table(forecasts: &[Forecast]) -> Vec<String> {
    let columns: Vec<_> = forecasts.iter().map(rows).collect();
    let names = columns.iter().take(1).flatten().map(|(name, ..)| name);
    let line = |(row, name): (usize, _)| {
        let cells = columns.iter().map(|column| format!("{:>17}", column[row].1));
        format!("{name:<22}{}", cells.collect::<String>())
    };
    names.enumerate().map(line).collect()
}

/// Returns advice as lines of a run file, with its effect as comments.
fn as_toml(advice: &Advice, base: &Forecast) -> Vec<String> {
    let mut lines = vec![format!("\n# {}.", advice.what)];
    for ((name, before, is_shown), (_, after, _)) in rows(base).into_iter().zip(rows(&advice.forecast)) {
        lines
            .extend((is_shown && before != after).then(|| format!("#   {}: {after} instead of {before}", name.trim())));
    }
    let mut tables = BTreeMap::<&str, Vec<String>>::new();
    for (key, value) in &advice.settings {
        let (table, key) = key.rsplit_once('.').unwrap_or(("", key));
        let value = thousands(*value).replace(',', "_");
        tables.entry(table).or_default().push(format!("{key} = {value}"));
    }
    lines.extend(
        tables
            .iter()
            .map(|(table, values)| format!("[{table}]\n{}", values.join("\n"))),
    );
    lines
}

/// Returns a duration in the unit that suits it.
fn time(secs: f64) -> String {
    let (value, unit) = match secs {
        ..120.0 => (secs, "s"),
        ..7200.0 => (secs / 60.0, "min"),
        ..172_800.0 => (secs / 3600.0, "hours"),
        _ => (secs / 86_400.0, "days"),
    };
    match value < 9.95 {
        true => format!("{value:.1} {unit}"),
        false => format!("{} {unit}", thousands(value.round() as u64)),
    }
}
