//! `murmur-lab verdicts`: counts how audits judge honest and false rounds, with real training.
//!
//! For each model, precision and length of round, one member trains a run from its first round on. Each round is then
//! trained again in every honest way and with every cheat, and judged by the code that peers use
//! ([`gradient_verify::noise`]). The auditor is one CPU thread. All members of a round share its replay and its probes.

mod cheats;
mod trial;

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Args;
use gradient_verify::noise::Outcome;
use murmur::commands::member;
use murmur::peer::context::RunContext;
use murmur::run_file::RunPlan;
use observer::output::{Progress, print_json, usage};
use observer::peer_dir::PeerFile;
use serde::Serialize;
use trainer::device::gpus;
use trainer::local_round::set_threads;

use self::trial::{Case, Trial};

/// Arguments of `murmur-lab verdicts`.
#[derive(Debug, Args)]
pub struct VerdictsArgs {
    /// The runs, each as MODEL,PRECISION,STEPS,ROUNDS. TF32 needs a GPU. By default 18 runs.
    #[arg(value_name = "RUN", value_parser = Run::parse)]
    runs: Vec<Run>,
    /// Selects the first parameters, the text and the jitter.
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Runs with cheats, as MODEL,PRECISION,STEPS,ROUNDS. Without any run named, demo,bf16,60,10.
    #[arg(long, value_name = "RUN", value_parser = Run::parse)]
    cheats: Vec<Run>,
    /// Percentages of the operations that cheats save.
    #[arg(long, value_name = "P", value_delimiter = ',', default_value = "10,5,2", value_parser = clap::value_parser!(u32).range(1..=12))]
    savings: Vec<u32>,
    /// The most honest ways to train each round.
    #[arg(long, value_name = "N", default_value_t = 3)]
    ways: usize,
    /// Judge as in a run that has no sketches.
    #[arg(long)]
    no_sketches: bool,
    /// One JSON object on stdout, with every case.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Debug)]
struct Run {
    model: String,
    precision: String,
    steps: u32,
    rounds: u64,
}

impl Run {
    fn parse(text: &str) -> Result<Self, String> {
        let run = || match text.split(',').collect::<Vec<_>>()[..] {
            [model, precision, steps, rounds] => Some(Self {
                model: model.to_owned(),
                precision: precision.to_owned(),
                steps: steps.parse().ok()?,
                rounds: rounds.parse().ok()?,
            }),
            _ => None,
        };
        run().ok_or_else(|| "expected MODEL,PRECISION,STEPS,ROUNDS, such as demo,bf16,60,8".to_owned())
    }

    fn name(&self) -> String {
        format!("{}, {}, {} steps", self.model, self.precision, self.steps)
    }

    /// Returns the example `small` with this model and length. Other models than its own get the default rate.
    fn plan(&self, seed: u32) -> Result<RunPlan> {
        let mut text = murmur::run_file::run_text("small".as_ref())?;
        if self.model != "demo" {
            text = text.replace("optimizer.lr =", "# optimizer.lr =");
        }
        let sets = [
            format!("model={}", self.model),
            format!("training.precision={}", self.precision),
            format!("training.max_inner_steps={}", self.steps),
            format!("membership.round_batches={}", self.steps),
            format!(
                "training.schedule.total_tokens={}",
                1024 * u64::from(self.steps) * self.rounds.max(100)
            ),
            format!("training.init_seed={seed}"),
        ];
        RunPlan::parse(&text, &sets, ".".as_ref())
    }
}

/// Returns the default runs. Fewer rounds of the long and large kinds keep the time near half an hour.
fn standard_runs() -> Vec<Run> {
    let lengths = [
        ("demo", [(15, 8), (60, 8), (240, 3)]),
        ("5m", [(15, 4), (60, 3), (240, 1)]),
    ];
    let precisions = ["fp32", "tf32", "bf16"].into_iter();
    let mut runs = Vec::new();
    for precision in precisions.filter(|precision| *precision != "tf32" || gpus() > 0) {
        for (model, lengths) in lengths {
            runs.extend(lengths.map(|(steps, rounds)| Run {
                model: model.to_owned(),
                precision: precision.to_owned(),
                steps,
                rounds,
            }));
        }
    }
    runs
}

/// The outcomes of some cases.
#[derive(Default, Serialize)]
struct Tally {
    rounds: u32,
    matches: u32,
    /// Too noisy, or unclear.
    undecided: u32,
    mismatches: u32,
    /// Matches whose traces are within `verification.trace_bound`, so that the auditor is paid.
    proven: u32,
    /// Mean number of replays for a match.
    replays: f64,
    largest_distance: f64,
}

impl Tally {
    fn of<'a>(cases: impl IntoIterator<Item = &'a Case>) -> Self {
        let mut tally = Self::default();
        for case in cases {
            tally.rounds += 1;
            tally.largest_distance = tally.largest_distance.max(case.distance);
            match case.outcome {
                Outcome::Match => {
                    tally.matches += 1;
                    tally.proven += u32::from(case.traces_agree);
                    tally.replays += f64::from(1 + case.probes);
                }
                Outcome::Mismatch => tally.mismatches += 1,
                _ => tally.undecided += 1,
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
    let (mut honest, mut cheated) = (args.runs.clone(), args.cheats.clone());
    if honest.is_empty() && cheated.is_empty() {
        (honest, cheated) = (standard_runs(), vec![Run::parse("demo,bf16,60,10").map_err(usage)?]);
    }
    let with = |runs: Vec<Run>, cheats| runs.into_iter().map(move |run| (run, cheats));
    let runs: Vec<(Run, bool)> = with(honest, false).chain(with(cheated, true)).collect();
    let plans = runs.iter().map(|(run, _)| run.plan(args.seed));
    let plans = plans.collect::<Result<Vec<_>>>()?;
    if runs.iter().any(|(run, _)| run.precision == "tf32") && gpus() == 0 {
        return Err(usage(
            "a CPU computes TF32 as fp32, so such a run needs a GPU; name another precision",
        ));
    }
    let (folder, progress) = (tempfile::tempdir()?, Progress::new(args.json));
    let (dir, _) = member::create(&plans[0], Some(&folder.path().join("peer")), &PeerFile::default())?;
    let context = RunContext::open(dir.agreed_config()?, &dir, 1)?;
    set_threads(1);
    let mut cases = Vec::new();
    for ((run, cheats), plan) in runs.iter().zip(&plans) {
        progress.stage(&run.name());
        let mut trial = Trial::new(&context, plan, run.name(), args.seed, !args.no_sketches)?;
        for _ in 0..run.rounds {
            let (ways, savings) = if *cheats {
                (0, &args.savings[..])
            } else {
                (args.ways, &[][..])
            };
            cases.extend(trial.next_round(ways, savings)?);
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
            "| honest | rounds | mismatch | undecided | match | proven | replays for a match | largest distance |"
        );
        println!("|---|---|---|---|---|---|---|---|");
        for (name, t) in by_run {
            let counts = [t.rounds, t.mismatches, t.undecided, t.matches, t.proven].map(|count| count.to_string());
            println!(
                "| {name} | {} | {:.2} | {:.1e} |",
                counts.join(" | "),
                t.replays,
                t.largest_distance
            );
        }
    }
    if !cheats.is_empty() {
        println!("\n| cheat | rounds | mismatch | undecided | match |\n|---|---|---|---|---|");
        for (name, t) in by_cheat {
            println!(
                "| {name} | {} | {} | {} | {} |",
                t.rounds, t.mismatches, t.undecided, t.matches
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
