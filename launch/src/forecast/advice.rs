//! Finds what is wrong with a forecast, and the settings that would help. Every piece of advice has passed the checks of
//! `murmur new`, and its figures are those of the changed run file.

use std::collections::BTreeMap;

use anyhow::Result;
use coordinatorless::chain::max_members;
use coordinatorless::config::RunConfig;
use observer::output::{count, thousands};
use serde::Serialize;

use super::{Forecast, Limit, Machine, planned_tokens};
use crate::run_file::{RunPlan, Variants};

/// Runs with fewer rounds learn less from the same tokens: in `launch/lab/results/learning.md`, 15 rounds reach a loss
/// of 1.64 where 60 reach 1.56.
const FEW_ROUNDS: u64 = 100;
/// A run gets advice on its time if members train for less than this share of it.
const GOOD_SHARE: f64 = 0.8;
/// Advice lets members train this many times as long as the rest of the round takes.
const TRAINING_PER_REST: f64 = 6.0;
/// Audits of longer rounds need wider bounds, so advice goes on with larger batches.
const MOST_STEPS: u64 = 60;
/// The smallest k that `[training.scale]` chooses, too.
const LEAST_K: u64 = 16;
/// k gets a warning if it falls by this factor. With 16, 64 members learned as fast as four (`launch/lab/results/learning.md`).
const MUCH_SMALLER: usize = 12;
const SMALLER: &str = "Smaller updates, from which a model learns less in each round";

/// Values by their dotted names in the run file.
type Changes = BTreeMap<&'static str, u64>;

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
        let (base, mut all) = (self.base, Vec::new());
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
        if let Some(rounds) = base.rounds.filter(|rounds| *rounds < FEW_ROUNDS) {
            all.push(format!(
                "With {members}, the run has only {} of {} tokens. With fewer than {FEW_ROUNDS} rounds, a model learns less from the same text. Plan more tokens, or fewer steps in a round.",
                count(rounds, "round"),
                thousands(base.round_tokens)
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
        if let Some(k) = base
            .k
            .filter(|k| k * MUCH_SMALLER <= planned_k && base.slices.is_none())
        {
            all.push(format!(
                "With {members}, k falls from {planned_k} to {k}, so they may learn no more in a round than a few members. Raise timing.train_secs, or training.scale.line_mbit if their lines are faster, or sum by slice (training.scale.slices_from)."
            ));
        }
        if self.plan.training.compression.k_last.is_some() {
            all.push("k changes during this run. The figures take the k of its first round.".to_owned());
        }
        all
    }

    pub fn advice(&self) -> Vec<Advice> {
        let all = [
            self.more_tokens(),
            self.longer_rounds(),
            self.other_line().or_else(|| self.smaller_updates()),
            self.less_disk(),
        ];
        all.into_iter().flatten().collect()
    }

    fn step_secs(&self) -> f64 {
        self.plan.training.tokens_per_step() as f64 / self.machine.tokens_per_sec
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
        self.base.rounds.filter(|rounds| *rounds < FEW_ROUNDS)?;
        let tokens = self.base.round_tokens.checked_mul(FEW_ROUNDS)?;
        let total = tokens.max(self.plan.training.schedule.total_tokens);
        let mut changes = Changes::from([("training.schedule.total_tokens", total)]);
        if self.variants.names("training.end_tokens") && self.config.end_tokens().is_some() {
            changes.insert("training.end_tokens", tokens);
        }
        self.tried("More tokens, if there is enough text", changes)
    }

    /// Lets members train for longer between two exchanges, as far as the run keeps enough rounds.
    fn longer_rounds(&self) -> Option<Advice> {
        let base = self.base;
        if base.training_share >= GOOD_SHARE && base.meets_deadline {
            return None;
        }
        let wanted = (TRAINING_PER_REST * (base.round_secs - base.train_secs) / self.step_secs()).ceil() as u64;
        let per_step = base.round_tokens / base.steps;
        let room = planned_tokens(self.plan, &self.config).map_or(u64::MAX, |tokens| tokens / FEW_ROUNDS / per_step);
        let in_a_day = (80_000.0 / self.step_secs()) as u64;
        let (work, allowed) = (wanted.min(room).min(in_a_day), self.config.membership.max_quota);
        let mut tries = [allowed.max(MOST_STEPS), allowed].into_iter();
        let advice = tries.find_map(|most| self.rounds_of(work.max(base.steps), most))?;
        self.is_faster(&advice).then_some(advice)
    }

    /// Gives each member about `work` batches of the present size, in at most `most` steps.
    fn rounds_of(&self, work: u64, most: u64) -> Option<Advice> {
        let (training, timing) = (&self.plan.training, &self.config.timing);
        let (factor, mut changes) = (work.div_ceil(most), Changes::new());
        let steps = work / factor;
        let mut raise = |key, value: u64, present: u64| changes.extend((value > present).then_some((key, value)));
        raise("training.max_inner_steps", steps, training.max_inner_steps.into());
        if self.variants.names("membership.max_quota") {
            raise("membership.max_quota", steps, self.config.membership.max_quota);
        }
        let secs = round_up((steps * factor) as f64 * self.step_secs());
        raise("timing.train_secs", secs, timing.train_secs.ceil() as u64);
        if self.variants.names("timing.collect_secs") {
            raise(
                "timing.collect_secs",
                secs + secs / 4,
                timing.collect_secs.ceil() as u64,
            );
        }
        // Longer rounds would otherwise bring larger updates than this line can carry.
        changes.extend(
            self.line_change()
                .filter(|(_, mbit)| (*mbit as f64) < self.config.scale().line_mbit),
        );
        let what = "Longer and fewer rounds, from which a model may learn less for each token";
        if factor > 1 {
            let sequences = training.batch_sequences as u64;
            changes.insert("training.batch_sequences", sequences * factor);
            changes.extend(
                training
                    .micro_batch
                    .is_none()
                    .then_some(("training.micro_batch", sequences)),
            );
        }
        let mut advice = self.tried(what, changes)?;
        let lacks_batches = matches!(
            advice.forecast.steps_limited_by,
            Limit::RoundBatches | Limit::MemberBatches
        );
        if lacks_batches && advice.forecast.steps < steps {
            advice.settings.insert("training.scale.member_batches", steps);
            return self.tried(what, advice.settings);
        }
        Some(advice)
    }

    /// Returns the setting that fits k to the members' line, if the run fits k to a line at all.
    fn line_change(&self) -> Option<(&'static str, u64)> {
        let mbit = (self.machine.line.slower_mbit() as u64).max(1);
        (self.config.scale().line_mbit > 0.0).then_some(("training.scale.line_mbit", mbit))
    }

    fn other_line(&self) -> Option<Advice> {
        let (key, mbit) = self.line_change().filter(|_| self.base.slices.is_none())?;
        let what = match mbit as f64 > self.config.scale().line_mbit {
            true => "Larger updates, which this line can carry, and from which a model learns more in each round",
            false => SMALLER,
        };
        let advice = self.tried(what, Changes::from([(key, mbit)]))?;
        let learns_more = advice.forecast.k? > self.base.k? / 4 * 5;
        (learns_more || self.is_faster(&advice)).then_some(advice)
    }

    fn smaller_updates(&self) -> Option<Advice> {
        let k = self.base.k? as u64;
        if self.base.training_share >= GOOD_SHARE || k <= LEAST_K {
            return None;
        }
        let changes = Changes::from([("training.compression.k", (k / 4).max(LEAST_K))]);
        let advice = self.tried(SMALLER, changes)?;
        self.is_faster(&advice).then_some(advice)
    }

    /// Peers keep the contributions of two snapshot intervals. An interval must still cover the time for an audit.
    fn less_disk(&self) -> Option<Advice> {
        let changes = Changes::from([("storage.snapshot_rounds", self.config.verification.verdict_rounds)]);
        let what = "Less disk, for which members write the model more often";
        let is_large = self.base.disk_bytes > 10_000_000_000;
        let advice = is_large.then(|| self.tried(what, changes))??;
        (advice.forecast.disk_bytes < self.base.disk_bytes / 4 * 3).then_some(advice)
    }

    /// Returns whether a change gives a run that works, and raises the share of training by a tenth.
    fn is_faster(&self, advice: &Advice) -> bool {
        let (base, changed) = (self.base, &advice.forecast);
        changed.meets_deadline && (!base.meets_deadline || changed.training_share >= 1.1 * base.training_share)
    }
}

/// Rounds up to a whole number with at most two digits that are not zero.
fn round_up(value: f64) -> u64 {
    let value = (value.ceil() as u64).max(1);
    value.next_multiple_of(10_u64.pow(value.ilog10().saturating_sub(1)))
}
