//! `murmur plan`: prints the [`crate::forecast`] of a run.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::members::MAX_MEMBERS;
use observer::allowance::TrafficLimit;
use observer::output::{Bytes, Progress, count, print_json, thousands, time, usage};
use serde::Serialize;

use crate::forecast::advice::{Advice, Adviser};
use crate::forecast::alone::times;
use crate::forecast::card::{Card, CardMemory, Cards};
use crate::forecast::expected::{daily_bytes, ping, speed, validator_count, within};
use crate::forecast::needs::{MainMemory, relay_advice};
use crate::forecast::scaling::Scaling;
use crate::forecast::text::{MOST_EPOCHS, estimated_tokens, guessed_cost, is_remote};
use crate::forecast::validators::{ValidatorForecast, percent};
use crate::forecast::{Alone, Expected, Forecast, Limit, Line, Machine, length_in_words};
use crate::init::presets::BetterModel;
use crate::run_file::{Choices, PlannedSets, RunPlan, Text, Variants, must_describe_a_run};

#[derive(Debug, Args)]
pub struct PlanArgs {
    /// File that describes the run, or the name of an example: small or demo. Its table `[plan]` replaces the defaults of the options.
    run: PathBuf,
    /// Change one value of the run file, such as timing.train_secs=600. Repeat it to change several.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Number of members. Several, such as 4,16,64, give a table, and advice for the largest [default: 4,16,64].
    #[arg(long, value_name = "N", value_parser = members)]
    members: Vec<Counts>,
    /// Number of validators among the members, in a run that has some [default: 1].
    #[arg(long, value_name = "N", value_parser = validator_count, allow_negative_numbers = true)]
    validators: Option<usize>,
    #[command(flatten)]
    machine: MachineArgs,
    /// One JSON object on stdout.
    #[arg(long)]
    json: bool,
}

// The computer and the line of each member. A doc comment here would replace the command's.
#[derive(Debug, Args)]
pub(super) struct MachineArgs {
    /// Each member's card, such as rtx3060, rtx4090 or h100, or cpu. A list, such as 4090,3060,3060, gives each entry an equal share of the members [default: cpu for a small run, else rtx3090].
    #[arg(long, value_name = "NAME")]
    card: Option<Cards>,
    /// Each member's line in Mbit/s, down and up. One number holds for both. Units are possible: 1G/100M (bits), 12MB/s [default: 100/20].
    #[arg(long, value_name = "DOWN/UP")]
    line: Option<Line>,
    /// The round trip between two members in milliseconds [default: 40].
    #[arg(long, value_name = "MS", value_parser = ping)]
    ping: Option<f64>,
    /// Tokens that the first card trains in a second, as `murmur doctor RUN` measures them [default: an estimate for the card].
    #[arg(long, value_name = "TOKENS", value_parser = speed)]
    tokens_per_sec: Option<f64>,
    /// Each member's CPU cores, which encode and add up the updates [default: 8].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    cores: Option<u32>,
    /// The most bytes of updates that a member should send and receive in a day, week or month, such as 1TB/month. Audits and text come on top [default: none].
    #[arg(long, value_name = "BYTES/PERIOD|none")]
    max_traffic: Option<TrafficLimit>,
}

impl MachineArgs {
    /// Lays these options over a run file's `[plan]`.
    pub fn over(&self, file: Expected) -> Expected {
        // A measured speed does not hold for another card.
        let first = |cards: &Option<Cards>| cards.as_ref().map(|cards| cards.all()[0]);
        let is_same_card = self.card.is_none() || first(&self.card) == first(&file.cards);
        Expected {
            members: file.members,
            validators: file.validators,
            cards: self.card.clone().or(file.cards),
            line: self.line.unwrap_or(file.line),
            ping_ms: self.ping.unwrap_or(file.ping_ms),
            tokens_per_sec: self.tokens_per_sec.or(file.tokens_per_sec.filter(|_| is_same_card)),
            cores: self.cores.unwrap_or(file.cores),
            max_daily_traffic: self.max_traffic.map_or(file.max_daily_traffic, daily_bytes),
        }
    }
}

/// The numbers in one `--members`.
#[derive(Clone, Debug)]
struct Counts(Vec<usize>);

fn members(text: &str) -> Result<Counts, String> {
    // A leading zero means that a comma stands between thousands.
    let one = |text: &str| within(text, 1, MAX_MEMBERS).ok().filter(|_| !text.starts_with('0'));
    let counts = one(text).map(|members| vec![members]);
    let counts = counts.or_else(|| text.split(',').map(one).collect()).map(Counts);
    counts.ok_or_else(|| format!("expected a number from 1 to {MAX_MEMBERS}, or several, such as 4,16,64"))
}

#[derive(Serialize)]
struct Report {
    /// The model, the run's length, the outer step and the run's kind, in words.
    #[serde(skip)]
    summary: Vec<String>,
    parameters: usize,
    /// The tokens after which the run or its schedule ends.
    tokens: Option<u64>,
    /// Whether the run stops then.
    ends: bool,
    /// How often the run reads its text, if that is known.
    epochs: Option<f64>,
    machine: Machine,
    /// The batch, the precision and the rates, in words.
    training: String,
    card_memory: CardMemory,
    main_memory: MainMemory,
    /// The advice to start a relay, if the run needs its own.
    relay_advice: Option<String>,
    /// The card with the least memory that holds the whole model.
    smallest_card: Option<&'static str>,
    #[serde(flatten)]
    scaling: Scaling,
    /// The computer that was assumed without `--tokens-per-sec`.
    assumed: Option<String>,
    /// Sorted by members. Warnings and advice are for the last.
    forecasts: Vec<Forecast>,
    warnings: Vec<String>,
    advice: Vec<Advice>,
    better_models: Vec<BetterModel>,
    settings: Choices,
}

pub fn run(args: &PlanArgs) -> Result<()> {
    let report = report(args)?;
    if args.json {
        return print_json(&report);
    }
    Progress::new(false).line(&report.lines().join("\n"));
    Ok(())
}

fn report(args: &PlanArgs) -> Result<Report> {
    must_describe_a_run(&args.run, &args.sets)?;
    let mut sets = args.sets.clone();
    sets.extend(args.validators.map(|count| format!("plan.validators={count}")));
    let (variants, plan) = Variants::load(&args.run, &sets)?;
    let mut expected = args.machine.over(Expected::of(&plan)?);
    let machine = expected.machine(&plan);
    let mut counts: Vec<usize> = args.members.iter().flat_map(|counts| counts.0.clone()).collect();
    if counts.is_empty() {
        counts = match plan.choices.names("plan.members") {
            true => vec![expected.members],
            false => vec![expected.members, 16, 64],
        };
    }
    counts.sort_unstable();
    counts.dedup();
    let forecasts = counts.iter().map(|members| Forecast::of(&plan, *members, &machine));
    let forecasts = forecasts.collect::<Result<Vec<_>>>()?;
    let largest = forecasts.last().ok_or_else(|| usage("--members: name a number"))?;
    expected.members = forecasts[0].members;
    let rates = format!("It trains with {}.", plan.rates_in_words(forecasts[0].rounds));
    let mut summary = vec![plan.size(), length_in_words(&plan, &expected)?, rates];
    summary.push(plan.kind_in_words().to_owned());
    summary.extend(guessed_cost(&plan, machine.line));
    summary.extend(plan.batch_advice());
    let adviser = Adviser::new(&variants, &plan, &machine, largest)?;
    let (tokens, card_memory) = (plan.planned_tokens(), CardMemory::of(&plan));
    let scaling = Scaling::of(&plan, &machine, largest.members)?;
    let text_tokens = text_tokens(&plan);
    let epochs = tokens.zip(text_tokens).map(|(run, text)| run as f64 / text as f64);
    let (mut advice, most) = (
        adviser.advice(),
        text_tokens.map_or(u64::MAX, |text| text.saturating_mul(MOST_EPOCHS)),
    );
    advice.retain(|one| one.settings.get("training.schedule.total_tokens") <= Some(&most));
    let mut warnings = adviser.warnings();
    warnings.extend(epochs.filter(|epochs| *epochs > MOST_EPOCHS as f64).map(|epochs| {
        format!("The run reads its text about {epochs:.1} times, and learns little after {MOST_EPOCHS}. Add text, or plan fewer tokens.")
    }));
    let better_models = BetterModel::all(&plan, &expected, largest, text_tokens);
    Ok(Report {
        summary,
        parameters: plan.param_count(),
        tokens,
        ends: plan.end_tokens().is_some(),
        epochs,
        assumed: expected.tokens_per_sec.is_none().then(|| machine.in_words()),
        training: training_in_words(&plan, machine.card),
        machine,
        card_memory,
        main_memory: MainMemory::of(&plan),
        relay_advice: relay_advice(&plan, largest),
        smallest_card: card_memory.smallest_card(),
        scaling,
        warnings,
        advice,
        better_models,
        forecasts,
        settings: plan.choices,
    })
}

/// Estimates the tokens of the run's text, if it has only one, and that is on this machine.
fn text_tokens(plan: &RunPlan) -> Option<u64> {
    match &plan.text {
        Text::Paths(paths) if !is_remote(paths) && *plan.further() == PlannedSets::default() => {
            estimated_tokens(paths, &plan.prepare_options()).filter(|tokens| *tokens > 0)
        }
        _ => None,
    }
}

/// Describes a step, and what the other precision would change on this card.
fn training_in_words(plan: &RunPlan, card: Card) -> String {
    let (training, optimizer) = (&plan.training, &plan.training.optimizer);
    let step = format!(
        "A step has {} of {} tokens in {}. {:?} has a learning rate of {} and a weight decay of {}.",
        count(training.batch_sequences as u64, "sequence"),
        thousands(training.seq_len as u64),
        training.precision.name(),
        optimizer.kind,
        optimizer.lr,
        optimizer.weight_decay
    );
    match card.is_cpu() {
        true => step,
        false => format!("{step}\n{}", card.price_of_fp32(plan)),
    }
}

impl Report {
    fn lines(&self) -> Vec<String> {
        let speed = self.machine.tokens_per_sec;
        let speed = if speed < 100.0 {
            speed.to_string()
        } else {
            thousands(speed as u64)
        };
        let (mut lines, cores) = (self.summary.clone(), count(self.machine.cores, "core"));
        let who = if self.machine.others.is_empty() {
            ""
        } else {
            "the fastest "
        };
        lines.push(format!(
            "Each member has {cores}, and {who}trains {speed} tokens a second."
        ));
        lines.extend(self.assumed.iter().map(|computer| {
            format!(
                "This speed is a guess: {computer}.\nName another with --card, or measure the speed with `murmur doctor RUN` and give it with --tokens-per-sec."
            )
        }));
        lines.push(self.training.clone());
        lines.push(format!("A card needs {}.", self.card_memory.in_words()));
        lines.push(self.main_memory.in_words());
        lines.extend(self.relay_advice.clone());
        lines.push("\nThe run file leaves these settings to Murmur:".to_owned());
        lines.push(self.settings.to_string().replace("\n\n", "\n"));
        lines.extend(table(&self.forecasts));
        let of_validators = self
            .forecasts
            .last()
            .map(|last| last.validators_in_words(&self.machine));
        lines.extend(of_validators.iter().flatten().map(|line| format!("\n{line}")));
        let against_rtx4090 = self.forecasts.last().and_then(Forecast::against_rtx4090);
        lines.extend(against_rtx4090.map(|line| format!("\n{line}")));
        lines.extend(self.scaling.lines().iter().map(|line| format!("\n{line}")));
        lines.extend(self.better_models.iter().map(|one| format!("\n{}", one.what)));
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
fn rows(of: &Forecast) -> Vec<(&'static str, String, bool)> {
    let limit = match of.steps_limited_by {
        Limit::TrainSecs => "train_secs",
        Limit::MaxInnerSteps => "max_inner_steps",
        Limit::RoundBatches => "round_batches",
        Limit::MemberBatches => "member_batches",
    };
    let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let to_loss = |end: usize| or_none(of.days_alone_to_loss.map(|days| time(days[end] * 86_400.0)));
    let alone = |cell: fn(&Alone) -> String| or_none(of.best_alone.as_ref().map(cell));
    let range = |range: [f64; 2]| range.map(times).join(" to ");
    let end = of.days.map(|days| match of.meets_deadline {
        true => time(days * 86_400.0),
        false => "never".to_owned(),
    });
    let vesting = match of.days.is_some_and(|days| days * 86_400.0 < of.vesting_secs) {
        true => "the run".to_owned(),
        false => time(of.vesting_secs),
    };
    let mut rows = vec![
        ("members", thousands(of.members as u64), false),
        ("steps in a round", thousands(of.steps), false),
        ("  limited by", limit.to_owned(), false),
        ("  of the slowest card", thousands(of.cards.slowest().steps), false),
        ("size of an update", Bytes(of.contribution_bytes).to_string(), false),
        ("  k", or_none(of.k.map(|k| k.to_string())), true),
        (
            "  summed in slices",
            or_none(of.slices.map(|slices| slices.to_string())),
            false,
        ),
        ("first outer rate", format!("{:.1}", of.outer_lr), false),
        ("text in a round", Bytes(of.text_bytes).to_string(), false),
        ("download in a round", Bytes(of.down_bytes).to_string(), false),
        ("upload in a round", Bytes(of.up_bytes).to_string(), true),
        ("updates in a day", Bytes(of.daily_traffic).to_string(), true),
        ("length of a round", time(of.round_secs), false),
        ("  training", time(of.train_secs), false),
        (
            "    of that, Muon",
            or_none((of.muon_secs > 0.0).then(|| time(of.muon_secs))),
            false,
        ),
        ("  waiting for others", time(of.wait_secs), false),
        ("  exchange", time(of.exchange_secs), false),
        ("  encoding, outer step", time(of.compute_secs), false),
        ("audits, on top", time(of.audit_secs), false),
        ("  a rebuild, if memory is short", time(of.rebuild_secs), false),
        (
            "time spent training",
            format!("{:.0}%", 100.0 * of.training_share),
            true,
        ),
        (
            "  with audits counted",
            format!("{:.0}%", 100.0 * of.train_secs / (of.round_secs + of.audit_secs)),
            false,
        ),
        ("rounds", or_none(of.rounds.map(thousands)), true),
        ("time until the end", or_none(end), true),
        ("  before round 1", time(of.start_secs), false),
        ("  after the last round", time(of.end_secs), false),
        (
            "one computer alone",
            or_none(of.days_alone.map(|days| time(days * 86_400.0))),
            false,
        ),
        ("  to this loss, from", to_loss(0), false),
        ("  up to", to_loss(1), false),
        (
            "token factor",
            or_none(of.token_factor.map(|factor| format!("{factor:.1}"))),
            true,
        ),
        ("  likely", or_none(of.token_factor_range.map(range)), false),
        (
            "best model for one",
            alone(|alone| alone.preset.unwrap_or("this one").to_owned()),
            false,
        ),
        (
            "  to this loss, from",
            alone(|alone| time(alone.days[0] * 86_400.0)),
            false,
        ),
        ("  up to", alone(|alone| time(alone.days[1] * 86_400.0)), false),
        ("speedup over that", alone(|alone| times(alone.speedup)), false),
        (
            "  likely",
            or_none(of.best_alone.as_ref().map(|alone| range(alone.speedup_range))),
            false,
        ),
        ("an entry test adds", or_none(of.entry_test_secs.map(time)), false),
        ("a later join fetches", Bytes(of.join_bytes).to_string(), true),
        ("  which takes", time(of.join_secs), false),
        ("points are final after", vesting, false),
        ("disk, without the text", Bytes(of.disk_bytes).to_string(), true),
        ("written to disk a day", Bytes(of.daily_writes).to_string(), true),
        ("  with --spare-disk", Bytes(of.spared_daily_writes).to_string(), true),
    ];
    rows.extend(of.validators.iter().flat_map(validator_rows));
    rows
}

fn validator_rows(of: &ValidatorForecast) -> [(&'static str, String, bool); 10] {
    let share = |share: Option<f64>| share.map_or("-".to_owned(), percent);
    let line = format!("{}/{}", of.line.down_mbit, of.line.up_mbit);
    let full_steps = of.full_steps_round.map_or("never".to_owned(), thousands);
    [
        ("validators", thousands(of.count as u64), false),
        ("  replayed steps", thousands(of.audit_steps), false),
        ("  download in a round", Bytes(of.down_bytes).to_string(), false),
        ("  upload in a round", Bytes(of.up_bytes).to_string(), false),
        ("  line in Mbit/s", line, false),
        ("  disk, at most", Bytes(of.disk_bytes).to_string(), false),
        ("all steps from round", full_steps, false),
        ("  steps in the end", percent(of.last_step_share), false),
        ("  further rounds", share(of.extra_rounds), false),
        ("  further time", share(of.extra_time), false),
    ]
}

/// Returns a table with a column for each forecast.
fn table(forecasts: &[Forecast]) -> Vec<String> {
    let mut columns: Vec<_> = forecasts.iter().map(rows).collect();
    if forecasts.iter().any(|one| one.waiting > 0) {
        for (column, one) in columns.iter_mut().zip(forecasts) {
            column.insert(1, ("  others in the queue", thousands(one.waiting as u64), false));
        }
    }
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
