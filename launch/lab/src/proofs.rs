//! `murmur-lab proofs`: makes proofs that a model wrote a text or reached a result in an evaluation, honest and false
//! ones in many ways. Measures how far the numbers in each proof are from those that a checker computes, and tests
//! whether the check accepts exactly the honest proofs.
//!
//! [`gradient_verify::proof::measure`] makes most of these proofs within this process. Other processes write the same
//! text with other sets of CPU instructions, as other honest machines would.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use clap::Args;
use gradient_verify::proof::Statement;
use gradient_verify::proof::evaluation::Tolerance;
use gradient_verify::proof::inference::{Bounds, Inference};
use gradient_verify::proof::measure::{
    EvaluationCase, InferenceCase, Subject, cut_inputs, measure_evaluation, measure_inference,
};
use murmur::commands::audit::proof;
use murmur::device::{device, threads};
use murmur::model::source::{LoadedModel, ModelArgs};
use observer::output::{print_json, usage};
use serde_json::json;
use trainer::config::{OptimizerKind, TrainingConfig};
use trainer::device::instruction_sets;
use trainer::generate::GenerateOptions;
use trainer::local_round::{RoundInputs, set_threads, sketched_round};
use trainer::model::{Model, init_flat};

/// Instruction sets for libtorch's own kernels, MKL and oneDNN: values of `ATEN_CPU_CAPABILITY`, `MKL_CBWR` and
/// `ONEDNN_MAX_CPU_ISA` on x86-64. Sets that this processor lacks are left out.
const CAPABILITIES: [[&str; 3]; 3] = [
    ["default", "COMPATIBLE", "SSE41"],
    ["avx2", "AVX2", "AVX2"],
    ["avx512", "AUTO", "ALL"],
];
/// Learning rates of the training step in [`others`].
const STEPS: [f64; 3] = [1e-3, 1e-4, 1e-5];

/// Arguments of `murmur-lab proofs`.
#[derive(Debug, Args)]
pub struct ProofsArgs {
    /// The text to continue, of at least two tokens.
    prompt: String,
    #[command(flatten)]
    source: ModelArgs,
    /// Tokens to add.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u32).range(2..))]
    max_tokens: u32,
    /// Sampling temperature; 0 always takes the likeliest token.
    #[arg(long, default_value_t = 0.8, value_name = "X")]
    temperature: f64,
    /// Threads of honest machines that use more than one [default: all cores].
    #[arg(long, env = "MURMUR_THREADS", value_name = "N")]
    threads: Option<usize>,
    /// Where to compute: cpu, cuda, cuda:N or auto.
    #[arg(long, env = "MURMUR_DEVICE", default_value = "auto")]
    device: String,
    /// One JSON object on stdout.
    #[arg(long)]
    json: bool,
}

/// Measures all cases and prints the table.
///
/// # Errors
/// The check refuses an honest proof or accepts a false one.
pub fn run(args: &ProofsArgs) -> Result<()> {
    let loaded = LoadedModel::open(&args.source)?;
    let prompt = loaded.vocabulary.encode(&args.prompt)?;
    if prompt.len() < 2 {
        return Err(usage("the prompt has 1 token at most; give at least 2"));
    }
    let loaded = loaded.for_tokens(prompt.len() + args.max_tokens as usize);
    let threads = threads(args.threads)?;
    set_threads(threads);
    let mut model = Model::new(loaded.architecture.decoder()?, device(Some(&args.device))?)?;
    let options = GenerateOptions {
        max_tokens: args.max_tokens as usize,
        temperature: args.temperature,
        ..GenerateOptions::default()
    };
    let others = others(&mut model, &loaded, &prompt)?;
    let subject = Subject {
        params: &loaded.params,
        prompt: &prompt,
        options: &options,
        others: &others,
        threads,
    };
    let bounds = Bounds::default();
    let mut cases = measure_inference(&mut model, &subject, &bounds).map_err(usage)?;
    model.load_flat(&loaded.params)?;
    let mut text = Vec::new();
    let sets = instruction_sets();
    for capability in CAPABILITIES.into_iter().filter(|[aten, ..]| sets.contains(aten)) {
        let proof = elsewhere(args, capability)?;
        let report = proof.check(&model, &bounds)?;
        let [aten, ..] = capability;
        cases.push(InferenceCase::new(
            format!("honest: kernels up to {aten}"),
            true,
            &report,
        ));
        text = [&proof.prompt[..], &proof.answer[..]].concat();
    }
    let mut evaluations = Vec::new();
    for (what, questions) in [("texts", false), ("questions", true)] {
        let inputs = cut_inputs(&text, questions);
        let tolerance = Tolerance::default();
        let found = measure_evaluation(&mut model, &loaded.params, &inputs, &others, threads, &tolerance);
        evaluations.extend(found.map_err(usage)?.into_iter().map(|case| (what, case)));
    }
    tell(args, &bounds, &cases, &evaluations)?;
    let wrong = cases.iter().filter(|case| !case.right()).count();
    let wrong = wrong + evaluations.iter().filter(|(_, case)| !case.right()).count();
    match wrong {
        0 => Ok(()),
        wrong => bail!(
            "{wrong} of {} cases were judged wrongly",
            cases.len() + evaluations.len()
        ),
    }
}

/// Returns names and parameters of models that a dishonest prover might use instead of the claimed one: a model with
/// other random weights, and the claimed one after a single training step on the prompt, at each rate in [`STEPS`].
fn others(model: &mut Model, loaded: &LoadedModel, prompt: &[u32]) -> Result<Vec<(String, Vec<f32>)>> {
    let mut others = vec![(
        "another model of the same shape".to_owned(),
        init_flat(loaded.architecture.decoder()?, 1),
    )];
    for lr in STEPS {
        let mut training = TrainingConfig {
            seq_len: prompt.len() - 1,
            batch_sequences: 1,
            max_inner_steps: 1,
            ..TrainingConfig::default()
        };
        training.schedule.warmup_tokens = 0;
        (training.optimizer.kind, training.optimizer.lr) = (OptimizerKind::AdamW, lr);
        let inputs = RoundInputs {
            params: Some(&loaded.params),
            state: &[],
            tokens_seen: 0,
            batches: &mut |_| Some(vec![prompt.to_vec()]),
            keep_going: &mut |_| true,
            observe: &mut |_, _| (),
        };
        let delta = sketched_round(model, &training, inputs, None)
            .map(|(round, _)| round)
            .context("a step of training failed")?
            .pseudo_gradient;
        let moved = loaded
            .params
            .iter()
            .zip(delta)
            .map(|(theta, delta)| theta - delta)
            .collect();
        others.push((format!("one step of AdamW later, at a rate of {lr:.0e}"), moved));
    }
    Ok(others)
}

/// Lets another process write the same text with the CPU instructions of one entry of [`CAPABILITIES`].
fn elsewhere(args: &ProofsArgs, [aten, mkl, onednn]: [&str; 3]) -> Result<Inference> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("proof");
    let mut command = Command::new(std::env::current_exe().context("where this program lies is not known")?);
    command
        .arg("generate")
        .arg(&args.prompt)
        .arg("--prove")
        .arg(&file)
        .arg("--json");
    command.args([
        "--max-tokens",
        &args.max_tokens.to_string(),
        "--temperature",
        &args.temperature.to_string(),
    ]);
    command.args(["--device", &args.device]);
    let mut path = |option: &str, path: &Option<std::path::PathBuf>| {
        if let Some(path) = path {
            command.arg(option).arg(path);
        }
    };
    path("--dir", &args.source.dir.dir);
    path("--model", &args.source.model);
    let status = command
        .env("ATEN_CPU_CAPABILITY", aten)
        .env("MKL_CBWR", mkl)
        .env("ONEDNN_MAX_CPU_ISA", onednn)
        .stdout(Stdio::null())
        .status();
    let status = status.context("this program cannot be started again")?;
    if !status.success() {
        bail!("`generate` with ATEN_CPU_CAPABILITY={aten} ended with {status}");
    }
    inference(&file)
}

fn inference(file: &Path) -> Result<Inference> {
    match proof::read(file)?.statement {
        Statement::Inference(inference) => Ok(inference),
        _ => bail!("`generate` wrote another proof than that of an inference"),
    }
}

fn tell(
    args: &ProofsArgs,
    bounds: &Bounds,
    cases: &[InferenceCase],
    evaluations: &[(&str, EvaluationCase)],
) -> Result<()> {
    if args.json {
        let row = |case: &InferenceCase| {
            json!({
                "case": case.name, "honest": case.honest, "holds": case.holds, "exponents": case.worst.exponents,
                "compared": case.worst.compared, "mean": case.worst.mean, "median": case.worst.median, "overall": case.overall,
                "fingerprints_off": case.spans.0, "fingerprints": case.spans.1,
                "slack": case.slack.is_finite().then_some(case.slack), "tokens_off": case.tokens.0, "tokens": case.tokens.1,
            })
        };
        let rows: Vec<_> = cases.iter().map(row).collect();
        let evaluation = |(what, case): &(&str, EvaluationCase)| {
            json!({
                "of": what, "case": case.name, "honest": case.honest, "holds": case.holds, "largest": case.largest, "mean": case.mean,
                "why": case.why,
            })
        };
        let evaluations_ok = evaluations.iter().all(|(_, case)| case.right());
        let ok = cases.iter().all(InferenceCase::right) && evaluations_ok;
        return print_json(&json!({
            "ok": ok, "rows": rows, "evaluations": evaluations.iter().map(evaluation).collect::<Vec<_>>(),
            "bounds": {"exponents": bounds.exponents, "mean": bounds.mean, "median": bounds.median, "overall": bounds.overall, "slack": bounds.slack},
        }));
    }
    println!(
        "{:<78} {:>9} {:>8} {:>6} {:>8} {:>8} {:>9} {:>8}",
        "farthest fingerprint:", "exponents", "mean", "median", "overall", "off", "slack", "off"
    );
    for case in cases {
        println!(
            "{:<78} {:>9} {:>8.4} {:>6.1} {:>8.4} {:>8} {:>9.1e} {:>8}  {}{}",
            case.name,
            format!("{}/{}", case.worst.exponents, case.worst.compared),
            case.worst.mean,
            case.worst.median,
            case.overall,
            format!("{}/{}", case.spans.0, case.spans.1),
            case.slack,
            format!("{}/{}", case.tokens.0, case.tokens.1),
            if case.holds { "holds" } else { "refused" },
            if case.right() { "" } else { "  WRONG" }
        );
    }
    println!(
        "allowed: {:.0}% of the exponents, mean {}, median {}, overall {}, slack {:.0e}",
        100.0 * bounds.exponents,
        bounds.mean,
        bounds.median,
        bounds.overall,
        bounds.slack
    );
    println!(
        "\n{:<78} {:>9} {:>9}",
        "likelihoods, by the square root of their tokens:", "largest", "mean"
    );
    for (what, case) in evaluations {
        println!(
            "{:<78} {:>9.1e} {:>9.1e}  {}{}",
            format!("{what}: {}", case.name),
            case.largest,
            case.mean,
            if case.holds { "holds" } else { "refused" },
            if case.right() { "" } else { "  WRONG" }
        );
    }
    let tolerance = Tolerance::default();
    println!("allowed: {:e}, mean {:e}", tolerance.one, tolerance.mean);
    Ok(())
}
