//! `murmur init`: prints the run file of a [`crate::init`].

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::members::MAX_MEMBERS;
use observer::folders::data_home;
use observer::output::{Progress, count, usage};
use observer::peer_dir::{OwnSettings, PeerDir};

use super::data::show::in_one_line;
use super::plan::MachineArgs;
use crate::forecast::advice::Adviser;
use crate::forecast::expected::validator_count;
use crate::forecast::needs::{MainMemory, relay_advice};
use crate::forecast::scaling::Scaling;
use crate::forecast::text::cost_in_words;
use crate::forecast::{Expected, Forecast, length_in_words};
use crate::init::presets::BetterModel;
use crate::init::{Length, Recipe, SMALLEST_PRESET, TextFacts, Wish};
use crate::model::captured::must_have_sandbox;
use crate::model::source::must_read_alike;
use crate::model::vocabulary::Vocabulary;
use crate::peer::resources::capacity;
use crate::run_file::RunPlan;

#[derive(Debug, Args)]
pub struct InitArgs {
    /// A preset for a new model, such as 16m, 135m or 1b. Or a model to go on from: hf://ORG/NAME, a folder or a GGUF file [default: with --days, the preset that should learn most].
    #[arg(long, value_name = "MODEL")]
    model: Option<PathBuf>,
    /// Files, folders or URLs with the text, such as hf://datasets/ORG/NAME; demo for Shakespeare's plays.
    #[arg(long, value_name = "TEXT", required = true, num_args = 1..)]
    text: Vec<PathBuf>,
    /// Train only adapters (LoRA), which need far less memory and traffic.
    #[arg(long)]
    lora: bool,
    /// Describe an open run, whose ticket may be posted in public. Its founder is its only validator, unless --validators plans for more.
    #[arg(long)]
    open: bool,
    /// Describe an open run in which this many of the members keep the records and audit, and all others only train. Four survive one fault, and seven survive two.
    #[arg(long, value_name = "N", value_parser = validator_count, allow_negative_numbers = true)]
    validators: Option<usize>,
    /// Length of the run, such as 350B [default: 20 for each parameter of a new model, or two epochs for a trained one].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1000..=1 << 50))]
    tokens: Option<u64>,
    /// Length of the run in days, instead of --tokens.
    #[arg(long, value_name = "DAYS", conflicts_with = "tokens")]
    days: Option<f64>,
    /// Number of members that you expect. At a terminal, `murmur new` waits for a number that you name [default: 4].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=MAX_MEMBERS as u64))]
    members: Option<u64>,
    #[command(flatten)]
    machine: MachineArgs,
    /// bytes, gpt2, hf://ORG/NAME or a path [default: the model's own, or one that suits the preset].
    #[arg(long, value_name = "NAME")]
    tokenizer: Option<PathBuf>,
    /// Field of each row or JSON object that has the text, if it has no usual name. QUESTION,ANSWER names the two fields of a conversation.
    #[arg(long, value_name = "NAME")]
    column: Option<String>,
    /// The meaning of a number in a conversation's field `label`: class uses every row, and verdict leaves out those with 0.
    #[arg(long, value_name = "class|verdict")]
    label: Option<datasets::Label>,
    /// Let this computer run the Python code in the model's repository, if transformers lacks the model. Members never run it.
    #[arg(long)]
    trust_remote_code: bool,
}

impl InitArgs {
    fn wish(&self) -> Result<Wish> {
        let name = |path: &PathBuf| path.to_string_lossy().into_owned();
        let length = match (self.tokens, self.days) {
            (Some(tokens), _) => Length::Tokens(tokens),
            (_, Some(days)) if Length::DAYS.contains(&days) => Length::Days(days),
            (_, Some(days)) => return Err(usage(format!("--days {days}: expected 0.001 to 700"))),
            (None, None) => Length::Usual,
        };
        let validators = self.validators.or(self.open.then_some(1));
        let fewest = validators.unwrap_or(1);
        let members = self
            .members
            .map_or(Expected::USUAL.members.max(fewest), |members| members as usize);
        if members < fewest {
            return Err(usage(format!(
                "--validators {fewest}: validators are members, and --members expects only {members}. Count them in --members"
            )));
        }
        let expected = Expected {
            members,
            validators,
            ..self.machine.over(Expected::USUAL)
        };
        if self.model.is_none() {
            self.must_allow_choice(&expected)?;
        }
        Ok(Wish {
            model: self.model.as_ref().map_or(SMALLEST_PRESET.to_owned(), name),
            names_model: self.model.is_some(),
            text: self.text.iter().map(name).collect(),
            tokenizer: self.tokenizer.as_ref().map(name),
            column: self.column.clone(),
            label: self.label,
            lora: self.lora,
            trusts_code: self.trust_remote_code,
            has_gpu: expected.cards.is_none() && crate::device::device(None)?.is_cuda(),
            is_open: validators.is_some(),
            length,
            names_members: self.members.is_some(),
            expected,
        })
    }

    /// Checks that the other options let Murmur choose the model.
    fn must_allow_choice(&self, expected: &Expected) -> Result<()> {
        Err(usage(if self.lora {
            "--lora: adapters need a trained model; give --model hf://ORG/NAME, or leave --lora out"
        } else if self.days.is_none() {
            "--model is missing. Name a preset such as 135m, or a trained model such as hf://ORG/NAME. Or give the run's length in --days, and Murmur chooses a new model for that time"
        } else if expected.tokens_per_sec.is_some() {
            "--tokens-per-sec: a speed holds for one model; name the model that you have measured with --model"
        } else {
            return Ok(());
        }))
    }
}

pub fn run(args: &InitArgs) -> Result<()> {
    let mut recipe = Recipe::new(&args.wish()?)?;
    // The figures are those of the written file, which has to pass the checks of `murmur new`.
    let (variants, plan) = recipe.read_back()?;
    if let Some(from) = &plan.from {
        must_read_alike(&plan, from, &Vocabulary::of_path(from))?;
    }
    let expected = Expected::of(&plan)?;
    let (machine, length) = (expected.machine(&plan), length_in_words(&plan, &expected)?);
    let forecast = Forecast::of(&plan, expected.members, &machine)?;
    let crowd = plan
        .is_open
        .then(|| forecast.largest_crowd(&plan, &machine))
        .transpose()?;
    if let Some(crowd) = &crowd {
        recipe.limit_members(crowd.members);
    }
    let mut warnings = recipe.warnings(&forecast);
    warnings.extend(Adviser::new(&variants, &plan, &machine, &forecast)?.warnings());
    warnings.extend(
        plan.batch_advice()
            .filter(|_| 2.0 * forecast.muon_secs > forecast.train_secs),
    );
    warnings.extend(warnings_of_new(&plan, expected.members)?);
    let mut better = BetterModel::all(&plan, &expected, &forecast, recipe.text().tokens);
    better.retain(|one| args.model.is_some() || !one.is_for_all);
    println!("# Written by `murmur init`. `murmur plan FILE` tells what the run costs.");
    if let Some(reason) = &recipe.model_reason {
        println!("# {reason}");
    }
    println!("# {length}\n");
    print!("{}", recipe.to_run_file());
    let stderr = Progress::new(true);
    describe(recipe.text(), &plan.tokenizer)
        .iter()
        .for_each(|line| stderr.line(line));
    if let Some(cost) = recipe.text().cost {
        stderr.line(&cost_in_words(cost, plan.streams, machine.line));
    }
    if let Some(reason) = &recipe.model_reason {
        stderr.line(reason);
    }
    stderr.line(&format!(
        "{length}\nMembers train for {:.0}% of a round. Create the run with `murmur new FILE`.",
        100.0 * forecast.training_share
    ));
    if expected.members > 1 {
        let scaling = Scaling::of(&plan, &machine, expected.members)?;
        for line in forecast.against_rtx4090().into_iter().chain(scaling.lines()) {
            stderr.line(&line);
        }
    }
    better.iter().for_each(|one| stderr.line(&one.what));
    let memory = (!machine.card.is_cpu()).then(|| MainMemory::of(&plan).in_words());
    for need in memory.into_iter().chain(relay_advice(&plan, &forecast)) {
        stderr.line(&need);
    }
    let limit = crowd.and_then(|crowd| crowd.limit_in_words());
    for line in forecast.validators_in_words(&machine).into_iter().chain(limit) {
        stderr.line(&line);
    }
    if let Some(count @ 2..) = args.validators {
        stderr.line(&format!(
            "The founder is the only validator at first, and must be trusted entirely. `murmur new` prints a line for the other {}, and asks you before it names them.",
            count - 1
        ));
    }
    warnings
        .iter()
        .for_each(|warning| stderr.line(&format!("Warning: {warning}")));
    Ok(())
}

/// Makes the checks of `murmur new`. Those of this computer give only warnings, because another one may create the run.
fn warnings_of_new(plan: &RunPlan, members: usize) -> Result<Vec<String>> {
    let (verdict, config) = (plan.check_economics(false)?, plan.draft()?);
    let loopholes = verdict.lines().filter_map(|line| line.strip_prefix("Warning: "));
    let local = OwnSettings {
        device: std::env::var("MURMUR_DEVICE").ok(),
        ..OwnSettings::default()
    };
    let dir =
        std::env::var_os("MURMUR_DIR").map_or_else(|| data_home().map(|home| home.join("peers")), |dir| Ok(dir.into()));
    let checks = [
        must_have_sandbox(&plan.model, &local),
        capacity::must_fit_in_memory(&config, None, &local),
        dir.and_then(|dir| capacity::must_hold_members(&config, members, &PeerDir::new(dir), None)),
    ];
    let failures = checks.into_iter().filter_map(Result::err);
    let failures = failures.map(|error| format!("This computer could not be the run's founder: {error}."));
    Ok(loopholes.map(str::to_owned).chain(failures).collect())
}

/// Shows an example as the model will see it, and names what the run does not use.
fn describe(text: &TextFacts, tokenizer: &datasets::Vocabulary) -> Vec<String> {
    let (survey, mut lines) = (&text.survey, Vec::new());
    if let Some(tokens) = text.tokens.filter(|_| !survey.example.is_empty()) {
        lines.push(format!(
            "The text has {}{}. The model learns what stands in ⟦ ⟧:\n  {}",
            if text.is_exact { "" } else { "about " },
            count(tokens, "token"),
            in_one_line(&survey.example, tokenizer)
        ));
    }
    if !survey.unused_fields.is_empty() {
        lines.push(format!(
            "The run ignores these fields, and learns every row whatever they say: {}. --column NAME or --column QUESTION,ANSWER chooses others.",
            survey.unused_fields.join(", ")
        ));
    }
    if !text.skipped.is_empty() {
        let of = if text.is_exact || survey.is_whole {
            ""
        } else {
            " of the files and of a sample"
        };
        lines.push(format!("Left out{of}: {}.", text.skipped));
    }
    lines
}
