//! `murmur-lab verdicts`: counts how audits judge honest and false rounds, with real training.
//!
//! For each model, precision and length of round, one member trains a run from its first round on. Each round is then
//! trained again in every honest way and with every cheat, and judged by the code that peers use
//! ([`gradient_verify::noise`]). The auditor is one CPU thread, or a GPU. All members of a round share its replay and its probes.

mod cheats;
mod models;
mod round;
mod runs;
mod trial;

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Args;
use gradient_verify::noise::Outcome;
use murmur::commands::member;
use murmur::peer::context::RunContext;
use murmur::run_file::RunPlan;
use observer::output::{Progress, print_json, usage};
use serde::Serialize;
use tch::Device;
use trainer::config::Precision;
use trainer::device::gpus;
use trainer::local_round::set_threads;

use self::runs::{Members, Run};
use self::trial::{Case, Options, Trial};
use crate::parallel::on_all_cores;

/// Arguments of `murmur-lab verdicts`.
#[derive(Debug, Args)]
pub struct VerdictsArgs {
    /// Runs with honest members, each as MODEL,PRECISION,STEPS,ROUNDS,MEMBERS. TF32 needs a GPU. Without any run named,
    /// the runs of the published table. MODEL is a preset, `deep` (a narrow model with the depth and the batch of a
    /// public run), or a folder that `murmur.capture` has written with seq_len=128. A run file brings its own model, text,
    /// optimizer, steps and batch: here and below, FILE.toml can stand for MODEL,PRECISION,STEPS.
    #[arg(value_name = "RUN", value_parser = |text: &str| Run::parse(text, Members::Honest))]
    runs: Vec<Run>,
    /// A run with cheats, as MODEL,PRECISION,STEPS,ROUNDS,PERCENT. They save this percentage of the operations.
    #[arg(long, value_name = "RUN", value_parser = |text: &str| Run::parse(text, Members::Saving))]
    cheats: Vec<Run>,
    /// A run whose only cheat skips this percentage of every batch, evenly spread, as MODEL,PRECISION,STEPS,ROUNDS,PERCENT.
    #[arg(long, value_name = "RUN", value_parser = |text: &str| Run::parse(text, Members::Lazy))]
    lazy: Vec<Run>,
    /// Leave out the cheats whose names lack these words. Give it several times to keep several.
    #[arg(long, value_name = "WORDS")]
    only: Vec<String>,
    /// Change a setting of all runs.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// The auditor and the cheats use the first GPU.
    #[arg(long)]
    gpu: bool,
    /// Selects the first parameters, the text and the jitter.
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Judge as in a run that has no sketches.
    #[arg(long)]
    no_sketches: bool,
    /// One JSON object on stdout, with every case.
    #[arg(long)]
    json: bool,
}

/// The outcomes of some cases.
#[derive(Default, Serialize)]
struct Tally {
    rounds: u32,
    matches: u32,
    too_noisy: u32,
    unclear: u32,
    mismatches: u32,
    /// Matches whose traces are within `verification.trace_bound`, so that the auditor is paid.
    proven: u32,
    /// Mean number of replays for a match.
    replays: f64,
    largest_distance: f64,
    largest_trace_distance: f64,
}

impl Tally {
    fn of<'a>(cases: impl IntoIterator<Item = &'a Case>) -> Self {
        let mut tally = Self::default();
        for case in cases {
            tally.rounds += 1;
            tally.largest_distance = tally.largest_distance.max(case.distance);
            tally.largest_trace_distance = tally.largest_trace_distance.max(case.trace_distance);
            match case.outcome {
                Outcome::Match => {
                    tally.matches += 1;
                    tally.proven += u32::from(case.traces_agree);
                    tally.replays += f64::from(case.replays);
                }
                Outcome::Mismatch => tally.mismatches += 1,
                Outcome::TooNoisy => tally.too_noisy += 1,
                Outcome::Unclear => tally.unclear += 1,
            }
        }
        tally.replays /= f64::from(tally.matches.max(1));
        tally
    }
}

/// Trains and judges all runs, and prints the tables.
///
/// # Errors
/// A run is not valid (exit code 2), or training fails.
pub fn run(args: &VerdictsArgs) -> Result<()> {
    let mut runs = Run::joined([&args.runs[..], &args.cheats, &args.lazy].concat());
    if runs.is_empty() {
        runs = Run::standard();
    }
    let planned = |run: Run| anyhow::Ok((run.plan(args.seed, &args.sets)?, run));
    let runs = runs.into_iter().map(planned).collect::<Result<Vec<_>>>()?;
    if gpus() == 0 && args.gpu {
        return Err(usage("this machine has no GPU; leave out --gpu"));
    }
    if gpus() == 0 && runs.iter().any(|(plan, _)| plan.training.precision == Precision::Tf32) {
        return Err(usage(
            "a CPU computes TF32 as fp32, so such a run needs a GPU; name another precision",
        ));
    }
    let options = Options {
        seed: args.seed,
        has_sketches: !args.no_sketches,
        auditor: if args.gpu { Device::Cuda(0) } else { Device::Cpu },
        only: &args.only,
    };
    let progress = Progress::new(true);
    let judge = |(plan, run): &(RunPlan, Run)| {
        set_threads(1);
        let folder = tempfile::tempdir()?;
        let (dir, _) = member::create(plan, &folder.path().join("peer"), progress)?;
        let context = RunContext::open(dir.agreed_config()?, &dir, 1)?;
        let (mut trial, mut cases) = (Trial::new(&context, run.to_string(), options)?, Vec::new());
        for round in 1..=run.rounds {
            cases.extend(trial.next_round(&run.members)?);
            progress.note(&format!("{run}: round {round} of {} is judged", run.rounds));
        }
        anyhow::Ok(cases)
    };
    let mut cases = Vec::new();
    // The switch for TF32 holds for the whole process, so only runs of one precision go side by side.
    for alike in runs.chunk_by(|a, b| a.0.training.precision == b.0.training.precision) {
        for found in on_all_cores(alike, judge) {
            cases.extend(found?);
        }
    }
    report(&cases, args.json)
}

fn report(cases: &[Case], json: bool) -> Result<()> {
    let (honest, cheats): (Vec<&Case>, Vec<&Case>) = cases.iter().partition(|case| case.is_honest);
    let mut by_run = tallies(&honest, |case| case.run.clone());
    by_run.push(("all".to_owned(), Tally::of(honest.iter().copied())));
    let by_cheat = tallies(&cheats, |case| format!("{}: {}", case.run, case.member));
    if json {
        let [honest, cheats] = [by_run, by_cheat].map(BTreeMap::from_iter);
        return print_json(&serde_json::json!({"honest": honest, "cheats": cheats, "cases": cases}));
    }
    if !honest.is_empty() {
        println!(
            "| honest | rounds | mismatch | unclear | too noisy | match | proven | replays for a match | largest distance | of traces |"
        );
        println!("|---|---|---|---|---|---|---|---|---|---|");
        for (name, t) in by_run {
            let counts =
                [t.rounds, t.mismatches, t.unclear, t.too_noisy, t.matches, t.proven].map(|count| count.to_string());
            println!(
                "| {name} | {} | {:.2} | {:.1e} | {:.1e} |",
                counts.join(" | "),
                t.replays,
                t.largest_distance,
                t.largest_trace_distance
            );
        }
    }
    if !cheats.is_empty() {
        println!("\n| cheat | rounds | mismatch | unclear | too noisy | match |\n|---|---|---|---|---|---|");
        for (name, t) in by_cheat {
            println!(
                "| {name} | {} | {} | {} | {} | {} |",
                t.rounds, t.mismatches, t.unclear, t.too_noisy, t.matches
            );
        }
    }
    Ok(())
}

/// Counts the cases of each name, in the order of their first appearance.
fn tallies(cases: &[&Case], name_of: impl Fn(&Case) -> String) -> Vec<(String, Tally)> {
    let mut all: Vec<(String, Tally)> = Vec::new();
    for name in cases.iter().map(|case| name_of(case)) {
        if all.iter().all(|(known, _)| *known != name) {
            let tally = Tally::of(cases.iter().copied().filter(|case| name_of(case) == name));
            all.push((name, tally));
        }
    }
    all
}
