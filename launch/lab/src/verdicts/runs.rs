//! The runs that `murmur-lab verdicts` trains, as its arguments name them.

use std::fmt;
use std::path::PathBuf;

use anyhow::Result;
use murmur::run_file::RunPlan;
use trainer::checkpoint::is_captured;
use trainer::device::gpus;

/// The model `deep`. With 96 sequences, a lazy member weakens all the parts that an audit compares alike.
const DEEP: [&str; 3] = [
    r#"model={ family = "qwen3", dim = 32, layers = 32, heads = 2, kv_heads = 1, ffn = 64 }"#,
    "training.batch_sequences=96",
    "training.seq_len=8",
];

/// The members whose rounds are judged.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Members {
    /// Up to so many, each with another order of sums.
    Honest(u32),
    /// All cheats. Some save this percentage of the operations.
    Saving(u32),
    /// One cheat, which skips this percentage of each batch.
    Lazy(u32),
}

#[derive(Clone, Debug, PartialEq)]
enum Source {
    File(PathBuf),
    /// The example `small`, with these values.
    Example {
        model: String,
        precision: String,
        steps: u32,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    source: Source,
    pub rounds: u64,
    pub members: Vec<Members>,
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            Source::File(path) => path.display().fmt(f),
            Source::Example {
                model,
                precision,
                steps,
            } => write!(f, "{model}, {precision}, {steps} steps"),
        }
    }
}

impl Run {
    pub fn parse(text: &str, members: fn(u32) -> Members) -> Result<Self, String> {
        let run = || {
            let fields: Vec<&str> = text.split(',').collect();
            let (source, [rounds, number]) = fields.split_last_chunk()?;
            let source = match *source {
                [file] if file.ends_with(".toml") => Source::File(file.into()),
                [model, precision, steps] => Source::Example {
                    model: model.to_owned(),
                    precision: precision.to_owned(),
                    steps: steps.parse().ok()?,
                },
                _ => return None,
            };
            Some((source, rounds.parse().ok()?, members(number.parse().ok()?)))
        };
        let (source, rounds, members) = run().ok_or(
            "expected a model, a precision and three numbers, such as demo,bf16,60,8,4, or a run file and two, such as run.toml,8,4",
        )?;
        match members {
            Members::Honest(1..=4) | Members::Saving(1..=30) | Members::Lazy(1..=50) => Ok(Self {
                source,
                rounds,
                members: vec![members],
            }),
            Members::Lazy(_) => Err("expected a member that skips 1 to 50 percent".to_owned()),
            _ => Err("expected 1 to 4 honest members, or cheats that save 1 to 30 percent".to_owned()),
        }
    }

    /// Joins the runs that differ only in their members, so that these share the auditor's replays.
    pub fn joined(runs: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut all: Vec<Self> = Vec::new();
        for run in runs {
            let is_alike = |known: &&mut Self| (&known.source, known.rounds) == (&run.source, run.rounds);
            match all.iter_mut().find(is_alike) {
                Some(known) => known.members.extend(run.members),
                None => all.push(run),
            }
        }
        all
    }

    /// Returns the run's settings, with the user's `sets` on top. In the example, other models than its own get the default
    /// rate. An example of one round has no warm-up, which would keep that round calm.
    pub fn plan(&self, seed: u32, sets: &[String]) -> Result<RunPlan> {
        let sets = [&[format!("training.init_seed={seed}")], sets].concat();
        let (model, precision, steps) = match &self.source {
            Source::File(path) => return RunPlan::load(path, &sets),
            Source::Example {
                model,
                precision,
                steps,
            } => (model.as_str(), precision, *steps),
        };
        let mut text = murmur::run_file::run_text("small".as_ref())?;
        if model != "demo" {
            text = text.replace("optimizer.lr =", "# optimizer.lr =");
        }
        if self.rounds == 1 {
            text = text.replace("warmup_tokens =", "warmup_tokens = 0 #");
        }
        let shape = match model {
            "deep" => DEEP.map(str::to_owned).to_vec(),
            _ if is_captured(model.as_ref()) => vec![format!("model={{ from = {} }}", toml::Value::from(model))],
            _ => vec![format!("model={model}")],
        };
        let tokens = 1024 * u64::from(steps) * self.rounds.max(100);
        let length = vec![
            format!("training.precision={precision}"),
            format!("training.max_inner_steps={steps}"),
            format!("membership.round_batches={steps}"),
            format!("training.schedule.total_tokens={tokens}"),
        ];
        RunPlan::parse(&text, &[shape, length, sets].concat(), ".".as_ref())
    }

    /// Returns the runs of the published table, the slowest of each precision first.
    pub fn standard() -> Vec<Self> {
        use Members::{Honest, Saving};
        let runs = [
            ("demo", "bf16", 60, 10, Saving(10)),
            ("demo", "bf16", 240, 2, Honest(3)),
            ("5m", "bf16", 60, 2, Honest(1)),
            ("demo", "bf16", 60, 5, Honest(4)),
            ("demo", "bf16", 15, 15, Honest(4)),
            ("5m", "bf16", 15, 2, Honest(4)),
            ("demo", "fp32", 60, 5, Honest(4)),
            ("demo", "fp32", 15, 15, Honest(4)),
            ("demo", "fp32", 240, 1, Honest(1)),
            ("5m", "fp32", 15, 2, Honest(4)),
            ("demo", "tf32", 60, 5, Honest(1)),
            ("demo", "tf32", 240, 1, Honest(1)),
            ("demo", "tf32", 15, 15, Honest(1)),
            ("5m", "tf32", 15, 2, Honest(1)),
        ];
        let run = |(model, precision, steps, rounds, members): (&str, &str, _, _, _)| Self {
            source: Source::Example {
                model: model.to_owned(),
                precision: precision.to_owned(),
                steps,
            },
            rounds,
            members: vec![members],
        };
        let possible = runs.into_iter().filter(|run| run.1 != "tf32" || gpus() > 0);
        possible.map(run).collect()
    }
}
