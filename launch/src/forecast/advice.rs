//! Finds what is wrong with a forecast, and the settings that would help. Every piece of advice has passed the checks of
//! `murmur new`, and its figures are those of the changed run file.

use std::collections::BTreeMap;

use anyhow::Result;
use coordinatorless::chain::max_members;
use coordinatorless::config::RunConfig;
use observer::output::{Bytes, count, thousands};
use serde::Serialize;
use toml::Value;

use super::card::CardMemory;
use super::rounds::{
    FEWEST_LORA_STEPS, GOOD_SHARE, IDLE_SHARE, LEAST_OPEN_SECS, MOST_STEPS, Sizing, TOKENS_PER_PARAMETER, Work,
    few_rounds,
};
use super::ways::LEAST_K;
use super::{Forecast, Machine, needed_verdict_rounds};
use crate::run_file::{Choices, RunPlan, Variants};

/// An open run gets a warning if a planned machine has time for the steps of so many members, and `train_secs` can be lower.
const SPARE_QUOTAS: f64 = 4.0;
/// The founder gets a warning if serving the text takes more than this share of its upload.
const TEXT_SHARE: f64 = 0.2;
const LONGER: &str = "Longer rounds or smaller updates, within the limits in which they cost little loss";
const LARGER: &str = "Larger or more frequent updates, for which members may wait, but from which a model learns more";
const SLICED: &str = "Sums by slice, which need less traffic, but let a lying member steer a part of the model";

/// Values by their dotted names in the run file.
type Changes = BTreeMap<String, u64>;

#[derive(Debug, Serialize)]
pub struct Advice {
    /// The change in words, with what it costs.
    pub what: &'static str,
    pub settings: Changes,
    /// The figures with this change alone.
    pub forecast: Forecast,
}

/// A run file with its forecast.
pub struct Adviser<'a> {
    variants: &'a Variants,
    plan: &'a RunPlan,
    config: RunConfig,
    machine: &'a Machine,
    base: &'a Forecast,
}

impl<'a> Adviser<'a> {
    /// # Errors
    /// See [`Forecast::of`].
    pub fn new(variants: &'a Variants, plan: &'a RunPlan, machine: &'a Machine, base: &'a Forecast) -> Result<Self> {
        Ok(Self {
            variants,
            plan,
            config: plan.draft()?,
            machine,
            base,
        })
    }

    pub fn warnings(&self) -> Vec<String> {
        let (base, mut all) = (self.base, Vec::from_iter(self.plan.warning_of_settings()));
        let few = self.few_rounds();
        let members = count(base.members as u64, "member");
        if let Err(error) = self.plan.check_economics(false) {
            all.push(format!("`murmur new` refuses this run file: {error}."));
        }
        if self.step_secs() > self.config.timing.train_secs {
            all.push(format!(
                "One step takes {:.0} s, longer than train_secs, so work may come too late to count. Raise timing.train_secs, or lower training.batch_sequences.",
                self.step_secs().ceil()
            ));
        }
        if !base.meets_deadline {
            all.push(format!(
                "With {members}, a round takes longer than members wait, so no work would count. The run needs longer rounds, smaller updates or fewer members."
            ));
        }
        let training = &self.plan.training;
        let has_shortest_rounds =
            self.plan.adapters().is_some() && base.steps * training.batch_sequences as u64 <= FEWEST_LORA_STEPS;
        if let Some(rounds) = base.rounds.filter(|rounds| *rounds < few && !has_shortest_rounds) {
            all.push(format!(
                "With {members}, the run has only {} of {} tokens. With fewer than {few} rounds, a model learns less from the same text. Plan more tokens, or fewer steps in a round.",
                count(rounds, "round"),
                thousands(base.round_tokens)
            ));
        }
        let timing = &self.config.timing;
        let quotas = (timing.train_secs / base.train_secs).floor();
        let least_secs = LEAST_OPEN_SECS
            .max(IDLE_SHARE * (base.round_secs - base.train_secs))
            .ceil();
        if quotas >= SPARE_QUOTAS && timing.train_secs > least_secs && self.config.to_typed().steering.open {
            all.push(format!(
                "In this open run, a member's steps take {:.1} s of the {:.0} s that it may train. So one such computer could collect the pay of {quotas:.0} members with as many keys, and each stranger that comes later holds the run up for a test of {:.0} s. Lower timing.train_secs.",
                base.train_secs, timing.train_secs, timing.collect_secs
            ));
        }
        let audits = &self.config.verification;
        let needed = needed_verdict_rounds(self.plan, self.machine.line, base.round_secs).unwrap_or(0);
        if base.members > 1 && audits.audit_permille > 0 && needed > audits.verdict_rounds * 3 / 2 {
            all.push(format!(
                "On this line, an audit's data take so many rounds that its verdict may come too late. Make the rounds longer, or set verification.verdict_rounds and storage.snapshot_rounds to {needed} or more."
            ));
        }
        let places = max_members(self.config.storage.max_contribution_bytes);
        if base.members > places && base.slices.is_none() {
            all.push(format!(
                "A record of this model counts only {}, so the run admits no more. Lower training.compression.k to make room.",
                count(places as u64, "member")
            ));
        }
        let planned_k = self.plan.training.compression.k;
        if let Some(k) = base.k.filter(|k| *k < LEAST_K.min(planned_k) && base.slices.is_none()) {
            all.push(format!(
                "With {members}, k falls from {planned_k} to {k}, so they may learn no more in a round than a few members. Raise training.scale.exchange_secs, or line_mbit if their lines are faster, or sum by slice (training.scale.slices_from)."
            ));
        }
        let is_fixed = self.plan.choices.names("training.outer_lr") && self.config.to_typed().scale.line_mbit == 0.0;
        if is_fixed && base.k.is_some() && base.members > 4 && base.training_share < GOOD_SHARE {
            all.push("The run file names training.outer_lr, so neither k nor that rate follows the number of members, and they wait for large updates. Leave the setting out.".to_owned());
        }
        if let Some(limit) = self.exceeded_limit(base) {
            all.push(format!(
                "With {members}, the updates of each take {} a day, more than the limit of {}. `murmur init --max-traffic` chooses rounds that keep it.",
                Bytes(base.daily_traffic),
                Bytes(limit)
            ));
        }
        let text_mbit = (base.members - 1) as f64 * base.text_bytes as f64 / base.round_secs / 125_000.0;
        if self.plan.mirrors.is_empty() && !self.plan.streams && text_mbit > TEXT_SHARE * self.machine.line.up_mbit {
            all.push(format!(
                "With {members}, the founder must send {text_mbit:.1} Mbit/s of text besides its updates, so members may wait for it. Put the prepared text on a web server, and name it in `mirrors`."
            ));
        }
        if self.plan.training.compression.k_last.is_some() {
            all.push("k changes during this run. The figures take the k of its first round.".to_owned());
        }
        all.extend(base.validator_warnings(&self.config));
        all.extend(CardMemory::of(self.plan).warning(&self.machine.kinds()));
        all
    }

    pub fn advice(&self) -> Vec<Advice> {
        let all = [
            self.more_tokens(),
            self.other_rounds(),
            self.other_line(),
            self.less_disk(),
        ];
        all.into_iter().flatten().collect()
    }

    fn step_secs(&self) -> f64 {
        self.base.cards.slowest().step_secs
    }

    fn few_rounds(&self) -> u64 {
        few_rounds(self.plan, self.base.steps)
    }

    /// Returns the effect of some changes, unless `murmur new` would refuse them or warn of a further way to cheat.
    fn tried(&self, what: &'static str, settings: Changes) -> Option<Advice> {
        let sets: Vec<String> = settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let plan = self.variants.with(&sets).ok()?;
        let forecast = Forecast::of(&plan, self.base.members, self.machine).ok()?;
        (plan.ways_to_cheat() <= self.plan.ways_to_cheat()).then_some(Advice {
            what,
            settings,
            forecast,
        })
    }

    fn more_tokens(&self) -> Option<Advice> {
        self.base.rounds.filter(|rounds| *rounds < self.few_rounds())?;
        let tokens = self.base.round_tokens.checked_mul(self.few_rounds())?;
        let total = tokens.max(self.plan.training.schedule.total_tokens);
        let mut changes = Changes::from([("training.schedule.total_tokens".to_owned(), total)]);
        if self.plan.choices.names("training.end_tokens") && self.config.end_tokens().is_some() {
            changes.insert("training.end_tokens".to_owned(), tokens);
        }
        self.tried("More tokens, if there is enough text", changes)
    }

    /// Fits the rounds to the line, if that brings the model sooner, or if the updates are too small or too large.
    fn other_rounds(&self) -> Option<Advice> {
        let (base, allowed) = (self.base, self.config.membership.max_quota);
        let is_starved = |of: &Forecast| of.k.is_some_and(|k| k < LEAST_K);
        let is_wrong = |of: &Forecast| is_starved(of) || self.exceeded_limit(of).is_some();
        let advice = [allowed.max(MOST_STEPS), allowed]
            .into_iter()
            .find_map(|most| self.rounds_of(most))?;
        (!is_wrong(&advice.forecast) && (is_wrong(base) || self.is_faster(&advice))).then_some(advice)
    }

    /// Returns the rounds that suit the line, with at most so many steps.
    fn rounds_of(&self, most_steps: u64) -> Option<Advice> {
        let (training, names) = (&self.plan.training, |key: &str| self.plan.choices.names(key));
        let usual_tokens = TOKENS_PER_PARAMETER * self.plan.param_count() as u64;
        let tokens = self.plan.planned_tokens().unwrap_or(usual_tokens);
        // Advice may change the settings that the run file names, too.
        let mut open = self.plan.clone();
        open.choices = Choices::default();
        let mut sizing = Sizing::new(&open, self.machine, self.base.members, tokens);
        sizing.most_steps = most_steps;
        if self.plan.graph().is_none() {
            sizing.micro_batch = training.micro_batch.unwrap_or(training.batch_sequences) as u64;
        }
        let present = Work {
            sequences: training.batch_sequences as u64,
            steps: self.base.steps,
        };
        let rounds = sizing.soonest(present).ok()?;
        let (advised, warmup) = (sizing.plan_with(&rounds), training.schedule.warmup_tokens);
        let whole = |value: Value| value.try_into().map_or(0, |number: f64| number as u64);
        let chosen = advised.choices.chosen();
        let has_deadline = advised.choices.chosen().any(|(key, ..)| key == "timing.collect_secs");
        let usual_deadline = (!has_deadline).then_some(("timing.collect_secs", (1.25 * rounds.train_secs) as u64));
        let all = chosen
            .map(|(key, value, _)| (key, whole(value.clone())))
            .chain(usual_deadline)
            .chain([
                ("membership.max_quota", rounds.work.steps),
                (
                    "training.schedule.warmup_tokens",
                    rounds.warmup_tokens(tokens).max(warmup),
                ),
            ]);
        let is_needed = |(key, value): &(&str, u64)| match *key {
            // A run file that names k has no default line.
            "training.scale.line_mbit" => true,
            _ if self.config.value(key).map_or(0, whole) == *value => false,
            "timing.collect_secs" if has_deadline => true,
            // These three follow the others by themselves, unless the run file fixes them.
            "membership.max_quota" | "timing.collect_secs" => names(key),
            "training.scale.member_batches" => names(key) || names("membership.round_batches"),
            "training.micro_batch" => rounds.work.sequences > present.sequences,
            "training.schedule.warmup_tokens" => warmup > 0,
            _ => true,
        };
        let changes = Changes::from_iter(all.filter(is_needed).map(|(key, value)| (key.to_owned(), value)));
        let what = if rounds.way.k > self.base.k || rounds.work.steps < present.steps {
            LARGER
        } else {
            LONGER
        };
        self.tried(
            if rounds.way.sum_k.is_some() && self.base.slices.is_none() {
                SLICED
            } else {
                what
            },
            changes,
        )
    }

    /// Lets k follow the members' line, if the run fits k to another one.
    fn other_line(&self) -> Option<Advice> {
        let (mbit, present) = (self.machine.line.setting(), self.config.to_typed().scale.line_mbit);
        let what = match mbit as f64 > present {
            _ if present == 0.0 || self.base.slices.is_some() => return None,
            true => "Larger updates, which this line can carry, and from which a model learns more in each round",
            false => "Smaller updates, from which a model learns a little less in each round",
        };
        let advice = self.tried(what, Changes::from([("training.scale.line_mbit".to_owned(), mbit)]))?;
        let k = advice.forecast.k?;
        let is_larger = k > self.base.k? / 4 * 5 && self.exceeded_limit(&advice.forecast).is_none();
        (is_larger || (k >= LEAST_K && self.is_faster(&advice))).then_some(advice)
    }

    /// Peers keep the contributions of two snapshot intervals. An interval must still cover the time for an audit.
    fn less_disk(&self) -> Option<Advice> {
        let changes = Changes::from([(
            "storage.snapshot_rounds".to_owned(),
            self.config.verification.verdict_rounds,
        )]);
        let what = "Less disk, for which members write the model more often";
        let is_large = self.base.disk_bytes > 10_000_000_000;
        let advice = is_large.then(|| self.tried(what, changes))??;
        (advice.forecast.disk_bytes < self.base.disk_bytes / 4 * 3).then_some(advice)
    }

    /// Returns whether a change gives a run that works, and reaches a loss a tenth sooner.
    fn is_faster(&self, advice: &Advice) -> bool {
        let (base, changed) = (self.base, &advice.forecast);
        let speed = |of: &Forecast| of.training_share / of.token_factor.unwrap_or(1.0);
        changed.meets_deadline && (!base.meets_deadline || speed(changed) >= 1.1 * speed(base))
    }

    fn exceeded_limit(&self, forecast: &Forecast) -> Option<u64> {
        self.machine
            .max_daily_traffic
            .filter(|limit| forecast.daily_traffic > *limit)
    }
}
